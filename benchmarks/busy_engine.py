"""A vLLM worker's transfers beside a Python thread that is always busy, against the last release.

`busy_engine_probe.py` has the worker.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.bounds import check_floor, check_no_regression
from benchmarks.last_release import VERSION, find_released_tree
from benchmarks.loads import choose_total_bytes
from benchmarks.measure import FULL, RunSize, SectionResult, Table, log_progress, measure_in_turns
from benchmarks.peers import ROOT, NotInstalledError
from benchmarks.systems import PATHS

GIL_SHARE_MIN = 0.7


class Sample(NamedTuple):
    gb_per_s: float
    gil_share: float


class Result(NamedTuple):
    """The medians for one path."""

    busy_gb_per_s: float
    busy_gain: float
    idle_gb_per_s: float
    idle_gain: float
    load_share: float
    store_share: float


@contextmanager
def start_probe(tree: str, path: str, total_bytes: int) -> Iterator[Callable[[str], Sample]]:
    program = Path(__file__).with_name("busy_engine_probe.py")
    with subprocess.Popen(
        [sys.executable, "-P", program, path, str(total_bytes)],
        cwd=tree,
        env=os.environ | {"PYTHONPATH": tree, "OMP_NUM_THREADS": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:

        def measure(command: str) -> Sample:
            assert process.stdin is not None
            assert process.stdout is not None
            print(command, file=process.stdin, flush=True)
            return Sample(*json.loads(process.stdout.readline()))

        measure("load idle")  # a warm-up
        yield measure


def _compare_loads(
    ours: Callable[[str], Sample], released: Callable[[str], Sample], state: str, rounds: int
) -> tuple[Sample, float]:
    """Return our medians, and that of our rate relative to the release's in the same round."""
    pairs = measure_in_turns([ours, released], rounds, f"load {state}")
    samples = [new for new, _ in pairs]
    gains = [new.gb_per_s / old.gb_per_s for new, old in pairs]
    return Sample(*map(median, zip(*samples, strict=True))), median(gains)


def measure_path(path: str, rounds: int) -> Result:
    total_bytes = choose_total_bytes()
    with (
        start_probe(str(ROOT), path, total_bytes) as ours,
        start_probe(find_released_tree(), path, total_bytes) as released,
    ):
        busy, busy_gain = _compare_loads(ours, released, "busy", rounds)
        idle, idle_gain = _compare_loads(ours, released, "idle", rounds)
        store_share = median(ours("store busy").gil_share for _ in range(rounds))
    return Result(busy.gb_per_s, busy_gain, idle.gb_per_s, idle_gain, busy.gil_share, store_share)


def list_failures(path: str, result: Result) -> list[str]:
    name = PATHS[path]
    return [
        *check_no_regression(f"{name}, loads beside a busy thread", result.busy_gain),
        *check_no_regression(f"{name}, loads without one", result.idle_gain),
        *check_floor(f"{name}, GIL left during loads", result.load_share, GIL_SHARE_MIN),
        *check_floor(f"{name}, GIL left during stores", result.store_share, GIL_SHARE_MIN),
    ]


def run(size: RunSize) -> SectionResult:
    section = SectionResult(
        "A worker moves prompts of 128 MiB in chunks of 4 MiB, without the device's copies. The "
        f"busy thread holds the GIL while it sleeps. Medians of {size.rounds} interleaved rounds."
    )
    try:
        if find_spec("torch") is None:
            raise NotInstalledError("torch is missing: run `make torch`")
        find_released_tree()
    except NotInstalledError as error:
        section.missing.append(str(error))
        return section
    rates = []
    gains = []
    for path, name in PATHS.items():
        log_progress(f"  {name}")
        result = measure_path(path, size.rounds)
        section.failures += list_failures(path, result) if size is FULL else []
        rates.append(
            (
                name,
                f"{result.idle_gb_per_s:.1f}",
                f"{result.busy_gb_per_s:.1f}",
                f"{result.load_share:.0%}",
                f"{result.store_share:.0%}",
            )
        )
        gains.append((name, f"{result.idle_gain:.2f}", f"{result.busy_gain:.2f}"))
    head = "Path", "Idle engine", "Busy engine"
    shares = "GIL left during loads", "During stores"
    section.tables = [
        Table("Loads in GB/s, and the busy thread's share of the GIL", (*head, *shares), rates),
        Table(f"Load rate relative to release {VERSION}", head, gains, is_published=False),
    ]
    return section
