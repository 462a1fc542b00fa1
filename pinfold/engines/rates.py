"""Measured rates of prefill and of loads, and the rule that declines a slow load. Does no I/O."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from math import ceil, fsum, inf
from statistics import median_low
from typing import Final, NamedTuple

from attrs import define, field

SHORT_LOAD_S: Final = 0.05
SLOWDOWN_MAX: Final = 1.5
"""The longest accepted load, relative to recomputing."""
QUEUE_SHARE: Final = 0.1
"""A queue shows that the device is scarce, so a load may also take this share of its prefills."""
SAMPLES: Final = 3
"""A source is as fast as the best of this many loads, so a brief stall declines nothing."""
EXTRAPOLATION_MAX: Final = 2
"""Latency dominates a small load, so it predicts only the size classes up to this multiple."""
PROBE_SHARE: Final = 0.1
"""The share of time for which a slow source is probed, within these bounds on the interval."""
PROBE_INTERVAL_MIN_S: Final = 1.0
PROBE_INTERVAL_MAX_S: Final = 4.0
PROBE_S: Final = PROBE_SHARE * PROBE_INTERVAL_MAX_S
"""How long a probe takes if its source is still as slow."""
PROBE_OUTDATED_S: Final = 8.0
"""An older probe no longer shows that its source is still slow."""
SOURCES_MAX: Final = 1_024
IDLE_LOSS_S_MAX: Final = 0.002
"""What a load may cost a request that has the engine to itself. This is about the timers' noise."""
SHORT_PROMPT_TOKENS: Final = 64
"""On a GPU, a prompt of up to this length takes the minimum time of a step."""
FIXED_COST_AGE_S: Final = 60.0
"""No probe measures a load's fixed cost, so a hit is loaded again after this time."""


class LoadSample(NamedTuple):
    """How long one worker takes to fetch a load's chunks from one source."""

    worker: int
    source: str
    chunks: int
    seconds: float
    """Extrapolated, if the load has failed or is still running."""
    load: int | None = None
    """The worker's number for the load, whose earlier samples this one replaces."""
    has_timed_out: bool = False
    is_probe: bool = False


class _History:
    """The times per chunk of the latest loads."""

    def __init__(self) -> None:
        self._samples = deque[LoadSample](maxlen=SAMPLES)
        self.best_chunk_s = 0.0
        """0 while there are too few samples."""

    def add(self, sample: LoadSample) -> None:
        for earlier in list(self._samples):
            if sample.load is not None and earlier.load == sample.load:
                self._samples.remove(earlier)
        self._samples.append(sample)
        if len(self._samples) == SAMPLES:
            self.best_chunk_s = min(each.seconds / each.chunks for each in self._samples)


class _FixedCost:
    """How much longer the latest loads delayed their requests than their source's rate predicts."""

    def __init__(self) -> None:
        self._samples_s = deque[float](maxlen=SAMPLES)
        self._measured_s = -inf

    def add(self, cost_s: float, now_s: float) -> None:
        # A longer delay is a stall, or the time of a source that has no rate yet.
        self._samples_s.append(min(max(0.0, cost_s), SHORT_LOAD_S))
        self._measured_s = now_s

    def estimate_s(self, now_s: float) -> float:
        is_known = len(self._samples_s) == SAMPLES and now_s < self._measured_s + FIXED_COST_AGE_S
        return min(self._samples_s) if is_known else 0.0


@define
class _Source:
    histories: dict[int, dict[int, _History]] = field(factory=lambda: defaultdict(dict))
    """By worker and size class."""
    fixed_costs: dict[int, _FixedCost] = field(factory=lambda: defaultdict(_FixedCost))
    """By size class."""
    timed_out_workers: set[int] = field(factory=set)
    """Those that have not probed the source successfully since a timeout."""
    probed_s: float = -inf
    probe_interval_s: float = PROBE_INTERVAL_MIN_S

    def estimate_chunk_s(self, worker: int, chunks: int) -> float:
        history = self.histories[worker].get(chunks.bit_length())
        return history.best_chunk_s if history else 0.0


class Rates:
    """Keeps samples by size class, which is the bit length of a number of chunks or tokens.

    A load is given as its number of chunks from each source.
    """

    def __init__(self) -> None:
        self._token_s: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=SAMPLES))
        self._short_prompts_s = deque[float](maxlen=SAMPLES)
        self._sources: dict[str, _Source] = {}
        self._workers: set[int] = set()
        self._running: dict[str, Mapping[str, int]] = {}
        """The load of each request that has one."""
        self._running_s: dict[str, float] = {}
        """Their estimates, until the next sample. A step can ask about the whole queue."""

    def record_prefill(self, tokens: int, token_s: float) -> None:
        self._token_s[tokens.bit_length()].append(token_s)

    def estimate_prefill_s(self, tokens: int, context_tokens: int) -> float:
        """Use the prefills closest to the context's length, because attention grows with it."""
        if not self._token_s:
            return inf
        longer = [size for size in self._token_s if size >= context_tokens.bit_length()]
        return tokens * median_low(self._token_s[min(longer, default=max(self._token_s))])

    def record_lone_prefill(self, tokens: int, seconds: float) -> None:
        """Also call this for a prompt that has shared no step with another request."""
        if tokens <= SHORT_PROMPT_TOKENS:
            self._short_prompts_s.append(seconds)

    def estimate_saved_s(self, hit_tokens: int, context_tokens: int, rest_tokens: int) -> float:
        """Return how much a hit shortens a lone prefill. Even a short rest takes a whole step."""
        if not self._token_s:
            return inf
        step_s = min(self._short_prompts_s, default=0.0)
        whole_s = self.estimate_prefill_s(hit_tokens + rest_tokens, context_tokens)
        rest_s = self.estimate_prefill_s(rest_tokens, context_tokens)
        return max(step_s, whole_s) - max(step_s, rest_s)

    def record_lone_load(self, load: Mapping[str, int], delay_s: float, now_s: float) -> None:
        """Note how long a load has delayed the only request of an engine, after its samples."""
        cost_s = delay_s - self.estimate_load_s(load)
        for each in self._list_fixed_costs(load):
            each.add(cost_s, now_s)

    def estimate_fixed_s(self, load: Mapping[str, int], now_s: float) -> float:
        """Return what `estimate_load_s` omits: latency, the upload, and the engine's own steps."""
        return max([each.estimate_s(now_s) for each in self._list_fixed_costs(load)], default=0.0)

    def _list_fixed_costs(self, load: Mapping[str, int]) -> list[_FixedCost]:
        size = sum(load.values()).bit_length()
        return [self._sources[name].fixed_costs[size] for name in load if name in self._sources]

    def record_load(self, sample: LoadSample) -> None:
        self._workers.add(sample.worker)
        self._running_s.clear()
        source = self._sources[sample.source] = self._sources.pop(sample.source, _Source())
        histories = source.histories[sample.worker]
        sizes = set(range(1, (EXTRAPOLATION_MAX * sample.chunks).bit_length() + 1))
        if sample.is_probe:
            # Latency can only make a small probe look slower than a large load, and never faster.
            chunk_s = sample.seconds / sample.chunks
            sizes.update(size for size in histories if chunk_s < histories[size].best_chunk_s)
            source.probe_interval_s = max(PROBE_INTERVAL_MIN_S, sample.seconds / PROBE_SHARE)
            source.timed_out_workers.discard(sample.worker)
        if sample.has_timed_out:
            source.timed_out_workers.add(sample.worker)
        for size in sizes:
            histories.setdefault(size, _History()).add(sample)
        if len(self._sources) > SOURCES_MAX:
            del self._sources[next(iter(self._sources))]

    def start_load(self, request: str, load: Mapping[str, int]) -> None:
        self._running[request] = load

    def end_load(self, request: str) -> None:
        self._running.pop(request, None)
        self._running_s.pop(request, None)

    def estimate_load_s(self, load: Mapping[str, int]) -> float:
        """Return the slowest worker's time. A source with too few samples takes none."""
        totals = dict.fromkeys(self._workers, 0.0)
        for name in load.keys() & self._sources.keys():
            for worker in totals:
                chunk_s = self._sources[name].estimate_chunk_s(worker, load[name])
                totals[worker] += load[name] * chunk_s
        return max(totals.values(), default=0.0)

    def estimate_shared_load_s(self, load: Mapping[str, int]) -> float:
        """Return the time beside the running loads, with which a new one takes turns."""
        for request in self._running.keys() - self._running_s.keys():
            self._running_s[request] = self.estimate_load_s(self._running[request])
        load_s = self.estimate_load_s(load)
        return load_s + fsum(min(load_s, other_s) for other_s in self._running_s.values())

    def has_timed_out(self, source: str) -> bool:
        return source in self._sources and bool(self._sources[source].timed_out_workers)

    def is_probe_outdated(self, source: str, now_s: float) -> bool:
        known = self._sources.get(source)
        return known is not None and now_s > known.probed_s + PROBE_OUTDATED_S

    def take_probe_size(self, source: str, chunks: int, now_s: float) -> int:
        """Return how many of a source's declined chunks to probe, or 0 if no probe is due."""
        known = self._sources.get(source)
        if known is None:
            return 0
        if now_s < known.probed_s + min(known.probe_interval_s, PROBE_INTERVAL_MAX_S):
            return 0
        known.probed_s = now_s
        if known.timed_out_workers:
            return 1
        load_s = self.estimate_load_s({source: chunks})
        return chunks if load_s <= PROBE_S else ceil(chunks * PROBE_S / load_s)


def is_load_too_slow(load_s: float, prefill_s: float, queue_s: float = 0.0) -> bool:
    """`queue_s` is the time to compute the prompts that are waiting."""
    return load_s > max(SHORT_LOAD_S, SLOWDOWN_MAX * prefill_s + QUEUE_SHARE * queue_s)
