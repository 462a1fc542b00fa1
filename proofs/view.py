"""Views: fixed-size abstractions of a record with any number of copies, for symbolic execution.

A transition never sees the list of copies. It receives the group, the affected copy, and the
`Facts` that `ledger.gather_facts` derives from the list. Its `others` rule is then applied to each
other copy. So two views suffice:

- `Any`: a property holds for *every* copy if it holds for the affected copy and for one other copy,
  which is constrained only by the invariants and `Facts`.
- `Named`: a copy that must *exist* afterward is the affected copy or one that `Facts` names: the
  authoritative copy, the copy to promote, or the target.

`tests/verify/test_proofs_view.py` checks both views against real lists and the real `ledger`.

Integers are unbounded. Fields that transitions only pass through (spec, node, tier, reason, cause,
writer, request) are constants here, and the same tests inspect the transitions' source to confirm
that none branches on them.
"""

from __future__ import annotations

from typing import cast

from attrs import define

from pinfold.core.commands import Spec
from pinfold.core.directory.records.table import MOVING, On, Row
from pinfold.core.directory.records.transitions import NOWHERE, Known
from pinfold.core.directory.state import Copy, Group
from pinfold.core.ids import Cause, CopyId, GroupId, NodeName, Reason, Role, SessionId, State, Tier

NONE = -1
"""The integer that represents `NO_COPY`."""

INCOMING, AUTHORITATIVE, REPLICA, RETIRING, FREEING = (int(role) for role in Role)
ROLES = tuple(Role)

NEW = (On.CREATE, On.MOVE, On.REPLICATE)
"""Events that create the affected copy: it is INCOMING, has the step's revision, and is unlisted.

The copy of a FOUND event is not yet listed either, but is older.
"""
NOBODY = (On.REF, On.LEAVE, On.EVICT, On.DELETE)
"""Events that have no affected copy. The transition receives `NOWHERE` instead."""
UNREAD = (On.PIN, On.SEALED)
"""Events for which the ledger does not scan the list of copies, so most `Facts` have defaults."""


NEEDED = frozenset(
    (
        "can_take_over",
        "copy_is_readable",
        "is_newest",
        "is_replica",
        "no_pins_on_it",
        "not_last_readable",
        "not_the_last",
        "nothing_readable",
        "unreferenced",
    )
)
"""The preconditions that the record invariants depend on. The proofs assume no others.

For each, a canary shows that a proof fails without it. The other preconditions protect a guarantee
to the caller (an epoch, a policy, a backoff, a pin that forbids a move or eviction), capacity or
data (`matches_manifest`), or repeat what the table lookup and the callers of
`ledger.try_transition` already ensure.
"""


class Id(CopyId):
    """A copy ID that compares by its revision alone.

    A directory issues one copy ID per revision, so the revision identifies it. `NO_COPY` has -1.
    """

    __slots__ = ()
    __hash__ = CopyId.__hash__

    def __eq__(self, other: object) -> bool:
        return self.revision == cast(CopyId, other).revision

    def __ne__(self, other: object) -> bool:
        return self.revision != cast(CopyId, other).revision


@define
class Seen:
    """One copy before the transition.

    `id` is the revision of its ID, and `pins` counts its live pins. `role` is an integer so that it
    can stay symbolic.
    """

    n: int
    role: int
    slots: int
    incarnation: int
    due: int
    pins: int
    store: bool
    absent: bool


@define
class Base:
    """The part common to both views: the group, the facts and the affected copy.

    `others` counts the other copies in the list, and `stay` those that remain after an eviction.
    `manifest` and `reported_manifest` (from a node's report) are 0 if there is none. `spare` means
    that the copy to promote is RETIRING. The other fields are named as in `Group` and `Facts`.
    """

    epoch: int
    version: int
    manifest: int
    told: int
    target: int
    source: int
    created: int
    move_after: int
    failures: int
    others: int
    stay: int
    readable: int
    readable_pins: int
    newest: int
    refs: int
    promote: int
    authority: int
    revision: int
    now: int
    due: int
    grace_due: int
    backoff_ms: int
    wanted_epoch: int
    incarnation: int
    promote_store: bool
    spare: bool
    authority_absent: bool
    leaving: bool
    allow_pinned: bool
    room: bool
    at_target: bool
    gone: bool
    c: Seen


@define
class Any(Base):
    """A view with one arbitrary other copy, which exists only if `others` >= 1."""

    o: Seen


@define
class Named(Base):
    """A view with the authoritative copy, the copy to promote and the target.

    Each exists only if `Facts` names it and it is not the affected copy.
    """

    a: Seen
    p: Seen
    t: Seen


View = Any | Named


@define
class End:
    """One copy after the transition. `listed` tells whether the record then contains it."""

    n: int
    role: int
    slots: int
    incarnation: int
    pins: int
    store: bool
    absent: bool
    listed: bool


@define
class After:
    """The record after the transition.

    `others` holds the arbitrary copy of an `Any` view, or the three copies of a `Named` view.
    """

    g: Group
    c: End
    others: tuple[End, ...]


def is_listed(row: Row) -> bool:
    """Return whether the record contains the affected copy before the transition."""
    return row.on not in NEW and row.on not in NOBODY and row.on is not On.FOUND


def role_before(row: Row, c: Seen) -> int:
    """Return the affected copy's role, as a constant if the transition determines it.

    The table lists an incoming copy that is not the target under REPLICA, but its role is INCOMING.
    """
    if row.on in NEW or row.on in (On.COPY_DONE, On.ENDED):
        return INCOMING
    return c.role if row.role is None else int(row.role)


def role_named(number: int) -> Role:
    """Convert an integer to its `Role`, which forks one symbolic path per possible role."""
    for role in ROLES[:-1]:
        if number == role:
            return role
    return ROLES[-1]


def group_of(row: Row, v: View) -> Group:
    return Group(
        GroupId(b"g"),
        cast(Spec, "spec"),
        row.state,
        v.epoch,
        v.version,
        Reason.NONE,
        cast(bytes, v.manifest),
        Id(0, v.target, 0),
        Id(0, v.source, 0),
        Cause.CALLER,
        v.leaving,
        SessionId(0),
        v.created,
        v.failures,
        v.move_after,
    )


def copy_of(s: Seen, role: Role) -> Copy:
    return Copy(
        Id(0, s.n, 0),
        NodeName("node"),
        s.store,
        Tier.DRAM,
        role,
        s.slots,
        s.incarnation,
        s.due,
        s.absent,
    )


def subject_of(row: Row, v: View) -> Copy:
    """Build the affected copy, or return `NOWHERE` if the event has none."""
    if row.on in NOBODY:
        return NOWHERE
    return copy_of(v.c, role_named(role_before(row, v.c)))


def told_to(row: Row, v: View) -> Known:
    """Build the `Facts` for a transition. Events in `NO_SCAN_EVENTS` get none about the list."""
    told = cast(bytes, v.told)
    if row.on in UNREAD:
        return Known(v.revision, v.now, manifest=told)
    return Known(
        v.revision,
        v.now,
        pins=v.c.pins,
        readable_pins=v.readable_pins,
        refs=v.refs,
        readable=v.readable,
        newest=v.newest,
        others=v.stay if row.on is On.EVICT else v.others,
        promote=Id(0, v.promote, 0),
        promote_store=v.promote_store,
        gone=v.gone,
        reason=Reason.FAILED,
        manifest=told,
        wanted_epoch=v.wanted_epoch,
        allow_pinned=v.allow_pinned,
        room=v.room,
        at_target=v.at_target,
        authority=Id(0, v.authority, 0),
        authority_absent=v.authority_absent,
        due=v.due,
        grace_due=v.grace_due,
        backoff_ms=v.backoff_ms,
        incarnation=v.incarnation,
    )


def allowed(row: Row, v: View) -> bool:
    """Return whether the transition's preconditions that are in `REQUIRED_PRECONDITIONS` pass."""
    g, c, k = group_of(row, v), subject_of(row, v), told_to(row, v)
    return all(check.says(g, c, k) for check in row.checks if check.name in NEEDED)


def step(row: Row, v: View) -> After:
    """Apply a transition's body and `others` rule as the ledger does, and return the new record."""
    g, c, k = group_of(row, v), subject_of(row, v), told_to(row, v)
    after, subject = row.body(g, c, k)
    takes = 1 if row.on in (On.PIN, On.CREATE) else 0
    if row.on in NOBODY:
        concerned = End(NONE, FREEING, 0, 0, 0, False, False, False)
    else:
        concerned = _end(v.c, subject, role_before(row, v.c), takes)
    if isinstance(v, Any):
        return After(after, concerned, (_other(row, g, c, v.o, None, v.others >= 1, k),))
    there = names(row, v)
    roles = (Role.AUTHORITATIVE, None, Role.INCOMING)
    ends = [
        _other(row, g, c, s, role, here, k)
        for s, role, here in zip((v.a, v.p, v.t), roles, there, strict=True)
    ]
    return After(after, concerned, tuple(ends))


def names(row: Row, v: Base) -> tuple[bool, bool, bool]:
    """Return whether the authority, the copy to promote and the target exist as other copies."""
    if is_listed(row):
        return (
            (v.authority >= 0) & (v.authority != v.c.n),
            v.promote >= 0,
            (v.target >= 0) & (v.target != v.c.n),
        )
    return v.authority >= 0, v.promote >= 0, v.target >= 0


def _other(row: Row, g: Group, c: Copy, s: Seen, role: Role | None, there: bool, k: Known) -> End:
    if row.others is None or not there:
        return End(
            s.n,
            s.role if role is None else int(role),
            s.slots,
            s.incarnation,
            s.pins,
            s.store,
            s.absent,
            there,
        )
    known = role_named(s.role) if role is None else role
    return _end(s, row.others(g, c, copy_of(s, known), s.pins > 0, k), int(known), 0)


def _end(s: Seen, kept: Copy | None, role: int, takes: int) -> End:
    """Return a copy's state after the transition.

    As in the ledger, its pins end as LOST when it becomes FREEING or is removed.
    """
    if kept is None:
        return End(s.n, role, s.slots, s.incarnation, 0, s.store, s.absent, False)
    freed = kept.role is Role.FREEING and role != FREEING
    pins = 0 if freed else s.pins + takes
    return End(
        kept.id.revision,
        int(kept.role),
        kept.slots,
        kept.incarnation,
        pins,
        kept.store,
        kept.absent,
        True,
    )


def is_moving(state: State) -> bool:
    return state in MOVING


def is_making(state: State) -> bool:
    """Return whether a write or a move is in progress, so that the record has a target."""
    return state is State.WRITING or state in MOVING
