"""Compaction of etcd's history, without which etcd fills up."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Final

from pinfold.backends.base import ScanInterrupted, StoreDenied
from pinfold.backends.metadata.etcd_client import EtcdClient
from pinfold.backends.metadata.etcd_journal import HEAD
from pinfold.system.clock import monotonic

AUTO_COMPACTION_S: Final = 7_200
"""How long a compaction by etcd itself counts. etcd's periodic mode runs at least hourly."""


def is_compacted(etcd: EtcdClient, revision: int) -> bool:
    with suppress(ScanInterrupted):
        etcd.read_prefix_snapshot(HEAD, revision=revision)
        return False
    return True


class Compactor:
    """Compacts the history of the whole etcd cluster once it is older than `history_s`."""

    def __init__(self, etcd: EtcdClient, history_s: float) -> None:
        self.is_denied = False
        """Whether the role may not compact, and nothing else is known to do it."""
        self._etcd = etcd
        self._history_s = history_s
        self._revisions: deque[tuple[float, int]] = deque()
        self._denied_revision = 0
        self._trusted_until_s = 0.0

    def step(self) -> None:
        """Compact what is due. Call this four times per `history_s`. Raises StoreError."""
        etcd = self._etcd
        revisions = self._revisions
        now = monotonic()
        current = etcd.read_prefix_snapshot(HEAD).revision
        revisions.append((monotonic(), current))
        due = 1  # revision 1 has no history, so compacting it only tests the permission
        while now - revisions[0][0] >= self._history_s:
            due = revisions.popleft()[1]
        try:
            with suppress(ScanInterrupted):  # etcd has already compacted this revision
                etcd.call_with_retry("Compact", 5.0, revision=due)
            self.is_denied = False
        except StoreDenied:
            self._denied_revision = self._denied_revision or current
            if is_compacted(etcd, self._denied_revision):
                self._denied_revision = current
                self._trusted_until_s = now + AUTO_COMPACTION_S
            self.is_denied = now > self._trusted_until_s
