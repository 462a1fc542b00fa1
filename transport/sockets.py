"""ZeroMQ, and nothing else: the sockets that the wires of `transport/zmq.py` use. The only module
that imports the library.

Why the sockets have these options. ROUTER_MANDATORY: else a ROUTER drops what it can't deliver and
reports success. NOBLOCK everywhere: else a full pipe to a peer that then dies blocks for ever.
LINGER at creation: else shutdown waits for a dead peer without limit. IMMEDIATE: nothing is queued
for a connection that doesn't exist, and nothing stale reaches a restarted server. ROUTER_HANDOVER:
a known route (a secret random number) is the same peer, reconnected, though its old connection may
still look alive. `queues.Seats`, not ZeroMQ, decides which peer may speak for which identity.

Two things of ZeroMQ end the whole process by an assertion, and are not used. Its heartbeats do when
a connection breaks while the queue of received messages is full (libzmq 3937, 4364, 4767): `links`
greets instead, and TCP_MAXRT finds machines that are gone. Messages of several frames do when their
connection is made again between two frames: each of ours has one, after the route. A hostile peer
can still bring the first about: it fills the queue, sends a PING of ZeroMQ's and resets the
connection.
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
"""Copying a small frame costs less than handing over its memory."""
_FRAMES_MAX: Final = 2
"""Of one ZeroMQ message, without its route; ours have one."""


class NoRoute(Exception):
    """The connection for this route no longer exists. Internal to this package."""


# ---- one context per process


class _Contexts:
    """The context of this process, from its first wire to its last.

    Ending it waits for what lingers, which is bounded.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process = 0
        self._users = 0
        self._context: zmq.Context[_Socket] | None = None
        # Of a parent process: never to be touched, not even by the garbage collector.
        self._inherited: list[object] = []

    def acquire(self) -> zmq.Context[_Socket]:
        with self._lock:
            if self._context is None or self._process != os.getpid():
                if self._context is not None:
                    self._inherited.append(self._context)
                self._context, self._process, self._users = zmq.Context(), os.getpid(), 0
                # Of itself it has 1,023 sockets, and a connection to twenty nodes needs sixty.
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
            # Waits for what lingers; a wire that is made meanwhile has a context of its own.
            last.term()


_contexts = _Contexts()


# ---- keys


def new_key() -> KeyPair:
    """A key that nobody else has. Raises WorldError where ZeroMQ was built without them."""
    if not zmq.has("curve"):
        raise WorldError("authentication needs CURVE, but this ZeroMQ was built without it")
    public, secret = zmq.curve_keypair()
    return KeyPair(text_of(of_z85(public)), text_of(of_z85(secret)))


_ZAP_DOMAIN: Final = b"pinfold"
MayCome = Callable[[str, str, int], bool | None]


def _lock(socket: _Socket, key: KeyPair, server_key: str = "") -> None:
    """Let nothing pass that is not encrypted: to the server with this key, or, without one, from
    whom the `Gate` lets in.
    """
    socket.setsockopt(zmq.CURVE_PUBLICKEY, raw_of(key.public))
    socket.setsockopt(zmq.CURVE_SECRETKEY, raw_of(key.secret))
    if server_key:
        socket.setsockopt(zmq.CURVE_SERVERKEY, raw_of(server_key))
    else:
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.ZAP_DOMAIN, _ZAP_DOMAIN)
        # Or everybody would come in while there is no gate.
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)


class Gate:
    """ZeroMQ's question whether a key may come in, which it asks when a connection begins, and
    never again (ZAP 1.0, RFC 27).

    There is one for each context, so a server with a key has a context of its own. `may_come` is
    asked in the wire's loop, with a key, the address of who has it, and since when he has waited.
    None: that is not known yet, and the next `answer` asks again.
    """

    def __init__(self, contexts: _Contexts, may_come: MayCome) -> None:
        self._contexts = contexts
        self._may_come = may_come
        self._open: list[tuple[list[bytes], tuple[str, str, int]]] = []
        self.socket: _Socket = contexts.acquire().socket(zmq.ROUTER)
        self.socket.bind("inproc://zeromq.zap.01")

    def answer(self, now_ms: int) -> None:
        """Hear what is asked, and answer what can be.

        What is said of a key comes back with each message of its connection.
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
    """The options of every socket, before it binds or connects."""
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
    """As `tcp://[::1]:7400`.

    Names are looked up for IPv4: one that stands for both does not tell where its server listens.
    """
    return endpoint.startswith("tcp://[")


class _Ends:
    """What both kinds of socket do."""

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
        """Told of each message that is sent: a `Selector` must know."""

    def waits(self) -> bool:
        """Whether there is another message: to ask costs a quarter of trying to read one in
        vain.
        """
        return bool(int(self.socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN)

    def happenings(self) -> list[tuple[int, int]]:
        """What connections have gone through since the last call, as ZeroMQ's events and their
        values.
        """
        happened: list[tuple[int, int]] = []
        while self.monitor is not None:
            try:
                event = recv_monitor_message(self.monitor, zmq.NOBLOCK)
            except zmq.Again:
                break
            happened.append((event["event"], event["value"]))
        return happened

    def _receive(self) -> list[zmq.Frame]:
        """The frames of one ZeroMQ message, uncopied.

        Raises `zmq.Again` when there is none: never waits.
        """
        frame = self.socket.recv(zmq.NOBLOCK, copy=False)
        frames = [frame]
        while frame.more:
            frame = self.socket.recv(zmq.NOBLOCK, copy=False)
            if len(frames) < _FRAMES_MAX:
                frames.append(frame)
        return frames

    def _send(self, shot: Shot, route: bytes = b"", untaken: Untaken | None = None) -> bool:
        """One ZeroMQ message; False when there is no room for it now. Never waits."""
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
            # Only ever at the first frame: ZeroMQ has room for all of a message, or for none.
            return False
        if tracker is not None and untaken is not None:
            untaken.add(tracker, len(shot))
        return True

    def close(self) -> None:
        """Let what was sent leave for as long as it may linger; the last one to close waits for
        that.
        """
        if self.monitor is not None:
            # If events have filled their queue, ZeroMQ's thread waits for us, and the next call for
            # it.
            self.happenings()
            self.socket.disable_monitor()
            self.monitor.close(0)
        self.socket.close()
        self._contexts.release()


class Dealer(_Ends):
    """One connection to one server, made and made again in the background. Raises
    `CannotConnect`.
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
        """`key`: ours.

        Then the endpoint has the server's, and else it has none. `later`: wait for `connect_to`.
        """
        super().__init__(zmq.DEALER, limits, CannotConnect)
        self.address = "" if later else without_key(endpoint)
        self.host = ""
        """Where the server is, as soon as it has said something."""
        self.refused = ""
        """Why the server will not have us. Then ZeroMQ does not try again."""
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
        """After a cut, TCP waits as long again as it took until it tries an old connection.

        A new one is tried each second.
        """
        if self.address:
            self.connect_to(self.address)

    def connect_to(self, address: str) -> None:
        before, self.address = self.address, address
        with suppress(zmq.ZMQError):  # the server has refused us, and there is nothing to give up
            if before:
                self.socket.disconnect(before)
            self.socket.connect(address)

    def send(self, shot: Shot) -> bool:
        return self._send(shot)

    def receive(self) -> list[memoryview] | None:
        """One message; None when there is none."""
        try:
            frames = self._receive()
        except zmq.Again:
            return None
        if not self.host:
            self.host = str(frames[0].get("Peer-Address"))
        return [frame.buffer for frame in frames]

    def changes(self) -> list[bool]:
        """What the connection has gone through since the last call: True for made (the ZeroMQ
        handshake included), False for lost, refused or failed.
        """
        happened = self.happenings()
        for event, _ in happened:
            self.refused = self._REFUSED.get(event, self.refused)
            self.host = ""  # its name may lead to another machine now
        return [event == zmq.EVENT_HANDSHAKE_SUCCEEDED for event, _ in happened]


class Router(_Ends):
    """A listening socket. `address` is where it really listens. Raises `CannotBind`."""

    # Not EVENT_ACCEPT_FAILED: while no descriptor is left, ZeroMQ tells of it without a pause.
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
        # Connections on which nobody has greeted yet, and since when.
        self._strangers: dict[int, int] = {}
        self._greeted: dict[int, bytes] = {}  # the others, and the route of each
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
        """Without this lock ZeroMQ would remove the socket file of a server that still listens, and
        take its place.
        """
        self._lock_fd = os.open(f"{path}.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise OSError(errno.EADDRINUSE, "the address is in use by another server") from error

    def accepted(self, now_ms: int) -> None:
        """Take note of connections that have come and gone."""
        for event, fd in self.happenings():
            if event == zmq.EVENT_ACCEPTED:
                self._strangers[fd] = now_ms
            else:
                self._strangers.pop(fd, None)
                self._greeted.pop(fd, None)

    def why_full(self) -> str:
        """Why the next connection can't be accepted; "" if it can."""
        try:
            os.close(os.dup(self.socket.fileno()))
        except OSError as error:
            return str(error.strerror)
        return ""

    def receive(self) -> tuple[bytes, list[memoryview]] | None:
        """The route of one message, and the message; None when there is none."""
        try:
            route = self.socket.recv(zmq.NOBLOCK)
        except zmq.Again:
            return None
        frames = self._receive()
        self._last = frames[0]
        return route, [frame.buffer for frame in frames]

    def greeted(self, route: bytes, now_ms: int) -> None:
        """Whoever has sent the last message is no stranger."""
        # Or the news of this connection, still unread, would make it one again.
        self.accepted(now_ms)
        with suppress(zmq.ZMQError):  # the peer speaks an old protocol, or none
            fd = int(self._last.get(zmq.SRCFD)) if self._last else -1
            self._strangers.pop(fd, None)
            self._greeted[fd] = route

    def last_key(self) -> str:
        """The key of the connection that has brought the last message, as the gate has said it."""
        return str(self._last.get("User-Id")) if self._last else ""

    def estrange(self, route: bytes) -> None:
        """Whoever is there is a stranger, and has been one for long enough."""
        self._strangers |= {fd: 0 for fd, known in self._greeted.items() if known == route}

    def hang_up(self, before_ms: int) -> int:
        """Close the connections that were accepted before then, and on which nobody has greeted;
        their number.
        """
        silent = [fd for fd, since_ms in self._strangers.items() if since_ms <= before_ms]
        for fd in silent:
            del self._strangers[fd]
            with (
                suppress(OSError),
                socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as connection,
            ):
                # Raises for what is no connection: ZeroMQ may have closed this one just now.
                connection.getpeername()
                connection.shutdown(socket.SHUT_RDWR)
        return len(silent)

    def send(self, route: bytes, shot: Shot, untaken: Untaken | None = None) -> bool:
        """As `Dealer.send`. Raises `NoRoute` when the connection is gone."""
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
    """Waits for sockets and file descriptors, and calls the handler of what is ready.

    ZeroMQ's own poll asks each of its sockets each time, which takes longer than a message. Here
    the kernel is asked. A socket of ZeroMQ's has a descriptor that tells of changes only, so
    whoever was used since is asked itself before anybody waits.
    """

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._handlers: dict[Any, Callable[[], None]] = {}
        self._sockets: dict[int, Any] = {}  # those of ZeroMQ, by the descriptor that tells of them
        # Those that were used since they were asked, and descriptors with more to take.
        self._unsure: dict[Any, None] = {}
        self._roomy: set[Any] = set()
        self._paused: set[int] = set()
        self._watched: tuple[int, ...] = ()

    def listen(self, key: Any, handler: Callable[[], None]) -> None:
        """`key`: a ZeroMQ socket, or a descriptor."""
        self._handlers[key] = handler
        if isinstance(key, int):
            self._epoll.register(key, select.EPOLLIN)
        else:
            fd = key.getsockopt(zmq.FD)
            self._sockets[fd] = key
            self._epoll.register(fd, select.EPOLLIN)
            self._unsure[key] = None

    def used(self, key: Any) -> None:
        """Something was sent there; or, of a descriptor: its handler has left something."""
        self._unsure[key] = None

    def watch(self, fds: tuple[int, ...]) -> None:
        """Watch these descriptors of somebody else, and no longer the earlier ones."""
        if fds != self._watched:
            for fd in self._watched:
                with suppress(OSError):  # its owner may have closed it
                    self._epoll.unregister(fd)
            for fd in fds:
                self._epoll.register(fd, select.EPOLLIN)
            self._watched = fds

    def want_room(self, key: Any, wanted: bool) -> None:
        """Whether to call the handler also when the socket has room for another message."""
        if wanted != (key in self._roomy):
            (self._roomy.add if wanted else self._roomy.discard)(key)
            if isinstance(key, int):
                self._modify(key)
            else:
                self._unsure[key] = None

    def pause(self, fd: int, paused: bool) -> None:
        """Whether to ignore input on a descriptor."""
        if paused != (fd in self._paused):
            self._paused ^= {fd}
            self._modify(fd)

    def _modify(self, fd: int) -> None:
        # A hangup cannot be masked, so report it only once.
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
        """Wait, call the handlers, and give the watched descriptors that can be read."""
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
            if handler is not None:  # if not, an earlier handler has closed it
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
