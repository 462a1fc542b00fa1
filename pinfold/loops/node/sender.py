"""Transport wrappers through which a node's driver sends messages."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pinfold.core.driver import Wire
from pinfold.core.reports import Report
from pinfold.loops.logs import Log
from pinfold.loops.sender import SafeSender

if TYPE_CHECKING:
    from pinfold.loops.node.streams import NodeStreams


class StreamRouter:
    """Sends each of a node's messages on the stream that it belongs to, or else on `wire`."""

    def __init__(self, wire: Wire, streams: NodeStreams) -> None:
        self._wire = wire
        self._streams = streams

    def send(self, target: str, message: Any) -> None:
        if not self._streams.try_send(target, message):
            self._wire.send(target, message)


class ReportBatcher(SafeSender):
    """Merges a node's consecutive reports into one, which the directory applies in one step.

    Messages to each peer stay in order.
    """

    FACTS_MAX = 256

    def __init__(self, wire: Wire, log: Log) -> None:
        super().__init__(wire, log)
        self._pending: dict[str, Report] = {}

    def send(self, target: str, message: Any) -> None:
        pending = self._pending.pop(target, None)
        is_report = type(message) is Report
        if pending is not None:
            if (
                is_report
                and pending.incarnation == message.incarnation
                and len(pending.facts) < self.FACTS_MAX
            ):
                message = Report(pending.node, pending.incarnation, pending.facts + message.facts)
            else:
                super().send(target, pending)
        if is_report:
            self._pending[target] = message
        else:
            super().send(target, message)

    def flush(self) -> None:
        while self._pending:
            super().send(*self._pending.popitem())
