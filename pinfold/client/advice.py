"""Cache-aware request routing: estimate each worker's queueing, KV transfer and prefill time.

    found = cache.advise(chain, [Worker("w1", node="n1"), Worker("w2", node="n2", waiting_ms=40)])
    found[0].worker, found[0].total_ms                                       # the best worker and its cost

`advise` is a pure function, so a scheduler can call it without a cluster (`examples/router.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from attrs import define

from ..core.answers import Located
from ..core.chance import splitmix64
from ..core.ids import GroupId, Tier

Stored = Mapping[GroupId, tuple[str, Tier]]
"""The node and tier of each cached group."""


@define(frozen=True)
class Worker:
    """An inference worker. `node` is the pinfold node on its host, `has` the groups in the engine's own device cache, and
    `waiting_ms` its queueing delay."""

    name: str
    node: str = ""
    has: Collection[GroupId] = ()
    waiting_ms: float = 0.0


@define(frozen=True)
class Costs:
    """Time per group, in ms, to compute it or to load it from local memory, remote memory or disk. Only the ratios matter. The
    defaults assume 256 tokens of an 8B model on one GPU."""

    compute: float = 30.0
    near: float = 1.5
    far: float = 6.0
    disk: float = 20.0


COSTS: Final = Costs()


@define(frozen=True)
class Advice:
    """The estimated cost of a request on `worker`. `computed` is the number of groups that it would have to compute."""

    worker: str
    wait_ms: float
    move_ms: float
    compute_ms: float
    computed: int

    @property
    def total_ms(self) -> float:
        return self.wait_ms + self.move_ms + self.compute_ms


Order = Callable[[Advice], float]
POLICIES: Final[dict[str, Order]] = {
    "cost": lambda found: found.total_ms,
    "locality": lambda found: found.move_ms + found.compute_ms,
    "least_loaded": lambda found: found.wait_ms,
    "power_of_two": lambda found: found.wait_ms,
    "round_robin": lambda found: 0.0,
}
"""Sort keys by policy name. The smallest wins, and ties rotate."""


def where(located: Located) -> Stored:
    return {route.group: (route.node, route.tier) for route in located.routes}


def advise(
    groups: Sequence[GroupId], workers: Sequence[Worker], stored: Stored, *, policy: str = "cost", costs: Costs = COSTS,
    number: int = 0,
) -> list[Advice]:  # fmt: skip
    """Rank workers, best first, for a request whose prompt is the prefix chain `groups`.

    Increment `number` with each request so that ties rotate. The `power_of_two` policy compares only two workers, which suits
    several schedulers that share stale load figures. Raises ValueError for a policy that is not in `POLICIES`.
    """
    if policy not in POLICIES:
        raise ValueError(f"unknown policy {policy!r}: choose one of {', '.join(POLICIES)}")
    if not workers:
        return []
    order = POLICIES[policy]
    if policy == "power_of_two":
        number = splitmix64(number)
    at = number % len(workers)
    found = [_at(worker, groups, stored, costs) for worker in (*workers[at:], *workers[:at])]
    if policy == "power_of_two" and len(found) > 2:
        other = found.pop(1 + (number >> 32) % (len(found) - 1))
        return [*sorted([found[0], other], key=order), *sorted(found[1:], key=order)]
    return sorted(found, key=order)


def _at(worker: Worker, groups: Sequence[GroupId], stored: Stored, costs: Costs) -> Advice:
    """K/V of tokens are of use only with those of all tokens before them."""
    move_ms, there = 0.0, 0
    for group in groups:
        if group not in worker.has:
            if group not in stored:
                break
            node, tier = stored[group]
            if tier not in (Tier.HBM, Tier.DRAM):
                move_ms += costs.disk
            else:
                move_ms += costs.near if node and node == worker.node else costs.far
        there += 1
    left = len(groups) - there
    return Advice(worker.name, worker.waiting_ms, move_ms, left * costs.compute, left)
