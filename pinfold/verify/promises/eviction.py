"""The promises about what the directory evicts, in which order, and how soon."""

from __future__ import annotations

from pinfold.core import commands
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.records.capacity import effective_capacity
from pinfold.core.directory.records.quotas import exceeds_quota
from pinfold.core.directory.state import Copy, Group
from pinfold.core.ids import EVICTED, EVICTING, INCOMING, LOCAL, REMOTE, REPLICA, NodeName, Reason
from pinfold.verify.promises.step import Step, is_held, is_selected, list_readable, require


def check_victims(step: Step) -> None:
    """Check each group or copy that a step drops without a command that names it."""
    for old in step.before.groups.values():
        new = step.after.groups.get(old.id, old)
        is_named = getattr(step.event, "group", None) == old.id
        if new is old or old.state in (EVICTING, EVICTED) or old.leaving or is_named:
            continue
        if any(not each.last and is_selected(old, each) for each in step.before.purges.values()):
            continue
        copies = step.before.copies[old.id]
        if new.leaving or new.reason is Reason.DRAINED:
            require(any(_is_draining(step, c) for c in copies), "EVICT-1", "a group leaves unasked")
            require(not _has_spare_node(step, old), "DRAIN-1", "a drain evicts a group that fits")
        elif new.reason is Reason.EVICTED:
            _check_evicted_group(step, old)
        elif new.reason is Reason.NONE and new.created == old.created:
            _check_dropped_copies(step, old)


def check_held_groups(step: Step) -> None:
    for old in step.before.groups.values():
        new = step.after.groups.get(old.id, old)
        if new is not old and old.state not in (EVICTING, EVICTED):
            _check_held_group(step, old, new)


def _check_held_group(step: Step, old: Group, new: Group) -> None:
    before, after = step.before, step.after
    kept = [copy.id for copy in list_readable(before, old.id) if copy.id in after.group_of]
    is_pinned = any(copy in after.pinned for copy in kept)
    if new.reason is Reason.LOST:
        require(not kept, "REPL-2", "a group with a readable copy is lost")
    elif new.reason in (Reason.EVICTED, Reason.DRAINED):
        # An earlier change in this step may have retired the pinned copy, or made it absent.
        require(not is_pinned or new.version > old.version + 1, "USE-1", "evicted under a pin")
        is_referred = any(ref in after.holds for ref in before.holders.get(old.id, ()))
        require(not is_referred, "HOLD-1", "evicted under a ref")
    elif type(step.event) is commands.Move:
        require(step.event.allow_pinned or not is_pinned, "HOLD-1", "moved under a pin")


def _list_puts(step: Step) -> list[commands.Spec]:
    body = getattr(step.event, "body", step.event)
    return [item.spec for item in getattr(body, "items", [body]) if type(item) is commands.Create]


def _is_draining(step: Step, copy: Copy) -> bool:
    return not copy.store and step.before.nodes[copy.node].draining


def _find_capacity(step: Step, location: NodeName) -> int:
    return effective_capacity(StepContext(step.after, step.config, 0), location)


def _has_spare_node(step: Step, group: Group) -> bool:
    """Return whether a healthy node without a copy of a group clearly has space for one."""
    return any(
        link.ready
        and not (link.symptoms or step.after.nodes[name].draining)
        and name not in [copy.node for copy in step.before.copies[group.id]]
        and not _is_short_of_space(step, group, name)
        for name, link in step.after.links.items()
    )


def _is_short_of_space(step: Step, group: Group, location: NodeName) -> bool:
    """Return whether a limit might justify an eviction. This errs on the side of yes."""
    before = step.before
    largest = max(each.spec.slots for each in before.groups.values())
    demand = (
        largest * (1 + sum(map(len, before.prefetches.values())))
        + sum(spec.slots for spec in _list_puts(step))
        + sum([*before.pressure.values(), *before.claimed.values()])
    )
    used = max(before.used.get(location, 0), step.after.used.get(location, 0))
    return (
        (used + demand) * 1000 > min(step.config.low, 850) * _find_capacity(step, location)
        or () in before.pressure
        or before.recounting is not None
        or exceeds_quota(
            before, step.config, group.spec.key.tenant, demand, demand, step.config.high
        )
    )


def _find_expiry(step: Step, group: Group) -> float:
    """Return the directory time at which a group's TTL ends, or infinity."""
    if group.spec.ttl_ms > 0 and step.config.eviction in ("adaptive", "ttl"):
        last_use = step.before.access.get(group.id, (0, 0))[1]
        return max(last_use, step.before.started_at) + group.spec.ttl_ms
    return float("inf")


def _check_evicted_group(step: Step, victim: Group) -> None:
    before, after = step.before, step.after
    copies, puts = before.copies[victim.id], _list_puts(step)
    if (
        _find_expiry(step, victim) <= step.now
        or victim.id in [spec.group for spec in puts]  # a put replaces an unreadable group
        or (victim.spec.parent and any(copy.store for copy in copies))  # CHAIN-1
    ):
        return
    require(
        any(_is_draining(step, c) or _is_short_of_space(step, victim, c.node) for c in copies),
        "EVICT-1",
        "a group is evicted without a cause",
    )
    parents = {*before.children, *before.extending, *[spec.parent for spec in puts]}
    for spared in after.groups.values():
        if (
            spared is before.groups.get(spared.id)
            and spared.state is LOCAL
            and spared.spec.key.tenant == victim.spec.key.tenant
            and spared.id not in parents
            and not is_held(before, spared.id)
            and [c.node for c in list_readable(after, spared.id)] == [c.node for c in copies]
            and len(after.copies[spared.id]) == 1
        ):
            require(spared.spec.parent != victim.id, "EVICT-2", "a chain loses its head first")
            if step.config.eviction == "adaptive" and not before.offloaded:
                is_lower = spared.spec.priority < victim.spec.priority
                require(not is_lower, "EVICT-2", "a higher priority is evicted first")


def _check_dropped_copies(step: Step, group: Group) -> None:
    """REPL-3, HOT-1: a readable copy is dropped only for a reason, and never a promised one."""
    before, after = step.before, step.after
    was_current = {copy.id: copy for copy in before.copies[group.id] if copy.role <= REPLICA}
    kept = list_readable(before, group.id) + list_readable(after, group.id)
    retired = [copy.id for copy in after.copies[group.id] if copy.role > REPLICA]
    kept = list({copy.id: copy for copy in kept if copy.id not in retired}.values())
    for copy in [was_current[each] for each in retired if each in was_current]:
        if copy.role is INCOMING or copy.id == group.source:  # a move replaces its source
            continue
        is_enough = len(kept) >= group.wanted_copies or any(each.store for each in kept)
        is_drained = _is_draining(step, copy)
        is_enough |= bool(kept) and is_drained and not _has_spare_node(step, group)
        is_enough |= copy.store and copy.role is REPLICA and bool(kept)  # a repair follows
        require(is_enough, "REPL-3", f"{copy.id} is dropped, but was promised")
        if copy.role is REPLICA and not is_drained and group.wanted_copies == 1:
            is_wanted = copy.id.purpose != 1 and not _is_short_of_space(step, group, copy.node)
            require(not (is_wanted or copy.id in after.pinned), "HOT-1", "a replica is dropped")


def check_tick(step: Step) -> None:
    """TTL-1, CAP-2: the directory does not sleep while it has an unheld group to evict."""
    state = step.after
    for group in state.groups.values() if state.alarm_at > step.now else ():
        if group.state not in (LOCAL, REMOTE) or is_held(state, group.id):
            continue
        expiry = _find_expiry(Step(step.config, state, state, None, ""), group)
        require(state.alarm_at <= expiry, "TTL-1", "a group outlives its TTL")
        if step.before.groups.get(group.id) is not group:
            continue
        for copy in list_readable(state, group.id):
            staying = state.used[copy.node] - state.leaving.get(copy.node, 0)
            is_over = copy.node in state.shrunk and staying > _find_capacity(step, copy.node)
            require(not is_over, "CAP-2", f"{copy.node} stays above its capacity")
        tenant = group.spec.key.tenant
        is_over = 0 < step.find_quota(tenant) < state.tenant_slots.get(tenant, 0)
        require(
            not is_over or tenant in state.over_quota, "CAP-2", "a tenant stays above its quota"
        )
