"""One request, followed: how long each step of a group's way takes, and which one makes callers
wait.

    found = steps({"directory": flat, "node/n1": flat})          # as `LocalCluster.figures`, or `since(now, before)`
    slowest(found)                                               # Step("storage SSD", "node/n1", count=..., p50_us=..., ...)

| step | what is measured |
|---|---|
| route | at the directory: from a question's arrival to its answer |
| commit | the part of it that goes to the metadata store |
| network | from a node to the directory and back, less the directory's own time |
| queue | at a node: until somebody begins with a read |
| storage, device | byte work on a tier; `device` where that is a GPU's memory |
| copy | moves, from the decision to the new owner. Nobody waits for them |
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
"""The byte work that readers and writers wait for."""
UNSEEN: Final = ("copy", "commit")
"""Nobody waits for the first, and the second is a part of `route`."""


@define(frozen=True)
class Step:
    step: str
    process: str
    count: int
    p50_us: int
    p90_us: int
    p99_us: int
    p999_us: int


def since(now: Mapping[str, Flat], before: Mapping[str, Flat]) -> dict[str, Flat]:
    """What has been counted between two looks.

    A process that has started anew counts from its start.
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
    """The share of the groups asked for that were there; None: nobody has asked.

    By the directory, which hears of hits from the nodes: what these have counted themselves ends
    with them, and its misses don't.
    """
    told = seen.get(DIRECTORY, {})
    hits = told.get("process.hits", 0)
    asked = hits + told.get("process.misses", 0)
    return hits / asked if asked else None


def prefix_hit_rate(seen: Mapping[str, Flat]) -> float | None:
    """The share of the chunks in chain lookups that were in a usable prefix; None without such
    lookups.
    """
    counters = seen.get(DIRECTORY, {})
    chunks = counters.get("prefix_chunks", 0)
    return min(1.0, counters.get("prefix_hits", 0) / chunks) if chunks else None


def steps(seen: Mapping[str, Flat]) -> list[Step]:
    """Those that have been gone, by process."""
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
    """What is left of a time that others are in: at least so much, since their slow ones need not
    have met.
    """
    left = [getattr(step, name) - sum(getattr(other, name) for other in others) for name in SHARES]
    return Step(
        step.step, step.process, step.count, *[max(0, *left[: at + 1]) for at in range(len(left))]
    )


def slowest(found: Iterable[Step]) -> Step | None:
    """What callers wait for, by the slowest hundredth."""
    return max(
        (each for each in found if each.step not in UNSEEN),
        key=lambda each: each.p99_us,
        default=None,
    )
