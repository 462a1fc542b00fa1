"""Streams: sockets on which one thread of a client exchanges blocks with one thread of a node.

A node offers streams in its `Welcome`, which is authenticated and encrypted if it has an access
key. A stream connects to the node's direct socket, and both ends prove that they know the secret:

    client: ticket, nonce      node: nonce, proof      client: proof
    on one host:               node: perhaps its slab  client: whether it has the slab

The proofs and both keys are derived from the secret and both nonces. Then the client sends one
`Batch` at a time (see Streams in protocol.md):

    reads    node: `Response` and its blocks, until every read is answered
    writes   node: `Grant`; client: the granted blocks, then `Done`; until every write is granted
"""

from __future__ import annotations

import hmac
import os
import select
import socket
from collections.abc import Callable
from contextlib import suppress
from threading import Lock
from time import monotonic
from typing import Any, Final, TypeVar
from weakref import WeakSet

from attrs import define

from pinfold.core.plain import PlainError
from pinfold.core.requests import Blocks, NodeRefused, Read
from pinfold.packing import Dialect, Packer
from pinfold.transport.base import LIMITS, BadBytes, Oversize
from pinfold.transport.channel import Channel
from pinfold.transport.direct import configure_socket
from pinfold.transport.envelope import LocalSocket, RunItem, StreamOffer
from pinfold.transport.local_sockets import connect_to_owner

T = TypeVar("T")
TICKET_BYTES = NONCE_BYTES = 16
PROOF_BYTES: Final = 32
BATCH_REQUESTS_MAX: Final = 512
CLIENT_STALL_S = 0.05
NODE_STALL_S = 1.0


@define
class Batch:
    """Either reads or writes. The node answers writes with ordinary messages."""

    reads: tuple[Read, ...] = ()
    writes: tuple[RunItem, ...] = ()


@define
class Response:
    """The response to `count` consecutive reads of a batch, from the position `first`."""

    first: int
    count: int
    answer: Blocks | NodeRefused


@define
class Grant:
    """Lets the client write the next `count` writes to these `(start, end)` ranges of the slab.

    Without ranges, it sends their blocks.
    """

    count: int
    ranges: tuple[tuple[int, int], ...]


@define
class Done:
    pass


_PACKERS: Final[dict[type, Packer]] = {
    kind: Packer(kind, Dialect.TOLERANT) for kind in (Batch, Response, Grant, Done)
}


@define(frozen=True)
class StreamAddress:
    """Where a client opens streams: a Unix socket, or a host and a port."""

    socket_address: LocalSocket | tuple[str, int]
    offer: StreamOffer


class Stream(Channel):
    """One end of a stream."""

    def __init__(self, sock: socket.socket, stall_s: float) -> None:
        super().__init__(sock, stall_s)
        self.is_local = sock.family == socket.AF_UNIX
        self.slab = -1
        """At a client, the writable descriptor of the node's slab, or -1."""
        self._lock = Lock()  # a node reuses slots once the socket ends, so no write may follow that
        self._is_aborted = False
        _streams.add(self)

    def send_message(self, message: Batch | Response | Grant | Done) -> None:
        body = _PACKERS[type(message)].encode(message)
        self.send([len(body).to_bytes(4) + body])

    def receive_message(self, kind: type[T]) -> T:
        size = int.from_bytes(self.receive(4))
        if size > LIMITS.head_bytes_max:
            raise Oversize(f"a message of {size} bytes on a stream exceeds head_bytes_max")
        try:
            message: T = _PACKERS[kind].decode(self.receive(size))
        except PlainError as error:
            raise BadBytes(f"invalid message on a stream: {error}") from None
        return message

    def write_to_slab(self, views: list[Any], offset: int) -> int:
        """Write through the descriptor, so that no writable mapping invites stray pointers."""
        with self._lock:
            if self._is_aborted:
                raise ConnectionAbortedError("the stream was aborted")
            count = os.pwritev(self.slab, views, offset)
        self.active_s = monotonic()
        return count

    def abort(self) -> None:
        """End the connection from any thread, which wakes the thread that uses it."""
        self._is_aborted = True
        with self._lock, suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        with self._lock:
            slab, self.slab = self.slab, -1
            if slab >= 0:
                os.close(slab)
            self.socket.close()

    def authenticate_to_node(self, offer: StreamOffer) -> None:
        nonce = os.urandom(NONCE_BYTES)
        self.send([(TICKET_BYTES + NONCE_BYTES).to_bytes(4) + offer.ticket + nonce])
        derive = _make_derivation(offer, nonce, bytes(self.receive(NONCE_BYTES)))
        self._check_proof(derive(b"node proof"))
        self.send([derive(b"client proof")])
        if self.is_local:
            self._receive_slab()
        elif offer.is_encrypted:
            self.start_encrypting(derive(b"client key"), derive(b"node key"))

    def _receive_slab(self) -> None:
        while not self._wait_for(select.POLLIN, CLIENT_STALL_S):
            self.on_stall()
        for descriptor in socket.recv_fds(self.socket, 1, 1)[1]:
            os.set_inheritable(descriptor, False)
            self.slab = descriptor
        self.send([bytes([self.slab >= 0])])

    def authenticate_client(self, offer: StreamOffer, client_nonce: bytes, slab: int) -> bool:
        """Complete the handshake, and return whether the client got `slab` (-1 for none)."""
        nonce = os.urandom(NONCE_BYTES)
        derive = _make_derivation(offer, client_nonce, nonce)
        self.send([nonce, derive(b"node proof")])
        self._check_proof(derive(b"client proof"))
        if self.is_local:
            socket.send_fds(self.socket, [b"\0"], [slab] if slab >= 0 else [])
            return bool(self.receive(1)[0]) and slab >= 0
        if offer.is_encrypted:
            self.start_encrypting(derive(b"node key"), derive(b"client key"))
        return False

    def _check_proof(self, expected: bytes) -> None:
        if not hmac.compare_digest(self.receive(PROOF_BYTES), expected):
            raise BadBytes("the peer of a stream does not know its secret")


def _make_derivation(offer: StreamOffer, client: bytes, node: bytes) -> Callable[[bytes], bytes]:
    """Return HKDF-Expand with SHA-256 (RFC 5869), for a label and both nonces."""
    return lambda label: hmac.digest(offer.secret, client + node + label + b"\1", "sha256")


def connect_stream(address: StreamAddress, timeout_s: float) -> Stream:
    """Return a stream that is connected, but not yet authenticated. Raises OSError."""
    target = address.socket_address
    if isinstance(target, tuple):
        sock = socket.socket(socket.AF_INET6 if ":" in target[0] else socket.AF_INET)
    else:
        sock = socket.socket(socket.AF_UNIX)
    try:
        sock.settimeout(timeout_s)
        if isinstance(target, tuple):
            sock.connect(target)
        else:
            connect_to_owner(sock, target)
        configure_socket(sock)
        return Stream(sock, CLIENT_STALL_S)
    except OSError:
        sock.close()
        raise


_streams: Final[WeakSet[Stream]] = WeakSet()


def _close_streams_after_fork() -> None:
    """Close the child's descriptors, or a node would not notice the parent's exit."""
    for stream in list(_streams):
        stream._lock = Lock()
        stream.close()


os.register_at_fork(after_in_child=_close_streams_after_fork)
