"""The promises about a response that only the directory's records can confirm."""

from __future__ import annotations

from itertools import takewhile
from typing import Any

from pinfold.core import answers, commands, orders
from pinfold.core.command_table import get_command_entry
from pinfold.core.directory.records.members import resolve_chunk
from pinfold.core.directory.state import DirectoryState, Waiter
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    EVICTED,
    EVICTING,
    FREEING,
    NO_COPY,
    REMOTE,
    RETIRING,
    GroupId,
    Reason,
    Tier,
)
from pinfold.verify.promises import refusals, runs
from pinfold.verify.promises.queries import check_query
from pinfold.verify.promises.step import Step, list_readable, require

TRANSIENT = (
    "NoSpace",
    "NodeNotReady",
    "Leaving",
    "MoveTooSoon",
    "MoveInProgress",
    "Overloaded",
    "NotSealed",
)
LASTING_CHECKS = "sessions_max", "client_sessions_max", "enough_nodes", "runs"


def check_replies(step: Step) -> None:
    """Check the stamp of each response, the response to a query, and the end of each wait."""
    event, meta, told = step.event, step.after.meta, {}
    for reply in step.ready.reply:
        message = reply.message
        if type(message) is answers.Answered:
            is_old = message in step.before.answers.values()
            require(is_old or message.term == meta.term, "EPOCH-1", "a response has another term")
            continue
        is_now = message.term == meta.term and step.before.meta.revision <= message.revision
        require(is_now and message.revision <= meta.revision, "LIN-1", "a response is misdated")
        key = reply.target, message.token
        told[key] = answer = message.answer
        is_own = key == (getattr(event, "client", None), getattr(event, "token", None))
        if is_own:
            check_response(step, answer)
            check_query(step, answer)
        if type(answer) is answers.Awaited:
            _check_end_of_wait(step, event if is_own else step.before.waiters.get(key), answer)
    if type(event) is commands.Command and (
        stored := step.before.answers.get((event.session, event.sequence))
    ):
        is_foreign = step.before.sessions[event.session].client != event.client
        is_repeated = [each.message for each in step.ready.reply] == [stored]
        require(is_repeated != is_foreign, "ONCE-1", "a duplicate command gets another response")
    if isinstance(event, commands.Query | commands.SessionCall):
        key = event.client, event.token
        require(key in told or key in step.after.waiters, "ANSWER-1", "a query gets no response")
        if type(event) is commands.Await:
            refusals.check_waiter_limit(step, told.get(key))
        if key not in told:
            due = step.now + min(getattr(event, "timeout_ms", 0), step.config.wait_ms_max)
            require(step.now < step.after.waiters[key].due == due, "WAIT-1", "a wrong timeout")
    ended = step.before.waiters.keys() - step.after.waiters
    require(ended <= told.keys(), "ANSWER-1", "a wait ends without a response")
    for name, waiter in step.after.waiters.items():
        require(not _find_outcome(step.after, waiter), "WAIT-1", f"{waiter.want} is not reported")
        require(name not in told or name not in step.before.waiters, "ANSWER-1", "two responses")


def _check_end_of_wait(step: Step, waiter: Any, answer: answers.Awaited) -> None:
    if waiter is None:  # a put's notification, which began and ended in this step
        return
    require(answer.group == waiter.group, "WAIT-1", "a wait ends with another group")
    is_new = waiter is step.event
    waiter = evolve(waiter, group=resolve_chunk(step.after, waiter.group, waiter.copy))
    is_foreign = is_new and step.is_foreign(waiter.group)
    has_group = waiter.want not in ("drained", "purged")
    outcome = "gone" if is_foreign and has_group else _find_outcome(step.after, waiter)
    if waiter.want == "loaded" and not outcome:
        is_loaded = any(not copy.store for copy in list_readable(step.after, waiter.group))
        is_loaded &= not any(
            c.store and c.node == waiter.node for c in step.after.copies[waiter.group]
        )
        outcome = answer.outcome if is_loaded or answer.outcome != "loaded" else ""
        if answer.outcome == "failed" and is_new:
            state, readable = step.after, list_readable(step.after, waiter.group)
            is_healthy = all(
                node.alive and node.stores and not state.links[name].symptoms
                for name, node in state.nodes.items()
            )
            can_load = (
                state.nodes
                and is_healthy
                and readable
                and not any(c.store and c.node == waiter.node for c in state.copies[waiter.group])
            )
            require(not can_load, "WAIT-1", "a load fails without an attempt")
    is_due = waiter.timeout_ms <= 0 if is_new else waiter.due <= step.now
    if is_due and step.before.progress != step.after.progress and step.before.deferred:
        return  # an expired wait is answered before the commands that its tick resumes
    is_right = answer.outcome == (outcome or ("timeout" if is_due else ""))
    require(is_right, "WAIT-1", f"a wait for {waiter.want} ends with {answer.outcome}")
    group = step.after.groups.get(waiter.group) if has_group and not is_foreign else None
    shown = (group.state, group.epoch, group.reason) if group else (-1, 0, Reason.NONE)
    is_right = (answer.state, answer.epoch, answer.reason) == shown or answer.outcome == "timeout"
    is_explained = bool(answer.waiting_for) == (
        (waiter.want, answer.outcome) == ("purged", "timeout")
    )
    require(is_right and is_explained, "WAIT-1", f"{answer}")


def check_response(step: Step, answer: Any) -> None:
    runs.check_head_request(step, answer)
    named, step = getattr(answer, "group", None), runs.widen_step(step, answer)
    answer = step.answer
    check_tenant(step, answer)
    after, body = step.after, step.event
    possible = (*get_command_entry(body).responses, answers.Refused, answers.CommandCancelled)
    require(type(answer) in possible, "ANSWER-1", "a response does not fit its request")
    revision = getattr(answer, "revision", after.meta.revision)
    require(revision == after.meta.revision, "LIN-1", "{} is misdated", answer)
    routes = getattr(answer, "routes", [answer.route] if hasattr(answer, "route") else [])
    used = [route.group for route in routes if getattr(body, "touch", getattr(body, "pin", True))]
    for group in [answer.group] if isinstance(answer, answers.Referred | answers.Created) else used:
        require(after.access.get(group, (0, 0))[1] == step.now, "TTL-1", "a use is not recorded")
    for route in routes:
        _check_route_choice(step, route)
    if (
        session := answer.session
        if isinstance(answer, answers.SessionOpened | answers.KeptAlive)
        else step.session
    ):
        is_renewed = after.session_due[session] == step.now + after.sessions[session].lease_ms
        require(is_renewed or step.before.deferred, "LEASE-2", "a request renews no lease")
    queued = {
        key for key in after.prefetches if after.prefetches[key] != step.before.prefetches.get(key)
    }
    near = getattr(body, "near", getattr(body, "node", None))
    near = near if near in after.nodes else ""
    require(all(node == near for _, node in queued), "ROUTE-2", "{} prefetches to {}", body, queued)
    if hasattr(answer, "routes"):
        _check_prefetch(step, routes)
    if type(step.event) is commands.Pin and type(answer) is answers.Refused:
        places = {copy.node for copy in list_readable(after, body.group)}
        if (
            places
            and places <= after.unreachable_stores.keys()
            and answer.refusal.reason == "Unreadable"
            and after.groups[body.group].state is REMOTE
        ):
            require(body.group in after.sought, "REPL-2", "a demand for a lost store is not noted")
    if routes and not used:
        require(after.access == step.before.access, "TTL-1", "a lookup counts as a use")
    if type(answer) is answers.Refused:
        check_advice(step, answer.refusal)
    if type(answer) is answers.PrefixPinned:
        refusals.check_skipped_groups(step, answer)
        old, new = (each.counters.get("pins_missed", 0) for each in (step.before, after))
        is_cut = (
            after.holding.get(after.sessions[step.session].owner) == step.config.session_holds_max
        )
        missed = 0 if is_cut else len(body.groups) - len(routes)
        require(new - old == missed, "QUERY-2", f"{missed} misses are counted as {new - old}")
    if type(answer) is answers.PurgeAccepted:
        purge = after.purges[answer.purge]
        require(not (purge.last or purge.gone), "PURGE-2", "a repeated purge spares newer data")
    if type(answer) is answers.Created:
        _check_write_rate(step, body.spec)
    if isinstance(answer, answers.Created | answers.Joined) and body.promise:
        waiter = after.waiters.get((after.sessions[step.session].client, body.promise))
        is_full = len(after.waiters) >= step.config.waiters_max
        is_right = waiter and (waiter.group, waiter.copy) == (named, answer.copy)
        is_told = any(getattr(r.message, "token", "") == body.promise for r in step.ready.reply)
        require(is_right or is_full or is_told, "WAIT-1", "a put will not be notified")
        due = step.now + min(body.write_ms or step.config.write_ms, step.config.write_ms)
        require(
            is_full or not waiter or waiter.due >= due, "WAIT-1", "a notification expires early"
        )


def _check_prefetch(step: Step, routes: Any) -> None:
    """TIER-1: a chain lookup prefetches the chunks before its first miss, and a prefetch all."""
    body, wanted = step.event, list(routes) * getattr(step.event, "prefetch", False)
    if body.chain and getattr(body, "touch", True):
        pairs = takewhile(
            lambda pair: pair[0].group == pair[1], zip(routes, body.groups, strict=False)
        )
        usable = [route for route, _ in pairs]
        hits = [each.counters.get("prefix_hits", 0) for each in (step.before, step.after)]
        require(
            hits[1] - hits[0] == len(usable) * body.counted,
            "QUERY-2",
            f"{len(usable)} hits are miscounted",
        )
        wanted += usable
    hinted = {copy for hint in step.list_sent(orders.Prefetch) for copy in hint.copies}
    files = {route.copy for route in wanted if route.address and route.tier >= Tier.SSD}
    is_right = files <= hinted <= {route.copy for route in wanted}
    require(is_right, "TIER-1", f"{body} prefetches {sorted(hinted)}")


def check_advice(step: Step, refusal: Refusal) -> None:
    """REFUSE-2: a refusal names what is in the way, and says when a retry can succeed."""
    refusals.check_details(step, refusal)
    state, key = step.before, getattr(getattr(step.event, "spec", step.event), "group", None)
    group, retry_ms = state.groups.get(key), step.config.retry_after_ms  # type: ignore[arg-type]
    if group and refusal.reason == "MoveTooSoon":
        retry_ms = max(1, group.move_after - step.now)
    if refusal.reason in TRANSIENT and refusal.check not in LASTING_CHECKS:
        is_paced = (
            refusal.reason == "NoSpace" and refusal.retry_after_ms > 0 and bool(state.tenants)
        )
        require(
            refusal.retry_after_ms == retry_ms or is_paced,
            "REFUSE-2",
            f"{refusal} needs {retry_ms} ms",
        )
    if group and refusal.reason in ("Pinned", "Referenced", "MoveInProgress"):
        targets: list[Any] = [
            k for k, v in state.groups.items() if {*v.spec.chunks} & {*group.spec.chunks}
        ]
        if refusal.reason != "Referenced":
            targets = [copy.id for key in targets for copy in state.copies[key]]
        holds = [
            f"{hold.session}.{hold.sequence}."
            for each in targets
            for hold in state.holders.get(each, ())
        ]
        named = [str(group.target)] if refusal.reason == "MoveInProgress" else holds
        require(
            any(each in refusal.holder for each in named), "REFUSE-2", f"{refusal} omits {named}"
        )


def _check_route_choice(step: Step, route: answers.Route) -> None:
    """ROUTE-2: a route prefers the caller's node and host, and lists the others in memory."""
    state, body = step.after, step.event
    nodes = {
        copy.id: copy.node
        for copy in list_readable(state, route.group)
        if not copy.store and state.hints.get(copy.id, copy.tier) < Tier.SSD
    }
    near = getattr(body, "near", getattr(body, "node", ""))
    if step.cut_off and getattr(body, "copy", NO_COPY) == NO_COPY:
        is_right: object = route.node not in step.cut_off or set(nodes.values()) <= set(
            step.cut_off
        )
        require(is_right, "ROUTE-2", f"{route} passes over a copy that the caller can reach")
        return
    if getattr(body, "copy", NO_COPY) == NO_COPY and nodes:
        is_right = route.node == near or (route.address and near not in nodes.values())
        require(is_right, "ROUTE-2", f"{route} is not the best for {near!r}")
    is_quiet = not any(route.group in each.rates for each in state.read_rates.values())
    is_healthy = not any(link.symptoms for link in state.links.values())
    if is_quiet and is_healthy and route.address:
        copies = [copy for copy in list_readable(state, route.group) if not copy.store]
        far = {c.id for c in copies if not step.host or state.nodes[c.node].host != step.host}
        far = far if nodes.keys() - far else set()
        best = min(copies, key=lambda copy: (copy.node != near, copy.id in far, copy.role, copy.id))
        is_named = getattr(body, "copy", NO_COPY) != NO_COPY
        require(is_named or route.copy == best.id, "ROUTE-2", "a route passes over the owner")
        # A replica on SSD is only a fallback, and only for a group with promised copies.
        files = {c.id for c in copies if c.id not in (route.copy, *nodes)}
        files = files if state.groups[route.group].wanted_copies > 1 else set()
        # So are the copies on other hosts, if the caller's host has the data in memory.
        files |= far & nodes.keys() if route.copy in nodes.keys() - far else set()
        fallbacks = {each.copy for each in route.replicas if each.is_fallback}
        require(fallbacks == files, "ROUTE-2", "a route has the wrong fallbacks")
    listed = {route.copy, *[each.copy for each in route.replicas]}
    require(nodes.keys() <= listed or not route.address, "ROUTE-2", f"{route} omits a replica")


def check_tenant(step: Step, answer: Any) -> None:
    """TENANT-1: another tenant's group is unknown, and other tenants' settings are off limits."""
    body = step.event
    subject = getattr(body, "spec", body)
    owner = getattr(getattr(subject, "key", subject), "tenant", step.tenant)
    match answer:
        case answers.Refused() | answers.Explained():
            return
        case answers.Listed(lines):
            is_scoped = not any(step.is_foreign(line.group) for line in lines)
        case answers.Located(_, missing):
            is_scoped = all(each.state < 0 for each in missing if step.is_foreign(each.group))
        case answers.StatusReport():
            listed: list[Any] = [*answer.limits, *answer.purges, *answer.hottest]
            is_scoped = all(each.tenant in (step.tenant, "*") for each in listed)
        case answers.SessionOpened(session):
            is_scoped = step.after.sessions[session].name in ("", f"{step.tenant}/{body.name}")
        case answers.Awaited():
            is_scoped = answer.state < 0 or not step.is_foreign(answer.group)
        case _:
            is_scoped = not (
                isinstance(body, commands.Drain | commands.DrainRuns | commands.SetLimits)
                or owner != step.tenant
                or step.is_foreign(getattr(subject, "group", GroupId(b"")))
            )
    require(is_scoped or not step.tenant, "TENANT-1", "a tenant reaches beyond its own groups")


def _check_write_rate(step: Step, spec: commands.Spec) -> None:
    """LIMIT-1: a put starts in its turn, and delays the next by its size, after 100 ms of burst."""
    before, tenant = step.before, spec.key.tenant
    limits = [before.tenants[name] for name in (tenant, "*") if name in before.tenants]
    if rate := next((each.write_bytes_per_s for each in limits if each.write_bytes_per_s), 0):
        turn_ms = before.tickets.get((tenant, spec.group))
        if turn_ms is None:
            turn_ms = max(before.paced.get(tenant, 0) // 10**6, step.now - 100)
            next_ms = step.after.paced.get(tenant, 0) // 10**6
            require(
                next_ms >= turn_ms + spec.size_bytes * 1000 // rate,
                "LIMIT-1",
                "a put is not charged",
            )
        require(turn_ms <= step.now, "LIMIT-1", "a put starts before its turn")


def _find_outcome(state: DirectoryState, waiter: Waiter | commands.Await) -> str:
    """Return how a wait must end in this state, or "" if it must go on."""
    group, want = state.groups.get(resolve_chunk(state, waiter.group, waiter.copy)), waiter.want
    if want == "drained":
        return "" if waiter.node in state.copies_at else want
    if want == "purged":
        return want if waiter.node not in state.purges or state.purges[waiter.node].gone else ""
    if group is None or (want == "gone" and group.state is EVICTED):
        return "gone"
    if want == "settled":
        is_moving = group.state.name.startswith("MIGRATING")
        return "" if is_moving and waiter.copy in (NO_COPY, group.target) else want
    if want != "readable":
        return ""
    if any(waiter.copy in (NO_COPY, copy.id) for copy in list_readable(state, group.id)):
        return want
    coming = [copy.id for copy in state.copies[group.id] if copy.role not in (RETIRING, FREEING)]
    return (
        "gone"
        if group.state in (EVICTING, EVICTED) or waiter.copy not in (NO_COPY, *coming)
        else ""
    )
