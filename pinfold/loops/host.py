"""The interface between an event loop and the process that runs it.

The clock, transport, metadata store and storage I/O are injected. `pinfold.processes` and
`pinfold.client` supply real ones and `pinfold.verify.simulator` virtual ones, so the simulator
tests the loops that run in production.
"""

from __future__ import annotations

from typing import Protocol

POLL_MS_MAX = 1_000
"""Maximum time that a loop waits for input before it runs another iteration."""


class Host(Protocol):
    """The process that runs a loop, which provides its clock and its stop signal.

    - `clock_us`: return monotonic time in microseconds, from any origin.
    - `pause`: block the whole process for a while.
    - `stop_reason`: why the process should exit, or "" while it should keep running.
    - `fds`: descriptors that become readable when `stop_reason` may have changed.
    - `on_readable`: handle the readable descriptors, and update `stop_reason`.
    """

    stop_reason: str

    @property
    def fds(self) -> tuple[int, ...]: ...

    def clock_us(self) -> int: ...

    def pause(self, ms: int) -> None: ...

    def on_readable(self, ready: tuple[int, ...]) -> None: ...
