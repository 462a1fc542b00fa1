"""Virtual time: it passes without anybody waiting, and stops at each instant at which something is
due.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable

from pinfold.core.errors import InvariantViolation


class VirtualTime(ABC):
    """Machines on one clock, in ms.

    A subclass says what is due now, and when the next thing will be.
    """

    STEPS_MAX = 1_000_000
    """Steps at one instant, after which the machines are said to talk in circles."""

    now = 0
    steps = 0
    _begun = 0

    @abstractmethod
    def _round(self) -> bool:
        """Do what is due at this instant. Was there anything?"""

    @abstractmethod
    def _instants(self) -> Iterable[int]:
        """When something will be due."""

    def settle(self) -> None:
        """Run until nothing is due at this instant: no message, no completion, no alarm."""
        self._begun = self.steps
        while self._round():
            pass

    def count_step(self) -> None:
        """A machine makes a step. Raises `InvariantViolation` (LIVE-1)."""
        self.steps += 1
        if self.steps - self._begun > self.STEPS_MAX:
            raise InvariantViolation(
                "LIVE-1", f"livelock: {self.STEPS_MAX} steps without time advancing"
            )

    def next_ms(self) -> int | None:
        return min((at for at in self._instants() if at > self.now), default=None)

    def advance(self, ms: int) -> None:
        """Let `ms` pass, stopping at each instant at which something is due."""
        end = self.now + ms
        self.settle()
        while (at := self.next_ms()) is not None and at <= end:
            self.now = at
            self.settle()
        self.now = end
        self.settle()
