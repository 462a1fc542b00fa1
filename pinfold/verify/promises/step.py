"""One directory step, and facts derived from its records without the directory's own code."""

from __future__ import annotations

from typing import Any

from attrs import define

from pinfold.core.directory.state import Copy, DirectoryConfig, DirectoryState, Group, Hold
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import AUTHORITATIVE, NO_COPY, REPLICA, GroupId, HoldId


def require(condition: object, invariant: str, message: str) -> None:
    if not condition:
        raise InvariantViolation(invariant, message)


@define
class Step:
    """`event` is a directory event, or the body of one command, which `session` sent."""

    config: DirectoryConfig
    before: DirectoryState
    after: DirectoryState
    event: Any
    tenant: str
    session: Any = None

    @property
    def now(self) -> int:
        return self.after.meta.clock_ms

    def is_foreign(self, group: GroupId) -> bool:
        record = self.before.groups.get(group)
        return record is not None and self.tenant not in ("", record.spec.key.tenant)

    def find_quota(self, tenant: str) -> int:
        """Return a tenant's quota in slots, or 0 for none."""
        quotas = dict(self.config.quotas)
        quotas |= {
            name: each.quota_bytes // 4096
            for name, each in self.before.tenants.items()
            if each.quota_bytes
        }
        return quotas.get(tenant, quotas.get("*", 0))


def list_readable(state: DirectoryState, group: GroupId) -> list[Copy]:
    copies = state.copies.get(group, ())
    return [copy for copy in copies if copy.role in (AUTHORITATIVE, REPLICA) and not copy.absent]


def is_held(state: DirectoryState, group: GroupId) -> bool:
    return group in state.referred or any(copy.id in state.pinned for copy in state.copies[group])


def list_live_holds(state: DirectoryState) -> dict[HoldId, tuple[Hold, Any]]:
    """Map each live hold to its record, and to the ID of its copy or, for a ref, its group."""
    return {
        HoldId(*hold.id[:2], ordinal): (hold, target)
        for hold in state.holds.values()
        for ordinal, target in enumerate(
            hold.run or [hold.group if hold.copy == NO_COPY else hold.copy],
            max(hold.id.ordinal, ~hold.id.ordinal),
        )
        if target != NO_COPY and not hold.lost
    }


def is_selected(group: Group, selection: Any) -> bool:
    """Return whether a purge or a listing selects a group by tenant, model and revision."""
    key = group.spec.key
    return (
        selection.tenant in ("", key.tenant)
        and (selection.model in ("", key.model) or group.spec.request == f"model:{selection.model}")
        and selection.revision in ("", key.model_revision, key.model_revision.rpartition("#")[0])
    )
