"""Cache-aware request routing: estimate each worker's queueing, KV transfer and prefill time.

    found = cache.advise(chain, [Worker("w1", node="n1"), Worker("w2", node="n2", waiting_ms=40)])
    found[0].worker, found[0].total_ms  # the best worker and its cost

`advise` is a pure function, so a scheduler can call it without a cluster (`examples/router.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, cast

from attrs import define

from pinfold.core.answers import Located
from pinfold.core.ids import GroupId, Tier
from pinfold.core.prng import splitmix64

Place = tuple[str, Tier]
Stored = Mapping[GroupId, Place | frozenset[Place]]
"""Maps each cached group to its location, a (node, tier) pair, or to a set of locations.

A node is written as `NODE` or `CELL/NODE`.
"""


@define(frozen=True)
class Worker:
    """An inference worker.

    `node` is the pinfold node on its host, `has` the groups in the engine's own device cache, and
    `waiting_ms` its queueing delay. `cell` is its home cell, and `token_ms` its time per decoded
    token. `hbm_bytes` is its GPU memory for KV, of which `free_hbm_bytes` is available; None means
    unknown.
    """

    name: str
    node: str = ""
    has: Collection[GroupId] = ()
    waiting_ms: float = 0.0
    cell: str = ""
    token_ms: float = 0.0
    free_hbm_bytes: int | None = None
    hbm_bytes: int | None = None

    def __attrs_post_init__(self) -> None:
        for name in ("token_ms", "free_hbm_bytes", "hbm_bytes"):
            value = getattr(self, name)
            if isinstance(value, str) or not (value is None or value >= 0):
                raise ValueError(f"{name} must be a non-negative number, got {value!r}")


@define(frozen=True)
class Costs:
    """The time per group, in ms, to compute it or load it from local memory, remote memory or disk.

    Only the ratios matter. The defaults assume 256 tokens of an 8B model on one GPU. `other_cell`
    is added to a load from another cell. `group_tokens` and `token_bytes` determine how much GPU
    memory a request needs.
    """

    compute: float = 30.0
    near: float = 1.5
    far: float = 6.0
    disk: float = 20.0
    other_cell: float = 6.0
    group_tokens: int = 256
    token_bytes: int = 128 * 1_024


COSTS: Final = Costs()


@define(frozen=True)
class Advice:
    """The estimated cost of a request on `worker`.

    `computed` is the number of groups that the worker would have to compute. `action` is "run",
    "move" (the request from its current worker to this one), "smaller_batch" (first free
    `short_bytes` of GPU memory there), or "refuse" (the context does not fit even alone).
    """

    worker: str
    wait_ms: float
    move_ms: float
    compute_ms: float
    computed: int
    decode_ms: float = 0.0
    action: str = "run"
    short_bytes: int = 0

    @property
    def total_ms(self) -> float:
        return self.wait_ms + self.move_ms + self.compute_ms + self.decode_ms


Order = Callable[[Advice], float]
POLICIES: Final[dict[str, Order]] = {
    "cost": lambda found: found.total_ms,
    "locality": lambda found: found.move_ms + found.compute_ms,
    "least_loaded": lambda found: found.wait_ms,
    "power_of_two": lambda found: found.wait_ms,
    "round_robin": lambda found: 0.0,
}
"""The sort key of each routing policy, by name.

The inference worker with the smallest key is chosen. Workers with equal keys are chosen in
rotation.
"""


def collect_group_locations(located: Located) -> Stored:
    places: dict[GroupId, set[Place]] = {}
    for route in located.routes:
        places.setdefault(route.group, set()).add((route.node, route.tier))
    return {
        group: frozenset(locations) if len(locations) > 1 else locations.pop()
        for group, locations in places.items()
    }


def advise(
    groups: Sequence[GroupId],
    workers: Sequence[Worker],
    stored: Stored,
    *,
    policy: str = "cost",
    costs: Costs = COSTS,
    number: int = 0,
    decode_tokens: int = 0,
    current: str = "",
) -> list[Advice]:
    """Rank workers, best first, for a request whose prompt is the prefix chain `groups`.

    `decode_tokens` is the expected output length, and `current` the worker that has the request
    now, which wins ties. Under every policy, workers with enough GPU memory come first.

    Increment `number` with each request so that ties rotate. The `power_of_two` policy compares
    only two workers, which suits several schedulers that share stale load figures. Raises
    ValueError for a policy that is not in `POLICIES`.
    """
    if policy not in POLICIES:
        raise ValueError(f"unknown policy {policy!r}: choose one of {', '.join(POLICIES)}")
    if decode_tokens < 0:
        raise ValueError(f"decode_tokens must not be negative, got {decode_tokens}")
    if not isinstance(cast(object, current), str):
        raise TypeError(f"current takes a worker's name, not {current!r}")
    if not workers:
        return []

    def advice_sort_key(advice: Advice) -> tuple[float, bool]:
        return POLICIES[policy](advice), advice.worker != current

    if policy == "power_of_two":
        number = splitmix64(number)
    offset = number % len(workers)
    ranked = [
        _estimate_request_cost(worker, groups, stored, costs, decode_tokens, current)
        for worker in (*workers[offset:], *workers[:offset])
    ]
    if policy == "power_of_two" and len(ranked) > 2:
        other = ranked.pop(1 + (number >> 32) % (len(ranked) - 1))
        ranked = [
            *sorted([ranked[0], other], key=advice_sort_key),
            *sorted(ranked[1:], key=advice_sort_key),
        ]
    else:
        ranked.sort(key=advice_sort_key)
    return sorted(ranked, key=lambda advice: (advice.action == "refuse", advice.short_bytes))


def _estimate_load_ms(worker: Worker, copy_location: Place, costs: Costs) -> float:
    cell, _, node = copy_location[0].rpartition("/")
    worker_cell, _, worker_node = worker.node.rpartition("/")
    is_foreign = bool(cell) and (worker.cell or worker_cell or cell).lower() != cell
    if copy_location[1] not in (Tier.HBM, Tier.DRAM):
        return costs.disk + is_foreign * costs.other_cell
    return (
        costs.near
        if node and node == worker_node and not is_foreign
        else costs.far + is_foreign * costs.other_cell
    )


def _estimate_request_cost(
    worker: Worker,
    groups: Sequence[GroupId],
    stored: Stored,
    costs: Costs,
    decode_tokens: int,
    current: str,
) -> Advice:
    """Estimate the cost of a request on one worker.

    Only a contiguous cached prefix counts: a token's KV data is useless without that of all earlier
    tokens.
    """
    move_ms = 0.0
    cached = 0
    resident = 0
    for group in groups:
        if group in worker.has:
            resident += 1
        elif places := stored.get(group):
            move_ms += min(
                _estimate_load_ms(worker, place, costs)
                for place in (places if isinstance(places, frozenset) else [places])
            )
        else:
            break
        cached += 1
    missing = len(groups) - cached
    group_bytes = costs.group_tokens * costs.token_bytes
    total_bytes = len(groups) * group_bytes + decode_tokens * costs.token_bytes
    short_bytes = (
        0
        if worker.free_hbm_bytes is None
        else max(0, total_bytes - resident * group_bytes - worker.free_hbm_bytes)
    )
    action = "smaller_batch" if short_bytes else "run" if current in ("", worker.name) else "move"
    if worker.hbm_bytes is not None and total_bytes > worker.hbm_bytes:
        action = "refuse"
    decode_ms = decode_tokens * worker.token_ms
    return Advice(
        worker.name,
        worker.waiting_ms,
        move_ms,
        missing * costs.compute,
        missing,
        decode_ms,
        action,
        short_bytes,
    )
