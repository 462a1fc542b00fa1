"""Whether a location or a tenant has space, as far as the settings and the status show it."""

from __future__ import annotations

from enum import Enum, IntEnum, auto
from math import inf
from typing import Final

from pinfold.core.answers import CopyLine, Described, NodeLine
from pinfold.core.commands import Spec
from pinfold.core.ids import INCOMING, REPLICA, RETIRING, SLOT_BYTES, NodeName
from pinfold.core.limits import limits_of
from pinfold.core.reports import Part
from pinfold.verify.reference.state import Host, ModelState
from pinfold.verify.reference.view import View

FULL: Final = 1_000
"""The whole of a limit. Watermarks and shares are in thousandths."""
SPILL_LOW_WATERMARK: Final = 850
"""The low watermark of a cluster that spills, unless its setting is lower."""
LOAD_SHARE: Final = 250
"""The share of a node that loads from a shared store may evict at once."""
_HOST_WITHOUT_SETTINGS: Final = Host(group_slots=0, copies_max=0, stores=(), seen_at=0)


class Intake(Enum):
    """Whether a node gets new copies."""

    OPEN = auto()
    CLOSED = auto()
    UNKNOWN = auto()


class _Health(IntEnum):
    FAILING_DISK = auto()
    SLOW = auto()
    GOOD = auto()


# Locations.


def fits(model: ModelState, node: NodeLine, slots: int) -> bool:
    """Return whether a group would fit on a node if the node were empty."""
    host = model.hosts.get(node.node)
    if host and host.group_slots and slots > host.group_slots:
        return False
    return slots <= node.capacity


def has_space(
    model: ModelState, location: NodeLine, slots: int, copies: int = 1, share: int = FULL
) -> bool:
    """Return whether more slots and copies stay within a share of a location's limits."""
    host = model.hosts.get(location.node)
    copies_max = host.copies_max if host else model.settings.scan_objects_max
    slots_max = location.capacity - location.quarantined
    has_slots = (location.used + slots) * FULL <= share * slots_max
    has_records = (location.copies + copies) * FULL <= share * (copies_max or inf)
    return has_slots and has_records


def judge_intake(view: View, node: NodeLine) -> Intake:
    if not node.alive or node.draining:
        return Intake.CLOSED
    if node.symptoms:
        return _judge_degraded_intake(view, node)
    return Intake.OPEN if node.ready else Intake.CLOSED


def _judge_degraded_intake(view: View, node: NodeLine) -> Intake:
    """A degraded node gets no copies while at least half of the nodes in service are healthier."""
    in_service = [each for each in view.list_nodes() if each.alive and not each.draining]
    if not all(each.ready for each in in_service):
        return Intake.UNKNOWN  # the status does not show why a node is not ready
    healthier = sum(_judge_health(each) > _judge_health(node) for each in in_service)
    if healthier and healthier >= len(in_service) / 2:
        return Intake.CLOSED
    return Intake.OPEN


def _judge_health(node: NodeLine) -> _Health:
    """Rank a node by its worst symptom that affects all its copies."""
    parts = [each.part for each in node.symptoms if not each.subject]
    if Part.DISK in parts:
        return _Health.FAILING_DISK
    if Part.LATENCY in parts:
        return _Health.SLOW
    return _Health.GOOD


def find_spare_node(
    model: ModelState, group: Described, view: View, avoid: tuple[str, ...] = ()
) -> NodeLine | None:
    """Return a healthy node without a copy of a group that clearly has space for one."""
    holders = [copy.node for copy in group.copies]
    for node in view.list_nodes():
        if not node.ready or node.symptoms or node.draining or node.node in (*holders, *avoid):
            continue
        is_suitable = fits(model, node, group.spec.slots) and model.can_fetch(node.node, group)
        if is_suitable and not is_under_pressure(model, group.spec, node.node, view):
            return node
    return None


# Tenants.


def is_rate_limited(model: ModelState, tenant: str) -> bool:
    return bool(limits_of(model.limits, tenant).write_bytes_per_s)


def find_quota_slots(model: ModelState, tenant: str) -> int:
    """Return a tenant's quota, or 0 if it has none. Limits set at run time override settings."""
    quotas: dict[str, int] = dict(model.settings.quotas)
    for name, limits in model.limits.items():
        if limits.quota_bytes:
            quotas[name] = limits.quota_bytes // SLOT_BYTES
    return quotas.get(tenant) or quotas.get("*", 0)


def _find_quota_copies(model: ModelState, tenant: str, quota_slots: int) -> int:
    """Return a tenant's limit on copies. By default, it has equal shares of records and slots."""
    if records := limits_of(model.limits, tenant).records:
        return records
    groups_max: int = model.settings.groups_max
    # A drain of a node that is already gone lists it again, without its settings.
    hosts = [
        model.hosts[line.node] if line.capacity else _HOST_WITHOUT_SETTINGS
        for line in model.view.status.nodes
        if line.node in model.hosts
    ]
    node_records = sum(host.copies_max or groups_max for host in hosts)
    all_records = min(node_records, groups_max) if hosts else groups_max
    all_slots = max(1, sum(host.capacity for host in hosts))
    return max(1, all_records * quota_slots // all_slots)


def _is_future_replica(group: Described, copy: CopyLine) -> bool:
    return copy.role is INCOMING and copy.copy != group.move


def _count_charged_copies(view: View, group: Described) -> int:
    """A live group counts once, and again for each replica and each pinned retiring copy."""
    count = 1 if view.is_live(group.spec.group) else 0
    for copy in group.copies:
        is_kept_by_pin = copy.role is RETIRING and copy.pins > 0
        if copy.role is REPLICA or _is_future_replica(group, copy) or is_kept_by_pin:
            count += 1
    return count


def exceeds_quota(
    model: ModelState, tenant: str, slots: int, copies: int = 1, share: int = FULL
) -> bool:
    """Return whether more slots and copies take a tenant above a share of its quota."""
    quota_slots = find_quota_slots(model, tenant)
    if not quota_slots:
        return False
    for group in model.view.groups.values():
        if group.spec.key.tenant == tenant:
            charged = _count_charged_copies(model.view, group)
            slots += charged * group.spec.slots
            copies += charged
    slots_max = quota_slots * share // FULL
    copies_max = max(1, _find_quota_copies(model, tenant, quota_slots) * share // FULL)
    return slots > slots_max or copies > copies_max


def is_too_large_for_quota(model: ModelState, tenant: str, slots: int) -> bool:
    """Return whether these slots alone are above the high watermark of a tenant's quota."""
    high: int = model.settings.high
    return 0 < find_quota_slots(model, tenant) * high < slots * FULL


def is_quota_uncertain(model: ModelState, tenant: str) -> bool:
    """Return whether a tenant's share of the records may still include a forgotten node."""
    return model.forgetting_ticks > 0 and find_quota_slots(model, tenant) > 0


# Causes of evictions.


def is_under_pressure(model: ModelState, spec: Spec, location: NodeName, view: View) -> bool:
    """Return whether a limit may justify evicting a copy. This errs on the side of yes."""
    before = model.view.locations.get(location)
    after = view.locations.get(location)
    if before is None or after is None:
        return True
    settings = model.settings
    tenant = spec.key.tenant
    requested = model.refused_slots + sum(put.slots for put in model.list_waiting_puts())
    background = _estimate_background_slots(model, after)
    arriving = requested if after.store else requested + background
    is_out_of_records = model.view.status.groups * FULL >= settings.high * settings.groups_max
    is_flushing = location in model.hosts and model.hosts[location].is_flushing
    # At worst each requested slot is a copy of its own, and background work adds one more.
    started = _list_new_replica_slots(model, tenant, view)
    new_copies = requested + len(started) + 1
    new_slots = requested + sum(started) + background
    return (
        is_out_of_records
        or is_flushing
        or _passes_low_watermark(model, before, arriving)
        or _passes_low_watermark(model, after, arriving)
        or is_quota_uncertain(model, tenant)
        or exceeds_quota(model, tenant, new_slots, new_copies, settings.high)
    )


def _list_new_replica_slots(model: ModelState, tenant: str, view: View) -> list[int]:
    """Return the size of each replica that this change has started. One tick can start several."""
    return [
        group.spec.slots
        for group in view.groups.values()
        if group.spec.key.tenant == tenant
        for copy in group.copies
        if _is_future_replica(group, copy) and copy.copy not in model.view.copies
    ]


def _estimate_background_slots(model: ModelState, location: NodeLine) -> int:
    """Return the most space that a drain, a repair, balancing or a load frees for its copies."""
    largest_group = max(group.spec.slots for group in model.view.groups.values())
    if any(copy.store for copy in model.view.copies.values()):
        return max(largest_group, location.capacity * LOAD_SHARE // FULL)
    return largest_group


def _passes_low_watermark(model: ModelState, location: NodeLine, slots: int) -> bool:
    low = model.settings.low
    if model.settings.spill:
        low = min(low, SPILL_LOW_WATERMARK)
    return not has_space(model, location, slots, copies=slots, share=low)
