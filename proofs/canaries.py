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


def sealed_without_hash(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Seal a write without recording its manifest hash."""
    after, new_copy = transitions.seal_write(group, copy, facts)
    after.manifest = b""
    return after, new_copy


def ended_in_local(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Make a group LOCAL after its write was aborted."""
    after, new_copy = transitions.abort_write(group, copy, facts)
    after.state = State.LOCAL
    return after, new_copy


def created_in_place(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Recreate a group without updating `created`, so that old copies count as current."""
    after, new_copy = transitions.start_write(group, copy, facts)
    after.created = group.created
    return after, new_copy


def created_without_version(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Create a group without incrementing its version."""
    after, new_copy = transitions.start_write(group, copy, facts)
    after.version = group.version
    return after, new_copy


def moved_without_target(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Start a move without recording its target."""
    after, new_copy = transitions.start_move(group, copy, facts)
    after.target = NO_COPY
    return after, new_copy


def committed_in_old_epoch(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Commit a move without starting a new epoch."""
    after, new_copy = transitions.transfer_ownership(group, copy, facts)
    after.epoch = group.epoch
    return after, new_copy


def aborted_away_from_home(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Abort a move out of a shared store into the state LOCAL instead of REMOTE."""
    after, new_copy = transitions.abort_move(group, copy, facts)
    if after.state is State.REMOTE:
        after.state = State.LOCAL
    return after, new_copy


def aborted_in_silence(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Abort a move into the state LOCAL although its source was lost, which hides the loss."""
    after, new_copy = transitions.abort_move(group, copy, facts)
    if facts.authority == NO_COPY:
        after.state = State.LOCAL
    return after, new_copy


def lost_with_its_source(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Continue a move with a record that still names the lost source."""
    after, new_copy = transitions.remove_authoritative_copy(group, copy, facts)
    after.source = group.source
    return after, new_copy


def lost_and_still_leaving(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Keep a deferred eviction pending after the group was lost."""
    after, new_copy = transitions.remove_authoritative_copy(group, copy, facts)
    after.leaving = group.leaving
    return after, new_copy


def back_in_old_epoch(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Let a returning authoritative copy keep its old epoch."""
    after, new_copy = transitions.mark_present(group, copy, facts)
    after.epoch = group.epoch
    return after, new_copy


def back_and_smaller(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Set a returning copy's size to zero slots."""
    after, new_copy = transitions.mark_present(group, copy, facts)
    if new_copy is not None:
        new_copy.slots = 0
    return after, new_copy


def two_authorities(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Make a new replica authoritative in addition to the current authoritative copy."""
    return transitions.with_new_version(group), transitions.with_role(copy, Role.AUTHORITATIVE)


def freed_while_absent(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Start freeing a retiring copy even if its node is unreachable."""
    return transitions.with_new_version(group), transitions.with_role(copy, Role.FREEING)


def never_over(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Stay in EVICTING after the last copy is gone."""
    return transitions.with_new_version(group), None


def over_too_early(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Enter EVICTED although other copies remain."""
    return transitions.with_new_epoch(group, facts, State.EVICTED, reason=group.reason), None


def dropped_at_once(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Start freeing a dropped replica immediately, even if it is pinned."""
    return transitions.with_new_version(group), transitions.with_role(copy, Role.FREEING)


def goes_back(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Turn a returning RETIRING copy into a replica."""
    return transitions.with_new_version(group), transitions.with_role(copy, Role.REPLICA)


def deleted_with_a_trace(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Move a deleted record back to EVICTING, although it has no copies."""
    return transitions.with_new_epoch(group, facts, State.EVICTING, reason=facts.reason), copy


def frees_what_is_held(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    """Start freeing the copies of an evicted group even if they are pinned."""
    return None if other.absent and not held else transitions.with_role(other, Role.FREEING)


def drops_what_is_there(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    """Remove an evicted group's unpinned copies from the record without freeing their data."""
    return transitions.with_role(other, Role.RETIRING, facts.now) if held else None


def promotes_all(group: Group, copy: Copy, other: Copy, held: bool, facts: Facts) -> Copy | None:
    """Promote every replica to authoritative instead of only one."""
    return (
        transitions.with_role(other, Role.AUTHORITATIVE)
        if other.role is Role.REPLICA and facts.promote != NO_COPY
        else other
    )


def _omit_precondition(name: str, check: str, breaks: str, view: str = "Any") -> Canary:
    transition = BY_NAME[name]
    assert any(each.name == check for each in transition.checks), (name, check)
    kept = tuple(each for each in transition.checks if each.name != check)
    return Canary(f"without_{check}", evolve(transition, checks=kept), breaks, view)


def _replace_transition_body(
    name: str, body: TransitionBody, breaks: str, view: str = "Any"
) -> Canary:
    return Canary(body.__name__, evolve(BY_NAME[name], body=body), breaks, view)


def _replace_other_copy_update(
    name: str, others_rule: OtherCopyUpdate | None, breaks: str, view: str = "Any"
) -> Canary:
    canary_name = "nobody_else_changes" if others_rule is None else others_rule.__name__
    return Canary(canary_name, evolve(BY_NAME[name], others=others_rule), breaks, view)


CANARIES: Final[tuple[Canary, ...]] = (
    _replace_transition_body("WRITING/SEALED/INCOMING", sealed_without_hash, "COPY-1"),
    _replace_transition_body("WRITING/ENDED/INCOMING", ended_in_local, "TABLE"),
    _omit_precondition("WRITING/DUE/RETIRING", "no_pins_on_it", "USE-1"),
    _replace_transition_body("LOCAL/MOVE/INCOMING", moved_without_target, "MOVE-1"),
    _omit_precondition("LOCAL/PIN", "copy_is_readable", "USE-1"),
    _omit_precondition("LOCAL/EVICT", "unreferenced", "HOLD-1", "Named"),
    _replace_other_copy_update("LOCAL/EVICT", frees_what_is_held, "USE-1"),
    _omit_precondition("LOCAL/ADOPT", "can_take_over", "COPY-3"),
    _omit_precondition("LOCAL/DROP_REPLICA", "is_replica", "COPY-2", "Named"),
    _omit_precondition("LOCAL/DROP_REPLICA", "not_last_readable", "HOLD-1", "Named"),
    _replace_other_copy_update("LOCAL/GONE/AUTHORITATIVE", None, "COPY-2", "Named"),
    _omit_precondition("LOCAL/DUE/RETIRING", "not_the_last", "MOVE-2"),
    _replace_transition_body("LOCAL/GONE/AUTHORITATIVE", lost_and_still_leaving, "HOLD-1"),
    _replace_transition_body("LOCAL/COPY_DONE/REPLICA", two_authorities, "COPY-2", "Named"),
    _replace_transition_body("REMOTE/ENDED/REPLICA", transitions.mark_absent, "MOVE-2"),
    _replace_transition_body("LOCAL/RETURN/AUTHORITATIVE", back_in_old_epoch, "OWN-1"),
    _replace_transition_body("LOCAL/RETURN/REPLICA", back_and_smaller, "CAP-1"),
    _omit_precondition("LOCAL/CREATE", "nothing_readable", "HOLD-1", "Named"),
    _omit_precondition("LOCAL/FOUND/AUTHORITATIVE", "is_newest", "BYTES-1"),
    _replace_other_copy_update("REMOTE/ADOPT", None, "COPY-2", "Named"),
    _replace_transition_body("REMOTE/DUE/RETIRING", freed_while_absent, "MOVE-2"),
    _replace_transition_body("MIGRATING_OUT/DROP_REPLICA", dropped_at_once, "USE-1"),
    _replace_other_copy_update("MIGRATING_OUT/EVICT", drops_what_is_there, "CAP-1"),
    _replace_transition_body("MIGRATING_OUT/COPY_DONE/INCOMING", committed_in_old_epoch, "OWN-1"),
    _replace_other_copy_update("MIGRATING_OUT/COPY_DONE/INCOMING", None, "COPY-2", "Named"),
    _replace_transition_body("MIGRATING_OUT/ENDED/INCOMING", aborted_in_silence, "COPY-2", "Named"),
    _replace_transition_body(
        "MIGRATING_OUT/GONE/AUTHORITATIVE", lost_with_its_source, "MOVE-1", "Named"
    ),
    _replace_transition_body("MIGRATING_OUT/CREATE", created_in_place, "BYTES-1"),
    _replace_other_copy_update("MIGRATING_OUT/CREATE", None, "BYTES-1"),
    _replace_transition_body("MIGRATING_IN/DROP_REPLICA", dropped_at_once, "USE-1"),
    _replace_transition_body("MIGRATING_IN/ENDED/INCOMING", aborted_away_from_home, "COPY-2"),
    _replace_other_copy_update("MIGRATING_IN/GONE/AUTHORITATIVE", promotes_all, "COPY-2"),
    _replace_transition_body("EVICTING/GONE/FREEING", never_over, "LIVE-1"),
    _replace_transition_body("EVICTING/GONE/RETIRING", over_too_early, "MOVE-1"),
    _replace_transition_body("EVICTING/RETURN/RETIRING", goes_back, "COPY-3"),
    _replace_transition_body("EVICTED/CREATE", created_without_version, "EPOCH-1"),
    _replace_transition_body("EVICTED/DELETE", deleted_with_a_trace, "LIVE-1"),
)
