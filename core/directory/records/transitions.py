"""The preconditions and bodies of the transitions, as pure functions with fixed signatures.

- A precondition, `(group, copy, facts) -> bool`, returns whether the event is allowed.
- A body, `(group, copy, facts) -> (group, copy)`, returns the new group and the new affected copy.
- An `others` function, `(group, copy, other, held, facts) -> other`, returns the new value of one
  other copy. `held` is True if that copy has live pins.

Returning None for a copy removes it from the record. The arguments are the fixed-size part of the
record, the affected copy (`NULL_COPY` if there is none), and the `Facts` that `ledger.py` derived
from the record's lists. Only the ledger iterates. No function here sees a list, so each can be
proved for any number of copies.

A body copies a record and sets only the fields that it changes, so that all others survive,
including those that this release does not know.
"""

from __future__ import annotations

from typing import Final

from attrs import define

from pinfold.core.directory.state import Copy, Group
from pinfold.core.evolve import copy_record, evolve
from pinfold.core.ids import (
    AUTHORITATIVE,
    EVICTED,
    EVICTING,
    FREEING,
    INCOMING,
    LOCAL,
    MIGRATING_IN,
    MIGRATING_OUT,
    NO_COPY,
    REMOTE,
    REPLICA,
    RETIRING,
    WRITING,
    Cause,
    CopyId,
    MovePolicy,
    NodeName,
    Reason,
    Role,
    SessionId,
    State,
    Tier,
)

REASON_NONE = Reason.NONE
CAUSE_CALLER = Cause.CALLER
MOVEPOLICY_SOURCE = MovePolicy.SOURCE
MOVEPOLICY_CANCEL = MovePolicy.CANCEL
MOVEPOLICY_RECOMPUTE = MovePolicy.RECOMPUTE

NULL_COPY: Final = Copy(NO_COPY, NodeName(""), False, Tier.DRAM, FREEING, 0)


@define
class Facts:
    """The inputs of a transition other than the group and the affected copy.

    - `revision`: the revision that this change would get, which is the new epoch of a decision.
    - `pins`, `readable_pins`: the live pins on the affected copy, and on all readable copies.
    - `refs`: the live refs on the group.
    - `others`, `readable`: the number of other copies, and of readable copies.
    - `newest`: the highest content revision of another copy that is not FREEING.
    - `promote`: the copy to promote if the authoritative one is lost, or NO_COPY. It is absent only
      if the group would otherwise be lost.
    - `promote_store`: that copy is in a shared store.
    - `gone`: the affected copy no longer exists.
    - `wanted_epoch`: the epoch that the caller expects, or 0 for any.
    - `room`: the target has capacity for the new copy.
    - `at_target`: the target already has a copy of the current content.
    - `due`: the directory time at which a copy that becomes absent now is dropped.
    - `grace_due`: the directory time at which a copy that retires now may be freed.
    """

    revision: int
    now: int = 0
    pins: int = 0
    readable_pins: int = 0
    refs: int = 0
    others: int = 0
    readable: int = 0
    newest: int = 0
    promote: CopyId = NO_COPY
    promote_store: bool = False
    gone: bool = False
    reason: Reason = REASON_NONE
    manifest: bytes = b""
    wanted_epoch: int = 0
    allow_pinned: bool = False
    room: bool = True
    at_target: bool = False
    policy: MovePolicy = MOVEPOLICY_SOURCE
    cause: Cause = CAUSE_CALLER
    authority: CopyId = NO_COPY
    authority_absent: bool = False
    due: int = 0
    grace_due: int = 0
    backoff_ms: int = 0
    incarnation: int = 0
    writer: SessionId = SessionId(0)
    wanted_copies: int = 1


def with_new_epoch(
    group: Group,
    facts: Facts,
    state: State,
    *,
    reason: Reason = REASON_NONE,
    target: CopyId = NO_COPY,
    source: CopyId = NO_COPY,
    failures: int = 0,
    move_after: int = 0,
) -> Group:
    """Return the group after an ownership or lifecycle decision, at a new epoch (EPOCH-1).

    The move is cleared unless `target` and `source` are given. A deferred eviction stays pending
    until the group is EVICTING or EVICTED.
    """
    after = with_new_version(group)
    after.state = state
    after.epoch = facts.revision
    after.reason = reason
    after.cause = facts.cause
    after.target, after.source = target, source
    after.leaving = group.leaving and state is not EVICTING and state is not EVICTED
    after.failures = failures
    after.move_after = move_after or group.move_after
    return after


def with_new_version(group: Group) -> Group:
    """Return the group at a new version and the same epoch.

    This suits any change that is not an ownership or lifecycle decision.
    """
    after = copy_record(group)
    after.version += 1
    return after


def with_role(copy: Copy, role: Role, due: int = 0) -> Copy:
    """Return the copy with a new role and deadline.

    An absent copy keeps its own deadline, at which it is dropped permanently.
    """
    after = copy_record(copy)
    after.role = role
    after.due = copy.due if copy.absent else due
    return after


def is_readable(copy: Copy) -> bool:
    """Return whether a copy is authoritative or a replica, and is not absent."""
    return (copy.role is AUTHORITATIVE or copy.role is REPLICA) and not copy.absent


def is_intact_secondary(group: Group, copy: Copy) -> bool:
    """Like `can_be_promoted`, but the copy may be absent."""
    is_secondary = copy.role is REPLICA or copy.role is RETIRING
    return is_secondary and copy.id.content_revision >= group.created


def can_be_promoted(group: Group, copy: Copy) -> bool:
    """Return whether a copy can become authoritative without a transfer.

    A RETIRING copy can. A FREEING copy never can, because its `Free` may have been sent. A copy
    older than the last `Create` may hold different bytes.
    """
    return is_intact_secondary(group, copy) and not copy.absent


def is_target(group: Group, copy: Copy, facts: Facts) -> bool:
    return copy.role is INCOMING and copy.id == group.target


def is_incoming(group: Group, copy: Copy, facts: Facts) -> bool:
    return copy.role is INCOMING


def matches_manifest(group: Group, copy: Copy, facts: Facts) -> bool:
    return facts.manifest == group.manifest


def has_no_deferred_eviction(group: Group, copy: Copy, facts: Facts) -> bool:
    """Require that the group has no deferred eviction."""
    return not group.leaving


def copy_is_readable(group: Group, copy: Copy, facts: Facts) -> bool:
    return is_readable(copy)


def some_copy_readable(group: Group, copy: Copy, facts: Facts) -> bool:
    return facts.readable > 0


def has_no_readable_copy(group: Group, copy: Copy, facts: Facts) -> bool:
    return facts.readable == 0


def has_authoritative_copy(group: Group, copy: Copy, facts: Facts) -> bool:
    """Require that the group has an authoritative copy.

    A migrating group has none if its source copy was lost. The move's target is then the only copy,
    so a `Create` waits for the move instead of starting a new write.
    """
    return facts.authority != NO_COPY


def policy_allows_moving(group: Group, copy: Copy, facts: Facts) -> bool:
    return facts.policy is MOVEPOLICY_SOURCE or facts.policy is MOVEPOLICY_CANCEL


def policy_is_not_recompute(group: Group, copy: Copy, facts: Facts) -> bool:
    """Require that the caller does not prefer recomputing to reading a moving group."""
    return facts.policy is not MOVEPOLICY_RECOMPUTE


def epoch_as_expected(group: Group, copy: Copy, facts: Facts) -> bool:
    return facts.wanted_epoch in (0, group.epoch)


def authority_present(group: Group, copy: Copy, facts: Facts) -> bool:
    return facts.authority != NO_COPY and not facts.authority_absent


def is_unpinned_or_pins_are_allowed(group: Group, copy: Copy, facts: Facts) -> bool:
    return facts.allow_pinned or facts.readable_pins == 0


def unpinned(group: Group, copy: Copy, facts: Facts) -> bool:
    return facts.readable_pins == 0


def unreferenced(group: Group, copy: Copy, facts: Facts) -> bool:
    return facts.refs == 0


def is_move_backoff_over(group: Group, copy: Copy, facts: Facts) -> bool:
    """Require that the backoff after the group's last move has ended."""
    return facts.now >= group.move_after


def has_no_copy_at_target(group: Group, copy: Copy, facts: Facts) -> bool:
    return not facts.at_target


def target_has_capacity(group: Group, copy: Copy, facts: Facts) -> bool:
    """Require that the target has capacity for the new copy."""
    return facts.room


def target_is_node(group: Group, copy: Copy, facts: Facts) -> bool:
    return not copy.store


def can_take_over(group: Group, copy: Copy, facts: Facts) -> bool:
    return can_be_promoted(group, copy)


def is_replica(group: Group, copy: Copy, facts: Facts) -> bool:
    return copy.role is REPLICA


def is_not_last_readable_copy_under_ref(group: Group, copy: Copy, facts: Facts) -> bool:
    """Require that a referenced group has a readable copy other than this one."""
    return facts.refs == 0 or facts.readable > (1 if is_readable(copy) else 0)


def copy_has_no_pins(group: Group, copy: Copy, facts: Facts) -> bool:
    """Require that the affected copy has no live pins."""
    return facts.pins == 0


def is_not_last_intact_copy(group: Group, copy: Copy, facts: Facts) -> bool:
    """Require that the copy is not needed as a fallback for a group that has no readable copy.

    An intact copy of such a group must stay, so that it can be promoted if the authoritative copy
    does not return.
    """
    return facts.readable > 0 or not can_be_promoted(group, copy)


def is_grace_period_over(group: Group, copy: Copy, facts: Facts) -> bool:
    return copy.absent or facts.now >= copy.due


def is_absent(group: Group, copy: Copy, facts: Facts) -> bool:
    return copy.absent


def is_newest(group: Group, copy: Copy, facts: Facts) -> bool:
    return copy.id.content_revision > facts.newest


def has_no_copies(group: Group, copy: Copy, facts: Facts) -> bool:
    """Require that the record lists no copies."""
    return facts.others == 0


def start_write(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Start a new write. The group's earlier copies stay listed, but no longer count as its
    data.
    """
    after = with_new_version(group)
    after.state = WRITING
    after.reason = REASON_NONE
    after.cause = CAUSE_CALLER
    after.epoch = after.created = facts.revision
    after.target = copy.id
    after.source = NO_COPY
    after.writer = facts.writer
    after.manifest = b""
    after.leaving = False
    after.wanted_copies = 1
    after.failures = after.move_after = 0
    return after, copy


def retire_or_free_outdated_copy(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    """Retire a readable copy, or free an incoming one, when a group's content is replaced or lost.

    An older copy, absent or not, never becomes authoritative again (see "Brief outage" in why.md).
    """
    if other.role is INCOMING:
        return with_role(other, FREEING)
    if other.role is AUTHORITATIVE or other.role is REPLICA:
        return with_role(other, RETIRING, facts.now)
    return other


def commit_verified_write(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Make the writer's verified copy authoritative. This is the only way from WRITING to LOCAL."""
    after = with_new_version(group)
    after.state = LOCAL
    after.epoch = facts.revision
    after.manifest = facts.manifest
    after.target = after.source = NO_COPY
    after.reason = REASON_NONE
    after.cause = CAUSE_CALLER
    after.failures = 0
    return after, with_role(copy, AUTHORITATIVE)


def abort_write(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    remaining = None if facts.gone else with_role(copy, FREEING)
    state = EVICTED if remaining is None and facts.others == 0 else EVICTING
    return with_new_epoch(group, facts, state, reason=Reason.WRITE_ENDED), remaining


def start_move(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    state = MIGRATING_OUT if group.state is LOCAL else MIGRATING_IN
    return with_new_epoch(
        group, facts, state, target=copy.id, source=facts.authority, failures=group.failures
    ), copy


def retire_authoritative_copy(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    return with_role(other, RETIRING, facts.grace_due) if other.role is AUTHORITATIVE else other


def demote_authoritative_copy(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    return with_role(other, REPLICA) if other.role is AUTHORITATIVE else other


def set_wanted_copies(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    after = with_new_version(group)
    after.wanted_copies = facts.wanted_copies
    after.writer = SessionId(0)
    return after, copy


def transfer_ownership(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Make the copy authoritative. This is the commit point of a move (MOVE-1).

    The data has just arrived, or was already there as a replica or a retiring copy.
    """
    state = REMOTE if copy.store else LOCAL
    return with_new_epoch(group, facts, state, move_after=facts.now + facts.backoff_ms), with_role(
        copy, AUTHORITATIVE
    )


def adopt_found_copy(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Make a copy that was found after a restore authoritative.

    The copy's content is newer than the recorded content, and replaces it.
    """
    after, promoted = transfer_ownership(group, copy, facts)
    after.manifest = facts.manifest
    after.created = facts.newest + 1
    return after, promoted


def finish_replica(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    return with_new_version(group), with_role(copy, REPLICA)


def abort_move(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Abort a move for any reason, and return the group to its previous state at a higher epoch.

    If the source copy was lost during the move, another intact copy is promoted to authoritative.
    If there is none, the group is LOST.
    """
    remaining = None if facts.gone else with_role(copy, FREEING)
    if facts.authority == NO_COPY and facts.promote != NO_COPY:
        return with_new_epoch(
            group, facts, REMOTE if facts.promote_store else LOCAL, failures=group.failures + 1
        ), remaining
    if facts.authority == NO_COPY:
        state = EVICTED if remaining is None and facts.others == 0 else EVICTING
        return with_new_epoch(group, facts, state, reason=Reason.LOST), remaining
    state = LOCAL if group.state is MIGRATING_OUT else REMOTE
    return with_new_epoch(
        group, facts, state, failures=group.failures + 1, move_after=facts.now + facts.backoff_ms
    ), remaining


def promote_after_abort(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    """Update one of the group's other copies after an aborted move.

    Nothing changes unless the source copy was lost. In that case, the copy `facts.promote` becomes
    authoritative. If no copy can be promoted, the group is lost and its copies are retired or
    freed.
    """
    if facts.authority != NO_COPY:
        return other
    if facts.promote != NO_COPY:
        return with_role(other, AUTHORITATIVE) if other.id == facts.promote else other
    return retire_or_free_outdated_copy(group, copy, other, held, facts)


def abort_replica(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    return with_new_version(group), None if facts.gone else with_role(copy, FREEING)


def defer_eviction(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Defer an eviction until the write and all holds end.

    New holds are refused from now on, so that they cannot delay the eviction forever.
    """
    after = with_new_version(group)
    after.leaving = True
    return after, copy


def start_eviction(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Move the group to EVICTING, or directly to EVICTED if no copy remains.

    `facts.others` counts only the remaining copies. Unpinned absent copies are removed at once.
    """
    state = EVICTING if facts.others else EVICTED
    return with_new_epoch(group, facts, state, reason=facts.reason), copy


def retire_or_free_copy_of_evicted_group(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    """Retire a pinned copy of an evicted group, remove an absent one, and free any other."""
    if held:
        return with_role(other, RETIRING, facts.now)
    return None if other.absent else with_role(other, FREEING)


def free_retiring_copy(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Make a RETIRING copy FREEING, which is final.

    An absent copy is removed instead. Its node is ordered to free it when the node returns.
    """
    remaining = None if copy.absent else with_role(copy, FREEING)
    if remaining is None and facts.others == 0 and group.state is EVICTING:
        return with_new_epoch(group, facts, EVICTED, reason=group.reason), remaining
    return with_new_version(group), remaining


def remove_copy(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Remove a copy that is not authoritative. An EVICTING group becomes EVICTED with its last
    copy.
    """
    if group.state is EVICTING and facts.others == 0:
        return with_new_epoch(group, facts, EVICTED, reason=group.reason), None
    return with_new_version(group), None


def remove_authoritative_copy(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Remove a lost authoritative copy.

    If another intact copy exists, it is promoted and any move is aborted. Otherwise a move in
    progress continues without its source. If there is no move either, the group is LOST.
    """
    if facts.promote != NO_COPY:
        state = REMOTE if facts.promote_store else LOCAL
        return with_new_epoch(group, facts, state, failures=group.failures), None
    if group.target != NO_COPY:
        return with_new_epoch(
            group, facts, group.state, target=group.target, failures=group.failures
        ), None
    state = EVICTING if facts.others else EVICTED
    return with_new_epoch(group, facts, state, reason=Reason.LOST), None


def promote_after_loss(
    group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
) -> Copy | None:
    """Update one of the group's other copies after the authoritative copy was lost.

    The copy `facts.promote` becomes authoritative, and a move's target is then freed. If no copy
    can be promoted and no move is in progress, the group is lost and its copies are retired or
    freed.
    """
    if facts.promote != NO_COPY:
        if other.id == facts.promote:
            return with_role(other, AUTHORITATIVE)
        return with_role(other, FREEING) if other.id == group.target else other
    if group.target != NO_COPY:
        return other
    return retire_or_free_outdated_copy(group, copy, other, held, facts)


def mark_absent(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Mark a copy absent because its node's lease expired, or the node cannot read it since.

    The copy is unreadable and accepts no new holds, but existing holds remain.
    """
    return with_new_version(group), evolve(copy, due=facts.due, absent=True)


def mark_present(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Restore an absent copy that a new incarnation of its node has verified.

    Restoring the authoritative copy starts a new epoch.
    """
    due = facts.now if copy.role is RETIRING else 0
    present = evolve(copy, incarnation=facts.incarnation, due=due, absent=False)
    after = with_new_version(group)
    if copy.role is AUTHORITATIVE:
        after.epoch = facts.revision
    return after, present


def start_replica(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    return with_new_version(group), copy


def retire_replica(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    return with_new_version(group), with_role(copy, RETIRING, facts.grace_due)


def keep_record_unchanged(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
    """Return the record unchanged. Holds are stored separately, so taking one changes no field."""
    return group, copy
