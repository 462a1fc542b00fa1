"""Estimates the hit rate that LRU would have at other capacities, from live chain lookups.

Small LRU caches hold a sample of the chunk IDs. Each touches a chain from its tail, and so keeps
the ancestors of every chunk that it has. Single chunks can therefore be sampled. No decision
depends on the estimate.

- A size appears once its simulated cache is full, or has seen four times its capacity in lookups.
  The estimate begins again when the directory restarts, and when the capacity in chunks has doubled
  or halved.
- On both public traces, with one and eight shards, it is within 2 points of exact LRU
  (`tests/metrics/test_hit_curve.py`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Final

FACTORS: Final = ("0.5", "1", "2", "4", "8")
SAMPLED_CHUNKS: Final = 4_096
"""About how many chunks of today's capacity the sample has."""
RESIZE_LOOKUPS: Final = 64
CHUNKS = "estimate_chunks."
MISSES = "estimate_misses."


class _Cache(OrderedDict[bytes, bool]):
    size = misses = 0
    is_warm = False


class HitCurve:
    """The caches for each multiple of the capacity. `count_capacity` returns it in chunks."""

    def __init__(self, count_capacity: Callable[[], int]) -> None:
        self._count_capacity = count_capacity
        self._lookups = 0
        self._restart(0)

    def _restart(self, capacity: int) -> None:
        self._base = capacity
        self._chunks = 0
        self._one_in = max(1, capacity // SAMPLED_CHUNKS)
        self._highest = (2**32 // self._one_in - 1).to_bytes(4)
        self._caches = {factor: _Cache() for factor in FACTORS}

    def _resize(self) -> None:
        """Follow the capacity, which changes with the nodes and with the mean size of a chunk."""
        if capacity := self._count_capacity():
            if not self._base / 2 <= capacity <= 2 * self._base:
                self._restart(capacity)
            for factor, cache in self._caches.items():
                cache.size = round(float(factor) * capacity / self._one_in)
                # A cache that is larger than the working set never fills.
                cache.is_warm |= self._chunks >= 4 * float(factor) * capacity

    def observe(self, chain: Sequence[bytes], count: int | None = None) -> None:
        """Touch a chain. It counts as `count` requested chunks, by default as its length."""
        self._lookups += 1
        if not self._base or not self._lookups % RESIZE_LOOKUPS:
            self._resize()
        if not self._base:
            return
        self._chunks += len(chain) if count is None else count
        highest = self._highest
        sample = [chunk[-16:] for chunk in reversed(chain) if chunk[-4:] <= highest]
        if not sample:
            return
        for cache in self._caches.values():
            before = len(cache)
            touch = cache.move_to_end
            for chunk in sample:
                if chunk in cache:
                    touch(chunk)
                else:
                    cache[chunk] = True
            cache.misses += len(cache) - before
            cache.is_warm |= len(cache) > cache.size
            for _ in range(len(cache) - cache.size):
                cache.popitem(False)

    def collect_counters(self) -> dict[str, int]:
        """Scale the misses and not the hits, which one sampled system prompt would distort."""
        warm = [(factor, cache) for factor, cache in self._caches.items() if cache.is_warm]
        chunks = {CHUNKS + factor: self._chunks for factor, _ in warm}
        return chunks | {MISSES + factor: cache.misses * self._one_in for factor, cache in warm}


def compute_estimated_hit_rates(*cells: Mapping[str, int]) -> dict[str, float]:
    """Return the hit rate for each multiple of the capacity that all cells' counters have.

    A cell without any estimate, such as one that gets no lookups, is left out of all sizes.
    """
    names = {factor: f"process.{CHUNKS}{factor}" for factor in FACTORS}
    cells = tuple([cell for cell in cells if any(name in cell for name in names.values())])
    rates = {}
    for factor, name in names.items():
        if all(name in cell for cell in cells) and (chunks := sum(cell[name] for cell in cells)):
            misses = sum(cell[f"process.{MISSES}{factor}"] for cell in cells)
            rates[factor] = max(0.0, 1 - misses / chunks)
    return rates
