"""The promises about changes to the directory's records, whichever event caused them."""

from __future__ import annotations

from pinfold.core import commands
from pinfold.core.directory.state import SELF_KEY, Copy, DirectoryState, Group
from pinfold.core.events import Tick
from pinfold.core.ids import (
    EVICTED,
    EVICTING,
    FREEING,
    INCOMING,
    REPLICA,
    RETIRING,
    WRITING,
    Reason,
)
from pinfold.verify.promises.step import (
    Step,
    is_held,
    is_selected,
    list_live_holds,
    list_readable,
    require,
)


def check_records(step: Step) -> None:
    before, after = step.before, step.after
    _check_leases(step)
    if any(purge.gone and purge != before.purges[name] for name, purge in after.purges.items()):
        is_reached = all(node.alive or node.retired for node in after.nodes.values())
        require(is_reached, "PURGE-2", "a purge ends without a dead node")
    if before.holds != after.holds:
        _check_ended_holds(step)
    for group in after.groups.values():
        _check_purges(step, group)
        if before.groups.get(group.id) is not group:
            nodes = [copy.node for copy in list_readable(after, group.id)]
            require(len(set(nodes)) == len(nodes), "REPL-3", "two copies share a node")
            old = {copy.id: copy for copy in before.copies.get(group.id, ())}
            for copy in after.copies[group.id]:
                if copy.id in old:
                    is_kept = copy.due == step.now + step.config.absent_limit_ms
                    require(
                        is_kept or copy.absent <= old[copy.id].absent,
                        "REPL-2",
                        "a wrong absence limit",
                    )
                elif copy.role is INCOMING:
                    _check_new_copy(step, group, copy)
                elif copy.role <= REPLICA:
                    require(
                        group.wanted_copies >= copy.id.purpose, "REPL-1", "a promise is forgotten"
                    )
    for copy_id in sorted(before.group_of.keys() - after.group_of):
        group = before.groups[before.group_of[copy_id]]
        _check_removed_copy(step, group, *[c for c in before.copies[group.id] if c.id == copy_id])


def _check_leases(step: Step) -> None:
    """LEASE-2, DRAIN-1: sessions and nodes change only by expiry or on request."""
    before, after, event = step.before, step.after, step.event
    for session in before.sessions.values():
        if session.id in after.sessions:
            continue
        if type(event) is commands.OpenSession:
            name = f"{step.tenant}/{event.name}" if step.tenant else event.name
            may_end = event.name and session.name == name and not event.join
        elif type(event) is commands.CloseSession:
            may_end = (event.client, event.session) == (session.client, session.id)
        else:
            may_end = before.session_due[session.id] <= step.now
        require(may_end, "LEASE-2", "a session ends within its lease")
    for name, old in before.nodes.items():
        new = after.nodes.get(name, old)
        is_named = getattr(event, "node", "") == name
        if old.alive and not new.alive:
            may_end = before.node_due[name] <= step.now or (is_named and step.event.last)
            require(may_end, "LEASE-2", "a node fails within its lease")
        is_asked = is_named and type(event) is commands.Drain
        require(
            new.draining == (step.event.on if is_asked else old.draining),
            "DRAIN-1",
            "a drain changes",
        )


def _check_ended_holds(step: Step) -> None:
    before, after, event = step.before, step.after, step.event
    owners = {session.owner for session in before.sessions.values()}
    owners &= {session.owner for session in after.sessions.values()}
    live = list_live_holds(after)
    for key, (hold, target) in list_live_holds(before).items():
        if key in live:
            continue
        if key in after.holds:
            group = after.groups.get(target)
            copies = after.copies.get(before.group_of.get(target) or target, ())
            is_there = any(copy.id == target and copy.role is not FREEING for copy in copies)
            is_there |= group is not None and group.state not in (EVICTING, EVICTED)
            require(not is_there, "HOLD-4", f"{key} is lost, but its data is not")
        elif not step.session:
            is_closed = type(event) is commands.CloseSession and (
                key.session == event.session
                or (event.everything and hold.owner == before.sessions[event.session].owner)
            )
            require(is_closed or hold.owner not in owners, "HOLD-3", f"{key} ends unreleased")


def _check_removed_copy(step: Step, group: Group, copy: Copy) -> None:
    """HOLD-4, REPL-2: a copy that may return stays on record, unless its node reports it gone."""
    before, after = step.before, step.after
    node, reporter = before.nodes.get(copy.node), getattr(step.event, "node", "")
    is_tick = type(step.event) is Tick
    has_lost_holds = after.lost != before.lost
    if copy.store:
        reasons = {getattr(fact, "reason", None) for fact in getattr(step.event, "facts", ())}
        is_outage = is_tick or reasons == {Reason.FAILED}
        is_gone = not (is_outage and has_lost_holds and is_held(before, group.id))
    else:
        is_gone = reporter == copy.node or (is_tick and copy.node in before.comparing)
        is_gone |= (copy.absent and copy.due <= step.now) or bool(node and node.boot == "forgotten")
    later = after.groups.get(group.id)
    is_unwanted = (
        copy.role is RETIRING or not later or later.reason in (Reason.EVICTED, Reason.DRAINED)
    )
    is_pinned = copy.id in before.pinned and any(
        hold.lost and hold.copy == copy.id for hold in after.holds.values()
    )
    require(
        is_gone or copy.role in (INCOMING, FREEING) or (is_unwanted and not is_pinned),
        "HOLD-4" if is_held(before, group.id) else "REPL-2",
        f"{copy.id} is dropped, although it can return",
    )


def _check_new_copy(step: Step, group: Group, copy: Copy) -> None:
    after, tenant = step.after, group.spec.key.tenant
    node = after.nodes.get(copy.node)
    require(not node or (node.alive and not node.draining), "DRAIN-1", "a closed node gets a copy")
    if copy.store and group.cause.name == "PRESSURE":
        is_cut_off = group.id in step.before.unreachable and group.id in after.unreachable
        require(not is_cut_off, "CHAIN-1", "an unreachable group is spilled")
    if copy.id == group.target and group.state is not WRITING:
        return
    # A replica and a pinned retiring copy each count. A move's target takes its source's place.
    charged = [
        (other.spec.key.tenant, each)
        for other in after.groups.values()
        for each in after.copies[other.id]
        if each.role is not FREEING and (each.id != other.target or other.state is WRITING)
        if each.role is not RETIRING or (step.session and each.id in after.pinned)
    ]
    quota = step.find_quota(tenant)
    if quota and step.before.recounting is None:
        used = sum(each.slots for owner, each in charged if owner == tenant)
        require(used <= quota, "QUOTA-1", f"a new copy takes {tenant} to {used} of {quota} slots")
    if copy.id.purpose == 1:
        used = sum(
            c.slots for _, c in charged if c.id.purpose == 1 and c.role in (INCOMING, REPLICA)
        )
        total = sum(each.capacity for each in after.nodes.values())
        require(10 * used <= total, "HOT-1", "automatic replicas take over a tenth")


def _check_purges(step: Step, group: Group) -> None:
    for purge in step.after.purges.values():
        for copy in step.after.copies[group.id] if is_selected(group, purge) else ():
            if purge.last:
                is_doomed = group.leaving or copy.role in (RETIRING, FREEING)
                is_kept = copy.id.revision <= purge.last and (purge.gone or not is_doomed)
            else:
                is_kept = group.state is WRITING and copy.id not in step.before.group_of
            require(not is_kept, "PURGE-2", f"{copy.id} escapes a purge")


def check_id_was_issued(state: DirectoryState, revision: int) -> None:
    """ROLLBACK-1: an ID that this metadata never issued proves a rollback, not garbage."""
    bounds = getattr(state.marks.get(SELF_KEY), "skipped", ())
    is_skipped = any(a < revision <= b for a, b in zip(bounds[::2], bounds[1::2], strict=True))
    require(revision <= state.meta.revision and not is_skipped, "ROLLBACK-1", "newer data is freed")
