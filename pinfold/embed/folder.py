"""Opens the folder of a `LocalCache`, in which a user or a cleaner may delete any file.

A server takes a missing mark for an unmounted disk. Here, the metadata store, the mark and the
header of each block file all name the owner, so whichever remains restores the others.
"""

from __future__ import annotations

import os
from pathlib import Path
from threading import Lock
from typing import Final

from pinfold.backends.base import MetadataStore
from pinfold.backends.tier import FolderTier, TierLost
from pinfold.backends.tiers.files import Files, translate_os_errors
from pinfold.backends.tiers.filetier import FileTier
from pinfold.backends.tiers.runfiles import PackedFiles
from pinfold.backends.tiers.ssd import LOCK_NAME, SsdTier
from pinfold.core.directory import Directory
from pinfold.core.directory.recovery.restoration import starting_revision_for_time
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.driver import Outcome
from pinfold.core.errors import WorldError
from pinfold.system.clock import wall_time_ns

USABLE_PERCENT: Final = 99
"""The groups' share of a full disk's space. The rest is for the metadata and the order of use."""
USABLE_BYTES_MIN: Final = 2**20


class _DisposableFiles(PackedFiles):
    """Restores the folder's lock and mark if they are deleted while the cache is open."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._repair_lock = Lock()

    def vouch(self) -> None:
        if self._is_verified_folder():
            with self._repair_lock, translate_os_errors(f"restoring {self.directory}"):
                self._restore_lock_and_mark()
        super().vouch()

    def _is_verified_folder(self) -> bool:
        """Return whether this very folder had the right mark. It may be foreign, or unmounted."""
        try:
            return self.verified_identity == self.identify()
        except TierLost:
            return False

    def _restore_lock_and_mark(self) -> None:
        if self._lock is not None and not self.exists(LOCK_NAME):
            Files.lock(self, LOCK_NAME)  # a recovery would delete the running writes
        is_locked = self._lock is not None and self._lock.is_lock_file_still_in_place()
        if is_locked and not self.marked():
            self.put_mark(self.owner)


def open_disposable_disk(directory: Path) -> SsdTier:
    return SsdTier(directory, files=_DisposableFiles(directory), claimed=False)


def limit_to_usable_bytes(ssd_bytes: int, disk: SsdTier, directory: Path) -> int:
    """Return `ssd_bytes`, or the space that the tier can get on its disk if that is less.

    A node learns this from failed writes too, but meanwhile refuses the puts that exceed its DRAM.
    """
    with translate_os_errors(f"checking {directory}"):
        status = os.statvfs(directory)
    usable = (disk.used_bytes + status.f_bavail * status.f_frsize) * USABLE_PERCENT // 100
    # Some file systems report no sizes. A disk without any space is only useful once it has more.
    return min(ssd_bytes, usable) if status.f_blocks and usable >= USABLE_BYTES_MIN else ssd_bytes


def restore_deleted_metadata(store: MetadataStore, disk: FolderTier, node: str) -> None:
    """Let a new metadata store adopt the copies on `disk`, if a node of this name wrote them."""
    owners = _list_owners(disk)
    if len(owners) != 1:
        return
    cluster, _, writer = owners.pop().partition(" ")
    if writer != node:
        return
    # Frequent reopening takes the revisions ahead of the clock.
    revisions = [copy.revision for copy in disk.copies()]
    beyond = max([starting_revision_for_time(wall_time_ns()), *revisions])
    directory = Directory(DirectoryConfig(), Directory.blank(store.identity.store_id))
    if store.commit(directory.restore(0, beyond, cluster=cluster).persist) is not Outcome.DONE:
        raise store.failure or WorldError("cannot rebuild the cache's metadata")


def restore_deleted_mark(disk: FolderTier, mark: str, *, was_marked: bool) -> None:
    """Mark a disk whose files name this owner, or that had this mark and names no other."""
    owners = _list_owners(disk)
    if owners == {mark} or (was_marked and not owners):
        disk.claim(mark, marked=False, used=True)


def _list_owners(disk: FolderTier) -> set[str]:
    return disk.list_owners() if isinstance(disk, FileTier) else set()
