"""A descriptor with which one thread wakes another: an eventfd on Linux, and otherwise a pipe."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

_PIPE_BYTES: Final = 65_536


class Wakeup:
    """`fd` is readable from `set` until `clear`, which never block.

    After `close`, `fd` is -1 and both do nothing, because the descriptor may have been reused. The
    caller keeps `close` from running at the same time as they do.
    """

    def __init__(self) -> None:
        self._signal: Callable[[], object]
        self._drain: Callable[[], object]
        if sys.platform == "linux" and hasattr(os, "eventfd"):
            self.fd = self._write_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            self._signal = partial(os.eventfd_write, self.fd, 1)
            self._drain = partial(os.eventfd_read, self.fd)
        else:
            self.fd, self._write_fd = os.pipe()
            os.set_blocking(self.fd, False)
            os.set_blocking(self._write_fd, False)
            self._signal = partial(os.write, self._write_fd, b"\0")
            self._drain = partial(os.read, self.fd, _PIPE_BYTES)

    def set(self) -> None:
        if self.fd >= 0:
            with suppress(BlockingIOError):  # a full pipe is readable already
                self._signal()

    def clear(self) -> None:
        if self.fd >= 0:
            with suppress(BlockingIOError):
                self._drain()

    def close(self) -> None:
        descriptors = {self.fd, self._write_fd} - {-1}
        self.fd = self._write_fd = -1
        for descriptor in descriptors:
            os.close(descriptor)
