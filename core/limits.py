"""Tenant limits, as the directory stores them and sends them to nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from attrs import define

from pinfold.core.evolve import evolve
from pinfold.core.plain import StoredRecord, list_known_fields

OTHERS: Final = "*"
"""The wildcard tenant name, whose limits are the defaults for every tenant."""
PRIORITIES: Final = ("high", "normal", "low")
WHOLE: Final = 1_000_000
"""100% of a tenant's read limit. A node's demand for the limit and its share of it are expressed in
millionths.
"""
THROTTLED: Final = "tenant_limit"
"""The `Refusal.check` of a request that a tenant's rate limit throttled. The server is healthy, and
keeps the request's position in the queue.
"""


@define
class TenantLimits(StoredRecord):
    """The limits of one tenant across a cluster.

    A limit of 0 or "" is not set, so the default from the wildcard tenant `*` applies, if any.
    """

    tenant: str
    read_bytes_per_s: int = 0
    write_bytes_per_s: int = 0
    requests_per_s: int = 0
    priority: str = ""
    quota_bytes: int = 0
    records: int = 0


UNLIMITED: Final = TenantLimits("")
_LIMIT_NAMES: Final = list_known_fields(TenantLimits)[1:]


def limits_of(table: Mapping[str, TenantLimits], tenant: str) -> TenantLimits:
    """Return a tenant's limits, using the defaults for those that it has not set."""
    own = table.get(tenant)
    default = table.get(OTHERS)
    if own is None or default is None:
        return own or default or UNLIMITED
    unset = {name: getattr(default, name) for name in _LIMIT_NAMES if not getattr(own, name)}
    return evolve(own, **unset)
