"""Carries the revoked keys, and the fact that a cell has keys, along with its metadata."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from pinfold.processes.access import NODE_MARKER_NAME
from pinfold.settings import Settings
from pinfold.settings.etcd import read_etcd_allowlist
from pinfold.settings.key_history import extend_key_history, read_key_history

if TYPE_CHECKING:
    from pinfold.backends.metadata.etcd_client import EtcdClient


def read_cell_key_history(settings: Settings) -> dict[str, str] | None:
    """Return the revoked keys in the metadata folder and etcd, or None if neither shows keys."""
    revoked = read_key_history(settings.directory.data)
    if shared := read_etcd_allowlist(settings):
        return (revoked or {}) | shared.revoked
    return revoked


def restore_key_history(
    settings: Settings,
    remote: EtcdClient | None,
    backup: Path | None = None,
    *,
    from_nodes: bool = False,
) -> None:
    """Give the metadata folder, and `remote` if given, all that they and the source know."""
    histories = [read_cell_key_history(settings), read_key_history(backup) if backup else None]
    if from_nodes and (settings.keys.file or (settings.node.data / NODE_MARKER_NAME).exists()):
        histories.append({})
    known = [history for history in histories if history is not None]
    if not known:
        return
    revoked = {key: role for history in known for key, role in history.items()}
    extend_key_history(settings.directory.data, revoked)
    if remote:
        from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist

        SharedAllowlist(remote).revoke(revoked)
