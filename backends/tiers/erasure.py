"""Erasure of freed bytes at the end of a purge (see Purge in protocol.md).

An ordinary free only marks slots or unlinks a file. A purge must also remove what earlier frees and
demotions have left, so it erases all freed space at once.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from threading import Lock, Thread
from time import sleep
from typing import Any, Final

from pinfold.backends.tier import TierError
from pinfold.core.ids import SLOT_BYTES, Runs

WINDOW_SLOTS: Final = 1_024
"""The most slots that are zeroed while writers wait."""


class StaleSlots:
    """The slots of a slab that may hold freed bytes."""

    def __init__(self, slots: int) -> None:
        self._flags = bytearray(slots)
        self._lock = Lock()

    def mark(self, runs: Runs) -> None:
        with self._lock:
            for first, count in runs:
                self._flags[first : first + count] = b"\1" * count

    def begin_write(self, pieces: Iterable[tuple[int, int]]) -> None:
        """Protect byte ranges from erasure, before they are written."""
        with self._lock:
            for start, end in pieces:
                first = start // SLOT_BYTES
                stop = -(-end // SLOT_BYTES)
                self._flags[first:stop] = bytes(stop - first)

    def erase(self, zero: Callable[[int, int], None]) -> None:
        """Call `zero` with the start and end of each stale byte range."""
        first = 0
        while (first := self._flags.find(1, first)) >= 0:
            with self._lock:
                for run in re.finditer(b"\1+", self._flags[first : first + WINDOW_SLOTS]):
                    start, stop = first + run.start(), first + run.end()
                    zero(start * SLOT_BYTES, stop * SLOT_BYTES)
                    self._flags[start:stop] = bytes(stop - start)
            first += WINDOW_SLOTS
            sleep(1e-4)  # locks are not fair


class Eraser:
    """Calls `erase_freed` of the tiers that have it, in a thread, because a disk may hang."""

    def __init__(self, tiers: Iterable[Any], on_error: Callable[[str], object] = str) -> None:
        self._calls = [tier.erase_freed for tier in tiers if hasattr(tier, "erase_freed")]
        self._on_error = on_error
        self._thread = Thread()
        self.erased = 0
        """The last revision whose erasure has succeeded."""

    def request(self, revision: int) -> None:
        """Start an erasure unless one runs. The directory repeats its request."""
        if revision > self.erased and not self._thread.is_alive():
            self._thread = Thread(target=self._erase, args=(revision,), daemon=True)
            try:
                self._thread.start()
            except RuntimeError as error:  # no thread is available
                self._on_error(str(error))

    def _erase(self, revision: int) -> None:
        try:
            for call in self._calls:
                call()
            self.erased = revision
        except TierError as error:
            self._on_error(str(error))
