"""TIER-1: how far a node demotes, what it promotes, and which spare files it gives up."""

from __future__ import annotations

from typing import Any

from pinfold.core import events, orders, requests
from pinfold.core.ids import NO_COPY, SLOT_BYTES, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import Copy, LocalMove, NodeState, Stage, StorageOp, TierRoom
from pinfold.verify.promises.node_tiers import find_tier
from pinfold.verify.promises.step import require


def check_caching(before: NodeState, node: Node, event: Any, now: int) -> None:
    state = node.state
    if len(state.slots) == 1:
        return
    started = [move for key, move in state.moves.items() if move != before.moves.get(key)]
    for key in state.moves:
        is_running = key in state.copies and len(state.copies[key].places) > 1
        require(is_running, "TIER-1", f"the finished move of {key} counts toward the limits")
    for key in state.promotions.keys() - before.promotions:
        is_faster = state.promotions[key][0] < (find_tier(before.copies[key]) or 0)
        require(is_faster and key not in state.surplus, "TIER-1", f"{key} cannot be promoted")
    for room in node.config.tiers[:-1] if state.flush_queue is None else ():
        if demoted := [m for m in started if m.source is room.tier < m.target and not m.exempt]:
            _check_demotions(before, node, event, room, demoted, now)
        _check_pressure(before, node, event, room)
        _check_waiting_orders(before, node, event, room, now)
    if type(event) is events.BlocksLoaded and state.reads != before.reads:
        _check_promotion_after_read(before, node, before.ops[event.job], now)
    if started and Tier.SSD in state.spares:
        _check_spares(before, node, started)
    if type(event) is orders.Prefetch:
        _check_prefetch(before, node, event, now)
    elif type(event) is requests.Read and state.ops != before.ops and not event.patient:
        _check_file_read(before, node, event, now)
    for key, count in state.reads.items():
        if (added := count - before.reads.get(key, 0)) > 0 and key in state.copies:
            is_hot = key in before.recent_reads or added > 1
            expected = is_hot if _has_file(before.copies[key]) else before.recent_reads.get(key)
            is_right = state.recent_reads.get(key) == expected or type(event) is requests.HaveRead
            require(is_right, "TIER-1", f"a read leaves the hot copies {state.recent_reads}")
            if _has_file(before.copies[key]) and type(event) is events.BlocksLoaded:
                in_memory = sum(len(lru) for tier, lru in before.lru.items() if tier < Tier.SSD)
                recent = [*[k for k in before.recent_reads if k != key], key][-max(1, in_memory) :]
                require(
                    [*state.recent_reads] == recent, "TIER-1", "the wrong reads count as recent"
                )


def _has_file(copy: Copy) -> bool:
    return any(place.instance.tier is Tier.SSD for place in copy.places)


def _can_move(node: Node, now: int) -> bool:
    state, config = node.state, node.config
    size = sum(move.slots for move in state.moves.values()) * SLOT_BYTES
    is_within = len(state.moves) < config.local_moves_max and size < config.local_moves_bytes
    return is_within and state.move_retry_at <= now and state.flush_queue is None


def _has_room(node: Node, room: TierRoom, copy: Copy) -> bool:
    state = node.state
    headers = room.header_slots * (len(state.lru[room.tier]) + len(state.moves) + 1)
    is_foreign = room.tier is Tier.DRAM and node.config.tenant not in ("", copy.spec.key.tenant)
    fits = copy.spec.slots + headers <= state.slots[room.tier].free_slots
    return fits and not is_foreign and room.tier not in state.lost_tiers


def _can_promote(before: NodeState, node: Node, room: TierRoom, copy: Copy, now: int) -> bool:
    fits = _has_room(node, room, copy) and copy.spec.slots * 100 <= room.low_percent * room.slots
    is_blocked = before.admission_queue or before.surplus or node.state.guards
    return fits and node.config.promote and _can_move(node, now) and not is_blocked


def _find_promotion_space(state: NodeState, node: Node) -> int:
    space = sum(room.slots for room in node.config.tiers[:-1])
    free = max(1, sum(pool.free_slots for pool in state.slots.values()))
    return min(space, free) if state.spares else space


def _check_pressure(before: NodeState, node: Node, event: Any, room: TierRoom) -> None:
    """Check that a tier demotes only once its copies and demands pass the high watermark."""
    state, tier = node.state, room.tier
    if state.under_pressure[tier] and not (before.under_pressure[tier] and before.started):
        wanted = {
            *before.promotions,
            *state.admission_queue,
            *before.admission_queue,
            *getattr(event, "copies", ()),
        }
        wanted.add(getattr(getattr(event, "body", event), "copy", NO_COPY))
        copies = [state.copies[key] for key in wanted if key in state.copies]
        demand = sum(
            c.spec.slots
            for c in copies
            if c.id in before.promotions or all(p.instance.tier is not tier for p in c.places)
        )
        is_full = (state.slots[tier].used + demand) * 100 > room.high_percent * room.slots
        require(is_full, "TIER-1", f"{tier.name} demotes below its high watermark")


def _check_waiting_orders(
    before: NodeState, node: Node, event: Any, room: TierRoom, now: int
) -> None:
    """Check that a new copy waits for its tier, as long as demotion can make space there."""
    state, body = node.state, getattr(event, "body", None)
    asked = [each.order for each in before.admission_queue.values()]
    if isinstance(body, orders.Reserve | orders.Fetch) and body.copy not in before.copies:
        asked.append(body)
    for order in asked[:1] if not node.config.tenant and room.tier not in state.lost_tiers else ():
        copy, fits = (
            state.copies.get(order.copy),
            order.spec.slots * 100 <= room.low_percent * room.slots,
        )
        if (
            fits
            and order.tier is room.tier
            and copy
            and copy.places
            and copy.places[0].instance.tier is not room.tier
        ):
            moves = [
                state.moves[op.copy]
                for job, op in state.ops.items()
                if job in before.ops and op.copy in state.moves
            ]
            can_wait = any(move.source is room.tier for move in moves)
            for key in state.lru[room.tier] if _can_move(node, now) else ():
                is_idle = (key, room.tier) not in state.guard_counts and len(
                    state.copies[key].places
                ) == 1
                can_wait |= is_idle and _has_room(node, node.config.tiers[-1], state.copies[key])
            require(not can_wait, "TIER-1", f"{copy.id} does not wait for {room.tier.name}")


def _check_promotion_after_read(before: NodeState, node: Node, op: StorageOp, now: int) -> None:
    """Check that a read promotes a copy from slower memory, and from a file only if it is hot."""
    state, room, copy = node.state, node.config.tiers[0], before.copies[op.copy]
    if len(copy.places) > 1 or find_tier(copy) in (None, room.tier) or before.promotions:
        return
    move = state.moves.get(copy.id)
    is_promoted = copy.id in state.promotions or bool(move and move.target < move.source)
    is_worth = node.config.promote and (op.tier < Tier.SSD or state.recent_reads.get(copy.id))
    can_start = _can_promote(before, node, room, copy, now)
    is_right = is_promoted >= can_start if is_worth else not is_promoted
    require(is_right, "TIER-1", "a read promotes a cold copy, or leaves a hot one")


def _check_demotions(
    before: NodeState, node: Node, event: Any, room: TierRoom, demoted: list[LocalMove], now: int
) -> None:
    """Check that demotion continues to the low watermark, and no further without a demand."""
    state, low = node.state, min(room.low_percent, room.high_percent) * room.slots
    leaving = sum(move.slots for move in state.moves.values() if move.source is room.tier)
    staying = state.slots[room.tier].used - leaving
    has_demand = isinstance(event, requests.Read | orders.Prefetch | events.BlocksLoaded)
    if has_demand or any(each.promotions or each.admission_queue for each in (before, state)):
        return
    for move in demoted:
        is_used = any((g.copy, g.tier) == (move.copy, room.tier) for g in state.guards.values())
        require(not is_used, "TIER-1", "a copy is demoted while it is read")
        order = list(before.lru[room.tier])
        if state.recent_reads.get(move.copy) and move.copy in order and not node.config.tenant:
            colder = [
                state.copies[k]
                for k in order[: order.index(move.copy)]
                if k in state.lru[room.tier] and (k, room.tier) not in state.guard_counts
            ]
            can_go = any(
                len(c.places) == 1 and _has_room(node, node.config.tiers[-1], c) for c in colder
            )
            require(not can_go, "TIER-1", "a hot copy is demoted before a colder one")
    if type(event) is not orders.Order:
        require((staying + demoted[-1].slots) * 100 > low, "TIER-1", f"{demoted} go too far")
    for key in state.lru[room.tier] if staying * 100 > low and _can_move(node, now) else ():
        copy, slower = state.copies[key], [t for t in node.config.tiers if t.tier > room.tier]
        others = [place.stage for place in copy.places if place.instance.tier is not room.tier]
        can_go = (
            others == [Stage.SPARE] if others else any(_has_room(node, t, copy) for t in slower)
        )
        require((key, room.tier) in state.guard_counts or not can_go, "TIER-1", f"{key} stays")


def _check_spares(before: NodeState, node: Node, started: list[LocalMove]) -> None:
    """Check that a flush displaces no spare, and a demotion none of a copy that could use it."""
    state, writes = node.state, [move for move in started if move.target is Tier.SSD]
    is_new = writes and all(
        not _has_file(before.copies.get(m.copy, state.copies[m.copy])) for m in writes
    )
    if is_new and not (before.admission_queue or state.copies.keys() - before.copies):
        headers = node.config.tiers[-1].header_slots * (len(state.lru[Tier.SSD]) + 1)
        require(headers <= state.slots[Tier.SSD].free_slots, "CAP-1", f"{writes} overfill the disk")
    is_only_cause = before.shortfall == state.shortfall and not before.surplus
    is_only_cause &= all(key in before.copies for key in state.copies)
    is_only_cause &= not (before.admission_queue or node.config.tiers[-1].header_slots)
    for key in list(before.spares[Tier.SSD])[:1] if writes and is_only_cause else ():
        old, new = before.copies[key], state.copies[key]
        is_displaced = key not in state.spares[Tier.SSD] and find_tier(new) is find_tier(old)
        is_busy = any(key == each for s in (before, state) for each, _ in s.guard_counts)
        is_usable = {move.source for move in writes} == {find_tier(old)} and len(old.places) == 2
        is_kept = state.flush_queue is not None or (is_usable and not state.recent_reads.get(key))
        require(is_busy or not (is_displaced and is_kept), "TIER-1", f"{key} loses its spare")


def _check_prefetch(before: NodeState, node: Node, hint: orders.Prefetch, now: int) -> None:
    """Check that a hint warms its leading copies, up to half of the space, and no others."""
    state, tiers = node.state, node.config.tiers
    space = _find_promotion_space(before, node)
    orders_of_use = {tier: dict(lru) for tier, lru in before.lru.items()}
    for copy in [before.copies[key] for key in hint.copies if key in before.copies]:
        if space <= 0:
            break
        space -= 2 * copy.spec.slots
        if (tier := find_tier(copy)) is None:
            continue
        orders_of_use[tier][copy.id] = orders_of_use[tier].pop(copy.id)
        is_due = tier > tiers[0].tier and len(copy.places) == 1 and _has_room(node, tiers[0], copy)
        is_due &= copy.spec.slots * 100 <= tiers[0].low_percent * tiers[0].slots
        is_blocked = (
            before.admission_queue or before.surplus or state.guards or not node.config.promote
        )
        if is_due and not is_blocked and _can_move(node, now) and copy.id == hint.copies[0]:
            is_promoted = copy.id in state.moves or bool(before.promotions)
            require(is_promoted, "TIER-1", f"{hint} does not promote {copy.id}")
    for tier, expected in orders_of_use.items():
        is_right = [k for k in state.lru[tier] if k in expected] == [
            k for k in expected if k in state.lru[tier]
        ]
        require(is_right, "TIER-1", f"{hint} leaves the order {[*state.lru[tier]]}")


def _check_file_read(before: NodeState, node: Node, read: requests.Read, now: int) -> None:
    """Check that a read promotes at its first block or never, and reserves space until its last."""
    state, copy = node.state, before.copies.get(read.copy)
    if copy is None or not _has_file(copy):
        return
    if not any(op.token == read.token and job not in before.ops for job, op in state.ops.items()):
        return
    is_promoted = len(state.copies[copy.id].places) > len(copy.places)
    is_open = len(copy.spec.sizes) - 1 not in read.blocks
    if is_promoted or not is_open:
        is_right = state.split_reads.get(copy.id) == (copy.spec.slots if is_open else None)
        require(is_right, "TIER-1", f"{read} leaves {state.split_reads}")
    unfinished = sum(
        slots
        for key, slots in before.split_reads.items()
        if key != copy.id and key in before.copies and len(before.copies[key].places) == 2
    )
    if unfinished and 0 in read.blocks and len(copy.places) == 1:
        room, fits = (
            node.config.tiers[0],
            2 * (unfinished + copy.spec.slots) <= _find_promotion_space(before, node),
        )
        is_right = (
            is_promoted >= _can_promote(before, node, room, copy, now) if fits else not is_promoted
        )
        require(is_right, "TIER-1", "unfinished reads do not get half of the memory")
    is_right = copy.id not in state.promotions and is_promoted <= (0 in read.blocks)
    require(is_right, "TIER-1", f"{read} makes the node read the file twice")
