"""The log of the simulated servers, which checks their warnings instead of writing them."""

from __future__ import annotations

from typing import Any, Final

from attrs import define, field

from pinfold.core.errors import InvariantViolation
from pinfold.loops.logs import LEVELS, Log

DROPPED: Final = "dropped a message"
DENIALS: Final = (
    "refused a request",
    "denied access to another tenant's group; reported it as unknown",
)
"""The warnings about a client that asks for more than its access key allows."""


@define
class Excuses:
    """The reasons for warnings that a run has given its servers so far."""

    had_fault: bool = True
    """A caller that injects no fault, or that reports its first, clears this at the start."""
    has_confined_client: bool = False


@define
class ServerLog(Log):
    excuses: Excuses = field(factory=Excuses)
    """Shared with the logs that `bind` returns."""

    def warn_rate_limited(self, kind: str, event: str, **fields: Any) -> None:
        self.warning(event, kind=kind, **fields)  # the limit would depend on real time

    def write_line(self, level: str, event: str, fields: dict[str, Any]) -> None:
        """QUIET-1: a server warns only after a fault, and no fault makes it drop a message."""
        if LEVELS[level] < LEVELS["warning"]:
            return
        if self.excuses.had_fault and event != DROPPED:
            return
        if self.excuses.has_confined_client and event in DENIALS:
            return
        raise InvariantViolation("QUIET-1", f"a server logs {event!r} without a cause: {fields}")
