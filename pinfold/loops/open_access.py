"""The settings that open a cluster, which reach `status` and `doctor` as a server's counters."""

from __future__ import annotations

from collections.abc import Container
from typing import Final

WITHOUT_KEYS: Final = "without_keys"
ANONYMOUS_ETCD: Final = "anonymous_etcd"
OPEN_ETCD: Final = "open_etcd"
WARNINGS: Final = {
    WITHOUT_KEYS: (
        "keys.allow_unauthenticated is on: any peer that reaches this server can read, delete and "
        "forge data"
    ),
    ANONYMOUS_ETCD: "etcd.allow_anonymous is on: anyone who reaches etcd can add an admin key",
    OPEN_ETCD: (
        "etcd accepts anonymous writes, so anyone who reaches it can add an admin key, and no "
        "directory will start: make it require a login or a client certificate"
    ),
}


def list_access_warnings(counters: Container[str]) -> list[str]:
    return [text for event, text in WARNINGS.items() if f"process.{event}" in counters]
