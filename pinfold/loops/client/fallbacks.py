"""The log of a client that cannot open the socket through which it would get shared memory."""

from __future__ import annotations

import logging
from typing import Final

from pinfold.transport.interface import Connections
from pinfold.transport.keys import strip_public_key

LOG: Final = logging.getLogger("pinfold.links")


class FallbackLog:
    """Warns once per node that this client transfers blocks with, until the socket works again."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._used: set[str] = set()
        """The nodes with transfers since the last check, and those whose handshake is not over."""
        self._warned: set[str] = set()

    def on_transfer(self, node: str) -> None:
        self._used.add(node)

    def check(self) -> None:
        for node in self._used | self._warned:
            link = self._connections.find_link(node)
            if link is not None and link.is_connecting:
                continue
            self._used.discard(node)
            if link is None:
                self._warned.discard(node)
            elif link.socket_error and node not in self._warned:
                self._warned.add(node)
                LOG.warning(
                    "pinfold: the node at %s runs on this host, but transfers use a socket "
                    "instead of shared memory: %s",
                    strip_public_key(node),
                    link.socket_error,
                )
            elif link.local_socket and not link.socket_error and node in self._warned:
                self._warned.remove(node)
                LOG.info("pinfold: connected to %s again", link.local_socket.name)
