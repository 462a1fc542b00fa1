"""The rules about what the directory evicts, how much, and how soon."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from pinfold.core import reports
from pinfold.core.directory.policy.ranking import BY_PRIORITY
from pinfold.core.directory.records.members import find_chain_group
from pinfold.core.directory.state import Copy, DirectoryState, Group
from pinfold.core.directory.state.victims import RANK_KIND, TAIL
from pinfold.core.events import Tick
from pinfold.core.ids import (
    AUTHORITATIVE,
    FREEING,
    INCOMING,
    LOCAL,
    NO_COPY,
    REMOTE,
    REPLICA,
    RETIRING,
    WRITING,
    Cause,
    GroupId,
    NodeName,
    Reason,
)
from pinfold.verify.promises import records
from pinfold.verify.promises.records import (
    count_unfreed_slots,
    get_link,
    get_usage,
    is_live,
    is_plainly_evictable,
    list_readable,
)
from pinfold.verify.promises.rules import require
from pinfold.verify.promises.step import SPILL_LOW, Step, on_change, on_step
from pinfold.verify.reference.view import is_conflict, is_selected


@on_change()
def check_tail_and_low_priority_go_first(step: Step) -> None:
    """EVICT-2: a group is not evicted while its child or a lower priority could go instead."""
    before = step.before
    uses_priorities = step.config.eviction == "adaptive" and not before.offloaded
    for victim in _list_evicted_for_space(step):
        for spared in _iter_alternatives(step, victim):
            parent = spared.spec.parent and find_chain_group(before, spared.spec.parent)
            require(parent != victim.id, "EVICT-2", "a chain loses its head first")
            if uses_priorities and not _awaits_first_ranking(before, spared):
                is_lower = spared.spec.priority < victim.spec.priority
                require(not is_lower, "EVICT-2", "a higher priority is evicted first")


def _awaits_first_ranking(state: DirectoryState, group: Group) -> bool:
    """Return whether the pass after a term's first priority has yet to reach an older group."""
    reached = state.evictor.recounting
    if reached is None or group.id <= reached or group.spec.priority:
        return False
    (copy,) = state.copies[group.id]
    scope = copy.node, group.spec.key.tenant, BY_PRIORITY
    return scope not in dict(state.ranking.ranks.get(group.id, ()))


@on_change()
def check_viewed_group_is_not_evicted(step: Step) -> None:
    """EVICT-2: a group is not evicted for space while its node reports a view of it."""
    for victim in _list_evicted_for_space(step):
        for copy in step.before.copies[victim.id]:
            is_viewed = copy.id in step.after.stuck_space.viewed.get(copy.node, ())
            is_drained = any(node.draining for node in step.after.nodes.values())
            require(not is_viewed or is_drained, "EVICT-2", "a viewed group is evicted")


@on_change()
def check_stranded_copy_is_not_evicted(step: Step) -> None:
    """EVICT-1: no copy is evicted for space from a disk that cannot delete it."""
    for victim in _list_evicted_for_space(step):
        (copy, *others) = step.before.copies[victim.id]
        disks = [state.stuck_space.stranded.get(copy.node) for state in (step.before, step.after)]
        is_known = all(disk is not None and disk.after is None for disk in disks)
        if is_known and not others and not _may_evict_for_other_limit(step):
            is_on_disk = all(records.is_stranded(each, copy) for each in (step.before, step.after))
            require(not is_on_disk, "EVICT-1", "evicting {} frees no space", copy.id)


@on_change()
def check_eviction_waits_for_tiers(step: Step) -> None:
    """EVICT-1: no copy is evicted for space before its node has reported in this term."""
    for victim in _list_evicted_for_space(step):
        nodes = [copy.node for copy in step.before.copies[victim.id]]
        states = step.before, step.after
        is_known = any(records.may_evict_at(state, node) for state in states for node in nodes)
        is_allowed = is_known or _may_evict_for_other_limit(step)
        require(is_allowed, "EVICT-1", "{} lose a copy whose tier is unknown", nodes)


def _list_evicted_for_space(step: Step) -> list[Group]:
    if step.session:
        return []
    return [group for group in _list_evicted(step) if not _has_other_cause(step, group)]


def _list_evicted(step: Step) -> list[Group]:
    return [
        group
        for group in step.before.groups.values()
        if step.after.groups.get(group.id, group).reason is Reason.EVICTED and is_live(group)
    ]


def _has_other_cause(step: Step, group: Group) -> bool:
    before = step.before
    has_expired = _find_expiry(step, before, group) <= step.now
    is_purged = any(
        not each.last and is_selected(group.spec, each) for each in before.purges.values()
    )
    is_rewritten = any(put.group == group.id for put in step.list_puts())
    may_follow_gap = any(copy.store for copy in before.copies[group.id])
    has_old_bytes = any(is_conflict(group, other) for other in step.after.groups.values())
    return any((group.leaving, has_expired, is_purged, is_rewritten, may_follow_gap, has_old_bytes))


def _iter_alternatives(step: Step, victim: Group) -> Iterator[Group]:
    """Yield the tenant's unheld chain ends whose only copy is where the victim's was."""
    before, after = step.before, step.after
    nodes = [copy.node for copy in before.copies[victim.id]]
    parents = {
        *before.children,
        *before.admission.extending,
        *[put.parent for put in step.list_puts()],
    }
    for group in after.groups.values():
        if group is not before.groups.get(group.id) or not is_plainly_evictable(before, group):
            continue
        (copy,) = before.copies[group.id]
        is_peer = [copy.node] == nodes and group.spec.key.tenant == victim.spec.key.tenant
        if is_peer and parents.isdisjoint(group.spec.chunks):
            yield group


@on_change()
def check_eviction_stops_at_low_watermark(step: Step) -> None:
    """EVICT-1: eviction for space stops once what stays on a node is below its low watermark."""
    victims = _list_evicted_for_space(step)
    for node in _list_nodes_short_of_slots(step, victims):
        low = min(step.config.low, SPILL_LOW) if step.config.spill else step.config.low
        stranded = records.count_slots_outside_watermarks(step.after, node)
        low_slots = low * (step.find_capacity(step.after, node) - stranded) // 1000
        staying = count_unfreed_slots(step.after, node)
        staying += records.count_undeletable_slots(step.after, node) - stranded
        # A stalled client keeps freed slots in use.
        staying += min(get_link(step.after, node).stalled, step.after.freeing.get(node, 0))
        # A group that may have another cause can still be the last victim for space.
        copies = [copy for group in _list_evicted(step) for copy in step.before.copies[group.id]]
        largest = max(copy.slots for copy in copies if copy.node == node)
        was_needed = staying + largest + _count_demanded_slots(step) > low_slots
        require(was_needed, "EVICT-1", "{} evicts down to {} slots", node, staying)


@on_change()
def check_node_spills_instead_of_evicting(step: Step) -> None:
    """EVICT-1: while no put needs the space, a node that can spill drops no head of a chain."""
    before, after = step.before, step.after
    if not step.config.spill or before.chains.unreachable or after.chains.unreachable:
        return
    victims = _list_evicted_for_space(step)
    if any(victim.spec.parent for victim in victims):
        return
    for node in _list_nodes_short_of_slots(step, victims):
        stores = after.nodes[node].stores
        can_spill = any(store.overflow and store.name in stores for store in step.config.stores)
        is_urgent = _count_demanded_slots(step) or before.used[node] > step.find_capacity(
            after, node
        )
        require(is_urgent or not can_spill, "EVICT-1", "{} evicts, but can spill", node)


def _count_demanded_slots(step: Step) -> int:
    refused = max(step.before.evictor.pressure.values(), default=0)
    return refused + sum(put.slots for put in step.list_puts())


def _list_nodes_short_of_slots(step: Step, victims: list[Group]) -> list[NodeName]:
    """Return the victims' nodes, if only their watermarks and puts can explain the evictions."""
    if not victims or _may_evict_for_other_limit(step):
        return []
    copies = [copy for victim in victims for copy in step.before.copies[victim.id]]
    if len(copies) > len(victims):  # a group with replicas may have been evicted for another node
        return []
    return sorted({copy.node for copy in copies if _is_limited_by_slots(step, copy.node)})


def _is_limited_by_slots(step: Step, node: NodeName) -> bool:
    before, after = step.before, step.after
    if step.is_near_copy_limit(before, node) or step.is_near_copy_limit(after, node):
        return False
    # A hung transfer with a store keeps freed slots in use.
    has_failing_store = any(
        each.part is reports.Part.STORE for each in get_link(after, node).symptoms
    )
    return after.nodes[node].alive and not has_failing_store


def _may_evict_for_other_limit(step: Step) -> bool:
    state = step.before
    config = step.config
    if step.event is None:  # the put that evicts between two commands is not known
        return True
    is_flush = type(step.event) is reports.Heartbeat and step.event.evict.id
    has_quotas = config.quotas or state.tenants
    is_balancing = state.balancer.hot or state.balancer.read_rates or state.repairs.shared_prefixes
    is_copying = state.loader.prefetches or state.under_replicated or state.repairs.repairing
    is_draining = any(node.draining for node in state.nodes.values())
    lacks_records = (
        () in state.evictor.pressure or len(state.groups) * 1000 >= config.high * config.groups_max
    )
    return any((is_flush, has_quotas, is_balancing, is_copying, is_draining, lacks_records))


@on_change()
def check_spilled_child_releases_parent(step: Step) -> None:
    """EVICT-2: a child keeps its parent on a node only until it is spilled or recorded absent."""
    state = step.after
    offloaded = Counter(
        group.spec.parent
        for group in state.groups.values()
        if group.spec.parent and _is_offloaded(state, group)
    )
    require(state.offloaded == offloaded, "EVICT-2", "a spilled child protects its parent")


@on_step(Tick)
def check_only_present_child_protects_parent(step: Step) -> None:
    """EVICT-2: a parent on a running node is kept for its children, unless their nodes are down."""
    state = step.after
    if not state.children or not _are_absences_known(state):
        return
    children: dict[GroupId, list[Group]] = {}
    for group in filter(is_live, state.groups.values()):
        if group.spec.parent:
            children.setdefault(find_chain_group(state, group.spec.parent), []).append(group)
    for key, each in children.items():
        parent = state.groups.get(key)
        if not parent or key in state.ranking.unranked or not is_plainly_evictable(state, parent):
            continue
        if any(chunk in state.admission.extending for chunk in parent.spec.chunks):
            continue
        (copy,) = state.copies[key]
        is_tail = dict(state.ranking.ranks[key])[copy.node][RANK_KIND] == TAIL
        if all(_is_only_on_failed_node(state, child) for child in each):
            require(is_tail, "EVICT-2", "an absent child protects its parent")
        elif any(child.state is WRITING or is_plainly_evictable(state, child) for child in each):
            require(not is_tail, "EVICT-2", "a present child does not protect its parent")


@on_step(Tick)
def check_children_depend_on_readable_group(step: Step) -> None:
    """EVICT-2: of the groups that contain a chunk, its children keep one that can be read."""
    state = step.after
    if not state.run_count or not _are_absences_known(state):
        return
    for group in state.groups.values():
        parents = [chunk for chunk in group.spec.chunks if chunk in state.children]
        if parents and list_readable(state, group.id):
            for chunk in parents:
                is_readable = list_readable(state, find_chain_group(state, chunk))
                require(is_readable, "EVICT-2", "a child depends on an absent group")


def _are_absences_known(state: DirectoryState) -> bool:
    """Return whether the batches that follow each node's failure or return have ended."""
    have_reported = [get_link(state, name).ready for name, it in state.nodes.items() if it.alive]
    return all(have_reported) and not state.membership.expiring_nodes and not state.halted


def _is_only_on_failed_node(state: DirectoryState, group: Group) -> bool:
    copy, *others = state.copies[group.id]
    return not (others or copy.store or state.nodes[copy.node].alive)


def _is_offloaded(state: DirectoryState, group: Group) -> bool:
    away = [copy for copy in state.copies[group.id] if copy.store or copy.absent]
    return any(copy.role is AUTHORITATIVE or copy.id == group.target for copy in away)


@on_change()
def check_needed_source_is_not_leaving(step: Step) -> None:
    """USE-1, MOVE-2: a retiring copy is kept while it is pinned, or the last intact one."""
    state = step.after
    for key, copies in state.copies.items():
        for copy in copies:
            if copy.role is not RETIRING or _is_leaving(state, state.groups[key], copy):
                continue
            is_spared = state.leaving.get(copy.node, 0) <= _count_leaving(state).get(copy.node, 0)
            if copy.id in state.pinned:
                require(is_spared, "USE-1", "{} is pinned, but is going to be freed", copy.id)
            require(is_spared, "MOVE-2", "the last intact copy is going to be freed")


@on_change()
def check_eviction_counts_on_leaving_space(step: Step) -> None:
    """CAP-2: eviction counts on exactly the space that is about to be freed."""
    require(
        step.after.leaving == _count_leaving(step.after), "CAP-2", "pending space is miscounted"
    )


@on_change()
def check_abandoned_transfer_may_be_stuck(step: Step) -> None:
    """CAP-2: an abandoned transfer may hang, so its slots count as stuck until they are freed."""
    state = step.after
    abandoned = Counter[NodeName]()
    for _, old, new in step.copy_changes:
        is_abandoned = old and old.role is INCOMING and new.role is FREEING
        if is_abandoned and new.id in state.group_of and not new.store:
            abandoned[new.node] += new.slots
    for node in *abandoned, *state.stuck_space.stuck_freeing:
        stuck = state.stuck_space.stuck_freeing.get(node, 0)
        require(stuck >= abandoned[node], "CAP-2", "an abandoned copy counts as free")
        require(stuck <= state.freeing.get(node, 0), "CAP-2", "freed slots count as stuck")


def _count_leaving(state: DirectoryState) -> dict[NodeName, int]:
    slots: dict[NodeName, int] = {}
    for group in state.groups.values():
        for copy in state.copies[group.id]:
            if _is_leaving(state, group, copy):
                slots[copy.node] = slots.get(copy.node, 0) + copy.slots
    return slots


def _is_leaving(state: DirectoryState, group: Group, copy: Copy) -> bool:
    if copy.role is RETIRING:
        is_intact = not group.reason and copy.id.content_revision >= group.created
        is_last = is_intact and not list_readable(state, group.id)
        return copy.absent or not (is_last or copy.id in state.pinned)
    if copy.role is FREEING or copy.id == group.source:
        return True
    # A spilled group gives up its promised replicas.
    is_spilling = group.source != NO_COPY and group.cause is Cause.PRESSURE
    return is_spilling and copy.role is REPLICA and group.wanted_copies > 1


@on_step(Tick)
def check_group_expires_on_time(step: Step) -> None:
    """TTL-1: the directory does not sleep past the end of an unheld group's TTL."""
    for group in _list_spared_groups(step):
        expiry = _find_expiry(step, step.after, group)
        require(step.after.alarm_at <= expiry, "TTL-1", "a group outlives its TTL")


@on_step(Tick)
def check_shrunk_location_is_evicted(step: Step) -> None:
    """CAP-2: the directory does not sleep while an unheld copy exceeds a reduced capacity."""
    state = step.after
    if not state.membership.shrunk:
        return
    for group in _list_spared_groups(step):
        readable = list_readable(state, group.id)
        # The last readable replica stays while its owner is absent.
        is_last_replica = [copy.role for copy in readable] == [REPLICA]
        if is_last_replica or step.before.groups.get(group.id) is not group:
            continue
        for copy in [each for each in readable if not records.is_stranded(state, each)]:
            staying = state.used[copy.node] - state.leaving.get(copy.node, 0)
            is_over = copy.node in state.membership.shrunk and staying > step.find_capacity(
                state, copy.node
            )
            is_over &= records.may_evict_at(state, copy.node)
            require(not is_over, "CAP-2", "{} stays above its capacity", copy.node)


@on_step(Tick)
def check_tenant_above_quota_is_evicted(step: Step) -> None:
    """CAP-2: a tenant with an unheld group stays above its quota only until a retry."""
    state = step.after
    for tenant, slots in state.tenant_slots.items():
        if 0 < step.find_quota(tenant) < slots and tenant not in state.evictor.over_quota:
            for group in _list_spared_groups(step):
                can_go = (
                    group.spec.key.tenant == tenant and step.before.groups.get(group.id) is group
                )
                require(not can_go, "CAP-2", "a tenant stays above its quota")


def _list_spared_groups(step: Step) -> list[Group]:
    """Return the groups that could be evicted, or none if the next tick follows at once."""
    state = step.after
    if state.alarm_at <= step.now:
        return []
    settled = [group for group in state.groups.values() if group.state in (LOCAL, REMOTE)]
    return [group for group in settled if not records.is_spared(state, group.id)]


def _find_expiry(step: Step, state: DirectoryState, group: Group) -> float:
    """Return the directory time at which a group's TTL ends, or infinity."""
    if group.spec.ttl_ms > 0 and step.config.eviction in ("adaptive", "ttl"):
        return max(get_usage(state, group.id).used_at_ms, state.started_at) + group.spec.ttl_ms
    return float("inf")
