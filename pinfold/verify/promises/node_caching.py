"""TIER-1: how far a node demotes, what it promotes, and which spare files it gives up."""

from __future__ import annotations

from typing import Any

from pinfold.core import events, orders, requests
from pinfold.core.ids import SLOT_BYTES, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import Copy, LocalMove, NodeState, Stage, TierRoom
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
    if started and Tier.SSD in state.spares:
        _check_spares(before, node, started)
    if type(event) is orders.Prefetch:
        _check_prefetch(before, node, event, now)
    elif type(event) is requests.Read and state.ops != before.ops and not event.patient:
        _check_file_read(before, state, event)
    for key, count in state.reads.items():
        if (added := count - before.reads.get(key, 0)) > 0 and key in state.copies:
            is_hot = key in before.recent_reads or added > 1
            expected = is_hot if _has_file(before.copies[key]) else before.recent_reads.get(key)
            is_right = state.recent_reads.get(key) == expected or type(event) is requests.HaveRead
            require(is_right, "TIER-1", f"a read leaves the hot copies {state.recent_reads}")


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
    space = sum(room.slots for room in tiers[:-1])
    if state.spares:
        space = min(space, max(1, sum(pool.free_slots for pool in before.slots.values())))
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


def _check_file_read(before: NodeState, state: NodeState, read: requests.Read) -> None:
    """Check that a read promotes at its first block or never, and reserves space until its last."""
    copy = before.copies.get(read.copy)
    if copy is None or not _has_file(copy):
        return
    if not any(op.token == read.token and job not in before.ops for job, op in state.ops.items()):
        return
    is_promoted = len(state.copies[copy.id].places) > len(copy.places)
    is_open = len(copy.spec.sizes) - 1 not in read.blocks
    if is_promoted or not is_open:
        is_right = state.split_reads.get(copy.id) == (copy.spec.slots if is_open else None)
        require(is_right, "TIER-1", f"{read} leaves {state.split_reads}")
    is_right = copy.id not in state.promotions and is_promoted <= (0 in read.blocks)
    require(is_right, "TIER-1", f"{read} makes the node read the file twice")
