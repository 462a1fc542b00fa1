"""Runs against a commit without them: directory CPU, memory, restart time, hits and throughput.

    python -m benchmarks.runs 584f20b [--only cpu size hits single] [--run 16 ...]

Exits with 1 if a ratio is outside its bound. It needs 8 GB of memory and about half an hour.
`hits` is deterministic, and the other parts need an idle machine.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory

from benchmarks import peers
from pinfold.core.runs import RECOMMENDED_RUN

ROOT = Path(__file__).resolve().parents[1]
Probe = Callable[[], list[float]]


def run_probe(tree: Path, name: str, *arguments: object) -> list[float]:
    command = [sys.executable, "-m", "benchmarks.runs_probe", name, json.dumps(arguments)]
    environment = os.environ | {"PYTHONPATH": str(tree)}
    return json.loads(subprocess.check_output(command, cwd=tree, env=environment))


def compare(old: Probe, new: Probe, rounds: int, *names: str) -> list[float]:
    """Print and return the median ratio of each result, over rounds in alternating order."""
    results = [{p: p() for p in ((old, new), (new, old))[turn % 2]} for turn in range(rounds)]
    medians = []
    for at, name in enumerate(names):
        ratios = [each[new][at] / each[old][at] for each in results]
        before, after = (median(each[probe][at] for each in results) for probe in (old, new))
        medians.append(median(ratios))
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(
            f"{name}: {before:.2f} -> {after:.2f}, ratio {medians[-1]:.3f} ({spread})", flush=True
        )
    return medians


def check_cpu(tree: Path, _runs: list[int]) -> Iterator[bool]:
    for kib in 64, 4_096:
        old, new = (partial(run_probe, each, "measure_cpu", kib) for each in (tree, ROOT))
        steps, whole = compare(old, new, 3, f"{kib} KiB: CPU ms, 8 chunks per step", "one call")
        yield steps <= 0.45 and whole <= 0.3


def check_size(tree: Path, runs: list[int]) -> Iterator[bool]:
    trace = str(peers.find_trace("conversation_trace.jsonl").resolve())
    run_probe(tree, "fill_store", trace, str(tree / "old"), 1)
    for run in runs:
        run_probe(ROOT, "fill_store", trace, str(tree / f"new{run}"), run)
        old = partial(run_probe, tree, "measure_restart", str(tree / "old"))
        new = partial(run_probe, ROOT, "measure_restart", str(tree / f"new{run}"))
        yield max(compare(old, new, 3, f"run={run}: bytes per chunk", "restart, s")) <= 0.25


def check_hits(tree: Path, runs: list[int]) -> Iterator[bool]:
    ratios: dict[int, list[float]] = {run: [] for run in runs}
    for name in "conversation", "synthetic":
        trace = str(peers.find_trace(f"{name}_trace.jsonl").resolve())
        for capacity in 2_000, 5_000, 10_000:
            before, _ = run_probe(tree, "measure_hits", trace, capacity, 1)
            for run in runs:
                after, records = run_probe(ROOT, "measure_hits", trace, capacity, run)
                ratios[run].append(after / before)
                print(
                    f"run={run}: hits, {name}, {capacity} chunks: {before:.2f}% -> {after:.2f}%, "
                    f"ratio {after / before:.3f}; {records:.1f} records per 100 chunks",
                    flush=True,
                )
    for run, each in ratios.items():
        print(f"run={run}: hits, mean ratio {mean(each):.3f}")
        yield min(each) >= 0.95 and mean(each) >= 0.98


def check_single(tree: Path, _runs: list[int]) -> Iterator[bool]:
    old, new = (partial(run_probe, each, "measure_single_chunks") for each in (tree, ROOT))
    names = [f"run=1: GB/s, {way}, {hits}% hits" for way in ("host", "TCP") for hits in (20, 80)]
    yield min(compare(old, new, 7, *names)) >= 0.95


PARTS = {"cpu": check_cpu, "size": check_size, "hits": check_hits, "single": check_single}


def main() -> int:
    parser = argparse.ArgumentParser(
        "benchmarks.runs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("commit")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument(
        "--run", nargs="+", type=int, default=[RECOMMENDED_RUN], help="for size and hits"
    )
    args = parser.parse_args()
    archive = subprocess.check_output(["git", "archive", args.commit], cwd=ROOT)
    with TemporaryDirectory() as folder:
        subprocess.run(["tar", "-xC", folder], input=archive, check=True)
        for name in "runs_probe.py", "sharded_engine.py":
            shutil.copy(ROOT / "benchmarks" / name, Path(folder, "benchmarks"))
        verdicts = [each for part in args.only for each in PARTS[part](Path(folder), args.run)]
    return int(not all(verdicts))


if __name__ == "__main__":
    sys.exit(main())
