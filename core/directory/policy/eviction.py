"""Eviction, which frees capacity and enforces TTLs, quotas and the record limit.

Victims come in the order of `ranking.py`. A tick evicts at most `housekeeping_items` groups per
limit, unless a writer needs more. Nothing is evicted for a request that would not fit even then.
See Capacity in protocol.md.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from pinfold.core.commands import Spec
from pinfold.core.directory.context import Turn
from pinfold.core.directory.policy import policies, ranking
from pinfold.core.directory.policy.ranking import EXPIRY, TAIL
from pinfold.core.directory.records import capacity, health, migration, quotas
from pinfold.core.directory.records.capacity import IN_VAIN
from pinfold.core.directory.records.ledger import copy_in, happen, read_off
from pinfold.core.directory.records.table import On
from pinfold.core.directory.state import OWN, UNUSED, Copy, Group
from pinfold.core.ids import LOCAL, REPLICA, Cause, NodeName, Reason

TENANTS_A_TICK: Final = 4


def places(turn: Turn) -> list[NodeName]:
    """Return the live nodes by name, then the shared stores in configuration order."""
    nodes = sorted(name for name, node in turn.state.nodes.items() if node.alive)
    return [*nodes, *(store.name for store in turn.config.stores)]


def make_room(turn: Turn) -> None:
    """Run one tick's eviction for TTLs, quotas, refused requests, watermarks and the record limit.

    If work remains, `evicting_to_low` requests the next tick at once, and `eviction_blocked`
    requests one when a hold ends.
    """
    state = turn.state
    _expire(turn)
    for tenant in tuple(islice(state.crowding, TENANTS_A_TICK)):
        if not free_quota(turn, tenant, state.crowding[tenant]):
            turn.count(IN_VAIN)
    for where, slots in state.pressure.items():
        if not any(_relieve(turn, place, slots) for place in where) and where:
            turn.count(IN_VAIN)
    for place in places(turn):
        _relieve(turn, place, 0)
    if () in state.pressure:
        _free_records(turn)
    state.pressure.clear()
    state.short_of_room = any(
        _excess(turn, place) > 0 for place in places(turn) if place not in state.easing
    )


def _expire(turn: Turn) -> None:
    for _ in range(turn.config.housekeeping_items):
        rank = ranking.lowest(turn, EXPIRY)
        if rank is None or rank[0] > turn.now or not _evict(turn, turn.state.groups[rank[-1]]):
            return
        turn.count("expirations")


def free_quota(turn: Turn, tenant: str, slots: int, records: int = 1) -> bool:
    """Evict a tenant's copies until `slots` and `records` more fit in its quota.

    Also evict a batch toward the quota's high watermark. Return False if the request cannot fit.
    """
    state, config = turn.state, turn.config
    scopes = [(place, tenant) for place in state.copies_at]
    quota = quotas.quota_of(config, tenant, state.tenants)
    fits = not slots or state.taken.get(tenant, 0) + slots - quota <= sum(
        [ranking.evictable(turn, scope) for scope in scopes]
    )
    slots = slots if fits else 0
    records = records if slots else 0
    state.crowding[tenant] = count = 0
    while (needed := quotas.exceeds(state, config, tenant, slots, records)) or quotas.exceeds(
        state, config, tenant, 0, 0, config.high
    ):
        if count >= config.housekeeping_items and not (slots and needed):
            return fits
        rank, place = min(
            [(one, scope[0]) for scope in scopes if (one := ranking.lowest(turn, scope))],
            default=((), OWN),
        )
        if (
            not rank
            or (rank[0] != TAIL and not needed)
            or not _drop(turn, state.groups[rank[-1]], place)
        ):
            fits = fits and not (slots and needed)
            break
        count += 1
    del state.crowding[tenant]
    return fits


def _free_records(turn: Turn) -> None:
    """Evict a batch of the cluster's least valuable groups, because `groups_max` is near."""
    batch = max(1, min(turn.config.housekeeping_items, turn.config.groups_max // 100))
    everywhere = places(turn)
    for _ in range(batch if len(turn.state.ending) < batch else 0):
        ranked = [
            (rank, place)
            for place in everywhere
            if (rank := ranking.lowest(turn, place)) is not None
        ]
        if not ranked or not drop_lowest(turn, min(ranked)[1]):
            return


def _excess(turn: Turn, place: NodeName, slots: int = 0) -> int:
    """Return the slots to free at a location to meet its watermarks and fit `slots` more.

    Slots that are already being freed are not included.
    """
    state = turn.state
    high, low = capacity.watermarks(turn, place)
    marks = policies.Watermarks(low if place in state.easing else high, low)
    staying = (
        state.used.get(place, 0) + state.claimed.get(place, 0) - capacity.leaving_soon(state, place)
    )
    return policies.to_free(staying, capacity.limit_of(turn, place, slots), slots, marks)


def _relieve(turn: Turn, place: NodeName, slots: int) -> bool:
    """Evict or spill to free `slots` for a refused request, and a batch toward the low watermark.

    Return False if that many slots cannot be freed.
    """
    state, config = turn.state, turn.config
    excess = _excess(turn, place, slots)
    missing = (
        state.used.get(place, 0)
        - capacity.leaving_soon(state, place)
        + slots
        - capacity.limit_of(turn, place, slots)
    )
    if slots and missing > ranking.evictable(turn, place):
        return False
    state.easing.pop(place, None)
    spilling = capacity.overflows(turn, place)
    for count, rank in enumerate(ranking.victims(turn, place) if excess > 0 else ()):
        if rank[0] != TAIL and missing <= 0:
            break
        if count >= config.housekeeping_items and not (slots and missing > 0):
            state.easing[place] = True
            break
        group = state.groups[rank[-1]]
        spills = spilling and _replica_at(turn, group, place) is None
        if not (
            spills
            and len(state.moves.get(place, ())) < config.spill_moves_max
            and _spill(turn, group, place)
        ):
            if spills and missing <= 0:
                state.easing[place] = False
                break
            if not _drop(turn, group, place):
                break
        excess, missing = excess - rank[-2], missing - rank[-2]
        if excess <= 0:
            break
    return True


def free_for(turn: Turn, node: NodeName, slots: int) -> None:
    """Evict now, so that `slots` more fit below a node's high watermark.

    Later ticks continue to the low watermark. This does not wait for spills in flight.
    """
    missing = capacity.shortage(turn, node, slots)
    excess = max(
        missing,
        0
        if capacity.overflows(turn, node)
        else min(slots, capacity.above_watermark(turn, node, slots)),
    )
    if excess <= 0:
        return
    turn.state.easing[node] = True
    turn.wake(turn.now)
    for count, rank in enumerate(ranking.victims(turn, node)):
        if missing <= 0 and (rank[0] != TAIL or count >= turn.config.housekeeping_items):
            break
        excess, missing = excess - rank[-2], missing - rank[-2]
        if not _drop(turn, turn.state.groups[rank[-1]], node) or excess <= 0:
            break


def would_cut_its_chain(turn: Turn, spec: Spec) -> bool:
    """Return whether storing a chunk would evict its own prefix.

    This is the case when its chain fills the cache or the tenant's quota.
    """
    state, config = turn.state, turn.config
    touch, _, position, *_ = state.announced.get(spec.group, UNUSED)
    slots, tenant = spec.slots, spec.key.tenant
    length = (position + 1) * slots * 1000 if position else 0
    if (
        0 < quotas.quota_of(config, tenant, state.tenants) * config.high < length
        and tenant in state.taken
    ):
        ranks = [ranking.lowest(turn, (place, tenant)) for place in state.copies_at]
    elif length > capacity.capacity_of(turn, state.last_placed) * config.low and not (
        config.spill and config.stores
    ):
        nodes = [node for node in state.nodes.values() if capacity.usable(turn, node.name)]
        if not nodes or length <= sum([node.capacity for node in nodes]) * config.low:
            return False
        if any(capacity.above_watermark(turn, node.name, slots) <= 0 for node in nodes):
            return False
        ranks = [ranking.lowest(turn, node.name) for node in nodes]
    else:
        return False
    return all(rank is None or state.access.get(rank[-1], UNUSED)[0] > touch for rank in ranks)


def drop_lowest(turn: Turn, place: NodeName) -> bool:
    """Evict the least valuable copy of a node or store, and return whether one was evicted."""
    rank = next(ranking.victims(turn, place), None)
    return rank is not None and _drop(turn, turn.state.groups[rank[-1]], place)


def _replica_at(turn: Turn, group: Group, place: NodeName) -> Copy | None:
    return next(
        (
            copy
            for copy in turn.state.copies[group.id]
            if copy.node == place and copy.role is REPLICA
        ),
        None,
    )


def _drop(turn: Turn, group: Group, place: NodeName) -> bool:
    """Evict a group, or only its replica at `location`, and return whether that succeeded.

    The replica gets no grace period, because the space is needed now.
    """
    replica = _replica_at(turn, group, place)
    if replica is None:
        return _evict(turn, group)
    if (
        happen(
            turn,
            group,
            On.DROP_REPLICA,
            replica,
            read_off(turn, group, replica, grace_due=turn.now),
        )
        is not None
    ):
        return False
    group, retiring = turn.state.groups[group.id], copy_in(turn.state.copies[group.id], replica.id)
    assert retiring is not None
    happen(turn, group, On.DUE, retiring, read_off(turn, group, retiring))
    turn.count("replicas_given_up")
    return True


def _evict(turn: Turn, group: Group) -> bool:
    if migration.evict(turn, group, Reason.EVICTED) is not None:
        return False
    turn.count("evictions")
    return True


def _spill(turn: Turn, group: Group, node: NodeName) -> bool:
    """Start moving a victim to a shared store that has space, and return whether a move started."""
    slots = group.spec.slots
    for store in (
        [store for store in turn.config.stores if store.overflow] if group.state is LOCAL else ()
    ):
        if health.store_fails(turn.state, node, store.name):
            continue
        if (
            capacity.has_room(turn, store.name, slots)
            and migration.begin(turn, group, store.name, cause=Cause.PRESSURE) is None
        ):
            turn.count("spills")
            return True
    return False
