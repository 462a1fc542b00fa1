"""The space that a tier's device really has, beside file headers and spares, or once it is full.

A spare returns its slots, so it does not count as used, and the oldest spares are released as soon
as their space is needed.
"""

from __future__ import annotations

from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Tier
from pinfold.core.node.allocator import count_slots
from pinfold.core.node.context import StepContext
from pinfold.core.node.freeing import (
    release_retired_instances_not_in_use,
)
from pinfold.core.node.state import (
    NodeState,
    OpKind,
    Stage,
    StorageOp,
    find_instance_in_tier,
    find_spare_instance_of_copy,
)

FLUSH_RETRIES_MAX = 4
"""How often a flush returns to one copy. Each try may evict, and evicting may free no space."""


def count_header_slots(ctx: StepContext, tier: Tier, additional: int) -> int:
    """Return the header slots for the readable copies in `tier` plus `additional` copies."""
    per_copy = next(
        tier_config.header_slots for tier_config in ctx.config.tiers if tier_config.tier is tier
    )
    return per_copy * (len(ctx.state.lru[tier]) + additional)


def count_unoccupied_slots(ctx: StepContext, tier: Tier) -> int:
    """Return the slots that one more file can take in `tier` without displacing a spare."""
    state = ctx.state
    slots = state.slots[tier]
    headers = count_header_slots(ctx, tier, len(state.spares[tier]) + len(state.moves) + 1)
    return slots.free_slots - slots.spare - state.shortfall.get(tier, 0) - headers


def release_spare_instances_that_do_not_fit(ctx: StepContext, tier: Tier) -> None:
    """Release the oldest spares of `tier` until the rest fit in its usable free space."""
    state = ctx.state
    spares = state.spares.get(tier)
    # A retry of a flush must not delete the files that it is to add to.
    short = 0 if state.is_flush_retried else state.shortfall.get(tier, 0)
    while (
        spares
        and state.slots[tier].spare + short + count_header_slots(ctx, tier, len(spares))
        > state.slots[tier].free_slots
    ):
        copy = state.copies[next(iter(spares))]
        spare = find_spare_instance_of_copy(copy)
        if spare is None:
            raise InvariantViolation(
                "CAP-1", f"{copy.id} is wrongly listed as a spare of {tier.name}"
            )
        ctx.replace_copy_instance_in_tier(copy, evolve(spare, stage=Stage.RETIRING))
        release_retired_instances_not_in_use(ctx, copy.id)
        retry_flush_of_copy(state, copy.id)


def retry_flush_of_copy(state: NodeState, copy: CopyId) -> None:
    """Let a running flush ask for space for a copy whose file did not fit, or was displaced.

    Only a failed write reveals the device's limit, and a short-lived node's first is in its flush.
    """
    queue = state.flush_queue
    retries = state.flush_retries.get(copy, 0)
    if queue is not None and retries < FLUSH_RETRIES_MAX and copy not in queue:
        state.flush_retries[copy] = retries + 1
        queue.append(copy)


def reduce_capacity_of_full_tier(ctx: StepContext, op: StorageOp) -> None:
    """Lower a tier's advertised capacity after a write found its device full."""
    state = ctx.state
    slots = state.slots.get(op.tier)
    if slots is not None:
        writing = {
            other.copy: other for other in (*state.ops.values(), op) if other.tier is op.tier
        }
        unwritten = sum(
            [
                _count_instance_slots(ctx, other)
                for other in writing.values()
                if other is op or other.kind is OpKind.CLONE
            ]
        )
        occupied = slots.used + slots.spare + count_header_slots(ctx, op.tier, 0) - unwritten
        _set_tier_missing_slot_count(
            ctx,
            op.tier,
            max(state.shortfall.get(op.tier, 0), slots.capacity - occupied),
            keep_slots=_count_instance_slots(ctx, op),
        )


def restore_configured_tier_capacity(ctx: StepContext) -> None:
    """Advertise the full configured capacity again, after a device was found full.

    This lets new writes arrive, which are the only way to learn whether the device has space again.
    """
    for tier in tuple(ctx.state.shortfall):
        _set_tier_missing_slot_count(ctx, tier, 0)


def raise_capacity_after_write(ctx: StepContext, op: StorageOp) -> None:
    """Reduce a tier's capacity shortfall after a successful write.

    The write shows that the device holds at least the slots that are in use.
    """
    short = ctx.state.shortfall.get(op.tier, 0)
    if short:
        slots = ctx.state.slots[op.tier]
        _set_tier_missing_slot_count(ctx, op.tier, min(short, slots.free_slots - slots.spare))


def _count_instance_slots(ctx: StepContext, op: StorageOp) -> int:
    """Return the slots of the whole instance that an operation writes, or 0 if it is gone."""
    copy = ctx.state.copies.get(op.copy)
    place = find_instance_in_tier(copy, op.tier) if copy is not None else None
    return count_slots(place.slots) if place is not None else 0


def _set_tier_missing_slot_count(
    ctx: StepContext, tier: Tier, short: int, keep_slots: int = 0
) -> None:
    """Record that the device of `tier` lacks `short` of its configured slots.

    The node still advertises at least `keep_slots` of capacity, so that later writes can test
    whether the device has space again.
    """
    state = ctx.state
    config = ctx.config
    other_tiers = sum([count for other, count in state.shortfall.items() if other is not tier])
    total = sum([tier_config.slots for tier_config in config.tiers])
    shortfall = max(
        0,
        min(short, (config.capacity - keep_slots) * total // max(1, config.capacity) - other_tiers),
    )
    if shortfall != state.shortfall.get(tier, 0):
        ctx.heartbeat_due = True
        if shortfall:
            state.shortfall[tier] = shortfall
        else:
            del state.shortfall[tier]
