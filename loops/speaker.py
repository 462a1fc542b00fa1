"""The wire as a driver sees it: what can't be encoded is a bug of ours towards one peer. It is logged, and others are served."""

from __future__ import annotations

from typing import Any

from ..core.driver import Wire
from ..transport.base import MisuseError
from .logs import Log


class Speaker:
    """See the module."""

    def __init__(self, wire: Wire, log: Log) -> None:
        self._wire = wire
        self._log = log

    def send(self, target: str, message: Any) -> None:
        try:
            self._wire.send(target, message)
        except MisuseError as error:
            self._log.error("failed to send a message", peer=target, reason=str(error))
