"""Pairs of a lasting fault and routine work, under the call model's rules for full nodes."""

from contextlib import ExitStack
from itertools import count

import pytest

from pinfold import CallFailed, Tier
from pinfold.core.effects import CloneInstance
from pinfold.core.errors import InvariantViolation
from pinfold.core.node import freeing
from pinfold.verify.simulator.calls import outages, routine
from pinfold.verify.simulator.calls.execution import use_asyncio
from pinfold.verify.simulator.calls.full_cluster import DETECTION_MS, MEMORY_SLOTS, FullCluster
from pinfold.verify.simulator.calls.operators import BACKOFFS_MS
from pinfold.verify.simulator.calls.prompts import TENANT, make_content
from pinfold.verify.simulator.config import Rng


def find_seed(nodes, reserve):
    """Return a seed whose nodes have the smaller disk."""
    for seed in count():
        config = FullCluster(Rng(seed)).config
        _, disk_slots = config.tiers[-1]
        if (len(config.nodes), config.group_slots, disk_slots) == (
            nodes,
            reserve,
            2 * MEMORY_SLOTS,
        ):
            return seed
    return None


def make_read_only(operators, *_):
    operators.cluster.disks["n1"].is_read_only = True


def hang(operators, *_):
    operators.cluster.disks["n1"].delay()


def run_steps(steps, nodes=1, reserve=4):
    with routine.start_operators(find_seed(nodes, reserve)) as operators:
        for dice, step in enumerate(steps):
            routine.run_routine_step(operators, step, dice)


@pytest.mark.parametrize(
    ("fault", "reserve"),
    [(make_read_only, 4), (make_read_only, MEMORY_SLOTS), (hang, MEMORY_SLOTS)],
)
def test_only_node_serves_through_routine_work(fault, reserve):
    work = [
        *[routine.ask_new_documents] * 3,
        *[routine.replace_directory] * 2,
        routine.expire_node_leases,
        routine.change_quota,
        routine.purge_tenant,
        routine.restart_node,
        routine.ask_new_documents,
    ]
    run_steps([routine.ask_old_documents, fault, *work], reserve=reserve)


@pytest.mark.parametrize("fault", [make_read_only, routine.stop_node])
def test_moves_drains_and_purges_report_the_truth(fault):
    work = [routine.move_document, routine.start_drain, routine.purge_tenant]
    run_steps([fault, routine.ask_new_documents, *work], nodes=2)


@pytest.mark.parametrize(
    ("step", "message"),
    [(routine.purge_tenant, "a complete purge leaves"), (routine.start_drain, "the drained node")],
)
def test_model_reports_a_disk_that_only_pretends_to_delete(monkeypatch, step, message):
    def pretend(operators, *_):
        for disk in operators.cluster.disks.values():
            monkeypatch.setattr(disk, "release", lambda _: None)

    with pytest.raises(InvariantViolation, match=message):
        run_steps([pretend, step], nodes=2)


OUTAGES = [
    *[outages.cut_link_to_node] * 4,
    outages.cut_link_to_directory,
    outages.crash_node_with_replicas,
]


@pytest.mark.parametrize(("nodes", "setup"), [(1, []), (2, [use_asyncio])])
def test_only_the_first_calls_wait_for_an_outage(nodes, setup):
    run_steps([*setup, *OUTAGES], nodes)


def bring_to_hung_disk(operators, _rng, client):
    """The document's owner has it only on a disk that hangs, and another node has a replica."""
    cluster = operators.cluster
    document = operators.make_document(TENANT)
    chunks = [make_content(key, version=0) for key in document]
    operators.call(client, "store_chain", document, chunks, node="n1", copies=2)
    cluster.stop_node("n1")
    cluster.start_node("n1")
    cluster.advance(DETECTION_MS)
    on_disk = operators.call(client, "bring_chain", document, "n1")
    assert {each.copy for each in on_disk} <= cluster.list_only_on_disk("n1")
    hang(operators)
    key = operators.make_key(TENANT)
    operators.call(client, "put_cache", key, make_content(key, version=0), node="n1", tier=Tier.SSD)
    cluster.advance(DETECTION_MS)
    for move in (False, True):
        operators.bring_document(client, document, "n1", move=move)
    results = operators.call(client, "bring_chain", document, "n1")
    assert [each.refusal.reason for each in results] == ["Unreadable"] * len(document)
    assert operators.load(client, document) == len(document)


def test_chunk_on_a_hung_disk_is_not_reported_as_brought():
    run_steps([bring_to_hung_disk, routine.look_up_documents], nodes=2)


@pytest.mark.parametrize(("obstacle", "run"), [("ref", 1), ("ref", 3), ("drain", 1)])
def test_put_fails_until_it_can_replace_a_chunk_on_a_hung_disk(obstacle, run):
    with routine.start_operators(find_seed(nodes=1, reserve=MEMORY_SLOTS)) as operators:
        cluster = operators.cluster
        cache = operators.caches["a"]
        document = operators.make_document(TENANT)
        chunks = [make_content(key, version=0) for key in document]
        cache.store_chain(document, chunks, run=run)
        cluster.stop_node("n1")
        cluster.start_node("n1")
        cluster.advance(DETECTION_MS)
        hang(operators)
        key = operators.make_key(TENANT)
        operators.call("a", "put_cache", key, make_content(key, version=0), tier=Tier.SSD)
        cluster.advance(DETECTION_MS)
        assert cache.find_prefix(document) == 0

        with ExitStack() as obstacles:
            if obstacle == "ref":
                for key in document:
                    obstacles.callback(cache.unref, cache.ref(key).hold)
            else:
                cache.drain("n1")
                obstacles.callback(cache.drain, "n1", on=False)
            with operators.ending_within(BACKOFFS_MS):
                results = cache.store_chain(document, chunks, run=run)
            assert all(isinstance(each, CallFailed) for each in results)
            assert {each.refusal.reason for each in results} == {"Unreadable"}

        cache.store_chain(document, chunks, run=run)
        assert operators.load("a", document) == len(document)


def hang_during_moves(operators, _rng, client):
    """Reads start promotions, and the demotions that make space for them, which never end."""
    hang(operators)
    storage = operators.cluster.running["n1"].storage
    on_disk = operators.cluster.list_only_on_disk("n1")
    routes = operators.auditor.locate(operators.keys, prefix=False, touch=False).routes
    operators.caches[client].get_many([each.group for each in routes if each.copy in on_disk])
    sources = {work.source.tier for work in storage.hanging if isinstance(work, CloneInstance)}
    assert sources == {Tier.DRAM, Tier.SSD}


def replace_memory(operators, _rng, client):
    for _ in range(2 * MEMORY_SLOTS):
        key = operators.make_key(TENANT)
        with operators.ending_within(BACKOFFS_MS):
            operators.caches[client].put_cache(key, make_content(key, version=0))
        operators.check_is_stored(key, ["n1"])


@pytest.mark.parametrize(
    "work", [[], [routine.purge_tenant], [routine.replace_directory], [routine.expire_node_leases]]
)
def test_puts_do_not_wait_for_the_memory_of_hung_moves(work):
    run_steps([hang_during_moves, *work, replace_memory], reserve=MEMORY_SLOTS)


def test_model_reports_a_put_that_waits_for_a_hung_move(monkeypatch):
    def ask_new_prompts(operators, _rng, client):
        for _ in range(MEMORY_SLOTS // 2):
            operators.ask_question(client, operators.make_document(TENANT))

    monkeypatch.setattr(freeing, "_is_moving_to_failed_disk", lambda *_: False)
    with pytest.raises(InvariantViolation, match="CALL-10"):
        run_steps([hang_during_moves, ask_new_prompts], reserve=MEMORY_SLOTS)
