"""A directory's own record that it has had access keys, and of the keys that are revoked.

It is in the file `site` of the metadata folder, beside the entries of `site_identity.py`. The
file's existence shows that the data had keys, and each entry `revoked:KEY:ROLE` outlasts any
allowlist file. A restore replaces only the records, so it keeps this file, and a backup has a copy
for a new host.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from pinfold.backends.base import StoreDenied, StoreError
from pinfold.backends.metadata.lmdb_folder import SITE_NAME
from pinfold.settings.files import replace_text

_REVOKED: Final = "revoked:"


def read_site_entries(folder: Path) -> set[str] | None:
    """Return the entries of the file, or None if there is none. Raises StoreDenied."""
    try:
        return set((folder / SITE_NAME).read_text("utf-8", "replace").split())
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise StoreDenied(f"cannot tell which site owns the store: {error}") from error


def add_site_entries(folder: Path, entries: set[str]) -> None:
    """Add entries to the file, and create it even without any. Raises StoreError."""
    known = read_site_entries(folder)
    if known is not None and entries <= known:
        return
    try:
        folder.mkdir(0o750, parents=True, exist_ok=True)
        lines = sorted(entries.union(known or ()))
        replace_text(folder / SITE_NAME, "".join(f"{line}\n" for line in lines))
    except OSError as error:
        raise StoreError(f"cannot write {folder / SITE_NAME}: {error.strerror}") from error


def read_key_history(folder: Path) -> dict[str, str] | None:
    """Return the role of each revoked key, or None if the folder shows no access keys."""
    entries = read_site_entries(folder)
    if entries is None:
        return None
    revoked = [each.removeprefix(_REVOKED) for each in entries if each.startswith(_REVOKED)]
    return {key: role for key, _, role in (each.partition(":") for each in revoked)}


def extend_key_history(folder: Path, revoked: Mapping[str, str]) -> None:
    """Record that a folder's data has access keys, and these revoked ones. Raises StoreError."""
    add_site_entries(folder, {f"{_REVOKED}{key}:{role}" for key, role in revoked.items()})


class KeyHistory:
    """The revoked keys of a running directory. Raises StoreDenied."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        stored = read_key_history(folder)
        self.recorded = stored or {}
        """The revoked keys that a restart would still know."""
        self.revoked = dict(self.recorded)
        self._is_saved = stored is not None

    def add(self, revoked: Mapping[str, str]) -> None:
        """Add revoked keys. If the disk refuses them, they apply anyway, and each call retries."""
        if not revoked.keys() <= self.revoked.keys():
            self.revoked = self.revoked | dict(revoked)
            self._is_saved = False
        if not self._is_saved:
            with suppress(StoreError):
                extend_key_history(self._folder, self.revoked)
                self.recorded = self.revoked
                self._is_saved = True
