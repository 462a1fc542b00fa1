"""Resolves host names in background threads.

libzmq would call getaddrinfo in its one I/O thread, so a slow lookup of one peer would stall the
traffic to all of them.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from threading import Thread
from typing import Final

REFRESH_MS: Final = 500
"""Minimum interval between DNS lookups of an unreachable server."""
LOOKUPS_PER_ADDRESS: Final = 4
"""A name's next address is tried after this many lookups without a connection."""
_HOSTNAME_ADDRESS: Final = re.compile(r"tcp://(?![\d.]+:)(\w[\w.-]*):(\d+)")


class Resolver:
    """Maps server addresses to the addresses that connections use.

    Chaos tests replace `Resolver.current` to route connections through their relay.
    """

    current: Resolver

    def make_dns_lookup(self, address: str) -> Callable[[], Sequence[str]] | None:
        """Return a blocking function that lists the numeric forms of `address`, IPv4 first.

        The function raises OSError on failure. Return None if the address needs no lookup.
        """
        match = _HOSTNAME_ADDRESS.fullmatch(address)
        if match is None:
            return None
        host, port = match.groups()

        def resolve_address() -> list[str]:
            results = socket.getaddrinfo(host, None, socket.AF_UNSPEC, socket.SOCK_STREAM)
            hosts = {str(result[4][0]) for result in results}
            return sorted(
                f"tcp://[{ip}]:{port}" if ":" in ip else f"tcp://{ip}:{port}" for ip in hosts
            )

        return resolve_address

    def choose_direct_sockets(self, address: str, name: str, port: str) -> tuple[str, str]:
        """Return the Unix socket name and TCP port to use, given those that a server offers."""
        return name, port


Resolver.current = Resolver()


class DnsLookup:
    """Repeated background DNS lookups of one server, at most one at a time.

    `address` is the address to try, or "" before the first result. Once `has_connected` is set, it
    is kept for as long as the name has it.
    """

    def __init__(self, resolve: Callable[[], Sequence[str]], notify: Callable[[], None]) -> None:
        self.address = ""
        self.has_connected = False
        self._lookups = 0
        self._resolve = resolve
        self._notify = notify
        self._thread = Thread()
        self._due_ms = 0

    def refresh(self, now_ms: int) -> None:
        if now_ms >= self._due_ms and not self._thread.is_alive():
            self._due_ms = now_ms + REFRESH_MS
            self._thread = Thread(target=self._run_lookup, name="pinfold-dns", daemon=True)
            # If no thread can be started now, the next `refresh` tries again.
            with suppress(RuntimeError):
                self._thread.start()

    def _run_lookup(self) -> None:
        with suppress(OSError, UnicodeError):
            addresses = self._resolve()
            address = addresses[self._lookups // LOOKUPS_PER_ADDRESS % len(addresses)]
            self._lookups += 1
            if address != self.address and not (self.has_connected and self.address in addresses):
                self.address = address
                self.has_connected = False
                self._notify()
