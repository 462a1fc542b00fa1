"""Steps on full nodes that time a client's calls from the start of an outage until its end.

The bounds are those of "Errors, timeouts and retries" in docs/client.md and of "Broken links" in
protocol.md. They use the connection's settings, and none of the client's constants.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from pinfold.core.ids import Key
from pinfold.embedded import DIRECTORY
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls.operators import BACKOFFS_MS, Operators
from pinfold.verify.simulator.calls.prompts import TENANT, make_content
from pinfold.verify.simulator.config import Rng

TIMEOUTS_TO_OPEN_BREAKER: Final = 2
CALLS_PER_BURST: Final = 8


def _store_document(operators: Operators, client: str, nodes: list[str]) -> list[Key]:
    """Store a new document on exactly these nodes, or return no keys if they do not take it."""
    document = operators.make_document(TENANT)
    chunks = [make_content(key, version=0) for key in document]
    first, *others = nodes
    operators.call(client, "store_chain", document, chunks, node=first, run=operators.run)
    for node in others:
        operators.bring_document(client, document, node, move=False)
    is_placed = all(operators.list_nodes_with(key) == set(nodes) for key in document)
    return document if is_placed else []


def _draw_healthy_nodes(operators: Operators, rng: Rng) -> list[str]:
    """Return up to two nodes, or none if a further fault could explain a wait."""
    in_service = sorted(operators.list_nodes_in_service())
    has_hidden_fault = any(map(operators.has_hidden_fault, in_service))
    if has_hidden_fault or not operators.cluster.knows_its_faults():
        return []
    return sorted(in_service, key=lambda _: rng.random_below(9))[: rng.mostly(2, 1)]


@contextmanager
def _cutting_link(operators: Operators, client: str, server: str) -> Iterator[None]:
    cluster = operators.cluster
    operators.log.append(f"fault: {client} cannot reach {server}")
    cluster.counts.increment("lasting cuts")
    cluster.wire.partition_peers(operators.caches[client].config.client, server)
    with cluster.hiding_a_fault():
        yield
    cluster.wire.heal_all_partitions()


def cut_link_to_node(operators: Operators, rng: Rng, client: str) -> None:
    """CALL-10, CALL-11: only the first reads wait for a silent node, and its replicas serve."""
    nodes = _draw_healthy_nodes(operators, rng)
    document = _store_document(operators, client, nodes) if nodes else []
    if not document:
        return
    silent, *others = nodes
    # The routes that the put has cached do not list the later replicas.
    operators.call(client, "locate_many", document, near=silent)
    config = operators.caches[client].config
    with _cutting_link(operators, client, f"node/{silent}"):
        if others:
            timeout_ms = rng.pick((config.timeout_ms, config.node_attempt_ms))
            _check_read_finds_replicas(operators, client, document, silent, timeout_ms)
        else:
            _check_only_first_misses_wait(operators, client, document)
        detection_ms = 2 * config.node_attempt_ms
        operators.cluster.advance(detection_ms + rng.pick((BACKOFFS_MS, config.timeout_ms)))
        with operators.ending_within(BACKOFFS_MS):
            if others:
                _check_read_finds_replicas(operators, client, document, silent, config.timeout_ms)
                prompt = operators.ask_question(client, operators.make_document(TENANT))
                hits = operators.load(client, prompt)
                require(hits == len(prompt), "CALL-11", "a put does not avoid a silent node")
            else:
                found = operators.call(client, "find_prefix", document)
                require(found == 0, "CALL-11", f"{found} keys are found on a silent node")


def _check_read_finds_replicas(
    operators: Operators, client: str, document: list[Key], silent: str, timeout_ms: int
) -> None:
    with operators.ending_within(operators.caches[client].config.node_attempt_ms + BACKOFFS_MS):
        results = operators.call(client, "get_many", document, near=silent, timeout_ms=timeout_ms)
    has_failed = any(isinstance(result, CallFailed) for result in results)
    require(not has_failed, "CALL-10", "a read does not get past a silent node in time")


def _check_only_first_misses_wait(operators: Operators, client: str, document: list[Key]) -> None:
    config = operators.caches[client].config
    operators.load(client, document)
    # Now and then, a read is the breaker's trial request.
    with operators.ending_within(CALLS_PER_BURST // 2 * config.node_attempt_ms):
        for _ in range(CALLS_PER_BURST):
            operators.load(client, document)


def cut_link_to_directory(operators: Operators, rng: Rng, client: str) -> None:
    """CALL-10: after the first timeouts, most calls fail at once until the directory returns."""
    cluster = operators.cluster
    method = rng.pick(("find_prefix", "load_prefix", "store_chain"))
    # No step reads these keys, because a put that has timed out may still take effect.
    keys = [operators.make_key(TENANT) for _ in range(rng.pick((1, 2)))]
    chunks = [make_content(key, version=0) for key in keys]
    arguments = (keys, chunks) if method == "store_chain" else (keys,)
    config = operators.caches[client].config
    with _cutting_link(operators, client, DIRECTORY):
        for _ in range(TIMEOUTS_TO_OPEN_BREAKER):
            operators.call(client, method, *arguments)
        with operators.ending_within(CALLS_PER_BURST // 4 * config.timeout_ms):
            for _ in range(CALLS_PER_BURST):
                operators.call(client, method, *arguments)
    cluster.advance(config.attempt_ms + config.breaker.pause_max_ms)
    with operators.ending_within(BACKOFFS_MS):
        status = operators.call(client, "status")
    require(not isinstance(status, CallFailed), "CALL-10", "an outage outlasts its cause")


def crash_node_with_replicas(operators: Operators, rng: Rng, client: str) -> None:
    """CALL-10, CALL-11: once a node's lease has expired, no call reports or awaits its copies."""
    cluster = operators.cluster
    nodes = _draw_healthy_nodes(operators, rng)
    document = _store_document(operators, client, nodes) if len(nodes) > 1 else []
    if not document:
        return
    node = rng.pick(nodes)
    operators.log.append(f"fault: crash_node {node}")
    cluster.counts.increment("stopped nodes")
    cluster.crash_node(node)
    # The directory still keeps the records of its copies, in case it returns.
    cluster.advance(cluster.config.directory.node_lease_ms + BACKOFFS_MS)
    with operators.ending_within(BACKOFFS_MS):
        results = operators.call(client, "bring_chain", document, node, move=rng.one_in(3))
        hits = operators.load(client, document)
    has_failed = all(isinstance(result, CallFailed) for result in results)
    require(has_failed, "CALL-11", f"a chunk is reported on the crashed node {node}")
    require(hits == len(document), "CALL-11", "a replica that was reported cannot be read")
    cluster.start_node(node)
