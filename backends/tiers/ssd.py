"""The SSD tier: a folder that one process uses exclusively, with each group stored contiguously.

`blockfile.py` and `runfiles.py` describe the file formats.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from attrs import evolve

from pinfold.backends.tier import Found, ScanReport, TierError, TierFull, TierIo, TierRefused
from pinfold.backends.tiers.blockfile import BlockFileHeader
from pinfold.backends.tiers.files import Files, translate_os_errors
from pinfold.backends.tiers.filetier import FileTier, parse_file_name, published_file_name
from pinfold.backends.tiers.runfiles import PackedFiles
from pinfold.backends.tiers.saved_index import INDEX_NAME, SavedIndex, read_index, write_index
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Tier
from pinfold.core.split_tables import SplitTable

LOCK_NAME: Final = "lock"


class SsdTier(FileTier):
    """A persistent tier in a local folder.

    Opening locks the folder and deletes unpublished files, whose writer must have exited. It raises
    TierRefused if another process holds the lock, or TierIo if the folder is unusable.

    `capacity_bytes` limits the total file size; with None, only the disk does. A copy takes its
    blocks plus a header of 4096 bytes or slightly more (`blockfile.compute_file_layout` gives the
    exact size). With `claimed=False`, no copy is deleted until `claim` is called, because the
    folder may belong to another owner.

    Headers of published copies are cached in memory. Blocks are read and verified at every load.
    Verification before publishing checks the bytes that the kernel was given. For the disk itself,
    the tier relies on the fsync that follows. No synced data stays in the page cache (`direct.py`).
    """

    def __init__(
        self,
        directory: Path,
        *,
        capacity_bytes: int | None = None,
        files: Files | None = None,
        claimed: bool = True,
    ) -> None:
        super().__init__(PackedFiles(directory) if files is None else files)
        self._claimed = claimed
        self.capacity_bytes = capacity_bytes
        self.used_bytes = 0
        """The total size of all copies' files, including damaged and unpublished ones."""
        self._sizes: MutableMapping[CopyId, int] = SplitTable({})
        self._headers: MutableMapping[CopyId, BlockFileHeader] = SplitTable({})
        self._published: MutableMapping[CopyId, Found] = SplitTable({})
        """The files that `save_index` lists. They share their specs with the node's state."""
        self._removed: list[str] = []
        self._saved_headers: dict[CopyId, Found] = {}
        self._files.lock(LOCK_NAME)
        try:
            self._index = read_index(self._files.directory)
            self._recover_files()
        except BaseException:
            self.close()
            raise

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        if self._index.data and not verify_bytes:
            self._saved_headers = self._index.decode(self._files.marked())
        try:
            report = super().scan(verify_bytes=verify_bytes)
        finally:
            self._index = SavedIndex()
            self._saved_headers = {}
        removed = tuple(self._removed)
        self._removed = []
        return evolve(report, removed=removed)

    def find(self, copy: CopyId, *, verify_bytes: bool = True) -> Found:
        found = self._find_in_index(copy) or super().find(copy, verify_bytes=verify_bytes)
        self._note_published(found)
        return found

    def _find_in_index(self, copy: CopyId) -> Found | None:
        found = self._saved_headers.get(copy)
        if found is None:
            return None
        changed_ns = self._files.find_change_time_ns(published_file_name(copy))
        return found if changed_ns <= self._index.saved_ns else None

    def save_index(self) -> None:
        """Save the headers for the next scan. Call it last, and `close` afterwards.

        Raises a `TierError`, which costs only time.
        """
        self._check_open()
        with self._lock:
            files = list(self._published.values())
        if files and self._files.owner:
            self._files.vouch()
            with translate_os_errors("saving the index"):
                write_index(self._files.directory, self._files.owner, files)

    def erase_freed(self) -> None:
        self._remove_index()
        super().erase_freed()

    def _remove_index(self) -> None:
        if self._files.exists(INDEX_NAME):
            self._files.remove(INDEX_NAME)

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        super().claim(mark, marked=marked, used=used)
        self._claimed = True
        with suppress(TierError):  # a purge tries again
            self._remove_index()

    def release(self, instance: Instance) -> None:
        if not self._claimed:
            raise TierIo(
                f"cannot release {instance.copy} until the owner of {self._files.directory} is "
                "verified"
            )
        super().release(instance)

    def probe_write(self) -> None:
        if self._claimed:
            super().probe_write()

    def read_unverified(
        self, copy: CopyId, spec: Spec, buffers: Sequence[memoryview], first_block: int = 0
    ) -> None:
        """Fill `buffers` with adjacent blocks of a published copy. The caller must verify them."""
        self._check_open()
        layout = self._get_matching_header(copy, spec).layout
        offset = layout.data_offset + sum(spec.sizes[:first_block])
        self._files.read_into(published_file_name(copy), offset, buffers)

    def publish_verified(self, copy: CopyId, checksums: Sequence[int], manifest: bytes) -> None:
        """Publish a completely written copy without reading it back.

        The caller has computed `checksums` from the buffers that it wrote, which nothing could
        modify, and has compared them with `manifest`.
        """
        self._check_open()
        pending = self._pending_files[copy]
        header = BlockFileHeader(copy, pending.spec, tuple(checksums), manifest, pending.layout)
        self._publish_file(copy, pending, header)

    @contextmanager
    def batch_writes(self) -> Iterator[None]:
        """Batch the copies that this thread writes and verifies in the `with` block.

        They share one file and one sync, and are durable only when the block ends. If the block
        raises a `TierError`, they have been released.
        """
        renames: dict[str, str] = {}
        try:
            with (
                self._files.batch_writes(renames)
                if isinstance(self._files, PackedFiles)
                else nullcontext()
            ):
                yield
        except TierError:
            for copy, _ in filter(None, map(parse_file_name, renames)):
                with suppress(TierError):
                    self.release(Instance(copy, Tier.SSD))
            raise

    def _recover_files(self) -> None:
        """Add up the sizes of published files, and delete unpublished ones."""
        for name in self._files.names():
            parsed = parse_file_name(name)
            if parsed is None:
                continue
            copy, published = parsed
            # Skip an unreadable file, so that the others are still recovered. A later scan reports
            # it.
            with suppress(TierIo, TierRefused):
                size = self._files.size(name)
                if published:
                    self._sizes[copy] = size
                    self.used_bytes += size
                else:
                    self._files.remove(name)
                    self._removed.append(name)

    def _is_internal_name(self, name: str) -> bool:
        return name == LOCK_NAME

    def _reserve_space(self, copy: CopyId, file_bytes: int) -> None:
        with self._lock:
            if (
                self.capacity_bytes is not None
                and self.used_bytes + file_bytes > self.capacity_bytes
            ):
                raise TierFull(
                    f"{copy} needs {file_bytes} bytes; {self.used_bytes} of {self.capacity_bytes} "
                    "are in use"
                )
            self._sizes[copy] = file_bytes
            self.used_bytes += file_bytes

    def _on_file_removed(self, copy: CopyId) -> None:
        with self._lock:
            self.used_bytes -= self._sizes.pop(copy, 0)
            self._headers.pop(copy, None)
            self._published.pop(copy, None)

    def _on_published(self, header: BlockFileHeader) -> None:
        with self._lock:
            self._headers[header.copy] = header
        self._note_published(Found(header.copy, header.spec, header.manifest, header.checksums))

    def _note_published(self, found: Found) -> None:
        with self._lock:
            if found.copy in self._sizes:  # it may have been released since it was read
                self._published[found.copy] = found

    def _get_header(self, copy: CopyId) -> BlockFileHeader:
        header = self._headers.get(copy)
        if header is None:
            header = self._read_header(copy)
            self._on_published(header)
        return header


def open_node_disk(directory: Path) -> SsdTier:
    """Open a node's SSD tier without checking the folder's mark yet.

    A node scans its disk before it learns which cluster it joins, and calls `claim` afterwards.
    """
    return SsdTier(directory, claimed=False)
