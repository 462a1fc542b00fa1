"""The base of shared stores in folders and buckets: paged listings, scrubbing and compression."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from copy import copy as shallow_copy
from importlib import import_module
from itertools import islice
from threading import Lock
from typing import Final, NamedTuple

from attrs import define, evolve, field

from pinfold.backends.tier import (
    ByteTier,
    Found,
    TierCorrupt,
    TierError,
    TierIo,
    TierLost,
    TierRefused,
)
from pinfold.backends.tiers import fence
from pinfold.backends.tiers.blockfile import BlockFileHeader, FileLayout, compute_file_layout
from pinfold.backends.tiers.files import MARK_NAME, Files, disable_readahead
from pinfold.backends.tiers.filetier import FileTier, PendingFile, parse_file_name
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, NodeName, Tier
from pinfold.core.reports import Leftover
from pinfold.system.callbacks import do_nothing
from pinfold.system.clock import monotonic, wall_time

NAMES_PER_PAGE: Final = 2_000
SCRUB_S: Final = 2.0
"""How long background verification of objects may delay each page of a store listing.

No further object is read after this time.
"""
RENEWAL_S: Final = 3_600.0
"""The interval at which the mark and the fence are renewed. Expiry rules count in days."""
WITNESSES_MAX: Final = 8
"""How many objects are asked for their owner when the mark is missing."""
RUN_HEADERS_MAX: Final = 256


@define
class _CachedHeader:
    """Concurrent loads of one run wait for `lock`, so that they read its header once."""

    lock: Lock = field(factory=Lock)
    header: BlockFileHeader | None = None


class Sweep(NamedTuple):
    """The data in a shared store that no listing of its objects shows."""

    uploads: tuple[CopyId, ...] = ()
    """The copies with an incomplete upload, which may still be running."""
    leftovers: tuple[Leftover, ...] = ()


class Misconfigured(TierIo):
    """A failure that waiting will not fix, such as rejected credentials."""


def try_read_metadata(store: ByteTier, copy: CopyId) -> Found | None:
    """Return the metadata of an object, or None if it is missing, corrupt or in another format."""
    with suppress(TierLost, TierCorrupt, TierRefused):
        return store.find(copy, verify_bytes=False)
    return None


class SharedStore(FileTier):
    """A file tier that several nodes share.

    `compress` applies to new objects. Both formats are always readable.
    """

    def __init__(self, files: Files, *, compress: bool = False) -> None:
        super().__init__(files)
        if compress:
            import_module(".compression", __package__)  # fail at startup if zstd is missing
        self._compress = compress
        self.scrub_ms = 0
        self.on_corrupt: Callable[[str], object] = do_nothing
        self._cursor: tuple[int, list[str], Generator[str, None, None]] | None = None
        # The start times of the previous and the current listing.
        self._listing_starts_ms = (int(wall_time() * 1_000),) * 2
        self._scrub_queue: dict[CopyId, None] = {}
        self._renew_at = 0.0
        self._run_headers: dict[CopyId, _CachedHeader] = {}

    def check(self, timeout_s: float = 0, *, write: bool = False) -> str:
        """Test access to the store, and return the content of its mark.

        Raises Misconfigured, or TierIo if the store is unreachable.
        """
        return self._files.marked()

    def maintain_mark(self) -> None:
        """Keep the mark and the fence from expiring, and restore a mark that was deleted."""
        self._check_open()
        files = self._files
        if files.owner and not files.marked():
            with suppress(TierLost):
                identity = files.identify()
                if self._is_provably_same_store(identity) and files.identify() == identity:
                    files.put_mark(files.owner)
        if files.owner and monotonic() >= self._renew_at:
            files.vouch()
            with suppress(TierError):  # a store that refuses writes must still be listed
                files.renew(MARK_NAME)
                self._renew_fence()
                self._renew_at = monotonic() + RENEWAL_S

    def _renew_fence(self) -> None:
        self._files.renew(f"{fence.FENCE_PREFIX}0")

    def _is_provably_same_store(self, identity: tuple[object, ...]) -> bool:
        """Return whether a store without a mark is the one that had it.

        Its objects name their owner. Without such objects, this process must have seen the mark in
        the same place.
        """
        unchecked = FileTier(shallow_copy(self._files))
        unchecked._files.owner = ""
        names = islice(unchecked._files.walk(), NAMES_PER_PAGE)
        copies = sorted(
            [each.copy for each in map(parse_file_name, names) if each and each.is_published]
        )
        owners = set()
        for copy in copies[-WITNESSES_MAX:]:
            with suppress(TierLost, TierCorrupt, TierRefused):
                owners.add(unchecked._read_header(copy).owner)
        owners.discard("")
        return (
            owners == {self._files.owner} if owners else identity == self._files.verified_identity
        )

    def page(self, number: int, sought: Sequence[CopyId]) -> tuple[int, bool, tuple[CopyId, ...]]:
        """Return one page of the listing: its number, whether more follow, and the copy IDs.

        A new listing starts if `number` is 1, or is neither the current nor the next page.
        """
        self._check_open()
        # Clear the cursor first, so that a failure ends the listing.
        cursor, self._cursor = self._cursor, None
        if cursor is None or number == 1 or number - cursor[0] not in (0, 1):
            number = 1
            cursor = (0, [], self._files.walk())
            self._listing_starts_ms = self._listing_starts_ms[1], int(wall_time() * 1_000)
        current, names, remaining_names = cursor
        if number != current:
            names = list(islice(remaining_names, NAMES_PER_PAGE))
        try:
            self._files.vouch()
            parsed = [each for each in map(parse_file_name, names) if each is not None]
            self._schedule_scrubs([copy for copy, published in parsed if published])
            listed = {copy for copy, _ in parsed}
            listed.update(
                [copy for copy in sought if copy not in listed and self._is_published(copy)]
            )
        except TierError:
            remaining_names.close()
            raise
        self._cursor = number, names, remaining_names
        return number, len(names) == NAMES_PER_PAGE, tuple(sorted(listed))

    def sweep(self, name: NodeName, *, has_writers: bool = True) -> Sweep:
        """Abort the uploads of released copies, or without `has_writers` all, and report the rest.

        `name` is the store's name. A folder has nothing to sweep: it lists its incomplete files.
        """
        return Sweep()

    def iter_adoptable_object_metadata(self, copies: Sequence[CopyId]) -> Iterator[Found | None]:
        """Yield the metadata of each object that can be adopted, and None for the others.

        An object can be adopted if it is intact and no earlier term can still delete it.
        """
        return (try_read_metadata(self, copy) for copy in copies)

    def _schedule_scrubs(self, copies: list[CopyId]) -> None:
        """Queue the objects among `copies` that are due for scrubbing.

        An object's ID determines its time within the scrub interval, so the load is even and a
        restart needs no saved position.
        """
        since, until = self._listing_starts_ms
        if self.scrub_ms and len(self._scrub_queue) < NAMES_PER_PAGE:
            for copy in copies:
                phase = zlib.crc32(str(copy).encode()) * self.scrub_ms >> 32
                if (phase - since) % self.scrub_ms < until - since:
                    self._scrub_queue[copy] = None

    def scrub(self) -> None:
        """Verify the objects that are due, and delete those that two reads find corrupt.

        The next listing reports their loss.
        """
        deadline = monotonic() + SCRUB_S
        while self._scrub_queue and monotonic() < deadline:
            del self._scrub_queue[copy := next(iter(self._scrub_queue))]
            with suppress(TierError):
                if self._find_corruption(copy) and (damage := self._find_corruption(copy)):
                    self.release(Instance(copy, Tier.REMOTE_SSD))
                    self.on_corrupt(damage)

    def _find_corruption(self, copy: CopyId) -> str:
        """Verify an object and return the corruption error, or "" if it is intact."""
        try:
            self.find(copy)
        except TierCorrupt as error:
            return str(error)
        return ""

    def close(self) -> None:
        self._cursor = None
        super().close()

    def _is_internal_name(self, name: str) -> bool:
        return name.startswith(fence.FENCE_PREFIX)

    def _get_run_header(self, copy: CopyId) -> BlockFileHeader:
        # Objects are immutable, and reading the blocks shows whether one was deleted.
        with self._lock:
            cached = self._run_headers.pop(copy, None) or _CachedHeader()
            self._run_headers[copy] = cached
            if len(self._run_headers) > RUN_HEADERS_MAX:
                del self._run_headers[next(iter(self._run_headers))]
        with cached.lock, disable_readahead():
            cached.header = cached.header or self._read_header(copy)
            return cached.header

    def _compute_layout(self, copy: CopyId, spec: Spec) -> FileLayout:
        return compute_file_layout(copy, spec, compressed=self._compress)

    def _write_adjacent_blocks(
        self, name: str, pending: PendingFile, run: list[int], views: list[memoryview]
    ) -> None:
        layout = pending.layout
        if not layout.lengths:
            super()._write_adjacent_blocks(name, pending, run, views)
            return
        from pinfold.backends.tiers.compression import compress_blocks

        offsets = list(layout.offsets)
        lengths = list(layout.lengths)
        end = layout.file_bytes
        self._files.write(name, end, views := compress_blocks(views))
        for block, view in zip(run, views, strict=True):
            offsets[block] = end
            lengths[block] = len(view)
            end += len(view)
        pending.layout = evolve(
            layout, offsets=tuple(offsets), lengths=tuple(lengths), file_bytes=end
        )

    def _read_blocks(
        self, name: str, layout: FileLayout, sizes: Sequence[int], blocks: Sequence[int]
    ) -> Iterator[memoryview]:
        if not layout.lengths:
            yield from super()._read_blocks(name, layout, sizes, blocks)
            return
        from pinfold.backends.tiers.compression import decompress_block

        ends = [layout.offsets[block] + layout.lengths[block] for block in blocks]
        starts = [
            index
            for index, block in enumerate(blocks)
            if not index or layout.offsets[block] != ends[index - 1]
        ]
        # Blocks are stored in arrival order, so use one read for each sequence of blocks that are
        # adjacent in the file.
        for start, stop in zip(starts, [*starts[1:], None], strict=False):
            run = blocks[start:stop]
            for block, view in zip(
                run, super()._read_blocks(name, layout, layout.lengths, run), strict=True
            ):
                yield (
                    view
                    if len(view) == sizes[block]
                    else decompress_block(name, view, sizes[block])
                )
