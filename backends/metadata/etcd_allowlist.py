"""The allowlist that directories share through etcd.

Sharing it keeps a revoked access key revoked after a failover. The first directory's allowlist file
seeds the list. After that only *edits* of a directory's file are applied, so a stale file has no
effect.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from threading import RLock
from typing import Final

from pinfold.backends.metadata.etcd_client import EtcdClient

ALLOWED: Final = b"k/allowed"
MERGED_FILES: Final = b"k/file/"
Roles = dict[str, str]


class SharedAllowlist:
    """The role of each public key, stored in etcd. `roles` is the result of the last `read`."""

    def __init__(self, etcd: EtcdClient) -> None:
        self.roles: Roles = {}
        self.revision = 0
        """The etcd revision of the allowlist, or 0 until one exists."""
        self._etcd = etcd
        self._lock = RLock()

    def read(self) -> Roles:
        with self._lock:
            for entry in self._etcd.read_prefix_snapshot(
                ALLOWED, min_mod_revision=self.revision + 1
            ).values():
                self.roles = json.loads(entry.value)
                self.revision = entry.mod_revision
            return self.roles

    def update(self, change: Callable[[Roles], Mapping[str, str]]) -> None:
        """Apply the idempotent function `change` to the allowlist atomically."""
        etcd = self._etcd
        with self._lock:
            while (wanted := change(self.read())) != self.roles:
                etcd.run_transaction(
                    [etcd.make_revision_condition(ALLOWED, self.revision)],
                    [etcd.make_put(ALLOWED, json.dumps(wanted).encode())],
                )

    def merge_file(self, directory: str, file: Roles) -> None:
        """Apply the edits made to one directory server's allowlist file since its last merge."""
        etcd = self._etcd
        key = MERGED_FILES + f"{directory}/".encode()
        stored = etcd.read_prefix_snapshot(key)[key]

        def apply_file_edits(roles: Roles) -> Roles:
            if not self.revision:
                return file
            base = json.loads(stored.value) if stored.value else file
            kept = {
                public_key: role
                for public_key, role in roles.items()
                if public_key in file or public_key not in base
            }
            return kept | {
                public_key: role
                for public_key, role in file.items()
                if base.get(public_key) != role
            }

        self.update(apply_file_edits)
        etcd.run_transaction(
            [etcd.make_revision_condition(key, stored.mod_revision)],
            [etcd.make_put(key, json.dumps(file).encode())],
        )
