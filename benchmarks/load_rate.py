"""The time of `load_prefix` for a run of 16 chunks, with a cell list and without.

    python -m benchmarks.load_rate

"TCP" is plain loopback TCP. Exits with 1 if a ratio misses its floor.
"""

from __future__ import annotations

import mmap
import sys
from functools import partial
from statistics import median
from time import perf_counter
from typing import Final

import pinfold
from benchmarks.clusters import RemoteClientWire
from benchmarks.measure import measure_in_turns
from pinfold.processes.cluster import ClusterOptions, LocalCluster

CHUNKS: Final = 16
ROUNDS: Final = 15
ROUND_S: Final = 0.15
CHUNK_KIB: Final = 256, 2_048
CELL_LIST_FLOOR: Final = 0.9


def time_load(client: pinfold.Connection, kib: int) -> float:
    """Return the median time of a round's loads, into adjacent rows as in an engine's window."""
    size = kib << 10
    keys = [pinfold.Key("t", "m", "1", pinfold.Layout(), f"{kib}/{n}", 1) for n in range(CHUNKS)]
    chunks = [bytes([n + 1]) * size for n in range(CHUNKS)]
    if client.find_prefix(keys) < CHUNKS:
        client.store_chain(keys, [[chunk] for chunk in chunks], run=32)
    window = memoryview(mmap.mmap(-1, CHUNKS * size, mmap.MAP_PRIVATE))
    rows = [window[n * size : (n + 1) * size] for n in range(CHUNKS)]
    times_s: list[float] = []
    while sum(times_s) < ROUND_S:
        began_s = perf_counter()
        loaded = client.load_prefix(keys, rows)
        times_s.append(perf_counter() - began_s)
        assert len(loaded) == CHUNKS
    assert list(map(bytes, rows)) == chunks
    return median(times_s)


def print_row(endpoint: str, path: str, kib: int) -> bool:
    """Measure one case, and return whether it meets the floor."""
    connect = partial(pinfold.connect, make_wire=RemoteClientWire if path == "TCP" else None)
    with connect(f"main={endpoint}") as listed, connect(endpoint) as direct:
        timers = partial(time_load, listed), partial(time_load, direct)
        _warm_up, *rounds = measure_in_turns(timers, 1 + ROUNDS, kib)
    direct_ms = median([1_000 * direct_s for _, direct_s in rounds])
    with_list = median([direct_s / listed_s for listed_s, direct_s in rounds])
    print(f"| {path} | {kib} | {direct_ms:.2f} | {with_list:.2f} |", flush=True)
    return with_list >= CELL_LIST_FLOOR


def main() -> int:
    options = ClusterOptions(("n1",), values={"node.dram": "1GiB", "node.ssd": "0B"}, stores=())
    print("| Path | KiB per chunk | ms | Relative speed with a list of one cell |")
    print("|---|--:|--:|--:|")
    with LocalCluster(options) as cluster:
        met = [
            print_row(cluster.endpoint, path, kib) for path in ("Host", "TCP") for kib in CHUNK_KIB
        ]
    return int(not all(met))


if __name__ == "__main__":
    sys.exit(main())
