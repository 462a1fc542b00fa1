"""Latency breakdown by request stage, and the stage that dominates callers' waiting time.

    # Counters by process: cumulative, or the result of `subtract_samples`.
    stages = compute_stage_latencies({"directory": counters, "node/n1": counters})
    find_slowest_stage(stages)  # StageLatency("storage SSD", "node/n1", count=..., ...)

| stage | measured time |
|---|---|
| route | at the directory, from a request's arrival to its response |
| commit | the part of `route` spent in the metadata store |
| network | a node's round trip to the directory, minus the directory's own time |
| queue | at a node, until a read starts |
| storage, device | storage I/O on a tier; `device` if the tier is GPU memory |
| copy | a move, from the decision to the change of owner. No caller waits for it |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from attrs import define

from pinfold.loops.stats import how_many, quantile_us, times_in
from pinfold.metrics.definitions import DIRECTORY, Flat

SHARES: Final = {"p50_us": 0.5, "p90_us": 0.9, "p99_us": 0.99, "p999_us": 0.999}
WAYS: Final = ("load", "store", "verify")
"""The storage operations for which readers and writers wait."""
UNSEEN: Final = ("copy", "commit")
"""Stages that never count as slowest: no caller waits for `copy`, and `route` includes `commit`."""


@define(frozen=True)
class Step:
    """The latency percentiles of one request stage, named by `step`, in one process."""

    step: str
    process: str
    count: int
    p50_us: int
    p90_us: int
    p99_us: int
    p999_us: int


def since(now: Mapping[str, Flat], before: Mapping[str, Flat]) -> dict[str, Flat]:
    """Return the increase of each counter between two samples.

    A counter that has decreased belongs to a restarted process, and counts from zero.
    """
    counted: dict[str, Flat] = {}
    for process, flat in now.items():
        old = before.get(process, {})
        counted[process] = {
            key: value - old.get(key, 0) if old.get(key, 0) <= value else value
            for key, value in flat.items()
        }
    return counted


def hit_rate(seen: Mapping[str, Flat]) -> float | None:
    """Return the fraction of requested groups that were found, or None without requests.

    This uses the hits that nodes report to the directory. A node's own counters are lost when it
    exits while the directory's misses remain, which would skew the rate.
    """
    told = seen.get(DIRECTORY, {})
    hits = told.get("process.hits", 0)
    asked = hits + told.get("process.misses", 0)
    return hits / asked if asked else None


def prefix_hit_rate(seen: Mapping[str, Flat]) -> float | None:
    """Return the fraction of chunks in chain lookups that were in a usable prefix.

    Return None if there were no chain lookups.
    """
    counters = seen.get(DIRECTORY, {})
    chunks = counters.get("prefix_chunks", 0)
    return min(1.0, counters.get("prefix_hits", 0) / chunks) if chunks else None


def steps(seen: Mapping[str, Flat]) -> list[Step]:
    """Return the latency of each stage that has samples, for each process."""
    found = []
    at_home = {name: times_in(flat) for name, flat in seen.items()}.get(DIRECTORY, {})
    for process, flat in seen.items():
        ways: dict[str, Counter[str]] = {}
        for name, times in times_in(flat).items():
            step = _step(name.removeprefix("process."))
            if step:
                ways.setdefault(step, Counter()).update(times)
        found += [_read(step, process, times) for step, times in ways.items() if how_many(times)]
    own = [
        _read("", "", at_home[name])
        for name in ("process.renewal", "process.commit")
        if name in at_home
    ]
    return [_less(each, own) if each.step == "network" else each for each in found]


def _step(name: str) -> str:
    """Return the stage that a histogram belongs to, or "" if it belongs to none."""
    part, _, rest = name.partition(".")
    if part == "storage":
        work, _, tier = rest.partition(".")
        return "" if work not in WAYS else "device" if tier == "HBM" else f"storage {tier}"
    return {
        "answer": "route",
        "commit": "commit",
        "heartbeat": "network",
        "queue": "queue",
        "move": "copy",
    }.get(part, "")


def _read(step: str, process: str, times: Mapping[str, int]) -> Step:
    return Step(
        step, process, how_many(times), *(quantile_us(times, share) for share in SHARES.values())
    )


def _less(step: Step, others: Iterable[Step]) -> Step:
    """Subtract the percentiles of nested stages from those of an enclosing stage.

    The result is a lower bound, because the nested stages' slow samples need not coincide.
    """
    left = [getattr(step, name) - sum(getattr(other, name) for other in others) for name in SHARES]
    return Step(
        step.step, step.process, step.count, *[max(0, *left[: at + 1]) for at in range(len(left))]
    )


def slowest(found: Iterable[Step]) -> Step | None:
    """Return the stage with the highest p99 among those that callers wait for, or None."""
    return max(
        (each for each in found if each.step not in UNSEEN),
        key=lambda each: each.p99_us,
        default=None,
    )
