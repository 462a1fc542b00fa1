"""The base of file system tiers, which store one file per copy.

A file is written under a temporary name and published atomically: verify every block, write the
header, fsync the file, rename it, and fsync the folder. Each step depends on the previous one, so a
published name always refers to complete, verified and durable data. `verify` reads the blocks back;
a demotion hashes them in memory instead (`SsdTier.publish_verified`).
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from threading import Lock
from typing import Final, NamedTuple

from attrs import define

from pinfold.backends.checksums import get_checksum_function
from pinfold.backends.tier import (
    Damage,
    Found,
    ScanReport,
    TierCorrupt,
    TierError,
    TierIo,
    TierLost,
    TierRefused,
    check_blocks,
    check_write,
    describes_same_bytes,
    find_mismatched_blocks,
    format_blocks,
    split_into_adjacent_blocks,
)
from pinfold.backends.tiers.blockfile import (
    ALIGN_BYTES,
    PREAMBLE_BYTES,
    VERSION,
    BlockFileHeader,
    FileLayout,
    compute_file_layout,
    decode_header,
    encode_header,
    parse_header_length,
)
from pinfold.backends.tiers.files import MARK_NAME, Files
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, manifest_hash
from pinfold.core.requests import Payload
from pinfold.system.progress import report_progress

RUN_BYTES_MAX: Final = 8 << 20
"""The maximum size of one read of adjacent blocks, which bounds the memory use of verification."""

PROBE_PREFIX: Final = "probe."
"""The start of the names of the files that `probe_write` creates and deletes."""

FINDER_NAME: Final = ".DS_Store"
"""The file that macOS's Finder leaves in every folder that it shows."""

_NAME: Final = re.compile(r"c(\d{1,19})\.(\d{1,19})\.(\d{1,19})\.(blocks\d*|part)")


def published_file_name(copy: CopyId) -> str:
    """Return the file name of a published copy: `c<shard>.<revision>.<ordinal>.blocks`.

    From format version 3 on, the version is appended. Scans then ignore and keep the files of other
    versions. Otherwise the directory would free them as unknown copies.
    """
    return f"{copy}.blocks{VERSION if VERSION > 2 else ''}"


def partial_file_name(copy: CopyId) -> str:
    """Return the file name of an unpublished copy: `c<shard>.<revision>.<ordinal>.part`."""
    return f"{copy}.part"


class BlockFileName(NamedTuple):
    copy: CopyId
    is_published: bool


def parse_file_name(name: str) -> BlockFileName | None:
    """Parse a block file's name, or return None for an unrelated file."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    copy = CopyId(int(match[1]), int(match[2]), int(match[3]))
    published = match[4] != "part"
    exact = published_file_name(copy) if published else partial_file_name(copy)
    # Treat a name with leading zeros or another format version as not belonging to this tier.
    return BlockFileName(copy, published) if exact == name else None


@define(eq=False)
class PendingFile:
    """The write progress of an unpublished copy.

    Only this object records which blocks were written, so no other process can resume the write.
    """

    spec: Spec
    layout: FileLayout
    checksums: list[int | None]
    failure: str = ""
    """The reason that the copy can never be published, or "" if it still can.

    After a failed fsync, a later fsync may succeed although the data is not on disk.
    """


class FileTier:
    """A `ByteTier` over the files of one folder.

    Subclasses define capacity, header caching and whether the folder is exclusive.
    """

    run_bytes = RUN_BYTES_MAX

    def __init__(self, files: Files) -> None:
        self._files = files
        self._lock = Lock()
        self._pending_files: dict[CopyId, PendingFile] = {}
        self._closed = False
        self._probe_name = PROBE_PREFIX + os.urandom(8).hex()

    # The following methods are hooks for subclasses.

    def _reserve_space(self, copy: CopyId, file_bytes: int) -> None:
        """Reserve space for a new file, or raise TierFull."""

    def _on_file_removed(self, copy: CopyId) -> None:
        """Update the accounting after the file of `copy` was deleted or could not be created."""

    def _on_published(self, header: BlockFileHeader) -> None:
        """Handle a copy that this process has just published."""

    def _get_header(self, copy: CopyId) -> BlockFileHeader:
        """Return the header of a published copy. Raises TierLost, TierCorrupt or TierRefused."""
        return self._read_header(copy)

    def _get_run_header(self, copy: CopyId) -> BlockFileHeader:
        """Like `_get_header`, for a run, which is read in many parts."""
        return self._get_header(copy)

    def _compute_layout(self, copy: CopyId, spec: Spec) -> FileLayout:
        return compute_file_layout(copy, spec)

    def _write_adjacent_blocks(
        self, name: str, pending: PendingFile, run: list[int], views: list[memoryview]
    ) -> None:
        self._files.write(name, pending.layout.offsets[run[0]], views)

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        self._check_open()
        if not marked and not self._files.marked() and (used or not self.copies()):
            self._files.put_mark(mark)
        self._files.owner = mark
        self._files.vouch()

    def list_owners(self) -> set[str]:
        """Return the folder's mark or, if it has none, the marks in its files' headers."""
        if mark := self._files.marked():
            return {mark}
        owners = set()
        for copy in self.copies():
            with suppress(TierLost, TierCorrupt, TierRefused):
                owners.add(self._read_header(copy).owner)
        return owners - {""}

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        self._check_open()
        views = check_write(instance, spec, blocks, checksums, data)
        # Reject an unknown checksum algorithm now, instead of after all blocks have arrived.
        get_checksum_function(spec.checksum)
        pending = self._get_or_create_pending(instance.copy, spec)
        name = partial_file_name(instance.copy)
        position = 0
        for run in split_into_adjacent_blocks(spec.sizes, blocks, RUN_BYTES_MAX):
            self._write_adjacent_blocks(name, pending, run, views[position : position + len(run)])
            position += len(run)
        for block, announced in zip(blocks, checksums, strict=True):
            pending.checksums[block] = announced

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        self._check_open()
        copy = instance.copy
        pending = self._pending_files.get(copy)
        if pending is None:
            header = self._get_matching_header(copy, spec)
            self._verify_file(
                copy, published_file_name(copy), header.layout, spec, header.checksums, manifest
            )
            return manifest
        if not describes_same_bytes(pending.spec, spec):
            raise TierRefused(f"{copy} is being written with a different spec")
        if pending.failure:
            raise TierIo(f"{copy} can no longer be published: {pending.failure}")
        missing = [block for block, announced in enumerate(pending.checksums) if announced is None]
        if missing:
            raise TierLost(f"{copy} is incomplete: missing {format_blocks(missing)}")
        actual = self._verify_file(
            copy, partial_file_name(copy), pending.layout, spec, pending.checksums, manifest
        )
        self._publish_file(
            copy, pending, BlockFileHeader(copy, pending.spec, actual, manifest, pending.layout)
        )
        return manifest

    def load(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        self._check_open()
        if instance.copy in self._pending_files:
            raise TierLost(f"{instance.copy} is not published yet")
        header = self._get_matching_header(instance.copy, spec)
        check_blocks(instance, spec, blocks)
        checksum_of = get_checksum_function(spec.checksum)
        data = tuple(
            self._read_blocks(published_file_name(instance.copy), header.layout, spec.sizes, blocks)
        )
        actual = tuple([checksum_of(view) for view in data])
        mismatched = find_mismatched_blocks(
            blocks, [header.checksums[block] for block in blocks], actual
        )
        if mismatched:
            raise TierCorrupt(
                f"{format_blocks(mismatched)} of {instance.copy} changed since it was published"
            )
        return actual, data

    def read_sealed_checksums(self, copy: CopyId, spec: Spec) -> tuple[int, ...]:
        """Return the checksums of all blocks of a published copy, from its header."""
        self._check_open()
        return self._get_matching_header(copy, spec).checksums

    def release(self, instance: Instance) -> None:
        # The deletion is not synced. A copy that reappears after a power loss is intact, and the
        # directory frees it again once a scan reports it. A purge calls `erase_freed`.
        self._check_open()
        with self._lock:
            self._pending_files.pop(instance.copy, None)
        self._files.remove(partial_file_name(instance.copy))
        self._files.remove(published_file_name(instance.copy))
        self._on_file_removed(instance.copy)

    def probe_write(self) -> None:
        """Write, sync and delete a small file. Raises a `TierError` if the folder refuses that."""
        self._check_open()
        name = self._probe_name
        self._files.remove(name)  # a failed probe may have left it
        self._files.create(name, ALIGN_BYTES)
        try:
            self._files.write(name, 0, [memoryview(bytes(ALIGN_BYTES))])
            self._files.sync(name)
        finally:
            self._files.remove(name)

    def erase_freed(self) -> None:
        """Make all earlier deletions durable."""
        with suppress(TierLost):  # the folder is not mounted
            self._files.sync_file_system()

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        self._check_open()
        found: list[Found] = []
        damaged: list[Damage] = []
        unread: list[Damage] = []
        refused: list[Damage] = []
        foreign: list[str] = []
        for name in self._files.names():
            report_progress()
            parsed = parse_file_name(name)
            if parsed is None:
                is_own = name in (MARK_NAME, FINDER_NAME) or name.startswith(PROBE_PREFIX)
                foreign += [] if is_own or self._is_internal_name(name) else [name]
                continue
            copy, published = parsed
            if not published:
                continue  # still being written, so unreadable and not reported
            try:
                found.append(self.find(copy, verify_bytes=verify_bytes))
            except TierLost:
                continue  # released after the names were listed
            except TierRefused as error:
                refused.append(Damage(copy, str(error)))
            except TierCorrupt as error:
                damaged.append(Damage(copy, str(error)))
            except TierError as error:
                unread.append(Damage(copy, str(error)))
        found.sort(key=lambda each: each.copy)
        return ScanReport(
            tuple(found), tuple(damaged), tuple(unread), tuple(refused), tuple(foreign)
        )

    def find(self, copy: CopyId, *, verify_bytes: bool = True) -> Found:
        self._check_open()
        header = self._read_header(copy)
        if verify_bytes:
            self._verify_file(
                copy,
                published_file_name(copy),
                header.layout,
                header.spec,
                header.checksums,
                header.manifest,
            )
        return Found(copy, header.spec, header.manifest, header.checksums)

    def copies(self, sought: Sequence[CopyId] = ()) -> tuple[CopyId, ...]:
        self._check_open()
        parsed = [parse_file_name(name) for name in self._files.names()]
        listed = {each.copy for each in parsed if each is not None}
        return tuple(
            sorted(
                listed.union(
                    [copy for copy in sought if copy not in listed and self._is_published(copy)]
                )
            )
        )

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._files.close()

    def _is_published(self, copy: CopyId) -> bool:
        try:
            self._files.size(published_file_name(copy))
        except TierLost:
            return False
        return True

    def _check_open(self) -> None:
        if self._closed:
            raise TierRefused(f"this {type(self).__name__} is closed")

    def _is_internal_name(self, name: str) -> bool:
        """Return whether `name` is a bookkeeping file of the tier, such as its lock."""
        return False

    def _get_or_create_pending(self, copy: CopyId, spec: Spec) -> PendingFile:
        pending = self._pending_files.get(copy)
        if pending is not None:
            if not describes_same_bytes(pending.spec, spec):
                raise TierRefused(f"{copy} is being written with a different spec")
            return pending
        if self._files.exists(published_file_name(copy)):
            raise TierRefused(f"{copy} is published and cannot be modified")
        layout = self._compute_layout(copy, spec)
        self._reserve_space(copy, layout.file_bytes)
        try:
            self._files.create(partial_file_name(copy), layout.file_bytes)
        except TierError:
            self._on_file_removed(copy)
            raise
        with self._lock:
            pending = self._pending_files[copy] = PendingFile(
                spec, layout, [None] * len(spec.sizes)
            )
        return pending

    def _publish_file(self, copy: CopyId, pending: PendingFile, header: BlockFileHeader) -> None:
        part = partial_file_name(copy)
        final = published_file_name(copy)
        renamed = False
        try:
            encoded = encode_header(
                copy,
                header.spec,
                header.checksums,
                header.manifest,
                header.layout,
                self._files.owner,
            )
            self._files.write(part, 0, [memoryview(encoded)])
            self._files.sync(part)
            self._files.rename(part, final)
            renamed = True
            self._files.sync_directory()
        except TierError as error:
            pending.failure = str(error)
            if renamed:
                # Remove the file: its name may not be durable, and it has not been reported as
                # published. If the removal fails, the remaining file is still intact.
                with suppress(TierError):
                    self._files.remove(final)
            raise
        with self._lock:
            del self._pending_files[copy]
        self._on_published(header)

    def _read_header(self, copy: CopyId) -> BlockFileHeader:
        name = published_file_name(copy)
        start, length = self._files.start(name, ALIGN_BYTES)  # most headers fit in this first read
        if length < PREAMBLE_BYTES:
            raise TierCorrupt(f"{name} has {length} bytes, too few for a header")
        header_length = parse_header_length(name, start[:PREAMBLE_BYTES])
        if length < header_length:
            raise TierCorrupt(f"{name} has {length} bytes: its header is truncated")
        if len(start) < header_length:
            start += self._files.read(name, len(start), header_length - len(start))
        header = decode_header(name, start, length)
        if header.copy != copy:
            raise TierCorrupt(f"{name} contains a different copy, {header.copy}")
        return header

    def _get_matching_header(self, copy: CopyId, spec: Spec) -> BlockFileHeader:
        header = self._get_run_header(copy) if spec.members else self._get_header(copy)
        if not describes_same_bytes(header.spec, spec):
            raise TierRefused(f"{copy} is stored with a different spec")
        return header

    def _read_blocks(
        self, name: str, layout: FileLayout, sizes: Sequence[int], blocks: Sequence[int]
    ) -> Iterator[memoryview]:
        """Yield read-only views of `blocks`, in order.

        Adjacent blocks share one read and one buffer, which belongs to the caller.
        """
        with self._files.opened(name) as read:
            for run in split_into_adjacent_blocks(sizes, blocks, self.run_bytes):
                view = memoryview(
                    read(layout.offsets[run[0]], sum([sizes[block] for block in run]))
                )
                start = 0
                for block in run:
                    yield view[start : start + sizes[block]]
                    start += sizes[block]

    def _verify_file(
        self,
        copy: CopyId,
        name: str,
        layout: FileLayout,
        spec: Spec,
        expected: Sequence[int | None],
        manifest: bytes,
    ) -> tuple[int, ...]:
        """Read all blocks, verify them against `manifest`, and return their checksums.

        Raises TierCorrupt.
        """
        checksum_of = get_checksum_function(spec.checksum)
        blocks = range(len(spec.sizes))
        actual = tuple(
            [checksum_of(view) for view in self._read_blocks(name, layout, spec.sizes, blocks)]
        )
        if manifest_hash(spec.checksum, spec.sizes, actual) != manifest:
            mismatched = find_mismatched_blocks(blocks, expected, actual)
            raise TierCorrupt(
                f"{copy} does not match its manifest"
                + (f": {format_blocks(mismatched)}" if mismatched else "")
            )
        return actual
