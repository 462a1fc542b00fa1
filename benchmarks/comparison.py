"""Compare with the last release on drawn work that the version selects (CONTRIBUTING.md).

    python -m benchmarks.comparison [--last VERSION] [--new VERSION]

It lists each seed that recomputes or waits over 10% more, or takes vLLM's scheduler over 1.5 times
the CPU time. With --new, it compares two releases, and asks for no diagnosis.

Exit code: 0 if all is well, 1 if a listed seed is open, and 2 if the comparison cannot run.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from hashlib import sha256
from itertools import groupby
from operator import attrgetter
from statistics import mean
from typing import NamedTuple

import pinfold
from benchmarks import drawn_cells, last_release, usable_hits, vllm_backlogs
from benchmarks.engine_probes import start_probe
from benchmarks.peers import ROOT, NotInstalledError
from benchmarks.vllm_backlog_draws import draw_backlog
from benchmarks.vllm_seeds import draw_trial
from tests.compatibility.releases import COMMITS
from tests.verify import seeds
from tests.verify.seeds import UNDIAGNOSED, Seed

DIAGNOSES = ROOT / "benchmarks/compared_seeds.txt"
KINDS = ("bug", "chance", "price")
VERDICTS_FOLDER = ROOT / "build/check-release/compared"
"""Has a file for each state of the source, with the verdicts of the seeds that have run."""
SOURCE_PATTERNS = (
    "core/**/*.py",
    "backends/**/*.py",
    "transport/**/*.py",
    "pinfold/**/*.py",
    "benchmarks/**/*.py",
    "tests/engines/helpers.py",
    "tests/engines/modelless.py",
)
RATIOS_MAX = {"recomputed": 1.1, "wait": 1.1, "CPU": 1.5}
FINE = "fine"
THIS_CHECKOUT = ""

Figures = dict[str, float]
"""Some of the figures in `RATIOS_MAX`."""
Measure = Callable[[int], Figures]


@contextmanager
def _start_cells(family: str, release: str) -> Iterator[Measure]:
    def measure(seed: int) -> Figures:
        if release:
            result = usable_hits.run_released_seed(family, seed, release)
        else:
            result = drawn_cells.run_seed(family, seed)
        return {"recomputed": result.recomputed}

    yield measure


@contextmanager
def _start_queues(release: str) -> Iterator[Measure]:
    def measure(seed: int) -> Figures:
        outcome = draw_trial(seed).run(probe, "pinfold")
        return {"recomputed": outcome.computed_chunks, "wait": mean(outcome.waits_s)}

    with start_probe("vllm_queue_probe", release) as probe:
        yield measure


@contextmanager
def _start_backlogs(release: str) -> Iterator[Measure]:
    def measure(seed: int) -> Figures:
        outcome = vllm_backlogs.Outcome(**probe("pinfold", draw_backlog(seed)))
        return {
            "recomputed": outcome.computed_chunks,
            "wait": outcome.mean_wait_s,
            "CPU": outcome.cpu_s,
        }

    with start_probe(vllm_backlogs.PROBE, release) as probe:
        yield measure


class Family(NamedTuple):
    seeds: int
    start: Callable[[str], AbstractContextManager[Measure]]
    """Takes a release, or `THIS_CHECKOUT`."""


FAMILIES = {
    "memory": Family(192, partial(_start_cells, "memory")),
    "disks": Family(96, partial(_start_cells, "disks")),
    "queues": Family(240, _start_queues),
    "backlogs": Family(72, _start_backlogs),
}


def judge(new: Figures, last: Figures) -> str:
    """Return `FINE`, or the ratios that are too high."""
    worse = [name for name in new if new[name] > RATIOS_MAX[name] * last[name]]
    return _format_ratios(new, last, worse) or FINE


def _format_ratios(new: Figures, last: Figures, names: Sequence[str]) -> str:
    return ", ".join(f"{name} {new[name] / last[name]:.2f}" for name in names)


def compare(selected: Sequence[Seed], new: str, last: str) -> Iterator[tuple[Seed, str]]:
    """Yield each seed with its verdict. Both sides run at once, so they see the same load."""
    for family, members in groupby(selected, attrgetter("profile")):
        with ExitStack() as stack:
            sides = [stack.enter_context(FAMILIES[family].start(each)) for each in (new, last)]
            pool = stack.enter_context(ThreadPoolExecutor(len(sides)))
            for seed in members:
                running = [pool.submit(measure, seed.number) for measure in sides]
                ours, theirs = [each.result() for each in running]
                print(f"{seed}: {_format_ratios(ours, theirs, list(ours))}", flush=True)
                yield seed, judge(ours, theirs)


def select_seeds(version: str) -> list[Seed]:
    return seeds.select_seeds(version, {name: each.seeds for name, each in FAMILIES.items()})


def _hash_source() -> str:
    digest = sha256()
    for pattern in SOURCE_PATTERNS:
        for file in sorted(ROOT.glob(pattern)):
            digest.update(file.read_bytes())
    return digest.hexdigest()


def check_checkout(last: str) -> list[str]:
    """Run the seeds that have not run with this source. Return the problems.

    So a diagnosis costs no second run, and a fix repeats all seeds: it may harm its neighbors.
    """
    VERDICTS_FOLDER.mkdir(parents=True, exist_ok=True)
    file = VERDICTS_FOLDER / f"{last}-{_hash_source()}"
    diagnoses = seeds.read_diagnoses(DIAGNOSES, KINDS)
    earlier = seeds.read_verdicts(file)
    due = [seed for seed in select_seeds(pinfold.__version__) if seed not in earlier]
    for seed, verdict in compare(due, THIS_CHECKOUT, last):
        seeds.append_line(file, f"{seed} {verdict}")
    problems = []
    for seed, verdict in seeds.read_verdicts(file).items():
        if verdict == FINE:
            continue
        print(f"listed: {seed}: {verdict}")
        if seed not in diagnoses:
            seeds.append_line(DIAGNOSES, f"{seed} {UNDIAGNOSED}: {verdict} of release {last}")
        elif diagnoses[seed] == "bug":
            problems.append(f"the bug of {seed} is not fixed: {verdict} of release {last}")
    return problems + seeds.list_missing_diagnoses(DIAGNOSES, KINDS)


def check_release(new: str, last: str) -> list[str]:
    verdicts = compare(select_seeds(new), new, last)
    return [f"listed: {seed}: {verdict}" for seed, verdict in verdicts if verdict != FINE]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        "benchmarks.comparison",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--last", choices=COMMITS, default=last_release.VERSION, metavar="VERSION")
    parser.add_argument("--new", choices=COMMITS, metavar="VERSION", help="instead of this tree")
    args = parser.parse_args(arguments)
    try:
        problems = check_release(args.new, args.last) if args.new else check_checkout(args.last)
    except (seeds.BadFile, NotInstalledError) as error:
        print(error, file=sys.stderr)
        return 2
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
