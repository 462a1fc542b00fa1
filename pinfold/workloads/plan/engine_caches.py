"""A model of the engines' own prefix caches, and of the router in front of them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import cycle
from typing import Final, NamedTuple

from attrs import frozen

from pinfold.workloads.plan.cache_model import IdealLru
from pinfold.workloads.traces.reader import TraceRequest, split_into_chunks

STICKY: Final = "sticky"
PREFIX: Final = "prefix"
ROUND_ROBIN: Final = "round-robin"
ROUTINGS: Final = (ROUND_ROBIN, STICKY, PREFIX)
MATCH_FRACTION_MIN: Final = 0.25
"""Prefix routing ignores a cached prefix that is a smaller part of the prompt."""
IMBALANCE_RATIO: Final = 1.5
IMBALANCE_REQUESTS: Final = 32
"""Prefix routing skips an engine that exceeds the mean load by this ratio, plus these requests."""


@frozen
class Engines:
    """`count` engines, each with a prefix cache of `cache_bytes`."""

    count: int
    cache_bytes: int
    routing: str


class EngineHit(NamedTuple):
    """The engine that served a request, and the tokens that it found in its own cache."""

    engine: int
    tokens: int


def simulate_engine_hits(
    requests: Iterable[TraceRequest], engines: Engines, block_bytes: int
) -> Iterator[EngineHit]:
    """Route each request. Sticky routing sends those without a session by prefix."""
    loads = {IdealLru(engines.cache_bytes // block_bytes): 0 for _ in range(engines.count)}
    numbers = {cache: number for number, cache in enumerate(loads)}
    turns = cycle(list(loads))
    homes: dict[int, IdealLru] = {}
    for request in requests:
        blocks = split_into_chunks(request, request.block_tokens).hash_ids
        if engines.routing == ROUND_ROBIN:
            cache = next(turns)
        elif engines.routing == STICKY and request.session is not None:
            if request.session not in homes:
                homes[request.session] = next(turns)
            cache = homes[request.session]
        else:
            cache = _route_by_prefix(blocks, loads)
        yield EngineHit(numbers[cache], cache.count_prefix(blocks) * request.block_tokens)
        cache.store(blocks)
        loads[cache] += 1


def _route_by_prefix(blocks: Sequence[int], loads: dict[IdealLru, int]) -> IdealLru:
    # Without these two limits, a common system prompt would draw every request to one engine.
    limit = IMBALANCE_RATIO * sum(loads.values()) / len(loads) + IMBALANCE_REQUESTS
    hits = {cache: cache.count_prefix(blocks) for cache, load in loads.items() if load <= limit}
    if max(hits.values()) < MATCH_FRACTION_MIN * len(blocks):
        return min(loads, key=loads.__getitem__)
    return max(hits, key=lambda cache: (hits[cache], -loads[cache]))
