"""The rules about the flush that writes a stopping node's memory to its disk."""

from __future__ import annotations

from pinfold.core import effects, reports
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.node import flushing, local_moves, tier_space
from pinfold.core.node.state import Copy, NodeState, OpKind, Stage
from pinfold.core.orders import NO_SPACE_GRANT
from pinfold.verify.promises.node_step import (
    NodeStep,
    find_stage,
    find_tier,
    has_file,
    is_verified,
    on_active_node,
    on_node_step,
)
from pinfold.verify.promises.rules import require


@on_node_step()
def check_copy_that_fits_is_flushed(step: NodeStep) -> None:
    """FLUSH-1: a memory-only copy is written or queued, unless the disk has no space for it."""
    state = step.after
    if state.flush_queue is None or Tier.SSD not in state.slots or state.unwritable_tiers:
        return
    for copy in state.copies.values():
        if _is_owed(step, copy) and copy.id not in state.flush_queue:
            fits = copy.spec.slots <= _count_free_disk_slots(step)
            require(not fits, "FLUSH-1", "{} fits, but is not flushed", copy.id)


def _is_owed(step: NodeStep, copy: Copy) -> bool:
    if not is_verified(copy) or has_file(copy):
        return False
    # A guard or a failed release can keep a copy in two tiers, and so from being flushed.
    if len(copy.places) > 1 and not any(op.copy == copy.id for op in step.after.ops.values()):
        return False
    return _was_pending(step, copy.id) or not is_verified(step.before.copies.get(copy.id))


def _was_pending(step: NodeStep, key: CopyId) -> bool:
    return step.before.flush_queue is None or key in step.before.flush_queue


@on_active_node()
def check_flush_returns_to_copy_without_space(step: NodeStep) -> None:
    """FLUSH-1: a copy whose write found the disk full is queued again, but not without a limit."""
    before, after = step.before, step.after
    op = step.op
    if before.flush_queue is None or op is None or step.failure is not Reason.NO_SPACE:
        return
    if op.kind is not OpKind.CLONE or op.copy not in before.moves or op.copy in before.flush_queue:
        return
    if is_verified(after.copies.get(op.copy)) and not _has_lasting_file(after, op.copy):
        retries = before.flush_retries.get(op.copy, 0)
        if op.copy in (after.flush_queue or ()):
            is_counted = retries < after.flush_retries[op.copy] <= tier_space.FLUSH_RETRIES_MAX
            require(is_counted, "FLUSH-1", "a flush retries {} without a limit", op.copy)
        else:
            is_hopeless = retries >= tier_space.FLUSH_RETRIES_MAX or not _may_free_space(step)
            require(is_hopeless, "FLUSH-1", "a flush gives up {} at a full disk", op.copy)


def _count_free_disk_slots(step: NodeStep) -> int:
    state = step.after
    pool = state.slots[Tier.SSD]
    files = len(state.lru[Tier.SSD]) + len(state.spares[Tier.SSD]) + len(state.moves)
    headers = (files + 1) * step.get_room(Tier.SSD).header_slots
    return pool.free_slots - pool.spare - state.shortfall.get(Tier.SSD, 0) - headers


@on_active_node()
def check_flush_ends_after_its_writes(step: NodeStep) -> None:
    """FLUSH-1: a flush is complete exactly when no copy is queued or being written."""
    state = step.after
    if state.flush_queue is not None:
        is_writing = any(
            op.kind is OpKind.CLONE and op.copy in state.moves for op in state.ops.values()
        )
        is_over = not (state.flush_queue or is_writing)
        require(
            flushing.is_flush_complete(state) == is_over,
            "FLUSH-1",
            "a flush ends at the wrong time",
        )


@on_active_node()
def check_flush_waits_for_something(step: NodeStep) -> None:
    """FLUSH-1: a copy stays queued only while I/O runs, or the directory is asked for space."""
    state = step.after
    if state.flush_queue:
        is_asking = state.eviction_request.id != 0
        require(state.ops or is_asking, "FLUSH-1", "a flush waits, although nothing runs")


@on_active_node()
def check_flush_keeps_copy_that_may_fit(step: NodeStep) -> None:
    """FLUSH-1: no copy is given up while a running move or release may still free space for it."""
    before, after = step.before, step.after
    if after.flush_queue is None or not _may_free_space(step):
        return
    for tier in before.lru.keys() - before.spares:
        for key in before.lru[tier].keys() & after.lru[tier]:
            is_saved = _has_lasting_file(before, key) or _has_lasting_file(after, key)
            if _was_pending(step, key) and not is_saved:
                require(
                    key in after.flush_queue, "FLUSH-1", "a flush gives up a copy that may yet fit"
                )


def _may_free_space(step: NodeStep) -> bool:
    ops = list(step.after.ops.values())
    if step.before.admission_queue:  # a waiting order may start I/O after the flush has looked
        ops = [op for op in ops if op.job in step.before.ops]
    return any(op.kind in (OpKind.CLONE, OpKind.RELEASE) for op in ops)


def _has_lasting_file(state: NodeState, key: CopyId) -> bool:
    places = state.copies[key].places
    return any(
        each.instance.tier in state.spares and each.stage < Stage.RETIRING for each in places
    )


@on_active_node()
def check_flush_keeps_existing_files(step: NodeStep) -> None:
    """FLUSH-1: a flush does not make space by deleting the file of another copy in memory."""
    before, after = step.before, step.after
    if after.flush_queue is None or not _list_new_writes(step) or _has_other_need_for_space(step):
        return
    guarded = {key for key, _ in (*before.guard_counts, *after.guard_counts)}
    for key in before.spares.get(Tier.SSD, ()):
        if key not in guarded and find_tier(after.copies.get(key)) is find_tier(before.copies[key]):
            require(key in after.spares[Tier.SSD], "FLUSH-1", "{} loses its file", key)


def _list_new_writes(step: NodeStep) -> list[effects.CloneInstance]:
    return [io for io in step.list_io(effects.CloneInstance) if io.target.tier is Tier.SSD]


def _has_other_need_for_space(step: NodeStep) -> bool:
    before, after = step.before, step.after
    has_new_copy = before.admission_queue or after.copies.keys() - before.copies
    has_shrunk = before.surplus or before.shortfall != after.shortfall
    return bool(has_new_copy or has_shrunk or step.get_room(Tier.SSD).header_slots)


@on_active_node()
def check_flush_waits_for_eviction(step: NodeStep) -> None:
    """FLUSH-1: a flush awaits space until a deadline, and asks again only after a grant."""
    before, after = step.before, step.after
    if before.flush_queue is None or not (request := before.eviction_request.id):
        return
    is_late = before.eviction_deadline <= step.now
    if after.eviction_request.id == request:
        require(not (is_late and step.is_tick), "FLUSH-1", "a flush waits without a limit")
        return
    grant = getattr(step.event, "evicted", NO_SPACE_GRANT)
    is_answered = grant.request_id == request
    require(is_answered or is_late, "FLUSH-1", "a flush does not wait for its eviction")
    # A response can overtake the orders that free the space.
    is_granted = is_answered and grant.slots > 0 and grant.last_order <= step.old_link.number
    require(after.may_request_eviction == is_granted, "FLUSH-1", "{} is misread", step.event)


@on_active_node(reports.Heartbeat)
def check_flush_asks_only_for_missing_space(step: NodeStep) -> None:
    """FLUSH-1: a flush asks for no more space than its disk lacks, and none that is being freed."""
    for heartbeat in step.list_sent(reports.Heartbeat):
        request = heartbeat.evict
        if request.id > step.before.eviction_request.id:
            is_usable = _list_unsaved(step) and not step.after.release_retries
            is_missing = 0 < request.slots <= _count_missing_slots(step)
            require(is_usable and is_missing, "FLUSH-1", "a flush cannot use {}", request)


@on_active_node()
def check_flush_asks_before_giving_up(step: NodeStep) -> None:
    """FLUSH-1: a flush gives up no copy while it could still ask the directory for space."""
    before, after = step.before, step.after
    can_ask = after.may_request_eviction and step.link.registered and not after.release_retries
    if after.flush_queue != [] or not can_ask or (after.is_flush_retried and after.shortfall):
        return
    pending = list(before.copies) if before.flush_queue is None else before.flush_queue
    if len(pending) > local_moves.MOVE_CANDIDATES_MAX:  # a step examines only this many
        return
    for copy in _list_unsaved(step):
        was_ready = copy.id in pending and len(before.copies[copy.id].places) == 1
        require(not was_ready, "FLUSH-1", "{} is lost without an eviction", copy.id)


def _list_unsaved(step: NodeStep) -> list[Copy]:
    """Return the copies that are only in one memory tier, and would fit on the empty disk."""
    state = step.after
    disk = step.config.tiers[-1]
    if disk.slab or disk.tier in state.lost_tiers + state.unwritable_tiers:
        return []
    usable = disk.slots - state.shortfall.get(disk.tier, 0)
    return [
        copy
        for copy in state.copies.values()
        if [place.stage for place in copy.places] == [Stage.VERIFIED] and not has_file(copy)
        if copy.spec.slots + disk.header_slots <= usable
    ]


def _count_missing_slots(step: NodeStep) -> int:
    state = step.after
    disk = step.config.tiers[-1]
    files = [copy for copy in state.copies.values() if find_stage(copy, disk.tier) is not None]
    files += _list_unsaved(step)
    headers = disk.header_slots * (len(files) + len(state.moves))
    usable = disk.slots - state.shortfall.get(disk.tier, 0) - state.slots[disk.tier].quarantined
    return sum(copy.spec.slots for copy in files) + headers - usable
