"""The steps on full nodes: faults that last, and the routine work that goes on during them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final
from unittest.mock import patch

from pinfold.core.ids import SLOT_BYTES, Tier
from pinfold.core.node import freeing
from pinfold.embedded import DIRECTORY
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls import outages
from pinfold.verify.simulator.calls.callers import CLIENTS
from pinfold.verify.simulator.calls.full_cluster import DETECTION_MS, MEMORY_SLOTS, FullCluster
from pinfold.verify.simulator.calls.operators import (
    DELETIONS_MAX,
    LIMITED_TENANT,
    PROMPT_CHUNKS,
    TENANTS,
    Operators,
)
from pinfold.verify.simulator.calls.prompts import TENANT, make_content
from pinfold.verify.simulator.config import Rng
from pinfold.verify.simulator.trace import Trace

RoutineStep = Callable[[Operators, Rng, str], None]
PROMPTS_IN_MEMORY: Final = MEMORY_SLOTS // PROMPT_CHUNKS
SAMPLED_DOCUMENTS: Final = 4
READS_TO_PROMOTE: Final = 2
"""The first read from a disk only makes space in a full memory."""


def ask_new_documents(operators: Operators, rng: Rng, client: str) -> None:
    with operators.keeping_read_only_disks(client):
        operators.check_new_prompts_hit(client)


def ask_old_documents(operators: Operators, rng: Rng, client: str) -> None:
    """Bring documents back into memory, while their earlier questions stay on disk."""
    count = PROMPTS_IN_MEMORY * len(operators.cluster.config.nodes)
    with operators.keeping_read_only_disks(client):
        for document in operators.documents[-2 * count : -count]:
            for _ in range(READS_TO_PROMOTE):
                operators.load(client, document)
            operators.ask_question(client, document)


def break_disks(operators: Operators, rng: Rng, client: str) -> None:
    """Make disks read-only, or hang them. A write shows that at once, or else a later step does."""
    cluster = operators.cluster
    is_hung = rng.one_in(3)
    for node in rng.pick((cluster.config.nodes, [rng.pick(cluster.config.nodes)])):
        disk = cluster.disks[node]
        if disk.delayed or disk.is_read_only:
            continue
        fault = "hung" if is_hung else "read-only"
        operators.log.append(f"fault: the disk of {node} is {fault}")
        cluster.counts.increment(f"{fault} disks")
        disk.delayed = is_hung
        disk.is_read_only = not is_hung
        if not rng.one_in(4):
            key = operators.make_key(TENANT)
            blocks = make_content(key, version=0)
            operators.call(client, "put_cache", key, blocks, node=node, tier=Tier.SSD)


def repair_disks(operators: Operators, *_: object) -> None:
    for node in operators.cluster.config.nodes:
        operators.cluster.repair_disk(node)


def stop_node(operators: Operators, rng: Rng, *_: object) -> None:
    cluster = operators.cluster
    if cluster.running:
        node = rng.pick(list(cluster.running))
        stop = rng.pick((cluster.stop_node, cluster.crash_node))
        operators.log.append(f"fault: {stop.__name__} {node}")
        cluster.counts.increment("stopped nodes")
        stop(node)


def start_nodes(operators: Operators, *_: object) -> None:
    for node in operators.cluster.config.nodes:
        if node not in operators.cluster.running:
            operators.cluster.start_node(node)


def restart_node(operators: Operators, rng: Rng, client: str) -> None:
    with operators.keeping_read_only_disks(client):
        stop_node(operators, rng)
        start_nodes(operators)
        operators.cluster.advance(DETECTION_MS)


def replace_directory(operators: Operators, rng: Rng, client: str) -> None:
    """Begin a new term under load: at once, as in a failover, or after a restart's downtime."""
    cluster = operators.cluster
    with operators.keeping_read_only_disks(client):
        if rng.one_in(3):  # the orders of this purge are lost with the directory
            _cut_off_nodes(cluster)
            _start_purge(operators, client, LIMITED_TENANT)
            cluster.settle()
        cluster.crash_directory()
        cluster.advance(rng.pick((0, 0, 1_500)))
        cluster.wire.heal_all_partitions()
        cluster.start_directory()
        _serve_while_nodes_rejoin(operators, client)


def expire_node_leases(operators: Operators, rng: Rng, client: str) -> None:
    cluster = operators.cluster
    with operators.keeping_read_only_disks(client):
        _cut_off_nodes(cluster)
        cluster.advance(2 * cluster.config.directory.node_lease_ms)
        cluster.wire.heal_all_partitions()
        _serve_while_nodes_rejoin(operators, client)


def _cut_off_nodes(cluster: FullCluster) -> None:
    for node in cluster.running.values():
        cluster.wire.partition_peers(node.process.address, DIRECTORY)


def _serve_while_nodes_rejoin(operators: Operators, client: str) -> None:
    operators.cluster.note_change()
    operators.ask_question(client, operators.make_document(TENANT))
    operators.cluster.advance(DETECTION_MS)
    operators.check_new_prompts_hit(client)


def _start_purge(operators: Operators, client: str, tenant: str) -> None:
    accepted = operators.call(client, "purge", tenant)
    require(not isinstance(accepted, CallFailed), "CALL-7", f"a purge is refused: {accepted}")
    operators.purges[accepted.purge] = [key for key in operators.keys if key.tenant == tenant]
    # No purged key is stored again, so any bytes of one are left over.
    operators.documents = [each for each in operators.documents if each[0].tenant != tenant]


def purge_tenant(operators: Operators, rng: Rng, client: str) -> None:
    _start_purge(operators, client, rng.pick(TENANTS))
    operators.cluster.advance(DETECTION_MS)
    if not operators.draining:  # a drain keeps the nodes busy
        operators.check_deletions_are_bounded()


def change_quota(operators: Operators, rng: Rng, client: str) -> None:
    quota_bytes = rng.pick((0, 8, 16)) * SLOT_BYTES
    with operators.keeping_read_only_disks(client):
        operators.call(client, "set_limits", LIMITED_TENANT, quota_bytes=quota_bytes)
        operators.ask_question(client, operators.make_document(LIMITED_TENANT))


def start_drain(operators: Operators, rng: Rng, client: str) -> None:
    """Drain a running node. To drain a stopped one would exempt its disk from purges."""
    if len(operators.cluster.running) > 1 and not operators.draining:
        node = rng.pick(list(operators.cluster.running))
        operators.draining.add(node)
        with operators.keeping_read_only_disks(client):
            operators.drain_node(client, node)


def end_drain(operators: Operators, *_: object) -> None:
    if operators.draining:
        operators.auditor.drain(operators.draining.pop(), on=False)


def move_document(operators: Operators, rng: Rng, client: str) -> None:
    if documents := [each for each in operators.documents if each[0].tenant == TENANT]:
        document = rng.pick(documents[-3 * PROMPTS_IN_MEMORY :])
        node = rng.pick(operators.cluster.config.nodes)
        operators.bring_document(client, document, node, move=rng.flip_coin())


def bring_documents_again(operators: Operators, rng: Rng, client: str) -> None:
    """Repeat the latest transfers, whose nodes may have failed since."""
    for document, node in operators.brought[-SAMPLED_DOCUMENTS:]:
        operators.bring_document(client, document, node, move=False)


def look_up_documents(operators: Operators, rng: Rng, client: str) -> None:
    """CALL-11: a lookup reports only keys that can be read."""
    if documents := [each for each in operators.documents if each[0].tenant == TENANT]:
        for _ in range(SAMPLED_DOCUMENTS):
            document = rng.pick(documents)
            for key in document[: operators.call(client, "find_prefix", document)]:
                operators.check_is_readable(key)


WEIGHTS: Final[dict[RoutineStep, int]] = {
    ask_new_documents: 5,
    ask_old_documents: 2,
    break_disks: 3,
    repair_disks: 1,
    stop_node: 1,
    start_nodes: 3,
    restart_node: 1,
    replace_directory: 3,
    expire_node_leases: 1,
    purge_tenant: 2,
    change_quota: 1,
    start_drain: 2,
    end_drain: 2,
    move_document: 2,
    bring_documents_again: 1,
    look_up_documents: 2,
    outages.cut_link_to_node: 2,
    outages.cut_link_to_directory: 1,
    outages.crash_node_with_replicas: 1,
}


def run_routine_step(operators: Operators, step: RoutineStep, dice: int) -> None:
    """Run a step, and give the cluster time to notice what has happened."""
    rng = Rng(dice)
    step(operators, rng, rng.pick(CLIENTS))
    operators.cluster.advance(DETECTION_MS)
    operators.close_breakers()
    operators.check_finished_purges()
    operators.cluster.check()


@contextmanager
def start_operators(seed: int, trace: Trace | None = None) -> Iterator[Operators]:
    """Yield the operators of a new, full cluster. Afterwards, end the faults and audit it."""
    rng = Rng(seed)
    with (
        patch.object(freeing, "RUNNING_DELETIONS_MAX", DELETIONS_MAX),
        patch.object(freeing, "RETRY_TIMERS_MAX", DELETIONS_MAX),
    ):
        cluster = FullCluster(rng, trace)
        operators = Operators(cluster, rng)
        client = rng.pick(CLIENTS)
        for _ in range(3 * PROMPTS_IN_MEMORY * len(cluster.config.nodes)):
            operators.ask_question(client, operators.make_document(rng.pick(TENANTS)))
        yield operators
        operators.log.append("the faults end")
        for step in (end_drain, repair_disks, start_nodes, ask_new_documents):
            run_routine_step(operators, step, seed)
        operators.check_nothing_is_left_over()
        # This step needs two healthy nodes, which few scripts have when they draw it.
        outages.crash_node_with_replicas(operators, rng, client)
        operators.close()
