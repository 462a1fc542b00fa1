"""The transport interface, with its guarantees, limits and errors.

A transport carries `core.events.Message` values between peers. Every implementation guarantees:

- `send` never blocks, and never raises for an unreachable peer. A message that is refused or
  abandoned is counted, and `unreachable()` reports its target as `PeerUnreachable`. A full queue
  therefore never drops a message silently.
- A message may be lost, duplicated, delayed or reordered. It arrives complete and unchanged, or not
  at all.
- Input is validated. A foreign, corrupt, oversized or misdirected message becomes a `Problem` that
  names a typed error. It never raises in the event loop, which also serves other peers.
- Every queue, table and batch has a limit in `Limits`.

The sender must not modify a payload buffer that it passed to `send` until the transport has
released the buffer. A tier therefore returns private buffers, or slots under a loan that it recalls
before they are overwritten (USE-1). With ZeroMQ, a payload for a server has been sent or copied by
the time `send` returns, because it is borrowed from the caller. Responses may be sent later.

Errors:

    PeerError
    |-- BadBytes       the envelope is missing or malformed
    |-- UnknownType    the type tag is unknown
    |-- Oversize       a limit is exceeded
    |-- WrongVersion   the peer uses another protocol version
    |-- WrongStore     the peer belongs to another metadata store
    |-- WrongSource    the peer claims a false identity
    `-- UnknownKey     the peer's access key is not on the allowlist
    WorldError
    |-- CannotBind     the address is in use or invalid
    |-- CannotConnect  the address is invalid, or no sockets are left
    |-- IdentityTaken  another connected client has this identity
    |-- WireBusy       the queue of posted messages is full
    `-- WireClosed     the transport is closed
    MisuseError        a local bug: wrong thread, forked process, or unserializable value
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Protocol

import attrs
from attrs import define, field

from pinfold.core.errors import PeerError, PinfoldError, WorldError
from pinfold.core.events import PeerUnreachable
from pinfold.core.ids import Peer
from pinfold.core.requests import Payload

KIB: Final = 1024
MIB: Final = 1024 * KIB
BATCH_REQUESTS_MAX: Final = 512
"""The most requests in one batch on a stream."""

Buffer = bytes | bytearray | memoryview
"""A buffer that can hold a frame."""


class BadBytes(PeerError):
    """A peer sent a malformed message. The message is dropped."""


class UnknownType(PeerError):
    """The message type is unknown in this protocol version, possibly because the peer is newer.

    The message is dropped.
    """


class Oversize(PeerError):
    """A frame, message or count exceeds its limit. It is rejected before memory is allocated."""


class WrongVersion(PeerError):
    """A peer uses an incompatible protocol version. Upgrade the older side."""


class WrongStore(PeerError):
    """A peer belongs to another metadata store: an address was reused, or the configuration points
    to the wrong cluster.
    """


class WrongSource(PeerError):
    """A message claims a sender that does not own the connection."""


class UnknownKey(PeerError):
    """Authentication failed: the access key is missing or not on the allowlist. See `pinfold
    keys`.
    """


class CannotBind(WorldError):
    """A server cannot listen on its address. Choose another address, or port 0."""


class CannotConnect(WorldError):
    """A connection cannot be attempted: the address is invalid, or the process has run out of
    sockets.
    """

    exit_code = 4


class IdentityTaken(WorldError):
    """Another client with the same identity is still connected. Stop or rename one of them."""

    exit_code = 5


class WireBusy(WorldError):
    """The queue of posted messages is full. The message was not queued; retry later."""


class WireClosed(WorldError):
    """The transport has been closed, possibly by another thread."""


class MisuseError(PinfoldError):
    """A caller bug: a socket was used from another thread or a forked process, or a value cannot be
    serialized.
    """


class RequestTooLarge(MisuseError):
    """A client's request exceeds a limit of the transport, so it was not sent."""


@define
class Problem:
    """A message or connection that the transport refused.

    `kind` is the name of an error class. `peer` identifies the responsible peer, as far as
    possible.
    """

    peer: str
    kind: str
    detail: str


@define(frozen=True)
class Limits:
    """Transport limits. Each end of a connection enforces its own, so they need not agree."""

    head_bytes_max: int = 4 * MIB
    """Maximum size of an envelope: a message without its large payload."""
    frame_bytes_max: int = 64 * MIB
    """Maximum size of a frame, and therefore of a block. A peer that announces more is
    disconnected.
    """
    message_bytes_max: int = 256 * MIB
    """Maximum payload of one message."""
    blocks_max: int = 65_536
    """Maximum blocks in one message."""
    name_chars_max: int = 256
    """Maximum length of a peer name, address or store ID."""
    frame_bytes: int = MIB
    """Target size of a frame of small blocks. Larger frames are slower, and smaller ones add
    per-message overhead.
    """
    parcel_bytes: int = 64 * KIB
    """Messages to one peer are sent in batches, called parcels, of up to this size. A larger
    payload is sent in separate frames.
    """
    parcel_messages_max: int = 256
    """Maximum messages in one batch."""
    small_block_bytes: int = 512 * KIB
    """Blocks below this size share frames. Larger blocks get one frame each."""

    outbox_messages_max: int = 1_024
    """Maximum messages queued for one peer."""
    outbox_bytes_max: int = 512 * MIB
    """Maximum bytes queued for one peer."""
    outboxes_bytes_max: int = 1_024 * MIB
    """Maximum bytes queued for all peers. Above it, the largest queue is dropped."""
    untaken_bytes_max: int = 4 * MIB
    """Maximum bytes of large frames that a server may have queued in ZeroMQ for one client."""
    socket_frames: int = 128
    """Capacity (high-water mark) of each ZeroMQ send or receive queue, in ZeroMQ messages.

    Each such message has at most one frame of payload.
    """
    assembly_bytes_max: int = 1_024 * MIB
    """Maximum payload of partially received messages, across all peers."""
    assembly_ms: int = 30_000
    """How long an incomplete message is kept."""
    clients_max: int = 4_096
    """Maximum peers connected to one server."""
    links_max: int = 256
    """Maximum outgoing connections of one client or server."""
    link_idle_ms: int = 600_000
    """Idle timeout of a connection."""
    posts_max: int = 4_096
    """Maximum messages that other threads have queued with `post` and that are not sent yet."""
    poll_batch: int = 256
    """Maximum ZeroMQ messages read from one socket per loop iteration."""
    turn_ms: int = 20
    """Time budget for reading from a socket in one loop iteration."""
    stranger_bytes_max: int = 4 * KIB
    """Maximum message size before the handshake. A longer message is not decoded."""
    guests_ms: int = 250
    """Interval at which a server with authentication rechecks the allowlist."""
    guests_wait_ms: int = 500
    """How long a node delays rejecting an unknown access key, while it refreshes the allowlist."""
    stranger_ms: int = 10_000
    """A server closes a connection that has sent no handshake for this long."""
    problems_max: int = 256
    """Maximum transport problems buffered for logging. Older ones are dropped but stay counted."""

    connect_ms: int = 2_000
    """A peer is reported unreachable if connecting or the handshake takes this long. Attempts
    continue.
    """
    plain_ms: int = 250
    """Timeout for connecting to a server's direct TCP port, which a firewall may block."""
    greet_again_ms: int = 250
    """Interval between handshake attempts on one connection."""
    clash_patience_ms: int = 4_000
    """How long a client retries the handshake after `IdentityTaken`.

    A crashed process with the same identity may still appear connected to the server.
    """
    heartbeat_ms: int = 3_000
    """A server that has been silent for this long is probed with a new handshake."""
    heartbeat_timeout_ms: int = 10_000
    """How long a server may take to answer a liveness probe before it counts as unreachable.

    The timeout must allow for a server whose event loop is busy.
    """
    handshake_ms: int = 3_000
    """Timeout of ZeroMQ's own handshake."""
    untaken_ms: int = 30_000
    """A connection is closed when the remote host has accepted no sent data for this long."""
    linger_ms: int = 500
    """How long `close` waits for the transport's queues to empty, and then again for ZeroMQ's."""

    in_flight_max: int = 100_000
    """Maximum messages in flight in the in-process transport."""
    streams_max: int = 256
    """Maximum streams of a node. Another replaces an idle one, or its client uses messages."""

    def __attrs_post_init__(self) -> None:
        if (
            not self.frame_bytes
            <= self.frame_bytes_max
            <= self.message_bytes_max
            <= self.outbox_bytes_max
        ):
            raise ValueError(
                "limits must satisfy frame_bytes <= frame_bytes_max <= message_bytes_max <= "
                "outbox_bytes_max"
            )
        if self.outbox_bytes_max > self.outboxes_bytes_max:
            raise ValueError("outbox_bytes_max must not exceed outboxes_bytes_max")
        if (
            self.message_bytes_max > self.assembly_bytes_max
            or self.head_bytes_max > self.frame_bytes_max
        ):
            raise ValueError(
                "a message must fit assembly_bytes_max, and head_bytes_max must fit frame_bytes_max"
            )
        if 2 * self.parcel_bytes > self.head_bytes_max:
            raise ValueError("parcel_bytes must not exceed half of head_bytes_max")
        if self.small_block_bytes > self.frame_bytes:
            raise ValueError("small blocks must fit a frame")


LIMITS: Final = Limits()


class SharedMappings(dict[str, memoryview]):
    """Read-only mappings of the memory that servers on this host share, by server address.

    An instance is replaced instead of modified, because other threads read it.
    """

    reader_cache: Any = None
    """A cache that the client's shared-memory reader derives from these mappings.

    The cache is stored only here, so that it is dropped when the connection closes. That matters
    because the memory of an exited node is freed only after every process has unmapped it.
    """


@define(eq=False)
class Destination:
    """The `views` that receive the bytes of one write, and its payload `data`."""

    views: list[memoryview]
    data: Payload


@define
class Counters:
    """Cumulative counters of a transport.

    Every message passed to `send` is counted in one of the first five fields.
    """

    accepted: int = 0
    """Messages queued for sending. Delivery is not guaranteed, because the peer may disconnect."""
    refused_full: int = 0
    """Messages refused because the peer's queue was full."""
    refused_unreachable: int = 0
    """Messages refused because no connection to the peer exists or is allowed."""
    refused_oversize: int = 0
    """Messages refused because they exceed a local size limit."""
    abandoned: int = 0
    """Accepted messages dropped unsent, because the peer was lost or the transport closed."""
    received: int = 0
    bytes_sent: int = 0
    """Total size of the accepted messages, including payload."""
    bytes_received: int = 0
    incomplete: int = 0
    """Messages dropped because some of their payload never arrived."""
    stray_parts: int = 0
    """Received payload frames that belong to no message."""
    greetings: int = 0
    rejections: int = 0
    """Handshakes or messages rejected because the peer was not admitted."""
    hung_up: int = 0
    """Connections closed because the peer sent no handshake."""
    problems: dict[str, int] = field(factory=dict)
    """Number of problems, by error name."""

    def as_dict(self) -> dict[str, int]:
        """Return the counters as a flat dictionary, with `problem_<kind>` keys in sorted order."""
        counts = {
            a.name: getattr(self, a.name) for a in attrs.fields(Counters) if a.name != "problems"
        }
        return counts | {f"problem_{kind}": count for kind, count in sorted(self.problems.items())}


class PolledWire(Protocol):
    """A transport that an event loop polls. It also serves as the driver's `Wire` port.

    Only `wake` and `close` may be called outside the thread that created the transport.

    - `send`: queue one message for one peer. The module docstring lists the guarantees.
    - `poll`: wait up to `timeout_ms` and return `(source, message)` pairs, in order per source. It
      returns early, possibly with no messages, after `wake`, when a peer becomes unreachable, and
      when one of `fds` is readable (`ready_fds` then lists it). Queued messages are sent during
      `poll`, batched per peer, so the caller must keep polling.
    - `unreachable`: return each peer for which a delivery has failed since the last call.
    - `take_problems`: return the problems since the last call, for logging.
    - `wake`: interrupt a waiting `poll`.
    - `close`: flush queued messages for a bounded time, close the transport, and return the number
      of unsent messages. In another thread, it only requests the close: the loop's `poll` then
      closes the transport and raises `WireClosed`.
    """

    counters: Counters
    ready_fds: tuple[int, ...]

    def send(self, target: str, message: Any) -> None: ...

    def poll(self, timeout_ms: int, fds: Sequence[int] = ()) -> list[tuple[Peer, Any]]: ...

    def unreachable(self) -> list[PeerUnreachable]: ...

    def take_problems(self) -> list[Problem]: ...

    def wake(self) -> None: ...

    def close(self) -> int: ...


def is_endpoint(peer: str) -> bool:
    """Return whether a peer name is a server's address, as opposed to a client's identity."""
    return peer.startswith(("tcp://", "ipc://"))
