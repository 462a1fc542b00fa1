"""An engine's counts of chunks and of time, which its metrics take."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from threading import Lock

from pinfold.system.clock import monotonic_ns


class ChunkCounters:
    """Chunks by outcome, and microseconds by operation. Thread-safe."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._counts: Counter[str] = Counter()
        self._spent_us: Counter[str] = Counter()

    def count_outcomes(self, outcomes: Iterable[str]) -> None:
        with self._lock:
            self._counts.update(outcomes)

    def add(self, counts: Mapping[str, int], times_us: Mapping[str, int]) -> None:
        """Add what has been taken from other counters."""
        with self._lock:
            self._counts.update(counts)
            self._spent_us.update(times_us)

    def take_counts(self) -> Counter[str]:
        with self._lock:
            counts, self._counts = self._counts, Counter()
        return counts

    @contextmanager
    def measure_time(self, operation: str) -> Iterator[None]:
        started_ns = monotonic_ns()
        yield
        with self._lock:
            self._spent_us[operation] += (monotonic_ns() - started_ns) // 1_000

    def take_times_us(self) -> Counter[str]:
        with self._lock:
            spent, self._spent_us = self._spent_us, Counter()
        return spent
