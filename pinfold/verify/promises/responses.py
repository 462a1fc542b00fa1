"""The promises about a response to one command or query."""

from __future__ import annotations

from itertools import takewhile
from typing import Any

from attrs import asdict

from pinfold.core import answers, commands
from pinfold.core.command_table import Sender, get_command_entry
from pinfold.core.directory.state import Copy, DirectoryState, NodeLink, Waiter
from pinfold.core.ids import EVICTED, NO_COPY, REPLICA, GroupId, Tier
from pinfold.verify.promises.step import Step, is_selected, list_live_holds, list_readable, require


def check_response(step: Step, answer: Any) -> None:
    check_tenant(step, answer)
    after, body = step.after, step.event
    possible = (*get_command_entry(body).responses, answers.Refused, answers.CommandCancelled)
    require(type(answer) in possible, "ANSWER-1", "a response does not fit its request")
    routes = getattr(answer, "routes", [answer.route] if hasattr(answer, "route") else [])
    if isinstance(answer, answers.Located | answers.PrefixPinned):
        _check_prefix(step, [route.group for route in routes])
    for route in routes:
        group = after.groups[route.group]
        readable = {
            (copy.id, copy.node, "" if copy.store else after.nodes[copy.node].address)
            for copy in list_readable(after, group.id)
        }
        require(
            {(each.copy, each.node, each.address) for each in (route, *route.replicas)} <= readable
            and (route.manifest, route.epoch) == (group.manifest, group.epoch),
            "ROUTE-2",
            "a route is out of date when it is given",
        )
        if getattr(body, "touch", getattr(body, "pin", True)):
            require(after.access[group.id][1] == step.now, "TTL-1", "a use is not recorded")
    match answer:
        case answers.KeptAlive(session):
            owner = after.sessions[session].owner
            lost = {
                hold.id
                for hold in after.holds.values()
                if hold.lost and hold.owner == owner and session in (hold.deaf or [session])
            }
            require(set(answer.lost) == lost, "HOLD-4", "a loss is not reported")
        case answers.ReplicaAccepted(enough=True):
            copies = list_readable(after, body.group)
            lasting = {c.node for c in copies if (c.id.purpose, c.role) != (1, REPLICA)}
            kept = min(len(lasting), after.groups[body.group].wanted_copies)
            require(kept >= body.copies, "REPL-3", "a put succeeds with too few copies")
        case answers.PurgeAccepted(name):
            purge = after.purges[name]
            is_new = commands.Purge(purge.tenant, purge.model, purge.revision) == body
            require(is_new and not purge.last, "PURGE-2", "an accepted purge does not start")
        case answers.LimitsSet(limits):
            old = asdict(step.before.tenants.get(body.tenant, type(limits)(body.tenant)))
            new = old | {name: value for name, value in asdict(body).items() if value is not None}
            stored = after.tenants.get(body.tenant, type(limits)(body.tenant))
            require(asdict(stored) == new, "LIMIT-1", "other limits are stored than were set")
        case answers.Created():
            _check_write_rate(step, body.spec)


def check_tenant(step: Step, answer: Any) -> None:
    """TENANT-1: another tenant's group is unknown, and other tenants' settings are off limits."""
    body = step.event
    subject = getattr(body, "spec", body)
    owner = getattr(getattr(subject, "key", subject), "tenant", step.tenant)
    match answer:
        case answers.Refused() | answers.Explained():
            return
        case answers.Listed(lines):
            groups = [step.after.groups[line.group] for line in lines]
            require(all(is_selected(g, body) for g in groups), "QUERY-1", "a filter is ignored")
            is_scoped = not any(step.is_foreign(group.id) for group in groups)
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
                Sender.TENANT not in get_command_entry(body).senders
                or owner != step.tenant
                or step.is_foreign(getattr(subject, "group", GroupId(b"")))
            )
    require(is_scoped or not step.tenant, "TENANT-1", "a tenant reaches beyond its own groups")


def _can_load(state: DirectoryState, copy: Copy) -> bool:
    medium = copy.node if copy.store else ""
    return state.hints.get(copy.id, copy.tier) < Tier.SSD or any(
        not any(
            each.unreadable and each.subject == medium
            for each in state.links.get(name, NodeLink()).symptoms
        )
        for name, node in state.nodes.items()
        if name == copy.node or (node.alive and copy.node in node.stores)
    )


def _check_prefix(step: Step, found: list[GroupId]) -> None:
    before, body = step.before, step.event

    def is_usable(group: GroupId) -> bool:
        return (
            any(_can_load(before, copy) for copy in list_readable(before, group))
            and not step.is_foreign(group)
            and not (step.session and before.groups[group].leaving)
        )

    usable = list(
        takewhile(is_usable, body.groups) if body.prefix else filter(is_usable, body.groups)
    )
    if step.session:
        held = before.holding.get(before.sessions[step.session].owner, 0)
        del usable[step.config.session_holds_max - held :]
    require(found == usable, "PREFIX-1", f"{len(found)} groups are found, {len(usable)} are usable")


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


def check_holds(step: Step, answer: Any) -> None:
    """HOLD-3: a command takes exactly the holds that it grants, and ends those that it names."""
    body, owner = step.event, step.before.sessions[step.session].owner
    before, after = list_live_holds(step.before), list_live_holds(step.after)
    granted: dict[Any, Any] = {}
    match answer:
        case answers.PrefixPinned(routes):
            granted = {hold: route.copy for hold, route in zip(answer.holds, routes, strict=True)}
        case answers.Pinned() | answers.Exists():
            granted[answer.hold] = answer.route.copy
        case answers.Created() | answers.Referred():
            granted[answer.hold] = getattr(answer, "copy", answer.group)
    taken = {
        key: target
        for key, (hold, target) in after.items()
        if key not in before and (hold.owner, hold.request) == (owner, body.request)
        if not step.after.groups[step.after.group_of.get(target) or target].leaving
    }
    granted.pop(None, None)
    require(
        taken == granted and after.keys() - before == granted.keys(),
        "HOLD-3",
        "other holds are taken than granted",
    )

    def is_named(key: Any, hold: Any) -> Any:
        if type(answer) is answers.Released:
            first, start = body.hold.ordinal, max(hold.id.ordinal, ~hold.id.ordinal)
            last = first + max(1, getattr(body, "parts", 1))
            return key[:2] == body.hold[:2] and start <= first <= key.ordinal < last
        return type(answer) is answers.RequestReleased and hold.request == body.request != ""

    named = {
        key for key, (hold, _) in before.items() if hold.owner == owner and is_named(key, hold)
    }
    ended = before.keys() - after - step.after.holds.keys()
    require(ended == named, "HOLD-3", f"{sorted(ended)} end instead of {sorted(named)}")


def is_wait_over(state: DirectoryState, waiter: Waiter | commands.Await) -> bool:
    group = state.groups.get(waiter.group)
    match waiter.want:
        case "readable":
            return any(waiter.copy in (NO_COPY, c.id) for c in list_readable(state, waiter.group))
        case "settled":
            is_moving = group and group.state.name.startswith("MIGRATING")
            return not (group and is_moving and waiter.copy in (NO_COPY, group.target))
        case "drained":
            return waiter.node not in state.copies_at
        case "purged":
            return waiter.node not in state.purges or state.purges[waiter.node].gone
    return group is None or group.state is EVICTED


def check_no_waiter_is_overdue(state: DirectoryState) -> None:
    for waiter in state.waiters.values():
        require(not is_wait_over(state, waiter), "WAIT-1", f"{waiter.want} is not reported")
