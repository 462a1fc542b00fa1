"""The only module that changes a group's record.

A change looks up the transition, checks its preconditions, calls its body and replaces the record.
The ledger then updates everything that depends on the record: indexes, space in use (CAP-1), lost
holds, orders to nodes, and the groups whose waiters must be checked.
"""

from __future__ import annotations

from typing import Any

from pinfold.core import effects, orders
from pinfold.core.directory.context import Turn
from pinfold.core.directory.records import capacity, health, quotas, table
from pinfold.core.directory.records.holds import lose
from pinfold.core.directory.records.indexes import (
    add,
    count_group,
    enter_order,
    enter_route,
    leave_order,
    note,
    unindex,
)
from pinfold.core.directory.records.table import READABLE, On, Row
from pinfold.core.directory.records.transitions import NOWHERE, Known, can_be_heir, is_readable
from pinfold.core.directory.state import (
    Copy,
    DirectoryState,
    Group,
    GroupRecord,
    ScanNote,
    is_awaited,
)
from pinfold.core.errors import InvariantViolation, Refusal
from pinfold.core.ids import (
    AUTHORITATIVE,
    EVICTED,
    EVICTING,
    FREEING,
    INCOMING,
    NO_COPY,
    WRITING,
    CopyId,
    NodeName,
    Peer,
    why_unreadable,
)
from pinfold.core.reports import Part

NO_COPIES: tuple[Copy, ...] = ()


def authority_of(copies: tuple[Copy, ...]) -> Copy | None:
    """Return the authoritative copy, even if it is absent, or None."""
    for copy in copies:
        if copy.role is AUTHORITATIVE:
            return copy
    return None


def copy_in(copies: tuple[Copy, ...], wanted: CopyId) -> Copy | None:
    for copy in copies:
        if copy.id == wanted:
            return copy
    return None


def read_off(turn: Turn, g: Group, c: Copy, **known: Any) -> Known:
    """Collect the values that a transition may read from a group's copies and holds.

    `overrides` sets the fields that the caller supplies.
    """
    state = turn.state
    config = turn.config
    copies = state.copies.get(g.id, NO_COPIES)
    authority = NO_COPY
    absent = False
    promote: Copy | None = None
    readable = readable_pins = others = 0
    alive = g.state in READABLE
    for copy in copies:
        if copy.id != c.id:
            others += 1
        if copy.role is AUTHORITATIVE:
            authority, absent = copy.id, copy.absent
        if is_readable(copy):
            readable += 1
            readable_pins += state.pinned.get(copy.id, 0)
        if alive and copy.id != c.id and can_be_heir(g, copy):
            if promote is None or (copy.role, copy.id) < (promote.role, promote.id):
                promote = copy
    now = turn.now
    k = Known(
        turn.revision + 1,
        now,
        state.pinned.get(c.id, 0),
        readable_pins,
        state.referred.get(g.id, 0),
        others,
        readable,
    )
    if promote is not None:
        k.promote, k.promote_store = promote.id, promote.store
    k.authority, k.authority_absent, k.grace_due = authority, absent, now + config.grace_ms
    k.backoff_ms = min(config.backoff_ms << min(g.failures, 20), config.backoff_ms_max)
    for name, value in known.items():
        setattr(k, name, value)
    return k


def why_not(turn: Turn, g: Group, on: On, c: Copy, k: Known) -> Refusal | None:
    """Return the refusal of the first failed precondition, or None if the event is allowed."""
    return _ask(turn, g, on, table.find(g, on, c), c, k)


def _ask(turn: Turn, g: Group, on: On, row: Row | None, c: Copy, k: Known) -> Refusal | None:
    if row is None:
        return _refusal(turn, g, table.word_of(g.state, on), f"{g.state.name}/{on.name}", "legal")
    for check in row.checks:
        says = check.says
        if not says(g, c, k):
            return _refusal(turn, g, check.refusal, row.name, check.name)
    return None


def _refusal(turn: Turn, g: Group, reason: str, row: str, check: str) -> Refusal:
    """Build a refusal that names the blocking hold or move, if there is one."""
    detail = ""
    if reason == "Unreadable":
        detail = why_unreadable(g.state, g.reason)
    elif reason == "NoSpace":
        detail = f"no capacity for {g.spec.slots} slots of 4 KiB: held groups cannot be evicted"
    return Refusal(
        reason, detail, row, check, _holder(turn, g, reason), _retry_after(turn, g, reason)
    )


def _retry_after(turn: Turn, g: Group, reason: str) -> int:
    if reason == "MoveTooSoon":
        return max(1, g.move_after - turn.now)
    return turn.config.retry_after_ms


def _holder(turn: Turn, g: Group, reason: str) -> str:
    """Name the hold or move that caused a refusal, or return "" if there is none."""
    state = turn.state
    if reason == "Pinned":
        for copy in state.copies.get(g.id, NO_COPIES):
            if copy.id in state.holders:
                return f"{turn.some_hold_on(copy.id)} on {copy.id}"
    if reason == "Referenced" and g.id in state.holders:
        return f"{turn.some_hold_on(g.id)}"
    if reason == "MoveInProgress":
        return f"move {g.target}"
    return ""


def happen(turn: Turn, g: Group, on: On, c: Copy, k: Known) -> Refusal | None:
    """Apply `event` to a copy of a group, if the transition table allows it.

    Return None on success. A refusal changes nothing.
    """
    row = table.find(g, on, c)
    refusal = _ask(turn, g, on, row, c, k)
    if row is None or refusal is not None:
        return refusal
    turn.next_revision()
    change(turn, g, row, c, k)
    return None


def change(turn: Turn, g: Group, row: Row, c: Copy, k: Known) -> None:
    """Apply a transition whose preconditions have passed."""
    state = turn.state
    before = state.copies.get(g.id, NO_COPIES)
    after, subject = row.body(g, c, k)
    if after.state not in row.to:
        raise InvariantViolation(
            "EPOCH-1",
            f"transition {row.name} ended in {after.state.name}, which the table does not allow",
        )
    if len(before) <= 1 and (not before or before[0].id == c.id):
        listed = NO_COPIES if subject is None or subject.id == NO_COPY else (subject,)
    else:
        listed = _listed(state, g, row, c, subject, before, k)
    _swap(turn, before, after, listed)


def _listed(
    state: DirectoryState,
    g: Group,
    row: Row,
    c: Copy,
    subject: Copy | None,
    before: tuple[Copy, ...],
    k: Known,
) -> tuple[Copy, ...]:
    """Return a group's copies after a transition.

    `subject` is the affected copy as the body returned it, or None if it was removed. The
    transition's `others` function decides about each other copy.
    """
    others = row.others
    listed: list[Copy] = []
    found = False
    for copy in before:
        if copy.id == c.id:
            found = True
            if subject is not None:
                listed.append(subject)
        elif others is None:
            listed.append(copy)
        else:
            kept = others(g, c, copy, copy.id in state.pinned, k)
            if kept is not None:
                listed.append(kept)
    if not found and subject is not None and subject.id != NO_COPY:
        listed.append(subject)
    return tuple(listed)


def _swap(turn: Turn, before: tuple[Copy, ...], after: Group, listed: tuple[Copy, ...]) -> None:
    """Store and persist a group's new record, and update all state that depends on it."""
    state = turn.state
    group = after.id
    was = state.groups.get(group)
    if was is not None:
        count_group(state, was, before, -1)
    count_group(state, after, listed, 1)
    state.unranked[group] = None
    if after.spec.ttl_ms > 0:
        turn.wake(turn.now + after.spec.ttl_ms)
    state.groups[group] = after
    state.copies[group] = listed
    turn.persist.append(
        (effects.GROUPS, group, GroupRecord(after, listed, state.last_used.get(group, 0)))
    )
    turn.touched[group] = None
    if listed is not before:
        _follow(turn, after, before, listed)
    if turn.config.quotas or state.tenants or state.charged:
        quotas.follow(turn, after)
    if after.state is EVICTING or after.state is EVICTED:
        for hold in turn.holds_on(group):
            lose(turn, hold)
    note(turn, group)
    if group not in state.unsettled:
        enter_route(state, after, listed)


def _follow(turn: Turn, g: Group, before: tuple[Copy, ...], listed: tuple[Copy, ...]) -> None:
    """Call the matching handler for each copy that was added, changed or removed."""
    stayed = 0
    for copy in listed:
        was = copy_in(before, copy.id) if before else None
        if was is None:
            _enter(turn, g, copy)
            continue
        stayed += 1
        if was is not copy:
            _changed(turn, was, copy)
    for copy in before if stayed < len(before) else ():
        if copy_in(listed, copy.id) is None:
            _left(turn, copy)


def _enter(turn: Turn, g: Group, copy: Copy) -> None:
    """Index a new copy, count its space and, if it is INCOMING, order its creation."""
    state = turn.state
    copy_id, place = copy.id, copy.node
    state.group_of[copy_id] = g.id
    state.copies_at.setdefault(place, {})[copy_id] = g.id
    enter_order(state.listed.setdefault(place, []), copy_id)
    state.used[place] = state.used.get(place, 0) + copy.slots
    if state.alarm_at > turn.now and (copy.store or capacity.above_watermark(turn, place, 0) > 0):
        turn.wake(turn.now)
    if copy.role is INCOMING:
        order_making(turn, g, copy)


def _changed(turn: Turn, was: Copy, copy: Copy) -> None:
    """Account for a changed copy. One that becomes FREEING loses its holds and is ordered freed."""
    state = turn.state
    if (copy.role is FREEING) is not (was.role is FREEING):
        add(state.freeing, copy.node, copy.slots if copy.role is FREEING else -copy.slots)
    if copy.role is FREEING and was.role is not FREEING:
        if was.role is not INCOMING and copy.id in state.pinned:
            # A second check of the precondition `no_pins_on_it`. Only a writer's own pin may end
            # this way, when its write is aborted.
            raise InvariantViolation(
                "USE-1",
                f"{copy.id} would be freed under {', '.join(map(str, turn.holds_on(copy.id)))}",
            )
        for hold in turn.holds_on(copy.id):
            lose(turn, hold)
        order_freeing(turn, copy)


def _left(turn: Turn, copy: Copy) -> None:
    """Mark the holds on a removed copy as lost, unindex the copy and release its space."""
    state = turn.state
    for hold in turn.holds_on(copy.id):
        lose(turn, hold)
    state.ordered.pop(copy.id, None)
    state.hints.pop(copy.id, None)
    del state.group_of[copy.id]
    here = state.copies_at[copy.node]
    del here[copy.id]
    leave_order(state.listed[copy.node], copy.id)
    if not here:
        del state.copies_at[copy.node], state.listed[copy.node]
        turn.emptied.append(copy.node)
    add(state.used, copy.node, -copy.slots)
    if copy.role is FREEING:
        add(state.freeing, copy.node, -copy.slots)
        state.slow_to_free.pop(copy.node, None)


def forget(turn: Turn, g: Group) -> Refusal | None:
    """Delete the record of an EVICTED group without copies or refs, or return the refusal."""
    state = turn.state
    refusal = why_not(turn, g, On.DELETE, NOWHERE, read_off(turn, g, NOWHERE))
    if refusal is not None:
        return refusal
    turn.next_revision()
    del state.groups[g.id]
    state.copies.pop(g.id, None)
    for soft in (
        state.access,
        state.unsaved,
        state.last_used,
        state.common_heads,
        state.prefetches,
    ):
        soft.pop(g.id, None)
    unindex(state, g)
    leave_order(state.in_order, g.id)
    note(turn, g.id)
    turn.persist.append((effects.GROUPS, g.id, None))
    turn.touched[g.id] = None
    return None


def order_making(turn: Turn, g: Group, copy: Copy) -> None:
    """Order the creation of an INCOMING copy.

    The order is `Reserve` for a writer, `Fetch` for a copy on a node, or `Spill`, sent to the
    source's node, for a copy in a shared store.
    """
    state = turn.state
    if g.state is WRITING:
        session = state.sessions.get(g.writer)
        if session is not None:
            turn.order(
                copy.node, orders.Reserve(copy.id, g.spec, copy.tier, session.client), copy.id
            )
        return
    copies = state.copies[g.id]
    source = next((one for one in copies if one.role is AUTHORITATIVE), None)
    if source is None or source.absent:
        return
    left_ms = max(1, copy.due - turn.now)
    if copy.store:
        body: orders.Instruction = orders.Spill(
            copy.id, g.spec, g.manifest, source.id, copy.node, left_ms
        )
        turn.order(source.node, body, copy.id)
        return
    address = Peer("") if source.store else state.nodes[source.node].address
    body = orders.Fetch(
        copy.id, g.spec, g.manifest, source.id, source.node, address, copy.tier, left_ms
    )
    turn.order(copy.node, body, copy.id)


def order_freeing(turn: Turn, copy: Copy) -> None:
    """Order the deletion of a FREEING copy, by its node or by its shared store's steward."""
    if copy.store:
        steward = steward_of(turn.state, copy.node)
        if steward:
            turn.order(steward, orders.FreeObject(copy.id, copy.node), copy.id)
    elif not copy.absent:
        turn.order(copy.node, orders.Free(copy.id), copy.id)


def order_scan(
    turn: Turn, store: NodeName, steward: NodeName, due: int, sought: tuple[CopyId, ...] = ()
) -> None:
    """Order a steward to list a shared store's objects. `due` is the time of the next scan."""
    last = turn.state.scans.get(store)
    # Restart the listing after an unanswered order, because the steward's position is unknown.
    listing = (
        last.listing
        if last and not last.node and last.listing and last.listing.steward == steward
        else None
    )
    page = listing.page if listing else 1
    number = turn.order(
        steward, orders.Scan(store, sought, is_awaited(turn.state, store), page), NO_COPY
    )
    turn.state.scans[store] = ScanNote(steward, number, turn.revision, due, sought, listing=listing)


def steward_of(state: DirectoryState, store: NodeName) -> NodeName:
    """Return the node that scans and garbage-collects a shared store, or "" if there is none.

    The steward is the first live node by name that reaches the store, preferring healthy nodes.
    """
    alive = [node.name for node in state.nodes.values() if node.alive and store in node.stores]
    healthy = [
        name
        for name in alive
        if not (health.store_fails(state, name, store) or health.has(state, name, Part.INBOUND))
    ]
    return min(healthy or alive) if alive else NodeName("")
