"""The online model of the `adaptive` eviction policy: how long to keep each class of chunk.

Time is a logical clock that advances by one for each stored group, so LRU keeps an unused group for
about `capacity` time units. Observations are counted in fixed periods of this clock. Each chain
lookup puts its chunks into classes, by how often the prefix was requested before and by how many
chunks are new. The model measures, for each class and age, how many chunks are requested again,
whether or not they are still cached. It then divides the capacity among the classes by hits per
unit of capacity and time. The result is a `bonus` per class: its lifetime minus LRU's.

Without observations every bonus is 0, which is LRU. The model also simulates an LRU cache, and
scales the bonuses down while that cache gets more hits. Memory and work are bounded by the
constants below. Floating-point operations are basic ones in a fixed order, so results are the same
on every platform.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from itertools import groupby
from math import fsum
from typing import Final, NamedTuple

from attrs import define, field

from pinfold.core.ids import GroupId
from pinfold.core.state_fields import UpdatedInPlace

PERIODS_PER_TURNOVER: Final = 4
PERIOD_MIN: Final = 64
"""Minimum length of an observation period, in stored groups. It matters only for a very small
cache.
"""
AGES: Final = 64
"""The number of observation periods for which the model waits for a chunk to be requested again."""
HISTORY_MAX: Final = 2**18
"""Maximum number of chunks that the model tracks. In a cache that would need more, it tracks only a
sample, chosen by group ID.
"""
DECAY: Final = 1 - 1 / (2 * AGES)
"""The factor by which the weight of old observations decays in each observation period."""
PRIOR_REQUESTS: Final = 8
"""The weight of the prior when a chunk class's hit rate is estimated, in requests.

The prior is the hit rate of all classes. Once a class has this many repeated requests at one age,
its own hit rate counts as much as the prior.
"""
TRUST_MIN: Final = 0.1
TRUST_STEP: Final = 0.3

ChunkClass = tuple[bool, int, int]
"""The class of a chunk for predicting reuse, as a tuple of three features:

- whether the chunk is new
- the number of earlier requests for its prefix, on a logarithmic scale
- the number of new chunks in the request, on a logarithmic scale
"""


class LastRequest(NamedTuple):
    """A chunk's latest request: its observation period, and the chunk's class and count then."""

    period: int
    kind: ChunkClass
    requests: int


class LifetimeExtension(NamedTuple):
    """The extra hits and space-time of keeping a chunk class until it is `lifetime` periods old."""

    gain: float
    cost: float
    lifetime: float


@define
class ClassObservations(UpdatedInPlace):
    """Reuse counts of one chunk class, indexed by the observation periods since the last request.

    `open` counts the chunks that have not been requested again.
    """

    open: list[int] = field(factory=lambda: [0] * AGES)
    hits: list[float] = field(factory=lambda: [0.0] * AGES)
    survived: list[float] = field(factory=lambda: [0.0] * AGES)


@define
class ReuseModel(UpdatedInPlace):
    """Reuse statistics per chunk class, and the eviction bonuses derived from them.

    `history` maps each tracked chunk to its latest request, oldest first.
    """

    history: OrderedDict[GroupId, LastRequest] = field(factory=OrderedDict)
    classes: dict[ChunkClass, ClassObservations] = field(factory=dict)
    bonus: dict[ChunkClass, int] = field(factory=dict)
    period: int = 0
    period_began: int = 0
    periods_weight: float = 0.0
    """The logical time that the observations cover, divided by `sampling`. It decays by the same
    factor as the observations.
    """
    sampling: int = 1
    """The sampling ratio: the model tracks one in this many chunks."""
    hits: float = 0.0
    squares: float = 0.0
    """The sum over all requests of the squared number of hits.

    It corrects the sample size, because the chunks of one request are reused together and are not
    independent observations.
    """
    shadow: OrderedDict[GroupId, None] = field(factory=OrderedDict)
    """The observed chunks that an LRU cache would hold."""
    shadow_max: int = 0
    gains: int = 0
    losses: int = 0
    """Hits in this observation period that an LRU cache would have had, but the real cache missed.
    `gains` counts the opposite case.
    """
    trust: float = 0.5
    """A factor that scales all bonuses. It decreases while an LRU cache would get more hits."""

    def select_tracked(self, chain: Sequence[GroupId], positions: Sequence[int]) -> list[int]:
        """Return the positions whose chunks may be in the sample, or were in an earlier one."""
        mask = self.sampling - 1  # a power of two, so an ID's last byte rules out most chunks
        history = self.history
        return [at for at in positions if not chain[at][-1] & mask or chain[at] in history]

    def observe_request(
        self, chain: Sequence[GroupId], cached: Sequence[int]
    ) -> list[tuple[int, int]]:
        """Record one request, and return each chunk's bonus and new request count.

        `cached` holds each chunk's request count as the cache knows it, or 0 if it is not cached.
        """
        history = self.history
        counts = list(cached)
        max_count = 0
        hits = len(history)
        # Neighbors mostly have the same history and count, so both loops work on such stretches.
        index = len(chain)
        for before, alike in groupby([history.pop(chunk, None) for chunk in reversed(chain)]):
            length = len(list(alike))
            if before is not None:
                self._record_reuse_outcome(before, hit=True, chunks=length)
                max_count = max(max_count, before.requests)
            # An earlier chunk of a chain was requested at least as often as any later one.
            for _ in range(length):
                index -= 1
                if counts[index] > max_count:
                    max_count = counts[index]
                else:
                    counts[index] = max_count
        hits -= len(history)
        self.hits += hits
        self.squares += hits * hits
        new = counts.count(0)
        prefix_requests = counts[-new - 1] if new < len(chain) else 0
        growth = min(3, new.bit_length() // 2)
        results: list[tuple[int, int]] = []
        for count, equal_counts in groupby(counts):
            chunks = chain[len(results) : len(results) + len(list(equal_counts))]
            kind = (not count, min(6, (count or prefix_requests).bit_length()), growth)
            results += [(self.bonus.get(kind, 0), count + 1)] * len(chunks)
            self._open_observations(chunks, LastRequest(self.period, kind, count + 1))
        for _ in range(min(len(history), 2 * len(chain))):
            if (
                len(history) <= HISTORY_MAX
                and self.period - next(iter(history.values())).period < AGES
            ):
                break
            _, oldest = history.popitem(last=False)
            self._record_reuse_outcome(oldest, hit=False)
        self._compare_with_lru(chain, cached)
        return results

    def _open_observations(self, chunks: Sequence[GroupId], request: LastRequest) -> None:
        history = self.history
        known = len(history)
        for chunk in chunks:
            if self.sampling == 1 or int.from_bytes(chunk[-4:]) % self.sampling == 0:
                history.setdefault(chunk, request)
        if len(history) > known:
            if request.kind not in self.classes:
                self.classes[request.kind] = ClassObservations()
            self.classes[request.kind].open[0] += len(history) - known

    def _compare_with_lru(self, chain: Sequence[GroupId], cached: Sequence[int]) -> None:
        shadow = self.shadow
        for group, count in zip(reversed(chain), reversed(cached), strict=True):
            if group in self.history:
                self.gains += bool(count) and group not in shadow
                self.losses += not count and group in shadow
                shadow[group] = shadow.pop(group, None)
        for _ in range(min(len(shadow) - self.shadow_max, 2 * len(chain))):
            shadow.popitem(last=False)

    def _record_reuse_outcome(self, entry: LastRequest, *, hit: bool, chunks: int = 1) -> None:
        age = self.period - entry.period
        observed = self.classes[entry.kind]
        if age < AGES:
            observed.open[age] -= chunks
            observed.hits[age] += hit * chunks

    def advance_observation_period(self, clock: int, capacity: int) -> None:
        """If the current observation period is over, start the next one and update the bonuses.

        `capacity` is the cache's capacity in groups.
        """
        length = clock - self.period_began
        self.shadow_max = capacity // self.sampling
        if length < max(PERIOD_MIN, capacity // PERIODS_PER_TURNOVER):
            return
        self.period += 1
        self.period_began = clock
        self.periods_weight = DECAY * (self.periods_weight + length / self.sampling)
        self.hits = DECAY * self.hits
        self.squares = DECAY * self.squares
        self.sampling = 1 << (capacity * AGES // PERIODS_PER_TURNOVER // HISTORY_MAX).bit_length()
        for observed in self.classes.values():
            observed.survived = [
                DECAY * (old + new)
                for old, new in zip(observed.survived, observed.open, strict=True)
            ]
            observed.hits = [DECAY * hits for hits in observed.hits]
            observed.open = [0, *observed.open[:-1]]
        length = max(PERIOD_MIN, capacity // PERIODS_PER_TURNOVER)
        lifetimes = (
            self._choose_retention_times(capacity / length)
            if self.period > PERIODS_PER_TURNOVER
            else {}
        )
        lead = (self.gains - self.losses) / (
            1 + self.gains + self.losses + self.squares / (1 + self.hits)
        )
        self.trust = min(1.0, max(TRUST_MIN, self.trust + TRUST_STEP * lead))
        self.gains = 0
        self.losses = 0
        self.bonus = {
            kind: int(self.trust * (periods * length - capacity))
            for kind, periods in lifetimes.items()
        }

    def _choose_retention_times(self, budget: float) -> dict[ChunkClass, float]:
        """Return how long to keep each chunk class, so as to get the most hits from the capacity.

        Lifetimes are in observation periods. `budget` is the capacity divided by the length of a
        period.
        """
        classes = self.classes.values()
        hits = list(map(fsum, zip(*[observed.hits for observed in classes], strict=True)))
        survived = map(fsum, zip(*[observed.survived for observed in classes], strict=True))
        prior = PRIOR_REQUESTS * (1 + self.squares) / (1 + self.hits)
        if self.hits < prior:
            return {}
        pooled = [
            hit / (1 + hit + survivors) for hit, survivors in zip(hits, survived, strict=True)
        ]
        steps = []
        for kind, observed in self.classes.items():
            arrivals = (observed.hits[0] + observed.survived[0]) / self.periods_weight
            rates = _estimate_hit_rates(observed, pooled, prior)
            budget -= arrivals * (1 - rates[0]) / 2
            steps += [
                (-gain / cost, until, kind, arrivals * cost)
                for gain, cost, until in _list_marginal_gains_of_longer_retention(rates)
                if gain > 0
            ]
        lifetimes = dict.fromkeys(self.classes, 0.5)
        for _, until, kind, cost in sorted(steps):
            if cost >= budget:
                lifetimes[kind] += (until - lifetimes[kind]) * budget / cost if budget > 0 else 0
                break
            lifetimes[kind] = until
            budget -= cost
        return lifetimes


def _estimate_hit_rates(
    observed: ClassObservations, pooled: list[float], prior: float
) -> list[float]:
    """Return a class's hit probability at each age.

    With little data, this is the pooled rate of all classes, scaled to this class.
    """
    expected = [
        (hit + survivors) * rate
        for hit, survivors, rate in zip(observed.hits, observed.survived, pooled, strict=True)
    ]
    scale = (fsum(observed.hits[1:]) + prior) / (fsum(expected[1:]) + prior)
    return [
        min(0.9999, rate * (hit + prior) / (mean + prior / scale))
        for hit, mean, rate in zip(observed.hits, expected, pooled, strict=True)
    ]


def _list_marginal_gains_of_longer_retention(
    rates: list[float],
) -> list[LifetimeExtension]:
    """Return the steps by which a chunk class's time in the cache can be extended.

    Adjacent steps are merged, so that each yields fewer hits per unit of space-time than the one
    before.
    """
    extensions: list[LifetimeExtension] = []
    surviving = 1 - rates[0]
    for age in range(1, AGES):
        gain = surviving * rates[age]
        cost = surviving - gain / 2
        surviving -= gain
        while extensions and gain * extensions[-1].cost >= extensions[-1].gain * cost:
            earlier = extensions.pop()
            gain += earlier.gain
            cost += earlier.cost
        extensions.append(LifetimeExtension(gain, cost, age + 0.5))
    return extensions
