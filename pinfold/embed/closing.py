"""The waits of a `LocalCache` that closes, which last for as long as its work advances.

The cache's own thread flushes and purges, and gives up if the disk stalls
(`pinfold/loops/node/stopping.py`). The callers only wait for that thread.
"""

from __future__ import annotations

import time
from math import inf
from typing import Final, Protocol, cast

from pinfold.client.loop import Loop
from pinfold.client.runner import GRACE_MS
from pinfold.loops.logs import Log
from pinfold.loops.node.stopping import STALL_MS
from pinfold.system.clock import monotonic_ms

CLOSE_MS: Final = 60_000
"""How long closing waits for the calls in flight, and for a thread that shows no progress."""
INTERRUPTED_FLUSH_MS: Final = 500
INTERRUPTED_WAIT_MS: Final = 1_000
"""After an interrupt, the flush and then the wait end within these times.

They let a cache with little left to write save it, and release its folder.
"""
POLL_S: Final = 0.02
UNFINISHED_PURGE: Final = (
    "a purge is unfinished, so the folder may still have its data: release the holds on its "
    "groups, check the disk, and open the folder again to resume it"
)


class Closing:
    """The time limits that a cache's thread shares with its callers. They only ever fall."""

    def __init__(self) -> None:
        self._flush_until_ms = inf
        self._wait_until_ms = inf
        self._progressed_ms = 0

    def limit_flush(self, limit_ms: int) -> None:
        self._flush_until_ms = min(self._flush_until_ms, monotonic_ms() + limit_ms)

    def interrupt(self) -> None:
        """End the flush and every wait for it, also the one at the process's exit."""
        self.limit_flush(INTERRUPTED_FLUSH_MS)
        self._wait_until_ms = min(self._wait_until_ms, monotonic_ms() + INTERRUPTED_WAIT_MS)

    def note_progress(self) -> None:
        self._progressed_ms = monotonic_ms()

    def is_flush_overdue(self) -> bool:
        return monotonic_ms() >= self._flush_until_ms

    def is_worth_waiting(self) -> bool:
        stalled_ms = self._progressed_ms + CLOSE_MS + GRACE_MS
        return monotonic_ms() < min(self._wait_until_ms, stalled_ms)


class ClosingWire(Protocol):
    """The transport of a `LocalCache`, which is closed once its node has stopped."""

    is_closed: bool
    closing: Closing
    log: Log

    def list_running_purges(self) -> set[str]: ...

    def count_copies(self) -> int: ...


def get_wire(loop: Loop) -> ClosingWire:
    return cast(ClosingWire, loop.transport)


def close_cache(loop: Loop, *, end_session: bool, timeout_ms: int | None = None) -> None:
    """Stop a cache, and wait for its flush and its purges. None stands for no time limit."""
    wire = get_wire(loop)
    # A purge waits for the session's holds, which cannot outlast the cache anyway.
    end_session = end_session or bool(wire.list_running_purges())
    if timeout_ms is None:
        loop.stop(end_session=end_session, timeout_ms=CLOSE_MS)
        wait_until_closed(loop)
    else:
        # A caller that only avoids the wait still gets a short flush in the background.
        wire.closing.limit_flush(max(timeout_ms, STALL_MS))
        loop.stop(end_session=end_session, timeout_ms=timeout_ms)
        wait_until_closed(loop, timeout_ms + GRACE_MS)


def wait_until_closed(loop: Loop, timeout_ms: float = inf) -> None:
    """Wait for the thread of a cache that is closing, while it shows progress."""
    if loop.is_in_io_thread():  # a future's callback cannot wait for its own thread
        return
    closing = get_wire(loop).closing
    closing.note_progress()
    until_ms = monotonic_ms() + timeout_ms
    while loop.is_io_thread_alive() and closing.is_worth_waiting() and monotonic_ms() < until_ms:
        loop.join_io_thread(POLL_S)


def wait_for_purges(loop: Loop, purges: set[str], timeout_ms: int | None) -> bool:
    """Wait while these purges of a running cache advance, and return whether they have finished."""
    wire = get_wire(loop)
    until_ms = inf if timeout_ms is None else monotonic_ms() + timeout_ms
    fewest_copies = wire.count_copies()
    advanced_ms = monotonic_ms()
    while purges & wire.list_running_purges():
        # Other users may put and delete for ever, so only a new minimum counts as progress.
        if (copies := wire.count_copies()) < fewest_copies:
            fewest_copies = copies
            advanced_ms = monotonic_ms()
        if loop.is_in_io_thread() or monotonic_ms() >= min(until_ms, advanced_ms + STALL_MS):
            return False
        time.sleep(POLL_S)
    return True
