"""The runs that a node is promoting from SSD, in the header of its shared memory.

A reader on the same host uses the list to decide whether to wait for a run. It is only a hint, and
has no lock: a torn entry costs a needless wait or a read through the socket.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

from pinfold.core.ids import GroupId

RUNS_MAX: Final = 128
_PROGRESS: Final = struct.Struct("<Qd")
_ENTRY: Final = struct.Struct("<16sQ")
"""A run's ID, and the bytes of all promotions up to and including its own."""
LIST_BYTES: Final = _PROGRESS.size + RUNS_MAX * _ENTRY.size
_NEWEST_WEIGHT: Final = 0.25


class DiskProgress(NamedTuple):
    pieces: int
    """The number of reads that promotions have finished."""
    s_per_byte: float
    """A moving average of their times, or 0 before the first."""


class PromotionList:
    """A view of `LIST_BYTES` of shared memory, which only the node writes."""

    def __init__(self, memory: memoryview) -> None:
        self._progress = memory[: _PROGRESS.size]
        self._entries = memory[_PROGRESS.size :]
        self._published = b""

    def publish(self, runs: Iterable[tuple[GroupId, int]]) -> None:
        """Replace the list with these IDs and sizes, in the order in which they will arrive."""
        entries = b""
        bytes_ahead = 0
        for run, size_bytes in islice(runs, RUNS_MAX):
            bytes_ahead += size_bytes
            entries += _ENTRY.pack(run, bytes_ahead)
        if entries != self._published:
            self._entries[:] = entries.ljust(len(self._entries), b"\0")
            self._published = entries

    def record_piece(self, size_bytes: int, elapsed_s: float) -> None:
        """Count one read of the disk. Concurrent calls may lose a count."""
        pieces, average = self.read_progress()
        newest = elapsed_s / max(1, size_bytes)
        weight = _NEWEST_WEIGHT if pieces else 1.0
        self._progress[:] = _PROGRESS.pack(pieces + 1, average + weight * (newest - average))

    def read_progress(self) -> DiskProgress:
        return DiskProgress(*_PROGRESS.unpack(self._progress))

    def find_bytes_ahead(self, run: GroupId) -> int:
        """Return the bytes to promote until `run` is in memory, or 0 if it is not listed."""
        for listed, bytes_ahead in _ENTRY.iter_unpack(bytes(self._entries)):
            if listed == run or not bytes_ahead:
                return int(bytes_ahead)
        return 0
