"""Run files: files that each contain all block files of one batch of SSD writes.

This makes the writes sequential and needs only one sync. Each block file starts at a multiple of
4096 bytes. Publishing a block file creates a hard link to the run file, named
`COPY@OFFSET+LENGTH.blocks`. Removing it deletes the link and punches a hole. The folder listing is
therefore the index, and no compaction is needed. The SSD tier still sees each block file as a
separate file.

A tool that does not keep hard links, such as `cp -r`, turns each link into a whole run file.
Opening the folder therefore erases the bytes that no link to their file names.
"""

from __future__ import annotations

import errno
import os
import re
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, cast

from attrs import define, field

from pinfold.backends.tier import TierError, TierIo
from pinfold.backends.tiers.blockfile import ALIGN_BYTES
from pinfold.backends.tiers.direct import DirectFiles, align_up
from pinfold.backends.tiers.files import translate_os_errors
from pinfold.backends.tiers.saved_index import INDEX_NAME
from pinfold.core.split_tables import SplitTable
from pinfold.system.file_calls import call_fallocate as _fallocate

_LINK: Final = re.compile(r"(c[\d.]+)@(\d+)\+(\d+)(\.blocks\d*)")
_OPEN_RUN: Final = re.compile(r"run-[0-9a-f]{16}\.part")
_PUNCH_HOLE_KEEP_SIZE: Final = 3
_PIECE_BYTES: Final = 8 << 20


@define(frozen=True)
class Extent:
    """The location of a block file within the combined file of its batch (a run file)."""

    file: str
    offset: int
    length: int


class HardLinkName(NamedTuple):
    block_file: str
    extent: Extent


def parse_hard_link_name(name: str) -> HardLinkName | None:
    """Parse a link name into the block file's name and extent, or return None for another name."""
    match = _LINK.fullmatch(name)
    if match is None:
        return None
    stem, offset, length, suffix = match.groups()
    return HardLinkName(stem + suffix, Extent(name, int(offset), int(length)))


@define
class _OpenRun:
    """The state of a batch's combined file (run file) while some block files in it are unpublished.

    `has_failed` records a failed sync, because a later sync could succeed although the data is not
    on disk.
    """

    users: int = 1
    end: int = 0
    has_failed: bool = False
    lock: threading.Lock = field(factory=threading.Lock)


class _Batch(threading.local):
    renames: dict[str, str] | None = None
    file = ""


class PackedFiles(DirectFiles):
    """A `Files` implementation that packs the block files of each batch into one file on disk.

    On a file system without hard links or hole punching, each block file remains a separate file.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._extents = cast(dict[str, Extent], SplitTable({}))
        self._runs: dict[str, _OpenRun] = {}
        self._batch = _Batch()
        self._is_supported: bool | None = None

    @contextmanager
    def batch_writes(self, renames: dict[str, str]) -> Iterator[None]:
        """Pack the files that this thread creates in the `with` block into one file on disk.

        Publishing is deferred to the end of the block, and `renames` collects the files to publish.
        If that final step raises, the caller must remove those files.
        """
        batch = self._batch
        batch.renames = renames
        try:
            yield
            batch.renames = None
            for name in {self._get_backing_file(old): old for old in renames}.values():
                self.sync(name)
            for old, new in renames.items():
                self.rename(old, new)
            if renames:
                self.sync_directory()
        finally:
            file = batch.file
            batch.file = ""
            batch.renames = None
            if file:
                self._release_batch_file(file)

    def lock(self, name: str) -> None:
        super().lock(name)
        for entry in super().names():
            if link := parse_hard_link_name(entry):
                self._extents[link.block_file] = link.extent
            elif _OPEN_RUN.fullmatch(entry) and entry != INDEX_NAME:  # the tier reads it first
                with suppress(TierError):
                    super().remove(entry)
        links = defaultdict[int, list[Extent]](list)
        for extent in self._extents.values():
            with suppress(OSError):
                links[os.stat(self._path_of(extent.file)).st_ino].append(extent)
        for extents in links.values():
            # One unusable file must not keep the others from being recovered.
            with suppress(OSError, TierError):
                self._erase_unnamed_bytes(extents)

    def _erase_unnamed_bytes(self, extents: list[Extent]) -> None:
        """Deallocate all of a run file except `extents`, which are those of the links to it."""
        path = self._path_of(extents[0].file)
        status = os.stat(path)
        gaps = _find_gaps(extents, status.st_size)
        # An unknown link may name the other bytes.
        if not gaps or status.st_nlink != len(extents):
            return
        with open(path, "r+b", buffering=0) as file:
            fd = file.fileno()
            if all(_punch_hole(fd, gap) for gap in gaps if _has_data(fd, gap)):
                return
        # A file system that cannot punch holes may not report them either, so compare the space.
        # The smallest block file takes two pages.
        named_bytes = sum([align_up(extent.length) for extent in extents])
        if status.st_blocks * 512 >= named_bytes + 2 * ALIGN_BYTES:
            for extent in extents:
                self._replace_link_with_sparse_file(extent)

    def _replace_link_with_sparse_file(self, extent: Extent) -> None:
        temporary = _make_batch_file_name()
        end = extent.offset + extent.length
        super().create(temporary, 0)
        try:
            for offset in range(extent.offset, end, _PIECE_BYTES):
                data = self.read(extent.file, offset, min(_PIECE_BYTES, end - offset))
                super().write(temporary, offset, [memoryview(data)])
            super().sync(temporary)
            super().rename(temporary, extent.file)
        finally:
            super().remove(temporary)

    def names(self) -> list[str]:
        published = {
            link[0] if (link := parse_hard_link_name(name)) else name
            for name in super().names()
            if not _OPEN_RUN.fullmatch(name)
        }
        return sorted(
            published.union(
                [name for name, extent in self._extents.copy().items() if extent.file in self._runs]
            )
        )

    def size(self, name: str) -> int:
        extent = self._extents.get(name)
        return (
            super().size(name)
            if extent is None
            else max(0, min(extent.length, super().size(extent.file) - extent.offset))
        )

    def find_change_time_ns(self, name: str) -> int:
        return super().find_change_time_ns(self._get_backing_file(name))

    def exists(self, name: str) -> bool:
        return super().exists(self._get_backing_file(name))

    @contextmanager
    def opened(self, name: str) -> Iterator[Callable[[int, int], bytes | memoryview]]:
        extent = self._extents.get(name) or Extent(name, 0, 0)
        with super().opened(extent.file) as read:
            yield lambda offset, length: read(extent.offset + offset, length)

    def read_into(self, name: str, offset: int, buffers: Sequence[memoryview]) -> None:
        extent = self._extents.get(name) or Extent(name, 0, 0)
        super().read_into(extent.file, extent.offset + offset, buffers)

    def create(self, name: str, size: int) -> None:
        batch = self._batch
        if batch.renames is not None and not batch.file and self._is_supported is not False:
            batch.file = self._create_batch_file()
        if not (batch.file and self._is_supported):
            super().create(name, size)
            return
        run = self._runs[batch.file]
        with translate_os_errors(f"creating {name}"):
            try:
                self._preallocate(self._open_files[batch.file], size, run.end)
            except OSError:
                os.ftruncate(self._open_files[batch.file], run.end)
                raise
        self._extents[name] = Extent(batch.file, run.end, size)
        run.end += align_up(size)
        run.users += 1

    def write(self, name: str, offset: int, buffers: Sequence[memoryview]) -> None:
        extent = self._extents.get(name) or Extent(name, 0, 0)
        super().write(extent.file, extent.offset + offset, buffers)

    def sync(self, name: str) -> None:
        if self._batch.renames is not None:
            return
        run = self._runs.get(self._get_backing_file(name)) or _OpenRun()
        with run.lock:
            if run.has_failed:
                raise TierIo(f"syncing {name}: an earlier sync of its run file failed")
            run.has_failed = True
            super().sync(self._get_backing_file(name))
            run.has_failed = False

    def rename(self, old: str, new: str) -> None:
        extent = self._extents.get(old)
        if self._batch.renames is not None:
            self._batch.renames[old] = new
        elif extent is None:
            super().rename(old, new)
        else:
            stem, _, suffix = new.rpartition(".")
            link = f"{stem}@{extent.offset}+{extent.length}.{suffix}"
            with self._translate_lookup_errors(f"publishing {new}", definite=False):
                os.link(self._path_of(extent.file), self._path_of(link))
            self._extents[new] = Extent(link, extent.offset, extent.length)
            del self._extents[old]
            self._release_batch_file(extent.file)

    def sync_directory(self) -> None:
        if self._batch.renames is None:
            super().sync_directory()

    def remove(self, name: str) -> bool:
        extent = self._extents.get(name)
        if extent is None:
            return super().remove(name)
        if extent.file in self._runs:
            _punch_hole(self._open_files[extent.file], extent)
            self._release_batch_file(extent.file)
        else:
            with translate_os_errors(f"deleting {name}"):
                try:
                    with open(self._path_of(extent.file), "r+b", buffering=0) as file:
                        # Remove the link first, so that a crash never leaves a name without its
                        # data.
                        super().remove(extent.file)
                        if not _punch_hole(file.fileno(), extent):
                            _overwrite_if_linked(file.fileno(), extent)
                except FileNotFoundError:
                    self.vouch()
        del self._extents[name]
        return True

    def _get_backing_file(self, name: str) -> str:
        extent = self._extents.get(name)
        return name if extent is None else extent.file

    def _create_batch_file(self) -> str:
        file = _make_batch_file_name()
        super().create(file, 0)
        self._runs[file] = _OpenRun()
        if self._is_supported is None:
            try:
                os.link(self._path_of(file), probe := self._path_of(_make_batch_file_name()))
                os.unlink(probe)
                self._is_supported = _punch_hole(
                    self._open_files[file], Extent(file, 0, ALIGN_BYTES)
                )
            except OSError:
                self._is_supported = False
        return file

    def _release_batch_file(self, file: str) -> None:
        run = self._runs[file]
        with run.lock:
            run.users -= 1
            if not run.users:
                del self._runs[file]
                # Errors are harmless, because the next startup removes this temporary file.
                with suppress(TierError):
                    super().remove(file)


def _make_batch_file_name() -> str:
    return f"run-{os.urandom(8).hex()}.part"


def _find_gaps(extents: list[Extent], file_bytes: int) -> list[Extent]:
    """Return the ranges of a run file that lie outside `extents`."""
    gaps = []
    position = 0
    file = extents[0].file
    ranges = sorted([(each.offset, each.offset + align_up(each.length)) for each in extents])
    for start, end in (*ranges, (file_bytes, file_bytes)):
        if position < start:
            gaps.append(Extent(file, position, start - position))
        position = max(position, end)
    return gaps


def _has_data(fd: int, extent: Extent) -> bool:
    try:
        return os.lseek(fd, extent.offset, os.SEEK_DATA) < extent.offset + extent.length
    except OSError as error:
        return error.errno != errno.ENXIO


def _overwrite_if_linked(fd: int, extent: Extent) -> None:
    """Zero an extent if other links keep its file alive, so that a purge leaves no bytes."""
    position = extent.offset
    end = extent.offset + extent.length
    while position < end and os.fstat(fd).st_nlink:
        position += os.pwrite(fd, bytes(min(_PIECE_BYTES, end - position)), position)


def _punch_hole(fd: int, extent: Extent) -> bool:
    """Deallocate an extent of a file, and return whether that succeeded.

    After a failure, the space is freed when the last link to the file is deleted.
    """
    return not _fallocate(fd, _PUNCH_HOLE_KEEP_SIZE, extent.offset, align_up(extent.length))
