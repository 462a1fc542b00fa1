"""Deliberately faulty transitions ("canaries"), which the prover must reject.

A proof that also passes for a wrong transition is vacuous. Each faulty transition names the
invariant that it violates. Together they violate every invariant, and omit each precondition that a
proof needs. Each is checked against its own invariant only, which confirms that the intended
property detects it.
"""

from __future__ import annotations

from typing import Final

from attrs import define, evolve

from pinfold.core.directory.records import transitions
from pinfold.core.directory.records.table import (
    TRANSITIONS,
    OtherCopyUpdate,
    Transition,
    TransitionBody,
)
from pinfold.core.directory.records.transitions import Facts
from pinfold.core.directory.state import Copy, Group
from pinfold.core.ids import NO_COPY, Role, State

BY_NAME: Final = {transition.name: transition for transition in TRANSITIONS}


@define(frozen=True)
class Canary:
    """A deliberately faulty transition, which the prover must reject.

    `breaks` is the ID of the invariant that it violates, and `view` is the class in `view.py` that
    exposes the violation ("Any" or "Named").
    """

    name: str
    transition: Transition
    breaks: str
    view: str


def seal_without_manifest_hash(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Seal a write without recording its manifest hash."""
    after, new_copy = transitions.commit_verified_write(group, copy, facts)
    after.manifest = b""
    return after, new_copy


def mark_group_local_after_aborted_write(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Make a group LOCAL after its write was aborted."""
    after, new_copy = transitions.abort_write(group, copy, facts)
    after.state = State.LOCAL
    return after, new_copy


def recreate_group_keeping_creation_revision(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Recreate a group without updating `created`, so that old copies count as current."""
    after, new_copy = transitions.start_write(group, copy, facts)
    after.created = group.created
    return after, new_copy


def create_group_without_new_version(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Create a group without incrementing its version."""
    after, new_copy = transitions.start_write(group, copy, facts)
    after.version = group.version
    return after, new_copy


def start_move_without_target(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Start a move without recording its target."""
    after, new_copy = transitions.start_move(group, copy, facts)
    after.target = NO_COPY
    return after, new_copy


def commit_move_without_new_epoch(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Commit a move without starting a new epoch."""
    after, new_copy = transitions.transfer_ownership(group, copy, facts)
    after.epoch = group.epoch
    return after, new_copy


def mark_remote_group_local_on_move_abort(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Abort a move out of a shared store into the state LOCAL instead of REMOTE."""
    after, new_copy = transitions.abort_move(group, copy, facts)
    if after.state is State.REMOTE:
        after.state = State.LOCAL
    return after, new_copy


def abort_move_hiding_lost_source(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Abort a move into the state LOCAL although its source was lost, which hides the loss."""
    after, new_copy = transitions.abort_move(group, copy, facts)
    if facts.authority == NO_COPY:
        after.state = State.LOCAL
    return after, new_copy


def keep_lost_move_source_in_record(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Continue a move with a record that still names the lost source."""
    after, new_copy = transitions.remove_authoritative_copy(group, copy, facts)
    after.source = group.source
    return after, new_copy


def keep_eviction_pending_after_group_loss(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Keep a deferred eviction pending after the group was lost."""
    after, new_copy = transitions.remove_authoritative_copy(group, copy, facts)
    after.leaving = group.leaving
    return after, new_copy


def keep_old_epoch_when_copy_returns(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Let a returning authoritative copy keep its old epoch."""
    after, new_copy = transitions.mark_present(group, copy, facts)
    after.epoch = group.epoch
    return after, new_copy


def set_returning_copy_size_to_zero(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Set a returning copy's size to zero slots."""
    after, new_copy = transitions.mark_present(group, copy, facts)
    if new_copy is not None:
        new_copy.slots = 0
    return after, new_copy


def add_second_authoritative_copy(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Make a new replica authoritative in addition to the current authoritative copy."""
    return transitions.with_new_version(group), transitions.with_role(copy, Role.AUTHORITATIVE)


def free_copy_on_unreachable_node(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Start freeing a retiring copy even if its node is unreachable."""
    return transitions.with_new_version(group), transitions.with_role(copy, Role.FREEING)


def stay_evicting_after_last_copy_is_gone(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Stay in EVICTING after the last copy is gone."""
    return transitions.with_new_version(group), None


def finish_eviction_while_copies_remain(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Enter EVICTED although other copies remain."""
    return transitions.with_new_epoch(group, facts, State.EVICTED, reason=group.reason), None


def free_dropped_replica_even_if_pinned(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Start freeing a dropped replica immediately, even if it is pinned."""
    return transitions.with_new_version(group), transitions.with_role(copy, Role.FREEING)


def turn_retiring_copy_into_replica(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Turn a returning RETIRING copy into a replica."""
    return transitions.with_new_version(group), transitions.with_role(copy, Role.REPLICA)


def mark_group_evicting_instead_of_deleting(
    group: Group, copy: Copy, facts: Facts
) -> tuple[Group, Copy | None]:
    """Move a deleted record back to EVICTING, although it has no copies."""
    return transitions.with_new_epoch(group, facts, State.EVICTING, reason=facts.reason), copy


def free_pinned_copies_on_eviction(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    """Start freeing the copies of an evicted group even if they are pinned."""
    return None if other.absent and not held else transitions.with_role(other, Role.FREEING)


def forget_copies_without_freeing_data(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    """Remove an evicted group's unpinned copies from the record without freeing their data."""
    return transitions.with_role(other, Role.RETIRING, facts.now) if held else None


def promote_every_replica(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    """Promote every replica to authoritative instead of only one."""
    return (
        transitions.with_role(other, Role.AUTHORITATIVE)
        if other.role is Role.REPLICA and facts.promote != NO_COPY
        else other
    )


def _make_mutant_without_precondition(
    transition_name: str, precondition_name: str, breaks: str, view: str = "Any"
) -> Canary:
    transition = BY_NAME[transition_name]
    assert any(each.name == precondition_name for each in transition.checks), (
        transition_name,
        precondition_name,
    )
    kept = tuple(each for each in transition.checks if each.name != precondition_name)
    return Canary(f"without_{precondition_name}", evolve(transition, checks=kept), breaks, view)


def _make_mutant_with_transition_body(
    transition_name: str, body: TransitionBody, breaks: str, view: str = "Any"
) -> Canary:
    return Canary(body.__name__, evolve(BY_NAME[transition_name], body=body), breaks, view)


def _make_mutant_that_mishandles_other_copies(
    transition_name: str, faulty_update: OtherCopyUpdate | None, breaks: str, view: str = "Any"
) -> Canary:
    canary_name = "nobody_else_changes" if faulty_update is None else faulty_update.__name__
    return Canary(canary_name, evolve(BY_NAME[transition_name], others=faulty_update), breaks, view)


CANARIES: Final[tuple[Canary, ...]] = (
    _make_mutant_with_transition_body(
        "WRITING/SEALED/INCOMING", seal_without_manifest_hash, "COPY-1"
    ),
    _make_mutant_with_transition_body(
        "WRITING/ENDED/INCOMING", mark_group_local_after_aborted_write, "TABLE"
    ),
    _make_mutant_without_precondition("WRITING/DUE/RETIRING", "no_pins_on_it", "USE-1"),
    _make_mutant_with_transition_body("LOCAL/MOVE/INCOMING", start_move_without_target, "MOVE-1"),
    _make_mutant_without_precondition("LOCAL/PIN", "copy_is_readable", "USE-1"),
    _make_mutant_without_precondition("LOCAL/EVICT", "unreferenced", "HOLD-1", "Named"),
    _make_mutant_that_mishandles_other_copies(
        "LOCAL/EVICT", free_pinned_copies_on_eviction, "USE-1"
    ),
    _make_mutant_without_precondition("LOCAL/ADOPT", "can_take_over", "COPY-3"),
    _make_mutant_without_precondition("LOCAL/DROP_REPLICA", "is_replica", "COPY-2", "Named"),
    _make_mutant_without_precondition("LOCAL/DROP_REPLICA", "not_last_readable", "HOLD-1", "Named"),
    _make_mutant_that_mishandles_other_copies("LOCAL/GONE/AUTHORITATIVE", None, "COPY-2", "Named"),
    _make_mutant_without_precondition("LOCAL/DUE/RETIRING", "not_the_last", "MOVE-2"),
    _make_mutant_with_transition_body(
        "LOCAL/GONE/AUTHORITATIVE", keep_eviction_pending_after_group_loss, "HOLD-1"
    ),
    _make_mutant_with_transition_body(
        "LOCAL/COPY_DONE/REPLICA", add_second_authoritative_copy, "COPY-2", "Named"
    ),
    _make_mutant_with_transition_body("REMOTE/ENDED/REPLICA", transitions.mark_absent, "MOVE-2"),
    _make_mutant_with_transition_body(
        "LOCAL/RETURN/AUTHORITATIVE", keep_old_epoch_when_copy_returns, "OWN-1"
    ),
    _make_mutant_with_transition_body(
        "LOCAL/RETURN/REPLICA", set_returning_copy_size_to_zero, "CAP-1"
    ),
    _make_mutant_without_precondition("LOCAL/CREATE", "nothing_readable", "HOLD-1", "Named"),
    _make_mutant_without_precondition("LOCAL/FOUND/AUTHORITATIVE", "is_newest", "BYTES-1"),
    _make_mutant_that_mishandles_other_copies("REMOTE/ADOPT", None, "COPY-2", "Named"),
    _make_mutant_with_transition_body(
        "REMOTE/DUE/RETIRING", free_copy_on_unreachable_node, "MOVE-2"
    ),
    _make_mutant_with_transition_body(
        "MIGRATING_OUT/DROP_REPLICA", free_dropped_replica_even_if_pinned, "USE-1"
    ),
    _make_mutant_that_mishandles_other_copies(
        "MIGRATING_OUT/EVICT", forget_copies_without_freeing_data, "CAP-1"
    ),
    _make_mutant_with_transition_body(
        "MIGRATING_OUT/COPY_DONE/INCOMING", commit_move_without_new_epoch, "OWN-1"
    ),
    _make_mutant_that_mishandles_other_copies(
        "MIGRATING_OUT/COPY_DONE/INCOMING", None, "COPY-2", "Named"
    ),
    _make_mutant_with_transition_body(
        "MIGRATING_OUT/ENDED/INCOMING", abort_move_hiding_lost_source, "COPY-2", "Named"
    ),
    _make_mutant_with_transition_body(
        "MIGRATING_OUT/GONE/AUTHORITATIVE", keep_lost_move_source_in_record, "MOVE-1", "Named"
    ),
    _make_mutant_with_transition_body(
        "MIGRATING_OUT/CREATE", recreate_group_keeping_creation_revision, "BYTES-1"
    ),
    _make_mutant_that_mishandles_other_copies("MIGRATING_OUT/CREATE", None, "BYTES-1"),
    _make_mutant_with_transition_body(
        "MIGRATING_IN/DROP_REPLICA", free_dropped_replica_even_if_pinned, "USE-1"
    ),
    _make_mutant_with_transition_body(
        "MIGRATING_IN/ENDED/INCOMING", mark_remote_group_local_on_move_abort, "COPY-2"
    ),
    _make_mutant_that_mishandles_other_copies(
        "MIGRATING_IN/GONE/AUTHORITATIVE", promote_every_replica, "COPY-2"
    ),
    _make_mutant_with_transition_body(
        "EVICTING/GONE/FREEING", stay_evicting_after_last_copy_is_gone, "LIVE-1"
    ),
    _make_mutant_with_transition_body(
        "EVICTING/GONE/RETIRING", finish_eviction_while_copies_remain, "MOVE-1"
    ),
    _make_mutant_with_transition_body(
        "EVICTING/RETURN/RETIRING", turn_retiring_copy_into_replica, "COPY-3"
    ),
    _make_mutant_with_transition_body(
        "EVICTED/CREATE", create_group_without_new_version, "EPOCH-1"
    ),
    _make_mutant_with_transition_body(
        "EVICTED/DELETE", mark_group_evicting_instead_of_deleting, "LIVE-1"
    ),
)
