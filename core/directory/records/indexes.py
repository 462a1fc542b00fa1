"""Indexes derived from the records, so that no step has to scan all records.

`DirectoryState.unsettled` holds each group's pending work, and further tables let background work
find it. `schedule_pending_work` runs after each change of a record and after each end of a hold. A
settled group has no entry in these tables.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final, TypeVar

from pinfold.core.answers import Route
from pinfold.core.directory.context import Turn
from pinfold.core.directory.records.table import READABLE
from pinfold.core.directory.records.transitions import NOWHERE, can_be_heir, is_readable
from pinfold.core.directory.state import Copy, DirectoryState, Group, Rank, Unsettled
from pinfold.core.ids import (
    AUTHORITATIVE,
    EVICTED,
    EVICTING,
    FREEING,
    INCOMING,
    LOCAL,
    NO_COPY,
    REMOTE,
    REPLICA,
    RETIRING,
    WRITING,
    CopyId,
    GroupId,
    NodeName,
    Peer,
    SessionId,
)
from pinfold.core.reports import Condition, InventoryEntry


def add(counts: dict[Any, int], key: Any, more: int) -> None:
    """Add `delta` to the count of `key`, and remove the entry if the count becomes 0."""
    counts[key] = counts.get(key, 0) + more
    if not counts[key]:
        del counts[key]


def put_in(table: dict[Any, dict[Any, Any]], key: Any, item: Any, value: Any) -> None:
    """Set `table[key][item] = value`, creating the inner dict if necessary."""
    inner = table.get(key)
    if inner is None:
        table[key] = {item: value}
    else:
        inner[item] = value


def drop_from(table: dict[Any, dict[Any, Any]], key: Any, item: Any) -> None:
    """Remove `item` from `table[key]`, and remove the inner dict once it is empty."""
    inner = table.get(key)
    if inner is not None:
        inner.pop(item, None)
        if not inner:
            del table[key]


def index(state: DirectoryState, g: Group) -> None:
    """Index a new or recreated group by its request ID and block IDs."""
    if g.spec.request:
        state.by_request.setdefault(g.spec.request, {})[g.id] = None
    for block in g.spec.block_ids:
        known = state.by_block.get(block)
        # Sorted, so that the order is the same after a restart.
        state.by_block[block] = (g.id,) if known is None else tuple(sorted((*known, g.id)))


def unindex(state: DirectoryState, g: Group) -> None:
    """Remove a group from the indexes by request ID and block ID."""
    drop_from(state.by_request, g.spec.request, g.id)
    for block in g.spec.block_ids:
        kept = tuple([group for group in state.by_block[block] if group != g.id])
        if kept:
            state.by_block[block] = kept
        else:
            del state.by_block[block]


def count_group(state: DirectoryState, g: Group, copies: tuple[Copy, ...], more: int) -> None:
    """Add a group to the counts that the eviction order depends on (1), or remove it (-1)."""
    if g.state is EVICTING or g.state is EVICTED:
        return
    parent = g.spec.parent
    if g.spec.priority:
        add(state.prioritized, g.spec.key.tenant, more)
    if parent is not None:
        add(state.children, parent, more)
        if is_offloaded(g, copies):
            add(state.offloaded, parent, more)
        state.unranked[parent] = None


def is_offloaded(g: Group, copies: tuple[Copy, ...]) -> bool:
    """Return whether a group is in a shared store, moving to one, or on an unreachable node.

    An offloaded group does not keep its parent on a node.
    """
    for copy in copies:
        if (copy.store or copy.absent) and (copy.role is AUTHORITATIVE or copy.id == g.target):
            return True
    return False


PART: Final = 512
"""The initial length of a sorted sublist. A sublist is split when it exceeds twice this length."""
_first: Final = itemgetter(0)


Id = TypeVar("Id", CopyId, GroupId, Rank)


def in_parts(ids: list[Id]) -> list[list[Id]]:
    """Split a sorted list of IDs into short sublists, which keep insertions cheap."""
    return [ids[at : at + PART] for at in range(0, len(ids), PART)]


def sorted_copies(ids: Iterable[CopyId]) -> list[CopyId]:
    """Return the copy IDs of one shard in order.

    Sorting twice by an integer is faster, because integers compare in half the time of tuples.
    """
    return sorted(sorted(ids, key=itemgetter(2)), key=itemgetter(1))


def enter_order(parts: list[list[Id]], one: Id) -> None:
    if not parts:
        parts.append([one])
        return
    at = len(parts) - 1
    if parts[at][0] > one:
        at = max(0, bisect_right(parts, one, key=_first) - 1)
    part = parts[at]
    insort(part, one)
    if len(part) > 2 * PART:
        parts[at : at + 1] = [part[:PART], part[PART:]]


def leave_order(parts: list[list[Id]], one: Id) -> None:
    at = bisect_right(parts, one, key=_first) - 1
    part = parts[at]
    del part[bisect_left(part, one)]
    if not part:
        del parts[at]


def ids_after(parts: list[list[Id]], one: Id) -> Iterator[Id]:
    """Return an iterator over the IDs greater than `item`, in order."""
    at = max(0, bisect_right(parts, one, key=_first) - 1)
    first = parts[at] if parts else []
    return chain(
        islice(first, bisect_right(first, one), None),
        chain.from_iterable(islice(parts, at + 1, None)),
    )


NOBODY: Final = SessionId(0)


def note(turn: Turn, group: GroupId) -> None:
    """Update a group's pending work, and request a `Tick` in time for that work.

    Call this after the group's record has changed or a hold on it has ended.
    """
    left = settle(turn.state, group)
    if left is not None:
        for due, _ in left.due:
            turn.wake(due)
        if left.ends:
            turn.wake(turn.now)


def settle(state: DirectoryState, group: GroupId) -> Unsettled | None:
    """Recompute and index a group's pending work, and invalidate its cached route.

    Return None if the group is settled or has no record.
    """
    was = state.unsettled.pop(group, None)
    if was is None:
        state.routes.pop(group, None)
    else:
        _leave(state, group, was)
    g = state.groups.get(group)
    left = None if g is None else left_to_do(state, g, state.copies[group])
    if left is not None:
        state.unsettled[group] = left
        _enter(state, group, left)
    return left


def enter_route(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> None:
    """Cache the route of a settled group with a single readable copy, which any client may pin."""
    if len(copies) == 1 and is_readable(copies[0]):
        state.routes[g.id] = route(state, g, copies[0])


def route(state: DirectoryState, g: Group, c: Copy) -> Route:
    """Build the route that tells a reader where a copy is. A shared store has an empty address."""
    sizes, copy_id, node = g.spec.sizes, c.id, c.node
    address = Peer("") if c.store else state.nodes[node].address
    tier = state.hints.get(copy_id, c.tier) if state.hints else c.tier
    moving = g.target is not NO_COPY and g.target != NO_COPY
    return Route(
        g.id, copy_id, node, address, tier, g.epoch, g.manifest, len(sizes), sum(sizes), moving
    )


def _enter(state: DirectoryState, group: GroupId, left: Unsettled) -> None:
    for due, copy_id in left.due:
        put_in(state.timed, due, copy_id, group)
    for place in left.coming:
        state.coming[place] = state.coming.get(place, 0) + 1
    if left.writer:
        put_in(state.writes, left.writer, group, None)
    if left.ends:
        state.ending[group] = None
    if not left.leaving:
        return
    for place, slots in left.leaving:
        state.leaving[place] = state.leaving.get(place, 0) + slots
    for place, copy_id in left.unfreed:
        put_in(state.unfreed, place, copy_id, None)
    if left.source:
        put_in(state.moves, left.source, group, None)


def _leave(state: DirectoryState, group: GroupId, left: Unsettled) -> None:
    for due, copy_id in left.due:
        drop_from(state.timed, due, copy_id)
    for place in left.coming:
        add(state.coming, place, -1)
    if left.writer:
        drop_from(state.writes, left.writer, group)
    if left.ends:
        del state.ending[group]
    if not left.leaving:
        return
    for place, slots in left.leaving:
        add(state.leaving, place, -slots)
    for place, copy_id in left.unfreed:
        drop_from(state.unfreed, place, copy_id)
    if left.source:
        drop_from(state.moves, left.source, group)


def is_at_rest(g: Group, copies: tuple[Copy, ...]) -> bool:
    """Return whether a group has no pending deadline or background work."""
    if g.leaving or (g.state is not LOCAL and g.state is not REMOTE):
        return False
    for copy in copies:
        if copy.due or (copy.role is not AUTHORITATIVE and copy.role is not REPLICA):
            break
    else:
        return True
    return False


def is_unchanged(
    state: DirectoryState, group: GroupId, copy: Copy, entry: InventoryEntry | None
) -> bool:
    """Return whether an inventory entry only confirms the recorded copy.

    This is a fast path, because puts wait for reconciliation after a failover.
    """
    if (
        entry is None
        or entry.condition is not Condition.VERIFIED
        or copy.role is not AUTHORITATIVE
        or copy.absent
    ):
        return False
    return (
        entry.tier is copy.tier
        and copy.id not in state.hints
        and entry.manifest == state.groups[group].manifest
    )


def left_to_do(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> Unsettled | None:
    """Return a group's pending deadlines and background work, or None if it is settled."""
    if is_at_rest(g, copies):
        return None
    now_in = g.state
    due: tuple[tuple[int, CopyId], ...] = ()
    coming: tuple[NodeName, ...] = ()
    leaving: tuple[tuple[NodeName, int], ...] = ()
    unfreed: tuple[tuple[NodeName, CopyId], ...] = ()
    source = NOWHERE.node
    for copy in copies:
        role = copy.role
        if role is INCOMING:
            coming += (copy.node,)
        elif role is FREEING:
            leaving += ((copy.node, copy.slots),)
            if copy.store:
                unfreed += ((copy.node, copy.id),)
        elif role is RETIRING:
            if stays(state, g, copy):
                continue
            leaving += ((copy.node, copy.slots),)
        elif copy.id == g.source:
            source = copy.node
            leaving += ((copy.node, copy.slots),)
        if copy.due:
            due += ((copy.due, copy.id),)
    return Unsettled(
        due,
        coming,
        leaving,
        unfreed,
        source,
        g.writer if now_in is WRITING else NOBODY,
        now_in is EVICTED or (g.leaving and _can_end(state, g, copies)),
    )


def _can_end(state: DirectoryState, g: Group, copies: tuple[Copy, ...]) -> bool:
    """Return whether no write or hold blocks a group's deferred eviction."""
    if g.state not in READABLE or g.id in state.referred:
        return False
    return not any(copy.id in state.pinned for copy in copies if is_readable(copy))


def stays(state: DirectoryState, g: Group, c: Copy) -> bool:
    """Return whether a RETIRING copy must outlast its grace period.

    It must if it is pinned, or if it is intact and the group has no readable copy.
    """
    return c.role is RETIRING and not c.absent and (c.id in state.pinned or is_kept(state, g, c))


def is_kept(state: DirectoryState, g: Group, c: Copy) -> bool:
    """Return whether a copy could be promoted and its group has no readable copy.

    Such a RETIRING copy outlasts its grace period (see `transitions.not_the_last`).
    """
    return (
        g.state in READABLE and can_be_heir(g, c) and not any(map(is_readable, state.copies[g.id]))
    )
