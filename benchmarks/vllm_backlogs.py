"""vLLM's hits, steps and scheduler CPU time in batches and overloads of 100 to 2,000 requests.

`python -m benchmarks.vllm_backlogs FIRST LAST [--beside VERSION]` prints the results of any seeds,
and `--waiting N...` those of a fixed batch of each depth. `vllm_backlog_draws.py` draws them.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from statistics import median
from typing import NamedTuple

from benchmarks.bounds import check_ceiling, check_floor
from benchmarks.engine_probes import Probe, start_probe, start_probes
from benchmarks.measure import RunSize, SectionResult, Table, log_progress
from benchmarks.peers import NotInstalledError
from benchmarks.vllm_backlog_draws import Backlog, draw_backlog, make_deep_backlog
from tests.compatibility.releases import COMMITS

PROBE = "vllm_backlogs_probe"
SEEDS = range(24)
REUSED_SHARE_MIN = 0.99
STEPS_RATIO_MAX = 1.25
EXTRA_STEPS_MAX = 20
"""A backlog takes at most that multiple of the steps without a cache, and these."""
STEP_READS_MAX = 128
"""The waiting requests that a step reads on average, which decide the scheduler's CPU time."""


class Outcome(NamedTuple):
    reusable_chunks: int
    """Those of the documents that were cached at their requests' starts."""
    reused_chunks: int
    computed_chunks: int
    stale_loads: int
    """The loads that have failed because of an eviction that was over ten seconds old."""
    mean_wait_s: float
    steps: int
    cpu_s: float
    """The scheduler's, in all steps. The figures per step leave out the first ones."""
    step_cpu_ms: float
    step_reads: float
    lookups: int

    @property
    def reused_share(self) -> float:
        return self.reused_chunks / self.reusable_chunks if self.reusable_chunks else 1.0

    def describe(self) -> str:
        return (
            f"reused {self.reused_share:.1%}, {self.stale_loads} stale loads, "
            f"computed {self.computed_chunks} chunks, wait {self.mean_wait_s:.2f} s, "
            f"{self.steps} steps of {self.step_cpu_ms:.2f} ms and {self.step_reads:.1f} reads, "
            f"{self.lookups} lookups"
        )


class Comparison(NamedTuple):
    backlog: Backlog
    ours: Outcome
    uncached: Outcome
    released: Outcome | None = None

    def list_missed_bounds(self, outcome: Outcome | None = None) -> list[str]:
        """Judge this checkout, or another `outcome`. No bound needs a release."""
        outcome = outcome or self.ours
        steps_max = STEPS_RATIO_MAX * self.uncached.steps + EXTRA_STEPS_MAX
        return [
            *check_floor("reused share", outcome.reused_share, REUSED_SHARE_MIN),
            *check_ceiling("stale loads", outcome.stale_loads, 0),
            *check_ceiling("steps", outcome.steps, steps_max),
            *check_ceiling("reads per step", outcome.step_reads, STEP_READS_MAX),
        ]

    def describe(self) -> str:
        lines = [
            f"{self.backlog.name}, {len(self.backlog.questions)} requests",
            " | ".join([f"  ours:     {self.ours.describe()}", *self.list_missed_bounds()]),
            f"  no cache: {self.uncached.describe()}",
        ]
        if released := self.released:
            missed = self.list_missed_bounds(released)
            lines.append(" | ".join([f"  release:  {released.describe()}", *missed]))
            lines.append(
                f"  relative: computed {self.ours.computed_chunks / released.computed_chunks:.2f}, "
                f"wait {self.ours.mean_wait_s / released.mean_wait_s:.2f}, "
                f"CPU per step {self.ours.step_cpu_ms / released.step_cpu_ms:.2f}"
            )
        return "\n".join(lines)


def compare(backlog: Backlog, ours: Probe, released: Probe | None = None) -> Comparison:
    return Comparison(
        backlog,
        ours=Outcome(**ours("pinfold", backlog)),
        released=None if released is None else Outcome(**released("pinfold", backlog)),
        uncached=Outcome(**ours("none", backlog)),
    )


def measure_backlogs(backlogs: Iterable[Backlog], release: str | None = None) -> list[Comparison]:
    """Raises NotInstalledError."""
    comparisons = []
    with ExitStack() as stack:
        if release is None:
            probes: Sequence[Probe] = [stack.enter_context(start_probe(PROBE))]
        else:
            probes = stack.enter_context(start_probes(PROBE, release=release))
        for backlog in backlogs:
            comparisons.append(compare(backlog, *probes))
            log_progress(comparisons[-1].describe())
    return comparisons


def list_failures(comparisons: Iterable[Comparison]) -> list[str]:
    return [
        f"{each.backlog.name}: {missed}"
        for each in comparisons
        for missed in each.list_missed_bounds()
    ]


def make_table(comparisons: Sequence[Comparison]) -> Table:
    def summarize(name: str, values: list[float], worst: float) -> tuple[str, str, str]:
        return name, f"{median(values):.2f}", f"{worst:.2f}"

    shares = [each.ours.reused_share for each in comparisons]
    costs = {
        "Mean time to the first token, relative to no cache": [
            each.ours.mean_wait_s / each.uncached.mean_wait_s for each in comparisons
        ],
        "Steps, relative to no cache": [
            each.ours.steps / each.uncached.steps for each in comparisons
        ],
        "Scheduler's CPU time per step, ms": [each.ours.step_cpu_ms for each in comparisons],
        "Lookups per request": [
            each.ours.lookups / len(each.backlog.questions) for each in comparisons
        ],
    }
    rows = [summarize("Share of the reusable tokens that were reused", shares, min(shares))]
    rows += [summarize(name, values, max(values)) for name, values in costs.items()]
    return Table("Batches and overloads", ("Figure", "Median seed", "Worst seed"), rows)


def run(_size: RunSize) -> SectionResult:
    section = SectionResult(f"{len(SEEDS)} seeds of 100 to 2,000 requests, in virtual time.")
    try:
        comparisons = measure_backlogs(map(draw_backlog, SEEDS))
    except NotInstalledError as error:
        section.missing.append(str(error))
        return section
    section.tables.append(make_table(comparisons))
    section.failures += list_failures(comparisons)
    return section


def main() -> int:
    parser = argparse.ArgumentParser("benchmarks.vllm_backlogs", description=__doc__)
    parser.add_argument("seeds", type=int, nargs="*", metavar="FIRST LAST")
    parser.add_argument("--waiting", type=int, nargs="+", default=[], metavar="N")
    parser.add_argument("--beside", choices=COMMITS, metavar="VERSION", help="also run a release")
    args = parser.parse_args()
    if len(args.seeds) != 2 and (args.seeds or not args.waiting):
        parser.error("pass the first and the last seed, or --waiting")
    backlogs = list(map(make_deep_backlog, args.waiting))
    if args.seeds:
        first, last = args.seeds
        backlogs += map(draw_backlog, range(first, last + 1))
    failures = list_failures(measure_backlogs(backlogs, args.beside))
    print(*failures, sep="\n")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
