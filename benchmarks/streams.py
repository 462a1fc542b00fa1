"""Streams under contention, against release 0.5 in the same run. Needs two idle cores.

    python -m benchmarks.streams [loads] [writers] [drain]

loads    encrypted loads of 32 MiB beside a busy Python thread
writers  the direct writes of two processes, relative to those of one, timing only the copies
drain    a drain between two nodes with access keys, over TCP

Exits with 1 if a ratio is below its floor.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from threading import Event, Thread
from time import perf_counter, sleep
from typing import Any

import pinfold
from benchmarks.engine_load import read_cpu_us
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.base import KIB, MIB
from tests.compatibility.releases import COMMITS, ROOT, extract_release, run_python
from tests.support.streams import begin_write, connect

ROUNDS = 5
IDLE_S = 0.25
IDLE_CPU_US = 25_000
"""A node is idle once it uses less CPU time than this in `IDLE_S`."""
BATCH_BYTES = 32 * MIB
WRITE_BYTES = 16 * MIB
WRITERS = "two writers / one writer"
FLOORS = {
    "loads of 16384 KiB blocks, GB/s": 1.45,
    "loads of 4096 KiB blocks, GB/s": 1.2,
    "drain, GB/s": 1.5,
    WRITERS: 1.5,
}
"""Relative to 0.5, except for `WRITERS`, which is already a ratio."""
WITHOUT_UNIX_SOCKETS = """
from pinfold.transport.resolver import Resolver
Resolver.choose_direct_sockets = lambda self, address, name, port: ("", port)
"""


class RemoteNodes(LocalCluster):
    """Its servers reach each other as if they were on different hosts."""

    startup_folder = ""

    def environment(self, name: str) -> dict[str, str]:
        path = f"{os.environ['PYTHONPATH']}:{self.startup_folder}"
        return super().environment(name) | {"PYTHONPATH": path}


@contextmanager
def start_cluster(*nodes: str) -> Iterator[LocalCluster]:
    values = {"node.dram": "512MiB", "node.ssd": "0", "node.group": "32MiB"}
    values["directory.node_lease"] = "30s"
    values["directory.grace"] = "20ms"  # a drain waits for this once, whatever its size
    cluster = RemoteNodes(ClusterOptions(nodes, values=values, keys=True, stores=()))
    with TemporaryDirectory() as cluster.startup_folder:
        Path(cluster.startup_folder, "sitecustomize.py").write_text(WITHOUT_UNIX_SOCKETS)
        with cluster:
            wait_until_nodes_are_idle(cluster)
            yield cluster


def wait_until_nodes_are_idle(cluster: LocalCluster) -> None:
    """A new node allocates its memory in the background, which would slow the first measurement."""
    for node in cluster.nodes.values():
        used_us = IDLE_CPU_US
        while used_us >= IDLE_CPU_US:
            before_us = read_cpu_us(node.pid)
            sleep(IDLE_S)
            used_us = read_cpu_us(node.pid) - before_us


def make_key(blocks: int = 1) -> pinfold.Key:
    return pinfold.Key("a", "m", "1", pinfold.Layout(), os.urandom(8).hex(), blocks)


def spin(stop: Event) -> None:
    while not stop.is_set():
        pass


def measure_loads() -> dict[str, float]:
    rates = {}
    content = os.urandom(BATCH_BYTES)
    sys.setswitchinterval(0.0005)  # as the engine adapters do
    with start_cluster("n1") as cluster, connect(cluster, "admin", is_remote=True) as cache:
        for size in (16 * MIB, 4 * MIB, 256 * KIB):
            starts = range(0, BATCH_BYTES, size)
            keys = [make_key() for _ in starts]
            cache.store_chain(keys, [[content[at : at + size]] for at in starts], run=32)
            window = bytearray(BATCH_BYTES)
            buffers = [memoryview(window)[at : at + size] for at in starts]
            Thread(target=spin, args=[stop := Event()], daemon=True).start()
            seconds = []
            for _ in range(15):
                began = perf_counter()
                assert len(cache.load_prefix(keys, buffers)) == len(keys)
                seconds.append(perf_counter() - began)
            stop.set()
            assert window == content
            rates[f"loads of {size // KIB} KiB blocks, GB/s"] = BATCH_BYTES / median(seconds) / 1e9
    return rates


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


def measure_writers() -> dict[str, float]:
    context = multiprocessing.get_context("fork")
    totals = {}
    with start_cluster("n1") as cluster:
        for count in (1, 2):
            rates = context.Queue()
            arguments = cluster, context.Barrier(count), rates
            writers = [
                context.Process(None, write_repeatedly, args=arguments) for _ in range(count)
            ]
            for writer in writers:
                writer.start()
            totals[count] = sum(rates.get(timeout=60) for _ in writers)
            for writer in writers:
                writer.join()
    return {"one writer, GB/s": totals[1], WRITERS: totals[2] / totals[1]}


def measure_drain() -> dict[str, float]:
    blocks = [os.urandom(2 * MIB)] * 4
    keys = [make_key(len(blocks)) for _ in range(40)]
    with start_cluster("n1", "n2") as cluster, connect(cluster, "admin") as cache:
        cache.put_many([(key, blocks) for key in keys], node="n1")
        seconds = []
        for node in ("n1", "n2", "n1"):
            began = perf_counter()
            cache.drain(node)
            assert cache.await_drained(node).outcome == "drained"
            seconds.append(perf_counter() - began)
            cache.drain(node, on=False)
        assert all(list(map(bytes, cache.get_cache(key).data)) == blocks for key in keys)
    return {"drain, GB/s": len(keys) * sum(map(len, blocks)) / median(seconds) / 1e9}


MEASUREMENTS = {"loads": measure_loads, "writers": measure_writers, "drain": measure_drain}


def compare(name: str, release: str) -> bool:
    """Measure both trees in turn, print the medians, and return whether they reach the floors."""
    old = []
    new = []
    for _ in range(ROUNDS):
        for tree, results in ((release, old), (ROOT, new)):
            results.append(json.loads(run_python(tree, __file__, "--worker", name)))
    has_passed = True
    for row in new[0]:
        before = median(each[row] for each in old)
        after = median(each[row] for each in new)
        ratio = after if row == WRITERS else after / before
        is_too_slow = ratio < FLOORS.get(row, 0)
        note = f"  below the floor of {FLOORS[row]}" if is_too_slow else ""
        print(f"{row:34} 0.5: {before:5.2f}  now: {after:5.2f}  ratio: {ratio:.2f}{note}")
        has_passed &= not is_too_slow
    return has_passed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="MEASUREMENT", help="default: all")
    parser.add_argument("--worker", choices=MEASUREMENTS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if unknown := set(args.names) - MEASUREMENTS.keys():
        parser.error(f"unknown measurement {min(unknown)}: choose from {', '.join(MEASUREMENTS)}")
    if args.worker:
        assert Path(pinfold.__file__).is_relative_to(os.environ["PYTHONPATH"])
        os.chdir(os.environ["PYTHONPATH"])  # for the servers
        print(json.dumps(MEASUREMENTS[args.worker]()))
        return 0
    with TemporaryDirectory() as release:
        extract_release(COMMITS["0.5"], release)
        passed = [compare(name, release) for name in args.names or MEASUREMENTS]
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
