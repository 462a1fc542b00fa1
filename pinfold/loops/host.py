"""The event loops of the directory, node and client: step the received events, commit, then send.

The clock, transport, metadata store and storage I/O are injected. `pinfold.processes` and
`pinfold.client` supply real ones and `pinfold.verify.simulator` virtual ones, so the simulator
tests the loops that run in production.
"""

from __future__ import annotations

from typing import Protocol

TURN_MS_MAX = 1_000
"""A loop turns at least this often."""


class Host(Protocol):
    """The process around a loop: its time, and why it should end.

    - `clock_us`: microseconds since any beginning; never goes back.
    - `pause`: let time pass; nothing else happens in this process.
    - `reason`: "" while the process should go on. `fds`: what is readable when that may have
      changed; `look` then finds out.
    """

    reason: str

    @property
    def fds(self) -> tuple[int, ...]: ...

    def clock_us(self) -> int: ...

    def pause(self, ms: int) -> None: ...

    def look(self, ready: tuple[int, ...]) -> None: ...
