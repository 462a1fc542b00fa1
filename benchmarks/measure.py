"""What the sections share: ours and a peer's do the same by turns, in short slices of one run, so
that both meet the same noise.

Machines are shared and moody: the ratio of neighbouring slices counts, the rates behind it are of
this machine and this hour.
"""

from __future__ import annotations

import platform
import sys
import sysconfig
from collections.abc import Callable
from statistics import median
from time import perf_counter, perf_counter_ns
from typing import Any

from attrs import define, field

from pinfold.workloads.report import LatencyHistogram


@define(frozen=True)
class Size:
    """How much a run does."""

    rounds: int
    slice_s: float
    cycles: int
    """Of the directory in one process, in a slice."""
    transfers: int
    """Groups of 16 MiB in a slice."""
    groups: int
    """Of a directory that has grown."""
    churn: int
    """New groups that a full cache takes for each policy."""


FULL = Size(rounds=11, slice_s=0.4, cycles=5_000, transfers=20, groups=1_000_000, churn=20_000)
QUICK = Size(rounds=7, slice_s=0.2, cycles=2_000, transfers=8, groups=100_000, churn=4_000)


@define
class Slice:
    """`took_ns`: how long each call took, where that was looked at."""

    operations: int
    spent_s: float
    took_ns: list[int] = field(factory=list)


@define
class Side:
    """One of two that are compared.

    `promise`: what is sure when a call has come back. `work` does one slice.
    """

    name: str
    promise: str
    work: Callable[[], Slice]
    rates: list[float] = field(factory=list)
    latency: LatencyHistogram = field(factory=LatencyHistogram)

    def take(self) -> None:
        done = self.work()
        self.rates.append(done.operations / done.spent_s)
        for took in done.took_ns:
            self.latency.record(took)

    @property
    def tail(self) -> float:
        """p99 / p50."""
        return self.latency.percentile_us(990) / self.latency.percentile_us(500)

    def told(self) -> dict[str, Any]:
        figures: dict[str, Any] = {
            "name": self.name,
            "promise": self.promise,
            "per_s": round(median(self.rates), 1),
        }
        if self.latency.count:
            figures |= {"latency_us": self.latency.summary(), "tail": round(self.tail, 2)}
        return figures


@define
class Line:
    """Ours beside a peer; `peer` None: it is not here.

    `bar`: the least ratio that is wanted. `tail_bar`: the most that our p99 / p50 may be of the
    peer's. 0: nothing is wanted.
    """

    name: str
    ours: Side
    peer: Side | None
    bar: float = 0.0
    tail_bar: float = 0.0

    @property
    def ratios(self) -> list[float]:
        """Of each round, rising."""
        return (
            sorted(
                ours / theirs for ours, theirs in zip(self.ours.rates, self.peer.rates, strict=True)
            )
            if self.peer
            else []
        )

    @property
    def met(self) -> bool | None:
        return median(self.ratios) >= self.bar if self.bar and self.peer else None

    @property
    def tail_met(self) -> bool | None:
        return (
            self.ours.tail <= self.tail_bar * self.peer.tail
            if self.tail_bar and self.peer
            else None
        )

    def told(self) -> dict[str, Any]:
        found: dict[str, Any] = {
            "name": self.name,
            "ours": self.ours.told(),
            "peer": self.peer and self.peer.told(),
        }
        if ratios := self.ratios:
            found["ratio"] = {
                "min": round(ratios[0], 4),
                "median": round(median(ratios), 4),
                "max": round(ratios[-1], 4),
            }
        return found | {
            "bar": self.bar,
            "met": self.met,
            "tail_bar": self.tail_bar,
            "tail_met": self.tail_met,
        }


@define
class Table:
    """Figures that stand for themselves. The first column holds names."""

    title: str
    head: tuple[str, ...]
    rows: list[tuple[Any, ...]]


@define
class Found:
    """What a section has found. `missing`: what is not here, and how to get it."""

    about: str
    lines: list[Line] = field(factory=list)
    tables: list[Table] = field(factory=list)
    missing: list[str] = field(factory=list)

    def told(self) -> dict[str, Any]:
        tables = [
            {"title": table.title, "head": table.head, "rows": table.rows} for table in self.tables
        ]
        return {
            "about": self.about,
            "missing": self.missing,
            "lines": [line.told() for line in self.lines],
            "tables": tables,
        }


def python() -> str:
    """The Python that runs this.

    One that was built without optimisation, as pyenv does unless it is asked, takes half as long
    again. Those of distributions, in /usr, have it, though they don't say so.
    """
    optimised = sys.base_prefix == "/usr" or "--enable-optimizations" in str(
        sysconfig.get_config_var("CONFIG_ARGS")
    )
    return (
        "Python "
        f"{platform.python_version()}{'' if optimised else ', built without --enable-optimizations'}"
    )


def say(sentence: str) -> None:
    print(sentence, file=sys.stderr, flush=True)


def compare(name: str, ours: Side, peer: Side | None, rounds: int, bar: float = 0.0) -> Line:
    """The first slice of each side is not counted: it connects, and touches memory."""
    say(f"  {name}")
    sides = [side for side in (ours, peer) if side]
    for side in sides:
        side.work()
    for number in range(rounds):
        for side in sides if number % 2 else reversed(sides):
            side.take()
    return Line(name, ours, peer, bar)


def calls(call: Callable[[], object], seconds: float, each: int = 1) -> Callable[[], Slice]:
    """Slices of one call after the other, each of which does `each` operations."""

    def work() -> Slice:
        begun, took = perf_counter(), list[int]()
        while (spent := perf_counter() - begun) < seconds or not took:
            start = perf_counter_ns()
            call()
            took.append(perf_counter_ns() - start)
        return Slice(len(took) * each, spent, took)

    return work
