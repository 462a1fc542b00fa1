"""The allowlist that directories share through etcd.

The first directory's allowlist file seeds the list. After that only *edits* of a directory's file
are applied, so a stale file has no effect. Each revoked access key has an etcd key of its own, and
no edit brings it back.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from threading import RLock
from typing import Final

from pinfold.backends.metadata.etcd_client import EtcdClient

ALLOWED: Final = b"k/allowed"
MERGED_FILES: Final = b"k/file/"
REVOKED: Final = b"k/revoked/"
OPERATIONS_MAX: Final = 100
"""etcd allows 128 operations in a transaction."""
Roles = dict[str, str]


class SharedAllowlist:
    """The role of each public key, stored in etcd.

    `roles` and `revoked` are the result of the last `read`, and have no key in common.
    """

    def __init__(self, etcd: EtcdClient) -> None:
        self.roles: Roles = {}
        self.revoked: Roles = {}
        self._stored: Roles = {}
        """The list as it is in etcd, where release 0.11 may have added a revoked key again."""
        self._revoked_revision = 0
        self.revision = 0
        """The etcd revision of the allowlist, or 0 until one exists."""
        self._etcd = etcd
        self._lock = RLock()

    def read(self) -> Roles:
        with self._lock:
            for entry in self._etcd.read_prefix_snapshot(
                ALLOWED, min_mod_revision=self.revision + 1
            ).values():
                self._stored = json.loads(entry.value)
                self.revision = entry.mod_revision
            view = self._etcd.read_prefix_snapshot(
                REVOKED, min_mod_revision=self._revoked_revision + 1
            )
            self._revoked_revision = view.revision
            if view:
                self.revoked = self.revoked | {
                    name.removeprefix(REVOKED).decode(): entry.value.decode()
                    for name, entry in view.items()
                }
            self.roles = self._drop_revoked(self._stored)
            return self.roles

    def _drop_revoked(self, roles: Mapping[str, str]) -> Roles:
        return {key: role for key, role in roles.items() if key not in self.revoked}

    def revoke(self, revoked: Mapping[str, str]) -> None:
        """Revoke these keys for good, and take all revoked keys off the list."""
        etcd = self._etcd
        with self._lock:
            self.read()
            puts = [
                etcd.make_put(REVOKED + key.encode(), role.encode())
                for key, role in self._drop_revoked(revoked).items()
            ]
            for start in range(0, len(puts), OPERATIONS_MAX):
                etcd.run_transaction([], puts[start : start + OPERATIONS_MAX])
            if puts or self.roles != self._stored:
                self.update(lambda roles: roles)

    def update(self, change: Callable[[Roles], Mapping[str, str]]) -> None:
        """Apply the idempotent function `change` to the allowlist atomically."""
        etcd = self._etcd
        with self._lock:
            while (wanted := self._drop_revoked(change(self.read()))) != self._stored:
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
