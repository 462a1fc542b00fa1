"""Warnings about tenants that cannot use the DRAM tier, because `node.tenant` dedicates it."""

from __future__ import annotations

from collections.abc import Iterable

from pinfold.loops.logs import Log
from pinfold.loops.roles import CLIENT
from pinfold.settings.schema import Settings
from pinfold.transport.keys import Allowlist


def list_tenants(roles: Iterable[str]) -> list[str]:
    return sorted({role.partition(":")[2] for role in roles if role.startswith(f"{CLIENT}:")})


def describe_excluded_tenants(settings: Settings, roles: Iterable[str]) -> str:
    """Return a warning with its remedy if `roles` has a tenant other than `node.tenant`, or ""."""
    owner = settings.node.tenant
    others = [each for each in list_tenants(roles) if each != owner]
    if not (owner and others):
        return ""
    effect = "only on SSD" if settings.node.ssd_bytes else "nowhere"
    change = (
        f"run `pinfold site {settings.site.folder} --set node.tenant=`, copy pinfold.toml to the "
        "nodes"
        if settings.site.folder
        else "clear node.tenant"
    )
    return (
        f"node.tenant dedicates the nodes' DRAM to {owner}, so they store the groups of "
        f"{', '.join(others)} {effect}. To share the DRAM, {change}, and restart the nodes one at "
        'a time (with Helm, upgrade with settings: {node.tenant: ""} instead). The engines of '
        f"{owner} then use a socket instead of shared memory"
    )


class ExcludedTenantLog:
    """Logs that warning on a node, which also covers an allowlist that was edited directly."""

    def __init__(self, settings: Settings, allowlist: Allowlist, log: Log) -> None:
        self._settings = settings
        self._allowlist = allowlist
        self._log = log
        self._version = self._warning = ""

    def warn_if_changed(self) -> None:
        if self._version != self._allowlist.version:
            warning = describe_excluded_tenants(self._settings, self._allowlist.roles.values())
            if warning not in ("", self._warning):
                self._log.warning(warning)
            self._version = self._allowlist.version
            self._warning = warning
