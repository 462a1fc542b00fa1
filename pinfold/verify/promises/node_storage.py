"""A node's handling of its storage: files found at startup, faults, guards and shared stores."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

from pinfold.core import effects, events, orders, reports, requests
from pinfold.core.effects import Ready
from pinfold.core.ids import Reason
from pinfold.core.node import Node, freeing
from pinfold.core.node.state import NO_SPEC, NodeState, OpKind, Stage
from pinfold.core.reports import Condition
from pinfold.verify.promises.step import require


def check_storage(before: NodeState, node: Node, event: Any, ready: Ready, now: int) -> None:
    _check_startup_and_quarantine(before, node, event)
    _check_guards(before, node, event)
    if node.state.copies != before.copies or node.state.ops != before.ops:
        _check_instances(before, node)
    _check_failures(before, node, event, now)
    is_over = node.state.flush_queue is None or node.state.ops or not node.state.flush_queue
    require(
        is_over or node.state.eviction_request[0], "FLUSH-1", "a flush waits, although nothing runs"
    )
    link = before.links[0]
    is_retried = type(event) is events.EndAsked and before.flush_queue is None
    if type(event) is events.Tick and link.registered and not link.sending:
        is_retried = link.inventory_at <= now
    if is_retried or not hasattr(event, "job"):
        is_right = node.state.shortfall == ({} if is_retried else before.shortfall)
        require(is_right, "CAP-1", "{} leaves {} withheld", event, node.state.shortfall)
    _check_store_orders(before, node, event, ready)


def _check_startup_and_quarantine(before: NodeState, node: Node, event: Any) -> None:
    """COPY-2, USE-1: found files are kept, and slots that a late write can reach are not reused."""
    state, key = node.state, getattr(event, "copy", None)
    old, new = before.copies.get(key), state.copies.get(key)  # type: ignore[arg-type]
    match event:
        case events.InstanceFound() if event.tier in state.spares:
            is_awaited = bool(old and old.spec == NO_SPEC and old.condition is Condition.RESERVED)
            if is_awaited or not (old or before.started):
                found = Condition.VERIFIED, event.spec, event.manifest, event.checksums
                is_right = new and (new.condition, new.spec, new.manifest, new.checksums) == found
                require(
                    is_right
                    and state.scrub_queue.get(event.copy)
                    is (None if event.compared else bool(event.checksums)),
                    "COPY-2",
                    f"{event} leaves {new}",
                )
            else:
                require(new == old, "COPY-2", f"{event} comes too late, but counts")
        case events.InstanceFound() if old and event.tier in state.slots and not before.started:
            stages = [p.stage for p in state.copies[event.copy].places if p not in old.places]
            is_right = stages == [Stage.RELEASING] and new and new.places[:-1] == old.places
            require(is_right, "CAP-1", f"{event} is a duplicate, but is not released")
        case events.InstanceUnread(is_lost=True):
            is_unread = old and old.spec == NO_SPEC
            is_right = new and new.condition is Condition.FREEING if is_unread else new == old
            require(is_right, "COPY-2", f"{event} leaves {new}")
        case events.InstanceUnread():
            require(bool(new) == bool(old or not before.started), "COPY-2", f"{event} leaves {new}")
        case events.WriterUncertain():
            require(not old or (new and new.needs_quarantine), "USE-1", f"{event} is ignored")
        case events.QuarantineLifted():
            is_left = key in state.quarantine or (new and new.needs_quarantine)
            require(not is_left, "CAP-1", f"{event} is ignored")
        case events.InstanceReleased() if old and (op := before.ops.get(event.job)):
            slots = [
                count
                for each in old.places
                if each.instance.tier is op.tier
                for _, count in each.slots
            ]
            added = sum(
                state.slots[tier].quarantined - before.slots[tier].quarantined
                for tier in state.slots
            )
            require(
                added == sum(slots) * old.needs_quarantine,
                "USE-1",
                "{} is quarantined wrongly",
                old,
            )
        case events.TierWithdrawn() if event.tier in state.slots.keys() - before.lost_tiers:
            require(
                event.tier in state.lost_tiers and not state.lru[event.tier],
                "COPY-2",
                f"{event} is ignored",
            )


def _check_instances(before: NodeState, node: Node) -> None:
    """CAP-1: unused data is released at once, and adjacent slots are addressed as one range."""
    state = node.state
    for key, copy in state.copies.items():
        for place in copy.places:
            is_kept = (
                place.stage is not Stage.RETIRING
                or (key, place.instance.tier) in state.guard_counts
            )
            require(is_kept, "CAP-1", "an unused instance is not released")
            for first, second in pairwise(place.slots):
                require(sum(first) < second[0], "CAP-1", "an instance is fragmented without need")
    for key in before.copies.keys() - state.copies:
        is_left = key in state.unreadable_since or key in state.recent_reads
        require(not is_left, "CAP-1", "a freed copy keeps using memory")


def _check_guards(before: NodeState, node: Node, event: Any) -> None:
    """USE-1: a guard ends exactly when its holder releases it, or is gone."""
    owner = f"peer:{event.node}/{event.incarnation}" if type(event) is orders.PeerGone else ""
    is_gone = isinstance(event, events.ProcessExited | events.RegistrationWithdrawn)
    owner = event.owner if is_gone else owner
    for key, guard in before.guards.items():
        is_released = type(event) is requests.Let and (event.guard, event.client) == (
            key,
            guard.client,
        )
        is_over = is_released or guard.owner == owner
        require(is_over != (key in node.state.guards), "USE-1", f"{event} mishandles {guard}")


def _check_failures(before: NodeState, node: Node, event: Any, now: int) -> None:
    """BYTES-1, CAP-1: a bad instance is discarded, its read is retried, and a full tier shrinks."""
    state, op = node.state, before.ops.get(getattr(event, "job", 0))
    reason = getattr(event, "reason", None)
    if op is None or op.tier not in state.slots:
        return
    if op.kind is OpKind.LOAD:
        retries = [
            each
            for job, each in state.ops.items()
            if job not in before.ops
            and each.kind is op.kind
            and each.client
            and (each.client, each.token) == (op.client, op.token)
        ]
        is_same = all(
            (each.blocks, each.low_priority) == (op.blocks, op.low_priority) for each in retries
        )
        require(is_same, "BYTES-1", "{} is retried as {}", op, retries)
        is_bad = reason in (Reason.LOST, Reason.CORRUPT)
        require(
            not is_bad or op.copy not in state.lru[op.tier],
            "BYTES-1",
            f"{event} keeps its instance",
        )
        if reason is Reason.FAILED:
            since = min(before.unreadable_since.get(each, now) for each in (op.copy, op.tier))
            is_over = bool(op.client) and now - since >= node.config.unreadable_limit_ms
            is_kept = op.copy in state.lru[op.tier] or op.copy not in before.lru[op.tier]
            require(
                is_kept or is_over or op.copy in state.moves, "COPY-2", f"{event} drops its copy"
            )
            is_stuck = is_over and op.copy in state.lru[op.tier]
            require(not is_stuck, "COPY-2", f"{event} keeps an unreadable copy for too long")
        if reason is Reason.FAILED and op.client and op.copy in state.lru[op.tier]:
            require(
                {op.copy, op.tier} <= state.unreadable_since.keys(),
                "QUERY-2",
                f"{event} is not noted",
            )
        elif reason is None:
            require(op.tier not in state.unreadable_since, "QUERY-2", "a tier stays unreadable")
        if reason is None and op.copy in state.lru[op.tier]:
            require(op.copy not in state.unreadable_since, "COPY-2", "a read ends no outage")
    elif reason is None and op.kind in (OpKind.VERIFY, OpKind.CLONE):
        require(op.tier not in state.unreadable_since, "COPY-2", "a verified write ends no outage")
    old, new = (each.shortfall.get(op.tier, 0) for each in (before, state))
    pool = before.slots[op.tier]
    if reason is Reason.NO_SPACE:
        # The device holds what was written. The node keeps advertising space for one such copy.
        config, (room,) = node.config, [t for t in node.config.tiers if t.tier is op.tier]
        clones = [
            o.copy for o in before.ops.values() if (o.kind, o.tier) == (OpKind.CLONE, op.tier)
        ]
        written = pool.used + pool.spare + room.header_slots * len(before.lru[op.tier])
        written -= sum(before.copies[key].spec.slots for key in {op.copy, *clones})
        limit = config.capacity - before.copies[op.copy].spec.slots
        limit = limit * sum(each.slots for each in config.tiers) // max(1, config.capacity)
        short = min(max(old, room.slots - written), limit + old - sum(before.shortfall.values()))
    elif reason is None and op.kind in (OpKind.STORE, OpKind.CLONE):
        short = min(old, pool.free_slots - pool.spare)
    else:
        short = old
    require(new == max(0, short), "CAP-1", f"{event} withholds {new} slots instead of {short}")


def _check_store_orders(before: NodeState, node: Node, event: Any, ready: Ready) -> None:
    """ORDER-1: a steward lists and deletes as ordered, and reports a listing whole."""
    link, order = node.state.links[0], getattr(event, "body", None)
    is_taken = type(event) is orders.Order and link != before.links[0]
    failed = node.state.failed_spills
    if is_taken and isinstance(order, orders.Free | orders.FreeObject):
        require(order.copy not in failed, "ORDER-1", f"{order} leaves a failure on record")
    if is_taken and type(order) is orders.Spill and order.copy not in node.state.copies:
        is_known = order.copy in failed or order.copy in node.state.queued_jobs[0]
        require(is_known, "ORDER-1", f"a repetition of {order} would run again")
    if is_taken and type(order) is orders.Scan and order.store in node.config.stores:
        started = [each for each in ready.transfer if type(each) is effects.ListStore]
        fence = (event.shard, event.term) if order.adopting else None
        asked = [
            effects.ListStore(each.job, order.store, order.sought, fence, order.page)
            for each in started
        ]
        is_busy = any(
            op.kind is OpKind.LIST and op.store == order.store for op in before.ops.values()
        )
        require(
            started == asked and len(started) != is_busy, "ORDER-1", f"{order} starts {started}"
        )
    if is_taken and type(order) is orders.FreeObject and order.copy not in before.copies:
        deleted = [
            (each.instance.copy, each.instance.place, each.term)
            for each in ready.transfer
            if type(each) is effects.ReleaseInstance
        ]
        is_right = (
            order.copy,
            order.store,
            event.term,
        ) in deleted or order.store not in node.config.stores
        require(is_right, "ORDER-1", f"{order} starts {deleted}")
    if type(event) is events.StoreListed and (op := before.ops.get(event.job)):
        facts = [
            fact
            for send in ready.send
            for fact in getattr(send.message, "facts", ())
            if type(fact) is reports.StoreScanned
        ]
        stamps = [(f.store, f.term, f.number, f.part, f.parts, f.page, f.more) for f in facts]
        _, term, incarnation, number = op.order
        is_right = bool(facts) == ((term, incarnation) == (link.term, link.incarnation))
        is_right &= stamps == [
            (op.store, term, number, at, len(facts), event.page, event.more)
            for at in range(len(facts))
        ]
        for fact in facts:
            chars = sum(len(repr(entry.spec)) for entry in fact.found[:-1])
            is_right &= chars < freeing.SPEC_CHARS_MAX  # type: ignore[attr-defined]
            is_right &= len(fact.objects) <= freeing.SCAN_REPORT_OBJECTS_MAX
        listed = (
            [key for f in facts for key in f.objects],
            [entry for f in facts for entry in f.found],
        )
        require(
            is_right and (not facts or listed == ([*event.objects], [*event.found])),
            "ORDER-1",
            f"{event} is reported as {facts}",
        )
