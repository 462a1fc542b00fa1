"""Messages to bytes and back.

    frames = encode(message, source)          # [parcel, payload frame, ...]
    source, message = decode(frames)          # a large payload as read-only memoryviews into the frames

A payload that is small as a whole travels in the envelope. Otherwise small blocks share frames of
about `Limits.frame_bytes`, and large ones have one each. Decoding is in two steps, because a wire
has the envelope before those frames: `open_envelope` checks everything that can be checked, sizes
included, and allocates nothing for them; `finish` adds them.

Depth is bounded: an envelope is read by the types of its message, none of which nests deeper than a
handful.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any, Final

from pinfold.core.ids import Peer
from pinfold.core.plain import PlainError, UnknownClass
from pinfold.packing import Dialect, Packer
from pinfold.transport.base import (
    LIMITS,
    BadBytes,
    Buffer,
    Limits,
    MisuseError,
    Oversize,
    UnknownType,
    WrongVersion,
)
from pinfold.transport.envelope import (
    FROM_CALLERS,
    MAGIC,
    PAYLOAD_FIELDS,
    PREFIX,
    PREFIXES,
    VERSION,
    Envelope,
)

Block = bytes | memoryview
"""A flat one: `len` is its size in bytes."""

_envelopes: Final = Packer(Envelope, Dialect.TOLERANT)
_LENGTH: Final = struct.Struct(">I")


# ---- sending


@cache
def _packer(version: int) -> Packer:
    return _envelopes if version == VERSION else Packer(Envelope, Dialect.PROTOCOL_8)


def encode(
    message: Any, source: str, *, store: str = "", limits: Limits = LIMITS, version: int = VERSION
) -> list[Buffer]:
    """The frames of one message.

    Raises `Oversize` for a limit, `MisuseError` for a value that can't travel.
    """
    envelope, payload = compose(message, source, store=store, limits=limits, version=version)
    return [
        parcel([envelope], version),
        *(blocks[0] if len(blocks) == 1 else b"".join(blocks) for blocks in payload),
    ]


def parcel(envelopes: Iterable[bytes], version: int = VERSION) -> bytes:
    """Envelopes that travel together."""
    parts = [PREFIXES[version]]
    for one in envelopes:
        parts += (_LENGTH.pack(len(one)), one)
    return b"".join(parts)


def compose(
    message: Any,
    source: str,
    *,
    store: str,
    limits: Limits,
    number: int = 1,
    version: int = VERSION,
) -> tuple[bytes, list[list[Block]]]:
    """As `encode`, before a large payload is copied: the envelope, and for each payload frame the
    blocks that lie in it.
    """
    kind = type(message)
    name = PAYLOAD_FIELDS.get(kind)
    if name is None:
        raise MisuseError(f"{kind.__name__} is not a message type (core.events.Message)")
    envelope = Envelope(Peer(source), store, (), (), 0, message)
    payload: list[list[Block]] = []
    if name:
        blocks, size = _blocks(getattr(message, name), limits)
        if size <= limits.parcel_bytes:
            envelope.blocks = tuple(map(bytes, blocks))
        else:
            payload = _frames(blocks, limits)
            envelope.groups = tuple([tuple(map(len, frame)) for frame in payload])
            envelope.number = number
    try:
        packer = _packer(version)
        data = (packer.encode_checked if kind in FROM_CALLERS else packer.encode)(envelope)
    except PlainError as error:
        raise MisuseError(f"{kind.__name__} can't be encoded: {error}") from error
    if len(data) > limits.head_bytes_max:
        raise Oversize(
            f"{kind.__name__}: an envelope of {len(data)} bytes exceeds head_bytes_max "
            f"({limits.head_bytes_max})"
        )
    return data, payload


def _block(buffer: Any) -> Block:
    """A buffer as bytes or a flat view of them, without a copy. Raises `MisuseError`."""
    if type(buffer) is bytes:
        return buffer
    try:
        view = memoryview(buffer)
        return view.cast("B") if view.nbytes else memoryview(b"")  # an empty shape can't be cast
    except TypeError as error:
        raise MisuseError(
            f"a payload must be contiguous buffers, got {type(buffer).__name__}: {error}"
        ) from error


def flat_blocks(buffers: Sequence[Any]) -> list[Block]:
    """Raises `MisuseError`."""
    return [_block(buffer) for buffer in buffers]


def _blocks(buffers: Sequence[Any], limits: Limits) -> tuple[list[Block], int]:
    """The blocks of a payload, and their size. Raises `Oversize`, `MisuseError`."""
    if len(buffers) > limits.blocks_max:
        raise Oversize(f"{len(buffers)} blocks exceed blocks_max ({limits.blocks_max})")
    blocks = flat_blocks(buffers)
    sizes = [len(block) for block in blocks]
    total = sum(sizes)
    if total > limits.frame_bytes_max and (
        total > limits.message_bytes_max or max(sizes) > limits.frame_bytes_max
    ):
        raise Oversize(
            f"payload too large: largest block {max(sizes)} bytes, total {total} (frame_bytes_max "
            f"is {limits.frame_bytes_max}, message_bytes_max is {limits.message_bytes_max})"
        )
    return blocks, total


def _frames(blocks: Sequence[Block], limits: Limits) -> list[list[Block]]:
    """The blocks of each payload frame; order is kept."""
    frames: list[list[Block]] = []
    filled = 0
    room = False  # whether small blocks may join the last frame
    for block in blocks:
        size = len(block)
        small = size < limits.small_block_bytes
        if room and small and filled + size <= limits.frame_bytes:
            frames[-1].append(block)
            filled += size
        else:
            frames.append([block])
            filled, room = size, small
    return frames


# ---- receiving


def decode(frames: Sequence[Buffer], *, limits: Limits = LIMITS) -> tuple[Peer, Any]:
    """`(source, message)` from what `encode` gave.

    Raises `BadBytes`, `UnknownType`, `Oversize`, `WrongVersion`.
    """
    if not frames:
        raise BadBytes("the message has no frames")
    envelopes = open_parcel(frames[0], limits=limits)
    if len(envelopes) != 1:
        raise BadBytes(f"expected one message, got {len(envelopes)}")
    envelope = open_envelope(envelopes[0], limits=limits)
    finish(envelope, frames[1:])
    return envelope.source, envelope.message


def open_parcel(frame: Buffer, *, limits: Limits = LIMITS) -> list[memoryview]:
    """The envelopes in a parcel, unopened. Raises `BadBytes`, `Oversize`, `WrongVersion`."""
    view = memoryview(frame)
    start = bytes(view[: len(PREFIX)])
    if start not in PREFIXES.values():
        raise _no_parcel(start)
    envelopes: list[memoryview] = []
    at = len(PREFIX)
    while at < len(view):
        begin = at + _LENGTH.size
        size = _LENGTH.unpack_from(view, at)[0] if begin <= len(view) else 0
        at = begin + size
        if size > limits.head_bytes_max:
            raise Oversize(
                f"an envelope of {size} bytes exceeds head_bytes_max ({limits.head_bytes_max})"
            )
        if at > len(view):
            raise BadBytes("truncated message batch")
        if len(envelopes) == limits.parcel_messages_max:
            raise Oversize(
                f"a message batch exceeds parcel_messages_max ({limits.parcel_messages_max})"
            )
        envelopes.append(view[begin:at])
    return envelopes


def wrong_version(theirs: int) -> WrongVersion:
    return WrongVersion(
        f"the peer uses protocol version {theirs}, this is version {VERSION}: upgrade the older "
        "one, servers first"
    )


def _no_parcel(start: bytes) -> BadBytes | WrongVersion:
    if start[: len(MAGIC)] != MAGIC or len(start) < len(PREFIX):
        return BadBytes("invalid message batch: wrong magic number")
    if start[len(MAGIC)] not in PREFIXES:
        return wrong_version(start[len(MAGIC)])
    return BadBytes("invalid message batch: reserved bits are set")


def open_envelope(data: Buffer, *, limits: Limits = LIMITS) -> Envelope:
    """Check and decode an envelope.

    Its message is whole but for the payload that follows. Raises `BadBytes`, `UnknownType`,
    `Oversize`.
    """
    try:
        envelope: Envelope = _envelopes.decode(data)
    except UnknownClass as error:
        raise UnknownType(f"unknown message type in protocol version {VERSION}: {error}") from None
    except PlainError as error:
        raise BadBytes(f"invalid message: {error}") from None
    if max(len(envelope.source), len(envelope.store)) > limits.name_chars_max:
        raise Oversize(f"a source or store name exceeds name_chars_max ({limits.name_chars_max})")
    if envelope.groups:
        _check_groups(envelope.groups, limits)
    if envelope.groups or envelope.blocks:
        name = PAYLOAD_FIELDS[type(envelope.message)]
        if not name or (envelope.groups and envelope.blocks):
            raise BadBytes(f"{type(envelope.message).__name__} has an unexpected payload")
        if len(envelope.blocks) > limits.blocks_max:
            raise Oversize(f"the block count exceeds blocks_max ({limits.blocks_max})")
        setattr(envelope.message, name, envelope.blocks)
    return envelope


def _check_groups(groups: Sequence[Sequence[int]], limits: Limits) -> None:
    """Compare all that is announced with its limit. Raises `BadBytes`, `Oversize`."""
    if not all(groups) or min(map(min, groups)) < 0:
        raise BadBytes(
            "the envelope declares a payload frame without blocks, or a negative block size"
        )
    if sum(map(len, groups)) > limits.blocks_max:
        raise Oversize(f"the block count exceeds blocks_max ({limits.blocks_max})")
    sizes = [sum(group) for group in groups]
    if max(sizes) > limits.frame_bytes_max:
        raise Oversize(
            f"a payload frame of {max(sizes)} bytes exceeds frame_bytes_max "
            f"({limits.frame_bytes_max})"
        )
    if sum(sizes) > limits.message_bytes_max:
        raise Oversize(
            f"a payload of {sum(sizes)} bytes exceeds message_bytes_max "
            f"({limits.message_bytes_max})"
        )


def finish(envelope: Envelope, frames: Sequence[Buffer]) -> None:
    """Give its message the payload that followed, as views into `frames`, which are kept alive by
    them. Raises `BadBytes`.
    """
    groups = envelope.groups
    if len(frames) != len(groups):
        raise BadBytes(f"expected {len(groups)} payload frames, got {len(frames)}")
    blocks: list[memoryview] = []
    for sizes, frame in zip(groups, frames, strict=True):
        view = memoryview(frame).toreadonly()
        if view.nbytes != sum(sizes):
            raise BadBytes(f"expected a payload frame of {sum(sizes)} bytes, got {view.nbytes}")
        if len(sizes) == 1:
            blocks.append(view)
            continue
        at = 0
        for size in sizes:
            blocks.append(view[at : at + size])
            at += size
    if blocks:
        setattr(envelope.message, PAYLOAD_FIELDS[type(envelope.message)], tuple(blocks))
