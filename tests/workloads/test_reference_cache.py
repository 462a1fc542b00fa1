"""The replay's reference cache matches published hit counts and a slower, naive implementation."""

from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.workloads.traces.generator import RandomStream, WorkloadShape, generate_requests
from pinfold.workloads.traces.reader import read_trace
from tests.support.reference_cache import Prefix, ReferenceCache, replay


class NaiveCache:
    """A slow, simple implementation of the reference cache's rules.

    Its only cache state is a table from each key to `(parent, last access)`.
    """

    def __init__(self, capacity: int, high: int, low: int) -> None:
        self.capacity = capacity
        self.high = high
        self.low = low
        self.entries: dict[Prefix, tuple[Prefix | None, int]] = {}
        self.now = self.hit_blocks = 0

    def used_blocks(self) -> int:
        return sum(size for _, size in self.entries)

    def request(self, ids: Sequence[int], n: int) -> None:
        keys = [
            (ids[min(i + n, len(ids)) - 1], min(n, len(ids) - i)) for i in range(0, len(ids), n)
        ]
        self.serve_groups(keys, set())
        if self.used_blocks() > self.high * self.capacity / 1000:
            self.evict_down_to(self.low * self.capacity / 1000, 0, set())

    def serve_groups(self, keys: Sequence[Prefix], pinned: set[Prefix]) -> None:
        leading = True
        for key, parent in zip(keys, [None, *keys], strict=False):
            leading = leading and key in self.entries
            if leading:
                self.hit_blocks += key[1]
                self.touch(key, parent, pinned)
        leading = True
        for key, parent in zip(keys, [None, *keys], strict=False):
            leading = leading and key in pinned
            if leading:
                continue
            if key not in self.entries:
                if self.used_blocks() + key[1] > self.capacity:
                    self.evict_down_to(
                        min(self.low * self.capacity / 1000, self.capacity - key[1]), key[1], pinned
                    )
                if self.used_blocks() + key[1] > self.capacity:
                    return
            self.touch(key, parent, pinned)
            if self.used_blocks() > self.high * self.capacity / 1000:
                self.evict_down_to(self.low * self.capacity / 1000, 0, pinned)

    def touch(self, key: Prefix, parent: Prefix | None, pinned: set[Prefix]) -> None:
        self.now += 1
        self.entries[key] = (parent, self.now)
        pinned.add(key)

    def evict_down_to(self, target: float, needed: int, pinned: set[Prefix]) -> None:
        if needed > self.capacity:
            return
        while self.used_blocks() > target:
            unpinned = [key for key in self.entries if key not in pinned]
            parents = [parent for parent, _ in self.entries.values()]
            leaves = [key for key in unpinned if key not in parents]
            if not unpinned:
                return
            del self.entries[self.choose_victim(leaves or unpinned)]

    def choose_victim(self, keys: Sequence[Prefix]) -> Prefix:
        return min(keys, key=lambda key: self.entries[key][1])


WATERMARKS = st.sampled_from([(1000, 1000), (950, 900), (900, 500), (1000, 0), (300, 200)])


def assert_caches_agree(
    chains: Iterable[Sequence[int]], n: int, capacity: int, watermarks: tuple[int, int]
) -> None:
    cache = ReferenceCache(capacity, *watermarks)
    naive = NaiveCache(capacity, *watermarks)
    for ids in chains:
        cache.request(ids, n)
        naive.request(ids, n)
        assert list(cache.present) == sorted(naive.entries, key=lambda key: naive.entries[key][1])
        assert cache.hit_blocks == naive.hit_blocks
        assert cache.used == naive.used_blocks() <= capacity


@given(st.integers(0, 2**32), st.integers(1, 4), st.integers(1, 60), WATERMARKS)
def test_reference_cache_matches_naive_model_on_conversations(
    seed: int, n: int, capacity: int, watermarks: tuple[int, int]
) -> None:
    shape = WorkloadShape(
        sessions=3,
        system_prompts=2,
        system_tokens_max=2_000,
        user_tokens_max=2_500,
        turns_max=4,
        context_max=12_000,
    )
    assert_caches_agree(
        [request.hash_ids for request in generate_requests(seed, 40, shape)],
        n,
        capacity,
        watermarks,
    )


@given(st.integers(0, 2**32), st.integers(1, 3), st.integers(1, 24), WATERMARKS)
def test_reference_cache_matches_naive_model_on_random_chains(
    seed: int, n: int, capacity: int, watermarks: tuple[int, int]
) -> None:
    # Random chains include prompts that are a prefix of an earlier prompt. These access a parent
    # more recently than its children, which is rare in conversations.
    draw = RandomStream(seed)
    paths = [[draw.random_below(2) for _ in range(draw.random_below(8))] for _ in range(60)]
    names: dict[tuple[int, ...], int] = {}
    chains = [
        [names.setdefault(tuple(path[: i + 1]), len(names)) for i in range(len(path))]
        for path in paths
    ]
    assert_caches_agree(chains, n, capacity, watermarks)


def test_reference_cache_evicts_leaves_before_parents() -> None:
    cache = ReferenceCache(capacity=4, high=1000, low=1000)
    cache.request([1, 2, 3], 1)
    cache.request([4, 5], 1)  # block 5 evicts block 3, a leaf, although block 1 is older
    assert list(cache.present) == [(1, 1), (2, 1), (4, 1), (5, 1)]
    assert cache.request([1, 2, 3], 1) == 2
    assert (cache.evictions, cache.skipped) == (2, 0)


def test_reference_cache_does_not_store_prompt_tail_that_does_not_fit() -> None:
    cache = ReferenceCache(capacity=2, high=1000, low=1000)
    assert cache.request([1, 2, 3, 4], 1) == 0
    assert (list(cache.present), cache.skipped) == ([(1, 1), (2, 1)], 2)
    assert cache.request([1, 2, 3, 4], 1) == 2


@pytest.mark.traces
@pytest.mark.parametrize(
    ("file", "hits_by_group_size"),
    [
        ("conversation_trace.jsonl", {1: 105_710, 2: 96_221, 4: 91_083, 8: 82_815, 16: 68_447}),
        ("synthetic_trace.jsonl", {1: 77_953, 2: 77_074, 4: 75_656, 8: 72_300, 16: 66_492}),
    ],
)
def test_unbounded_reference_cache_gives_published_hits(
    traces: Path, file: str, hits_by_group_size: dict[int, int]
) -> None:
    chains = [request.hash_ids for request in read_trace(traces / file)]
    assert {n: replay(chains, n).hit_blocks for n in hits_by_group_size} == hits_by_group_size
    distinct = len(set().union(*chains))
    assert replay(chains, 4, capacity=4 * distinct).hit_blocks == hits_by_group_size[4], (
        "a capacity that is never reached must not change the hits"
    )
