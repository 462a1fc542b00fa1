"""The base of file system tiers, which store one file per copy.

A file is written under a temporary name and published atomically: read every block back, write the
header, fsync the file, rename it, and fsync the folder. Each step depends on the previous one, so a
published name always refers to complete, verified and durable data.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from threading import Lock
from typing import Final

from attrs import define

from pinfold.backends.checksums import checksum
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
    differing,
    name_blocks,
    runs,
    same_bytes,
)
from pinfold.backends.tiers.blockfile import (
    ALIGN_BYTES,
    PREAMBLE_BYTES,
    VERSION,
    Geometry,
    Header,
    decode,
    encode,
    geometry,
    header_bytes,
)
from pinfold.backends.tiers.files import MARK_NAME, Files
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, manifest_hash
from pinfold.core.requests import Payload

RUN_BYTES_MAX: Final = 8 << 20
"""The maximum size of one read of adjacent blocks, which bounds the memory use of verification."""

_NAME: Final = re.compile(r"c(\d{1,19})\.(\d{1,19})\.(\d{1,19})\.(blocks\d*|part)")


def published_name(copy: CopyId) -> str:
    """Return the file name of a published copy: `c<shard>.<revision>.<ordinal>.blocks`.

    From format version 3 on, the version is appended. Files of another version then count as
    foreign and are kept, whereas the directory would free them as unknown copies.
    """
    return f"{copy}.blocks{VERSION if VERSION > 2 else ''}"


def partial_name(copy: CopyId) -> str:
    """Return the file name of an unpublished copy: `c<shard>.<revision>.<ordinal>.part`."""
    return f"{copy}.part"


def parse_name(name: str) -> tuple[CopyId, bool] | None:
    """Parse a file name into `(copy ID, is published)`, or return None for a foreign name."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    copy = CopyId(int(match[1]), int(match[2]), int(match[3]))
    published = match[4] != "part"
    exact = published_name(copy) if published else partial_name(copy)
    # A name with leading zeros or another format version is foreign.
    return (copy, published) if exact == name else None


@define(eq=False)
class Writing:
    """The write progress of an unpublished copy.

    Only this object records which blocks were written, so no other process can resume the write.
    """

    spec: Spec
    geometry: Geometry
    checksums: list[int | None]
    broken: str = ""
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
        self._writing: dict[CopyId, Writing] = {}
        self._closed = False

    # The following methods are hooks for subclasses.

    def _admit(self, copy: CopyId, file_bytes: int) -> None:
        """Reserve space for a new file, or raise TierFull."""

    def _forget(self, copy: CopyId) -> None:
        """Update the accounting after the file of `copy` was deleted or could not be created."""

    def _published(self, header: Header) -> None:
        """Handle a copy that this process has just published."""

    def _header(self, copy: CopyId) -> Header:
        """Return the header of a published copy. Raises TierLost, TierCorrupt or TierRefused."""
        return self._read_header(copy)

    def _geometry(self, copy: CopyId, spec: Spec) -> Geometry:
        return geometry(copy, spec)

    def _write_run(
        self, name: str, writing: Writing, run: list[int], views: list[memoryview]
    ) -> None:
        self._files.write(name, writing.geometry.offsets[run[0]], views)

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        self._open()
        if not marked and not self._files.marked() and (used or not self.copies()):
            self._files.put_mark(mark)
        self._files.owner = mark
        self._files.vouch()

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        self._open()
        views = check_write(instance, spec, blocks, checksums, data)
        # Reject an unknown checksum algorithm now, instead of after all blocks have arrived.
        checksum(spec.checksum)
        writing = self._writing_for(instance.copy, spec)
        name = partial_name(instance.copy)
        at = 0
        for run in runs(spec.sizes, blocks, RUN_BYTES_MAX):
            self._write_run(name, writing, run, views[at : at + len(run)])
            at += len(run)
        for block, announced in zip(blocks, checksums, strict=True):
            writing.checksums[block] = announced

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        self._open()
        copy = instance.copy
        writing = self._writing.get(copy)
        if writing is None:
            header = self._matching(copy, spec)
            self._compare(
                copy, published_name(copy), header.geometry, spec, header.checksums, manifest
            )
            return manifest
        if not same_bytes(writing.spec, spec):
            raise TierRefused(f"{copy} is being written with a different spec")
        if writing.broken:
            raise TierIo(f"{copy} can no longer be published: {writing.broken}")
        missing = [block for block, announced in enumerate(writing.checksums) if announced is None]
        if missing:
            raise TierLost(f"{copy} is incomplete: missing {name_blocks(missing)}")
        actual = self._compare(
            copy, partial_name(copy), writing.geometry, spec, writing.checksums, manifest
        )
        self._publish(copy, writing, Header(copy, writing.spec, actual, manifest, writing.geometry))
        return manifest

    def load(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        self._open()
        if instance.copy in self._writing:
            raise TierLost(f"{instance.copy} is not published yet")
        header = self._matching(instance.copy, spec)
        check_blocks(instance, spec, blocks)
        function = checksum(spec.checksum)
        data = tuple(
            self._read_blocks(published_name(instance.copy), header.geometry, spec.sizes, blocks)
        )
        actual = tuple([function(view) for view in data])
        wrong = differing(blocks, [header.checksums[block] for block in blocks], actual)
        if wrong:
            raise TierCorrupt(
                f"{name_blocks(wrong)} of {instance.copy} changed since it was published"
            )
        return actual, data

    def release(self, instance: Instance) -> None:
        # The deletion is not synced. A copy that reappears after a power loss is intact, and the
        # directory frees it again once a scan reports it.
        self._open()
        with self._lock:
            self._writing.pop(instance.copy, None)
        self._files.remove(partial_name(instance.copy))
        self._files.remove(published_name(instance.copy))
        self._forget(instance.copy)

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        self._open()
        found: list[Found] = []
        damaged: list[Damage] = []
        unread: list[Damage] = []
        refused: list[Damage] = []
        foreign: list[str] = []
        for name in self._files.names():
            parsed = parse_name(name)
            if parsed is None:
                foreign += [] if name == MARK_NAME or self._own_name(name) else [name]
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
        self._open()
        header = self._read_header(copy)
        if verify_bytes:
            self._compare(
                copy,
                published_name(copy),
                header.geometry,
                header.spec,
                header.checksums,
                header.manifest,
            )
        return Found(copy, header.spec, header.manifest, header.checksums)

    def copies(self, sought: Sequence[CopyId] = ()) -> tuple[CopyId, ...]:
        self._open()
        parsed = [parse_name(name) for name in self._files.names()]
        listed = {each[0] for each in parsed if each is not None}
        return tuple(
            sorted(
                listed.union(
                    [copy for copy in sought if copy not in listed and self._is_there(copy)]
                )
            )
        )

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._files.close()

    def _is_there(self, copy: CopyId) -> bool:
        try:
            self._files.size(published_name(copy))
        except TierLost:
            return False
        return True

    def _open(self) -> None:
        if self._closed:
            raise TierRefused(f"this {type(self).__name__} is closed")

    def _own_name(self, name: str) -> bool:
        """Return whether `name` is a bookkeeping file of the tier, such as its lock."""
        return False

    def _writing_for(self, copy: CopyId, spec: Spec) -> Writing:
        writing = self._writing.get(copy)
        if writing is not None:
            if not same_bytes(writing.spec, spec):
                raise TierRefused(f"{copy} is being written with a different spec")
            return writing
        if self._files.exists(published_name(copy)):
            raise TierRefused(f"{copy} is published and cannot be modified")
        where = self._geometry(copy, spec)
        self._admit(copy, where.file_bytes)
        try:
            self._files.create(partial_name(copy), where.file_bytes)
        except TierError:
            self._forget(copy)
            raise
        with self._lock:
            writing = self._writing[copy] = Writing(spec, where, [None] * len(spec.sizes))
        return writing

    def _publish(self, copy: CopyId, writing: Writing, header: Header) -> None:
        part, final = partial_name(copy), published_name(copy)
        renamed = False
        try:
            encoded = encode(copy, header.spec, header.checksums, header.manifest, header.geometry)
            self._files.write(part, 0, [memoryview(encoded)])
            self._files.sync(part)
            self._files.rename(part, final)
            renamed = True
            self._files.sync_directory()
        except TierError as error:
            writing.broken = str(error)
            if renamed:
                # Remove the file: its name may not be durable, and it has not been reported as
                # published. If the removal fails, the remaining file is still intact.
                with suppress(TierError):
                    self._files.remove(final)
            raise
        with self._lock:
            del self._writing[copy]
        self._published(header)

    def _read_header(self, copy: CopyId) -> Header:
        name = published_name(copy)
        start, length = self._files.start(name, ALIGN_BYTES)  # most headers fit in this first read
        if length < PREAMBLE_BYTES:
            raise TierCorrupt(f"{name} has {length} bytes, too few for a header")
        wanted = header_bytes(name, start[:PREAMBLE_BYTES])
        if length < wanted:
            raise TierCorrupt(f"{name} has {length} bytes: its header is truncated")
        header = decode(
            name, start if len(start) == wanted else self._files.read(name, 0, wanted), length
        )
        if header.copy != copy:
            raise TierCorrupt(f"{name} contains a different copy, {header.copy}")
        return header

    def _matching(self, copy: CopyId, spec: Spec) -> Header:
        header = self._header(copy)
        if not same_bytes(header.spec, spec):
            raise TierRefused(f"{copy} is stored with a different spec")
        return header

    def _read_blocks(
        self, name: str, where: Geometry, sizes: Sequence[int], blocks: Sequence[int]
    ) -> Iterator[memoryview]:
        """Yield read-only views of `blocks`, in order.

        Adjacent blocks share one read and one buffer, which belongs to the caller.
        """
        with self._files.opened(name) as read:
            for run in runs(sizes, blocks, self.run_bytes):
                view = memoryview(read(where.offsets[run[0]], sum([sizes[block] for block in run])))
                start = 0
                for block in run:
                    yield view[start : start + sizes[block]]
                    start += sizes[block]

    def _compare(
        self,
        copy: CopyId,
        name: str,
        where: Geometry,
        spec: Spec,
        expected: Sequence[int | None],
        manifest: bytes,
    ) -> tuple[int, ...]:
        """Read all blocks, verify them against `manifest`, and return their checksums.

        Raises TierCorrupt.
        """
        function = checksum(spec.checksum)
        blocks = range(len(spec.sizes))
        actual = tuple(
            [function(view) for view in self._read_blocks(name, where, spec.sizes, blocks)]
        )
        if manifest_hash(spec.checksum, spec.sizes, actual) != manifest:
            wrong = differing(blocks, expected, actual)
            raise TierCorrupt(
                f"{copy} does not match its manifest" + (f": {name_blocks(wrong)}" if wrong else "")
            )
        return actual
