"""A minimal reference cache whose counts `pinfold replay` must match.

It shares no code with pinfold. The replay tests use it, and tests/workloads/test_reference_cache.py
validates it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence

Prefix = tuple[int, int]
"""A group's key: `(last hash id, number of blocks)`."""


class ReferenceCache:
    """A cache of block groups that evicts the least recently used leaf.

    `capacity` is in slots of one block, or None for no limit. The watermarks `high` and `low` are
    in thousandths of it. `hit_blocks` counts the blocks in each request's cached prefix, and
    `blocks` counts all requested blocks.

    The parent of a cached group is always cached, because leaves are evicted first and pins cover a
    prefix of a prompt. So if any group is unpinned there is a leaf to evict, and all groups after a
    prompt's first miss are misses too.
    """

    def __init__(self, capacity: int | None = None, high: int = 950, low: int = 900) -> None:
        self.capacity = capacity
        self.high = high
        self.low = low
        # Maps each key to its parent, least recently used first.
        self.present: OrderedDict[Prefix, Prefix | None] = OrderedDict()
        self.children: dict[Prefix, int] = {}
        self.pinned: set[Prefix] = set()
        self.used = self.blocks = self.hit_blocks = self.evictions = self.skipped = 0

    def request(self, hash_ids: Sequence[int], group_blocks: int) -> int:
        """Serve one request, and return the number of its blocks that were cache hits."""
        runs = [
            hash_ids[start : start + group_blocks]
            for start in range(0, len(hash_ids), group_blocks)
        ]
        keys = [(run[-1], len(run)) for run in runs]
        parents: list[Prefix | None] = [None, *keys]
        hits = next((n for n, key in enumerate(keys) if key not in self.present), len(keys))
        for key in keys[:hits]:
            self._touch(key)
        for key, parent in zip(keys[hits:], parents[hits:], strict=False):
            if not self._put(key, parent):
                self.skipped += len(keys) - keys.index(key)
                break
        self.pinned.clear()
        # Usage may still exceed the high watermark, because the pins blocked eviction until now.
        self._apply_watermarks()
        hit_blocks = sum(size for _, size in keys[:hits])
        self.blocks += len(hash_ids)
        self.hit_blocks += hit_blocks
        return hit_blocks

    def _touch(self, key: Prefix) -> None:
        self.present.move_to_end(key)
        self.pinned.add(key)

    def _put(self, key: Prefix, parent: Prefix | None) -> bool:
        """Insert a group, evicting first if necessary. Return False if it cannot fit."""
        size = key[1]
        if self.capacity is not None and self.used + size > self.capacity:
            if size <= self.capacity:
                self._evict(min(self.low * self.capacity // 1000, self.capacity - size))
            if self.used + size > self.capacity:
                return False
        self.present[key] = parent
        self.children[key] = 0
        if parent is not None:
            self.children[parent] += 1
        self.used += size
        self._touch(key)
        self._apply_watermarks()
        return True

    def _apply_watermarks(self) -> None:
        """Evict down to the low watermark if usage exceeds the high watermark."""
        if self.capacity is not None and self.used * 1000 > self.high * self.capacity:
            self._evict(self.low * self.capacity // 1000)

    def _evict(self, target: int) -> None:
        """Evict unpinned leaves in LRU order until `used` is at most `target` or none is left.

        One pass over the LRU order suffices. Evicting a leaf can make its parent a leaf. If the
        pass has already visited that parent, the parent is evicted immediately. Otherwise the pass
        reaches it later.
        """
        positions = {key: position for position, key in enumerate(self.present)}
        for key in list(self.present):
            candidate: Prefix | None = key
            while (
                candidate is not None
                and self._is_evictable(candidate)
                and positions[candidate] <= positions[key]
            ):
                if self.used <= target:
                    return
                candidate = self._evict_leaf(candidate)

    def _is_evictable(self, key: Prefix) -> bool:
        return key in self.present and key not in self.pinned and self.children[key] == 0

    def _evict_leaf(self, key: Prefix) -> Prefix | None:
        """Evict a leaf and return its parent."""
        parent = self.present.pop(key)
        del self.children[key]
        if parent is not None:
            self.children[parent] -= 1
        self.used -= key[1]
        self.evictions += 1
        return parent


def replay(
    chains: Iterable[Sequence[int]],
    group_blocks: int,
    capacity: int | None = None,
    high: int = 950,
    low: int = 900,
) -> ReferenceCache:
    """Serve each request's hash IDs in order, and return the cache with its counters."""
    cache = ReferenceCache(capacity, high, low)
    for hash_ids in chains:
        cache.request(hash_ids, group_blocks)
    return cache
