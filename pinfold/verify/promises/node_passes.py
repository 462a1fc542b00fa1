"""A node's work that spans steps omits no copy: inventories, scrubs and the shutdown flush."""

from __future__ import annotations

from typing import Any

from pinfold.core import events, reports
from pinfold.core.ids import NO_COPY, Tier
from pinfold.core.node import Node, tiering
from pinfold.core.node.state import NodeState, OpKind, Stage
from pinfold.core.node.tiering import is_flush_complete
from pinfold.verify.promises.step import require


def check_passes(before: NodeState, node: Node, event: Any, sent: list[Any], now: int) -> None:
    state = node.state
    if parts := [each for each in sent if type(each) is reports.Inventory and not each.page]:
        _check_inventory_parts(before, node, event, parts)
    if type(event) is events.Tick and node.config.scrub_ms:
        _check_scrub_pass(before, state, now)
    if state.flush_queue is not None:
        _check_flush(before, state)
        _check_eviction_requests(before, node, event, sent, now)
    for key, tier in before.surplus.items():
        if key in state.lru[tier] and key not in state.surplus:
            require(state.copies[key].places[0].slots, "CAP-1", f"the file of {key} is not counted")
    for key, tier in list(state.surplus.items())[:1]:
        is_waiting = (
            key in state.lru[tier] and state.copies[key].spec.slots > state.slots[tier].free_slots
        )
        require(is_waiting, "CAP-1", f"{key} withholds capacity for nothing")


def _check_inventory_parts(
    before: NodeState, node: Node, event: Any, parts: list[reports.Inventory]
) -> None:
    """INV-1: the parts of an inventory follow each other, and together list every copy once."""
    old, link, size = before.links[0], node.state.links[0], node.config.inventory_part
    keys = sorted(key for key, copy in node.state.copies.items() if not copy.store)
    first, stamp = 0, (old.snapshot + 1, link.number, max(1, -(-len(keys) // size)))
    if old.sending and type(event) is events.Tick:
        message, (after, last) = old.sending.message, old.sending.remaining
        first, stamp = message.part, (message.snapshot, message.number, message.parts)
        keys = [key for key in keys if after < key <= last]
    after, last = link.sending.remaining if link.sending else (NO_COPY, NO_COPY)
    listed = [entry.copy for part in parts for entry in part.entries]
    is_right = listed + [key for key in keys if after < key <= last] == keys
    for at, part in enumerate(parts, first):
        is_right &= (part.part, part.snapshot, part.number, part.parts) == (at, *stamp)
    following = link.sending.message.part if link.sending else stamp[2]
    is_right &= (following, link.snapshot) == (first + len(parts), stamp[0])
    require(is_right, "INV-1", "an inventory skips or repeats a part or a copy")


def _check_scrub_pass(before: NodeState, after: NodeState, now: int) -> None:
    """BYTES-1: once a scrub is due, each file stays scheduled until it is read."""

    def is_scheduled(state: NodeState, key: Any) -> bool:
        first, last = state.scrub_passes.get(0, (NO_COPY, NO_COPY))
        return bool(state.scrub_queue.get(key) or first < key <= last)

    is_due = 0 < before.scrub_at <= now and not before.scrub_passes
    read = [op.copy for op in after.ops.values() if op.kind is OpKind.LOAD and not op.client]
    for key in before.lru.get(Tier.SSD, ()) if Tier.SSD in before.spares else ():
        is_owed, stays = is_due or is_scheduled(before, key), is_scheduled(after, key)
        require(key in read or is_owed == stays, "BYTES-1", "a scrub skips or repeats a file")


def _check_flush(before: NodeState, after: NodeState) -> None:
    """FLUSH-1: a flush keeps a copy queued while space may be freed, and ends after its writes."""
    queue, kinds = (
        after.flush_queue or [],
        {
            op.kind
            for job, op in after.ops.items()
            if job in before.ops or not before.admission_queue
        },
    )
    is_writing = any(
        op.kind is OpKind.CLONE and op.copy in after.moves for op in after.ops.values()
    )
    require(
        is_flush_complete(after) != bool(queue or is_writing),
        "FLUSH-1",
        "a flush ends at the wrong time",
    )
    for tier, order in before.lru.items():
        owed = [
            key
            for key in order
            if key in after.lru[tier] and tier not in after.spares
            if before.flush_queue is None or key in before.flush_queue
            if not any(
                p.instance.tier in after.spares and p.stage < Stage.RETIRING
                for s in (before, after)
                for p in s.copies[key].places
            )
        ]
        if kinds & {OpKind.CLONE, OpKind.RELEASE}:
            require({*owed} <= {*queue}, "FLUSH-1", "a flush gives up a copy that may yet fit")


def _check_eviction_requests(
    before: NodeState, node: Node, event: Any, sent: list[Any], now: int
) -> None:
    """FLUSH-1: a flush asks for the space that it lacks, and for no more, until it is refused."""
    after, disk, asked = node.state, node.config.tiers[-1], before.eviction_request[0]
    if after.fenced:
        return
    answer, is_late = (
        getattr(event, "evicted", (0, 0, 0)),
        asked and before.eviction_deadline <= now,
    )
    if asked and asked != after.eviction_request[0]:
        is_granted = answer[0] == asked and answer[1] > 0 and answer[2] <= before.links[0].number
        require(answer[0] == asked or is_late, "FLUSH-1", "a flush does not wait for its eviction")
        require(after.may_request_eviction == is_granted, "FLUSH-1", "{} is misread", event)
    elif type(event) is events.Tick:
        require(not is_late, "FLUSH-1", "a flush waits for the directory without a limit")
    usable = disk.slots - after.shortfall.get(disk.tier, 0)
    sizes = {key: copy.spec.slots + disk.header_slots for key, copy in after.copies.items()}
    unsaved = [
        key
        for key, copy in after.copies.items()
        if [(p.stage, p.instance.tier < Tier.SSD) for p in copy.places] == [(Stage.VERIFIED, True)]
        if sizes[key] <= usable and not disk.slab and disk.tier not in after.lost_tiers
    ]
    requests = [m.evict for m in sent if type(m) is reports.Heartbeat and m.evict[0] > asked]
    for _, slots in requests:
        taken = after.slots[disk.tier].quarantined + disk.header_slots * len(after.moves)
        for key, copy in after.copies.items():
            taken += sizes[key] * (
                key in unsaved or any(p.instance.tier is disk.tier for p in copy.places)
            )
        is_needed = unsaved and 0 < slots <= taken - usable and not after.release_retries
        require(is_needed, "FLUSH-1", f"a flush has {slots} slots evicted that it cannot use")
    can_ask = after.may_request_eviction and after.links[0].registered and not after.release_retries
    if can_ask and not after.flush_queue:
        queue = list(before.copies) if before.flush_queue is None else before.flush_queue
        owed = [key for key in queue if key in unsaved and len(before.copies[key].places) == 1]
        is_scanned = len(queue) <= tiering.MOVE_CANDIDATES_MAX
        require(not (owed and is_scanned), "FLUSH-1", f"{owed} are lost without an eviction")
