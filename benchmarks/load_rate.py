"""The time of `load_prefix` for a run of 16 chunks, beside release 0.5 and with a cell list.

    python -m benchmarks.load_rate

Each release has its own cluster and client, and their rounds alternate. "TCP" is plain loopback
TCP. Exits with 1 if a ratio misses its floor.
"""

from __future__ import annotations

import mmap
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter
from typing import Final

import pinfold
from benchmarks.clusters import RemoteClientWire
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.compatibility.releases import COMMITS, ROOT, extract_release

CHUNKS: Final = 16
ROUNDS: Final = 15
ROUND_S: Final = 0.15
SPEEDUP_FLOORS: Final = {256: 1.5, 2_048: 1.1}
"""By the KiB of a chunk."""
CELL_LIST_FLOOR: Final = 0.9
Timer = Callable[..., float]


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


def serve_rounds() -> int:
    """Time one round for each line of the input."""
    options = ClusterOptions(("n1",), values={"node.dram": "1GiB", "node.ssd": "0B"}, stores=())
    with LocalCluster(options) as cluster, ExitStack() as stack:

        @cache
        def connect(path: str, form: str) -> pinfold.Connection:
            endpoint = f"main={cluster.endpoint}" if form == "list" else cluster.endpoint
            make_wire = RemoteClientWire if path == "TCP" else None
            return stack.enter_context(pinfold.connect(endpoint, make_wire=make_wire))

        for line in sys.stdin:
            path, kib, form = line.split()
            print(time_load(connect(path, form), int(kib)), flush=True)
    return 0


def start_timer(stack: ExitStack, tree: Path) -> Timer:
    process = subprocess.Popen(
        [sys.executable, "-m", "benchmarks.load_rate", "serve"],
        cwd=tree,
        env=os.environ | {"PYTHONPATH": str(tree)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    stack.enter_context(process)

    def time_round(path: str, kib: int, form: str = "address") -> float:
        assert process.stdout is not None
        print(path, kib, form, file=process.stdin, flush=True)
        return float(process.stdout.readline())

    return time_round


def print_row(old: Timer, new: Timer, path: str, kib: int) -> bool:
    """Measure one case, and return whether it meets its floors."""
    timers = old, new, partial(new, form="list")
    _warm_up, *rounds = [[timer(path, kib) for timer in timers] for _ in range(1 + ROUNDS)]
    new_ms = median([1_000 * new_s for _, new_s, _ in rounds])
    speedup = median([old_s / new_s for old_s, new_s, _ in rounds])
    with_list = median([new_s / list_s for _, new_s, list_s in rounds])
    print(f"| {path} | {kib} | {new_ms:.2f} | {speedup:.2f} | {with_list:.2f} |", flush=True)
    return speedup >= SPEEDUP_FLOORS[kib] and with_list >= CELL_LIST_FLOOR


def compare_with_release() -> int:
    with TemporaryDirectory() as folder, ExitStack() as stack:
        release = Path(extract_release(COMMITS["0.5"], folder))
        shutil.copy(__file__, release / "benchmarks")
        old = start_timer(stack, release)
        new = start_timer(stack, ROOT)
        print("| Path | KiB per chunk | ms | Speed relative to 0.5 | With a list of one cell |")
        print("|---|--:|--:|--:|--:|")
        met = [print_row(old, new, path, kib) for path in ("Host", "TCP") for kib in SPEEDUP_FLOORS]
    return int(not all(met))


if __name__ == "__main__":
    sys.exit(serve_rounds() if sys.argv[1:] == ["serve"] else compare_with_release())
