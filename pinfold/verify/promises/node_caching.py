"""The rules that full tiers demote, that reads promote, and that nothing else moves a copy."""

from __future__ import annotations

from collections.abc import Iterator

from pinfold.core import effects, events, orders, reports, requests
from pinfold.core.ids import NO_COPY, SLOT_BYTES, CopyId, Tier
from pinfold.core.node.state import Copy, LocalMove, MovePurpose, NodeState, OpKind, Stage, TierRoom
from pinfold.verify.promises.node_step import NodeStep, find_stage, find_tier, on_active_node
from pinfold.verify.promises.node_tiers import can_take
from pinfold.verify.promises.rules import require


def _can_start_move(step: NodeStep) -> bool:
    state = step.after
    if state.move_retry_at > step.now or state.flush_queue is not None:
        return False
    size = sum(move.slots for move in state.moves.values()) * SLOT_BYTES
    return len(state.moves) < step.config.local_moves_max and size < step.config.local_moves_bytes


def _has_room(step: NodeStep, room: TierRoom, copy: Copy) -> bool:
    state = step.after
    headers = room.header_slots * (len(state.lru[room.tier]) + len(state.moves) + 1)
    fits = copy.spec.slots + headers <= state.slots[room.tier].free_slots
    return fits and can_take(step, state, room.tier, copy.spec)


def _is_idle(state: NodeState, key: CopyId, tier: Tier) -> bool:
    return len(state.copies[key].places) == 1 and (key, tier) not in state.guard_counts


def _list_demotable(step: NodeStep, tier: Tier) -> list[CopyId]:
    """Return the idle copies of a tier for which a slower one has space."""
    state = step.after
    slower = [room for room in step.config.tiers if room.tier > tier]
    idle = [key for key in state.lru[tier] if _is_idle(state, key, tier)]
    return [key for key in idle if any(_has_room(step, room, state.copies[key]) for room in slower)]


def _is_above_low(room: TierRoom, slots: int) -> bool:
    return slots * 100 > min(room.low_percent, room.high_percent) * room.slots


def _is_small_enough(room: TierRoom, copy: Copy) -> bool:
    """Return whether a copy alone would not start the demotion of itself."""
    return copy.spec.slots * 100 <= room.low_percent * room.slots


def _list_watermark_demotions(step: NodeStep) -> list[LocalMove]:
    """Return the new demotions, unless they may make space for a promotion or a waiting copy."""
    if not step.started_moves or type(step.event) in (
        requests.Read,
        orders.Prefetch,
        events.BlocksLoaded,
    ):
        return []
    if any(state.promotions or state.admission_queue for state in (step.before, step.after)):
        return []
    return [move for move in step.started_moves if move.target > move.source]


@on_active_node()
def check_demotion_starts_above_high_watermark(step: NodeStep) -> None:
    """TIER-1: a tier starts to demote only if it is above its high watermark, with all demands."""
    before, after = step.before, step.after
    for room in step.config.tiers[:-1]:
        was_demoting = before.under_pressure[room.tier] and before.started
        if after.under_pressure[room.tier] and not was_demoting and after.flush_queue is None:
            slots = after.slots[room.tier].used + _count_demand(step, room.tier)
            is_full = slots * 100 > room.high_percent * room.slots
            require(is_full, "TIER-1", "{} demotes below its high watermark", room.tier.name)


def _count_demand(step: NodeStep, tier: Tier) -> int:
    """Return the slots of all copies that may be waiting to enter a tier."""
    before, after = step.before, step.after
    keys = {*before.promotions, *before.admission_queue, *after.admission_queue}
    keys.update(getattr(step.event, "copies", ()))
    keys.add(getattr(step.order or step.event, "copy", NO_COPY))
    copies = [after.copies[key] for key in keys & after.copies.keys()]
    return sum(
        copy.spec.slots
        for copy in copies
        if copy.id in before.promotions or find_stage(copy, tier) is None
    )


@on_active_node()
def check_full_tier_demotes(step: NodeStep) -> None:
    """TIER-1: a tier does not rest above its high watermark while a copy can be demoted."""
    before, after = step.before, step.after
    has_changed = after.copies != before.copies or after.ops != before.ops
    if not has_changed or after.moves or before.move_retry_at > step.now:
        return
    for room in step.config.tiers[:-1]:
        if after.slots[room.tier].used * 100 > room.high_percent * room.slots and _can_start_move(
            step
        ):
            require(not _list_demotable(step, room.tier), "TIER-1", "{} stays full", room.tier.name)


@on_active_node()
def check_demotion_ends_at_low_watermark(step: NodeStep) -> None:
    """TIER-1: demotion continues down to the low watermark, and without a demand no further."""
    state = step.after
    last_moves = {move.source: move for move in _list_watermark_demotions(step)}
    for tier, last in last_moves.items():
        room = step.get_room(tier)
        staying = state.slots[tier].used - _count_leaving_slots(state, tier)
        if type(step.event) is not orders.Order:
            require(_is_above_low(room, staying + last.slots), "TIER-1", "{} goes too far", last)
        if _is_above_low(room, staying) and _can_start_move(step):
            left = _list_demotable(step, tier) + _list_with_spare_file(state, tier)
            require(not left, "TIER-1", "{} stay in {}", left, tier.name)


def _count_leaving_slots(state: NodeState, tier: Tier) -> int:
    """Return the slots that moves will free. Write-behind leaves its copy in memory."""
    return sum(
        move.slots
        for move in state.moves.values()
        if move.source is tier
        if move.purpose is not MovePurpose.FLUSH or move.copy not in state.unwritten
    )


def _list_with_spare_file(state: NodeState, tier: Tier) -> list[CopyId]:
    """Return the unguarded copies that can leave a tier without a write."""
    return [
        key
        for key in state.lru[tier]
        if (key, tier) not in state.guard_counts and not state.unwritable_tiers
        if sorted(place.stage for place in state.copies[key].places)
        == [Stage.VERIFIED, Stage.SPARE]
    ]


@on_active_node()
def check_guarded_copy_is_not_demoted(step: NodeStep) -> None:
    """TIER-1: a watermark demotes no copy that a process is reading."""
    for move in _list_watermark_demotions(step):
        guarded = [(guard.copy, guard.tier) for guard in step.after.guards.values()]
        require(
            (move.copy, move.source) not in guarded, "TIER-1", "a copy is demoted while it is read"
        )


@on_active_node()
def check_coldest_copy_is_demoted(step: NodeStep) -> None:
    """TIER-1: a demotion that needs a write passes over no colder, idle copy that is as small."""
    if step.config.tenant or type(step.event) is orders.Prefetch:
        return
    for move in step.started_moves:
        if move.target > move.source and move.copy in step.before.lru[move.source]:
            needs_write = len(step.before.copies[move.copy].places) == 1
            colder = list(_iter_colder_copies(step, move))
            require(not (needs_write and colder), "TIER-1", "{} passes over {}", move, colder)


def _iter_colder_copies(step: NodeStep, move: LocalMove) -> Iterator[CopyId]:
    state = step.after
    just_used = getattr(step.event, "copy", None)
    for key in step.before.lru[move.source]:
        if key == move.copy:
            return
        if key != just_used and key in state.lru[move.source] and _is_idle(state, key, move.source):
            if state.copies[key].spec.slots <= state.copies[move.copy].spec.slots:
                yield key


@on_active_node()
def check_new_copy_waits_for_its_tier(step: NodeStep) -> None:
    """TIER-1: a new copy goes to another tier only if demotion cannot make space in its own."""
    state = step.after
    order = _find_next_order(step)
    if order is None or step.config.tenant or state.flush_queue is not None:
        return
    copy = state.copies.get(order.copy)
    if copy and copy.places and copy.places[0].instance.tier is not order.tier:
        can_wait = _can_make_space(step, order.tier, copy)
        require(not can_wait, "TIER-1", "{} does not wait for {}", copy.id, order.tier.name)


def _find_next_order(step: NodeStep) -> orders.Reserve | orders.Fetch | None:
    if queue := step.before.admission_queue:
        return next(iter(queue.values())).order
    is_new = (
        type(step.order) in (orders.Reserve, orders.Fetch)
        and step.order.copy not in step.before.copies
    )
    return step.order if is_new else None


def _can_make_space(step: NodeStep, tier: Tier, copy: Copy) -> bool:
    state = step.after
    is_cache = tier in state.slots and tier < max(state.slots) and tier not in state.lost_tiers
    if not is_cache or not _is_small_enough(step.get_room(tier), copy):
        return False
    running = {op.copy for op in state.ops.values() if op.job in step.before.ops}
    moves = [move for move in state.moves.values() if move.target not in state.unwritable_tiers]
    is_demoting = any(move.source is tier and move.copy in running for move in moves)
    return is_demoting or (_can_start_move(step) and bool(_list_demotable(step, tier)))


@on_active_node()
def check_promotion_is_allowed(step: NodeStep) -> None:
    """TIER-1: a promotion needs `node.promote`, a faster tier, and a copy that has its slots."""
    for move in step.started_moves:
        require(step.config.promote or move.target > move.source, "TIER-1", "{} has no cause", move)
    for key, (target, _) in step.after.promotions.items():
        if key not in step.before.promotions:
            source = find_tier(step.before.copies[key])
            is_faster = source is not None and target < source
            is_allowed = step.config.promote and key not in step.after.surplus
            require(is_faster and is_allowed, "TIER-1", "{} cannot be promoted", key)


def _could_be_promoted(step: NodeStep, key: CopyId) -> bool:
    """Return whether a copy rests in a slower tier, although nothing hinders its promotion."""
    state = step.after
    fastest = step.config.tiers[0]
    copy = state.copies.get(key)
    if copy is None or len(copy.places) > 1 or find_tier(copy) in (None, fastest.tier):
        return False
    if find_tier(copy) in state.unwritable_tiers:
        return False
    is_locked = any(guard.stay for guard in state.guards.values())
    if is_locked or step.before.admission_queue or step.before.surplus or not step.config.promote:
        return False
    return (
        _can_start_move(step) and _has_room(step, fastest, copy) and _is_small_enough(fastest, copy)
    )


def _is_worth_promoting(step: NodeStep) -> bool:
    read = step.event
    spec = step.find_spec(read.copy)
    if spec is None or not spec.members:
        return 0 in read.blocks
    return max(int(read.span), len(read.blocks)) / len(spec.sizes) >= 0.5


@on_active_node(requests.Read)
def check_short_hit_loads_no_other_blocks(step: NodeStep) -> None:
    """TIER-1: a read of less than half of a run starts no promotion that was not queued."""
    key = step.event.copy
    if not _is_worth_promoting(step) and key not in step.before.promotions:
        promoted = [move.copy for move in step.started_moves if move.target < move.source]
        require(key not in promoted, "TIER-1", "a short hit reads all of {}", key)


@on_active_node(requests.Read)
def check_read_promotes_file(step: NodeStep) -> None:
    """TIER-1: a read of a file's start, or of half of a run, promotes it unless another moves."""
    read = step.event
    if read.patient or not _is_worth_promoting(step) or step.after.moves or step.after.split_reads:
        return
    if any(load.instance.tier is Tier.SSD for load in step.list_io(effects.LoadBlocks)):
        require(
            not _could_be_promoted(step, read.copy),
            "TIER-1",
            "a read does not promote {}",
            read.copy,
        )


@on_active_node(events.BlocksLoaded)
def check_read_promotes_from_slower_memory(step: NodeStep) -> None:
    """TIER-1: a client's read from slower memory promotes its copy, or queues it for that."""
    before, after = step.before, step.after
    op = step.op
    if op and op.tier < Tier.SSD and after.reads != before.reads and not before.promotions:
        is_left = _could_be_promoted(step, op.copy) and op.copy not in after.promotions
        require(not is_left or after.guards, "TIER-1", "a read does not promote {}", op.copy)


@on_active_node(orders.Prefetch)
def check_prefetch_promotes_first_copy(step: NodeStep) -> None:
    """TIER-1: a prefetch promotes at least its first copy, if there is space."""
    if step.event.copies and not (step.before.promotions or step.after.guards):
        first, *_ = step.event.copies
        require(
            not _could_be_promoted(step, first), "TIER-1", "a prefetch does not promote {}", first
        )


def _list_client_reads(step: NodeStep) -> list[tuple[CopyId, int]]:
    """Return each copy that clients have used, with the number of chunks whose read began."""
    copies = step.before.copies
    if type(step.event) is requests.HaveRead:
        whole = [(key, count) for key, count in step.event.reads if key in copies]
        exact = dict(step.event.chunks)
        return [
            (key, exact.get(key) or count * len(copies[key].spec.chunks) or 1)
            for key, count in whole
        ]
    op = step.op
    if op and not op.low_priority and step.list_replies(requests.Blocks):
        spec = step.find_spec(op.copy)
        assert spec is not None
        starts = range(0, len(spec.sizes), spec.key.blocks) if spec.members else [0]
        return [(op.copy, len(set(starts) & set(op.blocks)))]
    return []


@on_active_node(events.BlocksLoaded, requests.HaveRead)
def check_read_makes_copy_warmest(step: NodeStep) -> None:
    """TIER-1: the copy that a client has read last is the last to be demoted from its tier."""
    reads = _list_client_reads(step)
    if not reads or (step.op and step.op.kind is OpKind.RELAY):
        return
    key, _ = reads[-1]
    tiers = [step.op.tier] if step.op else list(step.after.lru)
    for tier in tiers:
        coldest_first = [each for each in step.after.lru[tier] if each in step.before.lru[tier]]
        require(key not in coldest_first[:-1], "TIER-1", "a read leaves its copy cold")


@on_active_node()
def check_reads_are_kept_for_heartbeat(step: NodeStep) -> None:
    """TTL-1: up to its limit, a node notes exactly its clients' reads, which count as uses."""
    state = step.after
    require(state.shared_reads.keys() <= state.reads.keys(), "TTL-1", "a read count leaks")
    if step.list_sent(reports.Heartbeat):
        return
    counts = dict(step.before.reads)
    for key, count in _list_client_reads(step):
        counts[key] = counts.pop(key, 0) + count
    latest = list(counts.items())[-step.config.reads_told_max :]
    require(
        list(state.reads.items()) == latest,
        "TTL-1",
        "the reads {} are noted as {}",
        latest,
        state.reads,
    )
