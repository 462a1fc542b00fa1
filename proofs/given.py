"""The precondition of every proof: what may be assumed about a group's record before a transition.

There are three kinds of assumptions: the invariants hold, the `Facts` agree with the list of
copies, and the callers of `ledger.try_transition` have ensured certain conditions
(`meets_try_transition_preconditions`). The first two must be true of every record that the
invariants allow. `tests/verify/test_proofs_view.py` checks this against real lists of copies.
"""

from __future__ import annotations

from pinfold.core.directory.records.table import READABLE, On, Transition
from pinfold.core.ids import State
from proofs.logic import all_of, any_of, implies, negate
from proofs.view import (
    AUTHORITATIVE,
    FREEING,
    INCOMING,
    NONE,
    REPLICA,
    RETIRING,
    Any,
    BaseView,
    CopyBefore,
    Named,
    View,
    do_copies_with_special_roles_exist,
    has_write_or_move_target,
    is_affected_copy_already_recorded,
    is_moving,
    role_before_transition,
)


def is_authoritative_copy_in_shared_store(state: State) -> bool:
    """Return whether, in this state, the authoritative copy is in a shared store."""
    return state in (State.REMOTE, State.MIGRATING_IN)


def is_readable_copy(role: int, absent: bool) -> bool:
    return all_of(any_of(role == AUTHORITATIVE, role == REPLICA), negate(absent))


def can_retiring_copy_become_authoritative(
    state: State, view: BaseView, copy: CopyBefore, role: int
) -> bool:
    """Return whether a copy is RETIRING and could still be promoted to authoritative."""
    return all_of(role == RETIRING, negate(copy.absent), copy.id >= view.created, state in READABLE)


def can_absent_copy_return(state: State, view: BaseView, copy: CopyBefore) -> bool:
    """Return whether a copy is absent, and could be promoted if its node returned."""
    return all_of(
        any_of(copy.role == REPLICA, copy.role == RETIRING),
        copy.absent,
        copy.id >= view.created,
        state in READABLE,
    )


def survives_eviction(copy: CopyBefore) -> bool:
    """Return whether a copy stays in the record after an eviction."""
    return any_of(negate(copy.absent), copy.pins > 0)


def precondition(transition: Transition, view: View) -> bool:
    """Return whether a view satisfies everything that a proof assumes before a transition.

    The transition's own preconditions are not included.
    """
    common = all_of(
        is_group_valid(transition.state, view),
        meets_try_transition_preconditions(transition, view),
        are_copy_counts_and_ids_consistent(transition, view),
    )
    if is_affected_copy_already_recorded(transition):
        common = all_of(
            common,
            is_copy_valid(
                transition.state, view, view.copy, role_before_transition(transition, view.copy)
            ),
        )
    if isinstance(view, Any):
        return all_of(common, implies(view.others >= 1, is_unaffected_copy_valid(transition, view)))
    return all_of(common, are_copies_with_special_roles_valid(transition, view))


def is_group_valid(state: State, view: BaseView) -> bool:
    """Return whether the group's own fields satisfy the invariants.

    During a move, the source copy is the authoritative copy. If it was lost, the group has neither.
    """
    move = is_moving(state)
    return all_of(
        view.epoch >= 0,
        view.epoch < view.revision,
        view.version >= (0 if state is State.EVICTED else 1),
        view.created >= 0,
        view.created <= view.epoch,
        view.target >= 0 if has_write_or_move_target(state) else view.target == NONE,
        view.source == (view.authority if move else NONE),
        view.authority >= NONE
        if move
        else view.authority >= 0
        if state in READABLE
        else view.authority == NONE,
        view.manifest != 0 if state in READABLE else True,
        negate(view.leaving) if state in (State.EVICTING, State.EVICTED) else True,
        view.others == 0 if state is State.EVICTED else view.others >= 0,
    )


def is_copy_valid(state: State, view: BaseView, copy: CopyBefore, role: int) -> bool:
    """Return whether a recorded copy satisfies the per-copy invariants and agrees with `Facts`."""
    incoming = role == INCOMING
    authority = role == AUTHORITATIVE
    parts = [
        copy.id >= 0,
        copy.id < view.revision,
        copy.pins >= 0,
        implies(role == FREEING, copy.pins == 0),
        implies(copy.absent, all_of(role != INCOMING, role != FREEING, negate(copy.store))),
        implies(role <= REPLICA, copy.id >= view.created),
    ]
    if state in READABLE:
        parts += [
            authority == (copy.id == view.authority),
            implies(
                authority,
                all_of(
                    copy.absent == view.authority_absent,
                    copy.store == is_authoritative_copy_in_shared_store(state),
                ),
            ),
            implies(incoming, copy.pins == 0),
            implies(copy.id == view.target, incoming) if is_moving(state) else True,
        ]
    elif state is State.WRITING:
        parts += [
            incoming == (copy.id == view.target),
            implies(incoming, negate(copy.store)),
            role != AUTHORITATIVE,
            role != REPLICA,
        ]
    else:
        parts += [role >= RETIRING]
    return all_of(*parts)


def are_copy_counts_and_ids_consistent(transition: Transition, view: BaseView) -> bool:
    """Return whether the counts and IDs that summarize a group's copies agree with each other.

    These conditions are true for any list of copies.
    """
    listed = is_affected_copy_already_recorded(transition)
    copy_readable = (
        is_readable_copy(role_before_transition(transition, view.copy), view.copy.absent)
        if listed
        else False
    )
    authority, promote, target = do_copies_with_special_roles_exist(transition, view)
    authority_readable = all_of(authority, negate(view.authority_absent))
    known_readable = copy_readable + authority_readable
    unnamed = view.others - authority - target
    return all_of(
        view.stay >= 0,
        view.stay <= view.others,
        view.refs >= 0,
        view.now >= 0,
        view.others >= authority + promote + target,
        implies(view.authority == NONE, negate(view.authority_absent)),
        view.authority < view.revision,
        view.target < view.revision,
        implies(
            negate(promote),
            all_of(view.promote == NONE, negate(view.promote_store), negate(view.spare)),
        ),
        implies(view.promote_absent, view.spare),
        implies(any_of(negate(promote), view.spare), view.readable == known_readable),
        implies(
            promote,
            all_of(
                view.promote < view.revision,
                view.promote >= view.created,
                view.promote != view.authority,
                view.promote != view.target,
                view.promote != view.copy.id if listed else True,
                implies(
                    negate(view.spare),
                    all_of(
                        view.readable > known_readable, view.readable <= known_readable + unnamed
                    ),
                ),
            ),
        ),
        True if transition.state in READABLE else view.promote == NONE,
        view.readable_pins >= 0,
        implies(copy_readable, view.readable_pins >= view.copy.pins),
        implies(
            view.readable == copy_readable, view.readable_pins == view.copy.pins * copy_readable
        ),
        any_of(listed, view.others >= 1) if transition.state is State.EVICTING else True,
    )


def is_unaffected_copy_valid(transition: Transition, view: Any) -> bool:
    """Return whether `view.other` satisfies the invariants and agrees with `Facts`.

    That copy stands for any copy of the group other than the one that the event applies to.
    """
    other = view.other
    listed = is_affected_copy_already_recorded(transition)
    authority, promote, target = do_copies_with_special_roles_exist(transition, view)
    copy_readable = (
        is_readable_copy(role_before_transition(transition, view.copy), view.copy.absent)
        if listed
        else False
    )
    other_readable = is_readable_copy(other.role, other.absent)
    replica = all_of(other.role == REPLICA, negate(other.absent))
    spare = can_retiring_copy_become_authoritative(transition.state, view, other, other.role)
    away = can_absent_copy_return(transition.state, view, other)
    distinct_authority = all_of(authority, other.id != view.authority)
    distinct_promote = all_of(promote, other.id != view.promote)
    distinct_target = all_of(target, other.id != view.target)
    return all_of(
        other.role >= INCOMING,
        other.role <= FREEING,
        other.id != view.copy.id if listed or transition.event is On.FOUND else True,
        any_of(other.role == FREEING, view.newest >= other.id)
        if transition.event is On.FOUND
        else True,
        is_copy_valid(transition.state, view, other, other.role),
        implies(replica, all_of(view.promote >= 0, negate(view.spare), view.promote <= other.id)),
        implies(all_of(away, negate(target)), view.promote >= 0),
        implies(
            spare,
            all_of(
                view.promote >= 0,
                negate(view.promote_absent),
                implies(view.spare, view.promote <= other.id),
            ),
        ),
        implies(
            other.id == view.promote,
            all_of(
                implies(negate(view.spare), replica),
                implies(all_of(view.spare, negate(view.promote_absent)), spare),
                implies(view.promote_absent, away),
                other.store == view.promote_store,
            ),
        ),
        view.others >= 1 + distinct_authority + distinct_promote + distinct_target,
        view.readable
        >= copy_readable
        + other_readable
        + all_of(distinct_authority, negate(view.authority_absent))
        + all_of(distinct_promote, negate(view.spare)),
        implies(other_readable, view.readable_pins >= other.pins + view.copy.pins * copy_readable),
        implies(survives_eviction(other), view.stay >= 1),
        implies(negate(survives_eviction(other)), view.stay < view.others),
    )


def are_copies_with_special_roles_valid(transition: Transition, view: Named) -> bool:
    """Return whether the authoritative copy, the copy to promote and the target are valid.

    The copy that the event applies to is checked separately.
    """
    authority, promote, target = do_copies_with_special_roles_exist(transition, view)
    state = transition.state
    return all_of(
        implies(
            authority,
            all_of(
                view.authority_copy.id == view.authority,
                is_copy_valid(state, view, view.authority_copy, AUTHORITATIVE),
            ),
        ),
        implies(
            promote,
            all_of(
                view.promote_copy.id == view.promote,
                view.promote_copy.absent == view.promote_absent,
                implies(
                    view.promote_absent, can_absent_copy_return(state, view, view.promote_copy)
                ),
                view.promote_copy.store == view.promote_store,
                implies(negate(view.spare), view.promote_copy.role == REPLICA),
                implies(
                    all_of(view.spare, negate(view.promote_absent)),
                    can_retiring_copy_become_authoritative(
                        state, view, view.promote_copy, view.promote_copy.role
                    ),
                ),
                is_copy_valid(state, view, view.promote_copy, view.promote_copy.role),
            ),
        ),
        implies(
            target,
            all_of(
                view.target_copy.id == view.target,
                is_copy_valid(state, view, view.target_copy, INCOMING),
            ),
        ),
    )


def meets_try_transition_preconditions(transition: Transition, view: BaseView) -> bool:
    """Return the conditions that callers of `ledger.try_transition` ensure before each event."""
    event = transition.event
    copy = view.copy
    role = role_before_transition(transition, copy)
    parts = [view.now >= 0, role >= INCOMING, role <= FREEING]
    if event in (On.CREATE, On.MOVE, On.REPLICATE):
        parts += [copy.id == view.revision, negate(copy.absent), copy.pins == 0]
    if event is On.CREATE:
        parts.append(negate(copy.store))  # a client always writes to a node
    if event is On.SEALED:
        # `reconcile.py` refuses a seal without a manifest hash.
        parts.append(view.reported_manifest != 0)
    if event in (On.COPY_DONE, On.ENDED):
        parts.append(copy.role == INCOMING)
        # An incoming copy that is no move's target uses the transitions of a REPLICA.
        parts.append(
            copy.id == view.target
            if transition.role is not None and int(transition.role) == INCOMING
            else copy.id != view.target
        )
    if event is On.FOUND:
        parts += [
            copy.id >= 0,
            copy.id < view.revision,
            negate(copy.absent),
            copy.pins == 0,
            view.reported_manifest != 0,
            view.newest >= 0,
        ]
        parts += [
            all_of(view.newest >= copy_id, copy.id != copy_id)
            for copy_id in (view.authority, view.promote, view.target)
        ]
    if event is On.GONE:
        parts.append(view.gone)
    if event is On.LAPSE:
        # Lease expiry affects only present copies on nodes.
        parts += [negate(copy.absent), negate(copy.store)]
    if event is On.DELETE:
        parts.append(view.version >= 1)  # a record with version 0 is never stored
    return all_of(*parts)
