"""The event loop of a socket transport, which waits for input and decodes it into messages."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Final

from pinfold.core.errors import PeerError
from pinfold.core.ids import Peer
from pinfold.transport.base import (
    BadBytes,
    IdentityTaken,
    Limits,
    WireClosed,
    WrongStore,
    is_endpoint,
)
from pinfold.transport.codec import open_envelope, open_parcel, wrong_version
from pinfold.transport.direct import Pipe
from pinfold.transport.envelope import MAGIC, VERSION, Envelope
from pinfold.transport.polled import PolledBase, monotonic_ms
from pinfold.transport.queues import Assembler, unpack_part
from pinfold.transport.sockets import Dealer, Router, Selector

_CHORE_MS: Final = 50
_RETRY_MS: Final = 1
"""Retry interval for a backlog. A ROUTER socket cannot signal that one peer's queue has space."""

Connection = str | bytes
"""A connection's key: the endpoint if it is outgoing, or the routing ID if it is incoming."""


class Reactor(PolledBase):
    """The polling and decoding loop of a socket transport. Subclasses own the connections."""

    def __init__(self, name: str, store_id: str, limits: Limits) -> None:
        super().__init__(name, store_id, limits)
        self.ready_fds: tuple[int, ...] = ()
        """The readable descriptors among the `fds` of the last poll."""
        self._version = VERSION  # protocol version of the batch being read
        self._assembler = Assembler(limits, self.counters)
        self._inbox: list[tuple[Peer, Any]] = []
        self._selector = Selector()
        self._now_ms = self._chore_ms = 0
        self._fatal: IdentityTaken | None = None
        self._selector.listen(self._wake_fd, self._send_posts)

    @abstractmethod
    def _leave(self) -> bool:
        """Send the queued messages. Return True if some must be retried soon."""

    @abstractmethod
    def _chores(self, now_ms: int) -> None:
        """Handle timeouts and other periodic connection maintenance."""

    @abstractmethod
    def _admit(self, connection: Connection, envelope: Envelope) -> Peer | None:
        """Return a message's sender, or None if the transport has consumed the message.

        Raise `PeerError` to refuse the message.
        """

    @abstractmethod
    def _refuse(self, connection: Connection, error: PeerError) -> None:
        """Handle invalid input from a peer."""

    def poll(self, timeout_ms: int, fds: Sequence[int] = ()) -> list[tuple[Peer, Any]]:
        """Wait for messages and return them (see `base.PolledWire`).

        Raise `IdentityTaken` once the identity conflict is certain, and `WireClosed` after a close.
        """
        self._check()
        self._selector.watch(tuple(fds))
        self._now_ms = monotonic_ms()
        until_ms = self._now_ms + timeout_ms
        while True:
            self._turn(until_ms)
            if self._closing:
                self.close()
                raise WireClosed("the transport was closed by another thread")
            if self._fatal is not None:
                raise self._fatal
            if (
                self._inbox
                or self._news
                or self._woken
                or self.ready_fds
                or self._now_ms >= until_ms
            ):
                break
        self._news = self._woken = False
        inbox, self._inbox = self._inbox, []
        self.counters.received += len(inbox)
        return inbox

    def _turn(self, until_ms: int) -> None:
        """Run one iteration: flush the outboxes, wait, read each ready socket, and run the timers.

        Reading each socket takes a bounded time. The timers run last so that, after this process
        has stalled, it reads its peers' messages before it can consider the peers silent.
        """
        retry = self._leave()
        wait_ms = 0
        if not (self._inbox or self._news or self._woken):
            wait_ms = (
                min(until_ms, self._chore_ms, self._now_ms + _RETRY_MS if retry else until_ms)
                - self._now_ms
            )
        self.ready_fds = tuple(self._selector.turn(max(0, wait_ms)))
        self._now_ms = monotonic_ms()
        if self._now_ms >= self._chore_ms:
            self._chore_ms = self._now_ms + _CHORE_MS
            self._chores(self._now_ms)

    def _read(self, ends: Dealer | Router | Pipe, take: Callable[[Any], None]) -> None:
        """Pass the input of one socket to `handle`, for a bounded time."""
        self._now_ms = monotonic_ms()
        until_ms = self._now_ms + self.limits.turn_ms
        for _ in range(self.limits.poll_batch):
            got = ends.receive()
            if got is None:
                break
            take(got)
            if not ends.waits():
                break
            self._now_ms = monotonic_ms()
            if self._now_ms > until_ms:
                break
        if isinstance(ends, Pipe) and ends.waits():
            # epoll will not report frames that are already in the pipe's read buffer.
            self._selector.used(ends.fd)

    def _take(self, connection: Connection, frames: list[memoryview]) -> None:
        """Decode one ZeroMQ message.

        A refused envelope does not affect the other envelopes in its batch.
        """
        self.counters.bytes_received += sum(map(len, frames))
        self._version = VERSION
        try:
            if len(frames) != 1:
                raise BadBytes("unexpected multipart message")
            part = unpack_part(frames[0])
            if part is not None:
                done = self._assembler.add(connection, *part)
                if done is not None:
                    self._inbox.append((Peer(done[0]), done[1]))
                return
            envelopes = open_parcel(frames[0], limits=self.limits)
            self._version = frames[0][len(MAGIC)]
        except PeerError as error:
            self._refuse(connection, error)
            return
        for data in envelopes:
            try:
                self._open(connection, open_envelope(data, limits=self.limits))
            except PeerError as error:
                self._refuse(connection, error)

    def _open(self, connection: Connection, envelope: Envelope) -> None:
        if self._version != VERSION and is_endpoint(envelope.source):  # only clients may be older
            raise wrong_version(self._version)
        if self.store_id and envelope.store not in ("", self.store_id):
            raise WrongStore(
                f"the peer belongs to store {envelope.store}, expected {self.store_id}: check the "
                "address. If the directory has lost its metadata, stop it and run `pinfold "
                "restore` with a backup or --from-nodes"
            )
        source = self._admit(connection, envelope)
        if source is None:
            return
        if envelope.groups:
            self._assembler.begin(connection, source, envelope, self._now_ms)
        else:
            self._inbox.append((source, envelope.message))
