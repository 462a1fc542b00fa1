"""The CPU time of a streaming write, against `put_cache` of the same blocks, with real servers."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from itertools import count
from statistics import median

import pinfold
from benchmarks.bounds import HOST_MARGIN, check_ceiling
from benchmarks.engine_load import read_cpu_us
from benchmarks.measure import FULL, RunSize, SectionResult, Table, format_figure, measure_in_turns
from pinfold.processes.cluster import ClusterOptions, LocalCluster

LAYERS_AND_KIB = (80, 4), (80, 64), (32, 1_024)
WARMUP_ROUNDS = 2
RATIO_MAX = 1.4 * HOST_MARGIN
NUMBERS = count()

Store = Callable[[pinfold.Connection, pinfold.Key, list[bytes]], object]


def write_by_layer(cache: pinfold.Connection, key: pinfold.Key, blocks: list[bytes]) -> None:
    with cache.begin(key, len(blocks[0])) as writer:
        for layer, block in enumerate(blocks):
            writer.write(layer, block)
        writer.seal()


def read_cpu_ms(cluster: LocalCluster) -> float:
    """Return the CPU time of this process and of the servers."""
    pids = os.getpid(), cluster.directory.pid, cluster.member("n1").pid
    return sum(map(read_cpu_us, pids)) / 1_000


def measure_store_ms(
    store: Store, cluster: LocalCluster, cache: pinfold.Connection, blocks: list[bytes]
) -> float:
    key = pinfold.Key("team", "model", "r1", pinfold.Layout(), str(next(NUMBERS)), len(blocks))
    started_ms = read_cpu_ms(cluster)
    store(cache, key, blocks)
    spent_ms = read_cpu_ms(cluster) - started_ms
    assert list(map(bytes, cache.get_cache(key).data)) == blocks
    cache.evict_cache(key)
    return spent_ms


def run(size: RunSize) -> SectionResult:
    rounds = 21 if size is FULL else 5
    sides = [
        partial(measure_store_ms, store) for store in (write_by_layer, pinfold.Connection.put_cache)
    ]
    options = ClusterOptions(("n1",), values={"node.dram": "128MiB", "node.ssd": "0"}, stores=())
    rows = []
    failures = []
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        for layers, kib in LAYERS_AND_KIB:
            blocks = [os.urandom(kib << 10) for _ in range(layers)]
            measure_in_turns(sides, WARMUP_ROUNDS, cluster, cache, blocks)
            times = measure_in_turns(sides, rounds, cluster, cache, blocks)
            ratio = median(streamed / whole for streamed, whole in times)
            name = f"{layers} blocks of {kib:,} KiB"
            rows.append((name, format_figure(ratio)))
            failures += check_ceiling(f"a streaming write of {name}", ratio, RATIO_MAX)
    table = Table("CPU time of a streaming write", ("Group", "Multiple of `put_cache`"), rows)
    note = f"A client, a node and a directory on one host; medians of {rounds} rounds."
    return SectionResult(note, tables=[table], failures=failures)
