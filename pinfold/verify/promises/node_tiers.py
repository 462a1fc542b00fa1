"""The rules about the tier that a new copy gets, and how a move between tiers runs."""

from __future__ import annotations

from pinfold.core import events, orders
from pinfold.core.commands import Spec
from pinfold.core.ids import SLOT_BYTES, Reason, Tier
from pinfold.core.node.state import LocalMove, MovePurpose, NodeState, OpKind, Stage
from pinfold.verify.promises.node_step import (
    NodeStep,
    find_stage,
    find_tier,
    has_file,
    is_verified,
    on_active_node,
)
from pinfold.verify.promises.rules import require


def can_take(step: NodeStep, state: NodeState, tier: Tier, spec: Spec) -> bool:
    """Return whether a tier is open to a group, and has free slots for its blocks."""
    if tier not in state.slots or tier in state.lost_tiers + state.unwritable_tiers:
        return False
    is_foreign = tier is Tier.DRAM and step.config.tenant not in ("", spec.key.tenant)
    return not is_foreign and spec.slots <= state.slots[tier].free_slots


@on_active_node()
def check_dram_has_only_its_tenant(step: NodeStep) -> None:
    """TENANT-1: on a node for one tenant, no other tenant's data enters the shared memory."""
    if tenant := step.config.tenant:
        for copy in step.after.copies.values():
            if copy.spec.key.tenant != tenant:
                require(find_stage(copy, Tier.DRAM) is None, "TENANT-1", "{} is in DRAM", copy.id)


@on_active_node(orders.Reserve, orders.Fetch)
def check_copy_gets_requested_tier(step: NodeStep) -> None:
    """TIER-1: a new copy is placed in the requested tier, if it fits and no other waits."""
    before = step.before
    order = step.order
    copy = step.after.copies.get(order.copy)
    if copy is None or copy.id in before.copies or copy.failed is Reason.FAILED:
        return
    if len(before.copies) >= step.config.copies_max or order.spec.slots > step.config.group_slots:
        return
    if not before.admission_queue and can_take(step, before, order.tier, order.spec):
        tiers = [place.instance.tier for place in copy.places]
        require(tiers == [order.tier], "TIER-1", "{} is not placed", order)


@on_active_node()
def check_unwritable_tier_is_left_alone(step: NodeStep) -> None:
    """TIER-1: a tier that refuses writes gets no new file, and no copy moves into or out of it."""
    for tier in step.after.unwritable_tiers:
        for old, new in step.changed_copies:
            is_new = new and find_stage(new, tier) is Stage.FILLING
            is_new = is_new and not (old and find_stage(old, tier) is not None)
            require(not is_new, "TIER-1", "{} is written to a tier that refuses it", new)
        for move in step.started_moves:
            require(tier not in (move.source, move.target), "TIER-1", "{} starts", move)


@on_active_node()
def check_moves_keep_their_limits(step: NodeStep) -> None:
    """TIER-1: moves stay within their limits on number and size. Only running ones count."""
    state = step.after
    if not state.moves:
        return
    for key in state.moves:
        is_running = key in state.copies and len(state.copies[key].places) > 1
        require(is_running, "TIER-1", "the finished move of {} counts toward the limits", key)
    sizes = {
        key: move.slots * SLOT_BYTES
        for key, move in state.moves.items()
        if move.purpose is MovePurpose.TIERING
    }
    require(len(sizes) <= step.config.local_moves_max, "TIER-1", "too many moves run")
    # The last move may cross the limit. It is the last in the table, or one that this step has
    # changed: a write-behind keeps its place when it becomes a demotion.
    added = [size for key, size in sizes.items() if step.before.moves.get(key) != state.moves[key]]
    if added:
        earlier_bytes = sum(sizes.values()) - max(*added, next(reversed(sizes.values())))
        require(earlier_bytes < step.config.local_moves_bytes, "TIER-1", "too many bytes move")


@on_active_node()
def check_no_move_starts_while_paused(step: NodeStep) -> None:
    """TIER-1: no demotion or promotion starts during a flush, or in the pause after a failure."""
    if step.after.flush_queue is not None or step.before.move_retry_at > step.now:
        require(not step.started_moves, "TIER-1", "{} start too early", step.started_moves)


@on_active_node(events.InstanceCloned)
def check_locked_copy_stays(step: NodeStep) -> None:
    """TIER-1: a copy does not leave the tier in which a guard has asked it to stay."""
    for guard in step.after.guards.values():
        if guard.stay and find_tier(step.before.copies[guard.copy]) is guard.tier:
            require(
                find_tier(step.after.copies[guard.copy]) is guard.tier,
                "TIER-1",
                "a locked copy moves",
            )


def _was_abandoned(step: NodeStep, move: LocalMove) -> bool:
    """Return whether the source has failed during this move, so that its spare has taken over."""
    copy = step.before.copies[move.copy]
    return find_stage(copy, move.source) is find_stage(copy, move.target) is Stage.RETIRING


def _find_finished_move(step: NodeStep) -> LocalMove | None:
    op = step.op
    if op is None or op.kind is not OpKind.CLONE:
        return None
    move = step.before.moves.get(op.copy)
    return move if move and move.target is op.tier else None


@on_active_node(events.InstanceCloned, events.WorkFailed)
def check_finished_move_settles_target(step: NodeStep) -> None:
    """CAP-1: after a move's I/O, its target is used or released."""
    if move := _find_finished_move(step):
        stage = find_stage(step.after.copies[move.copy], move.target)
        require(stage is not Stage.FILLING, "CAP-1", "a finished move keeps its space")


@on_active_node(events.WorkFailed)
def check_failed_move_is_undone(step: NodeStep) -> None:
    """TIER-1: a failed move releases its target, and the next one does not follow at once."""
    move = _find_finished_move(step)
    if move and is_verified(step.before.copies[move.copy]) and not _was_abandoned(step, move):
        stage = find_stage(step.after.copies[move.copy], move.target)
        require(stage in (Stage.RETIRING, Stage.RELEASING), "TIER-1", "{} keeps its target", move)
        is_paused = step.after.move_retry_at > step.now or not step.config.move_retry_ms
        require(is_paused, "TIER-1", "a failed move is retried at once")


@on_active_node(events.InstanceCloned)
def check_verified_move_takes_effect(step: NodeStep) -> None:
    """TIER-1: after a verified move, a copy is read from the target, unless a guard locks it."""
    state = step.after
    move = _find_finished_move(step)
    if move is None or state.flush_queue is not None:
        return
    copy = state.copies[move.copy]
    if not is_verified(copy) or step.event.manifest != copy.manifest:
        return
    if find_stage(copy, move.target) is Stage.VERIFIED:
        has_both = find_stage(copy, move.source) is Stage.VERIFIED
        require(not has_both, "TIER-1", "{} keeps two instances", copy)
    elif state.moves.get(copy.id) == move and not _was_abandoned(step, move):
        is_locked = any(guard.stay and guard.copy == copy.id for guard in state.guards.values())
        require(is_locked, "TIER-1", "{} has no effect", move)


@on_active_node(events.InstanceCloned)
def check_promotion_keeps_file(step: NodeStep) -> None:
    """TIER-1: a promoted copy keeps its file while the disk has space for it."""
    state = step.after
    move = _find_finished_move(step)
    if (
        move is None
        or move.source not in state.spares
        or move.copy not in step.before.lru[move.source]
    ):
        return
    if step.before.admission_queue or state.shortfall or step.get_room(move.source).header_slots:
        return
    copy = state.copies[move.copy]
    pool = state.slots[move.source]
    if (
        find_stage(copy, move.target) is Stage.VERIFIED
        and pool.spare + copy.spec.slots <= pool.free_slots
    ):
        require(
            find_stage(copy, move.source) is Stage.SPARE, "TIER-1", "a promotion deletes a file"
        )


@on_active_node()
def check_spare_files_fit(step: NodeStep) -> None:
    """CAP-1: the files of promoted copies take only space that is free on their device."""
    state = step.after
    for tier, spares in state.spares.items():
        if spares:
            pool = state.slots[tier]
            headers = step.get_room(tier).header_slots * (len(state.lru[tier]) + len(spares))
            missing = 0 if state.is_flush_retried else state.shortfall.get(tier, 0)
            taken = pool.spare + missing + headers
            require(taken <= pool.free_slots, "CAP-1", "the spares do not fit in {}", tier.name)


@on_active_node()
def check_new_file_leaves_space_for_headers(step: NodeStep) -> None:
    """CAP-1: a move writes a new file only if the headers of all files still fit."""
    before, after = step.before, step.after
    # A new copy may take the last slots, because the directory has admitted it.
    if after.moves == before.moves or before.admission_queue or after.copies.keys() - before.copies:
        return
    started = [move for key, move in after.moves.items() if move != before.moves.get(key)]
    written = [before.copies[move.copy] for move in started if move.target is Tier.SSD]
    if written and not any(map(has_file, written)):
        headers = step.get_room(Tier.SSD).header_slots * (len(after.lru[Tier.SSD]) + 1)
        require(
            headers <= after.slots[Tier.SSD].free_slots, "CAP-1", "{} overfill the disk", started
        )
