"""The page-locked memory in which the blocks of puts wait for their node.

A process has one area, whatever the number and the sizes of its calls. Its pieces are page-locked
at their first use, and then stay so, because locking takes longer than filling them.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import groupby
from threading import Lock
from typing import Final

from pinfold.backends.device.driver import Driver
from pinfold.backends.device.registration import PIECE_BYTES, Registration

STAGING_BYTES: Final = 512 * 2**20
"""The default of `node.group` on a large node, so that a round of puts cuts no run short."""

_areas: Final[list[StagingArea]] = []
_creation: Final = Lock()


class StagingArea:
    def __init__(self, driver: Driver, size_bytes: int) -> None:
        memory = mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE)
        memory.madvise(mmap.MADV_DONTFORK)  # a fork would copy the locked pages at once
        with suppress(OSError):  # the kernel has no huge pages
            memory.madvise(mmap.MADV_HUGEPAGE)
        self.memory = memoryview(memory)
        self.registration = Registration(self.memory, driver, data_offset=0)
        self._lock = Lock()
        self._is_free = [True] * (size_bytes // PIECE_BYTES)

    @contextmanager
    def lease(self, size_bytes: int) -> Iterator[range]:
        """Yield offsets in `memory`: enough for `size_bytes`, or else the most that are free."""
        wanted = -(-size_bytes // PIECE_BYTES)
        pieces: list[int] = []
        try:
            with self._lock:
                stretches = groupby(range(len(self._is_free)), self._is_free.__getitem__)
                free = [list(numbers)[:wanted] for is_free, numbers in stretches if is_free]
                pieces = max(free, key=len, default=pieces)
                self._mark(pieces, is_free=False)
            start = min(pieces, default=0) * PIECE_BYTES
            yield range(start, start + len(pieces) * PIECE_BYTES)
        finally:
            with self._lock:
                self._mark(pieces, is_free=True)

    def _mark(self, pieces: list[int], *, is_free: bool) -> None:
        for piece in pieces:
            self._is_free[piece] = is_free


def get_staging_area(driver: Driver) -> StagingArea:
    """Return the area of the process. The first caller's driver registers it, for all devices."""
    with _creation:
        if not _areas:
            _areas.append(StagingArea(driver, STAGING_BYTES))
        return _areas[0]
