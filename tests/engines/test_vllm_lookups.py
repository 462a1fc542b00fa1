"""The lookups of vLLM's real scheduler and workers, as the messages to the directory show them."""

from contextlib import ExitStack

import pytest

from pinfold import connect
from pinfold.engines.foreign_prefixes import POPULAR_LOOKUPS
from tests.engines.helpers import SLOW, require_engine
from tests.engines.lookup_log import record_lookups
from tests.support.waiting import wait_until

pytestmark = require_engine("vllm")
DOCUMENT = [1] * 40
HYBRIDS = pytest.mark.parametrize(
    "layout", [{"window_groups": 2}, {"recurrent_groups": 2}], ids=["window", "recurrent"]
)


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch, long_lookup_timeouts):
    """A busy host must not turn a hit into a miss."""
    monkeypatch.setattr("pinfold.engines.transfer.loads.LOAD_TIMEOUT_MS", 60_000)
    monkeypatch.setattr("pinfold.engines.vllm.worker.FLUSH_WAIT_S", 60)


@pytest.fixture(name="start")
def start_fixture(empty_tenant_options):
    from tests.engines.modelless import Model, start_modelless_engine

    with ExitStack() as stack:

        def start(options=None, **layout):
            options = empty_tenant_options | (options or {})
            return stack.enter_context(start_modelless_engine(Model(**layout), **options))

        yield start


@pytest.fixture(name="lookups")
def lookups_fixture():
    with record_lookups() as lookups:
        yield lookups


@pytest.fixture(name="list_groups")
def list_groups_fixture(empty_tenant_options, admin):
    return lambda: admin.list_groups(tenant=empty_tenant_options["tenant"], limit=1_000).groups


@pytest.fixture(name="admin")
def admin_fixture(module_cluster):
    with connect(module_cluster.endpoint) as admin:
        yield admin


def take_sizes(lookups):
    sizes = [len(lookup.groups) for lookup in lookups]
    lookups.clear()
    return sizes


def wait_for_lookup(engine, name):
    engine.scheduler.connector._catalog.get_lookup(name).current.result.result()


@pytest.mark.parametrize("path", ["shared memory", "tcp", "cell list"])
def test_request_makes_one_lookup_per_shard(start, lookups, path, module_cluster, monkeypatch):
    options = {"keep": "64KiB"}
    if path != "shared memory":
        target = "pinfold.transport.zmq.ClientWire._switch_to_unix_or_tcp_socket"
        monkeypatch.setattr(target, lambda *_: None)
        monkeypatch.setattr("pinfold.transport.zmq.ClientWire._list_better_sockets", lambda *_: [])
    if path == "cell list":
        options |= {"endpoint": f"main={module_cluster.endpoint}", "cell": "main"}
    assert start(options, ranks=2).serve_cold(DOCUMENT) == [0]
    assert take_sizes(lookups) == [40, 40]
    other = start(options, ranks=2)
    assert other.serve_cold([*DOCUMENT, 2, 3]) == [40]
    assert take_sizes(lookups) == [42, 42]
    assert other.finish(other.add(DOCUMENT)) == [40], "a hit in vLLM's own cache"
    assert take_sizes(lookups) == [3, 3], "the first chunk, and the last of each run"


def test_request_that_loses_its_held_prefix_loads_all_of_it(start, lookups):
    engine = start(ranks=2)
    engine.serve_cold(DOCUMENT)
    engine.serve_cold(DOCUMENT)
    start(ranks=2).serve_cold([*DOCUMENT, 2])
    lookups.clear()
    name = engine.add([*DOCUMENT, 2, 3])
    wait_for_lookup(engine, name)
    assert take_sizes(lookups) == [5, 5], "the lookup starts before the first step"
    assert engine.scheduler.kv_cache_manager.reset_prefix_cache()
    assert engine.finish(name) == [41]


def test_next_turn_restores_a_lost_run_of_the_held_prefix(start, admin, list_groups):
    engine = start(ranks=2)
    engine.serve_cold(DOCUMENT)
    engine.finish(engine.add(DOCUMENT))
    lost = max(list_groups(), key=lambda line: line.chunks)
    admin.evict_cache(lost.group, wait=True)
    admin.await_gone(lost.group)
    engine.finish(engine.add([*DOCUMENT, 2]))
    assert engine.serve_cold([*DOCUMENT, 2]) == [41]


@pytest.mark.parametrize("is_held", [True, False])
def test_popular_prefix_of_another_cell_is_stored_at_home(start, two_cells, is_held):
    options = {"endpoint": two_cells.endpoint, "transfer_process": False}
    start(options | {"cell": "c1"}, ranks=2).serve_cold(DOCUMENT)
    engine = start(options | {"cell": "c2"}, ranks=2)
    for question in range(POPULAR_LOOKUPS):
        prompt = [*DOCUMENT, 2 + question]
        assert (engine.finish(engine.add(prompt)) if is_held else engine.serve_cold(prompt)) == [40]
    home = {"endpoint": "c2=" + two_cells.cells["c2"].endpoint, "cell": "c2"}
    only_home = start(options | home, ranks=2)
    assert only_home.serve_cold(DOCUMENT) == [40]


def test_burst_looks_its_common_prefix_up_once(start, lookups, monkeypatch):
    monkeypatch.setattr("pinfold.engines.lookups.SHARED_HIT_S", 600)
    engine = start()
    engine.serve_cold(DOCUMENT)
    lookups.clear()
    prompts = [[*DOCUMENT, question] for question in range(2, 52)]
    engine.serve_cold()
    names = list(map(engine.add, prompts))
    for name in names:
        wait_for_lookup(engine, name)
    assert engine.finish(*names) == [40] * 50
    assert sorted(take_sizes(lookups)) == [2] * 49 + [41]
    assert engine.serve_cold(*prompts) == [41] * 50


def test_local_hit_runs_before_its_lookup_and_restores_a_lost_shard(
    start, module_cluster, admin, list_groups
):
    engine = start(ranks=2)
    engine.serve_cold(DOCUMENT[:8])
    lost, _ = list_groups()
    admin.evict_cache(lost.group)
    admin.await_gone(lost.group)
    module_cluster.pause("directory")
    try:
        name = engine.add(DOCUMENT[:8])
        engine.step()
        assert not engine.scheduler.get_num_unfinished_requests()
        engine.step()
    finally:
        module_cluster.resume("directory")
    engine.finish(name)
    assert engine.serve_cold(DOCUMENT[:8]) == [8]


def test_stale_route_is_recomputed_and_stored_again(start, admin, list_groups):
    engine = start({"keep": "0B"})
    engine.serve_cold(DOCUMENT[:8])
    engine.serve_cold()
    name = engine.add(DOCUMENT[:8])
    wait_for_lookup(engine, name)
    [run] = list_groups()
    admin.evict_cache(run.group)
    admin.await_gone(run.group)
    assert engine.finish(name) == [0]
    assert engine.serve_cold(DOCUMENT[:8]) == [8]


def test_long_queued_request_finds_what_was_stored_meanwhile(start, monkeypatch):
    monkeypatch.setattr("pinfold.engines.vllm.request_lookup.OUTDATED_S", 0)
    engine = start()
    name = engine.add(DOCUMENT)
    wait_for_lookup(engine, name)
    start().serve_cold(DOCUMENT)
    assert engine.finish(name) == [40]


def test_expired_lookup_is_counted_and_logged(start, module_cluster, monkeypatch):
    warnings = []
    engine = start()
    engine.serve_cold(DOCUMENT)
    engine.serve_cold()
    chunks = engine.scheduler.connector._catalog._chunks
    monkeypatch.setattr(chunks._health._log, "warning", lambda *args: warnings.append(args[-1]))
    monkeypatch.setattr("pinfold.engines.lookups.LOOKUP_WAIT_S", 0)
    module_cluster.pause("directory")
    try:
        engine.add(DOCUMENT)
        assert engine.scheduler.schedule().total_num_scheduled_tokens
    finally:
        module_cluster.resume("directory")
    assert chunks.take_counts()["expired"] >= 40
    assert ["did not finish a lookup" in text for text in warnings] == [True]


@HYBRIDS
def test_only_the_window_of_the_hit_is_pinned_and_renewed(
    start, layout, admin, list_groups, lookups
):
    engine = start(**layout)

    def store_turn(chunks):
        older = {line.group for line in list_groups()}
        engine.serve_cold(DOCUMENT[:chunks])
        return {line.group for line in list_groups() if line.chunks == 1} - older

    old_window = store_turn(10)
    window = store_turn(20)
    assert len(old_window) == len(window) > 0
    engine.serve_cold()
    wait_until(lambda: not any(line.pins for line in list_groups()), "no pins are left")
    lookups.clear()
    name = engine.add(DOCUMENT[:30])
    wait_for_lookup(engine, name)
    wait_until(
        lambda: {line.group for line in list_groups() if not line.pins} == old_window,
        "all but the old window is pinned",
    )
    assert engine.finish(name) == [20]
    assert [len(lookup.groups) for lookup in lookups if lookup.chain] == [30]
    assert lookups[0].needs_window
    assert not any(old_window.intersection(lookup.groups) for lookup in lookups if lookup.touch)
    wait_until(lambda: not any(line.pins for line in list_groups()), "all pins are released")

    lookups.clear()
    assert start({"keep": "0B"}, **layout).serve_cold(DOCUMENT[:20]) == [20]
    assert [set(each.groups) for each in lookups if each.touch and not each.chain] == [window]


@HYBRIDS
def test_hit_falls_back_to_an_earlier_window(start, layout):
    engine = start(**layout)
    engine.serve_cold(DOCUMENT[:6])
    engine.serve_cold(DOCUMENT)
    assert engine.serve_cold([*DOCUMENT[:25], 2]) == [6]
    assert engine.serve_cold(DOCUMENT, max_load_tokens=20 * 16) == [6]


@HYBRIDS
def test_handoff_waits_for_the_whole_window(start, layout):
    decode = start({"handoff_wait": "60s"}, **layout)
    ticket = "@".join(decode.scheduler.connector._catalog.identity.name)
    name = decode.add(DOCUMENT, pinfold_handoff=ticket)
    decode.step()
    start(**layout).serve_cold(DOCUMENT)
    assert decode.finish(name) == [40]


@SLOW
def test_million_tokens_in_eight_shards_hit(start, cluster, monkeypatch):
    """The chunks stand for 256 tokens each."""
    prompt = [1] * 4_000
    layout = {"ranks": 8, "prompt_chunks_max": len(prompt)}
    start({"endpoint": cluster.endpoint}, **layout).serve_cold(prompt)
    monkeypatch.undo()  # the hit must meet the shipped timeouts
    options = {"endpoint": cluster.endpoint, "cpu_bytes_to_use": 8 << 20}
    assert start(options, **layout).serve_cold(prompt) == [len(prompt)]
