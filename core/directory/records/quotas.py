"""Quotas: limits on the total slots and records of one tenant's copies.

A group counts from its `Create` until its eviction, and counts again for each replica and each
pinned retiring copy. A tenant near its quota loses its own least valuable copies
(`eviction.evict_for_quota`), and other tenants lose none.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Final

from pinfold.core.directory.context import Turn
from pinfold.core.directory.records.indexes import add, ids_after
from pinfold.core.directory.state import DirectoryConfig, DirectoryState, Group
from pinfold.core.ids import EVICTED, EVICTING, INCOMING, REPLICA, RETIRING, SLOT_BYTES, GroupId
from pinfold.core.limits import OTHERS, TenantLimits, limits_of

RECOUNT_BATCHES: Final = 16


def quota_of(
    config: DirectoryConfig, tenant: str, limits: Mapping[str, TenantLimits] | None = None
) -> int:
    """Return a tenant's quota in slots, or 0 if it has none.

    `limits`, which are set at run time, override the configuration.
    """
    for wanted in (tenant, OTHERS) if limits or config.quotas else ():
        if limits and wanted in limits and limits[wanted].quota_bytes:
            return limits[wanted].quota_bytes // SLOT_BYTES
        for name, slots in config.quotas:
            if name == wanted:
                return slots
    return 0


def records_of(state: DirectoryState, config: DirectoryConfig, tenant: str) -> int:
    """Return the record limit of a tenant that has a quota.

    By default, the tenant's share of the records equals its share of the nodes' slots.
    """
    if records := limits_of(state.tenants, tenant).records:
        return records
    nodes = state.nodes.values()
    most = min(
        config.groups_max,
        sum([node.copies_max or config.groups_max for node in nodes]) or config.groups_max,
    )
    share = (
        most
        * quota_of(config, tenant, state.tenants)
        // max(1, sum([node.capacity for node in nodes]))
    )
    return max(1, min(share, 2**60))


def exceeds(
    state: DirectoryState,
    config: DirectoryConfig,
    tenant: str,
    slots: int,
    records: int,
    mark: int = 1000,
) -> bool:
    """Return whether these extra slots and records would exceed a share of the tenant's quota.

    `watermark` is that share, in thousandths.
    """
    quota = quota_of(config, tenant, state.tenants)
    return quota > 0 and (
        state.taken.get(tenant, 0) + slots > quota * mark // 1000
        or state.records.get(tenant, 0) + records
        > max(1, records_of(state, config, tenant) * mark // 1000)
    )


def counts(group: Group) -> bool:
    return group.state is not EVICTING and group.state is not EVICTED


def copies_counted(state: DirectoryState, group: Group) -> int:
    """Return how many copies of a group count against its tenant's quota.

    The target of a write or migration counts as the group itself, not as an extra copy.
    """
    return counts(group) + sum(
        [
            copy.role is REPLICA
            or (copy.role is INCOMING and copy.id != group.target)
            or (copy.role is RETIRING and copy.id in state.pinned)
            for copy in state.copies[group.id]
        ]
    )


def count_all(state: DirectoryState, config: DirectoryConfig) -> None:
    """Compute every tenant's usage at the start of a term, when the quotas are first known."""
    state.taken, state.records, state.charged = {}, {}, {}
    for group in state.groups.values() if config.quotas or state.tenants else ():
        _charge(state, config, group)
    state.crowding |= {
        tenant: 0 for tenant in state.taken if exceeds(state, config, tenant, 0, 0, config.high)
    }


def _charge(state: DirectoryState, config: DirectoryConfig, group: Group) -> bool:
    """Update a group's share of its tenant's usage, and return whether the share grew."""
    tenant = group.spec.key.tenant
    slots, records = state.charged.pop(group.id, (0, 0))
    copies = copies_counted(state, group) if quota_of(config, tenant, state.tenants) else 0
    if copies:
        state.charged[group.id] = copies * group.spec.slots, copies
    add(state.taken, tenant, copies * group.spec.slots - slots)
    add(state.records, tenant, copies - records)
    return copies * group.spec.slots > slots


def follow(turn: Turn, group: Group) -> None:
    """Update quota usage after a group's record changes or a pin on a retiring copy ends."""
    if _charge(turn.state, turn.config, group):
        _watch(turn, group.spec.key.tenant)


def _watch(turn: Turn, tenant: str) -> None:
    """Request eviction for a tenant that is above the high watermark of its quota."""
    if exceeds(turn.state, turn.config, tenant, 0, 0, turn.config.high):
        turn.state.crowding.setdefault(tenant, 0)
        turn.wake(turn.now)


def recount(turn: Turn, after: GroupId) -> None:
    """Recount and rerank the next batch of groups after a quota change.

    Batches keep each step short.
    """
    state = turn.state
    some = list(
        islice(ids_after(state.in_order, after), RECOUNT_BATCHES * turn.config.housekeeping_items)
    )
    for group in some:
        _charge(state, turn.config, state.groups[group])
        state.unranked[group] = None
    state.recounting = some[-1] if some else None
    for tenant in () if some else state.taken:
        _watch(turn, tenant)
