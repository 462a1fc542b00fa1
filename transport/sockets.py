"""Wrappers for the ZeroMQ sockets of the network transport. Only this module imports ZeroMQ.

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
import select
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import zmq
from zmq.utils.monitor import recv_monitor_message
from zmq.utils.z85 import decode as of_z85

from pinfold.core.errors import WorldError
from pinfold.transport.base import CannotBind, CannotConnect, Limits
from pinfold.transport.keys import KeyPair, key_of, raw_of, text_of, without_key
from pinfold.transport.queues import PART_BYTES, Shot, Untaken, owned

_Socket = zmq.Socket[bytes]

_COPY_BELOW: Final = 64 * 1024
"""Frames below this size are copied, which is cheaper than a zero-copy send."""
_FRAMES_MAX: Final = 2
"""Maximum frames kept of one ZeroMQ message, excluding the routing ID. Valid messages have one."""


class NoRoute(Exception):
    """The connection with this routing ID no longer exists. Internal to this package."""


class _Contexts:
    """A reference-counted ZeroMQ context, shared by the transports of one process.

    Terminating the context waits a bounded time for lingering messages.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process = 0
        self._users = 0
        self._context: zmq.Context[_Socket] | None = None
        # Contexts inherited through a fork. They must never be used or garbage-collected.
        self._inherited: list[object] = []

    def acquire(self) -> zmq.Context[_Socket]:
        with self._lock:
            if self._context is None or self._process != os.getpid():
                if self._context is not None:
                    self._inherited.append(self._context)
                self._context, self._process, self._users = zmq.Context(), os.getpid(), 0
                # The default limit is 1,023 sockets, and connecting to 20 nodes already takes 60.
                self._context.set(zmq.MAX_SOCKETS, self._context.get(zmq.SOCKET_LIMIT))
            self._users += 1
            return self._context

    def release(self) -> None:
        with self._lock:
            self._users -= 1
            last = self._context if self._users == 0 else None
            if last is not None:
                self._context = None
        if last is not None:
            # This blocks while messages linger. A transport created meanwhile gets a new context.
            last.term()


_contexts = _Contexts()


def new_key() -> KeyPair:
    """Generate a random key pair. Raise WorldError if ZeroMQ was built without CURVE."""
    if not zmq.has("curve"):
        raise WorldError("authentication needs CURVE, but this ZeroMQ was built without it")
    public, secret = zmq.curve_keypair()
    return KeyPair(text_of(of_z85(public)), text_of(of_z85(secret)))


_ZAP_DOMAIN: Final = b"pinfold"
MayCome = Callable[[str, str, int], bool | None]


def _lock(socket: _Socket, key: KeyPair, server_key: str = "") -> None:
    """Require CURVE encryption on a socket.

    With `server_key`, the socket connects to that server. Without it, the socket acts as a server
    and accepts the peers that the `ZapHandler` authorizes.
    """
    socket.setsockopt(zmq.CURVE_PUBLICKEY, raw_of(key.public))
    socket.setsockopt(zmq.CURVE_SECRETKEY, raw_of(key.secret))
    if server_key:
        socket.setsockopt(zmq.CURVE_SERVERKEY, raw_of(server_key))
    else:
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.ZAP_DOMAIN, _ZAP_DOMAIN)
        # Otherwise every peer would be admitted while no ZAP handler exists.
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)


class Gate:
    """Answers ZeroMQ's authentication requests (ZAP 1.0, RFC 27).

    ZeroMQ asks only once per connection, when it opens. A context can have only one handler, so a
    server with an access key has its own context.

    `authorize` is called in the transport's loop with the key, the peer's address and the time of
    the request. If it returns None, the decision is pending, and the next `answer_requests` calls
    it again.
    """

    def __init__(self, contexts: _Contexts, may_come: MayCome) -> None:
        self._contexts = contexts
        self._may_come = may_come
        self._open: list[tuple[list[bytes], tuple[str, str, int]]] = []
        self.socket: _Socket = contexts.acquire().socket(zmq.ROUTER)
        self.socket.bind("inproc://zeromq.zap.01")

    def answer(self, now_ms: int) -> None:
        """Read new authentication requests, and answer those that can be decided.

        An accepted key is returned as the user ID, which ZeroMQ attaches to each message of that
        connection.
        """
        while True:
            try:
                route, _, version, number, _, address, _, mechanism, *keys = (
                    self.socket.recv_multipart(zmq.NOBLOCK)
                )
            except zmq.Again:
                break
            key = text_of(keys[0]) if mechanism == b"CURVE" else ""
            self._open.append(([route, b"", version, number], (key, address.decode(), now_ms)))
        asked, self._open = self._open, []
        for head, guest in asked:
            comes = self._may_come(*guest)
            if comes is None:
                self._open.append((head, guest))
            else:
                said = (b"200", b"", guest[0].encode()) if comes else (b"400", b"unknown key", b"")
                self.socket.send_multipart([*head, *said, b""])

    def close(self) -> None:
        self.socket.close(0)
        self._contexts.release()


def _configure(socket: _Socket, limits: Limits) -> None:
    """Set the options that all sockets share. Call this before binding or connecting."""
    for option, value in (
        (zmq.LINGER, limits.linger_ms),
        (zmq.SNDHWM, limits.socket_frames),
        (zmq.RCVHWM, limits.socket_frames),
        (zmq.MAXMSGSIZE, limits.frame_bytes_max + PART_BYTES),
        (zmq.HANDSHAKE_IVL, limits.handshake_ms),
        (zmq.TCP_MAXRT, limits.untaken_ms),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, 30),
        (zmq.TCP_KEEPALIVE_INTVL, 10),
        (zmq.TCP_KEEPALIVE_CNT, 3),
    ):
        socket.setsockopt(option, value)


def is_ipv6(endpoint: str) -> bool:
    """Return whether an endpoint has a literal IPv6 address, as in `tcp://[::1]:7400`.

    Host names are resolved as IPv4, because a name with both kinds of address does not reveal which
    one the server listens on.
    """
    return endpoint.startswith("tcp://[")


class _Ends:
    """The common base of `Dealer` and `Router`."""

    def __init__(
        self, kind: int, limits: Limits, failure: type[WorldError], contexts: _Contexts = _contexts
    ) -> None:
        self._contexts = contexts
        try:
            self.socket: _Socket = contexts.acquire().socket(kind)
        except zmq.ZMQError as error:
            contexts.release()
            raise failure(f"cannot create a socket: {error}") from error
        _configure(self.socket, limits)
        self.monitor: _Socket | None = None
        self.used: Callable[[Any], object] = id
        """Called with the socket at each send, because the `Selector` must then recheck it."""

    def waits(self) -> bool:
        """Return whether another message is waiting. This costs a quarter of a failed read."""
        return bool(int(self.socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN)

    def happenings(self) -> list[tuple[int, int]]:
        """Return the connection events since the last call, as ZeroMQ `(event, value)` pairs."""
        happened: list[tuple[int, int]] = []
        while self.monitor is not None:
            try:
                event = recv_monitor_message(self.monitor, zmq.NOBLOCK)
            except zmq.Again:
                break
            happened.append((event["event"], event["value"]))
        return happened

    def _receive(self) -> list[zmq.Frame]:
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

    def _send(self, shot: Shot, route: bytes = b"", untaken: Untaken | None = None) -> bool:
        """Send one ZeroMQ message without blocking. Return False if the socket is full."""
        large = len(shot) >= _COPY_BELOW
        if large and untaken is not None and not untaken.has_room():
            return False
        self.used(self.socket)
        try:
            if route:
                self.socket.send(route, zmq.NOBLOCK | zmq.SNDMORE)
            tracker = self.socket.send(
                owned(shot), zmq.NOBLOCK, copy=not large, track=large and untaken is not None
            )
        except zmq.Again:
            # Only the first frame can fail, because ZeroMQ accepts a message entirely or not at
            # all.
            return False
        if tracker is not None and untaken is not None:
            untaken.add(tracker, len(shot))
        return True

    def close(self) -> None:
        """Close the socket, and let queued messages linger for a bounded time.

        Closing the last socket of a context blocks until the lingering ends.
        """
        if self.monitor is not None:
            # Drain the events first. If their queue is full, ZeroMQ's I/O thread is blocked, and
            # `disable_monitor` would deadlock with it.
            self.happenings()
            self.socket.disable_monitor()
            self.monitor.close(0)
        self.socket.close()
        self._contexts.release()


class Dealer(_Ends):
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

    _REFUSED: Final[dict[int, str]] = {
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
        route: bytes,
        limits: Limits,
        key: KeyPair | None = None,
        *,
        later: bool = False,
    ) -> None:
        """Create the socket and start connecting, or with `defer_connect` wait for `connect_to`.

        `key` is this process's access key. The endpoint must contain the server's key if and only
        if `key` is given.
        """
        super().__init__(zmq.DEALER, limits, CannotConnect)
        self.address = "" if later else without_key(endpoint)
        self.host = ""
        """The server's IP address, or "" until a message has arrived."""
        self.refused = ""
        """Why the server refused the connection, or "". ZeroMQ does not retry after a refusal."""
        if key is not None:
            _lock(self.socket, key, key_of(endpoint))
        for option, value in (
            (zmq.IPV6, is_ipv6(endpoint)),
            (zmq.IMMEDIATE, 1),
            (zmq.RECONNECT_IVL, 20),
            (zmq.RECONNECT_IVL_MAX, 250),
            (zmq.CONNECT_TIMEOUT, limits.connect_ms),
        ):
            self.socket.setsockopt(option, value)
        self.socket.setsockopt(zmq.ROUTING_ID, route)
        try:
            self.monitor = self.socket.get_monitor_socket(self._EVENTS)
            if self.address:
                self.socket.connect(self.address)
        except zmq.ZMQError as error:
            self.close()
            raise CannotConnect(f"can't connect to {endpoint}: {error}") from error

    def connect_anew(self) -> None:
        """Replace the connection with a new one, which recovers faster from a partition.

        With TCP's backoff, an old connection can stay idle for as long again as the outage lasted.
        A new connection is retried every second.
        """
        if self.address:
            self.connect_to(self.address)

    def connect_to(self, address: str) -> None:
        before, self.address = self.address, address
        with suppress(zmq.ZMQError):  # after a refusal, there is nothing to disconnect
            if before:
                self.socket.disconnect(before)
            self.socket.connect(address)

    def send(self, shot: Shot) -> bool:
        return self._send(shot)

    def receive(self) -> list[memoryview] | None:
        """Return the frames of one message, or None if no message is waiting."""
        try:
            frames = self._receive()
        except zmq.Again:
            return None
        if not self.host:
            self.host = str(frames[0].get("Peer-Address"))
        return [frame.buffer for frame in frames]

    def changes(self) -> list[bool]:
        """Return the connection's state changes since the last call.

        True means connected, including ZeroMQ's handshake. False means lost, refused or failed.
        """
        happened = self.happenings()
        for event, _ in happened:
            self.refused = self._REFUSED.get(event, self.refused)
            self.host = ""  # the host name may now resolve to another address
        return [event == zmq.EVENT_HANDSHAKE_SUCCEEDED for event, _ in happened]


class Router(_Ends):
    """A listening socket, whose `address` is the address actually bound.

    The constructor raises `CannotBind` on failure.
    """

    # EVENT_ACCEPT_FAILED is omitted: ZeroMQ emits it continuously while no descriptor is free.
    _EVENTS: Final = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED

    def __init__(
        self,
        bind: str,
        limits: Limits,
        key: KeyPair | None = None,
        may_come: MayCome = lambda *_: False,
    ) -> None:
        super().__init__(zmq.ROUTER, limits, CannotBind, _contexts if key is None else _Contexts())
        self.gate: Gate | None = None
        if key is not None:
            self.gate = Gate(self._contexts, may_come)
            _lock(self.socket, key)
        self._lock_fd = -1
        self._last: zmq.Frame | None = None
        # Accept times of the connections without a handshake, by file descriptor.
        self._strangers: dict[int, int] = {}
        self._greeted: dict[int, bytes] = {}  # routing IDs after the handshake, by descriptor
        self.socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self.socket.setsockopt(zmq.ROUTER_HANDOVER, 1)
        self.socket.setsockopt(zmq.IPV6, is_ipv6(bind))
        try:
            if bind.startswith("ipc://"):
                self._lock_path(bind.removeprefix("ipc://"))
            self.monitor = self.socket.get_monitor_socket(self._EVENTS)
            self.socket.bind(bind)
        except (zmq.ZMQError, OSError) as error:
            self.close()
            raise CannotBind(f"can't listen at {bind}: {error}") from error
        self.address: str = self.socket.getsockopt_string(zmq.LAST_ENDPOINT)

    def _lock_path(self, path: str) -> None:
        """Lock an IPC path, or ZeroMQ would replace the socket file of a running server."""
        self._lock_fd = os.open(f"{path}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise OSError(errno.EADDRINUSE, "the address is in use by another server") from error

    def accepted(self, now_ms: int) -> None:
        """Record the connections that were accepted or closed since the last call."""
        for event, fd in self.happenings():
            if event == zmq.EVENT_ACCEPTED:
                self._strangers[fd] = now_ms
            else:
                self._strangers.pop(fd, None)
                self._greeted.pop(fd, None)

    def why_full(self) -> str:
        """Return why another connection cannot be accepted, or "" if it can."""
        try:
            os.close(os.dup(self.socket.fileno()))
        except OSError as error:
            return str(error.strerror)
        return ""

    def receive(self) -> tuple[bytes, list[memoryview]] | None:
        """Return the routing ID and frames of one message, or None if no message is waiting."""
        try:
            route = self.socket.recv(zmq.NOBLOCK)
        except zmq.Again:
            return None
        frames = self._receive()
        self._last = frames[0]
        return route, [frame.buffer for frame in frames]

    def greeted(self, route: bytes, now_ms: int) -> None:
        """Mark the connection of the last received message as having completed its handshake."""
        # Process pending events first, or an unread accept event would mark the connection as
        # unidentified again.
        self.accepted(now_ms)
        with suppress(zmq.ZMQError):  # the peer uses an old ZeroMQ protocol, or none
            fd = int(self._last.get(zmq.SRCFD)) if self._last else -1
            self._strangers.pop(fd, None)
            self._greeted[fd] = route

    def last_key(self) -> str:
        """Return the authenticated key of the connection that delivered the last message."""
        return str(self._last.get("User-Id")) if self._last else ""

    def estrange(self, route: bytes) -> None:
        """Mark a peer's connections as unidentified and overdue, for `close_unidentified`."""
        self._strangers |= {fd: 0 for fd, known in self._greeted.items() if known == route}

    def hang_up(self, before_ms: int) -> int:
        """Close the connections accepted by `before_ms` that have sent no handshake.

        Return their number.
        """
        silent = [fd for fd, since_ms in self._strangers.items() if since_ms <= before_ms]
        for fd in silent:
            del self._strangers[fd]
            with (
                suppress(OSError),
                socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as connection,
            ):
                # This raises if the descriptor is not a connection: ZeroMQ may have just closed it.
                connection.getpeername()
                connection.shutdown(socket.SHUT_RDWR)
        return len(silent)

    def send(self, route: bytes, shot: Shot, untaken: Untaken | None = None) -> bool:
        """Send one frame to a peer. Return False if the socket is full.

        Raise `NoRoute` if the connection is gone.
        """
        try:
            return self._send(shot, route, untaken)
        except zmq.ZMQError as error:
            if error.errno == zmq.EHOSTUNREACH:
                raise NoRoute from None
            raise

    def close(self) -> None:
        if self.gate is not None:
            self.gate.close()
        super().close()
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1


class Selector:
    """Waits for ZeroMQ sockets and file descriptors, and calls the handlers of the ready ones.

    It uses epoll, because ZeroMQ's own poll queries every socket each time, which takes longer than
    handling a message. A ZeroMQ socket's descriptor is edge-triggered, so each socket that was used
    since the last wait is queried directly before waiting again.
    """

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._handlers: dict[Any, Callable[[], None]] = {}
        self._sockets: dict[int, Any] = {}  # ZeroMQ sockets, by notification descriptor
        # Sockets used since their last query, and descriptors whose handler left input unprocessed.
        self._unsure: dict[Any, None] = {}
        self._roomy: set[Any] = set()
        self._paused: set[int] = set()
        self._watched: tuple[int, ...] = ()

    def listen(self, key: Any, handler: Callable[[], None]) -> None:
        """Call `handler` whenever `key`, a ZeroMQ socket or a file descriptor, is ready."""
        self._handlers[key] = handler
        if isinstance(key, int):
            self._epoll.register(key, select.EPOLLIN)
        else:
            fd = key.getsockopt(zmq.FD)
            self._sockets[fd] = key
            self._epoll.register(fd, select.EPOLLIN)
            self._unsure[key] = None

    def used(self, key: Any) -> None:
        """Recheck a socket after a send, or a descriptor whose handler left input unprocessed."""
        self._unsure[key] = None

    def watch(self, fds: tuple[int, ...]) -> None:
        """Watch the caller's descriptors for readability, replacing the previous set."""
        if fds != self._watched:
            for fd in self._watched:
                with suppress(OSError):  # the caller may have closed the descriptor
                    self._epoll.unregister(fd)
            for fd in fds:
                self._epoll.register(fd, select.EPOLLIN)
            self._watched = fds

    def want_room(self, key: Any, wanted: bool) -> None:
        """Set whether a socket's handler is also called when the socket is writable."""
        if wanted != (key in self._roomy):
            (self._roomy.add if wanted else self._roomy.discard)(key)
            if isinstance(key, int):
                self._modify(key)
            else:
                self._unsure[key] = None

    def pause(self, fd: int, paused: bool) -> None:
        """Set whether input on a descriptor is ignored."""
        if paused != (fd in self._paused):
            self._paused ^= {fd}
            self._modify(fd)

    def _modify(self, fd: int) -> None:
        # A hangup cannot be masked, so use edge triggering to report it only once.
        reading = select.EPOLLET if fd in self._paused else select.EPOLLIN
        self._epoll.modify(fd, reading | (select.EPOLLOUT if fd in self._roomy else 0))

    def forget(self, key: Any) -> None:
        fd = key if isinstance(key, int) else key.getsockopt(zmq.FD)
        self._epoll.unregister(fd)
        self._sockets.pop(fd, None)
        self._unsure.pop(key, None)
        self._roomy.discard(key)
        self._paused.discard(fd)
        del self._handlers[key]

    def turn(self, wait_ms: int) -> list[int]:
        """Wait for events, call the handlers, and return the readable watched descriptors."""
        ready = [socket for socket in list(self._unsure) if self._is_ready(socket)]
        readable: list[int] = []
        for fd, _ in self._epoll.poll(0 if ready else wait_ms / 1_000):
            socket = self._sockets.get(fd)
            if socket is None:
                if fd not in ready:
                    (readable if fd in self._watched else ready).append(fd)
            elif socket not in ready and self._is_ready(socket):
                ready.append(socket)
        for key in ready:
            handler = self._handlers.get(key)
            if handler is not None:  # otherwise an earlier handler has closed the socket
                handler()
                if not isinstance(key, int) and key in self._handlers:
                    self._unsure[key] = None
        return readable

    def _is_ready(self, socket: Any) -> bool:
        if isinstance(socket, int):
            del self._unsure[socket]
            return True
        events = socket.getsockopt(zmq.EVENTS)
        if events & (zmq.POLLIN | zmq.POLLOUT if socket in self._roomy else zmq.POLLIN):
            return True
        self._unsure.pop(socket, None)
        return False
