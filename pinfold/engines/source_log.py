"""Tells an operator which source's hits are recomputed and why, and when they load again."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from math import inf
from typing import Final, NamedTuple

from pinfold.engines.health import WARN_S
from pinfold.engines.rates import Rates, is_load_too_slow

DECLINED: Final = 'vllm:pinfold_tokens counts them as "declined"'


class _DeclinedHit(NamedTuple):
    """Its source is back once this hit would be loaded."""

    load: Mapping[str, int]
    prefill_s: float


class SourceLog:
    """Warns about a source at most once per reason and `WARN_S`, and then logs its return."""

    def __init__(self, rates: Rates, log: logging.Logger) -> None:
        self._rates = rates
        self._log = log
        self._off: dict[str, _DeclinedHit | None] = {}
        """The sources that were last logged as off. None stands for a timeout."""
        self._quiet_until_s: dict[tuple[str, bool], float] = {}
        """By source, and whether the reason was a timeout."""
        self._busy_quiet_until_s = -inf

    def note_sample(self, source: str, now_s: float) -> None:
        """Call after each sample that the rates have recorded."""
        if self._rates.has_timed_out(source):
            self.note_timeout(source, now_s)
        elif source in self._off and not self._is_too_slow(self._off[source]):
            del self._off[source]
            self._log.info("pinfold: loading hits from %s again", _format_source(source))

    def _is_too_slow(self, hit: _DeclinedHit | None) -> bool:
        if hit is None:
            return False
        return is_load_too_slow(self._rates.estimate_load_s(hit.load), hit.prefill_s)

    def note_timeout(self, source: str, now_s: float) -> None:
        if self._try_turn_off(source, None, now_s):
            self._warn(source, "a load from it has timed out")

    def note_slow_load(self, load: Mapping[str, int], prefill_s: float, now_s: float) -> None:
        """Call for a hit that is declined, and would be even without other loads."""
        source = self._find_slowest(load)
        if self._try_turn_off(source, _DeclinedHit(load, prefill_s), now_s):
            times = _format_times(load, self._rates.estimate_load_s(load), prefill_s)
            self._warn(source, f"it is too slow: {times}")

    def note_busy_link(self, load: Mapping[str, int], prefill_s: float, now_s: float) -> None:
        """Call for a hit that is declined only because of the running loads."""
        if now_s < self._busy_quiet_until_s:
            return
        self._busy_quiet_until_s = now_s + WARN_S
        self._log.info(
            "pinfold: recomputing some hits from %s, because of other loads: beside those, %s; %s",
            _format_source(self._find_slowest(load)),
            _format_times(load, self._rates.estimate_shared_load_s(load), prefill_s),
            DECLINED,
        )

    def _find_slowest(self, load: Mapping[str, int]) -> str:
        return max(load, key=lambda source: self._rates.estimate_load_s({source: load[source]}))

    def _try_turn_off(self, source: str, hit: _DeclinedHit | None, now_s: float) -> bool:
        warning = source, hit is None
        if source in self._off or now_s < self._quiet_until_s.get(warning, -inf):
            return False
        self._off[source] = hit
        self._quiet_until_s[warning] = now_s + WARN_S
        return True

    def _warn(self, source: str, reason: str) -> None:
        name = _format_source(source)
        self._log.warning(
            "pinfold: recomputing hits from %s, because %s; %s", name, reason, DECLINED
        )


def _format_source(source: str) -> str:
    """Without a cell list, the cell of each node is empty."""
    return "+".join(each.removeprefix("/") for each in source.split("+"))


def _format_times(load: Mapping[str, int], load_s: float, prefill_s: float) -> str:
    chunks = sum(load.values())
    return f"{chunks} chunks take {load_s:.2f} s to load, and {prefill_s:.2f} s to compute"
