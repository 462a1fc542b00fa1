"""Moves between a node's own tiers, which need no directory, new copy ID or new epoch.

    source VERIFIED -> target FILLING -> target VERIFIED, source RETIRING -> source released

Both instances occupy slots until the source is released, so the move lasts until then.
`local_moves_max` and `local_moves_bytes` bound the moves in flight. A failed move loses no data.
Queued promotions and orders (`admission.py`) count toward a tier's usage, so demotion frees space
for them.

A copy promoted from a file keeps that file, because memory does not survive a restart: the source
becomes SPARE instead of RETIRING. A spare returns its slots, so it does not count as used, and the
oldest spares are released as soon as their space is needed. Demoting a copy that still has a spare
needs no write. On shutdown, a node writes spares for the copies that are only in memory.
If they do not fit, it asks the directory to evict, which alone knows the holds and the order.
With `write_behind`, it does both all the time.

On a full node, writing a copy to a file displaces a spare, whose copy must later be written again.
So the copy that has the spare is demoted instead, unless it is hot (`is_hot`).

See Tiering within a node in protocol.md.
"""

from __future__ import annotations

from itertools import islice

from pinfold.core.commands import Spec
from pinfold.core.effects import CloneInstance
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import EndAsked, InstanceCloned, TierWithdrawn, WorkFailed
from pinfold.core.evolve import evolve
from pinfold.core.ids import SLOT_BYTES, CopyId, Reason, Tier
from pinfold.core.node.allocator import count_slots, release_slots
from pinfold.core.node.context import StepContext
from pinfold.core.node.freeing import (
    discard_bad_instance,
    fall_back_to_spare_instance,
    release_retired_instances_not_in_use,
)
from pinfold.core.node.guards import is_copy_locked_in_its_tier
from pinfold.core.node.state import (
    Copy,
    LocalMove,
    NodeState,
    OpKind,
    Place,
    Stage,
    StorageOp,
    TierRoom,
    find_instance_in_tier,
    find_readable_instance,
    find_spare_instance_of_copy,
)
from pinfold.core.orders import Prefetch
from pinfold.core.reports import Condition, TierChanged
from pinfold.core.runs import is_large_part
from pinfold.core.split_tables import link_if_large

MOVE_CANDIDATES_MAX = 64
"""Maximum number of copies that one demotion or flush may skip while it looks for a copy to move.

A copy is skipped if it is guarded or fits in no slower tier. Demotion starts with the coldest copy.
"""

FLUSH_AHEAD_SLOTS = 2**30 // SLOT_BYTES
"""How far evictions may run ahead of a flush's completed writes, in case its time runs out."""

EVICTION_WAIT_MS = 5_000
"""How long a flush waits for the directory, which covers a failover."""

PROMOTIONS_MAX = 4_096
"""Length of the promotion queue. Further requests are ignored."""


def rebalance_tiers(ctx: StepContext, *, is_admitting: bool = False) -> None:
    """Start the promotions, demotions and flushes that are due, and release displaced spares.

    Called at the end of each step that changed the state. With `is_admitting`, a flush keeps its
    queue, because an order in this step may yet displace a spare and leave free space.
    """
    state = ctx.state
    for tier in state.spares:
        _release_spare_instances_that_do_not_fit(ctx, tier)
    if state.fenced:
        return
    if state.flush_queue is not None:
        _flush_to_disk(ctx, state.flush_queue)
        if not is_admitting:
            _request_eviction(ctx, state.flush_queue)
            _end_stalled_flush(state, state.flush_queue)
        return
    if len(state.slots) == 1:
        return
    _start_promotions(ctx)
    start_demotions(ctx)
    if state.unwritten:
        _write_behind(ctx)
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
            _release_spare_instances_that_do_not_fit(ctx, tier)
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
    return [move for move in ctx.state.moves.values() if not _is_write_behind(ctx, move)]


def _is_write_behind(ctx: StepContext, move: LocalMove) -> bool:
    """Return whether a move only writes a spare, and so frees no memory."""
    return move.exempt and move.copy in ctx.state.unwritten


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


def on_shutdown_requested(ctx: StepContext, _event: EndAsked) -> None:
    """Start flushing memory-only copies to disk, hottest first. Duplicate events are ignored.

    From now on, copies move only to files. Devices that were found full are tried again, because
    underestimating their space would now lose data.
    """
    if ctx.state.flush_queue is None:
        restore_configured_tier_capacity(ctx)
        resume_write_behind(ctx)
        ctx.state.flush_queue = list_memory_only_copies(ctx.state)
    else:
        ctx.ignore_event()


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


def list_memory_only_copies(state: NodeState) -> list[CopyId]:
    """Return the verified copies without a file, which a restart would lose, hottest last."""
    memory_lrus = [lru for tier, lru in state.lru.items() if tier not in state.spares]
    return [
        copy
        for lru in reversed(memory_lrus)
        for copy in lru
        if find_spare_instance_of_copy(state.copies[copy]) is None
    ]


def is_flush_complete(state: NodeState) -> bool:
    """Return whether the shutdown flush has no queued copy and no running local move."""
    return not state.flush_queue and not any(
        op.kind is OpKind.CLONE and is_local_move(op, op.copy) for op in state.ops.values()
    )


def _write_behind(ctx: StepContext) -> None:
    """Flush a batch of the newest copies that have no file, or ask for the space to do so.

    One batch runs at a time, so the copies that arrive meanwhile share the next one's sync.
    """
    state = ctx.state
    if state.move_retry_at > ctx.now or state.unwritable_tiers:
        return
    if any(op.kind is OpKind.CLONE and op.copy in state.unwritten for op in state.ops.values()):
        return
    batch = list[CopyId]()
    batch_bytes = 0
    for copy_id in islice(reversed(state.unwritten), MOVE_CANDIDATES_MAX):
        slots = state.copies[copy_id].spec.slots
        if batch_bytes < ctx.config.local_moves_bytes and slots <= _count_largest_file_slots(ctx):
            batch.insert(0, copy_id)  # a flush starts at the end
            batch_bytes += slots * SLOT_BYTES
    _flush_to_disk(ctx, batch)
    _request_eviction(ctx, batch)


def resume_write_behind(ctx: StepContext) -> None:
    """Let write-behind ask for space again, because the holds that denied it may have ended."""
    if ctx.config.write_behind and ctx.state.flush_queue is None:
        ctx.state.may_request_eviction = True


def _flush_to_disk(ctx: StepContext, queue: list[CopyId]) -> None:
    """Start writing spares for the queued memory-only copies that fit in free file space.

    Copies that do not fit stay queued while clones or releases are running, which may free space.
    A copy that is moving between tiers, or whose old file is being released, waits for that.
    """
    state = ctx.state
    skipped = list[CopyId]()
    # A move without I/O waits for a reader or a failed release, and may outlast the flush.
    blocked = len(state.moves.keys() - {op.copy for op in state.ops.values()})
    moves_max = ctx.config.jobs_max + blocked
    while queue and len(state.moves) < moves_max and len(skipped) < MOVE_CANDIDATES_MAX:
        copy = state.copies.get(queue.pop())
        if copy is None or copy.condition is not Condition.VERIFIED:
            continue
        if any(
            place.instance.tier in state.spares and place.stage < Stage.RETIRING
            for place in copy.places
        ):
            continue
        if len(copy.places) != 1:
            skipped.append(copy.id)
            continue
        for tier in state.spares:
            if _count_unoccupied_slots(ctx, tier) >= copy.spec.slots and _start_local_move(
                ctx, copy, copy.places[0], tier, exempt=True
            ):
                break
        else:
            skipped.append(copy.id)
    queue += reversed(skipped)


def _request_eviction(ctx: StepContext, queue: list[CopyId]) -> None:
    """Ask the directory for the disk space that the next queued copies lack.

    Running releases may yet provide that space. After a failed one, evicting would not.
    """
    state = ctx.state
    if state.eviction_request[0]:
        if state.eviction_deadline <= ctx.now:
            end_eviction_request(state, has_evicted=False)
    elif (
        state.may_request_eviction
        and not state.release_retries
        and all(link.registered for link in state.links.values())
        and not any(_will_free_slots(state, op) for op in state.ops.values())
        and (slots := _count_slots_that_flush_lacks(ctx, queue))
    ):
        state.eviction_request = ctx.allocate_process_unique_id(), slots
        state.eviction_deadline = ctx.now + EVICTION_WAIT_MS
        ctx.heartbeat_due = True


def _will_free_slots(state: NodeState, op: StorageOp) -> bool:
    moving = state.copies.get(op.copy) if op.copy in state.moves else None
    return op.kind is OpKind.RELEASE or (
        moving is not None and moving.condition is Condition.FREEING
    )


def _count_slots_that_flush_lacks(ctx: StepContext, queue: list[CopyId]) -> int:
    state = ctx.state
    disk = ctx.config.tiers[-1]
    if disk.tier not in state.spares or disk.tier in state.lost_tiers + state.unwritable_tiers:
        return 0
    largest = _count_largest_file_slots(ctx)
    budget = FLUSH_AHEAD_SLOTS - sum([move.slots for move in state.moves.values()])
    data = headers = 0
    for copy in filter(None, map(state.copies.get, islice(reversed(queue), MOVE_CANDIDATES_MAX))):
        is_waiting = copy.condition is Condition.VERIFIED and len(copy.places) == 1
        is_waiting &= copy.id not in state.lru[disk.tier] and copy.spec.slots <= largest
        if is_waiting and data < budget:
            data += copy.spec.slots
            headers += disk.header_slots
    lacking = data + headers - disk.header_slots - _count_unoccupied_slots(ctx, disk.tier)
    # The directory counts only data, but its victims free their headers too.
    return max(1, lacking * data // (data + headers)) if data and lacking > 0 else 0


def _count_largest_file_slots(ctx: StepContext) -> int:
    disk = ctx.config.tiers[-1]
    return disk.slots - disk.header_slots - ctx.state.shortfall.get(disk.tier, 0)


def end_eviction_request(state: NodeState, *, has_evicted: bool) -> None:
    state.eviction_request = (0, 0)
    state.eviction_deadline = 0
    state.may_request_eviction = has_evicted


def _end_stalled_flush(state: NodeState, queue: list[CopyId]) -> None:
    if not state.eviction_request[0] and not any(
        op.kind in (OpKind.CLONE, OpKind.RELEASE) or op.copy in state.moves
        for op in state.ops.values()
    ):
        queue.clear()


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


def _count_header_slots(ctx: StepContext, tier: Tier, additional: int) -> int:
    """Return the header slots for the readable copies in `tier` plus `additional` copies."""
    per_copy = next(
        tier_config.header_slots for tier_config in ctx.config.tiers if tier_config.tier is tier
    )
    return per_copy * (len(ctx.state.lru[tier]) + additional)


def _demote_coldest_copy(
    ctx: StepContext, tier_config: TierRoom, slower: tuple[TierRoom, ...]
) -> bool:
    state = ctx.state
    free = {
        each.tier: state.slots[each.tier].free_slots
        - _count_header_slots(ctx, each.tier, len(state.moves) + 1)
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
            if _start_local_move(ctx, copy, place, slower[0].tier):
                return True
        if spare is not None and spare.instance.tier in state.unwritable_tiers:
            continue
        if spare is not None:
            fall_back_to_spare_instance(ctx, copy, place, spare)
            return True
        for tier, slots in free.items():
            if copy.spec.slots <= slots and (
                _demote_instead_of_losing_spare(ctx, tier_config.tier, tier, copy.spec.slots)
                or _start_local_move(ctx, copy, place, tier)
            ):
                return True
    return False


def _turn_write_behind_into_demotion(ctx: StepContext, copy_id: CopyId, target: Tier) -> bool:
    """Let a cold copy leave memory when its running write ends, so that no hotter one has to."""
    move = ctx.state.moves.get(copy_id)
    if move is None or move.target is not target or not _is_write_behind(ctx, move):
        return False
    if is_copy_locked_in_its_tier(ctx.state, copy_id):
        return False
    ctx.state.moves[copy_id] = evolve(move, exempt=False)
    return True


def _demote_instead_of_losing_spare(ctx: StepContext, source: Tier, tier: Tier, slots: int) -> bool:
    """Revert the copy whose spare a write of `slots` to `tier` would displace, unless it is hot.

    Return whether a copy was demoted from `source`.
    """
    state = ctx.state
    if tier not in state.spares or slots <= _count_unoccupied_slots(ctx, tier):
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


def _count_unoccupied_slots(ctx: StepContext, tier: Tier) -> int:
    """Return the slots that one more file can take in `tier` without displacing a spare."""
    state = ctx.state
    slots = state.slots[tier]
    headers = _count_header_slots(ctx, tier, len(state.spares[tier]) + len(state.moves) + 1)
    return slots.free_slots - slots.spare - state.shortfall.get(tier, 0) - headers


def _release_spare_instances_that_do_not_fit(ctx: StepContext, tier: Tier) -> None:
    """Release the oldest spares of `tier` until the rest fit in its usable free space."""
    state = ctx.state
    spares = state.spares.get(tier)
    short = state.shortfall.get(tier, 0)
    while (
        spares
        and state.slots[tier].spare + short + _count_header_slots(ctx, tier, len(spares))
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


def queue_promotion(ctx: StepContext, copy: Copy) -> None:
    """Queue a copy for promotion to the fastest tier that can hold it."""
    place = find_readable_instance(copy, ctx.config)
    if place is None or not ctx.config.promote or len(ctx.state.promotions) >= PROMOTIONS_MAX:
        return
    if place.instance.tier in ctx.state.unwritable_tiers:
        return
    for tier_config in ctx.config.tiers:
        if tier_config.tier is place.instance.tier or copy.id in ctx.state.surplus:
            return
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
                and not _start_local_move(ctx, copy, place, tier)
            ):
                return
        del state.promotions[copy_id]


def _find_instance_to_promote(ctx: StepContext, copy: Copy) -> Place | None:
    """Return a verified copy's only instance. With write-behind, its spare does not count."""
    places = list(copy.places)
    if ctx.config.write_behind:
        places = [place for place in places if place.stage is not Stage.SPARE]
    return places[0] if copy.condition is Condition.VERIFIED and len(places) == 1 else None


def _start_local_move(
    ctx: StepContext, copy: Copy, source: Place, tier: Tier, *, exempt: bool = False
) -> bool:
    if tier in ctx.state.unwritable_tiers:
        return False
    target = ctx.allocate_instance(copy.id, copy.spec, tier)
    if target is None:
        return False
    _release_spare_instances_that_do_not_fit(ctx, tier)
    copy_id = copy.id
    source_tier = source.instance.tier
    ctx.set_copy_record(evolve(copy, places=(*copy.places, target)))
    ctx.state.moves[copy_id] = LocalMove(copy_id, source_tier, tier, exempt, copy.spec.slots)
    job = ctx.begin_storage_op(
        OpKind.CLONE, copy_id, tier, ((copy_id, source_tier), (copy_id, tier))
    )
    ctx.submit_io(CloneInstance(job, source.instance, target.instance, copy.spec, copy.manifest))
    return True


def on_local_move_done(ctx: StepContext, op: StorageOp, event: InstanceCloned) -> None:
    """Switch a copy to its new instance after its data was copied between local tiers.

    The switch is skipped if the new data is wrong, the copy is being freed, or a guard forbids
    changing its tier.
    """
    move = ctx.state.moves[op.copy]
    copy = ctx.state.copies[op.copy]
    source = find_instance_in_tier(copy, move.source)
    target = find_instance_in_tier(copy, move.target)
    if source is None or target is None:
        raise InvariantViolation("USE-1", f"an instance of {copy.id} was released during its clone")
    is_flush = ctx.state.flush_queue is not None or _is_write_behind(ctx, move)
    if copy.condition is Condition.VERIFIED and target.stage is Stage.FILLING:
        if event.manifest != copy.manifest:
            _abort_local_move(ctx, copy, target)
        elif is_flush and move.target in ctx.state.spares:
            _keep_instance_as_spare(ctx, copy, target)
        elif source.stage is Stage.VERIFIED and is_copy_locked_in_its_tier(ctx.state, copy.id):
            _abort_local_move(ctx, copy, target)
        else:
            copy = ctx.replace_copy_instance_in_tier(copy, evolve(target, stage=Stage.VERIFIED))
            if (
                source.stage is Stage.VERIFIED
                and move.target < move.source
                and move.source in ctx.state.spares
            ):
                _keep_instance_as_spare(ctx, copy, source)
            elif source.stage is Stage.VERIFIED:
                ctx.replace_copy_instance_in_tier(copy, evolve(source, stage=Stage.RETIRING))
            ctx.queue_report_to_directory(TierChanged(copy.id, move.target), copy.id.shard)
    release_retired_instances_not_in_use(ctx, op.copy)


def _keep_instance_as_spare(ctx: StepContext, copy: Copy, place: Place) -> None:
    """Turn an instance into a spare, which frees its slots and ends the move between tiers."""
    tier = place.instance.tier
    ctx.state.slots[tier] = release_slots(ctx.state.slots[tier], place.slots)
    ctx.replace_copy_instance_in_tier(copy, evolve(place, slots=(), stage=Stage.SPARE))
    del ctx.state.moves[copy.id]


def on_local_move_failed(ctx: StepContext, op: StorageOp, event: WorkFailed) -> None:
    """Discard the target of a failed move between local tiers.

    LOST and CORRUPT refer to the source, which is then discarded too. Otherwise every later move of
    the copy would fail as well.
    """
    copy = ctx.state.copies[op.copy]
    move = ctx.state.moves[op.copy]
    target = find_instance_in_tier(copy, move.target)
    if target is not None and target.stage is Stage.FILLING:
        _abort_local_move(ctx, copy, target)
    if event.reason in (Reason.LOST, Reason.CORRUPT):
        discard_bad_instance(ctx, op.copy, move.source, event.reason)
    release_retired_instances_not_in_use(ctx, op.copy)


def _abort_local_move(ctx: StepContext, copy: Copy, target: Place) -> None:
    ctx.replace_copy_instance_in_tier(copy, evolve(target, stage=Stage.RETIRING))
    ctx.state.move_retry_at = ctx.now + ctx.config.move_retry_ms


def is_local_move(op: StorageOp, copy: CopyId) -> bool:
    """Return whether a CLONE operation is a move between local tiers.

    In such a move, the source and the target are instances of the same copy.
    """
    return len(op.guarded) == 2 and all(guarded_copy == copy for guarded_copy, _ in op.guarded)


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
        occupied = slots.used + slots.spare + _count_header_slots(ctx, op.tier, 0) - unwritten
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
