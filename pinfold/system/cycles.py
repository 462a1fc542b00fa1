"""A server's collection of reference cycles, in pauses that do not grow with its records.

pinfold's loops make no cycles, but libraries and users' backends do. Python's own collector does
not suit a server: it counts objects, so it lets a few large buffers pile up, and from time to time
it visits every record.

So the loop collects the recent objects several times a second, and freezes the survivors once they
are many. A cycle that is in use at that moment is frozen too. Only a full collection frees it,
which runs when memory has grown and the records have not.
"""

from __future__ import annotations

import ctypes
import gc
import mmap
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from pinfold.system.clock import perf_counter

INTERVAL_S: Final = 0.2
OBJECTS_MAX: Final = 2_000
"""This many new objects start a collection early, and this many survivors are frozen."""
BULK_OBJECTS: Final = 10_000
"""This many new objects are records that were loaded at once. They are frozen without a visit."""
GROWTH_BYTES_MIN: Final = 16 << 20
"""Memory has grown if it exceeds its last level by this much, and by a quarter."""


class CycleCollector:
    """Collects for a process in which Python's automatic collection is off."""

    def __init__(self) -> None:
        self.count_records: Callable[[], int] = int
        """Returns the number of groups or copies, with which memory rightly grows."""
        self._due_s = 0.0
        self._level_bytes = 0
        self._level_records = 0

    def collect_if_due(self) -> None:
        """Call this between the iterations of the loop, when few cycles are in use."""
        new_objects = gc.get_count()[0]
        is_due = perf_counter() >= self._due_s
        if gc.isenabled() or not (is_due or new_objects >= OBJECTS_MAX):
            return
        if new_objects >= BULK_OBJECTS or not self._due_s:  # the first call finds all modules
            gc.freeze()
        gc.collect()
        if len(gc.get_objects()) >= OBJECTS_MAX:
            gc.freeze()
        if is_due:
            self._collect_all_if_grown()
            self._due_s = perf_counter() + INTERVAL_S

    def _collect_all_if_grown(self) -> None:
        level = self._level_bytes
        if level and read_private_bytes() < level + max(level // 4, GROWTH_BYTES_MIN):
            return
        records = self.count_records()
        if level and records <= self._level_records * 9 // 8:
            collect_all_cycles()
        self._level_bytes = read_private_bytes()
        self._level_records = records


def collect_all_cycles() -> None:
    """Collect the frozen objects too. The pause grows with their number."""
    gc.unfreeze()
    gc.collect()
    gc.freeze()
    # Memory that the allocator kept would count as the new level, which would then rise for ever.
    with suppress(AttributeError):  # only glibc has this function
        ctypes.CDLL(None).malloc_trim(0)


def read_private_bytes() -> int:
    """Return the resident memory that is neither shared nor a file's, or 0 if it is unknown."""
    try:
        _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_bytes().split())
    except OSError:
        return 0
    return (resident - shared) * mmap.PAGESIZE
