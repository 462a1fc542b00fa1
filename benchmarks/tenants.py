"""Tenant isolation on real processes: one tenant's read latency while another writes in bulk."""

from __future__ import annotations

import multiprocessing
import os
from itertools import count
from time import perf_counter, sleep
from typing import Any

import pinfold
from benchmarks.measure import RunSize, SectionResult, Table
from pinfold.processes.cluster import ClusterOptions, LocalCluster

MIB = 2**20
BLOCKS, LIMIT_MIB, WRITERS = 8, 100, 2
SETTINGS = {"node.dram": "256MiB", "node.ssd": "0", "node.share": "false"}
CASES: dict[str, dict[str, Any]] = {
    "None": {},
    "Unlimited": {"write_bytes_per_s": 0, "priority": ""},
    f"{LIMIT_MIB} MiB/s, low priority": {"write_bytes_per_s": LIMIT_MIB * MIB, "priority": "low"},
}


def make_key(tenant: str, name: str) -> pinfold.Key:
    return pinfold.Key(tenant, "m", "r", pinfold.Layout(), name, BLOCKS)


def run_bulk_writer(endpoint: str, running: Any, written: Any) -> None:
    os.nice(19)  # as if on another host: the writer must not take CPU from the reader
    blocks = [os.urandom(MIB)] * BLOCKS
    with pinfold.connect(endpoint, timeout_ms=60_000) as cache:
        for number in count():
            running.wait()
            cache.put_cache(make_key("train", f"{os.getpid()}/{number}"), blocks)
            with written.get_lock():
                written.value += BLOCKS


def run(size: RunSize) -> SectionResult:
    context = multiprocessing.get_context("spawn")
    running, written = context.Event(), context.Value("q", 0)
    latencies_ms: dict[str, list[float]] = {name: [] for name in CASES}
    rates = dict.fromkeys(CASES, 0.0)
    nodes, rounds = ("n1", "n2"), size.rounds // 2
    with (
        LocalCluster(ClusterOptions(nodes, stores=(), values=SETTINGS)) as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        for node in nodes:
            cache.put_cache(
                make_key("chat", node), [os.urandom(MIB)] * BLOCKS, node=node, keep_pin=True
            )
        writers = [
            context.Process(
                target=run_bulk_writer, args=(cluster.endpoint, running, written), daemon=True
            )
            for _ in range(WRITERS)
        ]
        for writer in writers:
            writer.start()
        running.set()
        while written.value < 512 and all(writer.is_alive() for writer in writers):
            sleep(0.1)
        for name, limits in list(CASES.items()) * rounds:
            cache.set_limits("train", **limits)
            (running.set if limits else running.clear)()
            sleep(1.2)  # wait one heartbeat for the limits to reach the nodes
            started, before = perf_counter(), written.value
            while (read_start := perf_counter()) - started < 10 * size.slice_s:
                cache.get_cache(make_key("chat", nodes[len(latencies_ms[name]) % 2]))
                latencies_ms[name].append(1_000 * (perf_counter() - read_start))
                sleep(0.005)
            rates[name] += (written.value - before) / (read_start - started) / rounds
        assert all(writer.is_alive() for writer in writers), "a writer has failed"
        for writer in writers:
            writer.terminate()
            writer.join()
    p50, p99 = (
        {name: sorted(each)[len(each) * percentile // 100] for name, each in latencies_ms.items()}
        for percentile in (50, 99)
    )
    rows = [
        (
            name,
            round(rates[name]),
            f"{p50[name]:.1f} / {p99[name]:.1f}",
            f"{p99[name] / p99['None']:.2f}",
        )
        for name in CASES
    ]
    head = ("Bulk writer", "Written, MiB/s", "Read p50 / p99, ms", "p99 / p99 alone")
    about = (
        f"Two full DRAM nodes, groups of {BLOCKS} MiB over sockets, {WRITERS} writer processes at "
        "nice 19, cases interleaved."
    )
    return SectionResult(about, tables=[Table("One tenant reads while another writes", head, rows)])
