"""What a wire promises, its named limits, and its ways of failing.

A wire carries messages of `core.events.Message` between peers. Its duties, whatever is behind it:

- `send` never blocks and never raises for a peer that can't be reached. What it has to refuse or
  give up is counted, and comes back from `unreachable()` as `PeerUnreachable`: nothing is dropped
  without a trace at a full queue.
- A message may be lost, repeated, delayed or overtaken; it arrives whole and as it was sent, or not
  at all.
- What arrives is checked before it is believed: a foreign, damaged, oversize or misdirected message
  is a `Problem` with the name of a typed error, and never an exception in the loop that serves
  everybody else.
- Every queue, table and batch has a limit named in `Limits`.

Duties of the sender: a payload buffer that was handed to `send` must keep its bytes until the wire
has let go of it. (When `send` of the ZeroMQ wire comes back, what goes to a server has left or was
copied, since callers lend it. Answers may leave later.) So a tier gives out private buffers, never
a view of a slot that something else may overwrite (USE-1).

    PeerError                                        WorldError
    |-- BadBytes      no envelope, or a wrong shape  |-- CannotBind     the address is in use, or is
                      none
    |-- UnknownType   a type tag that we don't have  |-- CannotConnect  the address is none, or no
                      sockets are left
    |-- Oversize      larger than a named limit      |-- IdentityTaken  another living client has
                      this identity
    |-- WrongVersion  another protocol version       |-- WireBusy       the queue of posted messages
                      is full
    |-- WrongStore    a peer of another store        `-- WireClosed     the wire has been closed
    |-- WrongSource   a peer that isn't who it says
    `-- UnknownKey    a peer whose key may not come
    MisuseError: ours. Wrong thread, forked process, or a value that no envelope can carry.
"""

from __future__ import annotations

from collections.abc import Sequence
from mmap import mmap
from typing import Any, Final, Protocol

import attrs
from attrs import define, field

from pinfold.core.errors import PeerError, PinfoldError, WorldError
from pinfold.core.events import PeerUnreachable
from pinfold.core.ids import Peer

KIB: Final = 1024
MIB: Final = 1024 * KIB

Buffer = bytes | bytearray | memoryview
"""What a frame is made of."""


# ---- errors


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
    """A connection cannot be attempted: the endpoint is invalid, or the process has run out of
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


@define
class Problem:
    """One message or connection that was refused.

    `kind` is the name of an error above, `peer` who caused it, as far as known.
    """

    peer: str
    kind: str
    detail: str


# ---- limits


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
    """Messages to one peer are batched up to this size. A larger payload is sent in separate
    frames.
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
    """Maximum bytes of large frames that a server hands to ZeroMQ for one client before the client
    receives them.
    """
    socket_frames: int = 128
    """High-water mark of each ZeroMQ pipe, each way, in messages (of one frame of payload at
    most).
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
    """Messages posted by other threads and not yet sent."""
    poll_batch: int = 256
    """Maximum ZeroMQ messages read from one socket per loop iteration."""
    turn_ms: int = 20
    """Time budget for reading from a socket in one loop iteration."""
    stranger_bytes_max: int = 4 * KIB
    """Maximum message size before the handshake. A longer message is not decoded."""
    guests_ms: int = 250
    """Interval at which a server with authentication rechecks the allowlist."""
    guests_wait_ms: int = 500
    """How long a node holds a connection with an unknown key while it refreshes the allowlist from
    the directory.
    """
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
    """How long a client retries the handshake after `IdentityTaken`. Its crashed predecessor may
    still appear connected.
    """
    heartbeat_ms: int = 3_000
    """A server that has been silent for this long is probed with a new handshake."""
    heartbeat_timeout_ms: int = 10_000
    """A server that does not answer the probe within this time is unreachable. A busy event loop
    delays the response.
    """
    handshake_ms: int = 3_000
    """Timeout of ZeroMQ's own handshake."""
    untaken_ms: int = 30_000
    """A connection is closed when the remote host has accepted no sent data for this long."""
    linger_ms: int = 500
    """How long `close` waits for queued messages to be sent, in each of its two stages."""

    in_flight_max: int = 100_000
    """Maximum messages in flight in the in-process transport."""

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


class Shared(dict[str, mmap]):
    """Memory that servers on this machine let us read, by their address.

    Never changed in place: other threads look at it.
    """

    seen: Any = None
    """What a reader has made of it. It lies here and nowhere else, so that it goes with its
    connection: the memory of a node that has ended is free when nobody has it mapped any more.
    """


@define
class Counters:
    """What a wire has done since it was made.

    Each message that was handed to `send` is in one of the first five.
    """

    accepted: int = 0
    """Taken for sending. Still no promise: the peer may go away."""
    refused_full: int = 0
    """The peer's queue was at its limit."""
    refused_unreachable: int = 0
    """No connection to the peer, or none allowed."""
    refused_oversize: int = 0
    """Larger than a named limit of our own."""
    abandoned: int = 0
    """Was accepted, then given up: its peer went away or the wire was closed before it had left."""
    received: int = 0
    bytes_sent: int = 0
    """Of accepted messages, payload included."""
    bytes_received: int = 0
    incomplete: int = 0
    """Arrived in part only, and dropped."""
    stray_parts: int = 0
    """Frames of payload that belong to no message."""
    greetings: int = 0
    rejections: int = 0
    """Greetings or messages of peers that were not admitted."""
    hung_up: int = 0
    """Connections that were closed because nobody had greeted on them."""
    problems: dict[str, int] = field(factory=dict)
    """By kind."""

    def as_dict(self) -> dict[str, int]:
        """Flat, with `problem_<kind>` keys in name order."""
        flat = {
            a.name: getattr(self, a.name) for a in attrs.fields(Counters) if a.name != "problems"
        }
        return flat | {f"problem_{kind}": count for kind, count in sorted(self.problems.items())}


# ---- the interface


class PolledWire(Protocol):
    """A wire with a loop of its own process: the driver's `Wire` port, and what the owner of the
    loop calls.

    All but `post`, `wake` and `close` belong to the thread that made the wire.

    - `send`: take one message for one peer; see the module for the duties of both sides.
    - `poll`: wait for messages, at most `timeout_ms`, and give `(source, message)`, in order per
      source. Comes back early, perhaps with nothing, after `wake`, when `unreachable` has something
      to tell, and when one of `fds` can be read (`ready_fds` then names it). What was sent leaves
      during `poll`, together for each peer, so keep polling.
    - `unreachable`: take the peers to which something could not be delivered since the last call;
      each once.
    - `take_problems`: take what was refused since the last call, for the log.
    - `post`: `send` for other threads, queued in order and sent by the loop. Raises `WireBusy`,
      `WireClosed`.
    - `wake`: make a `poll` that waits come back.
    - `close`: let queued messages leave for a bounded time, then end; gives the number of those
      that did not leave. From another thread: asks the loop to; its `poll` then closes and raises
      `WireClosed`.
    """

    counters: Counters
    ready_fds: tuple[int, ...]

    def send(self, target: str, message: Any) -> None: ...

    def poll(self, timeout_ms: int, fds: Sequence[int] = ()) -> list[tuple[Peer, Any]]: ...

    def unreachable(self) -> list[PeerUnreachable]: ...

    def take_problems(self) -> list[Problem]: ...

    def post(self, target: str, message: Any) -> None: ...

    def wake(self) -> None: ...

    def close(self) -> int: ...


def is_endpoint(peer: str) -> bool:
    """Whether a peer is named by its address (a server) and not by an identity (a client)."""
    return peer.startswith(("tcp://", "ipc://"))
