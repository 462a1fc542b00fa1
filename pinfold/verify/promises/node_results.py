"""What a node concludes from the result of a storage operation, a transfer or an order."""

from __future__ import annotations

from typing import Any

from pinfold.core import effects, events, orders, reports, requests
from pinfold.core.effects import Ready
from pinfold.core.ids import NO_COPY, Reason, manifest_hash
from pinfold.core.node import Node, registration
from pinfold.core.node.state import NodeState, OpKind
from pinfold.core.reports import Condition
from pinfold.verify.promises.node_tiers import find_tier
from pinfold.verify.promises.step import require


def check_results(
    before: NodeState, node: Node, event: Any, ready: Ready, facts: list[Any], now: int
) -> None:
    if type(event) is orders.Order and node.state.links != before.links:
        _check_order(before, node, event.body, ready, facts)
    elif isinstance(event, requests.Blocks | requests.Read):
        _check_started_io(before, event, ready)
    elif getattr(event, "job", 0) in before.ops:
        _check_verdict(before, node.state, event, ready)
    for key, reason in node.state.failed_spills.items():
        is_known = key in before.failed_spills or reports.CopyFailed(key, reason) in facts
        require(is_known, "ORDER-1", f"the failure of {key} is not reported")
    for fact in facts:
        if type(fact) is reports.CopyFailed:
            is_right = _has_cause(before, node, event, fact, now)
            require(is_right, "ORDER-1", f"{event} is no cause of {fact}")


def _check_order(before: NodeState, node: Node, order: Any, ready: Ready, facts: list[Any]) -> None:
    """ORDER-1: a failure is final and is reported again, and a node describes what is asked."""
    state = node.state
    if hasattr(order, "spec"):
        old, new = before.copies.get(order.copy), state.copies.get(order.copy)
        if reason := before.failed_spills.get(order.copy, old and old.failed):
            is_right = reports.CopyFailed(order.copy, reason) in facts and old == new
            require(is_right, "ORDER-1", f"{order} has failed before")
        elif not old and _find_obstacle(before, node, order):
            is_started = order.copy in state.jobs or (new and new.places)
            require(not is_started, "ORDER-1", f"{order} cannot succeed, but starts")
    if type(order) is orders.Identify:
        sent = [each.message for each in ready.send if type(each.message) is reports.Inventory]
        for message in sent:
            chars_left = registration.SPEC_CHARS_MAX  # type: ignore[attr-defined]
            for entry in message.entries:
                is_asked = entry.copy in order.copies and entry.condition is Condition.VERIFIED
                is_right = bool(entry.spec) == (is_asked and chars_left > 0)
                require(is_right, "INV-1", f"{order} gets {entry}")
                chars_left -= len(repr(entry.spec)) if entry.spec else 0
        pages = [[entry.copy for entry in each.entries] for each in sent if each.page]
        known = [key for key in order.copies if key in state.copies]
        require(pages == [known] * order.page, "INV-1", f"{order} gets {sent}")


def _find_obstacle(state: NodeState, node: Node, order: Any) -> Reason:
    """Return why an order for a new copy must fail, whatever space is free."""
    config = node.config
    if type(order) is orders.Spill:
        source = state.copies.get(order.source_copy)
        if order.store not in config.stores:
            return Reason.FAILED
        if source is None or find_tier(source) is None:
            return Reason.LOST
        return Reason.NONE if source.manifest == order.manifest else Reason.CORRUPT
    if type(order) is orders.Fetch and not (order.source_address or order.source in config.stores):
        return Reason.FAILED
    count = sum(not each.store and key != order.copy for key, each in state.copies.items())
    is_full = count >= config.copies_max or order.spec.slots > config.group_slots
    return Reason.NO_SPACE if is_full else Reason.NONE


def _has_cause(before: NodeState, node: Node, event: Any, fact: Any, now: int) -> bool:
    """Return whether a write or transfer may fail now, and for this reason."""
    key, reason, state = fact.copy, fact.reason, node.state
    if earlier := before.failed_spills.get(key, getattr(before.copies.get(key), "failed", None)):
        return reason is earlier
    if type(event) is requests.AbortWrite and event.copy == key:
        return reason is Reason.CANCELLED
    if job := before.jobs.get(key):
        if type(event) is requests.NodeRefused and event.token == job.token:
            return reason is (
                Reason.CORRUPT if event.refusal.reason == "Corrupt" else Reason.FAILED
            )
        if isinstance(event, events.Completion) and getattr(event, "copy", None) == key:
            is_wrong = getattr(event, "manifest", job.manifest) != job.manifest
            return reason is getattr(event, "reason", is_wrong and Reason.CORRUPT)
        if reason is Reason.DEADLINE:
            return job.deadline <= now
        return reason is Reason.FAILED and job.tries + 1 >= node.config.fetch_tries_max
    order, deadline = before.queued_jobs[0].get(key) or (getattr(event, "body", None), now + 1)
    order = before.admission_queue[key].order if key in before.admission_queue else order
    if order is None or getattr(order, "copy", None) != key:
        return False
    if deadline <= now:
        return reason is Reason.DEADLINE
    if obstacle := _find_obstacle(state, node, order):
        return reason is obstacle
    roomy = [
        tier
        for tier, pool in state.slots.items()
        if pool.free_slots >= order.spec.slots and tier not in state.lost_tiers
    ]
    return reason is Reason.NO_SPACE and (not roomy or bool(node.config.tenant))


def _check_started_io(before: NodeState, event: Any, ready: Ready) -> None:
    """BYTES-1: a node stores exactly the new blocks that it gets, and hashes what it must."""
    if type(event) is requests.Read:
        for load in [each for each in ready.transfer if type(each) is effects.LoadBlocks]:
            copy = before.copies[event.copy]
            blocks = event.blocks if copy.checksums else tuple(range(len(copy.spec.sizes)))
            is_right = (load.blocks, load.unverified) == (blocks, event.unverified)
            require(is_right and load.instance.tier is find_tier(copy), "BYTES-1", "{}", load)
    elif job := before.jobs.get(before.fetch_tokens.get(event.token, NO_COPY)):
        copy, count = before.copies[job.copy], len(event.blocks)
        is_valid = len({*event.blocks} & {*range(len(copy.spec.sizes))}) == count
        is_valid &= len(event.checksums) == count and event.copy == job.source_copy
        fresh = [
            pair
            for pair in (zip(event.blocks, event.checksums, strict=True) if is_valid else ())
            if not (copy.stored_mask | job.storing_mask) >> pair[0] & 1
        ]
        stored = [
            pair
            for each in ready.transfer
            if type(each) is effects.StoreBlocks and each.instance.copy == job.copy
            for pair in zip(each.blocks, each.checksums, strict=True)
        ]
        data = [b for each in ready.transfer for b in getattr(each, "data", ())]
        sent = [event.data[event.blocks.index(at)] for at, _ in fresh if event.data]
        require(
            stored == fresh and data[: len(sent)] == sent, "BYTES-1", f"{event} stores {stored}"
        )


def _check_verdict(before: NodeState, after: NodeState, event: Any, ready: Ready) -> None:
    """COPY-1, BYTES-1: data is sealed and served exactly if its hash is right."""
    op = before.ops[event.job]
    if (old := before.copies.get(op.copy)) is None:
        return
    new, job = after.copies.get(op.copy), before.jobs.get(op.copy)
    if hasattr(event, "manifest") and (expected := job or old.pending_seal):
        is_done = new is None or new.condition is Condition.VERIFIED
        is_right = is_done == (event.manifest == expected.manifest) and op.copy not in after.jobs
        require(is_right, "COPY-1", "{} leaves {}", event, new)
    elif type(event) is events.InstanceCloned and event.manifest != old.manifest:
        require(op.copy not in after.lru.get(op.tier, ()), "COPY-1", f"{event} is readable")
    elif type(event) is events.BlocksLoaded:
        checksums = dict(enumerate(old.checksums)) | dict(
            zip(op.loaded, event.checksums, strict=False)
        )
        is_intact = len(event.checksums) == len(op.loaded) and old.manifest == manifest_hash(
            old.spec.checksum, old.spec.sizes, tuple(checksums.values())
        )
        is_served = any(type(each.message) is requests.Blocks for each in ready.reply)
        is_right = is_served == (is_intact and bool(op.client))
        is_right &= (
            bool(not new or new.checksums) if is_intact else op.copy not in after.lru[op.tier]
        )
        require(is_right, "BYTES-1", "{} leaves {}", event, new)
    elif op.kind is OpKind.STORE and op.client and new and not (old.failed or old.condition):
        mask = sum(1 << at for at in op.blocks)
        is_stored = type(event) is events.BlocksStored
        is_right = new.stored_mask == (old.stored_mask | mask) ^ (0 if is_stored else mask)
        require(is_right, "COPY-1", "{} leaves {}", event, new)
    elif op.kind is OpKind.RELEASE:
        is_gone = getattr(event, "reason", Reason.LOST) is Reason.LOST
        is_retried = (op.copy, op.tier) in after.release_retries
        require(is_gone != is_retried, "CAP-1", f"{event} leaves {after.release_retries}")
    elif getattr(event, "reason", None) in (Reason.LOST, Reason.CORRUPT):
        for key, tier in op.guarded[:1] if op.kind is OpKind.CLONE else ():
            require(key not in after.lru[tier], "BYTES-1", f"{event} keeps its source")
