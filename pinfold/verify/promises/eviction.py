"""The promises about the order in which the directory evicts, and how soon."""

from __future__ import annotations

from pinfold.core import commands
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.records.capacity import effective_capacity
from pinfold.core.directory.records.members import find_chain_group
from pinfold.core.directory.state import Group, NodeLink
from pinfold.core.evolve import evolve
from pinfold.core.ids import EVICTED, EVICTING, FREEING, LOCAL, REMOTE, REPLICA, NodeName, Reason
from pinfold.verify.promises.step import Step, is_held, list_readable, require
from pinfold.verify.reference.view import is_conflict, is_selected


def check_order(step: Step) -> None:
    """EVICT-2: check each group that a step evicts for space against those that it spares."""
    before, puts, victims = step.before, step.list_puts(), list[Group]()
    for old in before.groups.values():
        if (
            step.after.groups.get(old.id, old).reason is Reason.EVICTED
            and old.state not in (EVICTING, EVICTED)
            and not (old.leaving or step.session or _find_expiry(step, old) <= step.now)
            and not any(not p.last and is_selected(old.spec, p) for p in before.purges.values())
            and old.id not in [spec.group for spec in puts]  # a put replaces an unreadable group
            and not any(copy.store for copy in before.copies[old.id])  # CHAIN-1
            and not any(is_conflict(old, each) for each in step.after.groups.values())  # RUN-1
        ):
            _check_spared_groups(step, old, puts)
            victims.append(old)
    for node in sorted({copy.node for each in victims for copy in before.copies[each.id]}):
        _check_amount(step, node, victims, puts)


def _check_amount(
    step: Step, node: NodeName, victims: list[Group], puts: list[commands.Spec]
) -> None:
    """EVICT-1: eviction for space stops once what stays on a node is below its low watermark."""
    before, after, config = step.before, step.after, step.config
    other_causes = config.quotas, before.tenants, before.prefetches, before.hot, before.read_rates
    if (
        any(other_causes)
        or getattr(step.event, "evict", (0, 0))[0]  # see `check_eviction_for_flush`
        or step.event is None  # the put that evicts between two commands is not known
        or any((*before.under_replicated, before.repairing, before.shared_prefixes))
        or len(before.groups) * 1000 >= config.high * config.groups_max
        or () in before.pressure
        or any(each.draining for each in before.nodes.values())
        or any(len(before.copies[each.id]) > 1 for each in victims)
        or after.links.get(node, NodeLink()).symptoms
        or not after.nodes[node].alive
        or 0 < after.nodes[node].copies_max <= 2 * len(before.copies_at[node])
    ):
        return
    staying = sum(
        copy.slots
        for copies in after.copies.values()
        for copy in copies
        if copy.node == node and copy.role is not FREEING
    )
    demand = sum(each.slots for each in puts) + max(before.pressure.values(), default=0)
    last = max(each.spec.slots for each in victims)
    low = min(config.low, 850 if config.spill else 1000) * find_capacity(step, node) // 1000
    require(staying + demand + last > low, "EVICT-1", f"{node} evicts down to {staying} slots")
    stores = [s for s in config.stores if s.overflow and s.name in after.nodes[node].stores]
    if config.spill and stores and not demand and before.used[node] <= find_capacity(step, node):
        has_gap = before.unreachable or after.unreachable or any(v.spec.parent for v in victims)
        require(has_gap, "EVICT-1", f"{node} evicts, but can spill")


def check_eviction_for_flush(step: Step, answer: tuple[int, int, int]) -> None:
    """FLUSH-1: a stopping node gets the space that it asks for, once, if a group can be evicted."""
    before, node, (request, slots) = step.before, step.event.node, step.event.evict
    link = before.links.get(node, NodeLink())
    if request <= link.evicted[0] or not link.ready:
        is_same = answer == link.evicted == step.after.links[node].evicted
        require(is_same, "FLUSH-1", "a repeated request evicts again")
        return
    freed, spared = list[int](), False
    for group in before.groups.values():
        kept = [copy.id for copy in list_readable(step.after, group.id)]
        own = [copy for copy in list_readable(before, group.id) if copy.node == node]
        freed += [copy.slots for copy in own if copy.id not in kept]
        is_evictable = group.state is LOCAL and not is_held(before, group.id)
        spared |= is_evictable and any(c.id in kept and c.role is not REPLICA for c in own)
    is_enough = answer[1] >= slots or len(freed) >= step.config.housekeeping_items or not spared
    require(answer[0] == request and is_enough, "FLUSH-1", f"{node} gets {answer} for {slots}")
    largest = max([group.spec.slots for group in before.groups.values()], default=1)
    is_true = answer[1] == sum(freed) or step.event.facts or before.deferred
    require(is_true and answer[1] < slots + largest, "FLUSH-1", f"{node} loses {freed} for {slots}")


def find_capacity(step: Step, location: NodeName) -> int:
    return effective_capacity(StepContext(step.after, step.config, 0), location)


def find_high_watermarks(step: Step, name: NodeName) -> list[int]:
    """Return the high watermarks that may apply to a node. Spilling starts at 90% at the latest."""
    config, node = step.config, step.after.nodes.get(name)
    return [config.high, min(config.high, 900)] if config.spill and node else [config.high]


def _find_expiry(step: Step, group: Group) -> float:
    """Return the directory time at which a group's TTL ends, or infinity."""
    if group.spec.ttl_ms > 0 and step.config.eviction in ("adaptive", "ttl"):
        last_use = step.before.access.get(group.id, (0, 0))[1]
        return max(last_use, step.before.started_at) + group.spec.ttl_ms
    return float("inf")


def _check_spared_groups(step: Step, victim: Group, puts: list[commands.Spec]) -> None:
    before, after = step.before, step.after
    copies = before.copies[victim.id]
    parents = {*before.children, *before.extending, *[spec.parent for spec in puts]}
    for spared in after.groups.values():
        if (
            spared is before.groups.get(spared.id)
            and spared.state is LOCAL
            and spared.spec.key.tenant == victim.spec.key.tenant
            and parents.isdisjoint(spared.spec.chunks)
            and not is_held(before, spared.id)
            and [c.node for c in list_readable(after, spared.id)] == [c.node for c in copies]
            and len(after.copies[spared.id]) == 1
        ):
            parent = spared.spec.parent and find_chain_group(before, spared.spec.parent)
            require(parent != victim.id, "EVICT-2", "a chain loses its head first")
            if step.config.eviction == "adaptive" and not before.offloaded:
                is_lower = spared.spec.priority < victim.spec.priority
                require(not is_lower, "EVICT-2", "a higher priority is evicted first")


def check_tick(step: Step) -> None:
    """TTL-1, CAP-2: the directory does not sleep while it has an unheld group to evict."""
    state = step.after
    for group in state.groups.values() if state.alarm_at > step.now else ():
        if group.state not in (LOCAL, REMOTE) or is_held(state, group.id):
            continue
        expiry = _find_expiry(evolve(step, before=state), group)
        require(state.alarm_at <= expiry, "TTL-1", "a group outlives its TTL")
        if step.before.groups.get(group.id) is not group:
            continue
        readable = list_readable(state, group.id)
        # The last readable replica stays while its owner is absent.
        for copy in readable if [each.role for each in readable] != [REPLICA] else ():
            staying = state.used[copy.node] - state.leaving.get(copy.node, 0)
            is_over = copy.node in state.shrunk and staying > find_capacity(step, copy.node)
            require(not is_over, "CAP-2", f"{copy.node} stays above its capacity")
        tenant = group.spec.key.tenant
        is_over = 0 < step.find_quota(tenant) < state.tenant_slots.get(tenant, 0)
        require(
            not is_over or tenant in state.over_quota, "CAP-2", "a tenant stays above its quota"
        )
