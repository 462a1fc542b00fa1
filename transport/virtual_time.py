"""A virtual clock, which jumps from one scheduled event to the next without waiting."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable

from pinfold.core.errors import InvariantViolation


class VirtualTime(ABC):
    """Runs state machines on one virtual clock, in milliseconds.

    A subclass runs the events that are due, and lists the times of future ones.
    """

    STEPS_MAX = 1_000_000
    """Maximum steps at one instant. More steps count as a livelock."""

    now = 0
    steps = 0
    _steps_at_settle = 0

    @abstractmethod
    def _run_due_events(self) -> bool:
        """Run the events that are due now, and return whether there were any."""

    @abstractmethod
    def _iter_scheduled_times(self) -> Iterable[int]:
        """Return the times at which events are scheduled."""

    def settle(self) -> None:
        """Run until no message, completion or alarm is due at the current time."""
        self._steps_at_settle = self.steps
        while self._run_due_events():
            pass

    def count_step(self) -> None:
        """Count one state machine step. Raise `InvariantViolation` (LIVE-1) on a livelock."""
        self.steps += 1
        if self.steps - self._steps_at_settle > self.STEPS_MAX:
            raise InvariantViolation(
                "LIVE-1", f"livelock: {self.STEPS_MAX} steps without time advancing"
            )

    def next_ms(self) -> int | None:
        """Return the time of the next future event, or None if none is scheduled."""
        return min((at for at in self._iter_scheduled_times() if at > self.now), default=None)

    def advance(self, ms: int) -> None:
        """Advance the clock by `ms`, running each event at its scheduled time."""
        end = self.now + ms
        self.settle()
        while (at := self.next_ms()) is not None and at <= end:
            self.now = at
            self.settle()
        self.now = end
        self.settle()
