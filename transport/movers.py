"""Worker threads that move large payloads through a server's direct sockets.

The event loop decides what is sent and where bytes are received. A mover then makes the system
calls, which copy without the GIL, so that the sockets of several clients are served in parallel.
"""

from __future__ import annotations

import os
import select
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from time import monotonic
from typing import Final

from pinfold.transport.base import MIB

MOVER_BYTES_MIN: Final = 2 * MIB + 4_096
"""The event loop moves less than this itself, which is cheaper than waking a thread."""
THREADS_MAX: Final = 16
WAIT_MS: Final = 10
"""How long a mover waits for its socket. Then the event loop watches the socket again."""
SLICE_S: Final = 0.05
"""The longest turn of one socket, so that a slow peer does not keep a thread from the others."""


class Movers:
    """The mover threads. The event loop calls `finish_socket_transfers` if `fd` is readable."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(THREADS_MAX, "pinfold-mover")
        self._finished: deque[tuple[Future[None], Callable[[], None]]] = deque()
        self.fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def start_socket_transfer(
        self, socket_fd: int, event: int, move: Callable[[], bool], on_end: Callable[[], None]
    ) -> None:
        """Call `move` in a thread whenever the socket has the poll `event`, until it returns False.

        `move` must not block. `on_end` runs in the event loop, also if the turn has ended early.
        """

        def report_end(turn: Future[None]) -> None:
            self._finished.append((turn, on_end))
            os.eventfd_write(self.fd, 1)

        self._threads.submit(_transfer_until_blocked, socket_fd, event, move).add_done_callback(
            report_end
        )

    def finish_socket_transfers(self) -> None:
        os.eventfd_read(self.fd)
        while self._finished:
            turn, on_end = self._finished.popleft()
            turn.result()  # re-raises a bug
            on_end()

    def close(self) -> None:
        """Wait for the threads. Close their sockets first."""
        self._threads.shutdown()
        self._finished.clear()
        os.close(self.fd)


def _transfer_until_blocked(socket_fd: int, event: int, move: Callable[[], bool]) -> None:
    poller, until_s = select.poll(), monotonic() + SLICE_S
    poller.register(socket_fd, event)
    while move() and monotonic() < until_s and poller.poll(WAIT_MS):
        pass
