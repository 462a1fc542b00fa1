"""The buffers that streams borrow for one frame, so that an idle stream holds none."""

from __future__ import annotations

import mmap
from collections import deque
from threading import RLock
from typing import Final

from pinfold.transport.base import KIB, MIB

POOL_BYTES: Final = 64 * MIB
SMALL_BYTES: Final = 64 * KIB
"""A buffer of up to this size is always available."""
SPARE_BYTES: Final = 16
"""Each buffer is at least this much longer than requested, for a cipher's tag."""


class FramePool:
    """Keeps up to `POOL_BYTES` for reuse. If `is_bounded`, that includes the buffers in use."""

    def __init__(self, *, is_bounded: bool = False) -> None:
        self._is_bounded = is_bounded
        self._lock = RLock()  # a signal handler may make a call
        self._free: deque[memoryview] = deque()
        self._free_bytes = 0
        self._used_bytes = 0

    def try_borrow(self, size: int, *, is_optional: bool = False) -> memoryview | None:
        """Return a buffer, or None. Optional ones leave a quarter of the pool to the others."""
        if size <= SMALL_BYTES:
            return memoryview(bytearray(size + SPARE_BYTES))
        size = 1 << (size - 1).bit_length()
        limit = POOL_BYTES * 3 // 4 if is_optional else POOL_BYTES
        with self._lock:
            if self._is_bounded and self._used_bytes + size > limit:
                return None
            # Unlike malloc's memory, a mapping returns to the system when it is dropped.
            buffer = self._take_free(size) or memoryview(
                mmap.mmap(-1, size + SPARE_BYTES, mmap.MAP_PRIVATE)
            )
            self._used_bytes += size
            self._trim()
            return buffer

    def _take_free(self, size: int) -> memoryview | None:
        for index, buffer in enumerate(self._free):
            if len(buffer) == size + SPARE_BYTES:
                del self._free[index]
                self._free_bytes -= size
                return buffer
        return None

    def give_back(self, buffer: memoryview) -> None:
        size = len(buffer) - SPARE_BYTES
        if size > SMALL_BYTES:
            with self._lock:
                self._free.appendleft(buffer)  # the latest is the likeliest to be in a CPU's cache
                self._free_bytes += size
                self._used_bytes -= size
                self._trim()

    def _trim(self) -> None:
        space = POOL_BYTES - self._used_bytes if self._is_bounded else POOL_BYTES
        while self._free and self._free_bytes > space:
            self._free_bytes -= len(self._free.pop()) - SPARE_BYTES
