"""Directory CPU of two cells against one."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from itertools import count
from statistics import median

import pinfold
from benchmarks.bounds import check_ceiling
from benchmarks.engine_load import read_cpu_us
from benchmarks.measure import RunSize, SectionResult, Table, measure_in_turns
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.processes.cells import LocalCells
from pinfold.processes.cluster import ClusterOptions, LocalCluster

CONVERSATION_REQUESTS, NEW_CHUNKS, CONVERSATIONS = 3, 16, 20
"""Requests per conversation, new chunks per request, and conversations per round."""
WARM_UP_ROUNDS = 5
"""These fill the cache, and are not counted."""
RATIO_MAX = 1.7
"""If each cell did the work of both, the ratio would be 2."""
CHUNK = [bytes(4_096)]
PREFIXES = map(str, count())


def make_chain() -> list[pinfold.Key]:
    return [
        pinfold.Key("t", "m", "r", pinfold.Layout(), next(PREFIXES), 1)
        for _ in range(CONVERSATION_REQUESTS * NEW_CHUNKS)
    ]


def serve_conversations(engines: list[pinfold.Connection]) -> None:
    """Serve one round of conversations, alternating between the two engines.

    Every fifth conversation switches to the other engine for its last request.
    """
    for number in range(CONVERSATIONS):
        full_chain = make_chain()
        for request in range(CONVERSATION_REQUESTS):
            cache = engines[
                (number + (number % 5 == 0 and request == CONVERSATION_REQUESTS - 1)) % 2
            ]
            chain = full_chain[: (request + 1) * NEW_CHUNKS]
            hits = len(cache.load_prefix(chain[: cache.find_prefix(chain, request="r")]))
            stored = cache.store_chain(
                chain, [CHUNK] * (len(chain) - hits), start=hits, run=RECOMMENDED_RUN
            )
            cache.release_request("r")
            assert hits == request * NEW_CHUNKS
            assert all(isinstance(each, pinfold.PutDone) for each in stored)


def run(size: RunSize) -> SectionResult:
    settings = {"node.dram": "8MiB", "node.ssd": "0"}
    with ExitStack() as stack:
        single_cell = stack.enter_context(
            LocalCluster(ClusterOptions(nodes=("n1", "n2"), values=settings))
        )
        two_cells = stack.enter_context(
            LocalCells(2, ClusterOptions(nodes=("n1",), values=settings))
        )
        single_cell_engines = [
            stack.enter_context(pinfold.connect(single_cell.endpoint)) for _ in range(2)
        ]
        two_cell_engines = [
            stack.enter_context(pinfold.connect(two_cells.endpoint, home=name, cell_wait_ms=2_000))
            for name in two_cells.cells
        ]

        def measure_request_cpu_us(
            engines: list[pinfold.Connection], *clusters: LocalCluster
        ) -> float:
            before = sum(read_cpu_us(each.directory.pid) for each in clusters)
            serve_conversations(engines)
            return (
                (sum(read_cpu_us(each.directory.pid) for each in clusters) - before)
                / CONVERSATIONS
                / CONVERSATION_REQUESTS
            )

        sides = [
            partial(measure_request_cpu_us, single_cell_engines, single_cell),
            partial(measure_request_cpu_us, two_cell_engines, *two_cells.cells.values()),
        ]
        measure_in_turns(sides, WARM_UP_ROUNDS)
        rounds = measure_in_turns(sides, size.rounds)
        before = read_cpu_us(two_cells.cells["c2"].directory.pid)
        for _ in range(500):
            two_cell_engines[0].find_prefix(make_chain()[:NEW_CHUNKS])
        probe_us = (read_cpu_us(two_cells.cells["c2"].directory.pid) - before) / 500
    single, double = map(median, zip(*rounds, strict=True))
    rows = [
        ("One cell, per request", f"{single:,.0f} µs"),
        ("Two cells together, per request", f"{double:,.0f} µs"),
    ]
    ratio = median(two / one for one, two in rounds)
    rows.append(("Two cells relative to one", f"{ratio:.2f}"))
    rows.append(("Answering another cell's miss", f"{probe_us:,.0f} µs"))
    result = SectionResult(
        f"A full cache on LMDB. A request stores {NEW_CHUNKS} chunks and on average hits "
        f"{NEW_CHUNKS}; one in 15 has its prefix in another cell."
    )
    result.tables.append(
        Table("Measured directory CPU, medians of interleaved rounds", ("Work", "CPU"), rows)
    )
    result.failures = check_ceiling("The CPU time of two cells relative to one", ratio, RATIO_MAX)
    return result
