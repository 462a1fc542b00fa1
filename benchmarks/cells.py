"""Directory CPU of two cells against one, and a capacity model based on the measured costs."""

from __future__ import annotations

from contextlib import ExitStack
from itertools import count
from math import ceil
from statistics import median

import pinfold
from benchmarks.engine_load import cpu_us
from benchmarks.measure import Found, Size, Table
from pinfold.processes.cells import LocalCells
from pinfold.processes.cluster import ClusterOptions, LocalCluster

TURNS, NEW, CONVERSATIONS = 3, 16, 20
"""Requests per conversation, new chunks per request, and conversations per round."""
CHUNK = [bytes(4_096)]
REQUESTS_PER_GPU_S = 2_800 / 256 / NEW
CORE_US, SPAN_MAX = 600_000, 8
"""The CPU budget of a directory per second, and the most cells in one client's list."""
NAMES = map(str, count())


def new_chain() -> list[pinfold.Key]:
    return [
        pinfold.Key("t", "m", "r", pinfold.Layout(), next(NAMES), 1) for _ in range(TURNS * NEW)
    ]


def serve(engines: list[pinfold.Connection]) -> None:
    """Serve one round of conversations. Every fifth sends its last request to the other engine."""
    for number in range(CONVERSATIONS):
        whole = new_chain()
        for turn in range(TURNS):
            cache, chain = (
                engines[(number + (number % 5 == 0 and turn == TURNS - 1)) % 2],
                whole[: (turn + 1) * NEW],
            )
            hits = len(cache.load_prefix(chain[: cache.find_prefix(chain, request="r")]))
            stored = cache.store_chain(chain, [CHUNK] * (len(chain) - hits), start=hits)
            cache.release_request("r")
            assert hits == turn * NEW
            assert all(isinstance(each, pinfold.PutDone) for each in stored)


def model(gpus: int, request_us: float, probe_us: float) -> tuple[str, ...]:
    """Return a table row with the fewest cells that serve `gpus` within the CPU budget."""
    rate = gpus * REQUESTS_PER_GPU_S
    loads = (
        (cells, rate / cells * (request_us + (min(cells, SPAN_MAX) - 1) * probe_us))
        for cells in count(ceil(gpus / 96))
    )
    cells, load_us = next(each for each in loads if each[1] <= CORE_US)
    return (
        f"{gpus:,}",
        f"{rate * NEW:,.0f}",
        str(cells),
        str(ceil(gpus / cells)),
        f"{load_us / 1e6:.0%}",
    )


def run(size: Size) -> Found:
    values = {"node.dram": "8MiB", "node.ssd": "0"}
    with ExitStack() as stack:
        one = stack.enter_context(LocalCluster(ClusterOptions(nodes=("n1", "n2"), values=values)))
        two = stack.enter_context(LocalCells(2, ClusterOptions(nodes=("n1",), values=values)))
        plain = [stack.enter_context(pinfold.connect(one.endpoint)) for _ in range(2)]
        homed = [
            stack.enter_context(pinfold.connect(two.endpoint, home=name, cell_wait_ms=2_000))
            for name in two.cells
        ]

        def cost(engines: list[pinfold.Connection], *clusters: LocalCluster) -> float:
            before = sum(cpu_us(each.directory.pid) for each in clusters)
            serve(engines)
            return (
                (sum(cpu_us(each.directory.pid) for each in clusters) - before)
                / CONVERSATIONS
                / TURNS
            )

        # The first five rounds fill the cache and are not counted.
        rounds = [
            (cost(plain, one), cost(homed, *two.cells.values())) for _ in range(5 + size.rounds)
        ][5:]
        before = cpu_us(two.cells["c2"].directory.pid)
        for _ in range(500):
            homed[0].find_prefix(new_chain()[:NEW])
        probe_us = (cpu_us(two.cells["c2"].directory.pid) - before) / 500
    single, double = map(median, zip(*rounds, strict=True))
    rows = [
        ("One cell, per request", f"{single:,.0f} µs"),
        ("Two cells together, per request", f"{double:,.0f} µs"),
    ]
    rows.append(("Two cells relative to one", f"{median(b / a for a, b in rounds):.2f}"))
    rows.append(("Answering another cell's miss", f"{probe_us:,.0f} µs"))
    found = Found(
        f"A full cache on LMDB. A request stores {NEW} chunks and on average hits {NEW}; one in "
        "15 changes cells."
    )
    found.tables.append(
        Table("Measured directory CPU, medians of interleaved rounds", ("Work", "CPU"), rows)
    )
    head = ("GPUs", "Puts/s", "Cells", "GPUs per cell", "Directory core in use")
    found.tables.append(
        Table(
            "Model, not a measurement",
            head,
            [model(gpus, single, probe_us) for gpus in (64, 1_000, 10_000)],
        )
    )
    return found
