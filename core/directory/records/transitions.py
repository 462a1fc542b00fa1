"""The preconditions and bodies of the transitions, as pure functions with fixed signatures.

- A precondition, `(group, copy, facts) -> bool`, returns whether the event is allowed.
- A body, `(group, copy, facts) -> (group, copy)`, returns the new group and the new affected copy.
- An `others` function, `(group, copy, other, held, facts) -> other`, returns the new value of one
  other copy. `held` is True if that copy has live pins.

Returning None for a copy removes it from the record. The arguments are the fixed-size part of the
record, the affected copy (`NULL_COPY` if there is none), and the `Facts` that `ledger.py` derived
from the record's lists. Only the ledger iterates. No function here sees a list, so each can be
proved for any number of copies.
"""

from __future__ import annotations

from typing import Final

from attrs import define

from pinfold.core.directory.state import Copy, Group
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

NOWHERE: Final = Copy(NO_COPY, NodeName(""), False, Tier.DRAM, FREEING, 0)


@define
class Known:
    """The inputs of a transition other than the group and the affected copy.

    - `revision`: the revision that this change would get, which is the new epoch of a decision.
    - `pins`, `readable_pins`: the live pins on the affected copy, and on all readable copies.
    - `refs`: the live refs on the group.
    - `others`, `readable`: the number of other copies, and of readable copies.
    - `newest`: the highest revision in the ID of another copy that is not FREEING.
    - `promote`: the copy to promote if the authoritative one is lost, or NO_COPY.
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


def decided(
    g: Group,
    k: Known,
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
    leaving = g.leaving and state is not EVICTING and state is not EVICTED
    return Group(
        g.id,
        g.spec,
        state,
        k.revision,
        g.version + 1,
        reason,
        g.manifest,
        target,
        source,
        k.cause,
        leaving,
        g.writer,
        g.created,
        failures,
        move_after or g.move_after,
    )


def noted(g: Group) -> Group:
    """Return the group at a new version and the same epoch.

    This suits any change that is not an ownership or lifecycle decision.
    """
    return Group(
        g.id,
        g.spec,
        g.state,
        g.epoch,
        g.version + 1,
        g.reason,
        g.manifest,
        g.target,
        g.source,
        g.cause,
        g.leaving,
        g.writer,
        g.created,
        g.failures,
        g.move_after,
    )


def in_role(c: Copy, role: Role, due: int = 0) -> Copy:
    """Return the copy with a new role and deadline.

    An absent copy keeps its own deadline, at which it is dropped permanently.
    """
    return Copy(
        c.id,
        c.node,
        c.store,
        c.tier,
        role,
        c.slots,
        c.incarnation,
        c.due if c.absent else due,
        c.absent,
    )


def is_readable(c: Copy) -> bool:
    """Return whether a copy is authoritative or a replica, and is not absent."""
    return (c.role is AUTHORITATIVE or c.role is REPLICA) and not c.absent


def can_be_heir(g: Group, c: Copy) -> bool:
    """Return whether a copy can become authoritative without a transfer.

    A RETIRING copy can. A FREEING copy never can, because its `Free` may have been sent. A copy
    older than the last `Create` may hold different bytes.
    """
    return (c.role is REPLICA or c.role is RETIRING) and not c.absent and c.id.revision >= g.created


def is_target(g: Group, c: Copy, k: Known) -> bool:
    return c.role is INCOMING and c.id == g.target


def is_incoming(g: Group, c: Copy, k: Known) -> bool:
    return c.role is INCOMING


def matches_manifest(g: Group, c: Copy, k: Known) -> bool:
    return k.manifest == g.manifest


def not_leaving(g: Group, c: Copy, k: Known) -> bool:
    """Require that the group has no deferred eviction."""
    return not g.leaving


def copy_is_readable(g: Group, c: Copy, k: Known) -> bool:
    return is_readable(c)


def some_copy_readable(g: Group, c: Copy, k: Known) -> bool:
    return k.readable > 0


def nothing_readable(g: Group, c: Copy, k: Known) -> bool:
    return k.readable == 0


def not_being_brought(g: Group, c: Copy, k: Known) -> bool:
    """Require an authoritative copy, which a move that has lost its source lacks.

    Such a move is delivering the group's only copy, so a `Create` waits for it.
    """
    return k.authority != NO_COPY


def policy_allows_moving(g: Group, c: Copy, k: Known) -> bool:
    return k.policy is MOVEPOLICY_SOURCE or k.policy is MOVEPOLICY_CANCEL


def not_recompute(g: Group, c: Copy, k: Known) -> bool:
    """Require that the caller does not prefer recomputing to reading a moving group."""
    return k.policy is not MOVEPOLICY_RECOMPUTE


def epoch_as_expected(g: Group, c: Copy, k: Known) -> bool:
    return k.wanted_epoch in (0, g.epoch)


def authority_present(g: Group, c: Copy, k: Known) -> bool:
    return k.authority != NO_COPY and not k.authority_absent


def unpinned_or_allowed(g: Group, c: Copy, k: Known) -> bool:
    return k.allow_pinned or k.readable_pins == 0


def unpinned(g: Group, c: Copy, k: Known) -> bool:
    return k.readable_pins == 0


def unreferenced(g: Group, c: Copy, k: Known) -> bool:
    return k.refs == 0


def backed_off(g: Group, c: Copy, k: Known) -> bool:
    """Require that the backoff after the group's last move has ended."""
    return k.now >= g.move_after


def not_at_target(g: Group, c: Copy, k: Known) -> bool:
    return not k.at_target


def has_room(g: Group, c: Copy, k: Known) -> bool:
    """Require that the target has capacity for the new copy."""
    return k.room


def target_is_node(g: Group, c: Copy, k: Known) -> bool:
    return not c.store


def can_take_over(g: Group, c: Copy, k: Known) -> bool:
    return can_be_heir(g, c)


def is_replica(g: Group, c: Copy, k: Known) -> bool:
    return c.role is REPLICA


def not_last_readable(g: Group, c: Copy, k: Known) -> bool:
    """Require that a referenced group has a readable copy other than this one."""
    return k.refs == 0 or k.readable > (1 if is_readable(c) else 0)


def no_pins_on_it(g: Group, c: Copy, k: Known) -> bool:
    """Require that the affected copy has no live pins."""
    return k.pins == 0


def not_the_last(g: Group, c: Copy, k: Known) -> bool:
    """Require that the copy is not an intact copy of a group without readable copies.

    Such a copy must stay, so that it can be promoted if the authoritative one does not return.
    """
    return k.readable > 0 or not can_be_heir(g, c)


def grace_over(g: Group, c: Copy, k: Known) -> bool:
    return c.absent or k.now >= c.due


def is_absent(g: Group, c: Copy, k: Known) -> bool:
    return c.absent


def is_newest(g: Group, c: Copy, k: Known) -> bool:
    return c.id.revision > k.newest


def list_empty(g: Group, c: Copy, k: Known) -> bool:
    """Require that the record lists no copies."""
    return k.others == 0


def create(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Start a new write. The group's earlier copies stay listed, but no longer count as its
    data.
    """
    return Group(
        g.id,
        g.spec,
        WRITING,
        k.revision,
        g.version + 1,
        REASON_NONE,
        b"",
        c.id,
        NO_COPY,
        CAUSE_CALLER,
        False,
        k.writer,
        k.revision,
        0,
        0,
    ), c


def create_others(g: Group, c: Copy, o: Copy, held: bool, k: Known) -> Copy | None:
    """Retire a readable copy, or free an incoming one, when a group's content is replaced or lost.

    An older copy, absent or not, never becomes authoritative again (see "Brief outage" in why.md).
    """
    if o.role is INCOMING:
        return in_role(o, FREEING)
    if o.role is AUTHORITATIVE or o.role is REPLICA:
        return in_role(o, RETIRING, k.now)
    return o


def sealed(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Make the writer's verified copy authoritative. This is the only way from WRITING to LOCAL."""
    return Group(
        g.id,
        g.spec,
        LOCAL,
        k.revision,
        g.version + 1,
        REASON_NONE,
        k.manifest,
        NO_COPY,
        NO_COPY,
        CAUSE_CALLER,
        g.leaving,
        g.writer,
        g.created,
        0,
        g.move_after,
    ), Copy(c.id, c.node, False, c.tier, AUTHORITATIVE, c.slots, c.incarnation)


def write_ended(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    left = None if k.gone else in_role(c, FREEING)
    state = EVICTED if left is None and k.others == 0 else EVICTING
    return decided(g, k, state, reason=Reason.WRITE_ENDED), left


def move(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    state = MIGRATING_OUT if g.state is LOCAL else MIGRATING_IN
    return decided(g, k, state, target=c.id, source=k.authority, failures=g.failures), c


def authority_retires(g: Group, c: Copy, o: Copy, held: bool, k: Known) -> Copy | None:
    return in_role(o, RETIRING, k.grace_due) if o.role is AUTHORITATIVE else o


def take_over(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Make the copy authoritative. This is the commit point of a move (MOVE-1).

    The data has just arrived, or was already there as a replica or a retiring copy.
    """
    state = REMOTE if c.store else LOCAL
    return decided(g, k, state, move_after=k.now + k.backoff_ms), in_role(c, AUTHORITATIVE)


def found(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Make a copy that was found after a restore the only copy of the group's newer content."""
    after, copy = take_over(g, c, k)
    after.manifest, after.created = k.manifest, k.newest + 1
    return after, copy


def replica_done(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    return noted(g), in_role(c, REPLICA)


def move_ended(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Abort a move for any reason, and return to the previous state at a higher epoch.

    If the source was lost during the move, a successor that has appeared since is promoted. Without
    a successor, the group is LOST.
    """
    left = None if k.gone else in_role(c, FREEING)
    if k.authority == NO_COPY and k.promote != NO_COPY:
        return decided(g, k, REMOTE if k.promote_store else LOCAL, failures=g.failures + 1), left
    if k.authority == NO_COPY:
        state = EVICTED if left is None and k.others == 0 else EVICTING
        return decided(g, k, state, reason=Reason.LOST), left
    state = LOCAL if g.state is MIGRATING_OUT else REMOTE
    return decided(g, k, state, failures=g.failures + 1, move_after=k.now + k.backoff_ms), left


def move_ended_others(g: Group, c: Copy, o: Copy, held: bool, k: Known) -> Copy | None:
    """Update another copy after an aborted move.

    Nothing changes unless the source was lost. Then the successor is promoted or, without one, the
    copy is superseded.
    """
    if k.authority != NO_COPY:
        return o
    if k.promote != NO_COPY:
        return in_role(o, AUTHORITATIVE) if o.id == k.promote else o
    return create_others(g, c, o, held, k)


def replica_ended(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    return noted(g), None if k.gone else in_role(c, FREEING)


def leave(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Defer an eviction until the write and all holds end.

    New holds are refused from now on, so that the wait ends.
    """
    after = noted(g)
    after.leaving = True
    return after, c


def evict(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Move the group to EVICTING, or directly to EVICTED if no copy remains.

    `facts.others` counts only the remaining copies. Unpinned absent copies are removed at once.
    """
    state = EVICTING if k.others else EVICTED
    return decided(g, k, state, reason=k.reason), c


def evict_others(g: Group, c: Copy, o: Copy, held: bool, k: Known) -> Copy | None:
    """Retire a pinned copy of an evicted group, remove an absent one, and free any other."""
    if held:
        return in_role(o, RETIRING, k.now)
    return None if o.absent else in_role(o, FREEING)


def due(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Make a RETIRING copy FREEING, which is final.

    An absent copy is removed instead. Its node is ordered to free it when the node returns.
    """
    left = None if c.absent else in_role(c, FREEING)
    if left is None and k.others == 0 and g.state is EVICTING:
        return decided(g, k, EVICTED, reason=g.reason), left
    return noted(g), left


def spare_gone(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Remove a copy that is not authoritative. An EVICTING group becomes EVICTED with its last
    copy.
    """
    if g.state is EVICTING and k.others == 0:
        return decided(g, k, EVICTED, reason=g.reason), None
    return noted(g), None


def authority_gone(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Remove a lost authoritative copy.

    If there is a successor, it is promoted and any move aborts. Otherwise a move in progress
    continues without its source. Without either, the group is LOST.
    """
    if k.promote != NO_COPY:
        state = REMOTE if k.promote_store else LOCAL
        return decided(g, k, state, failures=g.failures), None
    if g.target != NO_COPY:
        return decided(g, k, g.state, target=g.target, failures=g.failures), None
    state = EVICTING if k.others else EVICTED
    return decided(g, k, state, reason=Reason.LOST), None


def authority_gone_others(g: Group, c: Copy, o: Copy, held: bool, k: Known) -> Copy | None:
    """Update another copy after the loss of the authoritative one.

    A successor is promoted, and a move's target is then freed. Without a successor or a move, the
    copy is superseded.
    """
    if k.promote != NO_COPY:
        if o.id == k.promote:
            return in_role(o, AUTHORITATIVE)
        return in_role(o, FREEING) if o.id == g.target else o
    if g.target != NO_COPY:
        return o
    return create_others(g, c, o, held, k)


def lapse(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Mark a copy absent because its node's lease expired.

    The copy is unreadable and accepts no new holds, but existing holds remain.
    """
    return noted(g), Copy(
        c.id, c.node, c.store, c.tier, c.role, c.slots, c.incarnation, k.due, True
    )


def come_back(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Restore an absent copy that a new incarnation of its node has verified.

    Restoring the authoritative copy starts a new epoch.
    """
    back = Copy(
        c.id,
        c.node,
        c.store,
        c.tier,
        c.role,
        c.slots,
        k.incarnation,
        k.now if c.role is RETIRING else 0,
        False,
    )
    after = noted(g)
    if c.role is AUTHORITATIVE:
        after.epoch = k.revision
    return after, back


def replicate(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    return noted(g), c


def drop_replica(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    return noted(g), in_role(c, RETIRING, k.grace_due)


def unchanged(g: Group, c: Copy, k: Known) -> tuple[Group, Copy | None]:
    """Return the record unchanged. Holds are stored separately, so taking one changes no field."""
    return g, c
