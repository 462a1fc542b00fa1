"""A fast model of one full cache of equal chunks, for capacity planning.

It uses the directory's own policies and reuse model, without records, nodes or messages.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from hashlib import blake2b
from heapq import heappop, heappush

from pinfold.core.directory.policy.policies import (
    ADAPTIVE,
    END_OF_TIME,
    POLICIES,
    Candidate,
    Score,
    Weights,
)
from pinfold.core.directory.policy.reuse_model import ReuseModel
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.ids import GroupId


def make_group_ids(chain: Iterable[Hashable]) -> list[GroupId]:
    """Return the group IDs for a sequence of chained block hashes."""
    return [GroupId(blake2b(repr(block).encode(), digest_size=16).digest()) for block in chain]


def simulate_ideal_lru(chains: Iterable[Sequence[Hashable]], capacity: int) -> Iterator[int]:
    """Yield each request's usable prefix length in an ideal LRU cache of `capacity` chunks.

    The cache evicts the tail of a chain before its head.
    """
    order: OrderedDict[Hashable, None] = OrderedDict()
    for chain in chains:
        yield next((at for at, block in enumerate(chain) if block not in order), len(chain))
        for block in reversed(chain):
            order[block] = order.pop(block, None)
        while len(order) > capacity:
            order.popitem(last=False)


def simulate_prefix_hit_lengths(
    chains: Iterable[Sequence[GroupId]], capacity: int, policy: str = ADAPTIVE
) -> Iterator[int]:
    """Yield each request's usable prefix length in a cache of `capacity` chunks.

    The cache uses the default watermarks.
    """
    high, low = (
        capacity * watermark // 1000
        for watermark in (DirectoryConfig().high, DirectoryConfig().low)
    )
    score, weights, model = POLICIES[policy], Weights(), ReuseModel()
    cached: dict[GroupId, Candidate] = {}
    children: Counter[GroupId | None] = Counter()
    leaves: list[tuple[Score, int, GroupId]] = []  # a heap; outdated entries are skipped
    clock = touches = 0

    def queue_for_eviction_if_leaf(group: GroupId | None) -> None:
        if group is not None and group in cached and not children[group]:
            heappush(
                leaves,
                (score(cached[group], END_OF_TIME, weights), cached[group].last_touch, group),
            )

    for now, chain in enumerate(chains):
        counts = [cached[group].accesses if group in cached else 0 for group in chain]
        yield counts.index(0) if 0 in counts else len(chain)
        model.advance_observation_period(clock, capacity)
        values = (
            model.observe_request(chain, counts)
            if policy == ADAPTIVE
            else [(0, count + 1) for count in counts]
        )
        touches += len(chain)
        parent = None
        for index, (group, (bonus, count)) in enumerate(zip(chain, values, strict=True)):
            if group not in cached:
                cached[group] = Candidate(group, 1, 0, created=now, parent=parent)
                children[parent] += 1
            candidate, parent = cached[group], group
            candidate.last_touch, candidate.last_access_ms, candidate.accesses, candidate.value = (
                touches - index,
                now,
                count,
                clock + bonus,
            )
        clock += counts.count(0)
        queue_for_eviction_if_leaf(parent)
        limit = low if len(cached) > high else high
        while len(cached) > limit:
            _, touch, group = heappop(leaves)
            if group in cached and cached[group].last_touch == touch and not children[group]:
                del children[group]
                parent = cached.pop(group).parent
                children[parent] -= 1
                queue_for_eviction_if_leaf(parent)
