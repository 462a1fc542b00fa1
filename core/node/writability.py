"""Routing around a disk that refuses writes: it is read-only, gone, hung or returns I/O errors.

The I/O layer decides when that begins and ends. Meanwhile the tier gets no new instances, and no
copy moves into or out of it, so the directory knows which copies occupy memory. Heartbeats tell it
how much memory there is, and it evicts from there (`directory/records/stranded.py`).
"""

from __future__ import annotations

from pinfold.core.events import WritabilityChanged
from pinfold.core.evolve import evolve
from pinfold.core.ids import Tier
from pinfold.core.node.context import StepContext
from pinfold.core.node.freeing import report_if_only_file_is_left
from pinfold.core.node.state import NodeConfig, NodeState, OpKind
from pinfold.core.reports import DISK_IS_WRITABLE


def on_writability_changed(ctx: StepContext, event: WritabilityChanged) -> None:
    state = ctx.state
    was_writable = event.tier not in state.unwritable_tiers
    is_disk = event.tier is Tier.SSD and event.tier in state.slots
    if not is_disk or event.is_writable is was_writable:
        ctx.ignore_event()
        return
    ctx.heartbeat_due = True
    if event.is_writable:
        others = [tier for tier in state.unwritable_tiers if tier is not event.tier]
        state.unwritable_tiers = tuple(others)
        retry_releases_soon(ctx)
        return
    state.unwritable_tiers += (event.tier,)
    state.promotions.clear()
    waiting = [op.copy for op in state.ops.values()] + [copy for copy, _ in state.release_retries]
    for copy in dict.fromkeys(waiting):
        report_if_only_file_is_left(ctx, copy)
    if state.queued_releases:  # too many for one step, so an inventory reports their tiers
        ctx.request_inventory()


def retry_releases_soon(ctx: StepContext) -> None:
    """End the backoff of failed releases, because the directory or a flush needs their space."""
    retries = ctx.state.release_retries
    soon = ctx.now + min(ctx.config.release_retry_ms, ctx.config.release_retry_ms_max)
    for key, retry in retries.items():
        if retry.at > soon:
            retries[key] = evolve(retry, at=soon)


def count_memory_slots(state: NodeState, config: NodeConfig) -> int:
    """Return the value of `Heartbeat.memory_slots`."""
    if not state.unwritable_tiers:
        return DISK_IS_WRITABLE
    unusable = state.unwritable_tiers + state.lost_tiers
    quarantined = [pool.quarantined for tier, pool in state.slots.items() if tier not in unusable]
    capacity = config.count_capacity_without(unusable)
    return max(0, capacity - sum(quarantined) - _count_slots_of_promotions(state))


def _count_slots_of_promotions(state: NodeState) -> int:
    """Return the memory that waits for reads from the failed disk, which may never end.

    The directory counts those copies on the disk, so it would take their memory for free.
    """
    clones = [op.copy for op in state.ops.values() if op.kind is OpKind.CLONE]
    moves = [state.moves[copy] for copy in clones if copy in state.moves]
    return sum([move.slots for move in moves if move.source in state.unwritable_tiers])
