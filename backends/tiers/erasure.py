"""Erasure of freed bytes at the end of a purge (see Purge in protocol.md).

An ordinary free only marks slots or unlinks a file. A purge must also remove what earlier frees and
demotions have left, so it erases all freed space at once.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable
from threading import Lock, Thread
from time import sleep
from typing import Any, Final

from pinfold.backends.tier import TierError
from pinfold.core.ids import SLOT_BYTES, Runs
from pinfold.system.callbacks import do_nothing

WINDOW_SLOTS: Final = 1_024
"""The most slots that are zeroed while writers wait."""
_CLEAN: Final = b"\0"
_STALE: Final = b"\1"
_OVERDUE: Final = b"\2"
"""Stale, and skipped by an erasure because of an open write."""
ByteRanges = Iterable[tuple[int, int]]


class StaleSlots:
    """The slots of a slab that may hold freed bytes. A slot is stale until it has been written."""

    def __init__(self, slots: int) -> None:
        self._flags = bytearray(slots)
        self._protected: dict[Hashable, list[range]] = {}
        self._lock = Lock()

    def mark(self, runs: Runs) -> None:
        with self._lock:
            for first, count in runs:
                span = slice(first, first + count)
                self._flags[span] = self._flags[span].replace(_CLEAN, _STALE)

    def protect(self, writer: Hashable, pieces: ByteRanges) -> None:
        """Keep erasures away from byte ranges, until `unprotect`."""
        with self._lock:
            self._protected.setdefault(writer, []).extend(_list_slots(pieces))

    def unprotect(self, writer: Hashable) -> None:
        with self._lock:
            self._protected.pop(writer, None)

    def mark_written(self, pieces: ByteRanges) -> None:
        with self._lock:
            for slots in _list_slots(pieces):
                self._flags[slots.start : slots.stop] = _CLEAN * len(slots)

    def erase(self, zero: Callable[[int, int], None], *, only_skipped: bool = False) -> bool:
        """Call `zero` with each stale byte range, and return False if some are protected."""
        is_complete = True
        flags = [_OVERDUE] if only_skipped else [_OVERDUE, _STALE]
        for flag in flags:
            first = 0
            while (first := self._flags.find(flag, first)) >= 0:
                with self._lock:
                    is_complete &= self._erase_window(first, flag, zero)
                first += WINDOW_SLOTS
                sleep(1e-4)  # locks are not fair
        return is_complete

    def _erase_window(self, first: int, flag: bytes, zero: Callable[[int, int], None]) -> bool:
        window = slice(first, first + WINDOW_SLOTS)
        self._flags[window] = self._flags[window].replace(flag, _OVERDUE)
        erasable = self._flags[window]
        for ranges in self._protected.values():
            for slots in ranges:
                span = slice(max(0, slots.start - first), max(0, slots.stop - first))
                erasable[span] = _CLEAN * len(erasable[span])
        for run in re.finditer(_OVERDUE + b"+", erasable):
            start = first + run.start()
            stop = first + run.end()
            zero(start * SLOT_BYTES, stop * SLOT_BYTES)
            self._flags[start:stop] = _CLEAN * (stop - start)
        return _OVERDUE not in self._flags[window]


def _list_slots(pieces: ByteRanges) -> list[range]:
    return [range(start // SLOT_BYTES, -(-end // SLOT_BYTES)) for start, end in pieces]


class Eraser:
    """Calls `erase_freed` of the tiers that have it, in a thread, because a disk may hang."""

    def __init__(
        self, tiers: Iterable[Any], on_error: Callable[[str], object] = do_nothing
    ) -> None:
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
