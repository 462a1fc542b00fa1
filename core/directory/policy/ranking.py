"""The eviction order, which picks the next victim for every limit (see Capacity in protocol.md).

`DirectoryState.eviction_order` holds a sorted index of evictable copies for each scope: a node or
store, one tenant's share of it, and `EXPIRY`. Held groups are in no index. The tail of a chain
ranks by its policy score. A group that other groups extend ranks after all tails, newest first. A
change only marks the group in `unranked`, and `refresh_ranks` applies the marks before an index is
read.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from operator import itemgetter
from typing import Final

from pinfold.core.directory.context import Turn
from pinfold.core.directory.policy import policies
from pinfold.core.directory.policy.policies import ADAPTIVE, END_OF_TIME, POLICIES, Candidate
from pinfold.core.directory.records import quotas
from pinfold.core.directory.records.indexes import add, enter_order, in_parts, leave_order
from pinfold.core.directory.records.transitions import is_readable
from pinfold.core.directory.state import (
    UNUSED,
    Copy,
    DirectoryConfig,
    DirectoryState,
    Group,
    Rank,
    Scope,
)
from pinfold.core.ids import AUTHORITATIVE, LOCAL, REMOTE, REPLICA, NodeName

TAIL, EXTENDED = 0, 1
"""The values of a rank's first element. A rank ends with the group's slots and ID."""
EXPIRY: Final[Scope] = ()
"""The scope of all groups with a TTL, ranked by the time at which they expire."""
UNRANKED_BATCHES: Final = 4
"""Maximum backlog of unranked groups before a refresh, in multiples of `housekeeping_items`."""
WINDOW: Final = 256
"""The number of least recently used tails among which a custom policy chooses.

A custom policy may depend on the time, so its scores cannot be indexed.
"""
INDEXED: Final = (
    policies.adaptive,
    policies.lru,
    policies.lfu,
    policies.fifo,
    policies.ttl,
    policies.cost,
)


def is_evictable(state: DirectoryState, group: Group, copies: tuple[Copy, ...]) -> bool:
    if group.id in state.referred or (group.state is not LOCAL and group.state is not REMOTE):
        return False
    if len(copies) == 1:
        return copies[0].id not in state.pinned
    return not any(is_readable(copy) and copy.id in state.pinned for copy in copies)


def candidate(state: DirectoryState, group: Group) -> Candidate:
    spec = group.spec
    touch, last_ms, count, value, _, _ = state.access.get(group.id, UNUSED)
    return Candidate(
        group.id,
        spec.slots,
        touch,
        last_ms,
        count,
        group.created,
        spec.ttl_ms,
        spec.recompute_cost,
        spec.priority,
        0,
        len(state.copies[group.id]) - 1,
        0,
        spec.parent,
        value,
    )


def _as_tail(state: DirectoryState, config: DirectoryConfig, group: Group, slots: int) -> Rank:
    policy, access = POLICIES[config.eviction], state.access.get(group.id, UNUSED)
    if policy is policies.adaptive:  # the same score as `adaptive`, without building a candidate
        return (TAIL, access[3], access[0], slots, group.id)
    if policy is policies.ttl or policy not in INDEXED:
        return (TAIL, access[0], slots, group.id)
    return (TAIL, *policy(candidate(state, group), END_OF_TIME, config.weights), slots, group.id)


def ranks_of(
    state: DirectoryState, config: DirectoryConfig, group: Group
) -> tuple[tuple[Scope, Rank], ...]:
    """Return the entries that a group should have in the eviction indexes."""
    group_id, spec = group.id, group.spec
    copies = state.copies[group_id]
    found: tuple[tuple[Scope, Rank], ...] = ()
    tenant, priority = spec.key.tenant, spec.priority if config.eviction == ADAPTIVE else 0
    has_quota = (config.quotas or state.tenants) and quotas.quota_of(config, tenant, state.tenants)
    for copy in copies:
        if copy.role is REPLICA and not copy.absent and copy.id not in state.pinned:
            if any(is_readable(other) for other in copies if other is not copy):
                found += ((copy.node, _as_tail(state, config, group, copy.slots)),)
                if has_quota:
                    found += (((copy.node, tenant), (TAIL, priority, *found[-1][1][1:])),)
        if copy.role is not AUTHORITATIVE or not is_evictable(state, group, copies):
            continue
        extended = state.children.get(group_id, 0) > (
            0 if copy.store or copy.absent else state.offloaded.get(group_id, 0)
        )
        extended = extended or group_id in state.extending
        rank = (
            (EXTENDED, -group.created, copy.slots, group_id)
            if extended
            else _as_tail(state, config, group, copy.slots)
        )
        if not copy.absent:
            found += ((copy.node, rank),)
        if has_quota or tenant in state.prioritized:
            found += (((copy.node, tenant), (rank[0], priority, *rank[1:])),)
        if spec.ttl_ms > 0 and config.eviction in (ADAPTIVE, "ttl"):
            found += (
                (
                    EXPIRY,
                    (state.access.get(group_id, UNUSED)[1] + spec.ttl_ms, copy.slots, group_id),
                ),
            )
    return found


def refresh(turn: Turn) -> None:
    """Update the eviction indexes for all groups that are marked as unranked."""
    state = turn.state
    order, ranks, evictable = state.order, state.ranks, state.evictable
    for group_id in state.unranked:
        group = state.groups.get(group_id)
        old, new = (
            ranks.get(group_id, ()),
            () if group is None else ranks_of(state, turn.config, group),
        )
        if old == new:
            continue
        for scope, rank in old:
            leave_order(order[scope], rank)
            add(evictable, scope, -rank[-2])
            if not order[scope]:
                del order[scope]
        for scope, rank in new:
            enter_order(order.setdefault(scope, []), rank)
            add(evictable, scope, rank[-2])
        if new:
            ranks[group_id] = new
        else:
            del ranks[group_id]
    state.unranked.clear()


def rebuild(state: DirectoryState, config: DirectoryConfig) -> None:
    """Build the eviction indexes for all groups at the start of a term."""
    entries: dict[Scope, list[Rank]] = {}
    state.ranks, state.unranked = {}, {}
    for group in state.groups.values():
        if found := ranks_of(state, config, group):
            state.ranks[group.id] = found
            for scope, rank in found:
                entries.setdefault(scope, []).append(rank)
    state.evictable = {scope: sum([rank[-2] for rank in ranks]) for scope, ranks in entries.items()}
    # Presort by one integer, which leaves few of the slow tuple comparisons.
    state.order = {
        scope: in_parts(sorted(sorted(ranks, key=itemgetter(1))))
        for scope, ranks in entries.items()
    }


def lowest(turn: Turn, scope: Scope) -> Rank | None:
    """Return the rank of the next victim in a scope, or None if nothing is evictable."""
    if turn.state.unranked:
        refresh(turn)
    parts = turn.state.order.get(scope)
    return parts[0][0] if parts else None


def evictable(turn: Turn, scope: Scope) -> int:
    """Return the slots that eviction could free in a scope."""
    refresh(turn)
    return turn.state.evictable.get(scope, 0)


def victims(turn: Turn, place: NodeName) -> Iterator[Rank]:
    """Yield the ranks of a node's or store's copies in eviction order.

    The caller must evict each victim before it takes the next.
    """
    state, config = turn.state, turn.config
    policy = POLICIES[config.eviction]
    while (rank := lowest(turn, place)) is not None:
        if rank[0] == TAIL and policy not in INDEXED:
            tails = {
                one[-1]: one
                for one in islice(chain.from_iterable(state.order[place]), WINDOW)
                if one[0] == TAIL
            }
            candidates = [candidate(state, state.groups[group]) for group in tails]
            slots = rank[-2] * (1 + len(tails) // 16)
            yield from map(
                tails.__getitem__,
                policies.pick_victims(candidates, slots, policy, config.weights, turn.now),
            )
            continue
        yield (
            _by_priority(turn, place, rank)
            if state.prioritized and config.eviction == ADAPTIVE
            else rank
        )


def _by_priority(turn: Turn, place: NodeName, rank: Rank) -> Rank:
    """Return the rank of a lower-priority group of the victim's tenant, or else the victim's own.

    The spared victim takes the substitute's position in the order, so a tenant's priorities do not
    change its share of the cache.
    """
    state = turn.state
    spec = state.groups[rank[-1]].spec
    other = lowest(turn, (place, spec.key.tenant))
    if other is None or other[0] != rank[0] or other[1] >= spec.priority:
        return rank
    own, given = state.access.get(spec.group, UNUSED), state.access.get(other[-1], UNUSED)
    state.access[spec.group] = (given[0], own[1], own[2], given[3], own[4], own[5])
    state.unranked[spec.group] = None
    return (other[0], *other[2:])
