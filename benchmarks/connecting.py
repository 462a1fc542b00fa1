"""The time to connect to a cluster without access keys, which checks each peer's user."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from functools import partial
from statistics import median
from time import perf_counter

import pinfold
from benchmarks.bounds import check_ceiling
from benchmarks.last_release import VERSION, find_released_tree
from benchmarks.measure import RunSize, SectionResult, Table, format_figure, measure_in_turns
from benchmarks.peers import ROOT
from pinfold.processes.serving import raise_open_file_limit
from tests.compatibility.releases import run_server

OPEN_SOCKETS = 0, 2_000
CONNECTIONS_PER_ROUND = 40
RATIO_MAX = 1.2
KEY = pinfold.Key("tenant", "model", "1", pinfold.Layout(), "prefix", 1)
UP = "up", "--nodes=1", "--dram=8MiB", "--ssd=0"


def open_sockets(stack: ExitStack, count: int) -> None:
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    for _ in range(count // 2):
        stack.enter_context(socket.create_connection(listener.getsockname()))
        stack.enter_context(listener.accept()[0])


def measure_connection_ms(endpoint: str) -> tuple[float, float]:
    """Return the time from `connect` to the directory's first response, and to the node's."""
    started_s = perf_counter()
    with pinfold.connect(endpoint) as cache:
        cache.locate([KEY])
        directory_s = perf_counter()
        cache.get_cache(KEY)
        return (directory_s - started_s) * 1e3, (perf_counter() - started_s) * 1e3


def run(size: RunSize) -> SectionResult:
    raise_open_file_limit()
    rows = []
    failures = []
    connections = size.rounds * CONNECTIONS_PER_ROUND
    with ExitStack() as stack:
        trees = ROOT, find_released_tree()
        endpoints = [stack.enter_context(run_server(tree, *UP))["endpoint"] for tree in trees]
        for endpoint in endpoints:
            with pinfold.connect(endpoint) as cache:
                cache.put_cache(KEY, [b"kv"])
        sides = [partial(measure_connection_ms, endpoint) for endpoint in endpoints]
        for count in OPEN_SOCKETS:
            open_sockets(stack, count)
            rounds = measure_in_turns(sides, connections)
            for index, until in enumerate(("First lookup", "First load")):
                ours, released = (median(each[side][index] for each in rounds) for side in (0, 1))
                figures = map(format_figure, (ours, released, ours / released))
                rows.append((until, f"{count:,}", *figures))
                failures += check_ceiling(f"{until}, {count} sockets", ours / released, RATIO_MAX)
    head = ("Until", "Other sockets", "These servers", f"Release {VERSION}", "Ratio")
    return SectionResult(
        f"One client, and a `pinfold up` of each version; medians of {connections} interleaved "
        "connections.",
        tables=[Table("Time from `connect`, in ms", head, rows)],
        failures=failures,
    )
