"""Capacity accounting: free space, watermarks and quota checks (see Capacity in protocol.md).

A copy occupies space, in any role, from the commit that reserves it until it leaves the record
(CAP-1). A `Create` or move that does not fit is refused and noted in `pressure`, which is soft
state. The next `Tick` then evicts.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.commands import Spec
from pinfold.core.directory.context import Turn
from pinfold.core.directory.records import health, quotas
from pinfold.core.directory.state import DirectoryState, Node
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import SLOT_BYTES, NodeName, Tier
from pinfold.core.reports import Part, TierFill

IN_VAIN: Final = "room_in_vain"
"""Name of the counter of requests for space for which nothing could be evicted.

A request is not counted if eviction frees space for its retry.
"""

COUNT_MAX: Final = 2**40
"""The largest slot count that a node may report. Larger values are invalid."""


def is_count(*numbers: int) -> bool:
    return all(0 <= number <= COUNT_MAX for number in numbers)


def are_fills(tiers: tuple[TierFill, ...]) -> bool:
    """Return whether all slot counts that a node reported for its tiers are in range."""
    return all(
        is_count(fill.capacity, fill.used, fill.quarantined, fill.short, fill.overhead)
        for fill in tiers
    )


def withheld(state: DirectoryState, node: NodeName) -> int:
    """Return the slots that a node reports as quarantined, missing from its devices, or overhead.

    They reduce the node's capacity until it reports otherwise.
    """
    link = state.links.get(node)
    slots = 0
    for fill in () if link is None else link.tiers:
        slots += fill.quarantined + fill.short + fill.overhead
    return slots


def capacity_of(turn: Turn, place: NodeName) -> int:
    """Return the capacity of a node or store in slots, or 0 for an unknown name."""
    node = turn.state.nodes.get(place)
    if node is not None:
        return node.capacity
    for store in turn.config.stores:
        if store.name == place:
            return store.capacity
    return 0


def is_store(turn: Turn, place: NodeName) -> bool:
    return any(store.name == place for store in turn.config.stores)


def usable(turn: Turn, node: NodeName) -> bool:
    """Return whether new copies may be placed on a node.

    The node must be registered, alive, not draining and not avoided for its symptoms, and must have
    sent its first full inventory.
    """
    record = turn.state.nodes.get(node)
    if record is None or not record.alive or record.draining:
        return False
    link = turn.state.links.get(node)
    return (
        link is not None
        and link.ready
        and not (link.symptoms and health.is_avoided(turn.state, node))
    )


def takes(node: Node, slots: int) -> bool:
    """Return whether a group of this size would fit in one tier of the node when it is empty."""
    return slots <= node.capacity and (node.group_slots == 0 or slots <= node.group_slots)


def too_large(turn: Turn, slots: int, place: NodeName) -> Refusal | None:
    """Refuse a group that would not fit even on an empty node, because waiting would be futile.

    With a `location` of "", the group is refused only if it fits on no registered node.
    """
    nodes = [node for node in turn.state.nodes.values() if place in ("", node.name)]
    if not nodes or any(takes(node, slots) for node in nodes):
        return None
    who = f"{place} accepts" if place else "all nodes accept"
    most = (
        max([min(node.capacity, node.group_slots or node.capacity) for node in nodes]) * SLOT_BYTES
    )
    what = (
        f"{who} groups of at most {most} bytes, and this one has {slots * SLOT_BYTES}: put "
        "smaller groups, or raise node.group and the node's capacity"
    )
    return Refusal("TooLarge", what, check="group_slots")


def limit_of(turn: Turn, place: NodeName, slots: int = 0) -> int:
    """Return the slots that a node or store can actually hold.

    A limit on the number of copies is converted to slots at their mean size, or at `slots` if that
    is larger.
    """
    state = turn.state
    limit = max(0, capacity_of(turn, place) - withheld(state, place))
    node, count = state.nodes.get(place), len(state.copies_at.get(place, ()))
    most = turn.config.scan_objects_max if node is None else node.copies_max
    if not most or 2 * count < most:
        return limit
    used = state.used[place]
    return min(limit, used + (most - count) * max(slots, used // count))


def has_room(turn: Turn, place: NodeName, slots: int) -> bool:
    return turn.state.used.get(place, 0) + slots <= limit_of(turn, place, slots)


def shortage(turn: Turn, node: NodeName, slots: int) -> int:
    """Return the slots to evict so that `slots` more fit, after the claims of deferred commands."""
    state = turn.state
    taken = state.used.get(node, 0) + state.claimed.get(node, 0) - state.freeing.get(node, 0)
    return taken + slots - limit_of(turn, node, slots)


def leaving_soon(state: DirectoryState, place: NodeName) -> int:
    """Return the slots that will become free without further eviction.

    While a node's shared store is failing, only FREEING copies count, because its migrations may
    never finish.
    """
    link = state.links.get(place)
    is_stalled = (
        link is not None and link.symptoms and any(one.part is Part.STORE for one in link.symptoms)
    )
    return (state.freeing if is_stalled else state.leaving).get(place, 0)


def above_watermark(turn: Turn, node: NodeName, slots: int) -> int:
    """Return how far `slots` more would exceed the high watermark, after pending frees complete."""
    state = turn.state
    taken = state.used.get(node, 0) + state.claimed.get(node, 0) - leaving_soon(state, node)
    return taken + slots - watermarks(turn, node)[0] * limit_of(turn, node, slots) // 1000


SPILL_WATERMARKS: Final = (900, 850)
"""Maximum high and low watermarks of a node that spills to a shared store.

Spilling starts early, because a put evicts rather than wait for the store.
"""


def watermarks(turn: Turn, place: NodeName) -> tuple[int, int]:
    """Return the high and low watermarks of a node or store, in thousandths of its capacity."""
    config = turn.config
    if overflows(turn, place):
        return min(config.high, SPILL_WATERMARKS[0]), min(config.low, SPILL_WATERMARKS[1])
    return config.high, config.low


def overflows(turn: Turn, place: NodeName) -> bool:
    """Return whether `location` is a node that moves its eviction victims to a shared store."""
    state, config = turn.state, turn.config
    node = state.nodes.get(place) if config.stores else None
    if not config.spill or node is None:
        return False
    working = [store for store in config.stores if not health.store_fails(state, place, store.name)]
    return any(store.overflow and store.name in node.stores for store in working)


def stores_with_room(turn: Turn, node: Node, slots: int) -> list[NodeName]:
    return [
        store.name
        for store in turn.config.stores
        if store.name in node.stores and has_room(turn, store.name, slots)
    ]


def everywhere(turn: Turn, slots: int, wish: NodeName) -> tuple[NodeName, ...]:
    """Return the nodes that could hold a group of this size after eviction.

    `preferred` comes first, then the others from least to most full.
    """
    state = turn.state
    nodes = [
        node for node in state.nodes.values() if usable(turn, node.name) and takes(node, slots)
    ]
    nodes.sort(
        key=lambda node: (
            node.name != wish,
            state.used.get(node.name, 0) * 1000 // max(1, node.capacity),
            node.name,
        )
    )
    return tuple([node.name for node in nodes])


def wanted(turn: Turn, refusal: Refusal, slots: int, where: tuple[NodeName, ...]) -> Refusal:
    """Request eviction if `refusal` is `NoSpace`, and return the refusal.

    The next `Tick` evicts at the first of `candidates` that can free enough.
    """
    if refusal.reason == "NoSpace" and not where:
        turn.count(IN_VAIN)
        return evolve(refusal, detail="no node is accepting new groups: see `pinfold status`")
    if refusal.reason == "NoSpace":
        pressure = turn.state.pressure
        pressure[where] = max(pressure.get(where, 0), slots)
        turn.wake(turn.now)
    return refusal


def is_crowded(turn: Turn) -> bool:
    """Return whether the number of groups has reached `groups_max`.

    Near that limit, also request an eviction at the next `Tick`.
    """
    state, config = turn.state, turn.config
    count = len(state.groups)
    if count * 1000 >= config.high * config.groups_max:
        state.pressure[()] = 0
        turn.wake(turn.now)
    return count >= config.groups_max


def over_quota(turn: Turn, spec: Spec) -> Refusal | None:
    """Refuse a copy that would exceed its tenant's quota, or return None.

    After a refusal, the next `Tick` evicts the tenant's own copies if it can.
    """
    state, tenant = turn.state, spec.key.tenant
    quota = quotas.quota_of(turn.config, tenant, state.tenants)
    if not quota:
        return None
    records = quotas.records_of(state, turn.config, tenant)
    most = f"tenant {tenant!r} has a quota of {quota * SLOT_BYTES} bytes and {records} records"
    # The group alone exceeds the high watermark, so it would be evicted at once.
    if spec.slots * 1_000 > quota * turn.config.high:
        return Refusal(
            "TooLarge",
            f"{most}, which this group of {spec.slots * SLOT_BYTES} would fill alone",
            check="quota",
        )
    if not quotas.exceeds(state, turn.config, tenant, spec.slots, 1):
        return None
    state.crowding[tenant] = max(state.crowding.get(tenant, 0), spec.slots)
    turn.wake(turn.now)
    return Refusal(
        "NoSpace",
        f"{most}, and held groups cannot be evicted",
        check="quota",
        retry_after_ms=turn.config.retry_after_ms,
    )


REMOTE_TIERS = Tier.REMOTE_DRAM


def tier_wish(tier: Tier) -> Tier:
    """Map a requested tier to one that a node has.

    A shared store is requested by name, so a remote tier means the node's slowest local tier.
    """
    return Tier.SSD if tier >= REMOTE_TIERS else tier
