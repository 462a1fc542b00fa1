"""The base of shared stores in folders and buckets: paged listings, scrubbing and compression."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from importlib import import_module
from itertools import islice
from time import monotonic, time
from typing import Final

from attrs import evolve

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
from pinfold.backends.tiers.blockfile import Geometry, geometry
from pinfold.backends.tiers.files import Files
from pinfold.backends.tiers.filetier import FileTier, Writing, parse_name
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Tier

PAGE_NAMES: Final = 2_000
SCRUB_S: Final = 2.0
"""The time limit for starting scrub reads before each page of a listing."""


class Misconfigured(TierIo):
    """A failure that waiting will not fix, such as rejected credentials."""


def header_of(store: ByteTier, copy: CopyId) -> Found | None:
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
            import_module(".compression", __package__)  # fail at startup if zstandard is missing
        self._compress = compress
        self.scrub_ms = 0
        self.on_corrupt: Callable[[str], object] = str
        self._cursor: tuple[int, list[str], Iterator[str]] | None = None
        # The start times of the previous and the current listing.
        self._passes_ms = (int(time() * 1_000),) * 2
        self._due: dict[CopyId, None] = {}

    def check(self, timeout_s: float = 0, *, write: bool = False) -> str:
        """Test access and return the ownership marker.

        Raises Misconfigured, or TierIo if the store is unreachable.
        """
        return self._files.marked()

    def page(self, number: int, sought: Sequence[CopyId]) -> tuple[int, bool, tuple[CopyId, ...]]:
        """Return one page of the listing: its number, whether more follow, and the copy IDs.

        A new listing starts if `number` is 1, or is neither the current nor the next page.
        """
        self._open()
        # Clear the cursor first, so that a failure ends the listing.
        cursor, self._cursor = self._cursor, None
        if cursor is None or number == 1 or number - cursor[0] not in (0, 1):
            number, cursor = 1, (0, [], self._files.walk())
            self._passes_ms = self._passes_ms[1], int(time() * 1_000)
        current, names, rest = cursor
        if number != current:
            names = list(islice(rest, PAGE_NAMES))
        self._files.vouch()
        parsed = [each for each in map(parse_name, names) if each is not None]
        self._schedule([copy for copy, published in parsed if published])
        listed = {copy for copy, _ in parsed}
        listed.update([copy for copy in sought if copy not in listed and self._is_there(copy)])
        self._cursor = number, names, rest
        return number, len(names) == PAGE_NAMES, tuple(sorted(listed))

    def adoptable(self, copies: Sequence[CopyId]) -> Iterator[Found | None]:
        """Yield the metadata of each object that can be adopted, and None for the others.

        An object can be adopted if it is intact and no earlier term can still delete it.
        """
        return (header_of(self, copy) for copy in copies)

    def _schedule(self, copies: list[CopyId]) -> None:
        """Queue the objects among `copies` that are due for scrubbing.

        An object's ID determines its time within the scrub interval, so the load is even and a
        restart needs no saved position.
        """
        since, until = self._passes_ms
        for copy in copies if self.scrub_ms and len(self._due) < PAGE_NAMES else ():
            phase = zlib.crc32(str(copy).encode()) * self.scrub_ms >> 32
            if (phase - since) % self.scrub_ms < until - since:
                self._due[copy] = None

    def scrub(self) -> None:
        """Verify the objects that are due, and delete those that two reads find corrupt.

        The next listing reports their loss.
        """
        deadline = monotonic() + SCRUB_S
        while self._due and monotonic() < deadline:
            del self._due[copy := next(iter(self._due))]
            with suppress(TierError):
                if self._damage(copy) and (damage := self._damage(copy)):
                    self.release(Instance(copy, Tier.REMOTE_SSD))
                    self.on_corrupt(damage)

    def _damage(self, copy: CopyId) -> str:
        """Verify an object and return the corruption error, or "" if it is intact."""
        try:
            self.find(copy)
        except TierCorrupt as error:
            return str(error)
        return ""

    def close(self) -> None:
        self._cursor = None
        super().close()

    def _own_name(self, name: str) -> bool:
        return name.startswith(fence.PREFIX)

    def _geometry(self, copy: CopyId, spec: Spec) -> Geometry:
        return geometry(copy, spec, compressed=self._compress)

    def _write_run(
        self, name: str, writing: Writing, run: list[int], views: list[memoryview]
    ) -> None:
        where = writing.geometry
        if not where.lengths:
            super()._write_run(name, writing, run, views)
            return
        from pinfold.backends.tiers.compression import compress

        offsets, lengths, end = list(where.offsets), list(where.lengths), where.file_bytes
        self._files.write(name, end, views := compress(views))
        for block, view in zip(run, views, strict=True):
            offsets[block], lengths[block], end = end, len(view), end + len(view)
        writing.geometry = evolve(
            where, offsets=tuple(offsets), lengths=tuple(lengths), file_bytes=end
        )

    def _read_blocks(
        self, name: str, where: Geometry, sizes: Sequence[int], blocks: Sequence[int]
    ) -> Iterator[memoryview]:
        if not where.lengths:
            yield from super()._read_blocks(name, where, sizes, blocks)
            return
        from pinfold.backends.tiers.compression import decompress

        ends = [where.offsets[block] + where.lengths[block] for block in blocks]
        starts = [
            at for at, block in enumerate(blocks) if not at or where.offsets[block] != ends[at - 1]
        ]
        # Blocks are stored in arrival order, so read each physically contiguous run separately.
        for start, stop in zip(starts, [*starts[1:], None], strict=False):
            run = blocks[start:stop]
            for block, view in zip(
                run, super()._read_blocks(name, where, where.lengths, run), strict=True
            ):
                yield view if len(view) == sizes[block] else decompress(name, view, sizes[block])
