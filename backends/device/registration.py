"""Page-locks a node's shared memory in pieces, so that a device can read it.

A registration allocates its pages and stalls other CUDA calls, and large ones fail on some kernels.
So a piece is registered only when a block in it is needed.

Registered pages outlive their mapping, and would keep the memory of a node that has exited. Worse,
CUDA would read them in place of whatever is mapped at their address next. A registration therefore
keeps the mapping, and ends as soon as the rest of the process has dropped it.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable
from contextlib import suppress
from threading import Lock, Thread
from typing import Final

import numpy as np

from pinfold.backends.device.copier import HostRange
from pinfold.backends.device.driver import DevicePathError, Driver
from pinfold.backends.tiers.slab import Piece, Slab

PIECE_BYTES: Final = 64 * 2**20

_registrations: Final[dict[int, Registration]] = {}
"""By the `id` of the mapping's view, because a view's own hash and equality read its bytes."""
_lock: Final = Lock()


class Registration:
    """The registered pieces of one mapping. Thread-safe."""

    def __init__(self, mapping: memoryview, driver: Driver, data_offset: int) -> None:
        self._driver = driver
        self._process = os.getpid()
        self._mapping = np.frombuffer(mapping, np.uint8)
        self._start: int = self._mapping.ctypes.data
        self._data_offset = data_offset
        self._lock = Lock()
        self._pieces: set[int] = set()
        self._failure = ""

    def locate(self, ranges: Iterable[Piece]) -> list[HostRange]:
        """Register and return ranges, which count from `data_offset`. Raises `DevicePathError`."""
        located = []
        for start, end in ranges:
            offset = self._data_offset + start
            while remaining := self._data_offset + end - offset:
                piece, in_piece = divmod(offset, PIECE_BYTES)
                if piece not in self._pieces:
                    self._register(piece)
                size = min(remaining, PIECE_BYTES - in_piece)
                located.append(HostRange(self._start + offset, size, self._find_address(piece)))
                offset += size
        return located

    def _find_address(self, piece: int) -> int:
        return self._start + piece * PIECE_BYTES

    def _register(self, piece: int) -> None:
        with self._lock:
            if piece in self._pieces:
                return
            if self._failure:  # each attempt would stall the device again
                raise DevicePathError(self._failure)
            address = self._find_address(piece)
            size = min(PIECE_BYTES, len(self._mapping) - piece * PIECE_BYTES)
            try:
                with self._driver.activate():
                    self._driver.register(address, size, is_writable=self._mapping.flags.writeable)
                    self._pieces.add(piece)
            except DevicePathError as error:
                self._failure = f"host memory cannot be page-locked: {error}"
                raise DevicePathError(self._failure) from None

    def end_in_background(self) -> None:
        """Called in whichever thread drops the mapping, which may be a connection's I/O thread."""
        if os.getpid() != self._process:
            return  # a forked child must not call CUDA
        try:
            Thread(target=self._unregister, name="pinfold-unregister").start()
        except RuntimeError:  # no thread is available, or the interpreter is exiting
            self._unregister()

    def _unregister(self) -> None:
        # A failure means that the context is broken, so no copy will read these pages.
        with suppress(DevicePathError), self._driver.activate():
            for piece in self._pieces:
                self._driver.unregister(self._find_address(piece))


def get_registration(slab: Slab, driver: Driver) -> Registration:
    """Return the registration of a slab's mapping. Keep the slab for as long as a copy uses it."""
    key = id(slab.source)
    with _lock:
        if key not in _registrations:
            # This second view keeps the mapping, but not the view whose end is awaited.
            mapping = memoryview(slab.source)
            _registrations[key] = Registration(mapping, driver, len(mapping) - len(slab.data))
            weakref.finalize(slab.source, _end_registration, key).atexit = False
        return _registrations[key]


def _end_registration(key: int) -> None:
    _registrations.pop(key).end_in_background()
