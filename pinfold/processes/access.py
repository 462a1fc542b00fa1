"""What a server without access keys may serve, and the record that its data has had keys."""

from __future__ import annotations

from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

from pinfold.backends.base import StoreError
from pinfold.core.directory.state import DirectoryState
from pinfold.loops.logs import Log
from pinfold.loops.open_access import WARNINGS, WITHOUT_KEYS
from pinfold.loops.stats import Stats
from pinfold.settings import Settings
from pinfold.settings.addresses import is_reachable_from_other_hosts
from pinfold.settings.files import replace_text
from pinfold.settings.key_history import extend_key_history, read_key_history
from pinfold.settings.sources import ConfigError
from pinfold.transport.keys import KeyPair, public_key_of
from pinfold.transport.own_user import REMEDY

NODE_MARKER_NAME: Final = "has-keys"
"""A file in `node.data`. It is outside the tier's folder, where it would count as foreign."""


def is_for_own_user(settings: Settings) -> bool:
    """Return whether a server with these settings serves only its own user and root."""
    return not (settings.keys.file or settings.keys.allow_unauthenticated)


def report_open_access(settings: Settings, log: Log, stats: Stats) -> None:
    """Log if this server serves anyone, and count that for `status` and `doctor`."""
    if settings.keys.allow_unauthenticated and not settings.keys.file:
        log.warning(WARNINGS[WITHOUT_KEYS])
        stats.count_event(WITHOUT_KEYS)


def check_listen_address(settings: Settings, bind: str) -> None:
    """Raise ConfigError if a server would listen on a network address without access keys."""
    if is_for_own_user(settings) and is_reachable_from_other_hosts(bind):
        raise ConfigError(
            f"without access keys, any host that reaches {bind} could read, delete and forge "
            f"data: listen on loopback, {REMEDY}"
        )


def check_may_serve_protected_data(settings: Settings, location: str | Path) -> None:
    """Raise ConfigError if a server would serve data that had access keys without them."""
    if is_for_own_user(settings):
        raise ConfigError(
            f"the data in {location} is protected by access keys: pass this server's key with "
            "--key or its site's --config, or pass --set keys.allow_unauthenticated=true to serve "
            "it to anyone"
        )


def check_directory_folder(settings: Settings) -> None:
    """Raise ConfigError if a directory lacks the key that its metadata folder needs."""
    if read_key_history(settings.directory.data) is not None:
        check_may_serve_protected_data(settings, settings.directory.data)


def check_directory_records(
    settings: Settings, state: DirectoryState, location: str | Path
) -> None:
    """Raise ConfigError if a directory lacks a key, and the nodes in its records had one.

    Only this shows the keys of a store that was copied without its folder, or that release 0.11
    wrote outside a site.
    """
    if any(public_key_of(node.address) for node in state.nodes.values()):
        check_may_serve_protected_data(settings, location)
        with suppress(StoreError):  # nodes without keys would erase the evidence
            extend_key_history(settings.directory.data, {})


def check_key_is_not_retired(settings: Settings, key: KeyPair, revoked: Container[str]) -> None:
    """Raise ConfigError if `keys remove` has retired a directory's own key."""
    if key.public in revoked:
        raise ConfigError(
            f"the key in {settings.keys.file} is retired: copy the site's current directory.key"
        )


def check_node_data(settings: Settings) -> None:
    """Raise ConfigError if a node lacks the key that its disk needs."""
    if settings.node.ssd_bytes and (settings.node.data / NODE_MARKER_NAME).exists():
        check_may_serve_protected_data(settings, settings.node.data)


def mark_node_data(settings: Settings) -> None:
    """Record that a node's disk holds protected data, if the node has a key."""
    marker = settings.node.data / NODE_MARKER_NAME
    if settings.keys.file and not marker.exists():
        # A full or read-only disk takes no new data, and must not keep the node from serving.
        with suppress(OSError):
            replace_text(marker, "A node serves this folder only with an access key.\n")
