"""The promises about the tier that holds each of a node's copies."""

from __future__ import annotations

from typing import Any

from pinfold.core import events, orders, requests
from pinfold.core.ids import SLOT_BYTES, Reason, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import Copy, NodeState, OpKind, Stage
from pinfold.core.reports import Condition
from pinfold.verify.promises.step import require


def find_tier(copy: Copy | None) -> Tier | None:
    """Return the fastest tier in which a copy can be read."""
    places = copy.places if copy else ()
    return min(
        (each.instance.tier for each in places if each.stage is Stage.VERIFIED), default=None
    )


def check_tiers(before: NodeState, node: Node, event: Any, now: int) -> None:
    """TIER-1: a copy goes to the tier that was asked for, and full tiers demote their coldest."""
    state, config, order = node.state, node.config, getattr(event, "body", None)

    def can_take(tier: Tier, copy: Any, pools: NodeState) -> bool:
        is_allowed = tier is not Tier.DRAM or config.tenant in ("", copy.spec.key.tenant)
        return (
            is_allowed
            and tier in pools.slots
            and tier not in pools.lost_tiers
            and copy.spec.slots <= pools.slots[tier].free_slots
        )

    copy: Copy | None
    for copy in state.copies.values():
        is_foreign = config.tenant not in ("", copy.spec.key.tenant)
        require(
            not is_foreign or all(p.instance.tier is not Tier.DRAM for p in copy.places),
            "TENANT-1",
            "{} is in DRAM",
            copy.id,
        )
    if (
        isinstance(order, orders.Reserve | orders.Fetch)
        and order.copy in state.copies.keys() - before.copies
    ):
        copy = state.copies[order.copy]
        is_allowed = (
            len(before.copies) < config.copies_max
            and order.spec.slots <= config.group_slots
            and copy.failed is not Reason.FAILED
        )
        if is_allowed and not before.admission_queue and can_take(order.tier, order, before):
            require(
                [p.instance.tier for p in copy.places] == [order.tier],
                "TIER-1",
                f"{order} is not placed",
            )
        require(
            copy.failed or copy.writer == getattr(order, "writer", ""),
            "ORDER-1",
            f"{order} has another writer",
        )
    _check_moves(before, node, event, now)
    for guard in state.guards.values():
        if guard.stay and type(event) is events.InstanceCloned:
            tiers = [find_tier(each.copies[guard.copy]) for each in (before, state)]
            require(
                tiers[0] is not guard.tier or tiers[1] is guard.tier,
                "TIER-1",
                "a locked copy moves",
            )
    is_held_back = (
        state.flush_queue is not None or state.move_retry_at > now or before.move_retry_at > now
    )
    started = [
        move for key, move in state.moves.items() if key not in before.moves and not move.exempt
    ]
    require(
        not started or not (state.flush_queue is not None or before.move_retry_at > now),
        "TIER-1",
        f"{started} start too early",
    )
    for move in started:
        room = next(each for each in config.tiers if each.tier is move.source)
        has_demand = bool(
            state.promotions or before.promotions or state.admission_queue or before.admission_queue
        )
        has_demand = has_demand or isinstance(
            event, requests.Read | orders.Prefetch | events.BlocksLoaded | orders.Order
        )
        is_full = (
            state.slots[move.source].used * 100
            > min(room.low_percent, room.high_percent) * room.slots
        )
        require(
            config.promote if move.target < move.source else is_full or has_demand,
            "TIER-1",
            f"{move} has no cause",
        )
    if state.moves or is_held_back or (state.copies == before.copies and state.ops == before.ops):
        return
    for index, room in enumerate(config.tiers[:-1]):
        if state.slots[room.tier].used * 100 > room.high_percent * room.slots:
            for copy in [
                state.copies[key]
                for key in state.lru[room.tier]
                if (key, room.tier) not in state.guard_counts
            ]:
                has_room = any(
                    can_take(each.tier, copy, state) and not each.header_slots
                    for each in config.tiers[index + 1 :]
                )
                require(
                    len(copy.places) > 1 or not has_room,
                    "TIER-1",
                    f"{room.tier.name} stays above its watermark",
                )
    if type(event) is requests.Read and not event.patient and 0 in event.blocks and config.promote:
        copy, fastest = state.copies.get(event.copy), config.tiers[0]
        if (
            copy
            and find_tier(copy) is Tier.SSD != fastest.tier
            and len(copy.places) == 1
            and len(state.ops) > len(before.ops)
        ):
            fits = (
                can_take(fastest.tier, copy, state)
                and copy.spec.slots * 100 <= fastest.low_percent * fastest.slots
            )
            is_blocked = (
                state.admission_queue
                or state.split_reads
                or copy.id in state.surplus
                or any(g.stay for g in state.guards.values())
            )
            require(is_blocked or not fits, "TIER-1", f"a read does not promote {copy.id}")


def _check_moves(before: NodeState, node: Node, event: Any, now: int) -> None:
    """TIER-1: moves take the coldest copy, keep their limits and back off."""
    state, config = node.state, node.config
    started = [
        move for key, move in state.moves.items() if key not in before.moves and not move.exempt
    ]
    ordinary = [move for move in state.moves.values() if not move.exempt]
    is_bounded = sum(move.slots for move in ordinary[:-1]) * SLOT_BYTES < config.local_moves_bytes
    require(is_bounded and len(ordinary) <= config.local_moves_max, "TIER-1", "too many moves run")
    for room in [each for each in config.tiers if state.spares.get(each.tier)]:
        pool, files = (
            state.slots[room.tier],
            len(state.lru[room.tier]) + len(state.spares[room.tier]),
        )
        taken = pool.spare + state.shortfall.get(room.tier, 0) + room.header_slots * files
        require(taken <= pool.free_slots, "CAP-1", f"the spares do not fit in {room.tier.name}")
    for move in started if type(event) is not orders.Prefetch else ():
        order, copy = list(before.lru[move.source]), state.copies[move.copy]
        if (
            move.target > move.source
            and move.copy in order
            and len(before.copies[move.copy].places) == 1
        ):
            colder = [
                key
                for key in order[: order.index(move.copy)]
                if key in state.lru[move.source]
                and key not in state.moves
                and key != getattr(event, "copy", None)
                if (key, move.source) not in state.guard_counts
                and len(state.copies[key].places) == 1
                if state.copies[key].spec.slots <= copy.spec.slots and not config.tenant
            ]
            require(not colder, "TIER-1", f"{move} passes over {colder}")
    op = before.ops.get(getattr(event, "job", 0))
    if (
        op
        and op.kind is OpKind.CLONE
        and (move_ := before.moves.get(op.copy))
        and move_.target is op.tier
    ):
        copy = state.copies[op.copy]
        stages = {place.instance.tier: place.stage for place in copy.places}
        require(stages[op.tier] is not Stage.FILLING, "CAP-1", "a finished move keeps its space")
        is_promoted = stages[op.tier] is Stage.VERIFIED and move_.source in state.spares
        if is_promoted and op.copy in before.lru[move_.source] and not before.admission_queue:
            pool, room = state.slots[move_.source], config.tiers[-1]
            is_tight = (
                state.shortfall
                or room.header_slots
                or pool.spare + copy.spec.slots > pool.free_slots
            )
            require(
                is_tight or stages[move_.source] is Stage.SPARE,
                "TIER-1",
                "a promotion deletes a file",
            )
        if (
            type(event) is events.WorkFailed
            and before.copies[op.copy].condition is Condition.VERIFIED
        ):
            is_right = (
                stages[op.tier] >= Stage.RETIRING
                and state.move_retry_at == now + config.move_retry_ms
            )
            is_damaged = event.reason in (Reason.LOST, Reason.CORRUPT)
            require(
                is_right and (stages[move_.source] >= Stage.RETIRING) >= is_damaged,
                "TIER-1",
                f"{event} leaves {copy}",
            )
        elif (
            copy.condition is Condition.VERIFIED
            and state.flush_queue is None
            and getattr(event, "manifest", b"") == copy.manifest
        ):
            is_locked = any(each.stay and each.copy == op.copy for each in state.guards.values())
            is_moved = stages[op.tier] is Stage.VERIFIED or op.copy in [
                each.copy for each in started
            ]
            require(
                is_moved or is_locked or state.moves.get(op.copy) != move_,
                "TIER-1",
                f"{move_} has no effect",
            )
            is_kept = (
                stages.get(move_.source) is Stage.SPARE
                or move_.source not in state.spares
                or not is_moved
            )
            require(
                is_kept or stages.get(move_.source) is not Stage.VERIFIED,
                "TIER-1",
                f"{copy} keeps two instances",
            )
    for key, _ in event.reads[-1:] if isinstance(event, requests.HaveRead) else ():
        is_cold = any(key in list(lru)[:-1] for lru in state.lru.values())
        require(not is_cold, "TIER-1", f"{event} leaves its copy cold")
