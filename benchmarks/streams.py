"""The direct writes of two processes into a node's memory, relative to those of one.

    python -m benchmarks.streams

It times only the copies, and needs two idle cores. Exits with 1 if the ratio is below its floor.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
from statistics import median
from time import perf_counter, sleep
from typing import Any

import pinfold
from benchmarks.engine_load import read_cpu_us
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.base import MIB
from tests.support.streams import begin_write, connect

ROUNDS = 5
IDLE_S = 0.25
IDLE_CPU_US = 25_000
"""A node is idle once it uses less CPU time than this in `IDLE_S`."""
WRITE_BYTES = 16 * MIB
RATIO_MIN = 1.5
SETTINGS = {
    "node.dram": "512MiB",
    "node.ssd": "0",
    "node.group": "32MiB",
    "directory.node_lease": "30s",
}


def wait_until_nodes_are_idle(cluster: LocalCluster) -> None:
    """A new node allocates its memory in the background, which would slow the first measurement."""
    for node in cluster.nodes.values():
        used_us = IDLE_CPU_US
        while used_us >= IDLE_CPU_US:
            before_us = read_cpu_us(node.pid)
            sleep(IDLE_S)
            used_us = read_cpu_us(node.pid) - before_us


def make_key() -> pinfold.Key:
    return pinfold.Key("a", "m", "1", pinfold.Layout(), os.urandom(8).hex(), 1)


def write_repeatedly(cluster: LocalCluster, barrier: Any, rates: Any) -> None:
    """Copy into the slots of one granted write for a second."""
    block = memoryview(os.urandom(WRITE_BYTES))
    with (
        connect(cluster, "admin") as cache,
        begin_write(cluster, cache, make_key(), block) as (stream, grant),
    ):
        assert grant.ranges
        barrier.wait(60)
        began = perf_counter()
        written = 0
        while perf_counter() < began + 1:
            for start, end in grant.ranges:
                written += stream.write_to_slab([block[: end - start]], start)
        rates.put(written / (perf_counter() - began) / 1e9)


def measure_writers(cluster: LocalCluster, count: int) -> float:
    """Return their total GB/s."""
    context = multiprocessing.get_context("fork")
    rates = context.Queue()
    arguments = cluster, context.Barrier(count), rates
    writers = [context.Process(None, write_repeatedly, args=arguments) for _ in range(count)]
    for writer in writers:
        writer.start()
    total = sum(rates.get(timeout=60) for _ in writers)
    for writer in writers:
        writer.join()
    return total


def main() -> int:
    ratios = []
    for _ in range(ROUNDS):
        with LocalCluster(
            ClusterOptions(("n1",), values=SETTINGS, keys=True, stores=())
        ) as cluster:
            wait_until_nodes_are_idle(cluster)
            one = measure_writers(cluster, 1)
            ratios.append(measure_writers(cluster, 2) / one)
    print(f"two writers / one writer: {median(ratios):.2f} (floor {RATIO_MIN})")
    return int(median(ratios) < RATIO_MIN)


if __name__ == "__main__":
    sys.exit(main())
