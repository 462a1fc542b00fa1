"""Pin and Ref: holds that keep a copy or a group, and the routes that readers go by (rule 5)."""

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
"""All that the law asks about a pin on a readable copy, besides the record."""


def route(turn: Turn, group: Group, copy: Copy) -> Route:
    """The hint that a reader needs. If the group is at rest, the next readers find it."""
    if group.id not in turn.state.unsettled:
        indexes.enter_route(turn.state, group, turn.state.copies[group.id])
    state = turn.state
    found = indexes.route(state, group, copy)
    for other in state.copies[group.id] if not copy.store else ():
        if other.id != copy.id and is_readable(other) and not other.store:
            tier = state.hints.get(other.id, other.tier)
            # A lookup prefetches only `copy`.
            if tier <= Tier.DRAM or read_rates.rate(state, group.id) >= read_rates.ONCE_A_SECOND:
                found.replicas += (
                    Replica(other.id, other.node, state.nodes[other.node].address, tier),
                )
    return found


def best(readable: list[Copy], near: NodeName) -> Copy:
    """The copy to read: at `near` if there is one, else the authoritative one, else the lowest id.
    Nodes before stores.
    """
    first = readable[0]
    if len(readable) == 1:
        return first
    return min(
        readable,
        key=lambda copy: (copy.node != near, copy.store, copy.role is not AUTHORITATIVE, copy.id),
    )


def readable_copy(turn: Turn, group: GroupId, near: NodeName) -> Copy | None:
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
        # A pinned read cannot choose its copy.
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
    if near is None and group.state is not State.WRITING:  # else its reader may wait, and ask again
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
    """The group with its live move cancelled, if its source can be read.

    Called when nothing can refuse any more (REFUSE-1).
    """
    if group.state in MOVING and group.source != NO_COPY:
        source = copy_in(turn.state.copies[group.id], group.source)
        if source is not None and is_readable(source):
            end_incoming(turn, group, group.target, Reason.CANCELLED)
    return turn.state.groups[group.id]


def pin_copy(
    turn: Turn, hold: HoldId, group: Group, copy: Copy, k: Known, request: str
) -> Refusal | None:
    """Take a PIN on one copy, if the law allows."""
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
    """Pin the longest run of readable groups from the front, or each one that can be pinned; hold
    ordinals rise from `first`. A limit on holds cuts the run short. If not even one hold fits, the
    command is refused, so that nobody takes "full" for "not there".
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
    """Record the use of what a lookup of `groups` has found, and prefetch the usable prefix of a
    chain.
    """
    if chain:
        usable = next(
            (at for at, found in enumerate(routes) if found.group != groups[at]), len(routes)
        )
        use_chain(turn, groups, usable)
        prefetch.request(turn, routes[:usable], near)
    else:
        touch(turn, *[found.group for found in routes])


def _route_to(turn: Turn, group_id: GroupId, near: NodeName) -> Route | str:
    """The route to a copy that can be pinned, or why there is none."""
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
