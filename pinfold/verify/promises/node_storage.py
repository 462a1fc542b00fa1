"""The rules about a node's storage: files found at startup, guards, slots and shared stores."""

from __future__ import annotations

from itertools import pairwise

from pinfold.core import effects, events, orders, reports, requests
from pinfold.core.node import freeing, tiering
from pinfold.core.node.state import NO_SPEC, Guard, NodeState, OpKind, Stage
from pinfold.core.reports import Condition
from pinfold.verify.promises.node_step import NodeStep, is_verified, on_active_node, on_node_step
from pinfold.verify.promises.records import list_differing_fields, list_wrong_fields
from pinfold.verify.promises.rules import require


@on_node_step()
def check_freed_copy_never_returns(step: NodeStep) -> None:
    """COPY-3: a copy goes from reserved to verified to freeing, and never back."""
    for key, new in step.after.copies.items():
        old = step.before.copies.get(key, new)
        require(old.condition <= new.condition, "COPY-3", "a freed copy returns")


@on_active_node(events.InstanceFound)
def check_found_file_is_kept(step: NodeStep) -> None:
    """COPY-2: a file that is found at startup, or is awaited since then, becomes a copy."""
    found = step.event
    if found.tier not in step.after.spares:
        return
    old = step.before.copies.get(found.copy)
    new = step.after.copies.get(found.copy)
    is_awaited = old and old.spec == NO_SPEC and old.condition is Condition.RESERVED
    if (old or step.before.started) and not is_awaited:
        require(new == old, "COPY-2", "{} comes too late, but counts", found)
        return
    require(is_verified(new), "COPY-2", "{} is not kept", found)
    wrong = list_differing_fields(new, found, ("spec", "manifest", "checksums"))
    require(not wrong, "COPY-2", "{} is kept with other {}", found, wrong)
    # Only while the checksums are unknown does a read verify the whole file, and replace its scrub.
    scrub = None if found.compared else bool(found.checksums)
    require(
        step.after.scrub_queue.get(found.copy) is scrub, "COPY-2", "{} is scrubbed wrongly", found
    )


@on_active_node(events.InstanceFound)
def check_found_duplicate_is_released(step: NodeStep) -> None:
    """CAP-1: a second instance that is found in memory at startup is released."""
    found = step.event
    old = step.before.copies.get(found.copy)
    if (
        old
        and found.tier in step.after.slots.keys() - step.after.spares
        and not step.before.started
    ):
        *kept, added = step.after.copies[found.copy].places
        is_released = tuple(kept) == old.places and added.stage is Stage.RELEASING
        require(is_released, "CAP-1", "{} is a duplicate, but is not released", found)


@on_active_node(events.InstanceUnread)
def check_unread_file_is_kept_until_lost(step: NodeStep) -> None:
    """COPY-2: a file that is unreadable at startup is listed, and freed if it proves damaged."""
    event = step.event
    old = step.before.copies.get(event.copy)
    new = step.after.copies.get(event.copy)
    if not event.is_lost:
        is_due = old is not None or not step.before.started
        require((new is not None) == is_due, "COPY-2", "{} leaves {}", event, new)
    elif old and old.spec == NO_SPEC:
        require(new and new.condition is Condition.FREEING, "COPY-2", "{} leaves {}", event, new)
    else:
        require(new == old, "COPY-2", "{} changes a copy that was read", event)


@on_active_node(events.TierWithdrawn)
def check_lost_tier_is_not_read(step: NodeStep) -> None:
    """COPY-2: no copy stays readable in a tier whose device is lost."""
    tier = step.event.tier
    if tier in step.after.slots and tier not in step.before.lost_tiers:
        is_closed = tier in step.after.lost_tiers and not step.after.lru[tier]
        require(is_closed, "COPY-2", "{} is ignored", step.event)


@on_active_node(events.WriterUncertain)
def check_uncertain_writer_is_noted(step: NodeStep) -> None:
    """USE-1: a copy that a late write may still reach is marked for quarantine."""
    if step.event.copy in step.before.copies:
        copy = step.after.copies.get(step.event.copy)
        require(copy and copy.needs_quarantine, "USE-1", "{} is ignored", step.event)


@on_active_node(events.InstanceReleased)
def check_marked_slots_are_quarantined(step: NodeStep) -> None:
    """USE-1: released slots are kept from reuse exactly if their copy is marked for quarantine."""
    copy = step.before.copies.get(step.event.copy)
    if copy and step.op:
        places = [place for place in copy.places if place.instance.tier is step.op.tier]
        slots = sum(count for place in places for _, count in place.slots)
        added = _count_quarantined(step.after) - _count_quarantined(step.before)
        require(
            added == (slots if copy.needs_quarantine else 0),
            "USE-1",
            "{} is quarantined wrongly",
            copy,
        )


def _count_quarantined(state: NodeState) -> int:
    return sum(pool.quarantined for pool in state.slots.values())


@on_active_node(events.QuarantineLifted)
def check_quarantine_ends(step: NodeStep) -> None:
    """CAP-1: once no late write can come, a copy's slots can be reused."""
    copy = step.after.copies.get(step.event.copy)
    is_left = step.event.copy in step.after.quarantine or (copy and copy.needs_quarantine)
    require(not is_left, "CAP-1", "{} is ignored", step.event)


@on_active_node()
def check_guard_ends_with_its_holder(step: NodeStep) -> None:
    """USE-1: a guard ends exactly when its holder releases it, or is gone."""
    for key, guard in step.before.guards.items():
        has_ended = key not in step.after.guards
        require(
            has_ended == _ends_guard(step.event, guard),
            "USE-1",
            "{} mishandles {}",
            step.event,
            guard,
        )


def _ends_guard(event: object, guard: Guard) -> bool:
    match event:
        case requests.Let():
            return event.guard == guard.guard and event.client == guard.client
        case orders.PeerGone():
            return guard.owner == f"peer:{event.node}/{event.incarnation}"
        case events.ProcessExited() | events.RegistrationWithdrawn():
            return guard.owner == event.owner
    return False


@on_active_node()
def check_unused_instance_is_released(step: NodeStep) -> None:
    """CAP-1: a retiring instance stays only while it is guarded."""
    if not step.changed_copies and step.after.guard_counts == step.before.guard_counts:
        return
    for copy in step.after.copies.values():
        for place in copy.places:
            if place.stage is Stage.RETIRING:
                is_guarded = (copy.id, place.instance.tier) in step.after.guard_counts
                require(is_guarded, "CAP-1", "an unused instance is not released")


@on_active_node()
def check_adjacent_slots_are_one_range(step: NodeStep) -> None:
    """CAP-1: an instance's ranges of slots ascend, and neither overlap nor touch."""
    places = [place for _, new in step.changed_copies if new for place in new.places]
    for place in places:
        for (start, count), (next_start, _) in pairwise(place.slots):
            require(start + count < next_start, "CAP-1", "an instance is fragmented without need")


@on_active_node()
def check_freed_copy_is_forgotten(step: NodeStep) -> None:
    """CAP-1: a node keeps no notes about a copy that is gone."""
    for old, new in step.changed_copies:
        if old and not new:
            is_left = old.id in step.after.unreadable_since or old.id in step.after.recent_reads
            require(not is_left, "CAP-1", "a freed copy keeps using memory")


@on_active_node()
def check_surplus_file_gets_free_slots(step: NodeStep) -> None:
    """CAP-1: a file beyond a shrunk tier's size is surplus until it gets slots, and no longer."""
    state = step.after
    for key, tier in step.before.surplus.items():
        if key in state.lru[tier] and key not in state.surplus:
            require(
                state.copies[key].places[0].slots, "CAP-1", "the file of {} is not counted", key
            )
    # After a full batch, the next step goes on.
    is_batch_full = len(step.before.surplus) - len(state.surplus) >= tiering.PROMOTIONS_MAX
    if state.surplus and not is_batch_full:
        key, tier = next(iter(state.surplus.items()))
        is_waiting = (
            key in state.lru[tier] and state.copies[key].spec.slots > state.slots[tier].free_slots
        )
        require(is_waiting, "CAP-1", "{} withholds capacity for nothing", key)


@on_active_node(orders.Scan)
def check_store_is_listed_as_ordered(step: NodeStep) -> None:
    """ORDER-1: a scan starts one listing with the order's values, unless one is running."""
    scan = step.order
    if scan.store not in step.config.stores:
        return
    started = step.list_io(effects.ListStore)
    is_busy = any(
        op.kind is OpKind.LIST and op.store == scan.store for op in step.before.ops.values()
    )
    require(len(started) == (0 if is_busy else 1), "ORDER-1", "{} starts {}", scan, started)
    fence = (step.event.shard, step.event.term) if scan.adopting else None
    for io in started:
        expected = effects.ListStore(io.job, scan.store, scan.sought, fence, scan.page)
        require(io == expected, "ORDER-1", "{} starts {}", scan, io)


@on_active_node(orders.FreeObject)
def check_object_is_deleted_as_ordered(step: NodeStep) -> None:
    """ORDER-1: an object is deleted under its order's term, at once unless its store is busy."""
    order = step.order
    if order.store in step.config.stores and order.copy not in step.before.copies:
        if _count_deletions(step.before, order.store) >= freeing.RUNNING_DELETIONS_MAX:
            queued = [each.copy for queue in step.after.queued_releases.values() for each in queue]
            require(order.copy in queued, "ORDER-1", "{} is not queued", order)
            term = step.after.copies[order.copy].free_term
            require(term == step.event.term, "ORDER-1", "{} is queued under term {}", order, term)
            return
        releases = step.list_io(effects.ReleaseInstance)
        deleted = [(io.instance.copy, io.instance.place, io.term) for io in releases]
        is_deleted = (order.copy, order.store, step.event.term) in deleted
        require(is_deleted, "ORDER-1", "{} starts {}", order, releases)


def _count_deletions(state: NodeState, store: str) -> int:
    releases = [op for op in state.ops.values() if op.kind is OpKind.RELEASE]
    return sum(state.copies[op.copy].store == store for op in releases)


@on_active_node(events.StoreListed)
def check_listing_is_reported_whole(step: NodeStep) -> None:
    """ORDER-1: a listing is reported whole under its order's number, unless that order is stale."""
    listing = step.event
    if step.op is None:
        return
    parts = _list_scan_reports(step)
    term, incarnation, number = step.op.order
    if (term, incarnation) != (step.link.term, step.link.incarnation):
        require(not parts, "ORDER-1", "a stale listing is reported")
        return
    require(parts, "ORDER-1", "{} is not reported", listing)
    for index, part in enumerate(parts):
        wrong = list_wrong_fields(part, store=step.op.store, term=term, number=number)
        wrong += list_wrong_fields(
            part, part=index, parts=len(parts), page=listing.page, more=listing.more
        )
        require(not wrong, "ORDER-1", "{} is wrong: {}", part, wrong)
    objects = [key for part in parts for key in part.objects]
    found = [entry for part in parts for entry in part.found]
    is_whole = objects == list(listing.objects) and found == list(listing.found)
    require(is_whole, "ORDER-1", "{} is reported as {}", listing, parts)


@on_active_node(events.StoreListed)
def check_listing_parts_are_bounded(step: NodeStep) -> None:
    """LIMIT-1: a part of a listing has a limited number of objects, and size of specs."""
    for part in _list_scan_reports(step):
        chars = sum(len(repr(entry.spec)) for entry in part.found[:-1])
        chars_max = freeing.SPEC_CHARS_MAX  # type: ignore[attr-defined]
        is_bounded = chars < chars_max and len(part.objects) <= freeing.SCAN_REPORT_OBJECTS_MAX
        require(is_bounded, "LIMIT-1", "{} is too large", part)


def _list_scan_reports(step: NodeStep) -> list[reports.StoreScanned]:
    return [fact for fact in step.facts if type(fact) is reports.StoreScanned]
