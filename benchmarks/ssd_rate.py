"""The SSD tier's writes and cold reads against fio with direct I/O, and its write amplification.

A rate counts a byte only if it reached the device, and only once: neither the page cache nor
repeated I/O can raise it.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from operator import sub
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from attrs import define

import pinfold
from benchmarks.bounds import HOST_MARGIN, check_ceiling, check_floor
from benchmarks.engine_load import (
    ENGINES,
    MIB,
    Buffers,
    check_stamps,
    make_buffers,
    make_key,
    read_proc_field,
    wait_for_dram,
    write_stamps,
)
from benchmarks.measure import FULL, RunSize, SectionResult, Table, format_figure, measure_in_turns
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.processes.cluster import ClusterOptions, LocalCluster

RATIO_MIN = 1.2 / HOST_MARGIN
"""A full run fails below this share of fio's rate."""
STORE_WRITES = "Written per byte stored"
LOAD_WRITES = "Written per byte loaded, full node"
LOAD_READS = "Read per byte loaded, cold"
AMPLIFICATION_MAX = {STORE_WRITES: 1.2, LOAD_WRITES: 0.2, LOAD_READS: 1.5}
CHAIN_CHUNKS = 4
DRAM_CHUNKS = 16
SSD_CHUNKS = 112
WARM_CHAINS, TIMED_CHAINS, OVERFLOW_CHAINS = range(6), range(6, 22), range(22, 36)
"""The first chains fill DRAM, the next ones still fit on the SSD, and the last ones do not."""


@define
class Transfer:
    """The bytes that clients moved, and the bytes that the node read from and wrote to disk."""

    seconds: float
    moved: int
    read: int
    written: int
    cancelled: int
    """Written bytes that were deleted before their writeback. They count as amplification, because
    a node that is larger than the page cache would write them to the device.
    """


def store_chain(cache: pinfold.Connection, chunks: range, buffers: Buffers) -> int:
    for chunk, buffer in zip(chunks, buffers, strict=True):
        write_stamps(buffer, chunk)
    results = cache.store_chain(
        [make_key(str(each)) for each in chunks], [[b] for b in buffers], run=RECOMMENDED_RUN
    )
    return sum(isinstance(each, pinfold.PutDone) for each in results)


def load_chain(cache: pinfold.Connection, chunks: range, buffers: Buffers) -> int:
    keys = [make_key(str(chunk)) for chunk in chunks]
    matched = cache.find_prefix(keys)
    loaded = matched and len(cache.load_prefix(keys[:matched], buffers[:matched]))
    for chunk, buffer in zip(chunks[:loaded], buffers, strict=False):
        check_stamps(buffer, chunk)
    return loaded


def flush_files(folder: Path, *, drop_cache: bool = False) -> None:
    """Write the files' dirty pages to the device, and optionally drop them from the page cache."""
    for parent, _, names in os.walk(folder):
        for name in names:
            # The node may evict a file at any time.
            with suppress(FileNotFoundError), Path(parent, name).open("rb") as file:
                os.fsync(file.fileno())
                if drop_cache:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def read_device_bytes(pid: int) -> list[int]:
    fields = "read_bytes", "write_bytes", "cancelled_write_bytes"
    return [read_proc_field(pid, "io", field) for field in fields]


def measure_node(size: int) -> tuple[Transfer, Transfer, Transfer]:
    """Return the transfers of stores, of cold loads, and of loads from a full node."""
    values = {"node.dram": f"{DRAM_CHUNKS * size}B", "node.ssd": f"{SSD_CHUNKS * size}B"}
    buffers = [make_buffers(size, CHAIN_CHUNKS)[1] for _ in range(ENGINES)]
    with (
        LocalCluster(ClusterOptions(("n1",), values=values, stores=())) as cluster,
        ThreadPoolExecutor(ENGINES) as pool,
    ):
        folder = cluster.data / "n1"
        node = cluster.nodes["n1"]

        def transfer_chains(
            move: Callable[[pinfold.Connection, range, Buffers], int], chains: range
        ) -> Transfer:
            def run_engine(engine: int) -> int:
                return sum(
                    move(cache, range(n * CHAIN_CHUNKS, (n + 1) * CHAIN_CHUNKS), buffers[engine])
                    for n in chains[engine::ENGINES]
                )

            with pinfold.connect(cluster.endpoint, timeout_ms=60_000) as cache:
                before = read_device_bytes(node.pid)
                started = time.monotonic()
                moved = size * sum(pool.map(run_engine, range(ENGINES)))
                after = read_device_bytes(node.pid)
                read, written, cancelled = map(sub, after, before)
                # The kernel counts a buffered write when the page becomes dirty, so the time must
                # include the writeback.
                if move is store_chain:
                    flush_files(folder)
                seconds = time.monotonic() - started
            return Transfer(seconds, moved, read, written, cancelled)

        wait_for_dram(node.pid, DRAM_CHUNKS * size)
        transfer_chains(store_chain, WARM_CHAINS)
        stores = transfer_chains(store_chain, TIMED_CHAINS)
        cluster.restart("n1")  # flushes and empties DRAM
        cluster.wait_ready()
        wait_for_dram(node.pid, DRAM_CHUNKS * size)
        flush_files(folder, drop_cache=True)
        cold_loads = transfer_chains(load_chain, TIMED_CHAINS)
        transfer_chains(store_chain, OVERFLOW_CHAINS)
        # The first pass is not counted, because it demotes chunks that were never on the SSD.
        transfer_chains(load_chain, range(OVERFLOW_CHAINS.stop))
        return stores, cold_loads, transfer_chains(load_chain, range(OVERFLOW_CHAINS.stop))


def measure_fio(size: int) -> tuple[float, float]:
    """Return the bytes per second at which fio writes a new file and reads it back."""
    with TemporaryDirectory() as folder:

        def run_fio(direction: str) -> float:
            options = (
                f"--name=fio --rw={direction} --bs={size} --direct=1 --ioengine=libaio --iodepth=4 "
                f"--size={len(TIMED_CHAINS) * CHAIN_CHUNKS * size} --end_fsync=1 "
                "--output-format=json"
            )
            report = json.loads(subprocess.check_output(["fio", *options.split()], cwd=folder))
            return float(report["jobs"][0][direction]["bw_bytes"])

        return run_fio("write"), run_fio("read")


def format_rates(ours: Sequence[float], fio: Sequence[float]) -> tuple[str, str, str]:
    rate = format_figure(median(ours) / 1e9)
    if not fio:
        return rate, "-", "-"
    ratio = median(a / b for a, b in zip(ours, fio, strict=True))
    return rate, format_figure(median(fio) / 1e9), format_figure(ratio)


def run(size: RunSize, chunk_size: int = 16 * MIB) -> SectionResult:
    rounds = 3 if size is FULL else 1
    has_fio = shutil.which("fio") is not None
    sides: list[Callable[[int], Any]] = [measure_node, measure_fio] if has_fio else [measure_node]
    measured = measure_in_turns(sides, rounds, chunk_size)
    transfers = [ours for ours, *_ in measured]
    fio = [theirs for _, theirs in measured] if has_fio else []
    stores, cold_loads, full_loads = zip(*transfers, strict=True)
    write_rates = [min(each.moved, each.written - each.cancelled) / each.seconds for each in stores]
    read_rates = [min(each.moved, each.read) / each.seconds for each in cold_loads]
    rates = [
        ("Cold read", *format_rates(read_rates, [read for _, read in fio])),
        ("Write", *format_rates(write_rates, [write for write, _ in fio])),
    ]
    amplification = {
        STORE_WRITES: [each.written / each.moved for each in stores],
        LOAD_WRITES: [each.written / each.moved for each in full_loads],
        LOAD_READS: [each.read / each.moved for each in cold_loads],
    }
    failures = []
    if has_fio:
        for operation, *_, ratio in rates:
            failures += check_floor(f"{operation}, relative to fio", float(ratio), RATIO_MIN)
    for name, values in amplification.items():
        failures += check_ceiling(name, median(values), AMPLIFICATION_MAX[name])
    return SectionResult(
        f"Chunks of {chunk_size / MIB:g} MiB, two threads on the node's host, "
        f"{DRAM_CHUNKS * chunk_size // MIB} MiB of DRAM and {SSD_CHUNKS * chunk_size // MIB:,} MiB "
        f"of SSD; {'medians of three interleaved runs' if rounds > 1 else 'one run'}.",
        tables=[
            Table(
                "Bytes that reach the device",
                ("Operation", "pinfold, GB/s", "fio with direct I/O, GB/s", "Ratio"),
                rates,
            ),
            Table(
                "Write and read amplification",
                ("Device bytes", "Ratio"),
                [(name, f"{median(values):.2f}") for name, values in amplification.items()],
            ),
        ],
        missing=[] if has_fio else ["fio is missing: on Debian, apt install fio"],
        failures=failures if size is FULL else [],
    )
