"""Measures prefills, loads and stores, and skips the transfers that would lose time.

A transfer loses time if it takes longer than computing its tokens. See slow caches in
specs/transformers.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from threading import Lock
from typing import Any, Final

import transformers

from pinfold.engines.rates import (
    PROBE_SHARE,
    SHORT_LOAD_S,
    SLOWDOWN_MAX,
    LoadSample,
    Rates,
    is_load_too_slow,
)
from pinfold.system.clock import monotonic

LOSSES_TO_BEGIN: Final = 2
"""Nothing is skipped until this many transfers have each lost over `SHORT_LOAD_S`."""
CALLS_PER_PROBE: Final = 8
"""The calls that skip their transfers between two probes, because a probe delays its caller."""
_transformers: Final[Any] = transformers  # untyped, because transformers exports its names lazily


class Speeds:
    """What the calls of one `PrefixCache` have measured. Thread-safe.

    A source is a node's tier. Each transfer is given as its chunks and their number of tokens.
    """

    def __init__(self, on_skip: Callable[[], None]) -> None:
        self._on_skip = on_skip
        self._lock = Lock()
        self._rates = Rates()
        self._sources: set[str] = set()
        self._store_source = ""
        """The source from which a store was last read back."""
        self._losses = 0
        self._skipping_calls = 0
        """Those since the last probe."""
        self._next_probe_s = -inf

    def record_prefill(self, tokens: int, seconds: float) -> None:
        with self._lock:
            self._rates.record_prefill(tokens, seconds / tokens)

    def record_transfer(self, tokens: int, seconds: float) -> bool:
        """Return whether a load or a store has lost time."""
        with self._lock:
            has_lost = seconds - self._rates.estimate_prefill_s(tokens, tokens) > SHORT_LOAD_S
            self._losses += has_lost
        return has_lost

    def record_load(self, sample: LoadSample, *, is_read_back: bool) -> None:
        with self._lock:
            self._rates.record_load(sample)
            self._sources.add(sample.source)
            if is_read_back:
                self._store_source = sample.source

    @property
    def has_begun(self) -> bool:
        return self._losses >= LOSSES_TO_BEGIN

    def is_store_source_measured(self, chunks: int) -> bool:
        with self._lock:
            return self._rates.estimate_load_s({self._store_source: chunks}) > 0

    def is_source_slow(self, source: str, chunks: int, tokens: int) -> bool:
        with self._lock:
            load_s = self._rates.estimate_load_s({source: chunks})
            prefill_s = self._rates.estimate_prefill_s(tokens, tokens)
        # An engine accepts a slowdown because it computes other requests meanwhile. A call cannot.
        return self.has_begun and is_load_too_slow(load_s, prefill_s / SLOWDOWN_MAX)

    def is_store_source_slow(self, chunks: int, tokens: int) -> bool:
        return self.is_source_slow(self._store_source, chunks, tokens)

    def is_every_source_slow(self, chunks: int, tokens: int) -> bool:
        with self._lock:
            sources = list(self._sources)
        return bool(sources) and all(self.is_source_slow(each, chunks, tokens) for each in sources)

    def take_probe(self) -> bool:
        """Return whether a call should make slow transfers all the same, to measure them again."""
        with self._lock:
            is_due = self._skipping_calls >= CALLS_PER_PROBE and monotonic() >= self._next_probe_s
            self._skipping_calls = 0 if is_due else self._skipping_calls + 1
        if not is_due:
            self._on_skip()
        return is_due

    def charge_probe(self, seconds: float) -> None:
        """Delay the next probe, so that probes take a bounded share of the time."""
        with self._lock:
            self._next_probe_s = max(self._next_probe_s, monotonic()) + seconds / PROBE_SHARE


class CallTimer:
    """The measurements and decisions of one call.

    With `is_text` false, it records and skips nothing, because a hit also saves an image's encoder,
    and that time does not follow the number of tokens.
    """

    def __init__(self, speeds: Speeds, *, is_text: bool) -> None:
        self._speeds = speeds
        self._is_text = is_text
        self._is_probe: bool | None = None
        """None until the call meets a slow transfer."""
        self._prefill_tokens = 0
        """0 unless a prefill is being timed."""
        self._prefill_started_s = 0.0

    def add_logits_processor(self, processors: Iterable[Any] | None) -> Any:
        """Return the caller's processors, and one that sees the end of the prefill."""
        return _transformers.LogitsProcessorList([*(processors or ()), self._end_prefill])

    def start_prefill(self, tokens: int) -> None:
        self._prefill_tokens = tokens if self._is_text else 0
        self._prefill_started_s = monotonic()

    def _end_prefill(self, input_ids: Any, scores: Any) -> Any:
        if self._prefill_tokens:
            scores[0, 0].item()  # waits for the device, as `generate` is about to
            self._speeds.record_prefill(self._prefill_tokens, monotonic() - self._prefill_started_s)
            self._prefill_tokens = 0
        return scores

    def should_skip_cache(self, chunks: int, tokens: int) -> bool:
        """Return whether even the checksum of the weights and the lookup would be wasted."""
        return self._should_skip(self._speeds.is_every_source_slow(chunks, tokens))

    def should_skip_load(self, source: str, chunks: int, tokens: int) -> bool:
        return self._should_skip(self._speeds.is_source_slow(source, chunks, tokens))

    def should_skip_store(self, chunks: int, tokens: int) -> bool:
        """The numbers are those of the hit that the store would allow."""
        return self._should_skip(self._speeds.is_store_source_slow(chunks, tokens))

    def _should_skip(self, is_slow: bool) -> bool:
        if not (is_slow and self._is_text):
            return False
        if self._is_probe is None:
            self._is_probe = self._speeds.take_probe()
        return not self._is_probe

    def record_load(
        self, source: str, chunks: int, tokens: int, seconds: float, *, is_whole: bool
    ) -> None:
        """A load that has stopped early counts only if it has lost time even so."""
        self._account_for(seconds)
        if self._is_text and (self._speeds.record_transfer(tokens, seconds) or is_whole):
            self._speeds.record_load(self._make_sample(source, chunks, seconds), is_read_back=False)

    def record_store(self, chunks: int, tokens: int, seconds: float) -> bool:
        """Return whether to read the store back, because only a load shows what its hits take."""
        self._account_for(seconds)
        if not self._is_text:
            return False
        has_lost = self._speeds.record_transfer(tokens, seconds)
        is_in_doubt = has_lost or not self._speeds.is_store_source_measured(chunks)
        return self._speeds.has_begun and bool(self._is_probe or is_in_doubt)

    def record_read_back(self, source: str, chunks: int, seconds: float, unread_s: float) -> None:
        """`unread_s` is the estimate for those of the chunks that were not read."""
        self._account_for(seconds)
        sample = self._make_sample(source, chunks, seconds + unread_s)
        self._speeds.record_load(sample, is_read_back=True)

    def _account_for(self, transfer_s: float) -> None:
        self._prefill_started_s += transfer_s  # a batch stores before its first token
        if self._is_probe:
            self._speeds.charge_probe(transfer_s)

    def _make_sample(self, source: str, chunks: int, seconds: float) -> LoadSample:
        return LoadSample(0, source, chunks, seconds, is_probe=bool(self._is_probe))
