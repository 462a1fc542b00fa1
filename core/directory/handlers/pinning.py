"""The `Pin`, `PinPrefix` and `Ref` commands, and the choice of a route for readers.

See Holds and Reads in protocol.md.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.answers import ItemAnswer, Pinned, PrefixPinned, Referred, Replica, Route
from pinfold.core.commands import Pin, PinPrefix, Ref
from pinfold.core.directory.context import Turn
from pinfold.core.directory.policy import prefetch, read_rates
from pinfold.core.directory.policy.usage import touch as touch
from pinfold.core.directory.policy.usage import use_chain
from pinfold.core.directory.records import holds, indexes
from pinfold.core.directory.records.ledger import NO_COPIES, copy_in, read_off, why_not
from pinfold.core.directory.records.migration import end_incoming
from pinfold.core.directory.records.table import MOVING, On
from pinfold.core.directory.records.transitions import NOWHERE, Known, is_readable
from pinfold.core.directory.state import Copy, Group
from pinfold.core.errors import Refusal
from pinfold.core.ids import (
    AUTHORITATIVE,
    NO_COPY,
    CopyId,
    GroupId,
    HoldId,
    HoldKind,
    MovePolicy,
    NodeName,
    Reason,
    SessionId,
    State,
    Tier,
)
from pinfold.core.prng import splitmix64

HOLDKIND_PIN = HoldKind.PIN
ON_PIN = On.PIN
CAN_BE_READ: Final = Known(0, readable=1)
"""The only facts that the transition table needs to check a pin on a readable copy."""


def route(turn: Turn, group: Group, copy: Copy) -> Route:
    """Build a reader's route to a copy and its replicas. A settled group's route is cached."""
    if group.id not in turn.state.unsettled:
        indexes.enter_route(turn.state, group, turn.state.copies[group.id])
    state = turn.state
    found = indexes.route(state, group, copy)
    for other in state.copies[group.id] if not copy.store else ():
        if other.id != copy.id and is_readable(other) and not other.store:
            tier = state.hints.get(other.id, other.tier)
            # Offer a replica on SSD only if the group is hot, because a lookup prefetches only
            # `copy`.
            if tier <= Tier.DRAM or read_rates.rate(state, group.id) >= read_rates.ONCE_A_SECOND:
                found.replicas += (
                    Replica(other.id, other.node, state.nodes[other.node].address, tier),
                )
    return found


def best(readable: list[Copy], near: NodeName) -> Copy:
    """Return the best copy to read.

    Prefer a copy at `near`, then nodes to shared stores, then the authoritative copy, then the
    lowest ID.
    """
    first = readable[0]
    if len(readable) == 1:
        return first
    return min(
        readable,
        key=lambda copy: (copy.node != near, copy.store, copy.role is not AUTHORITATIVE, copy.id),
    )


def readable_copy(turn: Turn, group: GroupId, near: NodeName) -> Copy | None:
    """Return the copy that a reader should use, or None if the group has no readable copy."""
    copies = turn.state.copies.get(group, NO_COPIES)
    if len(copies) == 1 and is_readable(copies[0]):
        return copies[0]
    readable = [copy for copy in copies if is_readable(copy)]
    nodes = [copy.node for copy in readable if not copy.store]
    if (
        len(nodes) > 1
        and near not in nodes
        and read_rates.rate(turn.state, group, read_rates.SERVED) >= read_rates.ONCE_A_SECOND
    ):
        # Spread the pins of a hot group over its nodes, because a pinned read cannot choose its
        # copy.
        near = nodes[splitmix64(turn.now + turn.revision) % len(nodes)]
    return best(readable, near) if readable else None


def pin(turn: Turn, session: SessionId, hold: HoldId, body: Pin) -> ItemAnswer | Refusal:
    group = turn.group(body.group)
    if group is None:
        turn.count("pins_missed")
        return Refusal("UnknownGroup", check="known")
    refusal = holds.full(turn, session)
    if refusal is not None:
        return refusal
    found = turn.state.routes.get(group.id)
    if found is not None and body.copy in (NO_COPY, found.copy):
        _take(turn, hold, group.id, found.copy, body.request)
        return Pinned(group.id, found, hold, turn.revision)
    near = readable_copy(turn, group.id, body.near)
    # A WRITING group is not a miss, because the reader may wait and retry.
    if near is None and group.state is not State.WRITING:
        turn.count("pins_missed")
    wanted = (
        near
        if body.copy == NO_COPY
        else copy_in(turn.state.copies.get(group.id, NO_COPIES), body.copy)
    )
    subject = wanted or NOWHERE
    known = Known(turn.revision, turn.now, readable=near is not None, policy=body.policy)
    if body.policy is MovePolicy.CANCEL and why_not(turn, group, ON_PIN, subject, known) is None:
        group = _without_move(turn, group)
    refusal = pin_copy(turn, hold, group, subject, known, body.request)
    if refusal is not None:
        return refusal
    return Pinned(group.id, route(turn, group, subject), hold, turn.revision)


def _without_move(turn: Turn, group: Group) -> Group:
    """Cancel a group's move if its source is readable, and return the updated group.

    Call this only when nothing can refuse the command anymore (REFUSE-1).
    """
    if group.state in MOVING and group.source != NO_COPY:
        source = copy_in(turn.state.copies[group.id], group.source)
        if source is not None and is_readable(source):
            end_incoming(turn, group, group.target, Reason.CANCELLED)
    return turn.state.groups[group.id]


def pin_copy(
    turn: Turn, hold: HoldId, group: Group, copy: Copy, k: Known, request: str
) -> Refusal | None:
    """Pin one copy if the transition table allows it, or else return the refusal."""
    refusal = why_not(turn, group, ON_PIN, copy, k)
    if refusal is None:
        _take(turn, hold, group.id, copy.id, request)
    return refusal


def _take(turn: Turn, hold: HoldId, group: GroupId, copy: CopyId, request: str) -> None:
    turn.next_revision()
    holds.take(turn, hold, HOLDKIND_PIN, group, copy, request)
    touch(turn, group)


def pin_prefix(
    turn: Turn, session: SessionId, first: HoldId, body: PinPrefix
) -> ItemAnswer | Refusal:
    """Pin the longest readable prefix or, without `prefix`, every group that can be pinned.

    Hold ordinals increase from `first_hold`. The session's hold limit shortens the result. If no
    hold fits, the command is refused, so that the client does not mistake the limit for a miss.
    """
    limit = turn.config.locate_groups_max
    if len(body.groups) > limit:
        return Refusal("TooLarge", f"at most {limit} groups", check="locate_groups_max")
    room = holds.room(turn, session)
    if room <= 0:
        return holds.too_many(turn, session)
    routes: list[Route] = []
    others: list[tuple[GroupId, str]] = []
    for group_id, at_rest in zip(body.groups, turn.routes(body.groups), strict=True):
        found = at_rest or _route_to(turn, group_id, body.near)
        if type(found) is Route and len(routes) < room:
            routes.append(found)
        elif body.prefix:
            break
        else:
            others.append((group_id, found if type(found) is str else "TooManyHolds"))
    if len(routes) < room:
        turn.count("pins_missed", len(body.groups) - len(routes))
    if routes:
        turn.next_revision(len(routes))
        holds.take_run(turn, first, tuple([found.copy for found in routes]), body.request)
    note_lookup(turn, body.groups, routes, body.near, chain=body.chain)
    return PrefixPinned(tuple(routes), first, turn.revision, tuple(others))


def note_lookup(
    turn: Turn, groups: tuple[GroupId, ...], routes: list[Route], near: NodeName, *, chain: bool
) -> None:
    """Record a use of the groups that a lookup found, and prefetch the usable prefix of a chain."""
    if chain:
        usable = next(
            (at for at, found in enumerate(routes) if found.group != groups[at]), len(routes)
        )
        use_chain(turn, groups, usable)
        prefetch.request(turn, routes[:usable], near)
    else:
        touch(turn, *[found.group for found in routes])


def _route_to(turn: Turn, group_id: GroupId, near: NodeName) -> Route | str:
    """Return the route to a copy that can be pinned, or the refusal reason if there is none."""
    group = turn.group(group_id)
    if group is None:
        return "UnknownGroup"
    copy = readable_copy(turn, group_id, near)
    if copy is None:
        return "Unreadable"
    refusal = why_not(turn, group, ON_PIN, copy, CAN_BE_READ)
    return route(turn, group, copy) if refusal is None else refusal.reason


def ref(turn: Turn, session: SessionId, hold: HoldId, body: Ref) -> ItemAnswer | Refusal:
    group = turn.group(body.group)
    if group is None:
        return Refusal("UnknownGroup", check="known")
    refusal = holds.full(turn, session) or why_not(
        turn, group, On.REF, NOWHERE, read_off(turn, group, NOWHERE)
    )
    if refusal is not None:
        return refusal
    turn.next_revision()
    holds.take(turn, hold, HoldKind.REF, group.id, NO_COPY, body.request)
    touch(turn, group.id)
    return Referred(group.id, hold, turn.revision)
