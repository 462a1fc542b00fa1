"""The postconditions: the record-level invariants of `specs/invariants.md`, one function each.

Each function takes `(transition, view, after)`. Those in `UNIVERSAL` hold for every copy,
represented by the affected copy and one arbitrary other. Those in `EXISTENTIAL` require a copy to
exist, among the affected copy and the copies that `Facts` names. For each invariant ID, they
together state what the directory's runtime checks assert of a whole record and of two successive
states, and what a single step may do.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, cast

from pinfold.core.directory.records.table import MOVING, READABLE, On, Transition
from pinfold.core.ids import Role, State
from proofs.given import (
    can_absent_copy_return,
    can_retiring_copy_become_authoritative,
    is_authoritative_copy_in_shared_store,
    is_readable_copy,
    survives_eviction,
)
from proofs.logic import all_of, any_of, at_most_one, implies, negate
from proofs.view import (
    AUTHORITATIVE,
    FREEING,
    INCOMING,
    NO_COPY_EVENTS,
    NONE,
    REPLICA,
    RETIRING,
    Any,
    CopyAfter,
    CopyBefore,
    Named,
    RecordAfter,
    View,
    do_copies_with_special_roles_exist,
    has_write_or_move_target,
    is_affected_copy_already_recorded,
    role_before_transition,
)

Property = Callable[[Transition, View, RecordAfter], bool]

ROLE_CHANGES: Final = {
    (INCOMING, AUTHORITATIVE),
    (INCOMING, REPLICA),
    (INCOMING, FREEING),
    (AUTHORITATIVE, REPLICA),
    (AUTHORITATIVE, RETIRING),
    (AUTHORITATIVE, FREEING),
    (REPLICA, AUTHORITATIVE),
    (REPLICA, RETIRING),
    (REPLICA, FREEING),
    (RETIRING, AUTHORITATIVE),
    (RETIRING, FREEING),
}
"""The legal changes of a copy's role. RETIRING is reversible, and FREEING is final."""


def _has_role(copy_after: CopyAfter, role: int) -> bool:
    return all_of(copy_after.listed, copy_after.role == role)


def _is_readable(copy_after: CopyAfter) -> bool:
    return all_of(copy_after.listed, is_readable_copy(copy_after.role, copy_after.absent))


def _list_copies_before_and_after(
    transition: Transition, view: View, after: RecordAfter
) -> tuple[tuple[CopyBefore, int, bool, CopyAfter], ...]:
    """Return `(before, role before, whether it was listed, after)` for each copy in the view.

    These are the affected copy, if the event has one, and the arbitrary other copy.
    """
    assert isinstance(view, Any)
    other = (view.other, view.other.role, view.others >= 1, after.others[0])
    if transition.event in NO_COPY_EVENTS:
        return (other,)
    return (
        view.copy,
        role_before_transition(transition, view.copy),
        is_affected_copy_already_recorded(transition),
        after.copy,
    ), other


def ends_in_declared_state(transition: Transition, view: View, after: RecordAfter) -> bool:
    """TABLE: a transition ends in one of its declared target states."""
    return after.group.state in transition.next_states


def adopts_unrecorded_copy_as_authoritative(transition: Transition) -> bool:
    """Return whether the transition replaces the group's content with a copy adopted after a
    restore.
    """
    return transition.event is On.FOUND and transition.role is Role.AUTHORITATIVE


def readable_implies_sealed(transition: Transition, view: View, after: RecordAfter) -> bool:
    """COPY-1: a readable group has its content's manifest hash, which only sealing sets.

    A readable copy belongs to a readable group.
    """
    group = after.group
    readable = group.state in READABLE
    copies = [
        implies(_is_readable(copy_after), readable)
        for _, _, _, copy_after in _list_copies_before_and_after(transition, view, after)
    ]
    if transition.event is On.CREATE:
        return all_of(*copies, not readable)
    manifest = cast(int, group.manifest)
    wanted = (
        view.reported_manifest
        if transition.event is On.SEALED or adopts_unrecorded_copy_as_authoritative(transition)
        else view.manifest
    )
    return all_of(*copies, manifest == wanted, manifest != 0 if readable else True)


def roles_match_group_state(transition: Transition, view: View, after: RecordAfter) -> bool:
    """COPY-2: only a readable group has an authoritative copy or replicas.

    The group's state determines whether the authoritative copy is on a node or in a shared store. A
    copy that the event does not apply to can become authoritative only if it is `Facts.promote`.
    """
    assert isinstance(view, Any)
    state = after.group.state
    copies_after = [
        copy_after for _, _, _, copy_after in _list_copies_before_and_after(transition, view, after)
    ]
    other = after.others[0]
    return all_of(
        *[
            implies(
                _has_role(copy_after, AUTHORITATIVE),
                all_of(
                    state in READABLE,
                    copy_after.store == is_authoritative_copy_in_shared_store(state),
                ),
            )
            for copy_after in copies_after
        ],
        *[
            implies(_has_role(copy_after, REPLICA), state in READABLE)
            for copy_after in copies_after
        ],
        implies(
            _has_role(other, AUTHORITATIVE),
            any_of(other.id == view.authority, other.id == view.promote),
        ),
    )


def copy_changes_are_legal(transition: Transition, view: View, after: RecordAfter) -> bool:
    """COPY-3: a copy keeps its ID, and its role follows `ROLE_CHANGES`. FREEING is final.

    A new copy starts as INCOMING.
    """
    parts = []
    for before, role, _, copy_after in _list_copies_before_and_after(transition, view, after):
        legal = [
            all_of(role == old_role, copy_after.role == new_role)
            for old_role, new_role in ROLE_CHANGES
        ]
        parts += [
            copy_after.id == before.id,
            implies(copy_after.listed, any_of(role == copy_after.role, *legal)),
        ]
    return all_of(
        *parts,
        after.copy.role == INCOMING
        if transition.event in (On.CREATE, On.MOVE, On.REPLICATE)
        else True,
    )


def has_one_owner_per_epoch(transition: Transition, view: View, after: RecordAfter) -> bool:
    """OWN-1: the state, the authoritative copy and its incarnation are fixed within an epoch."""
    parts = [after.group.state is transition.state]
    for before, role, listed, copy_after in _list_copies_before_and_after(transition, view, after):
        was_authority = all_of(listed, role == AUTHORITATIVE)
        parts += [
            was_authority == _has_role(copy_after, AUTHORITATIVE),
            implies(was_authority, before.incarnation == copy_after.incarnation),
        ]
    return implies(after.group.epoch == view.epoch, all_of(*parts))


def versions_are_monotonic(transition: Transition, view: View, after: RecordAfter) -> bool:
    """EPOCH-1: epoch and version never decrease, and every change increases the version.

    The epoch never exceeds the current revision.
    """
    same = transition.event in (On.PIN, On.REF, On.DELETE)
    group = after.group
    return all_of(
        view.epoch <= group.epoch,
        group.epoch <= view.revision,
        group.version >= 1,
        group.version == view.version if same else group.version > view.version,
        group.epoch == view.epoch if same else True,
    )


def move_fields_match_state(transition: Transition, view: View, after: RecordAfter) -> bool:
    """MOVE-1: a record has a target or a source only during a write or a move.

    A group that is being evicted has no incoming copy, and an EVICTED group has no copies. During a
    write, the writer's copy is the only incoming one and is on a node. A group is not declared lost
    while an intact copy exists, or an absent one can return (REPL-2).
    """
    group = after.group
    state = group.state
    target, source = group.target.revision, group.source.revision
    parts = [
        target >= 0 if has_write_or_move_target(state) else target == NONE,
        True if state in MOVING else source == NONE,
    ]
    assert isinstance(view, Any)
    intact = any_of(
        all_of(view.other.role == REPLICA, negate(view.other.absent)),
        can_retiring_copy_become_authoritative(transition.state, view, view.other, view.other.role),
        can_absent_copy_return(transition.state, view, view.other),
    )
    if transition.state in READABLE and transition.event is not On.EVICT:
        parts.append(
            implies(all_of(view.others >= 1, intact), state not in (State.EVICTING, State.EVICTED))
        )
    for _, _, _, copy_after in _list_copies_before_and_after(transition, view, after):
        parts += [
            implies(
                all_of(copy_after.listed, copy_after.id == target),
                all_of(copy_after.role == INCOMING, has_write_or_move_target(state)),
            ),
            implies(
                all_of(copy_after.listed, copy_after.id == source), copy_after.role == AUTHORITATIVE
            ),
        ]
        if state in MOVING:
            parts.append(implies(_has_role(copy_after, AUTHORITATIVE), copy_after.id == source))
        if state is State.WRITING:
            parts.append(
                implies(
                    _has_role(copy_after, INCOMING),
                    all_of(copy_after.id == target, negate(copy_after.store)),
                )
            )
        elif state not in READABLE:
            parts.append(negate(_has_role(copy_after, INCOMING)))
        if state is State.EVICTED:
            parts.append(negate(copy_after.listed))
    return all_of(*parts)


def move_source_is_retained(transition: Transition, view: View, after: RecordAfter) -> bool:
    """MOVE-2: a move's source copy is not freed too early.

    Only an eviction makes an authoritative copy FREEING directly. The source of a completed move
    becomes RETIRING first, and is kept while no other copy is readable. Also, only a complete copy
    on a node can be absent.
    """
    parts = []
    for before, role, listed, copy_after in _list_copies_before_and_after(transition, view, after):
        parts.append(
            implies(
                all_of(copy_after.listed, copy_after.absent),
                all_of(
                    copy_after.role != INCOMING,
                    copy_after.role != FREEING,
                    negate(copy_after.store),
                ),
            )
        )
        parts.append(
            implies(
                all_of(listed, role == AUTHORITATIVE, _has_role(copy_after, FREEING)),
                transition.event is On.EVICT,
            )
        )
        last = all_of(
            listed,
            view.readable == 0,
            can_retiring_copy_become_authoritative(transition.state, view, before, role),
        )
        parts.append(
            implies(all_of(last, _has_role(copy_after, FREEING)), transition.event is On.EVICT)
        )
    return all_of(*parts)


def pinned_copy_is_not_freed(transition: Transition, view: View, after: RecordAfter) -> bool:
    """USE-1: a pinned copy with data is neither freed nor removed, unless it is lost.

    A FREEING copy has no pins.
    """
    parts = []
    for i, (before, role, listed, copy_after) in enumerate(
        _list_copies_before_and_after(transition, view, after)
    ):
        held = all_of(listed, before.pins > 0, role != INCOMING)
        lost = transition.event is On.GONE and i == 0
        parts += [
            implies(held, negate(_has_role(copy_after, FREEING))),
            implies(held, True if lost else copy_after.listed),
            implies(_has_role(copy_after, FREEING), copy_after.pins == 0),
            implies(copy_after.listed, copy_after.pins >= 0),
        ]
    return all_of(*parts)


def are_holds_counted_and_permitted(transition: Transition, view: View, after: RecordAfter) -> bool:
    """HOLD-1: a new pin is counted, and only the writer can hold an incoming copy.

    An EVICTING or EVICTED group has no deferred eviction.
    """
    state = after.group.state
    parts = [implies(after.group.leaving, state not in (State.EVICTING, State.EVICTED))]
    for _, _, _, copy_after in _list_copies_before_and_after(transition, view, after):
        parts.append(
            implies(
                all_of(_has_role(copy_after, INCOMING), copy_after.pins > 0), state is State.WRITING
            )
        )
    if transition.event in (On.PIN, On.CREATE):
        parts.append(all_of(after.copy.listed, after.copy.pins == view.copy.pins + 1))
    return all_of(*parts)


def copies_have_current_content(transition: Transition, view: View, after: RecordAfter) -> bool:
    """BYTES-1: a copy that is or can become readable was reserved by or after the last `Create`.

    Older copies hold different data. `created` changes only on `Create`, or when newer content is
    found.
    """
    group = after.group
    created = (
        view.revision
        if transition.event is On.CREATE
        else view.newest + 1
        if adopts_unrecorded_copy_as_authoritative(transition)
        else view.created
    )
    copies_after = [
        copy_after for _, _, _, copy_after in _list_copies_before_and_after(transition, view, after)
    ]
    return all_of(
        *[
            implies(
                all_of(copy_after.listed, copy_after.role <= REPLICA),
                copy_after.id >= group.created,
            )
            for copy_after in copies_after
        ],
        group.created == created,
        group.created <= group.epoch,
    )


def capacity_is_conserved(transition: Transition, view: View, after: RecordAfter) -> bool:
    """CAP-1: a copy keeps its location and size, and leaves the record only when that is safe.

    The copy that the event applies to is removed only if its data no longer exists, or if its
    deadline passes while it is absent. Any other copy is removed only by an eviction, and only if
    it is absent and unpinned.
    """
    assert isinstance(view, Any)
    parts = [
        all_of(copy_after.slots == before.slots, copy_after.store == before.store)
        for before, _, _, copy_after in _list_copies_before_and_after(transition, view, after)
    ]
    removed = all_of(view.others >= 1, negate(after.others[0].listed))
    parts.append(
        implies(
            removed, all_of(transition.event is On.EVICT, view.other.absent, view.other.pins == 0)
        )
    )
    if is_affected_copy_already_recorded(transition):
        may_be_removed = transition.event is On.GONE or (
            view.gone
            if transition.event is On.ENDED
            else all_of(transition.event is On.DUE, view.copy.absent)
        )
        parts.append(implies(negate(after.copy.listed), may_be_removed))
    return all_of(*parts)


def evicting_group_has_copy(transition: Transition, view: View, after: RecordAfter) -> bool:
    """LIVE-1: an EVICTING group has at least one copy, whose removal will end the eviction."""
    assert isinstance(view, Any)
    if after.group.state is not State.EVICTING:
        return True
    counted = view.stay if transition.event is On.EVICT else view.others
    witness = (
        all_of(counted >= 1, survives_eviction(view.other))
        if transition.event is On.EVICT
        else counted >= 1
    )
    return all_of(
        implies(counted == 0, after.copy.listed),
        implies(witness, any_of(after.copy.listed, after.others[0].listed)),
    )


def has_one_authoritative_copy(transition: Transition, view: View, after: RecordAfter) -> bool:
    """COPY-2: a readable group has exactly one authoritative copy, and any other group has none.

    The exception is a move that continues after losing its source, which has none.
    """
    copies_after = [
        _has_role(copy_after, AUTHORITATIVE) for copy_after in (after.copy, *after.others)
    ]
    state = after.group.state
    wanted = after.group.source.revision >= 0 if state in MOVING else state in READABLE
    return all_of(at_most_one(*copies_after), any_of(*copies_after) == wanted)


def move_source_and_target_exist(transition: Transition, view: View, after: RecordAfter) -> bool:
    """MOVE-1: a move's target and source are in the record, with their proper roles.

    An aborted move restores the previous state, promotes another copy, or declares the group lost.
    """
    assert isinstance(view, Named)
    group = after.group
    state = group.state
    copies_after = (after.copy, *after.others)
    target = any_of(
        *[
            all_of(_has_role(copy_after, INCOMING), copy_after.id == group.target.revision)
            for copy_after in copies_after
        ]
    )
    source = any_of(
        *[
            all_of(_has_role(copy_after, AUTHORITATIVE), copy_after.id == group.source.revision)
            for copy_after in copies_after
        ]
    )
    parts = [
        target if has_write_or_move_target(state) else True,
        implies(group.source.revision >= 0, source),
    ]
    if (
        transition.event is On.ENDED
        and transition.state in MOVING
        and transition.role is not None
        and int(transition.role) == INCOMING
    ):
        original_state = State.LOCAL if transition.state is State.MIGRATING_OUT else State.REMOTE
        lost = view.authority < 0
        source_after, promoted = after.others[:2]
        parts += [
            implies(
                negate(lost),
                all_of(
                    state is original_state,
                    _has_role(source_after, AUTHORITATIVE),
                    source_after.absent == view.authority_copy.absent,
                ),
            ),
            implies(
                all_of(lost, view.promote >= 0),
                all_of(state in (State.LOCAL, State.REMOTE), _has_role(promoted, AUTHORITATIVE)),
            ),
            implies(all_of(lost, view.promote < 0), state in (State.EVICTING, State.EVICTED)),
            group.epoch > view.epoch,
        ]
    return all_of(*parts)


def last_readable_copy_is_kept(transition: Transition, view: View, after: RecordAfter) -> bool:
    """HOLD-1: while a group has a ref, only a loss can remove its last readable copy."""
    assert isinstance(view, Named)
    if transition.event in (On.GONE, On.LAPSE):
        return True
    exists = do_copies_with_special_roles_exist(transition, view)
    was_readable = [
        all_of(exists[0], negate(view.authority_copy.absent)),
        all_of(exists[1], negate(view.spare)),
    ]
    if is_affected_copy_already_recorded(transition):
        was_readable.append(
            is_readable_copy(role_before_transition(transition, view.copy), view.copy.absent)
        )
    return implies(
        all_of(view.refs > 0, any_of(*was_readable)),
        any_of(*[_is_readable(copy_after) for copy_after in (after.copy, *after.others)]),
    )


UNIVERSAL: Final[dict[str, Property]] = {
    "TABLE": ends_in_declared_state,
    "OWN-1": has_one_owner_per_epoch,
    "EPOCH-1": versions_are_monotonic,
    "COPY-1": readable_implies_sealed,
    "COPY-2": roles_match_group_state,
    "COPY-3": copy_changes_are_legal,
    "BYTES-1": copies_have_current_content,
    "USE-1": pinned_copy_is_not_freed,
    "HOLD-1": are_holds_counted_and_permitted,
    "MOVE-1": move_fields_match_state,
    "MOVE-2": move_source_is_retained,
    "CAP-1": capacity_is_conserved,
    "LIVE-1": evicting_group_has_copy,
}
"""By invariant ID, the properties that must hold for every copy."""

EXISTENTIAL: Final[dict[str, Property]] = {
    "COPY-2": has_one_authoritative_copy,
    "MOVE-1": move_source_and_target_exist,
    "HOLD-1": last_readable_copy_is_kept,
}
"""By invariant ID, the properties that require a certain copy to exist."""


INVARIANT_IDS: Final = tuple(UNIVERSAL)
"""All invariant IDs, in the order of `UNIVERSAL`. They include those of `EXISTENTIAL`."""

SELECTED_IDS: list[str] = []
"""The invariant IDs to check, or empty for all.

If a proof fails, it is rerun for one ID at a time, to identify the failing invariant.
"""


def invariant_holds(invariant: str, transition: Transition, view: View, after: RecordAfter) -> bool:
    """Return whether one invariant holds after a transition.

    Return True if the invariant has no property for this kind of view.
    """
    predicate = (UNIVERSAL if isinstance(view, Any) else EXISTENTIAL).get(invariant)
    return True if predicate is None else predicate(transition, view, after)


def postcondition(transition: Transition, view: View, after: RecordAfter) -> bool:
    """Return whether all selected invariants hold. This is the postcondition of every proof."""
    return all_of(
        *[
            invariant_holds(invariant, transition, view, after)
            for invariant in SELECTED_IDS or INVARIANT_IDS
        ]
    )
