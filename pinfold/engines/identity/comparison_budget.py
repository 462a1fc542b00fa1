"""Limits the share of an engine's time that goes into comparing its weights after unknown calls."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from pinfold.system.clock import monotonic

SHARE_MAX: Final = 0.1
BURST_S: Final = 1.0
"""The time that comparisons may take in a row. One can always take longer, and is then a debt."""


class ComparisonBudget:
    """A token bucket of seconds."""

    def __init__(self) -> None:
        self._left_s = BURST_S
        self._refilled_s = monotonic()

    def has_time_left(self) -> bool:
        self._refill()
        return self._left_s > 0

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Charge the time of a comparison."""
        self._refill()
        started_s = monotonic()
        yield
        self._left_s -= monotonic() - started_s

    def _refill(self) -> None:
        now_s = monotonic()
        earned_s = (now_s - self._refilled_s) * SHARE_MAX
        self._left_s = min(BURST_S, self._left_s + earned_s)
        self._refilled_s = now_s
