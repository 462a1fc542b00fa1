"""Interleaved measurement of pinfold and a baseline system, shared by all benchmarks.

The two systems alternate in short timed intervals, so that both see the same noise. On a shared
host, only the ratio of adjacent intervals is meaningful. Absolute rates depend on the host and its
load.
"""

from __future__ import annotations

import platform
import sys
import sysconfig
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from statistics import median
from time import perf_counter, perf_counter_ns
from typing import Any, TypeVar

from attrs import define, field

from pinfold.workloads.report import LatencyHistogram

Result = TypeVar("Result")


@define(frozen=True)
class RunSize:
    """The amount of work in a benchmark run."""

    rounds: int
    slice_s: float
    groups: int
    """Groups in the large directory of the `growth` section."""
    churn: int
    """New groups put into a full cache, per eviction policy."""


FULL = RunSize(rounds=11, slice_s=0.4, groups=200_000, churn=4_000)
QUICK = RunSize(rounds=7, slice_s=0.2, groups=20_000, churn=1_000)


@define
class TimedInterval:
    """One timed interval. `latencies_ns` is empty if the calls were not timed individually."""

    operations: int
    elapsed_s: float
    latencies_ns: list[int] = field(factory=list)


@define
class MeasuredSystem:
    """One of the two systems in a comparison.

    `promise` describes what is guaranteed when a call returns. `work` runs one timed interval.
    """

    name: str
    promise: str
    work: Callable[[], TimedInterval]
    rates: list[float] = field(factory=list)
    latency: LatencyHistogram = field(factory=LatencyHistogram)

    def measure_interval(self) -> None:
        timing = self.work()
        self.rates.append(timing.operations / timing.elapsed_s)
        for latency_ns in timing.latencies_ns:
            self.latency.record(latency_ns)

    @property
    def p99_to_p50_ratio(self) -> float:
        """The ratio of p99 to p50 latency."""
        return self.latency.percentile_us(990) / self.latency.percentile_us(500)

    def to_json(self) -> dict[str, Any]:
        fields: dict[str, Any] = {
            "name": self.name,
            "promise": self.promise,
            "per_s": round(median(self.rates), 1),
        }
        if self.latency.count:
            fields |= {
                "latency_us": self.latency.summary(),
                "tail": round(self.p99_to_p50_ratio, 2),
            }
        return fields


@define
class Comparison:
    """One operation measured on pinfold, and on the baseline `peer` if there is one."""

    name: str
    ours: MeasuredSystem
    peer: MeasuredSystem | None

    @property
    def rate_ratios_to_peer(self) -> list[float]:
        """The ratio of pinfold's rate to the peer's in each round, in ascending order."""
        return (
            sorted(ours / peer for ours, peer in zip(self.ours.rates, self.peer.rates, strict=True))
            if self.peer
            else []
        )

    def to_json(self) -> dict[str, Any]:
        fields: dict[str, Any] = {
            "name": self.name,
            "ours": self.ours.to_json(),
            "peer": self.peer and self.peer.to_json(),
        }
        if ratios := self.rate_ratios_to_peer:
            fields["ratio"] = {
                "min": round(ratios[0], 4),
                "median": round(median(ratios), 4),
                "max": round(ratios[-1], 4),
            }
        return fields


@define
class Table:
    """Results that are not rate comparisons. The first column holds the row names."""

    title: str
    head: tuple[str, ...]
    rows: list[tuple[Any, ...]]
    is_published: bool = True
    """Whether it belongs on the performance page, which compares with no earlier release."""


@define
class SectionResult:
    """The results of one benchmark. `missing` has installation hints for its missing
    dependencies.
    """

    about: str
    lines: list[Comparison] = field(factory=list)
    tables: list[Table] = field(factory=list)
    missing: list[str] = field(factory=list)
    failures: list[str] = field(factory=list)
    """The results that have missed their bounds."""

    def to_json(self) -> dict[str, Any]:
        tables = [
            {"title": table.title, "head": table.head, "rows": table.rows} for table in self.tables
        ]
        return {
            "about": self.about,
            "missing": self.missing,
            "lines": [line.to_json() for line in self.lines],
            "tables": tables,
        }


def describe_python() -> str:
    """Return the Python version, with a note if the build is not optimized.

    An unoptimized build, which is pyenv's default, takes 1.5 times as long. Distribution builds in
    /usr are optimized, although their configure flags do not show it.
    """
    is_optimized = sys.base_prefix == "/usr" or "--enable-optimizations" in str(
        sysconfig.get_config_var("CONFIG_ARGS")
    )
    note = "" if is_optimized else ", built without --enable-optimizations"
    return f"Python {platform.python_version()}{note}"


def format_figure(value: float) -> str:
    """Return two significant digits, because a timed result varies too much for a third."""
    rounded = Decimal(f"{value:.1e}" if value else 0)
    return f"{rounded:,f}"


def log_progress(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def report_problems(results: Iterable[SectionResult]) -> int:
    """Log what keeps a run from passing, and return its exit code."""
    problems = []
    for result in results:
        problems += [f"out of bounds: {failure}" for failure in result.failures]
        problems += [f"not measured: {hint}" for hint in result.missing]
    for problem in problems:
        log_progress(problem)
    return int(bool(problems))


def measure_in_turns(
    sides: Sequence[Callable[..., Result]], rounds: int, *arguments: object
) -> list[list[Result]]:
    """Call each side once per round, and return each round's results in the order of `sides`.

    Every second round runs backward, so that a drift in the host's speed favors no side.
    """
    results = []
    for number in range(rounds):
        direction = -1 if number % 2 else 1
        measured = [side(*arguments) for side in sides[::direction]]
        results.append(measured[::direction])
    return results


def compare_systems(
    name: str, ours: MeasuredSystem, peer: MeasuredSystem | None, rounds: int
) -> Comparison:
    """Time both systems in `rounds` interleaved intervals each, alternating which goes first.

    Each system first runs an uncounted warm-up interval, which opens connections and faults in
    memory.
    """
    log_progress(f"  {name}")
    sides = [side for side in (ours, peer) if side]
    for side in sides:
        side.work()
    measure_in_turns([side.measure_interval for side in reversed(sides)], rounds)
    return Comparison(name, ours, peer)


def make_timed_loop(
    call: Callable[[], object], seconds: float, operations_per_call: int = 1
) -> Callable[[], TimedInterval]:
    """Return a function that repeats `call` for `seconds`, and returns the count and latencies."""

    def run_timed_loop() -> TimedInterval:
        started = perf_counter()
        latencies_ns = list[int]()
        while (elapsed_s := perf_counter() - started) < seconds or not latencies_ns:
            call_start_ns = perf_counter_ns()
            call()
            latencies_ns.append(perf_counter_ns() - call_start_ns)
        return TimedInterval(len(latencies_ns) * operations_per_call, elapsed_s, latencies_ns)

    return run_timed_loop
