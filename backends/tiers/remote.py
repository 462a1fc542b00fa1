"""A shared store in a folder that all nodes mount, with the SSD tier's file format.

Each object is named after its copy ID.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

from pinfold.backends.tier import TierFull, TierLost
from pinfold.backends.tiers import fence
from pinfold.backends.tiers.files import Files, disable_readahead
from pinfold.backends.tiers.filetier import parse_file_name
from pinfold.backends.tiers.shared import SharedStore
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId
from pinfold.core.requests import Payload


class RemoteDirectoryStore(SharedStore):
    """A shared store in the folder `directory`, which any number of processes use concurrently.

    Only the headers of runs are cached, because other processes publish and delete objects.

    Only one node writes a given copy ID; a second writer would be refused. A node that crashes
    while writing leaves an unpublished object. It is unreadable, but `copies` lists it and the
    steward releases it (see Reconciliation in protocol.md). Opening and scanning delete nothing,
    because the unpublished objects of live writers look the same.

    `capacity_bytes` limits the total size of the objects, as listed when a write starts. Writes
    that start simultaneously may exceed it together. The limit only protects against a full disk:
    the directory's reservations do the real space accounting.
    """

    def __init__(
        self,
        directory: Path,
        *,
        capacity_bytes: int | None = None,
        files: Files | None = None,
        compress: bool = False,
    ) -> None:
        super().__init__(Files(directory) if files is None else files, compress=compress)
        self.capacity_bytes = capacity_bytes

    @property
    def used_bytes(self) -> int:
        """The current total size of all objects, computed by listing the folder."""
        total = 0
        for name in self._files.names():
            if parse_file_name(name) is not None:
                try:
                    total += self._files.size(name)
                except TierLost:
                    continue  # deleted or renamed after the names were listed
        return total

    def load(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        # Readahead would at least double the bytes of a short hit on a run.
        with disable_readahead() if spec.members else nullcontext():
            return super().load(instance, spec, blocks)

    def fence(self, shard: int, term: int) -> None:
        """Block deletions by terms before `term` (see `FencedStore`)."""
        self._files.vouch()
        fence.advance_fence(self._files.directory, shard, term)

    def release_in(self, term: int, instance: Instance) -> None:
        """Delete the object unless a term after `term` has fenced the store (see `FencedStore`)."""
        with fence.lock_fence(self._files.directory, instance.copy.shard) as current:
            if term >= current or instance.copy in self._pending_files:
                self.release(instance)

    def _reserve_space(self, copy: CopyId, file_bytes: int) -> None:
        if self.capacity_bytes is None:
            return
        used_bytes = self.used_bytes
        if used_bytes + file_bytes > self.capacity_bytes:
            raise TierFull(
                f"{copy} needs {file_bytes} bytes; {used_bytes} of {self.capacity_bytes} are in use"
            )
