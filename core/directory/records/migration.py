"""Moves, replicas, evictions and lost copies (see Migration in protocol.md).

A move's ID is its target's copy ID. The target's space counts from the commit that starts the move,
and the order is sent after that commit.
"""

from __future__ import annotations

from pinfold.core.answers import (
    EvictAccepted,
    ItemAnswer,
    MoveAccepted,
    MoveCancelled,
    ReplicaAccepted,
    ReplicaDropped,
)
from pinfold.core.commands import CancelMove, DropReplica, Evict, Move, Replicate
from pinfold.core.directory.context import Turn
from pinfold.core.directory.records import capacity, health
from pinfold.core.directory.records.ledger import NO_COPIES, authority_of, copy_in, happen, read_off
from pinfold.core.directory.records.table import MOVING, On
from pinfold.core.directory.records.transitions import NOWHERE, can_take_over
from pinfold.core.directory.state import Copy, Group
from pinfold.core.errors import Refusal
from pinfold.core.ids import NO_COPY, Cause, CopyId, NodeName, Reason, Role, Tier


def move(turn: Turn, body: Move) -> ItemAnswer | Refusal:
    group = turn.group(body.group)
    if group is None:
        return Refusal("UnknownGroup", check="known")
    pinned = [copy.role for copy in turn.state.copies[group.id] if copy.id in turn.state.pinned]
    leaves_a_copy = Role.RETIRING in pinned or (body.allow_pinned and Role.AUTHORITATIVE in pinned)
    if leaves_a_copy and (full := capacity.over_quota(turn, group.spec)):
        return full
    refusal = begin(
        turn,
        group,
        body.target,
        cause=body.cause,
        allow_pinned=body.allow_pinned,
        wanted_epoch=body.expected_epoch,
        deadline_ms=body.deadline_ms,
    )
    if refusal is not None:
        return capacity.wanted(turn, refusal, group.spec.slots, (body.target,))
    after = turn.state.groups[group.id]
    if after.target != NO_COPY:
        return MoveAccepted(group.id, after.target, after.epoch, False, turn.revision)
    authority = authority_of(turn.state.copies[group.id])
    return MoveAccepted(
        group.id,
        authority.id if authority is not None else NO_COPY,
        after.epoch,
        True,
        turn.revision,
    )


def begin(
    turn: Turn,
    group: Group,
    target: NodeName,
    *,
    cause: Cause,
    allow_pinned: bool = False,
    wanted_epoch: int = 0,
    deadline_ms: int = 0,
) -> Refusal | None:
    """Start a move to a node or store, and return None or the refusal.

    If the target already has the data, the move commits immediately.
    """
    place = _target(turn, target, group.spec.slots)
    if isinstance(place, Refusal):
        return place
    there = already_there(turn, group, target)
    known = {"wanted_epoch": wanted_epoch, "allow_pinned": allow_pinned, "cause": cause}
    for copy in there:
        if group.state not in MOVING and can_take_over(group, copy, read_off(turn, group, copy)):
            refusal = happen(turn, group, On.ADOPT, copy, read_off(turn, group, copy, **known))
            if refusal is None:
                turn.count("moves_committed")
                turn.count("moves_adopted")
            return refusal
    refusal = _out_of_reach(turn, group, target)
    if refusal is not None:
        return refusal
    copy = _incoming(turn, group, target, place, deadline_ms)
    room = capacity.has_room(turn, target, copy.slots)
    refusal = happen(
        turn,
        group,
        On.MOVE,
        copy,
        read_off(turn, group, copy, room=room, at_target=bool(there), **known),
    )
    if refusal is None:
        turn.count("moves_begun")
    return refusal


def _target(turn: Turn, target: NodeName, slots: int) -> bool | Refusal:
    """Refuse a target that cannot receive the copy, or else return whether it is a shared store."""
    if capacity.is_store(turn, target):
        return True
    if not target:
        return Refusal(
            "NodeNotReady",
            "no target node is available",
            check="usable",
            retry_after_ms=turn.config.retry_after_ms,
        )
    if target not in turn.state.nodes:
        return Refusal("UnknownNode", f"{target!r}", check="known_target")
    if not capacity.usable(turn, target):
        node = turn.state.nodes[target]
        why = (
            "is unreachable"
            if not node.alive
            else "is being drained"
            if node.draining
            else "has not sent its inventory"
        )
        why = "is degraded (see `pinfold status`)" if health.is_avoided(turn.state, target) else why
        return Refusal(
            "NodeNotReady",
            f"{target} {why}",
            check="usable",
            retry_after_ms=turn.config.retry_after_ms,
        )
    return capacity.too_large(turn, slots, target) or False


def already_there(turn: Turn, group: Group, target: NodeName) -> list[Copy]:
    """Return the copies of a group's current content at `target`, in any role except FREEING.

    A copy older than the last `Create` may hold different bytes, and does not count.
    """
    return [
        copy
        for copy in turn.state.copies.get(group.id, NO_COPIES)
        if copy.node == target
        and copy.role is not Role.FREEING
        and copy.id.revision >= group.created
    ]


def _out_of_reach(turn: Turn, group: Group, target: NodeName) -> Refusal | None:
    """Refuse a move between a node and a shared store that the node cannot reach.

    The node could not copy, report or free objects in that store.
    """
    authority = authority_of(turn.state.copies.get(group.id, NO_COPIES))
    if authority is None or authority.store == capacity.is_store(turn, target):
        return None
    node, store = (target, authority.node) if authority.store else (authority.node, target)
    if store in turn.state.nodes[node].stores:
        return None
    return Refusal("UnknownNode", f"{node} cannot reach {store}", check="reaches_store")


def _incoming(
    turn: Turn, group: Group, target: NodeName, store: bool, deadline_ms: int, ordinal: int = 0
) -> Copy:
    state, config = turn.state, turn.config
    copy_id = CopyId(state.meta.shard, turn.revision + 1, ordinal)
    tier = Tier.REMOTE_SSD if store else Tier.DRAM
    incarnation = 0 if store else state.nodes[target].incarnation
    due = turn.now + min(deadline_ms or config.move_ms, config.move_ms)
    return Copy(copy_id, target, store, tier, Role.INCOMING, group.spec.slots, incarnation, due)


def cancel(turn: Turn, body: CancelMove) -> ItemAnswer | Refusal:
    group = turn.group(body.group)
    if group is None:
        return Refusal("UnknownGroup", check="known")
    if group.state not in MOVING or group.target != body.move:
        return Refusal("StaleMove", f"{body.move}", f"{group.state.name}/ENDED", "is_target")
    if group.source == NO_COPY:
        # The source was lost, so the target is the only possible copy. Canceling would lose the
        # group.
        why = "the source is lost; the only copy is still migrating"
        return Refusal("Unreadable", why, f"{group.state.name}/ENDED", "authority_present")
    refusal = end_incoming(turn, group, body.move, Reason.CANCELLED)
    if refusal is not None:
        return refusal
    return MoveCancelled(group.id, body.move, turn.state.groups[group.id].epoch, turn.revision)


def replicate(turn: Turn, body: Replicate, ordinal: int = 0) -> ItemAnswer | Refusal:
    group = turn.group(body.group)
    if group is None:
        return Refusal("UnknownGroup", check="known")
    owner = authority_of(turn.state.copies.get(group.id, NO_COPIES))
    if owner is not None and owner.node in turn.state.cut_off:
        turn.state.sought[group.id] = None
    target = body.target or place_for_replica(turn, group)
    place = _target(turn, target, group.spec.slots)
    if isinstance(place, Refusal):
        return place
    refusal = _out_of_reach(turn, group, target)
    if refusal is not None:
        return refusal
    there = bool(already_there(turn, group, target))
    if not there and (full := capacity.over_quota(turn, group.spec)):
        return full
    copy = _incoming(turn, group, target, place, body.deadline_ms, ordinal)
    room = capacity.has_room(turn, target, copy.slots)
    refusal = happen(
        turn, group, On.REPLICATE, copy, read_off(turn, group, copy, room=room, at_target=there)
    )
    if refusal is not None:
        return capacity.wanted(turn, refusal, group.spec.slots, (target,))
    return ReplicaAccepted(group.id, copy.id, turn.revision)


def place_for_replica(turn: Turn, group: Group) -> NodeName:
    """Return the least full node that can fetch a group, for a replica without an explicit target.

    A node that has a replica or an incoming copy is returned instead. "" means that no node fits.
    """
    for copy in turn.state.copies.get(group.id, NO_COPIES):
        if copy.role in (Role.INCOMING, Role.REPLICA) and not copy.absent:
            return copy.node
    owner = authority_of(turn.state.copies.get(group.id, NO_COPIES))
    cut_off = () if owner is None else health.cut_off_from(turn.state, owner.node)
    for name in sorted(
        capacity.everywhere(turn, group.spec.slots, NodeName("")), key=cut_off.__contains__
    ):
        if not already_there(turn, group, name) and _out_of_reach(turn, group, name) is None:
            return name
    return NodeName("")


def drop_replica(turn: Turn, body: DropReplica) -> ItemAnswer | Refusal:
    group = turn.group(body.group)
    if group is None:
        return Refusal("UnknownGroup", check="known")
    copy = copy_in(turn.state.copies.get(group.id, NO_COPIES), body.copy)
    if copy is None:
        return Refusal("StaleCopy", f"{body.copy}", f"{group.state.name}/DROP_REPLICA", "listed")
    refusal = happen(turn, group, On.DROP_REPLICA, copy, read_off(turn, group, copy))
    if refusal is not None:
        return refusal
    return ReplicaDropped(group.id, copy.id, turn.revision)


def done(turn: Turn, group: Group, copy: Copy, manifest: bytes) -> Refusal | None:
    """Apply a worker's `CopyDone`.

    For a move's target this is the commit point, where only the copy ID and the manifest hash must
    match.
    """
    moving = group.state in MOVING and copy.id == group.target
    known = read_off(turn, group, copy, manifest=manifest)
    if moving and group.cause is Cause.PRESSURE:
        # A spill exists to free the source's space, so skip the grace period.
        known.grace_due = min(known.grace_due, turn.now + 1)
    refusal = happen(turn, group, On.COPY_DONE, copy, known)
    if refusal is None and moving and group.cause is Cause.DRAIN:
        turn.wake(turn.now)
    if refusal is None and moving:
        turn.count("moves_committed")
    if refusal is not None and refusal.reason == "ManifestMismatch":
        end_incoming(turn, group, copy.id, Reason.CORRUPT)
    return refusal


def evict_group(turn: Turn, body: Evict) -> ItemAnswer | Refusal:
    group = turn.group(body.group)
    if group is None:
        return Refusal("UnknownGroup", check="known")
    refusal = evict(turn, group, Reason.EVICTED, body.expected_epoch)
    if refusal is None:
        turn.count("evictions_asked")
        return EvictAccepted(group.id, False, turn.revision, turn.revision)
    if body.wait and refusal.reason in ("Pinned", "Referenced", "NotSealed"):
        if not group.leaving:
            happen(turn, group, On.LEAVE, NOWHERE, read_off(turn, group, NOWHERE))
        return EvictAccepted(group.id, True, group.epoch, turn.revision)
    return refusal


def evict(turn: Turn, group: Group, reason: Reason, expected_epoch: int = 0) -> Refusal | None:
    """Evict a group now, or return the refusal.

    From this commit on, the group has no authoritative copy. Its data is freed once it is no longer
    in use.
    """
    state = turn.state
    stay = sum(
        1
        for copy in state.copies.get(group.id, NO_COPIES)
        if not copy.absent or copy.id in state.pinned
    )
    return happen(
        turn,
        group,
        On.EVICT,
        NOWHERE,
        read_off(turn, group, NOWHERE, others=stay, reason=reason, wanted_epoch=expected_epoch),
    )


def end_incoming(
    turn: Turn, group: Group, copy_id: CopyId, reason: Reason, gone: bool = False
) -> Refusal | None:
    """Abort the write, move or replication that is creating an INCOMING copy."""
    copy = copy_in(turn.state.copies.get(group.id, NO_COPIES), copy_id)
    if copy is None:
        return Refusal("StaleReport", f"{copy_id} is not in the record", check="listed")
    moving = group.state in MOVING and copy_id == group.target
    refusal = happen(
        turn, group, On.ENDED, copy, read_off(turn, group, copy, reason=reason, gone=gone)
    )
    if refusal is None and moving:
        turn.count("moves_aborted")
        turn.count(f"moves_aborted_{reason.name.lower()}")
    return refusal


def gone(turn: Turn, group: Group, copy: Copy, reason: Reason) -> Refusal | None:
    """Remove a copy that was freed, lost, confirmed missing or absent for too long."""
    if copy.role is Role.INCOMING:
        return end_incoming(turn, group, copy.id, reason, gone=True)
    lost = copy.role is Role.AUTHORITATIVE
    refusal = happen(
        turn, group, On.GONE, copy, read_off(turn, group, copy, reason=reason, gone=True)
    )
    if refusal is None and reason is Reason.CORRUPT:
        turn.count("copies_rotten")
    if refusal is None and lost:
        turn.count("authorities_lost")
        after = turn.state.groups[group.id]
        if group.target != after.target and group.state in MOVING:
            turn.count("moves_aborted")
    return refusal
