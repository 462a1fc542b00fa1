"""The transport wrapper through which a server's driver sends messages."""

from __future__ import annotations

from typing import Any

from pinfold.core.driver import Wire
from pinfold.loops.logs import Log
from pinfold.transport.base import MisuseError


class SafeSender:
    """A transport wrapper that logs an unserializable message instead of raising.

    Such a message is a local bug that affects one peer, so the other peers are still served.
    """

    def __init__(self, wire: Wire, log: Log) -> None:
        self._wire = wire
        self._log = log

    def send(self, target: str, message: Any) -> None:
        try:
            self._wire.send(target, message)
        except MisuseError as error:
            self._log.error("failed to send a message", peer=target, reason=str(error))
