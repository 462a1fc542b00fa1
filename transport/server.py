"""The transport of a server, which also receives write runs and provides flow control."""

from __future__ import annotations

from functools import cached_property

from pinfold.core.errors import PeerError
from pinfold.core.ids import Peer
from pinfold.transport.base import BadBytes
from pinfold.transport.direct import Pipe
from pinfold.transport.envelope import Envelope, WriteRun
from pinfold.transport.listener import Listener
from pinfold.transport.polled import monotonic_ms
from pinfold.transport.queues import Seat
from pinfold.transport.reactor import Connection
from pinfold.transport.runs import RunReceiver, Sink, private_buffers

STALL_MS = 2_000
"""How long a stalled sender keeps its connection and buffer while other senders need a buffer."""


class ServerWire(Listener):
    """A `Listener`, with the same arguments, that also receives write runs (`runs.py`).

    `poll` returns the writes of a run as individual messages.
    """

    sink: Sink | None = None
    reports_sending = False
    """Whether `poll` also returns after responses were sent, so that the loop can produce more."""

    @cached_property
    def _receivers(self) -> dict[Pipe, RunReceiver]:
        return {}

    @cached_property
    def _paused(self) -> dict[Pipe, Seat]:
        return {}

    @cached_property
    def _sending(self) -> dict[str, Seat]:
        return {}

    def unsent(self) -> dict[str, int]:
        """Return the size of the unsent responses of each client."""
        sizes = {
            name: seat.outbox.bytes + (seat.near.unsent if seat.near else 0)
            for name, seat in self._sending.items()
        }
        for name in [name for name, size in sizes.items() if not size]:
            del self._sending[name]
        return sizes

    def receiving(self) -> dict[Peer, str]:
        """Return the token of the write that each client is currently sending."""
        return {
            each.source: each.items[0].write.token
            for each in self._receivers.values()
            if each.items
        }

    def shed(self, client: str) -> None:
        """Drop the queued responses of a client that `unsent_bytes` lists."""
        seat = self._sending.pop(client)
        self.counters.abandoned += seat.outbox.clear()
        if seat.near is not None:
            self._leave_seat(seat, seat.near)

    def _pump_seat(self, seat: Seat) -> None:
        before = seat.outbox.bytes
        super()._pump_seat(seat)
        if self.sink is not None and (seat.outbox.bytes or (seat.near and seat.near.unsent)):
            self._sending[seat.identity] = seat
        if self.reports_sending and (seat.outbox.bytes < before or not before):
            self._news = True

    def _admit(self, connection: Connection, envelope: Envelope) -> Peer | None:
        source = super()._admit(connection, envelope)
        if source is None or not isinstance(envelope.message, WriteRun):
            return source
        seat = self._seats.at(connection) if isinstance(connection, bytes) else None
        if seat is None or seat.near is None:
            raise BadBytes("a run of writes needs a direct socket")
        pipe = seat.near
        if pipe not in self._receivers:
            self._receivers[pipe] = RunReceiver(pipe, source, self.limits, self._memory)
        try:
            self._receivers[pipe].begin(envelope.message, self._now_ms)
        except PeerError:
            self._leave_seat(seat, pipe)
            raise
        self.counters.bytes_received += sum(
            [sum(item.sizes) for item in envelope.message.items if not item.shared]
        )
        self._receive_run(seat, pipe)
        return None

    def _receive_run(self, seat: Seat, pipe: Pipe) -> None:
        receiver = self._receivers[pipe]
        self._inbox += [
            (receiver.source, write)
            for write in receiver.receive(self.sink or private_buffers, monotonic_ms())
        ]
        pipe.is_raw = bool(receiver.items)
        if receiver.is_paused:
            self._paused[pipe] = seat
        else:
            self._paused.pop(pipe, None)
        self._selector.pause(pipe.fd, receiver.is_paused)

    def _read_seat(self, seat: Seat, pipe: Pipe) -> None:
        if pipe.is_raw:
            self._receive_run(seat, pipe)
        super()._read_seat(seat, pipe)

    def _leave(self) -> bool:
        for pipe, seat in list(self._paused.items()):
            left = len(self._receivers[pipe].items)
            self._read_seat(seat, pipe)
            if pipe in self._paused and len(self._receivers[pipe].items) != left:
                self._paused[pipe] = self._paused.pop(pipe)  # move to the end, for round-robin
        return super()._leave()

    def _chores(self, now_ms: int) -> None:
        super()._chores(now_ms)
        for pipe, receiver in list(self._receivers.items()):
            if receiver.items:
                # The next read delivers a stalled run's complete writes.
                self._selector.used(pipe.fd)
                if now_ms - receiver.active_ms >= (
                    STALL_MS if self._paused else self.limits.assembly_ms
                ):
                    pipe.over = True

    def _end_near(self, pipe: Pipe) -> None:
        self.counters.incomplete += pipe.is_raw
        self._receivers.pop(pipe, None)
        self._paused.pop(pipe, None)
        super()._end_near(pipe)

    def _close_more(self) -> int:
        self.sink = None
        self._receivers.clear()
        return super()._close_more()
