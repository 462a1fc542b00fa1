"""Limits the threads of a load while they would take the GIL from a busy engine.

Each shard needs the GIL several times. With small shards from a fast source, four threads halve
the speed of the engine's thread, which needs the GIL for every kernel launch.
"""

from __future__ import annotations

import sys
import time
from typing import Final

from pinfold.system.clock import perf_counter

SMALL_SHARD_BYTES: Final = 8 * 2**20
FAST_SHARD_S: Final = 0.01
"""A thread that takes longer for a small shard mostly waits for its source."""


def is_gil_busy() -> bool:
    """Release the GIL, and return whether it took a whole switch interval to get it back."""
    started_s = perf_counter()
    time.sleep(0)
    return perf_counter() - started_s >= sys.getswitchinterval()


class ThreadLimit:
    """Falls by one thread per batch, and rises more slowly: a busy thread can miss a release."""

    def __init__(self, threads_max: int, shard_bytes: int) -> None:
        self._threads_max = threads_max
        self._level = float(threads_max)
        self._is_small = shard_bytes <= SMALL_SHARD_BYTES

    @property
    def threads(self) -> int:
        return int(self._level)

    def record_batch(self, shard_s: float) -> None:
        if self._is_small and shard_s < FAST_SHARD_S and is_gil_busy():
            self._level = max(1, self._level - 1)
        else:
            self._level = min(self._threads_max, self._level + 0.5)
