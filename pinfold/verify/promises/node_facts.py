"""The rules that a node reports each change of a copy, and nothing that is untrue."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pinfold.core import events, orders, reports, requests
from pinfold.core.ids import NO_COPY, CopyId, Reason
from pinfold.core.node.state import Copy, CopyJob, NodeConfig, NodeState, OpKind
from pinfold.verify.promises.node_step import (
    COMPLETIONS,
    NEW_COPY_ORDERS,
    NodeStep,
    find_stage,
    find_tier,
    get_store_queue,
    is_verified,
    list_local_copies,
    on_active_node,
)
from pinfold.verify.promises.rules import require


def _is_reported(step: NodeStep, fact: reports.Fact) -> bool:
    """Return whether a fact is sent, or left to the inventory of the first registration."""
    return fact in step.facts or not step.link.incarnation


def _make_success(copy: Copy) -> reports.Fact:
    kind = reports.Sealed if copy.writer else reports.CopyDone
    return kind(copy.id, copy.manifest)


def _find_failure(state: NodeState, key: CopyId) -> Reason:
    copy = state.copies.get(key)
    return state.failed_spills.get(key, copy.failed if copy else Reason.NONE)


@on_active_node(orders.Free, orders.FreeObject)
def check_free_order_is_followed(step: NodeStep) -> None:
    """ORDER-1: an order to free a copy marks it, or is confirmed at once if there is none."""
    order = step.order
    if copy := step.after.copies.get(order.copy):
        require(copy.free_ordered, "ORDER-1", "{} is ignored", order)
    elif type(order) is orders.Free:
        require(_is_reported(step, reports.Freed(order.copy)), "ORDER-1", "{} is ignored", order)
    require(order.copy not in step.after.failed_spills, "ORDER-1", "{} leaves a failure", order)


@on_active_node(*NEW_COPY_ORDERS)
def check_order_for_copy_is_followed(step: NodeStep) -> None:
    """ORDER-1: an order for a copy starts, waits or fails. A failed spill is remembered."""
    state = step.after
    order = step.order
    if order.copy not in {*state.copies, *get_store_queue(state), *state.failed_spills}:
        require(type(order) is not orders.Spill, "ORDER-1", "a repetition of {} would run", order)
        failed = [fact.copy for fact in step.facts if type(fact) is reports.CopyFailed]
        require(order.copy in failed, "ORDER-1", "{} is ignored", order)


@on_active_node(orders.Reserve, orders.Fetch)
def check_copy_has_ordered_writer(step: NodeStep) -> None:
    """ORDER-1: a new copy accepts writes only from the client that its order names."""
    copy = step.after.copies.get(step.order.copy)
    if copy and not copy.failed and copy.id not in step.before.copies:
        writer = getattr(step.order, "writer", "")
        require(copy.writer == writer, "ORDER-1", "{} gets another writer", step.order)


@on_active_node(*NEW_COPY_ORDERS)
def check_repeated_order_gets_same_result(step: NodeStep) -> None:
    """ORDER-1: an order that has ended is answered again, and a failure is final."""
    key = step.order.copy
    old = step.before.copies.get(key)
    if reason := _find_failure(step.before, key):
        require(reports.CopyFailed(key, reason) in step.facts, "ORDER-1", "{} fails silently", key)
        require(step.after.copies.get(key) == old, "ORDER-1", "{} is tried again", key)
    elif old and is_verified(old) and old.manifest:
        require(_is_reported(step, _make_success(old)), "ORDER-1", "{} is not confirmed again", key)


@on_active_node(*NEW_COPY_ORDERS)
def check_impossible_order_does_not_start(step: NodeStep) -> None:
    """ORDER-1: an order without a valid source, or beyond the node's limits, takes no space."""
    order = step.order
    if order.copy not in step.before.copies and _find_obstacle(step.config, step.before, order):
        copy = step.after.copies.get(order.copy)
        is_started = order.copy in step.after.jobs or (copy and copy.places)
        require(not is_started, "ORDER-1", "{} cannot succeed, but starts", order)


@on_active_node()
def check_copy_is_lost_only_by_damage(step: NodeStep) -> None:
    """COPY-2: without an order, a verified copy is dropped only for damage to its last instance."""
    for old, new in step.changed_copies:
        if old and _is_lost(step, old, new):
            is_damage = type(step.event) in (
                events.WorkFailed,
                events.BlocksLoaded,
                events.TierWithdrawn,
            )
            require(is_damage, "COPY-2", "{} is dropped without an order or damage", old.id)
            has_spare = any(old.id in spares for spares in step.before.spares.values())
            require(not has_spare, "COPY-2", "{} is lost, although it has a file", old.id)


def _is_lost(step: NodeStep, old: Copy, new: Copy | None) -> bool:
    return is_verified(old) and not is_verified(new) and not step.is_freed_by_order(old.id)


@on_active_node()
def check_new_copy_is_reported(step: NodeStep) -> None:
    """ORDER-1: a node reports each write or transfer that is verified, and each that fails."""
    for old, new in step.changed_copies:
        if new is None:
            continue
        if new.failed and not (old and old.failed):
            failure = reports.CopyFailed(new.id, new.failed)
            require(_is_reported(step, failure), "ORDER-1", "{} is not reported", failure)
        if _is_newly_verified(step, new):
            require(_is_reported(step, _make_success(new)), "ORDER-1", "{} is not reported", new.id)


def _is_newly_verified(step: NodeStep, copy: Copy) -> bool:
    was_verified = is_verified(step.before.copies.get(copy.id))
    return is_verified(copy) and not was_verified and type(step.event) is not events.InstanceFound


@on_active_node()
def check_change_of_copy_is_reported(step: NodeStep) -> None:
    """ORDER-1: a node reports each copy that it has freed, lost or moved to another tier."""
    for old, new in step.changed_copies:
        if old and (fact := _describe_change(step, old, new)):
            require(_is_reported(step, fact), "ORDER-1", "the node does not report {}", fact)


def _describe_change(step: NodeStep, old: Copy, new: Copy | None) -> reports.Fact | None:
    if new is None and old.free_ordered:
        return reports.Freed(old.id)
    if _is_lost(step, old, new):
        if type(step.event) is events.BlocksLoaded:
            return reports.CopyLost(old.id, Reason.CORRUPT)
        reason = step.failure or Reason.LOST
        return reports.CopyLost(old.id, Reason.LOST if reason is Reason.FAILED else reason)
    tier = find_tier(new)
    if tier is not None and find_tier(old) not in (None, tier):
        return reports.TierChanged(old.id, tier)
    return None


@on_active_node()
def check_end_of_transfer_is_reported(step: NodeStep) -> None:
    """ORDER-1: no transfer ends without a report, unless the directory has ended it."""
    for key, job in step.before.jobs.items():
        if key not in step.after.jobs and not step.is_freed_by_order(key):
            is_reported = any(getattr(fact, "copy", None) == key for fact in step.facts)
            require(is_reported, "ORDER-1", "{} ends unreported", job)
    for key, reason in step.after.failed_spills.items():
        if key not in step.before.failed_spills:
            require(
                reports.CopyFailed(key, reason) in step.facts, "ORDER-1", "{} fails silently", key
            )


@on_active_node(events.WorkFailed)
def check_failed_io_fails_transfer(step: NodeStep) -> None:
    """ORDER-1: a transfer whose I/O fails is reported with the same reason."""
    op = step.op
    if op and op.copy in step.before.jobs and op.kind is not OpKind.RELEASE:
        fact = reports.CopyFailed(op.copy, step.event.reason)
        require(_is_reported(step, fact), "ORDER-1", "the node does not report {}", fact)


@on_active_node(reports.Inventory)
def check_inventory_repeats_failures(step: NodeStep) -> None:
    """ORDER-1: a failed copy is reported again with each inventory, which cannot show a failure."""
    for inventory in step.list_sent(reports.Inventory):
        for entry in inventory.entries:
            fact = reports.CopyFailed(entry.copy, step.after.copies[entry.copy].failed)
            if fact.reason and not inventory.page:
                require(_is_reported(step, fact), "ORDER-1", "the node does not repeat {}", fact)


@on_active_node(reports.Report)
def check_facts_are_true(step: NodeStep) -> None:
    """ORDER-1: each reported fact agrees with the node's copy."""
    for fact in step.facts:
        copy = step.after.copies.get(getattr(fact, "copy", NO_COPY))
        require(
            _is_true(step, fact, copy), "ORDER-1", "the node reports {}, but has {}", fact, copy
        )


def _is_true(step: NodeStep, fact: reports.Fact, copy: Copy | None) -> bool:
    match fact:
        case reports.Sealed() | reports.CopyDone():
            # A finished spill leaves no record on its node.
            return _may_confirm(step, fact, copy) if copy else fact.copy in step.before.jobs
        case reports.TierChanged():
            return copy is None or find_stage(copy, fact.tier) is not None
        case reports.Freed():
            return copy is None
        case reports.CopyLost() | reports.CopyFailed():
            return fact.reason is not Reason.NONE and not is_verified(copy)
    return True


def _may_confirm(step: NodeStep, fact: reports.Sealed | reports.CopyDone, copy: Copy) -> bool:
    if hasattr(step.event, "token"):  # a writer may repeat its last request
        return fact.manifest == copy.manifest
    is_asked = type(step.order) in NEW_COPY_ORDERS and step.order.copy == copy.id
    is_due = _is_newly_verified(step, copy) or (is_asked and is_verified(copy))
    return is_due and fact == _make_success(copy)


@on_active_node(reports.Report)
def check_failure_has_its_cause(step: NodeStep) -> None:
    """ORDER-1: a write or transfer fails only with a cause, and is reported with that reason."""
    for fact in step.facts:
        if type(fact) is reports.CopyFailed:
            causes = _list_causes(step, fact.copy)
            require(fact.reason in causes, "ORDER-1", "{} is no cause of {}", step.event, fact)


def _list_causes(step: NodeStep, key: CopyId) -> list[Reason]:
    state = step.before
    if earlier := _find_failure(state, key):
        return [earlier]
    if type(step.event) is requests.AbortWrite and step.event.copy == key:
        return [Reason.CANCELLED]
    if key in state.jobs:
        return list(_iter_causes_during_transfer(step, state.jobs[key]))
    if key in get_store_queue(state):
        order, deadline = get_store_queue(state)[key]
        return [Reason.DEADLINE] if deadline <= step.now else _list_causes_at_start(step, order)
    if key in state.admission_queue:
        return _list_causes_at_start(step, state.admission_queue[key].order)
    is_ordered = type(step.order) in NEW_COPY_ORDERS and step.order.copy == key
    return _list_causes_at_start(step, step.order) if is_ordered else []


def _iter_causes_during_transfer(step: NodeStep, job: CopyJob) -> Iterator[Reason]:
    event = step.event
    if type(event) is requests.NodeRefused and event.token == job.token:
        yield Reason.CORRUPT if event.refusal.reason == "Corrupt" else Reason.FAILED
    elif type(event) in COMPLETIONS and getattr(event, "copy", None) == job.copy:
        if step.failure:
            yield step.failure
        elif getattr(event, "manifest", job.manifest) != job.manifest:
            yield Reason.CORRUPT
    else:
        if job.deadline <= step.now:
            yield Reason.DEADLINE
        if job.tries + 1 >= step.config.fetch_tries_max:
            yield Reason.FAILED


def _list_causes_at_start(step: NodeStep, order: Any) -> list[Reason]:
    state = step.after
    if obstacle := _find_obstacle(step.config, state, order):
        return [obstacle]
    closed = state.lost_tiers + state.unwritable_tiers
    pools = [pool for tier, pool in state.slots.items() if tier not in closed]
    is_full = all(pool.free_slots < order.spec.slots for pool in pools)
    # A node for one tenant may have space only in DRAM, which is closed to the others.
    return [Reason.NO_SPACE] if is_full or step.config.tenant else []


def _find_obstacle(config: NodeConfig, state: NodeState, order: Any) -> Reason:
    """Return why an order for a new copy must fail, whatever space is free."""
    if type(order) is orders.Spill:
        if order.store not in config.stores:
            return Reason.FAILED
        if find_tier(state.copies.get(order.source_copy)) is None:
            return Reason.LOST
        is_same = state.copies[order.source_copy].manifest == order.manifest
        return Reason.NONE if is_same else Reason.CORRUPT
    if type(order) is orders.Fetch and not (order.source_address or order.source in config.stores):
        return Reason.FAILED
    others = set(list_local_copies(state)) - {order.copy}
    is_full = len(others) >= config.copies_max or order.spec.slots > config.group_slots
    return Reason.NO_SPACE if is_full else Reason.NONE


@on_active_node()
def check_facts_are_kept_until_acknowledged(step: NodeStep) -> None:
    """ORDER-1: up to its limit, a node keeps each copy's last fact until it is acknowledged."""
    owed = list(step.before.unacked_facts.values())
    if heard := _list_acknowledged_facts(step):
        owed = [fact for fact in owed if fact not in heard]
    for fact in step.facts:
        if isinstance(fact, reports.Lasting):
            owed = [each for each in owed if each.copy != fact.copy] + [fact]
    owed = owed[-step.config.unheard_max :]
    kept = list(step.after.unacked_facts.values())
    require(kept == owed, "ORDER-1", "heartbeats would not repeat {}", owed)


def _list_acknowledged_facts(step: NodeStep) -> tuple[reports.Lasting, ...]:
    event = step.event
    if type(event) is not orders.HeartbeatSeen:
        return ()
    is_current = event.incarnation == step.link.incarnation and event.term >= step.link.term
    return event.heard if is_current else ()
