"""ZeroMQ's shared context, and its encryption (CURVE) and authentication (ZAP)."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Final

import zmq
from zmq.utils.z85 import decode as decode_z85

from pinfold.core.errors import WorldError
from pinfold.transport.keys import KeyPair, decode_key, encode_key

RawSocket = zmq.Socket[bytes]


class SharedContext:
    """A reference-counted ZeroMQ context, shared by the transports of one process.

    Terminating the context waits a bounded time for lingering messages.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pid = 0
        self._users = 0
        self._context: zmq.Context[RawSocket] | None = None
        # Contexts inherited through a fork. They must never be used or garbage-collected.
        self._inherited: list[object] = []

    def acquire(self) -> zmq.Context[RawSocket]:
        with self._lock:
            if self._context is None or self._pid != os.getpid():
                if self._context is not None:
                    self._inherited.append(self._context)
                self._context, self._pid, self._users = zmq.Context(), os.getpid(), 0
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
            # `term` blocks until unsent messages are sent or time out. It runs outside the lock, so
            # a transport that is created meanwhile gets a new context.
            last.term()


default_context = SharedContext()


def generate_key_pair() -> KeyPair:
    """Generate a random key pair. Raise WorldError if ZeroMQ was built without CURVE."""
    if not zmq.has("curve"):
        raise WorldError("authentication needs CURVE, but this ZeroMQ was built without it")
    public, secret = zmq.curve_keypair()
    return KeyPair(encode_key(decode_z85(public)), encode_key(decode_z85(secret)))


ZAP_DOMAIN: Final = b"pinfold"
Authorizer = Callable[[str, str, int], bool | None]


def enable_curve(socket: RawSocket, key: KeyPair, server_key: str = "") -> None:
    """Require CURVE encryption on a socket.

    With `server_key`, the socket connects to that server. Without it, the socket acts as a server
    and accepts the peers that the `ZapHandler` authorizes.
    """
    socket.setsockopt(zmq.CURVE_PUBLICKEY, decode_key(key.public))
    socket.setsockopt(zmq.CURVE_SECRETKEY, decode_key(key.secret))
    if server_key:
        socket.setsockopt(zmq.CURVE_SERVERKEY, decode_key(server_key))
    else:
        socket.setsockopt(zmq.CURVE_SERVER, 1)


class ZapHandler:
    """Answers ZeroMQ's authentication requests (ZAP 1.0, RFC 27).

    ZeroMQ asks only once per connection, when it opens. A context can have only one handler, so a
    server that checks its peers has its own context.

    `authorize` is called in the transport's loop with the key, the peer's address and the time of
    the request. If it returns None, the decision is pending, and the next `answer_requests` calls
    it again.
    """

    def __init__(self, shared_context: SharedContext, authorize: Authorizer) -> None:
        self._shared_context = shared_context
        self._authorize = authorize
        self._pending: list[tuple[list[bytes], tuple[str, str, int]]] = []
        self.accepted = 0
        """How many connections have been accepted."""
        self.socket: RawSocket = shared_context.acquire().socket(zmq.ROUTER)
        self.socket.bind("inproc://zeromq.zap.01")

    def answer_requests(self, now_ms: int) -> None:
        """Read new authentication requests, and answer those that can be decided.

        An accepted key is returned as the user ID, which ZeroMQ attaches to each message of that
        connection. A connection without a key gets its serial number instead.
        """
        while True:
            try:
                routing_id, _, version, request_id, _, address, _, mechanism, *keys = (
                    self.socket.recv_multipart(zmq.NOBLOCK)
                )
            except zmq.Again:
                break
            key = encode_key(keys[0]) if mechanism == b"CURVE" else ""
            self._pending.append(
                ([routing_id, b"", version, request_id], (key, address.decode(), now_ms))
            )
        pending, self._pending = self._pending, []
        for header, request in pending:
            is_allowed = self._authorize(*request)
            if is_allowed is None:
                self._pending.append((header, request))
            elif is_allowed:
                self.accepted += 1
                user_id = request[0] or str(self.accepted)
                self.socket.send_multipart([*header, b"200", b"", user_id.encode(), b""])
            else:
                self.socket.send_multipart([*header, b"400", b"unknown key", b"", b""])

    def close(self) -> None:
        self.socket.close(0)
        self._shared_context.release()
