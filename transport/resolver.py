"""Resolves host names in background threads.

libzmq would call getaddrinfo in its one I/O thread, so a slow lookup of one peer would stall the
traffic to all of them.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from contextlib import suppress
from threading import Thread
from typing import Final

REFRESH_MS: Final = 500
"""Minimum interval between lookups of a server that is unreachable."""
_NAMED: Final = re.compile(r"tcp://(?![\d.]+:)(\w[\w.-]*):(\d+)")


class Resolver:
    """Decides where connections go.

    The chaos kit replaces `Resolver.current` to route them through its relay.
    """

    current: Resolver

    def lookup_for(self, address: str) -> Callable[[], str] | None:
        """A blocking function that returns the numeric form of `address` or raises OSError.

        None if it needs no lookup.
        """
        named = _NAMED.fullmatch(address)
        if named is None:
            return None
        host, port = named.groups()
        return lambda: (
            f"tcp://{socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)[0][4][0]}:{port}"
        )

    def direct_sockets(self, address: str, name: str, port: str) -> tuple[str, str]:
        """Which to use of the Unix socket and the TCP port that the server at `address` offers."""
        return name, port


Resolver.current = Resolver()


class Lookup:
    """The repeated lookups of one server, at most one at a time.

    `address` is the last result: a failure does not erase it.
    """

    def __init__(self, resolve: Callable[[], str], notify: Callable[[], None]) -> None:
        self.address = ""
        self._resolve = resolve
        self._notify = notify
        self._thread = Thread()
        self._due_ms = 0

    def refresh(self, now_ms: int) -> None:
        if now_ms >= self._due_ms and not self._thread.is_alive():
            self._due_ms = now_ms + REFRESH_MS
            self._thread = Thread(target=self._run, name="pinfold-dns", daemon=True)
            with suppress(RuntimeError):  # out of threads: retried at the next refresh
                self._thread.start()

    def _run(self) -> None:
        with suppress(OSError, UnicodeError):
            address = self._resolve()
            if address != self.address:
                self.address = address
                self._notify()
