"""A node's side of the protocol: its responses, its reports, its timers and its use of tiers."""

from __future__ import annotations

from collections import Counter
from typing import Any

from pinfold.core import effects, events, orders, reports, requests
from pinfold.core.effects import Ready
from pinfold.core.ids import NO_COPY, Reason
from pinfold.core.node import Node
from pinfold.core.node.state import CopyJob, NodeState, OpKind
from pinfold.core.reports import Condition
from pinfold.verify.promises.node_caching import check_caching
from pinfold.verify.promises.node_io import check_io
from pinfold.verify.promises.node_link import check_link, check_notice, check_report
from pinfold.verify.promises.node_passes import check_passes
from pinfold.verify.promises.node_requests import check_responses
from pinfold.verify.promises.node_results import check_results
from pinfold.verify.promises.node_storage import check_storage
from pinfold.verify.promises.node_tiers import check_tiers, find_tier
from pinfold.verify.promises.step import check_types, require


def check_node_protocol(before: NodeState, node: Node, event: Any, ready: Ready, now: int) -> None:
    """Check the step of `node` from the state `before`, which happened at time `now`."""
    check_types(ready)
    check_responses(before, node, event, ready)
    check_io(before, node.state, event, ready)
    check_notice(before, node, event, now)
    if node.state.fenced:
        require(
            before.fenced or not isinstance(event, events.Tick | orders.Order), "FENCE-1", "fenced"
        )
        require(not ready.send and ready.alarm is None, "FENCE-1", "a fenced node stays active")
        return
    sent = [send.message for send in ready.send]
    facts = [fact for each in sent if type(each) is reports.Report for fact in each.facts]
    _check_facts(before, node, event, facts, sent)
    _check_repeated_facts(before, node, event, facts)
    check_results(before, node, event, ready, facts, now)
    repeated = [each for each in sent if type(each) is reports.Heartbeat][1:]
    for message in sent:
        if isinstance(message, reports.NodeReport) and message not in repeated:
            check_report(before, node, message, type(event) is events.Tick)
    check_link(before, node, event, sent, now)
    _check_timers(before, node, event, ready, now)
    _check_fetches(before, node, event, sent, now)
    check_passes(before, node, event, sent, now)
    check_tiers(before, node, event, now)
    check_caching(before, node, event, now)
    check_storage(before, node, event, ready, now)


def _check_facts(
    before: NodeState, node: Node, event: Any, facts: list[Any], sent: list[Any]
) -> None:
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
            has_spare = any(key in spares for spares in before.spares.values())
            require(not has_spare, "COPY-2", f"{key} is lost, although it has a file")
            expected.append(
                reports.CopyLost(key, Reason.LOST if reason is Reason.FAILED else reason)
            )
        elif (tier := find_tier(new)) is not None and find_tier(old) not in (None, tier):
            expected.append(reports.TierChanged(key, tier))
    for key, job in before.jobs.items():
        is_over = key not in after.jobs and not (is_free and order.copy == key)
        require(
            not is_over or any(getattr(each, "copy", None) == key for each in facts),
            "ORDER-1",
            f"{job} ends unreported",
        )
    listed = [
        e.copy
        for each in sent
        if type(each) is reports.Inventory and not each.page
        for e in each.entries
    ]
    expected += [
        reports.CopyFailed(key, after.copies[key].failed)
        for key in listed
        if after.copies[key].failed
    ]
    if (
        is_taken
        and hasattr(order, "spec")
        and (old := before.copies.get(order.copy))
        and old.manifest
    ):
        if old.condition is Condition.VERIFIED:  # a repeated order is answered again
            expected.append(
                (reports.Sealed if old.writer else reports.CopyDone)(old.id, old.manifest)
            )
    missing = [fact for fact in expected if fact not in facts and link.incarnation]
    require(not missing, "ORDER-1", f"the node does not report {missing}")
    for fact in facts:
        copy = after.copies.get(getattr(fact, "copy", NO_COPY))
        match fact:
            case reports.Sealed() | reports.CopyDone():
                is_asked = hasattr(event, "token") and copy and copy.manifest == fact.manifest
                is_true = bool(fact in expected or is_asked) if copy else fact.copy in before.jobs
            case reports.TierChanged():
                is_true = not copy or any(each.instance.tier is fact.tier for each in copy.places)
            case reports.Freed():
                is_true = copy is None
            case reports.CopyLost() | reports.CopyFailed():
                is_true = bool(fact.reason) and (
                    not copy or copy.condition is not Condition.VERIFIED
                )
            case _:
                is_true = True
        require(is_true, "ORDER-1", "the node reports {}, but has {}", fact, copy)


def _check_repeated_facts(before: NodeState, node: Node, event: Any, facts: list[Any]) -> None:
    after, link = node.state, node.state.links[0]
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
        list(after.unacked_facts.values()) == kept,
        "ORDER-1",
        "heartbeats would not repeat {}",
        kept,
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
        _check_scrub(before, node, ready, now)
        releases = [(op.copy, op.tier) for op in state.ops.values() if op.kind is OpKind.RELEASE]
        for instance, retry in before.release_retries.items():
            require(
                (instance in releases) == (retry.at <= now), "TIME-1", "a release is off schedule"
            )
        for job in before.jobs.values():
            if job.requested_mask and now < min(job.retry_at, job.deadline):
                require(state.jobs.get(job.copy) == job, "TIME-1", "a fetch is retried early")
            elif job.retry_at and job.copy in state.jobs:
                require(state.jobs[job.copy].retry_at > now, "TIME-1", "a fetch is not retried")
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


def _check_scrub(before: NodeState, node: Node, ready: Ready, now: int) -> None:
    """BYTES-1: a scrub reads the queued files one at a time, whole, and at the configured pace."""
    loads = [each for each in ready.transfer if type(each) is effects.LoadBlocks]
    is_busy = any(op.kind is OpKind.LOAD and not op.client for op in before.ops.values())
    if is_busy or before.scrub_read_at > now:
        require(not loads, "TIME-1", "a scrub reads too fast")
        return
    for key, always in list(before.scrub_queue.items())[:1]:
        copy = before.copies.get(key)
        if copy and copy.condition is Condition.VERIFIED and (always or not copy.checksums):
            started = [(each.instance.copy, len(each.blocks), each.unverified) for each in loads]
            is_paced = node.state.scrub_read_at == now + node.config.read_back_ms
            is_right = started == [(key, len(copy.spec.sizes), False)] and is_paced
            require(is_right, "BYTES-1", f"a scrub of {key} starts {loads}")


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
            sizes = [state.copies[job.copy].spec.sizes[at] for at in message.blocks]
            is_right &= len(sizes) == 1 or sum(sizes) <= config.fetch_bytes
            is_right &= 0 < job.tries <= config.fetch_tries_max
            largest = max(
                sum(state.copies[job.copy].spec.sizes[: config.fetch_chunk]),
                config.fetches_bytes_max,
            )
            is_right &= in_flight[job.source_address] <= largest
            copy = state.copies[job.copy]
            covered = copy.stored_mask | job.storing_mask | job.requested_mask
            left = sum(size for at, size in enumerate(copy.spec.sizes) if not covered >> at & 1)
            is_right &= not left or in_flight[job.source_address] + left > config.fetches_bytes_max
        require(is_right, "LIMIT-1", f"{job} sends {message}")
    if (
        type(event) is requests.NodeRefused
        and (old := before.jobs.get(before.fetch_tokens.get(event.token, NO_COPY)))
        and old.retry_at
        and event.copy == old.source_copy
    ):
        is_transient = event.refusal.reason in ("Overloaded", "NotVerified", "TierFailed")
        retry_at = getattr(state.jobs.get(old.copy), "retry_at", None)
        require(
            retry_at == (now + config.fetch_retry_ms if is_transient else None),
            "LIVE-1",
            f"{event} leaves {retry_at}",
        )

    if type(event) is requests.Blocks and state.ops.keys() - before.ops:
        if job := state.jobs.get(before.fetch_tokens.get(event.token, NO_COPY)):
            asks = any(getattr(each, "token", "") == job.token for each in sent)
            require(job.tries == asks, "LIVE-1", f"{job} makes progress, but counts its old tries")
        for old in jobs:
            is_waiting = (
                old.retry_at and not old.requested_mask and event.token in before.fetch_tokens
            )
            source = before.jobs[before.fetch_tokens[event.token]].source_address
            is_idle = is_waiting and old.source_address == source and not in_flight[source]
            require(not is_idle, "LIVE-1", f"{old} waits, although its source is idle")
    for key, ended in before.jobs.items():
        if key not in state.jobs and getattr(state.copies.get(key), "failed", None):
            is_waiting = any(j.retry_at and j.source_address == ended.source_address for j in jobs)
            require(
                not is_waiting or in_flight[ended.source_address],
                "LIVE-1",
                "a failed fetch blocks others",
            )
    if type(event) is events.PeerUnreachable:
        for old in [each for each in before.jobs.values() if each.retry_at]:
            limit = (
                now + config.fetch_retry_ms if old.source_address == event.peer else old.retry_at
            )
            require(
                state.jobs[old.copy].retry_at == min(old.retry_at, limit), "TIME-1", f"{old} waits"
            )
    for is_peer, queue in enumerate(state.queued_jobs):
        running = sum(bool(each.token) == is_peer for each in state.jobs.values())
        is_right = running == config.jobs_max if queue else running <= config.jobs_max
        require(is_right, "LIMIT-1", f"{running} jobs run, and {len(queue)} wait")
    op = before.ops.get(getattr(event, "job", 0))
    if (
        type(event) is events.WorkFailed
        and op
        and op.copy in before.jobs
        and op.kind is not OpKind.RELEASE
    ):
        reasons = [
            f.reason
            for m in sent
            for f in getattr(m, "facts", ())
            if type(f) is reports.CopyFailed and f.copy == op.copy
        ]
        require(
            event.reason in reasons or not state.links[0].incarnation,
            "ORDER-1",
            f"{event} is reported as {reasons}",
        )
