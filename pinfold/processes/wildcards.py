"""Makes `:PORT` reachable on IPv6-only hosts, where no peer can connect to `0.0.0.0`.

Elsewhere it stays IPv4, because a host's firewall may not cover IPv6.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from attrs import evolve

from pinfold.settings import Settings

PROC_NET = Path("/proc/net")
_IPV4_WILDCARD: Final = re.compile(r"^(tcp://)?(?:0\.0\.0\.0|\*):")
_GLOBAL_SCOPE: Final = "00"
_DEFAULT_ROUTE: Final = "00000000"


def _read_column(table: str, column: int) -> list[str]:
    with suppress(OSError, IndexError):
        return [line.split()[column] for line in (PROC_NET / table).read_text().splitlines()]
    return []


def is_ipv6_only_host() -> bool:
    """Return whether this host has a routable IPv6 address, and no default route for IPv4."""
    has_ipv6 = _GLOBAL_SCOPE in _read_column("if_inet6", 3)
    return has_ipv6 and _DEFAULT_ROUTE not in _read_column("route", 1)


def widen_wildcard(bind: str, advertise: str = "") -> str:
    """Return `[::]`, which also accepts IPv4, for an IPv4 wildcard that peers could not reach."""
    if _IPV4_WILDCARD.match(bind) and ("[" in advertise or is_ipv6_only_host()):
        return _IPV4_WILDCARD.sub(r"\1[::]:", bind)
    return bind


def widen_wildcards(settings: Settings) -> Settings:
    """Apply `widen_wildcard` to each listen address of a directory and a node."""
    for name in ("directory", "node"):
        server = getattr(settings, name)
        bind = widen_wildcard(server.bind, server.advertise)
        metrics = widen_wildcard(server.metrics, server.advertise)
        settings = evolve(settings, **{name: evolve(server, bind=bind, metrics=metrics)})
    return settings
