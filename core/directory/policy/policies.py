"""Which groups go first, and where a new copy goes: pure functions, so that the directory, a node
and a test agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from heapq import heapify, heappop, heappush
from typing import Final

from attrs import define

from pinfold.core.ids import GroupId, NodeName
from pinfold.core.prng import splitmix64


@define
class Candidate:
    """One group that may go.

    `size` in slots. `last_touch` rises strictly with each access in one directory, so that it
    orders accesses even within one millisecond; `created` is a revision. `ttl_ms` counts from the
    last access, 0: never. `recompute_cost`, `priority`, `migration_cost` and `locality` are in
    whatever units `Weights` was made for. `children` are readable groups whose parent this is,
    candidates or not.
    """

    group: GroupId
    size: int
    last_touch: int
    last_access_ms: int = 0
    accesses: int = 0
    created: int = 0
    ttl_ms: int = 0
    recompute_cost: int = 0
    priority: int = 0
    migration_cost: int = 0
    locality: int = 0
    children: int = 0
    parent: GroupId | None = None
    value: int = 0
    """The logical time of the last use, plus the bonus that `reuse.py` has learned for the group's
    class.
    """


@define
class Weights:
    """What one unit of each part is worth in the `cost` score.

    The defaults read as milliseconds: a group of one more slot, or one unit cheaper to recompute,
    goes as if it had not been touched for one more second; a unit of priority keeps it for a
    minute. Ratios alone matter.
    """

    size: int = 1_000
    coldness: int = 1
    migration_cost: int = 1_000
    recompute_cost: int = 1_000
    priority: int = 60_000
    locality: int = 1_000


Score = tuple[int, ...]
"""Smaller goes first. All scores of one policy have the same length."""

Policy = Callable[[Candidate, int, Weights], Score]
"""`(candidate, now_ms, weights) -> Score`, a pure function. The built-in policies rank all groups;
a user's own policy chooses among the 256 least recently used of a node or store.
"""


ADAPTIVE: Final = "adaptive"
END_OF_TIME: Final = 2**50
"""The `now_ms` of scores that are computed once and kept in an index."""


def adaptive(candidate: Candidate, now_ms: int, weights: Weights) -> Score:
    """The lowest learned value first, the least recently used among equals."""
    return (candidate.value, candidate.last_touch)


def lru(candidate: Candidate, now_ms: int, weights: Weights) -> Score:
    """The longest untouched first."""
    return (candidate.last_touch,)


def lfu(candidate: Candidate, now_ms: int, weights: Weights) -> Score:
    """The least often used first, the longest untouched among equals."""
    return (candidate.accesses, candidate.last_touch)


def fifo(candidate: Candidate, now_ms: int, weights: Weights) -> Score:
    """The first created first."""
    return (candidate.created, candidate.last_touch)


def ttl(candidate: Candidate, now_ms: int, weights: Weights) -> Score:
    """What has outlived its time first, then the longest untouched."""
    expired = 0 < candidate.ttl_ms <= now_ms - candidate.last_access_ms
    return (0 if expired else 1, candidate.last_touch)


def cost(candidate: Candidate, now_ms: int, weights: Weights) -> Score:
    """The highest eviction score first (`eviction_score`), the longest untouched among equals."""
    return (-eviction_score(candidate, now_ms, weights), candidate.last_touch)


def eviction_score(candidate: Candidate, now_ms: int, weights: Weights) -> int:
    """How much is gained by letting it go: size + coldness + migration cost - recompute cost -
    priority - locality.

    Coldness is the time since the last access in ms, and never below 0: a clock that a restart has
    set back is not heat.
    """
    return (
        weights.size * candidate.size
        + weights.coldness * max(0, now_ms - candidate.last_access_ms)
        + weights.migration_cost * candidate.migration_cost
        - weights.recompute_cost * candidate.recompute_cost
        - weights.priority * candidate.priority
        - weights.locality * candidate.locality
    )


POLICIES: Final[dict[str, Policy]] = {
    ADAPTIVE: adaptive,
    "lru": lru,
    "lfu": lfu,
    "fifo": fifo,
    "ttl": ttl,
    "cost": cost,
}
"""The policies by the names that configuration uses. One of your own joins them before the
directory is configured: `POLICIES["mine"] = mine`.
"""


def pick_victims(
    candidates: Iterable[Candidate], need_slots: int, policy: Policy, weights: Weights, now_ms: int
) -> list[GroupId]:
    """Groups to give up, in order, until `need_slots` are free or nobody is left; none if
    `need_slots` <= 0.

    Each time the smallest score among the groups without children goes. Its parent, if a candidate,
    then has one child less and may be next. If every group left has children, the smallest score of
    all goes. Each group is a candidate once. O(n log n); the order of the input does not matter.
    """
    if need_slots <= 0:
        return []
    waiting = {candidate.group: candidate for candidate in candidates}
    children = {group: candidate.children for group, candidate in waiting.items()}
    leaves = [
        (policy(candidate, now_ms, weights), group)
        for group, candidate in waiting.items()
        if candidate.children <= 0
    ]
    heapify(leaves)
    inner: list[tuple[Score, GroupId]] | None = None
    victims: list[GroupId] = []
    while need_slots > 0 and waiting:
        if leaves:
            group = heappop(leaves)[1]
        else:
            # Made only when needed: as a rule the leaves suffice. Nobody joins it later (a count of
            # children never rises here), and those that became leaves or went meanwhile are passed
            # over.
            if inner is None:
                inner = [
                    (policy(candidate, now_ms, weights), group)
                    for group, candidate in waiting.items()
                ]
                heapify(inner)
            group = heappop(inner)[1]
            if group not in waiting:
                continue
        victim = waiting.pop(group)
        victims.append(group)
        need_slots -= victim.size
        parent = victim.parent
        if parent is not None and parent in waiting:
            children[parent] -= 1
            if children[parent] == 0:
                heappush(leaves, (policy(waiting[parent], now_ms, weights), parent))
    return victims


@define
class Watermarks:
    """When eviction starts (`high`) and where it stops (`low`), in per mille of a capacity; 0 <=
    low <= high <= 1000.
    """

    high: int = 950
    low: int = 900

    def __attrs_post_init__(self) -> None:
        if not 0 <= self.low <= self.high <= 1000:
            raise ValueError(
                f"watermarks need 0 <= low <= high <= 1000 per mille, got low={self.low} "
                f"high={self.high}"
            )


def to_free(used: int, capacity: int, needed: int, marks: Watermarks) -> int:
    """Slots to give up so that `needed` more fit, 0 when nothing has to go.

    Nothing goes while `used` is at or below the high mark and `needed` fits. Otherwise down to the
    low mark, or further if `needed` wants more. What is larger than the whole capacity never fits,
    so nothing goes for its sake.
    """
    fits = used + needed <= capacity or needed > capacity
    if fits and used * 1000 <= marks.high * capacity:
        return 0
    above_low = used - marks.low * capacity // 1000
    missing = 0 if fits else used + needed - capacity
    return max(0, above_low, missing)


@define
class PlaceView:
    """One node.

    `capacity` and `used` in slots; `coming`: copies that are being made there; `locality` (larger
    is nearer) and `cost` (compute + move + wait, smaller is better) in the caller's units. `alive`:
    its lease holds; `ready`: it has told its first full inventory. `full`: above its low mark, so
    that what comes makes something else go.
    """

    node: NodeName
    capacity: int
    used: int = 0
    coming: int = 0
    locality: int = 0
    cost: int = 0
    alive: bool = True
    ready: bool = True
    draining: bool = False
    full: bool = False
    victim: int = 0
    """Of a full node: the `Candidate.value` of the group that it would evict next."""

    @property
    def fill(self) -> int:
        """The share in use, in parts per million; a node without capacity is full."""
        return self.used * 1_000_000 // self.capacity if self.capacity > 0 else 1_000_000

    def can_take(self, need_slots: int) -> bool:
        return (
            self.alive
            and self.ready
            and not self.draining
            and self.used + need_slots <= self.capacity
        )


Placement = Callable[[list[PlaceView], int, Sequence[NodeName]], PlaceView]
"""`(views, number, prefer) -> one of views`; `views` is not empty, in order of names, and each can
take the copy.
"""


AT_ONCE: Final = 16
"""So many copies a node may be making before one that makes fewer is preferred, however full: a
node that has come back empty would get all new groups, and everybody would wait for it.
"""


def _load(view: PlaceView) -> tuple[int, bool, int, str]:
    """Least loaded first: by what it is busy with, then by share, since nodes differ in size; then
    by name. Full ones are equal: else the one that has just made room would get all that is new,
    and the others would keep what nobody reads any more.
    """
    return (
        view.coming // AT_ONCE,
        view.full,
        0 if view.full else view.fill,
        "" if view.full else view.node,
    )


def _in_turn(views: list[PlaceView], number: int) -> list[PlaceView]:
    """Each is the first once: among equals the first is taken."""
    at = number % len(views)
    return [*views[at:], *views[:at]]


def round_robin(views: list[PlaceView], number: int, prefer: Sequence[NodeName]) -> PlaceView:
    """Each in turn; `number` is a counter that the caller raises with each placement."""
    return views[number % len(views)]


def least_loaded(views: list[PlaceView], number: int, prefer: Sequence[NodeName]) -> PlaceView:
    return min(_in_turn(views, number), key=_load)


def power_of_two(views: list[PlaceView], number: int, prefer: Sequence[NodeName]) -> PlaceView:
    """The less loaded of two different nodes drawn by `number` (a revision, say), so that many who
    look at the same stale fill do not all choose the same node.
    """
    if len(views) == 1:
        return views[0]
    bits = splitmix64(number)
    first = (bits >> 32) % len(views)
    second = (bits & 0xFFFF_FFFF) % (len(views) - 1)
    if second >= first:
        second += 1
    return min(views[first], views[second], key=_load)


def locality(views: list[PlaceView], number: int, prefer: Sequence[NodeName]) -> PlaceView:
    """The first of `prefer` (the parent's node, the request's node) that has room, then the
    nearest, then the least loaded.
    """
    for node in prefer:
        for view in views:
            if view.node == node:
                return view
    return min(_in_turn(views, number), key=lambda view: (-view.locality, *_load(view)))


def affinity(views: list[PlaceView], number: int, prefer: Sequence[NodeName]) -> PlaceView:
    """The least loaded node with free space, else the one with the coldest victim.

    `placement.py` adds chains and hosts.
    """
    return min(
        _in_turn(views, number),
        key=lambda view: (view.full, view.victim if view.full else 0, _load(view)),
    )


AFFINITY: Final = "affinity"
PLACEMENTS: Final[dict[str, Placement]] = {
    AFFINITY: affinity,
    "round_robin": round_robin,
    "least_loaded": least_loaded,
    "power_of_two": power_of_two,
    "locality": locality,
    "cost": least_loaded,  # deprecated
}
"""The same for placement."""


def place(
    views: Iterable[PlaceView],
    need_slots: int,
    policy: Placement,
    wish: NodeName | None = None,
    number: int = 0,
    prefer: Sequence[NodeName] = (),
) -> NodeName | None:
    """The node for a copy of `need_slots`; None: nobody has room.

    A `wish` ("" or None: no wish) is granted if it has room.

    `number` is what the policy turns by (a counter, a revision); `prefer` are nodes to be near to,
    the nearest first.
    """
    fit = [view for view in views if view.can_take(need_slots)]
    if not fit:
        return None
    if wish:
        for view in fit:
            if view.node == wish:
                return wish
    if len(fit) > 1:
        fit.sort(key=lambda view: view.node)
    return policy(fit, number, prefer).node
