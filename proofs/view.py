"""Views: fixed-size abstractions of a record with any number of copies, for symbolic execution.

A transition never sees the list of copies. It receives the group, the affected copy, and the
`Facts` that `ledger.gather_transition_inputs` derives from the list. Its `others` rule is then
applied to each other copy. So two views suffice:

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
from pinfold.core.directory.records.table import MOVING, On, Transition
from pinfold.core.directory.records.transitions import NULL_COPY, Facts
from pinfold.core.directory.state import Copy, Group
from pinfold.core.ids import Cause, CopyId, GroupId, NodeName, Reason, Role, SessionId, State, Tier

NONE = -1
"""The integer that represents `NO_COPY`."""

INCOMING, AUTHORITATIVE, REPLICA, RETIRING, FREEING = (int(role) for role in Role)
ROLES = tuple(Role)

CREATING_EVENTS = (On.CREATE, On.MOVE, On.REPLICATE)
"""Events that create a new copy. That copy is INCOMING, has the step's revision in its ID, and is
not yet in the group's record.

A FOUND event also adds a copy to the record, but that copy has an older ID.
"""
NO_COPY_EVENTS = (On.REF, On.LEAVE, On.EVICT, On.DELETE, On.PROMISE)
"""Events that apply to a whole group, not to one of its copies. The transition receives
`NULL_COPY`.
"""
NO_SCAN_EVENTS = (On.PIN, On.SEALED)
"""Events for which the ledger does not scan the list of copies, so most `Facts` have defaults."""


REQUIRED_PRECONDITIONS = frozenset(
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

For each of them, `canaries.py` omits it from a transition to show that a proof then fails. The
other preconditions serve one of these purposes:

- They keep a promise to the caller: an expected epoch, a move policy, a backoff, or a pin that
  forbids a move or eviction.
- They protect capacity or data (`matches_manifest`).
- They repeat what the table lookup and the callers of `ledger.try_transition` already ensure.
"""


class RevisionId(CopyId):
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
class CopyBefore:
    """One copy before the transition.

    `id` is the revision of its ID, and `pins` counts its live pins. `role` is an integer so that it
    can stay symbolic.
    """

    id: int
    role: int
    slots: int
    incarnation: int
    due: int
    pins: int
    store: bool
    absent: bool


@define
class BaseView:
    """The symbolic inputs of a transition that both views share: the group, `Facts` and one copy.

    - `copy`: the copy that the event applies to.
    - `others`, `stay`: the number of other copies, and how many of them would remain after an
      eviction.
    - `manifest`, `reported_manifest`: the manifest hash in the record and in a node's report, or 0
      for none.
    - `spare`: true if the copy to promote is not readable: it is RETIRING or absent.
    - `promote_absent`: true if that copy is absent.

    The other fields are named as in `Group` and `Facts`.
    """

    epoch: int
    version: int
    manifest: int
    reported_manifest: int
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
    promote_absent: bool
    authority_absent: bool
    leaving: bool
    allow_pinned: bool
    has_capacity: bool
    at_target: bool
    gone: bool
    copy: CopyBefore


@define
class Any(BaseView):
    """A symbolic record for proving properties of every copy.

    `other` stands for any copy that the event does not apply to, and exists only if `others` >= 1.
    """

    other: CopyBefore


@define
class Named(BaseView):
    """A symbolic record with the authoritative copy, the copy to promote and the target copy.

    Each of the three exists only if the group has such a copy and the event does not apply to it.
    """

    authority_copy: CopyBefore
    promote_copy: CopyBefore
    target_copy: CopyBefore


View = Any | Named


@define
class CopyAfter:
    """One copy after the transition. `listed` is true if the group's record then contains it."""

    id: int
    role: int
    slots: int
    incarnation: int
    pins: int
    store: bool
    absent: bool
    listed: bool


@define
class RecordAfter:
    """The record after the transition.

    `others` holds the arbitrary copy of an `Any` view, or the three copies of a `Named` view.
    """

    group: Group
    copy: CopyAfter
    others: tuple[CopyAfter, ...]


def is_affected_copy_already_recorded(transition: Transition) -> bool:
    """Return whether the record contains the affected copy before the transition."""
    return (
        transition.event not in CREATING_EVENTS
        and transition.event not in NO_COPY_EVENTS
        and transition.event is not On.FOUND
    )


def role_before_transition(transition: Transition, copy: CopyBefore) -> int:
    """Return the role of the copy that the event applies to, as a constant where possible.

    The transition table files an unfinished replica under the role REPLICA, but its actual role is
    INCOMING.
    """
    if transition.event in CREATING_EVENTS or transition.event in (On.COPY_DONE, On.ENDED):
        return INCOMING
    return copy.role if transition.role is None else int(transition.role)


def role_from_symbolic_int(number: int) -> Role:
    """Convert an integer to its `Role`, which forks one symbolic path per possible role."""
    for role in ROLES[:-1]:
        if number == role:
            return role
    return ROLES[-1]


def build_group(transition: Transition, view: View) -> Group:
    return Group(
        GroupId(b"g"),
        cast(Spec, "spec"),
        transition.state,
        view.epoch,
        view.version,
        Reason.NONE,
        cast(bytes, view.manifest),
        RevisionId(0, view.target, 0),
        RevisionId(0, view.source, 0),
        Cause.CALLER,
        view.leaving,
        SessionId(0),
        view.created,
        view.failures,
        view.move_after,
    )


def build_copy(before: CopyBefore, role: Role) -> Copy:
    return Copy(
        RevisionId(0, before.id, 0),
        NodeName("node"),
        before.store,
        Tier.DRAM,
        role,
        before.slots,
        before.incarnation,
        before.due,
        before.absent,
    )


def build_affected_copy(transition: Transition, view: View) -> Copy:
    """Build the affected copy, or return `NULL_COPY` if the event has none."""
    if transition.event in NO_COPY_EVENTS:
        return NULL_COPY
    return build_copy(
        view.copy, role_from_symbolic_int(role_before_transition(transition, view.copy))
    )


def build_facts(transition: Transition, view: View) -> Facts:
    """Build the `Facts` for a transition.

    For events in `NO_SCAN_EVENTS`, the fields that summarize the list of copies keep their
    defaults.
    """
    manifest = cast(bytes, view.reported_manifest)
    if transition.event in NO_SCAN_EVENTS:
        return Facts(view.revision, view.now, manifest=manifest)
    return Facts(
        view.revision,
        view.now,
        pins=view.copy.pins,
        readable_pins=view.readable_pins,
        refs=view.refs,
        readable=view.readable,
        newest=view.newest,
        others=view.stay if transition.event is On.EVICT else view.others,
        promote=RevisionId(0, view.promote, 0),
        promote_store=view.promote_store,
        gone=view.gone,
        reason=Reason.FAILED,
        manifest=manifest,
        wanted_epoch=view.wanted_epoch,
        allow_pinned=view.allow_pinned,
        room=view.has_capacity,
        at_target=view.at_target,
        authority=RevisionId(0, view.authority, 0),
        authority_absent=view.authority_absent,
        due=view.due,
        grace_due=view.grace_due,
        backoff_ms=view.backoff_ms,
        incarnation=view.incarnation,
    )


def is_allowed(transition: Transition, view: View) -> bool:
    """Return whether the transition's preconditions that are in `REQUIRED_PRECONDITIONS` pass."""
    group = build_group(transition, view)
    copy = build_affected_copy(transition, view)
    facts = build_facts(transition, view)
    return all(
        check.predicate(group, copy, facts)
        for check in transition.checks
        if check.name in REQUIRED_PRECONDITIONS
    )


def apply_transition(transition: Transition, view: View) -> RecordAfter:
    """Apply a transition's body and `others` rule as the ledger does, and return the new record."""
    group = build_group(transition, view)
    copy = build_affected_copy(transition, view)
    facts = build_facts(transition, view)
    after, new_copy = transition.body(group, copy, facts)
    new_pins = 1 if transition.event in (On.PIN, On.CREATE) else 0
    if transition.event in NO_COPY_EVENTS:
        affected = CopyAfter(NONE, FREEING, 0, 0, 0, False, False, False)
    else:
        affected = _build_copy_after_transition(
            view.copy, new_copy, role_before_transition(transition, view.copy), new_pins
        )
    if isinstance(view, Any):
        return RecordAfter(
            after,
            affected,
            (
                _apply_transition_to_unaffected_copy(
                    transition, group, copy, view.other, None, view.others >= 1, facts
                ),
            ),
        )
    exists = do_copies_with_special_roles_exist(transition, view)
    roles = (Role.AUTHORITATIVE, None, Role.INCOMING)
    others_after = [
        _apply_transition_to_unaffected_copy(transition, group, copy, before, role, present, facts)
        for before, role, present in zip(
            (view.authority_copy, view.promote_copy, view.target_copy), roles, exists, strict=True
        )
    ]
    return RecordAfter(after, affected, tuple(others_after))


def do_copies_with_special_roles_exist(
    transition: Transition, view: BaseView
) -> tuple[bool, bool, bool]:
    """Return whether each of the authoritative copy, the copy to promote and the target exists.

    The copy that the event applies to does not count.
    """
    if is_affected_copy_already_recorded(transition):
        return (
            (view.authority >= 0) & (view.authority != view.copy.id),
            view.promote >= 0,
            (view.target >= 0) & (view.target != view.copy.id),
        )
    return view.authority >= 0, view.promote >= 0, view.target >= 0


def _apply_transition_to_unaffected_copy(
    transition: Transition,
    group: Group,
    copy: Copy,
    before: CopyBefore,
    role: Role | None,
    exists: bool,
    facts: Facts,
) -> CopyAfter:
    if transition.others is None or not exists:
        return CopyAfter(
            before.id,
            before.role if role is None else int(role),
            before.slots,
            before.incarnation,
            before.pins,
            before.store,
            before.absent,
            exists,
        )
    concrete_role = role_from_symbolic_int(before.role) if role is None else role
    return _build_copy_after_transition(
        before,
        transition.others(group, copy, build_copy(before, concrete_role), before.pins > 0, facts),
        int(concrete_role),
        0,
    )


def _build_copy_after_transition(
    before: CopyBefore, kept: Copy | None, role: int, new_pins: int
) -> CopyAfter:
    """Return a copy's state after the transition.

    As in the ledger, its pins end as LOST when it becomes FREEING or is removed.
    """
    if kept is None:
        return CopyAfter(
            before.id, role, before.slots, before.incarnation, 0, before.store, before.absent, False
        )
    freed = kept.role is Role.FREEING and role != FREEING
    pins = 0 if freed else before.pins + new_pins
    return CopyAfter(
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


def has_write_or_move_target(state: State) -> bool:
    """Return whether a write or a move is in progress, so that the record has a target."""
    return state is State.WRITING or state in MOVING
