"""A node's side of the protocol: its responses, its reports, its timers and its use of tiers."""

from __future__ import annotations

from collections import Counter
from typing import Any

from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import Ready
from pinfold.core.ids import NO_COPY, Reason, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import Copy, CopyJob, NodeState, Stage
from pinfold.core.reports import Condition
from pinfold.verify.promises.node_requests import check_responses
from pinfold.verify.promises.step import check_types, require


def check_node_protocol(before: NodeState, node: Node, event: Any, ready: Ready, now: int) -> None:
    """Check the step of `node` from the state `before`, which happened at time `now`."""
    check_types(ready)
    check_responses(before, node, event, ready)
    if node.state.fenced:
        require(
            before.fenced or not isinstance(event, events.Tick | orders.Order), "FENCE-1", "fenced"
        )
        return
    sent = [send.message for send in ready.send]
    facts = [fact for each in sent if type(each) is reports.Report for fact in each.facts]
    _check_facts(before, node, event, facts)
    for message in sent:
        if isinstance(message, reports.NodeReport):
            _check_report(before, node, message)
    _check_link(before, node, event, sent, now)
    _check_timers(before, node, event, ready, now)
    _check_fetches(before, node, event, sent, now)
    _check_tiers(before, node, event, now)


def _find_tier(copy: Copy | None) -> Tier | None:
    """Return the fastest tier in which a copy can be read."""
    places = copy.places if copy else ()
    return min(
        (each.instance.tier for each in places if each.stage is Stage.VERIFIED), default=None
    )


def _check_facts(before: NodeState, node: Node, event: Any, facts: list[Any]) -> None:
    """ORDER-1: a node reports each change that the directory must know, and nothing untrue."""
    after, link = node.state, node.state.links[0]
    order: Any = getattr(event, "body", None)
    is_taken = type(event) is orders.Order and link != before.links[0]
    is_free = is_taken and isinstance(order, orders.Free | orders.FreeObject)
    expected: list[Any] = []
    if is_taken and type(order) is orders.Free and order.copy not in after.copies:
        expected.append(reports.Freed(order.copy))
    elif is_free:
        is_freeing = getattr(after.copies.get(order.copy), "free_ordered", True)
        require(is_freeing, "ORDER-1", f"{order} is ignored")
    elif is_taken and hasattr(order, "spec"):
        is_known = order.copy in {**after.copies, **after.queued_jobs[0], **after.failed_spills}
        has_failed = any(
            type(each) is reports.CopyFailed and each.copy == order.copy for each in facts
        )
        require(is_known or has_failed, "ORDER-1", f"{order} is ignored")
    for key in [
        key
        for key in {**before.copies, **after.copies}
        if before.copies.get(key) is not after.copies.get(key)
    ]:
        old, new = before.copies.get(key), after.copies.get(key)
        was, is_now = (each and each.condition for each in (old, new))
        if old and new is None and old.free_ordered:
            expected.append(reports.Freed(key))
        if new and new.failed and not (old and old.failed):
            expected.append(reports.CopyFailed(key, new.failed))
        if (
            new
            and is_now is Condition.VERIFIED
            and was is not is_now
            and type(event) is not events.InstanceFound
        ):
            expected.append((reports.Sealed if new.writer else reports.CopyDone)(key, new.manifest))
        elif (
            was is Condition.VERIFIED and is_now is not was and not (is_free and order.copy == key)
        ):
            reason = getattr(
                event, "reason", Reason.CORRUPT if hasattr(event, "job") else Reason.LOST
            )
            is_damage = isinstance(
                event, events.WorkFailed | events.BlocksLoaded | events.TierWithdrawn
            )
            require(is_damage, "COPY-2", f"{key} is dropped without an order or damage")
            expected.append(
                reports.CopyLost(key, Reason.LOST if reason is Reason.FAILED else reason)
            )
        elif (tier := _find_tier(new)) is not None and _find_tier(old) not in (None, tier):
            expected.append(reports.TierChanged(key, tier))
    for key, job in before.jobs.items():
        is_over = key not in after.jobs and not (is_free and order.copy == key)
        require(
            not is_over or any(getattr(each, "copy", None) == key for each in facts),
            "ORDER-1",
            f"{job} ends unreported",
        )
    missing = [fact for fact in expected if fact not in facts and link.incarnation]
    require(not missing, "ORDER-1", f"the node does not report {missing}")
    for fact in facts:
        copy = after.copies.get(getattr(fact, "copy", NO_COPY))
        match fact:
            case reports.Sealed() | reports.CopyDone():
                is_true = copy.manifest == fact.manifest if copy else fact.copy in before.jobs
            case reports.Freed():
                is_true = copy is None
            case reports.CopyLost() | reports.CopyFailed():
                is_true = bool(fact.reason) and (
                    not copy or copy.condition is not Condition.VERIFIED
                )
            case _:
                is_true = True
        require(is_true, "ORDER-1", f"the node reports {fact}, but has {copy}")
    unacked = dict(before.unacked_facts)
    if type(event) is orders.HeartbeatSeen and (event.incarnation, True) == (
        link.incarnation,
        event.term >= link.term,
    ):
        unacked = {key: fact for key, fact in unacked.items() if fact not in event.heard}
    for fact in [each for each in facts if isinstance(each, reports.Lasting)]:
        unacked.pop(fact.copy, None)
        unacked[fact.copy] = fact
    kept = list(unacked.values())[-node.config.unheard_max :]
    require(
        list(after.unacked_facts.values()) == kept, "ORDER-1", f"heartbeats would not repeat {kept}"
    )


def _check_report(before: NodeState, node: Node, message: Any) -> None:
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
        require(
            len(message.stuck) >= min(1, len(state.release_retries)),
            "QUERY-2",
            "a failed release is not shown",
        )
    wrong = [name for name, value in expected.items() if getattr(message, name, value) != value]
    require(not wrong, "ORDER-1", f"{message} has the wrong {wrong}")
    for fill, room in zip(getattr(message, "tiers", ()), config.tiers, strict=False):
        is_whole = fill.tier not in (*state.shortfall, *before.shortfall, *state.lost_tiers)
        is_right = (fill.tier, fill.capacity, fill.quarantined) == (
            room.tier,
            room.slots,
            state.slots[room.tier].quarantined,
        )
        is_right &= not (is_whole and fill.short) and (fill.short > 0) >= (
            fill.tier in state.lost_tiers
        )
        is_right &= bool(room.header_slots or state.surplus or before.surplus) or not fill.overhead
        require(is_right, "CAP-1", f"the node advertises {fill}")
    if type(message) is reports.Inventory:
        for entry in message.entries:
            _check_entry(node, entry)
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
        is_right &= (entry.manifest, entry.tier) == (copy.manifest, _find_tier(copy))
    require(is_right, "INV-1", f"{entry} does not describe {copy}")


def _check_link(before: NodeState, node: Node, event: Any, sent: list[Any], now: int) -> None:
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
    is_asked = type(event) is orders.HeartbeatSeen and event.inventory and not old.sending
    is_asked = is_asked and (event.incarnation, event.term) == (link.incarnation, link.term)
    is_asked = is_asked or (
        type(getattr(event, "body", None)) is orders.Identify and link.number != old.number
    )
    is_due = is_new or not old.registered or is_asked or (is_tick and old.inventory_at <= now)
    may_be_due = is_due or type(event) is events.InstanceFound
    require(
        bool(is_due) <= bool(kinds[reports.Inventory]) <= bool(may_be_due),
        "TIME-1",
        "an inventory is off schedule",
    )
    if kinds[reports.Inventory] and not link.sending:
        require(
            link.inventory_at == now + config.inventory_ms, "TIME-1", "a wrong inventory interval"
        )


def _check_timers(before: NodeState, node: Node, event: Any, ready: Ready, now: int) -> None:
    """TIME-1: the alarm is the earliest timer, and a tick runs every timer that is due."""
    state, config, link = node.state, node.config, node.state.links[0]
    timers = [link.heartbeat_at, link.inventory_at] if link.registered else [link.register_at]
    timers += [at for job in state.jobs.values() for at in (job.deadline, job.retry_at) if at]
    timers += [retry.at for retry in state.release_retries.values() if retry.at]
    scrubs = (
        [state.scrub_read_at]
        if state.scrub_queue or state.scrub_passes
        else [state.scrub_at] * bool(state.scrub_at)
    )
    require(ready.alarm == min(timers + scrubs), "TIME-1", f"the alarm is {ready.alarm}")
    if type(event) is events.Tick:
        late = [
            key for key, job in before.jobs.items() if job.deadline <= now and key in state.jobs
        ]
        retries = [retry for retry in state.release_retries.values() if 0 < retry.at <= now]
        require(
            not late and not retries and min(scrubs, default=now + 1) > now,
            "TIME-1",
            "a timer is overdue",
        )
        if config.scrub_ms and before.scrub_at <= now:
            files = [key for tier in state.spares for key in before.lru[tier] if before.scrub_at]
            is_queued = (
                not files
                or before.scrub_passes
                or state.scrub_queue
                or state.scrub_passes
                or state.ops
            )
            require(
                is_queued and state.scrub_at == now + config.scrub_ms,
                "TIME-1",
                "a scrub is skipped",
            )
    for key, retry in state.release_retries.items():
        old = before.release_retries.get(key)
        if retry.at and retry != old:
            tries = old.tries if old else 0
            due = now + min(
                config.release_retry_ms * 2 ** min(tries, 20), config.release_retry_ms_max
            )
            require(
                (retry.at, retry.tries) == (due, tries + 1),
                "TIME-1",
                f"a release waits until {retry}",
            )
    for job in before.jobs.values():
        failed = getattr(state.copies.get(job.copy), "failed", state.failed_spills.get(job.copy))
        require(failed is not Reason.DEADLINE or job.deadline <= now, "TIME-1", f"{job} ends early")
    order = getattr(event, "body", None)
    if (
        isinstance(order, orders.Fetch | orders.Spill)
        and order.copy in state.jobs.keys() - before.jobs
    ):
        is_right = state.jobs[order.copy].deadline == now + (order.deadline_ms or config.job_ms)
        require(is_right or order.copy in before.copies, "TIME-1", f"{order} gets another deadline")


def _check_fetches(before: NodeState, node: Node, event: Any, sent: list[Any], now: int) -> None:
    """LIMIT-1: a fetch requests each missing block once, within its limits, and never idles."""
    state, config, in_flight = node.state, node.config, Counter[str]()
    jobs = [job for job in state.jobs.values() if job.source_address]
    job: CopyJob | None
    for job in jobs:
        copy = state.copies[job.copy]
        sizes = [
            size for block, size in enumerate(copy.spec.sizes) if job.requested_mask >> block & 1
        ]
        is_apart = not job.requested_mask & (copy.stored_mask | job.storing_mask)
        require(
            is_apart and job.requested_bytes == sum(sizes),
            "LIMIT-1",
            f"{job} miscounts its requests",
        )
        in_flight[job.source_address] += sum(sizes)
        is_working = any(op.copy == job.copy for op in state.ops.values())
        require(
            job.retry_at if job.requested_mask else job.retry_at or is_working,
            "LIVE-1",
            f"{job} idles",
        )
    for message in [each for each in sent if type(each) is requests.Read]:
        job = state.jobs.get(state.fetch_tokens.get(message.token, NO_COPY))
        is_right = (
            message.patient
            and message.client == config.address
            and 0 < len(message.blocks) <= config.fetch_chunk
        )
        if job:
            is_right &= all(job.requested_mask >> block & 1 for block in message.blocks)
            is_right &= (
                job.retry_at == now + config.fetch_timeout_ms and message.copy == job.source_copy
            )
            is_right &= 0 < job.tries <= config.fetch_tries_max
            largest = max(
                sum(state.copies[job.copy].spec.sizes[: config.fetch_chunk]),
                config.fetches_bytes_max,
            )
            is_right &= in_flight[job.source_address] <= largest
        require(is_right, "LIMIT-1", f"{job} sends {message}")
    if (
        type(event) is requests.NodeRefused
        and (old := before.jobs.get(before.fetch_tokens.get(event.token, NO_COPY)))
        and old.retry_at
    ):
        is_transient = event.refusal.reason in ("Overloaded", "NotVerified", "TierFailed")
        retry_at = getattr(state.jobs.get(old.copy), "retry_at", None)
        require(
            retry_at == (now + config.fetch_retry_ms if is_transient else None),
            "LIVE-1",
            f"{event} leaves {retry_at}",
        )


def _check_tiers(before: NodeState, node: Node, event: Any, now: int) -> None:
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
            f"{copy.id} is in DRAM",
        )
    if (
        isinstance(order, orders.Reserve | orders.Fetch)
        and order.copy in state.copies.keys() - before.copies
    ):
        copy = state.copies[order.copy]
        is_allowed = (
            len(before.copies) < config.copies_max and order.spec.slots <= config.group_slots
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
            and _find_tier(copy) is Tier.SSD != fastest.tier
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
