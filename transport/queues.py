"""The bounded tables behind a wire, without any socket: what waits for a peer, who sits where, what
has arrived in part.

ZeroMQ bounds its queues by messages; one message here may be 64 MiB or 60 bytes, so bytes are
bounded in these. What leaves is a *shot*, a ZeroMQ message of one frame: many small messages, or a
part of a large one. In one multipart message nothing would leave before the last frame was queued
and nothing arrive before the last frame was there, which costs a third of the rate. And a socket
whose connection is made again while somebody reads a multipart message ends the whole process.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Hashable
from typing import Any, Final, Protocol

from attrs import define, field

from pinfold.transport.base import BadBytes, Counters, Limits, Oversize, is_endpoint
from pinfold.transport.codec import Block, finish, parcel
from pinfold.transport.envelope import PREFIXES, VERSION, Envelope


@define(eq=False)
class Lent:
    """A payload frame behind its label, whose blocks are still the caller's.

    It leaves from there at once, or is copied.
    """

    parts: list[Block]
    size: int

    def __len__(self) -> int:
        return self.size


Shot = bytes | memoryview | Lent
"""One ZeroMQ message: a parcel, or a payload frame behind its label."""


def owned(shot: Shot) -> bytes | memoryview:
    return b"".join(shot.parts) if isinstance(shot, Lent) else shot


_PARTS_MAX: Final = 512
"""Of what leaves uncopied: the kernel takes 1,024 at once, and small ones are copied sooner than
counted.
"""

PART_MAGIC: Final = b"PP"
_PART: Final = struct.Struct(">2sBxIQ")
"""Magic, version, index of the frame from 1, number of the message on its connection."""
PART_BYTES: Final = _PART.size


def pack_part(index: int, number: int, version: int = VERSION) -> bytes:
    return _PART.pack(PART_MAGIC, version, index, number)


def unpack_part(shot: memoryview) -> tuple[int, int, memoryview] | None:
    """`(index, number, frame)`; None for what has no label. Raises `BadBytes`."""
    if bytes(shot[:2]) != PART_MAGIC:
        return None
    if len(shot) < PART_BYTES or shot[2] not in PREFIXES:
        raise BadBytes("a frame has an unexpected label")
    _, _, index, number = _PART.unpack(shot[:PART_BYTES])
    return index, number, shot[PART_BYTES:]


def labelled(payload: list[list[Block]], number: int, version: int = VERSION) -> list[Shot]:
    """The frames of a large payload."""
    return [
        _behind(pack_part(index, number, version), frame) for index, frame in enumerate(payload, 1)
    ]


def _behind(label: bytes, frame: list[Block]) -> Shot:
    """Blocks that were copied for us alone, with room before them (`headroom` of what they are
    views of), are sent from where they are. Once: then the room is taken.
    """
    whole = getattr(frame[0], "obj", None)
    room = getattr(whole, "headroom", 0)
    if whole is None or room < PART_BYTES or not whole.is_all(frame):
        lent = Lent([label, *frame], sum(map(len, frame), PART_BYTES))
        return lent if len(frame) < _PARTS_MAX else owned(lent)
    whole.headroom = 0
    shot = memoryview(whole)[room - PART_BYTES :]
    shot[:PART_BYTES] = label
    return shot


# ---- outgoing


@define
class Total:
    """Over all outboxes of one wire."""

    bytes: int = 0


class Outbox:
    """What waits for one peer, in order, whole messages in and shots out."""

    def __init__(self, limits: Limits, total: Total) -> None:
        self._limits = limits
        self._total = total
        self._envelopes: list[bytes] = []  # that will leave together
        self._envelope_bytes = 0
        self._ended: list[int] = []  # the sizes of the messages that end with them
        self._shots: deque[tuple[Shot, list[int]]] = deque()  # likewise
        self.version = VERSION
        """The protocol version of the peer."""
        self.messages = 0
        self.bytes = 0

    @property
    def has_shots(self) -> bool:
        """Whether something waits that will not grow any more."""
        return bool(self._shots)

    def put(self, envelope: bytes, frames: list[Shot], size: int) -> bool:
        """Queue a message of `size` bytes; False, and no change, when a limit would be passed."""
        if (
            self.messages >= self._limits.outbox_messages_max
            or self.bytes + size > self._limits.outbox_bytes_max
        ):
            return False
        limits = self._limits
        if (
            self._envelope_bytes + len(envelope) > limits.parcel_bytes
            or len(self._envelopes) >= limits.parcel_messages_max
        ):
            self._close_parcel()
        self._envelopes.append(envelope)
        self._envelope_bytes += len(envelope)
        if frames:
            self._close_parcel()
            self._shots.extend([(frame, []) for frame in frames[:-1]])
            self._shots.append((frames[-1], [size]))
        else:
            self._ended.append(size)
        self.messages += 1
        self.bytes += size
        self._total.bytes += size
        return True

    def own(self, frames: int) -> None:
        """Copy what has not left of the last message, of so many frames: its blocks may change from
        now on.
        """
        shots = self._shots
        for at in range(-min(frames, len(shots)), 0):
            shots[at] = owned(shots[at][0]), shots[at][1]

    def _close_parcel(self) -> None:
        if self._envelopes:
            self._shots.append((parcel(self._envelopes, self.version), self._ended))
            self._envelopes, self._envelope_bytes, self._ended = [], 0, []

    def pump(self, send: Callable[[Shot], bool]) -> None:
        """Send all that waits, in order, until `send` says no."""
        while self._shots or self._envelopes:
            if not self._shots:
                self._close_parcel()
            shot, ended = self._shots[0]
            if not send(shot):
                return
            self._shots.popleft()
            self.messages -= len(ended)
            self.bytes -= sum(ended)
            self._total.bytes -= sum(ended)

    def clear(self) -> int:
        """Give everything up; the number of messages that had not left as a whole."""
        given_up = self.messages
        self._close_parcel()
        self._shots.clear()
        self._total.bytes -= self.bytes
        self.messages = self.bytes = 0
        return given_up


# ---- who sits where


class Tracker(Protocol):
    """ZeroMQ's word about a frame that it has not copied."""

    @property
    def done(self) -> bool: ...


class Untaken:
    """Large frames that ZeroMQ holds for one connection.

    It bounds their number only, and they may be of many MiB.
    """

    def __init__(self, limits: Limits) -> None:
        self._bytes_max = limits.untaken_bytes_max
        self._frames: deque[tuple[Tracker, int]] = deque()
        self._bytes = 0

    def has_room(self) -> bool:
        while self._frames and self._frames[0][0].done:
            self._bytes -= self._frames.popleft()[1]
        return self._bytes < self._bytes_max

    def add(self, tracker: Tracker, size: int) -> None:
        self._frames.append((tracker, size))
        self._bytes += size


@define(eq=False)
class Seat:
    """One admitted peer: its identity, and the routing id of the connection that may speak for
    it.
    """

    identity: str
    route: bytes
    outbox: Outbox
    untaken: Untaken
    near: Any = None
    """The short way to it (`near.Pipe`), if there is one."""
    nonce: str = ""
    """Of its last greeting. With another one it has left the short way, whatever our end of that
    says.
    """


class Seats:
    """Who has greeted on which connection.

    A client's identity has one connection; servers are answered at their addresses, and may have
    several.

    A peer chooses its routing id at random, once in its life, and tells it to nobody else. So a
    connection with a known routing id is the same life of the same peer, reconnected.
    """

    def __init__(self, limits: Limits, total: Total) -> None:
        self._limits = limits
        self._total = total
        self._by_identity: dict[str, Seat] = {}
        self._by_route: dict[bytes, Seat] = {}

    def __len__(self) -> int:
        return len(self._by_route)

    def of(self, identity: str) -> Seat | None:
        return self._by_identity.get(identity)

    def at(self, route: bytes) -> Seat | None:
        return self._by_route.get(route)

    def all(self) -> list[Seat]:
        return list(self._by_route.values())

    def admit(
        self, identity: str, route: bytes, connected: Callable[[bytes], bool]
    ) -> tuple[str, str]:
        """Give `identity` to the connection `route`, or say why not: `(name of an error, detail)`,
        `("", "")` for yes.

        `connected` tells whether a routing id still has a connection; a holder without one has
        left, and is replaced.
        """
        sitting = self._by_route.get(route)
        if sitting is not None:
            if sitting.identity == identity:
                return "", ""
            return (
                "WrongSource",
                f"this connection belongs to {sitting.identity} and cannot send as {identity}",
            )
        holder = self._by_identity.get(identity)
        if holder is not None:
            if connected(holder.route):
                return "IdentityTaken", f"another client is connected as {identity}"
            self.leave(holder)
        if len(self) >= self._limits.clients_max:
            for seat in self.all():
                if not connected(seat.route):
                    self.leave(seat)
            if len(self) >= self._limits.clients_max:
                return "WireBusy", f"too many clients (clients_max is {self._limits.clients_max})"
        seat = self._by_route[route] = Seat(
            identity, route, Outbox(self._limits, self._total), Untaken(self._limits)
        )
        if not is_endpoint(identity):
            self._by_identity[identity] = seat
        return "", ""

    def leave(self, seat: Seat) -> int:
        """The connection is gone; gives the number of messages that waited for it."""
        if self._by_route.pop(seat.route, None) is not None:
            self._by_identity.pop(seat.identity, None)
        return seat.outbox.clear()


# ---- incoming


@define(eq=False)
class _Partial:
    envelope: Envelope
    source: str
    payload_bytes: int
    until_ms: int
    frames: list[memoryview] = field(factory=list)


class Assembler:
    """Messages of which the envelope has come and the payload is coming: at most one per
    connection, bounded in bytes and time.

    A connection delivers in order and without gaps while it lives, so a frame that is not the next
    one, or another envelope that announces a payload, means that the connection was lost in
    between: what is there is dropped and counted.
    """

    def __init__(self, limits: Limits, counters: Counters) -> None:
        self._limits = limits
        self._counters = counters
        self._partials: dict[Hashable, _Partial] = {}
        self._bytes = 0

    def begin(self, connection: Hashable, source: str, envelope: Envelope, now_ms: int) -> None:
        """Expect the payload of `envelope`. Raises `Oversize` when too much is incomplete
        already.
        """
        self.drop(connection)
        payload_bytes = sum(map(sum, envelope.groups))
        if self._bytes + payload_bytes > self._limits.assembly_bytes_max:
            raise Oversize(
                "incomplete messages have reached assembly_bytes_max "
                f"({self._limits.assembly_bytes_max})"
            )
        self._bytes += payload_bytes
        self._partials[connection] = _Partial(
            envelope, source, payload_bytes, now_ms + self._limits.assembly_ms
        )

    def add(
        self, connection: Hashable, index: int, number: int, frame: memoryview
    ) -> tuple[str, Any] | None:
        """Take a payload frame; `(source, message)` when it was the last.

        Raises `BadBytes` for a frame of a wrong size.
        """
        partial = self._partials.get(connection)
        if partial is None or (index, number) != (len(partial.frames) + 1, partial.envelope.number):
            self._counters.stray_parts += 1
            self.drop(connection)
            return None
        announced = sum(partial.envelope.groups[len(partial.frames)])
        # Before it is kept: the limit on incomplete messages goes by what was announced.
        if frame.nbytes != announced:
            self.drop(connection)
            raise BadBytes(f"expected a payload frame of {announced} bytes, got {frame.nbytes}")
        partial.frames.append(frame)
        if len(partial.frames) < len(partial.envelope.groups):
            return None
        self._forget(connection)
        finish(partial.envelope, partial.frames)
        return partial.source, partial.envelope.message

    def drop(self, connection: Hashable) -> None:
        """Whatever has come of a message on this connection is void."""
        if connection in self._partials:
            self._counters.incomplete += 1
            self._forget(connection)

    def sweep(self, now_ms: int) -> None:
        """Drop what has not been completed in time."""
        for connection in [
            c for c, partial in self._partials.items() if partial.until_ms <= now_ms
        ]:
            self.drop(connection)

    def _forget(self, connection: Hashable) -> None:
        self._bytes -= self._partials.pop(connection).payload_bytes
