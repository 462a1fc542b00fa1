"""Decides which copies a node promotes or demotes between its own tiers (`local_moves.py`).

`local_moves_max` and `local_moves_bytes` bound the moves in flight. Queued promotions and orders
(`admission.py`) count toward a tier's usage, so demotion frees space for them.

Demoting a copy that still has a spare needs no write. On a full node, writing a copy to a file
displaces a spare, whose copy must later be written again. So the copy that has the spare is demoted
instead, unless it is hot (`is_hot`).

See Tiering within a node in protocol.md.
"""

from __future__ import annotations

from itertools import islice

from pinfold.core.commands import Spec
from pinfold.core.events import TierWithdrawn
from pinfold.core.evolve import evolve
from pinfold.core.ids import SLOT_BYTES, CopyId, Reason, Tier
from pinfold.core.node.context import StepContext
from pinfold.core.node.flushing import (
    end_stalled_flush,
    flush_to_disk,
    request_eviction,
    write_behind,
)
from pinfold.core.node.freeing import (
    discard_bad_instance,
    fall_back_to_spare_instance,
)
from pinfold.core.node.guards import is_copy_locked_in_its_tier
from pinfold.core.node.local_moves import MOVE_CANDIDATES_MAX, is_write_behind, start_local_move
from pinfold.core.node.state import (
    Copy,
    LocalMove,
    MovePurpose,
    NodeState,
    Place,
    Stage,
    TierRoom,
    find_instance_in_tier,
    find_readable_instance,
    find_spare_instance_of_copy,
)
from pinfold.core.node.tier_space import (
    count_header_slots,
    count_unoccupied_slots,
    release_spare_instances_that_do_not_fit,
)
from pinfold.core.orders import Prefetch
from pinfold.core.reports import Condition
from pinfold.core.runs import is_large_part
from pinfold.core.split_tables import link_if_large

PROMOTIONS_MAX = 4_096
"""Length of the promotion queue. Further requests are ignored."""


def rebalance_tiers(ctx: StepContext, *, is_admitting: bool = False) -> None:
    """Start the promotions, demotions and flushes that are due, and release displaced spares.

    Called at the end of each step that changed the state. With `is_admitting`, a flush keeps its
    queue, because an order in this step may yet displace a spare and leave free space.
    """
    state = ctx.state
    for tier in state.spares:
        release_spare_instances_that_do_not_fit(ctx, tier)
    if state.fenced:
        return
    if state.flush_queue is not None:
        flush_to_disk(ctx, state.flush_queue)
        if not is_admitting:
            request_eviction(ctx, state.flush_queue)
            end_stalled_flush(state, state.flush_queue)
        return
    if len(state.slots) == 1:
        return
    _start_promotions(ctx)
    start_demotions(ctx)
    if state.unwritten:
        write_behind(ctx)
    if not state.moves:
        # Drop the queued promotions: no demotion is running, so space for them will not become
        # free.
        state.promotions.clear()


def give_slots_to_surplus_files(ctx: StepContext) -> None:
    """Assign free slots to the files that have none, before any new copy can take them."""
    state = ctx.state
    for _ in range(PROMOTIONS_MAX):
        copy_id, tier = next(iter(state.surplus.items()))
        copy = state.copies.get(copy_id)
        place = None if copy is None else find_instance_in_tier(copy, tier)
        if copy and place and place.stage is Stage.VERIFIED and not place.slots:
            allocation = ctx.allocate_instance(copy_id, copy.spec, tier)
            if allocation is None:
                return
            ctx.replace_copy_instance_in_tier(copy, evolve(place, slots=allocation.slots))
            release_spare_instances_that_do_not_fit(ctx, tier)
        del state.surplus[copy_id]
        if not state.surplus:
            ctx.heartbeat_due = True
            return


def _can_start_move(ctx: StepContext) -> bool:
    """Return whether another move between local tiers may start now."""
    state = ctx.state
    config = ctx.config
    if state.fenced or state.flush_queue is not None or state.move_retry_at > ctx.now:
        return False
    moves = _list_promotions_and_demotions(ctx)
    if len(moves) >= config.local_moves_max:
        return False
    return sum([move.slots for move in moves]) * SLOT_BYTES < config.local_moves_bytes


def _list_promotions_and_demotions(ctx: StepContext) -> list[LocalMove]:
    return [move for move in ctx.state.moves.values() if not is_write_behind(ctx, move)]


def start_demotions(ctx: StepContext) -> None:
    """Start demotions from each tier that is under pressure."""
    tier_configs = ctx.config.tiers
    for index, tier_config in enumerate(tier_configs[:-1]):
        while _can_start_move(ctx) and _is_under_pressure(ctx, tier_config):
            if not _demote_coldest_copy(ctx, tier_config, tier_configs[index + 1 :]):
                break


def can_make_space(ctx: StepContext, spec: Spec, tier: Tier) -> bool:
    """Return whether demotion can free enough space in `tier` for this group.

    The group alone must not exceed the tier's low watermark.
    """
    for tier_config in ctx.config.tiers[:-1]:
        if tier_config.tier is tier:
            return (
                ctx.can_use_tier(spec, tier)
                and spec.slots * 100 <= tier_config.low_percent * tier_config.slots
            )
    return False


def has_outgoing_move(state: NodeState, tier: Tier) -> bool:
    """Return whether running I/O is moving a copy out of `tier`.

    A move that is blocked by a guard or a failed release does not count.
    """
    moves = [state.moves[op.copy] for op in state.ops.values() if op.copy in state.moves]
    return any(move.source is tier and can_finish(state, move) for move in moves)


def can_finish(state: NodeState, move: LocalMove) -> bool:
    """Return whether a move is worth waiting for: none of its tiers refuses writes."""
    return move.source not in state.unwritable_tiers and move.target not in state.unwritable_tiers


def on_tier_lost(ctx: StepContext, event: TierWithdrawn) -> None:
    """Report a lost tier's copies as lost, and stop advertising and using its space."""
    state = ctx.state
    if event.tier in state.lost_tiers or event.tier not in state.slots:
        ctx.ignore_event()
        return
    state.lost_tiers += (event.tier,)
    state.promotions.clear()
    ctx.heartbeat_due = True
    for copy in tuple(state.lru[event.tier]):
        discard_bad_instance(ctx, copy, event.tier, Reason.LOST)


def _is_under_pressure(ctx: StepContext, tier_config: TierRoom) -> bool:
    """Update and return whether a tier must demote copies.

    Pressure starts above the high watermark and ends at the low one. Slots that are already moving
    out do not count, unless an order is waiting and all those moves are blocked.
    """
    state = ctx.state
    moves = _list_promotions_and_demotions(ctx)
    leaving = sum([move.slots for move in moves if move.source is tier_config.tier])
    if state.admission_queue and not has_outgoing_move(state, tier_config.tier):
        leaving = 0
    staying = (
        state.slots[tier_config.tier].used
        - leaving
        + _count_queued_slot_demand(ctx, tier_config.tier)
    ) * 100
    under_pressure = state.under_pressure[tier_config.tier]
    if staying > tier_config.high_percent * tier_config.slots:
        under_pressure = True
    elif staying <= tier_config.low_percent * tier_config.slots:
        under_pressure = False
    if under_pressure != state.under_pressure[tier_config.tier]:
        state.under_pressure[tier_config.tier] = under_pressure
    return under_pressure


def _count_queued_slot_demand(ctx: StepContext, tier: Tier) -> int:
    """Return the slots in `tier` needed by the next batch of queued orders or promotions.

    Promotions count only if no order is queued.
    """
    state = ctx.state
    batch = ctx.config.local_moves_max
    if state.admission_queue:
        return sum(
            [
                each.demand
                for each in islice(state.admission_queue.values(), batch)
                if each.order.tier is tier
            ]
        )
    return sum(
        [slots for target, slots in islice(state.promotions.values(), batch) if target is tier]
    )


def _demote_coldest_copy(
    ctx: StepContext, tier_config: TierRoom, slower: tuple[TierRoom, ...]
) -> bool:
    state = ctx.state
    free = {
        each.tier: state.slots[each.tier].free_slots
        - count_header_slots(ctx, each.tier, len(state.moves) + 1)
        for each in slower
        if each.tier not in state.unwritable_tiers
    }
    if not free:
        return False
    for copy_id in islice(state.lru[tier_config.tier], MOVE_CANDIDATES_MAX + len(state.moves)):
        if _turn_write_behind_into_demotion(ctx, copy_id, slower[0].tier):
            return True
        if (copy_id, tier_config.tier) in state.guard_counts:
            continue
        copy = state.copies[copy_id]
        place = find_instance_in_tier(copy, tier_config.tier)
        spare = find_spare_instance_of_copy(copy)
        if place is None or len(copy.places) > (1 if spare is None else 2):
            continue
        # With write-behind every copy has a spare, so reverting would leave a middle tier empty.
        if ctx.config.write_behind and slower[0].slab:
            if start_local_move(ctx, copy, place, slower[0].tier):
                return True
        if spare is not None and spare.instance.tier in state.unwritable_tiers:
            continue
        if spare is not None:
            fall_back_to_spare_instance(ctx, copy, place, spare)
            return True
        for tier, slots in free.items():
            if copy.spec.slots <= slots and (
                _demote_instead_of_losing_spare(ctx, tier_config.tier, tier, copy.spec.slots)
                or start_local_move(ctx, copy, place, tier)
            ):
                return True
    return False


def _turn_write_behind_into_demotion(ctx: StepContext, copy_id: CopyId, target: Tier) -> bool:
    """Let a cold copy leave memory when its running write ends, so that no hotter one has to."""
    move = ctx.state.moves.get(copy_id)
    if move is None or move.target is not target or not is_write_behind(ctx, move):
        return False
    if any(guard.copy == copy_id for guard in ctx.state.guards.values()):
        return False  # its reader would keep the memory occupied
    ctx.state.moves[copy_id] = evolve(move, purpose=MovePurpose.TIERING)
    return True


def _demote_instead_of_losing_spare(ctx: StepContext, source: Tier, tier: Tier, slots: int) -> bool:
    """Revert the copy whose spare a write of `slots` to `tier` would displace, unless it is hot.

    Return whether a copy was demoted from `source`.
    """
    state = ctx.state
    if tier not in state.spares or slots <= count_unoccupied_slots(ctx, tier):
        return False
    for copy_id in islice(state.spares[tier], MOVE_CANDIDATES_MAX):
        copy = state.copies[copy_id]
        # Write-behind would at once write a hot copy's file again.
        if is_hot(state, copy) and not ctx.config.write_behind:
            return False
        place = find_instance_in_tier(copy, source)
        spare = find_spare_instance_of_copy(copy)
        is_read = (copy_id, source) in state.guard_counts or (copy_id, tier) in state.guard_counts
        if place is not None and spare is not None and len(copy.places) == 2 and not is_read:
            fall_back_to_spare_instance(ctx, copy, place, spare)
            return True
    return False


def queue_promotion(ctx: StepContext, copy: Copy) -> None:
    """Queue a copy for promotion to the fastest tier that can hold it."""
    place = find_readable_instance(copy, ctx.config)
    if place is None or not ctx.config.promote or len(ctx.state.promotions) >= PROMOTIONS_MAX:
        return
    if place.instance.tier in ctx.state.unwritable_tiers:
        return
    move = ctx.state.moves.get(copy.id)
    for tier_config in ctx.config.tiers:
        if tier_config.tier is place.instance.tier or copy.id in ctx.state.surplus:
            return
        if move is not None and move.target is tier_config.tier:
            return  # it has its slots there, and a demand for more would demote other copies
        if can_make_space(ctx, copy.spec, tier_config.tier):
            ctx.state.promotions[copy.id] = (tier_config.tier, copy.spec.slots)
            return


def promote_before_read(
    ctx: StepContext, copy: Copy, blocks: tuple[int, ...], span: int = 0
) -> None:
    """Start promoting a copy whose file is about to be read, or cancel its queued promotion.

    The load follows the promotion and uses its bytes, so the file is read once. A read never waits
    for a demotion: if memory is full, it only makes space for later reads. A read that is split
    into several requests is decided by the first. A read of less than half of a run promotes it
    only if that was queued anyway. `span` is as in `Read`.
    """
    state = ctx.state
    is_finished = len(copy.spec.sizes) - 1 in blocks
    if is_finished:
        state.split_reads.pop(copy.id, None)
    if not any(place.instance.tier in state.spares for place in copy.places):
        return
    was_queued = state.promotions.pop(copy.id, None) is not None
    if copy.spec.members:
        is_worthwhile = was_queued or is_large_part(copy.spec, max(span, len(blocks)))
        will_finish = blocks[0] + span == len(copy.spec.sizes)
    else:
        is_worthwhile = 0 in blocks
        will_finish = True
    if not is_worthwhile:
        return
    # A client interleaves the requests of many groups. Promoting them all would displace the first
    # ones before their remaining blocks are read.
    state.split_reads = {
        other: slots for other, slots in state.split_reads.items() if _has_two_places(state, other)
    }
    unfinished = sum(state.split_reads.values())
    if unfinished and 2 * (unfinished + copy.spec.slots) > _count_promotion_space(ctx):
        return
    if len(copy.places) == 1:
        queued, state.promotions = state.promotions, {}
        queue_promotion(ctx, copy)
        _start_promotions(ctx)
        start_demotions(ctx)
        state.promotions = queued
    if will_finish and not is_finished and _has_two_places(state, copy.id):
        state.split_reads[copy.id] = copy.spec.slots


def _has_two_places(state: NodeState, copy: CopyId) -> bool:
    return copy in state.copies and len(state.copies[copy].places) == 2


def _count_promotion_space(ctx: StepContext) -> int:
    """Return the slots that promoted copies can take before they displace each other."""
    state = ctx.state
    space = sum([tier_config.slots for tier_config in ctx.config.tiers[:-1]])
    if state.spares:
        space = min(space, max(1, sum([slots.free_slots for slots in state.slots.values()])))
    return space


def promote_after_read(ctx: StepContext, copy: Copy, tier: Tier) -> None:
    """Queue the promotion of a copy that was read from `tier`.

    This reads a file for a second time, which only a hot copy is worth.
    """
    if tier not in ctx.state.spares or is_hot(ctx.state, copy):
        queue_promotion(ctx, copy)


def is_hot(state: NodeState, copy: Copy) -> bool:
    """Return whether recent reads of a copy have cost more than reading it whole."""
    return state.recent_reads.get(copy.id, 0) > len(copy.spec.chunks)


def record_read(state: NodeState, copy: CopyId, chunks: int) -> None:
    """Add chunks of a copy to `recent_reads`, if it has a file and memory to compete for."""
    spec = state.copies[copy].spec
    places = state.copies[copy].places
    if len(state.slots) == 1 or not any(place.instance.tier in state.spares for place in places):
        return
    recent = state.recent_reads = link_if_large(state.recent_reads)
    recent[copy] = min(recent.pop(copy, 0) + chunks, len(spec.chunks) + 1)
    in_memory = sum([len(lru) for tier, lru in state.lru.items() if tier not in state.spares])
    if spec.members:
        # Short hits do not fill memory, so the runs that would fit into it count as well.
        free = [pool.free_slots for tier, pool in state.slots.items() if tier not in state.spares]
        in_memory += sum(free) // max(1, spec.slots)
    while len(recent) > max(1, in_memory):
        del recent[next(iter(recent))]


def on_prefetch(ctx: StepContext, hint: Prefetch) -> None:
    """Promote the leading copies of a prefetch hint, up to half of the faster tiers' capacity.

    The limit keeps a long chain from displacing its own first groups. On a full node, they
    displace each other sooner, so the limit is half of the node's free space.
    """
    state = ctx.state
    budget = _count_promotion_space(ctx)
    for copy in filter(None, map(state.copies.get, hint.copies)):
        if budget <= 0:
            return
        budget -= 2 * copy.spec.slots
        for lru in state.lru.values():
            if copy.id in lru:
                lru.move_to_end(copy.id)
        queue_promotion(ctx, copy)


def _start_promotions(ctx: StepContext) -> None:
    """Start queued promotions while they fit. Waiting orders get free space first."""
    state = ctx.state
    while state.promotions and not state.admission_queue and _can_start_move(ctx):
        copy_id, (tier, _) = next(iter(state.promotions.items()))
        copy = state.copies.get(copy_id)
        if copy is not None and (place := _find_instance_to_promote(ctx, copy)):
            tier_order = [tier_config.tier for tier_config in ctx.config.tiers]
            is_slower = tier_order.index(place.instance.tier) > tier_order.index(tier)
            if (
                is_slower
                and not is_copy_locked_in_its_tier(state, copy_id)
                and not start_local_move(ctx, copy, place, tier)
            ):
                return
        del state.promotions[copy_id]


def _find_instance_to_promote(ctx: StepContext, copy: Copy) -> Place | None:
    """Return a verified copy's only instance. With write-behind, its spare does not count."""
    places = list(copy.places)
    if ctx.config.write_behind:
        places = [place for place in places if place.stage is not Stage.SPARE]
    return places[0] if copy.condition is Condition.VERIFIED and len(places) == 1 else None
