"""Measured rates of prefill and of loads, and the rule that declines a slow load. Does no I/O."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from statistics import median_low
from typing import Final, NamedTuple

from attrs import define, field

SHORT_LOAD_S: Final = 0.05
SLOWDOWN_MAX: Final = 1.5
"""The longest accepted load, relative to recomputing. Recomputing also delays other requests."""
SAMPLES: Final = 3
"""A source is as fast as the best of this many loads, so a brief stall declines nothing."""
EXTRAPOLATION_MAX: Final = 2
"""Latency dominates a small load, so it predicts only the size classes up to this multiple."""
PROBE_SHARE: Final = 0.1
"""The share of time for which a slow source is probed, within these bounds on the interval."""
PROBE_INTERVAL_MIN_S: Final = 1.0
PROBE_INTERVAL_MAX_S: Final = 30.0
SOURCES_MAX: Final = 1_024


class LoadSample(NamedTuple):
    """How long one worker takes to fetch a load's chunks from one source."""

    worker: int
    source: str
    chunks: int
    seconds: float


def _make_history() -> deque[float]:
    return deque(maxlen=SAMPLES)


@define
class _Source:
    chunk_s: dict[tuple[int, int], deque[float]] = field(factory=lambda: defaultdict(_make_history))
    """The latest times per chunk, by worker and size class."""
    next_probe_s: float = 0.0


class Rates:
    """Keeps samples by size class, which is the bit length of a number of chunks or tokens.

    A load is given as its number of chunks from each source.
    """

    def __init__(self) -> None:
        self._token_s: dict[int, deque[float]] = defaultdict(_make_history)
        self._sources: dict[str, _Source] = {}
        self._workers: set[int] = set()

    def record_prefill(self, tokens: int, token_s: float) -> None:
        self._token_s[tokens.bit_length()].append(token_s)

    def estimate_prefill_s(self, tokens: int, context_tokens: int) -> float:
        """Use the prefills closest to the context's length, because attention grows with it."""
        if not self._token_s:
            return float("inf")
        longer = [size for size in self._token_s if size >= context_tokens.bit_length()]
        return tokens * median_low(self._token_s[min(longer, default=max(self._token_s))])

    def record_load(self, sample: LoadSample) -> None:
        self._workers.add(sample.worker)
        source = self._sources[sample.source] = self._sources.pop(sample.source, _Source())
        for size in range((EXTRAPOLATION_MAX * sample.chunks).bit_length()):
            source.chunk_s[sample.worker, size + 1].append(sample.seconds / sample.chunks)
        if len(self._sources) > SOURCES_MAX:
            del self._sources[next(iter(self._sources))]

    def estimate_load_s(self, load: Mapping[str, int]) -> float:
        """Return the slowest worker's time. A source with too few samples takes none."""
        totals = dict.fromkeys(self._workers, 0.0)
        for name in load.keys() & self._sources.keys():
            for worker in totals:
                times = self._sources[name].chunk_s[worker, load[name].bit_length()]
                if len(times) == SAMPLES:
                    totals[worker] += load[name] * min(times)
        return max(totals.values(), default=0.0)

    def is_load_too_slow(self, load: Mapping[str, int], prefill_s: float) -> bool:
        return self.estimate_load_s(load) > max(SHORT_LOAD_S, SLOWDOWN_MAX * prefill_s)

    def take_sources_to_probe(self, load: Mapping[str, int], now_s: float) -> set[str]:
        """Return the sources of a declined load that are due to be measured again."""
        interval_s = max(PROBE_INTERVAL_MIN_S, self.estimate_load_s(load) / PROBE_SHARE)
        known = load.keys() & self._sources.keys()
        due = {name for name in known if now_s >= self._sources[name].next_probe_s}
        for name in due:
            self._sources[name].next_probe_s = now_s + min(interval_s, PROBE_INTERVAL_MAX_S)
        return due
