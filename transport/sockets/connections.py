"""The two kinds of ZeroMQ sockets: a `Dealer` connects to a server, and a `Router` listens.

Reasons for the socket options:

- ROUTER_MANDATORY: otherwise a ROUTER drops an undeliverable message and reports success.
- NOBLOCK on every call: otherwise a send blocks forever if the pipe is full and the peer dies.
- LINGER, set at creation: otherwise shutdown waits indefinitely for a dead peer.
- IMMEDIATE: nothing is queued without a connection, so no stale message reaches a restarted server.
- ROUTER_HANDOVER: a routing ID is a random secret, so a repeated one is the same peer reconnecting,
  even if its old connection still looks alive. `queues.InboundTable`, not ZeroMQ, decides which
  peer may use which identity.

Two ZeroMQ features can abort the process with an assertion, and are not used:

- Heartbeats abort if a connection breaks while the receive queue is full (libzmq issues 3937, 4364
  and 4767). Instead, `links` repeats the handshake and TCP_MAXRT detects dead hosts. A hostile peer
  can still cause this abort by filling the queue, sending a ZeroMQ PING and resetting the
  connection.
- Multipart messages abort if the connection is reestablished between two frames. Each message
  therefore has one frame, apart from the routing ID.
"""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import zmq

from pinfold.core.errors import WorldError
from pinfold.system.callbacks import do_nothing
from pinfold.transport.base import CannotBind, CannotConnect, Limits
from pinfold.transport.keys import KeyPair, public_key_of, strip_public_key
from pinfold.transport.queues import (
    PART_HEADER_BYTES,
    InFlightFrames,
    OutgoingFrame,
    copy_if_in_caller_buffer,
)
from pinfold.transport.sockets.context import (
    ZAP_DOMAIN,
    Authorizer,
    RawSocket,
    SharedContext,
    ZapHandler,
    default_context,
    enable_curve,
)

_EVENT_FRAME: Final = struct.Struct("=HI")
"""A connection event and its value. The endpoint follows in a second, longer frame."""
_EVENT_LOST: Final = 0
"""Stands for an event whose frame is missing (libzmq issue 4216).

ZeroMQ does not repeat a send that a signal interrupts, and `setuid` signals all threads.
"""
_COPY_BELOW: Final = 64 * 1024
"""Frames below this size are copied, which is cheaper than a zero-copy send."""
_FRAMES_MAX: Final = 2
"""How many frames of one ZeroMQ message are kept, not counting the routing ID.

A valid message has one frame, so two are enough to recognize an invalid one.
"""


class NoRoute(Exception):
    """The connection with this routing ID no longer exists. Internal to this package."""


PeerCheck = Callable[[socket.socket], None]
"""Raises if the peer of a connection may not be served."""


@contextmanager
def _borrow_connection(frame: zmq.Frame) -> Iterator[socket.socket]:
    """Yield the socket at the descriptor that has delivered `frame`. Raises OSError.

    ZeroMQ may have closed that connection since, and the descriptor may belong to another.
    """
    connection = socket.socket(fileno=int(frame.get(zmq.SRCFD)))
    try:
        yield connection
    finally:
        connection.detach()


def _configure_socket(socket: RawSocket, limits: Limits) -> None:
    """Set the options that all sockets share. Call this before binding or connecting."""
    for option, value in (
        (zmq.LINGER, limits.linger_ms),
        (zmq.SNDHWM, limits.socket_frames),
        (zmq.RCVHWM, limits.socket_frames),
        (zmq.MAXMSGSIZE, limits.frame_bytes_max + PART_HEADER_BYTES),
        (zmq.HANDSHAKE_IVL, limits.handshake_ms),
        (zmq.TCP_MAXRT, limits.untaken_ms),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, 30),
        (zmq.TCP_KEEPALIVE_INTVL, 10),
        (zmq.TCP_KEEPALIVE_CNT, 3),
    ):
        socket.setsockopt(option, value)


def is_ipv6(endpoint: str) -> bool:
    """Return whether an endpoint has a literal IPv6 address, as in `tcp://[::1]:7400`."""
    return endpoint.startswith("tcp://[")


class _ZmqSocket:
    """The common base of `Dealer` and `Router`."""

    def __init__(
        self,
        kind: int,
        limits: Limits,
        error_type: type[WorldError],
        shared_context: SharedContext = default_context,
    ) -> None:
        self._shared_context = shared_context
        try:
            self.socket: RawSocket = shared_context.acquire().socket(kind)
        except zmq.ZMQError as error:
            shared_context.release()
            raise error_type(f"cannot create a socket: {error}") from error
        _configure_socket(self.socket, limits)
        self.monitor: RawSocket | None = None
        self._last_frame: zmq.Frame | None = None
        self.on_send: Callable[[Any], object] = do_nothing
        """Called with the socket at each send, so that the `Selector` queries its readiness
        again.
        """

    def has_input(self) -> bool:
        """Return whether another message is waiting. This is four times cheaper than a failed
        read.
        """
        return bool(int(self.socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN)

    def read_monitor_events(self) -> list[tuple[int, int]]:
        """Return the connection events since the last call, as ZeroMQ `(event, value)` pairs."""
        events: list[tuple[int, int]] = []
        while self.monitor is not None:
            try:
                frames = self.monitor.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                break
            # An event that has lost its endpoint arrives in one message with the next event.
            found = [_EVENT_FRAME.unpack(each) for each in frames if len(each) == _EVENT_FRAME.size]
            events += found or [(_EVENT_LOST, -1)]
        return events

    def _receive_frames(self) -> list[zmq.Frame]:
        """Return the frames of one ZeroMQ message, without copying or blocking.

        Raise `zmq.Again` if no message is waiting.
        """
        frame = self.socket.recv(zmq.NOBLOCK, copy=False)
        frames = [frame]
        while frame.more:
            frame = self.socket.recv(zmq.NOBLOCK, copy=False)
            if len(frames) < _FRAMES_MAX:
                frames.append(frame)
        return frames

    def _send_frame(
        self, frame: OutgoingFrame, routing_id: bytes = b"", in_flight: InFlightFrames | None = None
    ) -> bool:
        """Send one ZeroMQ message without blocking. Return False if the socket is full."""
        is_large = len(frame) >= _COPY_BELOW
        if is_large and in_flight is not None and not in_flight.has_capacity():
            return False
        try:
            data = copy_if_in_caller_buffer(frame)
        except MemoryError:
            return False
        self.on_send(self.socket)
        try:
            if routing_id:
                self.socket.send(routing_id, zmq.NOBLOCK | zmq.SNDMORE)
            tracker = self.socket.send(
                data,
                zmq.NOBLOCK,
                copy=not is_large,
                track=is_large and in_flight is not None,
            )
        except zmq.Again:
            # Only the first frame can fail, because ZeroMQ accepts a message entirely or not at
            # all.
            return False
        if tracker is not None and in_flight is not None:
            in_flight.add(tracker, len(frame))
        return True

    def close(self) -> None:
        """Close the socket, and let queued messages linger for a bounded time.

        Closing the last socket of a context blocks until the lingering ends.
        """
        if self.monitor is not None:
            # Drain the events first. If their queue is full, ZeroMQ's I/O thread is blocked, and
            # `disable_monitor` would deadlock with it.
            self.read_monitor_events()
            self.socket.disable_monitor()
            self.monitor.close(0)
        self.socket.close()
        self._shared_context.release()


class Dealer(_ZmqSocket):
    """A connection to one server, which connects and reconnects in the background.

    The constructor raises `CannotConnect` on failure.
    """

    _EVENTS: Final = (
        zmq.EVENT_HANDSHAKE_SUCCEEDED
        | zmq.EVENT_DISCONNECTED
        | zmq.EVENT_CLOSED
        | zmq.EVENT_CONNECT_RETRIED
        | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
        | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
        | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    )

    _REFUSAL_REASONS: Final[dict[int, str]] = {
        zmq.EVENT_HANDSHAKE_FAILED_AUTH: (
            "authentication failed: the server rejected the access key"
        ),
        zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: (
            "handshake failed: not a pinfold server, or #KEY is missing or wrong"
        ),
    }

    def __init__(
        self,
        endpoint: str,
        routing_id: bytes,
        limits: Limits,
        key: KeyPair | None = None,
        *,
        defer_connect: bool = False,
    ) -> None:
        """Create the socket and start connecting, or with `defer_connect` wait for `connect_to`.

        `key` is this process's access key. The endpoint must contain the server's key if and only
        if `key` is given.
        """
        super().__init__(zmq.DEALER, limits, CannotConnect)
        self.address = "" if defer_connect else strip_public_key(endpoint)
        self.host = ""
        """The server's IP address, or "" until a message has arrived."""
        self.refusal_reason = ""
        """Why the server refused the connection, or "". ZeroMQ does not retry after a refusal."""
        if key is not None:
            enable_curve(self.socket, key, public_key_of(endpoint))
        for option, value in (
            (zmq.IPV6, is_ipv6(endpoint)),
            (zmq.IMMEDIATE, 1),
            (zmq.RECONNECT_IVL, 20),
            (zmq.RECONNECT_IVL_MAX, 250),
            (zmq.CONNECT_TIMEOUT, limits.connect_ms),
        ):
            self.socket.setsockopt(option, value)
        self.socket.setsockopt(zmq.ROUTING_ID, routing_id)
        try:
            self.monitor = self.socket.get_monitor_socket(self._EVENTS)
            if self.address:
                self.socket.connect(self.address)
        except zmq.ZMQError as error:
            self.close()
            raise CannotConnect(f"can't connect to {endpoint}: {error}") from error

    def reconnect(self) -> None:
        """Replace the connection with a new one, to recover faster from a network partition.

        Because of TCP's exponential backoff, the old connection could stay idle after an outage for
        as long as the outage lasted. A new connection is attempted every second instead.
        """
        if self.address:
            self.connect_to(self.address)

    def connect_to(self, address: str) -> None:
        previous, self.address = self.address, address
        # Disconnecting fails if the server has already refused the connection.
        with suppress(zmq.ZMQError):
            if previous:
                self.socket.disconnect(previous)
            self.socket.setsockopt(zmq.IPV6, is_ipv6(address))
            self.socket.connect(address)

    def send(self, frame: OutgoingFrame) -> bool:
        return self._send_frame(frame)

    def receive(self) -> list[memoryview] | None:
        """Return the frames of one message, or None if no message is waiting."""
        try:
            frames = self._receive_frames()
        except zmq.Again:
            return None
        if not self.host:
            self.host = str(frames[0].get("Peer-Address"))
        self._last_frame = frames[0]
        return [frame.buffer for frame in frames]

    def check_server(self, check: PeerCheck) -> None:
        """Apply `check` to the connection of the last message. Raises OSError if it is gone."""
        assert self._last_frame is not None
        with _borrow_connection(self._last_frame) as connection:
            check(connection)

    def has_state_changes(self) -> bool:
        return self.monitor is not None and bool(self.monitor.poll(0))

    def take_state_changes(self) -> list[bool]:
        """Return the connection's state changes since the last call.

        True means connected, including ZeroMQ's handshake. False means lost, refused or failed.
        """
        events = self.read_monitor_events()
        for event, _ in events:
            self.refusal_reason = self._REFUSAL_REASONS.get(event, self.refusal_reason)
            self.host = ""  # the host name may now resolve to another address
        if events and events[-1][0] == _EVENT_LOST:
            self.reconnect()  # or a connection that is up could count as lost for ever
        return [event == zmq.EVENT_HANDSHAKE_SUCCEEDED for event, _ in events]


class Router(_ZmqSocket):
    """A listening socket, whose `address` is the address actually bound.

    With a `key`, `authorize` decides on each connection. Without one, `checks_senders` enables
    `check_last_sender`.

    The constructor raises `CannotBind` on failure.
    """

    # EVENT_ACCEPT_FAILED is omitted: ZeroMQ emits it continuously while no descriptor is free.
    _EVENTS: Final = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED

    def __init__(
        self,
        bind: str,
        limits: Limits,
        key: KeyPair | None = None,
        authorize: Authorizer = lambda *_: False,
        *,
        checks_senders: bool = False,
    ) -> None:
        uses_zap = key is not None or checks_senders
        context = SharedContext() if uses_zap else default_context
        super().__init__(zmq.ROUTER, limits, CannotBind, context)
        self.zap_handler: ZapHandler | None = None
        if uses_zap:
            self.zap_handler = ZapHandler(context, authorize if key else self._accept_without_key)
            self.socket.setsockopt(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
            # Otherwise every peer would be admitted while no ZAP handler exists.
            self.socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        if key is not None:
            enable_curve(self.socket, key)
        self._lock_fd = -1
        self._earlier_serials: dict[int, int] = {}
        """For each open connection's descriptor, the last serial number given out before it."""
        self._checked_serials: dict[int, int] = {}
        """For each descriptor, the serial number of the last connection that passed its check."""
        # Accept times of the connections without a handshake, by file descriptor.
        self._unidentified: dict[int, int] = {}
        self._identified: dict[int, bytes] = {}  # routing IDs after the handshake, by descriptor
        self.socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self.socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
        self.socket.setsockopt(zmq.IPV6, is_ipv6(bind))
        try:
            if bind.startswith("ipc://"):
                self._lock_ipc_path(bind.removeprefix("ipc://"))
            self.monitor = self.socket.get_monitor_socket(self._EVENTS)
            self.socket.bind(bind)
        except (zmq.ZMQError, OSError) as error:
            self.close()
            raise CannotBind(f"can't listen at {bind}: {error}") from error
        self.address: str = self.socket.getsockopt_string(zmq.LAST_ENDPOINT)
        # pyzmq starts threads for its first zero-copy frame, and aborts if no descriptor is left.
        zmq.Frame(bytes(_COPY_BELOW), track=True, copy=False)

    def _lock_ipc_path(self, path: str) -> None:
        """Lock an IPC path, or ZeroMQ would replace the socket file of a running server."""
        self._lock_fd = os.open(f"{path}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise OSError(errno.EADDRINUSE, "the address is in use by another server") from error

    def track_connections(self, now_ms: int) -> None:
        for event, fd in self.read_monitor_events():
            if event == zmq.EVENT_ACCEPTED:
                self._unidentified[fd] = now_ms
                self._earlier_serials[fd] = self.zap_handler.accepted if self.zap_handler else 0
            else:
                self._earlier_serials.pop(fd, None)
                self._unidentified.pop(fd, None)
                self._identified.pop(fd, None)

    def _accept_without_key(self, _key: str, _address: str, now_ms: int) -> bool:
        self.track_connections(now_ms)  # the accept event must precede the serial number
        return True

    def check_last_sender(self, check: PeerCheck, now_ms: int) -> None:
        """Apply `check` once to the connection of the last message. Raises OSError if it is gone.

        A message names only its descriptor, which a trusted peer's connection can have by the time
        that the message is read. Its serial number tells the two apart.
        """
        assert self._last_frame is not None
        fd = int(self._last_frame.get(zmq.SRCFD))
        serial = int(self._last_frame.get("User-Id"))
        if self._checked_serials.get(fd) == serial:
            return
        try:
            with _borrow_connection(self._last_frame) as connection:
                check(connection)
        finally:
            # ZeroMQ reports a disconnection before it frees the descriptor, so read events last.
            self.track_connections(now_ms)
            if serial <= self._earlier_serials.get(fd, serial):
                raise ConnectionResetError
        self._checked_serials[fd] = serial

    def diagnose_why_accept_fails(self) -> str:
        """Return why another connection cannot be accepted, or "" if it can."""
        try:
            os.close(os.dup(self.socket.fileno()))
        except OSError as error:
            return str(error.strerror)
        return ""

    def receive(self) -> tuple[bytes, list[memoryview]] | None:
        """Return the routing ID and frames of one message, or None if no message is waiting."""
        try:
            routing_id = self.socket.recv(zmq.NOBLOCK)
        except zmq.Again:
            return None
        frames = self._receive_frames()
        self._last_frame = frames[0]
        return routing_id, [frame.buffer for frame in frames]

    def mark_handshake_done(self, routing_id: bytes, now_ms: int) -> None:
        """Mark the connection of the last received message as having completed its handshake."""
        # Process pending events first, or an unread accept event would mark the connection as
        # unidentified again.
        self.track_connections(now_ms)
        # This fails if the peer uses an old version of ZeroMQ's protocol, or does not use ZeroMQ.
        with suppress(zmq.ZMQError):
            fd = int(self._last_frame.get(zmq.SRCFD)) if self._last_frame else -1
            self._unidentified.pop(fd, None)
            self._identified[fd] = routing_id

    def last_sender_key(self) -> str:
        """Return the authenticated key of the connection that delivered the last message."""
        return str(self._last_frame.get("User-Id")) if self._last_frame else ""

    def expire_connections(self, routing_id: bytes, since_ms: int = 0) -> None:
        """Make `close_unidentified_connections` treat a peer's connections as accepted then."""
        self._unidentified |= {
            fd: since_ms for fd, other_id in self._identified.items() if other_id == routing_id
        }

    def close_unidentified_connections(self, before_ms: int) -> int:
        """Close the connections accepted by `before_ms` that have sent no handshake.

        Return their number.
        """
        overdue = [fd for fd, since_ms in self._unidentified.items() if since_ms <= before_ms]
        for fd in overdue:
            del self._unidentified[fd]
            with (
                suppress(OSError),
                socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as connection,
            ):
                # This raises if the descriptor is not a connection: ZeroMQ may have just closed it.
                connection.getpeername()
                connection.shutdown(socket.SHUT_RDWR)
        return len(overdue)

    def send(
        self, routing_id: bytes, frame: OutgoingFrame, in_flight: InFlightFrames | None = None
    ) -> bool:
        """Send one frame to a peer. Return False if the socket is full.

        Raise `NoRoute` if the connection is gone.
        """
        try:
            return self._send_frame(frame, routing_id, in_flight)
        except zmq.ZMQError as error:
            if error.errno == zmq.EHOSTUNREACH:
                raise NoRoute from None
            raise

    def close(self) -> None:
        if self.zap_handler is not None:
            self.zap_handler.close()
        super().close()
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1
