"""A node's link to the directory: its registration, heartbeats and inventories."""

from __future__ import annotations

from collections import Counter
from typing import Any

from pinfold.core import events, orders, reports
from pinfold.core.ids import Tier
from pinfold.core.node import Node
from pinfold.core.node.state import NodeState
from pinfold.core.reports import Condition
from pinfold.verify.promises.node_tiers import find_tier
from pinfold.verify.promises.step import require


def check_report(before: NodeState, node: Node, message: Any, is_tick: bool) -> None:
    """ORDER-1: registrations, heartbeats and inventories describe the node as it is."""
    state, config, link = node.state, node.config, node.state.links[0]
    stamp = {
        "node": config.name,
        "boot": node.boot,
        "incarnation": link.incarnation,
        "term": link.term,
    }
    names = "address", "capacity", "stores", "group_slots", "copies_max", "host"
    expected = stamp | {name: getattr(config, name) for name in names}
    expected |= {"over": link.over, "cluster": link.cluster}
    if type(message) is reports.Heartbeat:
        expected |= {"number": link.number, "last": False}
        repeated = [
            fact
            for fact in before.unacked_facts.values()
            if state.unacked_facts.get(fact.copy) is fact
        ]
        require(
            all(fact in message.facts for fact in repeated), "ORDER-1", "a report is not repeated"
        )
        shared = [before.shared_reads.get(copy, 0) for copy, _ in message.reads]
        is_right = (
            dict(message.reads).keys() >= before.reads.keys() - state.reads
            or config.reads_told_max == 1
        )
        is_right &= (
            not state.reads
            and not state.shared_reads
            and list(message.shared or [0] * len(shared)) == shared
        )
        require(is_right, "TTL-1", f"a heartbeat misreports the reads {before.reads}")
        overdue: list[Any] = [*state.guards.values(), *state.ops.values()]
        overdue = [
            each
            for each in overdue
            if each.since <= link.heartbeat_at - config.heartbeat_ms - config.guard_stuck_ms
        ]
        lines = (
            len(overdue)
            + len(state.release_retries)
            + sum(type(key) is Tier for key in state.unreadable_since)
        )
        require(
            len(message.stuck) == min(lines, config.stuck_max),
            "QUERY-2",
            f"{message.stuck} are not {lines}",
        )
        ages = [link.heartbeat_at - config.heartbeat_ms - each.since for each in overdue]
        for each, age in zip(overdue, ages, strict=True) if lines <= config.stuck_max else ():
            is_named = any(f" {each.copy} " in n and f" {age} ms" in n for n in message.stuck)
            require(is_named, "QUERY-2", f"{message.stuck} omit {each}")
        owners = {each.owner for each in state.guards.values() if each.owner.startswith("peer:")}
        require(
            {f"peer:{name}/{at}" for name, at in message.peers} == owners,
            "USE-1",
            "a peer is omitted",
        )
    wrong = [name for name, value in expected.items() if getattr(message, name, value) != value]
    require(not wrong, "ORDER-1", "{} has the wrong {}", message, wrong)
    total = sum(room.slots for room in config.tiers)
    for fill, room in zip(getattr(message, "tiers", ()), config.tiers, strict=False):
        pool, is_lost = state.slots[room.tier], room.tier in state.lost_tiers
        short = -(
            -(room.slots if is_lost else state.shortfall.get(room.tier, 0))
            * config.capacity
            // total
        )
        is_overfull = room.tier is next(iter(state.surplus.values()), None)
        overhead = (
            room.header_slots * len(state.lru[room.tier])
            + max(0, config.capacity - room.slots) * is_overfull
        )
        usage = reports.TierFill(
            room.tier, room.slots, pool.used, pool.quarantined, short, overhead
        )
        # A tick sends its heartbeat before the work that it starts.
        is_early = (before.slots, before.shortfall, before.surplus) != (
            state.slots,
            state.shortfall,
            state.surplus,
        )
        require(
            fill == usage or (is_early and fill.tier is room.tier and is_tick),
            "CAP-1",
            f"{fill} is not {usage}",
        )
    if type(message) is reports.Inventory:
        for entry in message.entries:
            _check_entry(node, entry)
        keys = [entry.copy for entry in message.entries]
        is_bounded = (
            message.page or len(keys) <= config.inventory_part or message.part + 1 == message.parts
        )
        require(
            is_bounded and 0 <= message.part < message.parts, "INV-1", f"{message} is misnumbered"
        )
        if message.parts == 1 and not message.page:
            own = [key for key, copy in sorted(state.copies.items()) if not copy.store]
            is_whole = [
                entry.copy for entry in message.entries
            ] == own and message.number == link.number
            require(is_whole, "INV-1", f"an inventory does not list {own}")


def _check_entry(node: Node, entry: reports.InventoryEntry) -> None:
    copy = node.state.copies[entry.copy]
    slots = sum(count for place in copy.places for _, count in place.slots)
    is_right = (entry.condition, entry.slots) == (copy.condition, slots) and entry.spec in (
        None,
        copy.spec,
    )
    if copy.condition is Condition.VERIFIED:
        is_right &= (entry.manifest, entry.tier) == (copy.manifest, find_tier(copy))
    require(is_right, "INV-1", f"{entry} does not describe {copy}")


def check_link(before: NodeState, node: Node, event: Any, sent: list[Any], now: int) -> None:
    """TIME-1: a node registers, renews its lease and sends inventories when it should."""
    config, old, link = node.config, before.links[0], node.state.links[0]
    kinds = Counter(map(type, sent))
    is_tick, is_new = (
        type(event) is events.Tick,
        (link.term, link.incarnation) != (old.term, old.incarnation),
    )
    if kinds[reports.Register]:
        tries = 0 if not is_tick else old.register_tries
        due = now + min(config.register_ms * 2 ** min(tries, 20), config.register_ms_max)
        is_right = (link.register_at, link.register_tries) == (due, tries + 1)
        require(
            is_right and not link.registered,
            "TIME-1",
            "a registration is retried at the wrong time",
        )
    elif is_tick or old.registered:
        require(link.registered or (is_tick and now < old.register_at), "TIME-1", "no registration")
    if not link.registered:
        require(
            not kinds[reports.Heartbeat] + kinds[reports.Inventory] or type(event) is orders.Order,
            "FENCE-1",
            "unregistered",
        )
        return
    has_changed = any(
        pool.quarantined != before.slots[tier].quarantined
        for tier, pool in node.state.slots.items()
    )
    has_changed |= (before.shortfall, before.lost_tiers) != (
        node.state.shortfall,
        node.state.lost_tiers,
    )
    has_changed |= node.state.eviction_request[0] > before.eviction_request[0]
    is_due = (is_tick and old.heartbeat_at <= now) or has_changed
    may_be_due = is_due or before.surplus or type(event) is events.QuarantineLifted
    require(
        is_due <= bool(kinds[reports.Heartbeat]) <= bool(may_be_due),
        "TIME-1",
        "a heartbeat is off schedule",
    )
    if kinds[reports.Heartbeat] or not old.registered:
        require(
            link.heartbeat_at == now + config.heartbeat_ms, "TIME-1", "a wrong heartbeat interval"
        )
    is_asked = (
        type(event) is orders.HeartbeatSeen
        and event.inventory
        and not old.sending
        and (event.incarnation, event.term) == (link.incarnation, link.term)
    )
    is_asked = is_asked or (
        type(getattr(event, "body", None)) is orders.Identify and link.number != old.number
    )
    is_asked = is_asked or (
        isinstance(event, events.InstanceFound | events.InstanceUnread)
        and before.copies != node.state.copies
    )
    is_due = is_new or not old.registered or is_asked or (is_tick and old.inventory_at <= now)
    may_be_due = is_due or type(event) is events.InstanceFound
    require(
        bool(is_due) <= bool(kinds[reports.Inventory]) <= bool(may_be_due),
        "TIME-1",
        "an inventory is off schedule",
    )
    if link.sending and kinds[reports.Inventory]:
        require(now < link.inventory_at < now + 100, "TIME-1", "an inventory stalls between parts")
    elif kinds[reports.Inventory]:
        require(
            link.inventory_at == now + config.inventory_ms, "TIME-1", "a wrong inventory interval"
        )


def check_notice(before: NodeState, node: Node, event: Any, now: int) -> None:
    """FENCE-1: a node follows the directory's current notices about its name, and no others."""
    old, link, config = before.links[0], node.state.links[0], node.config
    is_mine = (getattr(event, "node", ""), getattr(event, "boot", "")) == (config.name, node.boot)
    is_fenced, names = before.fenced, ("registered", "incarnation", "over", "cluster")
    expected = {name: getattr(old, name) for name in names}
    match event:
        case _ if before.fenced:
            return
        case orders.Registered() if (
            is_mine and event.incarnation >= old.incarnation and event.term >= old.term
        ):
            expected |= {"registered": True, "incarnation": event.incarnation, "term": event.term}
        case orders.FencedOff() if event.incarnation == old.incarnation and event.boot != node.boot:
            is_fenced = True
        case orders.RegisterAgain() | orders.FencedOff() if (
            event.incarnation == old.incarnation and event.term >= old.term
        ):
            expected["registered"] = False
        case orders.HeartbeatSeen() if event.incarnation == old.incarnation:
            expected["term"] = max(old.term, event.term)
        case orders.OtherCluster() if (
            is_mine and not old.registered and event.cluster != old.cluster
        ):
            is_fenced = old.cluster != ""
            expected["cluster"] = old.cluster or event.cluster
        case orders.NameTaken() if (
            is_mine
            and not old.registered
            and event.incarnation >= max(old.over, old.incarnation + 1)
        ):
            is_same = event.incarnation == old.over
            is_fenced = bool(old.incarnation) or (
                is_same and 0 < old.holder_alive_ms <= event.heard_ms
            )
            if is_same and not is_fenced:
                expected["register_at"] = now + event.left_ms + config.register_ms
            elif not is_fenced:
                expected |= {
                    "over": event.incarnation,
                    "holder_alive_ms": event.heard_ms + event.lease_ms,
                }
    wrong = [name for name, value in expected.items() if getattr(link, name) != value]
    require(not wrong and node.state.fenced == is_fenced, "FENCE-1", "{} leaves {}", event, link)
