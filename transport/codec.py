"""Encodes messages into frames, and decodes and validates received frames.

    frames = encode_message(message, source)  # [batch, payload frame, ...]
    source, message = decode_message(frames)  # a large payload: read-only views of the frames

A small payload is embedded in the envelope. In a larger one, small blocks share frames of about
`Limits.frame_bytes`, and each large block has its own frame. Decoding takes two steps, because the
envelope arrives before its payload frames. `decode_envelope` validates everything, including the
declared sizes, without allocating memory for the payload. `attach_payload` then adds the frames.

Nesting is bounded: an envelope is decoded according to its message type, and no type is more than a
few levels deep.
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
"""A one-dimensional byte buffer, so that `len` is its size in bytes."""

_envelopes: Final = Packer(Envelope, Dialect.TOLERANT)
_LENGTH: Final = struct.Struct(">I")


@cache
def _packer(version: int) -> Packer:
    return _envelopes if version == VERSION else Packer(Envelope, Dialect.PROTOCOL_8)


def encode(
    message: Any, source: str, *, store: str = "", limits: Limits = LIMITS, version: int = VERSION
) -> list[Buffer]:
    """Encode one message into frames.

    Raise `Oversize` if it exceeds a limit, and `MisuseError` if a value cannot be serialized.
    """
    envelope, payload = compose(message, source, store=store, limits=limits, version=version)
    return [
        parcel([envelope], version),
        *(blocks[0] if len(blocks) == 1 else b"".join(blocks) for blocks in payload),
    ]


def parcel(envelopes: Iterable[bytes], version: int = VERSION) -> bytes:
    """Join encoded envelopes into one batch (called a parcel in `Limits`)."""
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
    """Return a message's encoded envelope, and the blocks of each payload frame.

    Unlike `encode_message`, this does not copy a large payload.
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
    """Return a buffer as bytes or a flat byte view, without copying.

    Raise `MisuseError` if it is not a contiguous buffer.
    """
    if type(buffer) is bytes:
        return buffer
    try:
        view = memoryview(buffer)
        # A view with a zero in its shape cannot be cast.
        return view.cast("B") if view.nbytes else memoryview(b"")
    except TypeError as error:
        raise MisuseError(
            f"a payload must be contiguous buffers, got {type(buffer).__name__}: {error}"
        ) from error


def flat_blocks(buffers: Sequence[Any]) -> list[Block]:
    """Return each buffer as a `Block`. Raise `MisuseError` for a non-contiguous buffer."""
    return [_block(buffer) for buffer in buffers]


def _blocks(buffers: Sequence[Any], limits: Limits) -> tuple[list[Block], int]:
    """Return a payload's blocks and total size. Raise `Oversize` or `MisuseError` if invalid."""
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
    """Group blocks into payload frames, preserving their order."""
    frames: list[list[Block]] = []
    filled = 0
    room = False  # whether the last frame accepts more small blocks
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


def decode(frames: Sequence[Buffer], *, limits: Limits = LIMITS) -> tuple[Peer, Any]:
    """Decode the output of `encode_message` into `(source, message)`.

    Raise `BadBytes`, `UnknownType`, `Oversize` or `WrongVersion` for invalid input.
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
    """Split a batch into its encoded envelopes.

    Raise `BadBytes`, `Oversize` or `WrongVersion` for invalid input.
    """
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
    """Decode and validate an envelope.

    Its message is complete, except for a payload that follows in separate frames. Raise `BadBytes`,
    `UnknownType` or `Oversize` for invalid input.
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
    """Raise `BadBytes` or `Oversize` if the declared block sizes are invalid or too large."""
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
    """Attach payload frames to the envelope's message, as views that keep the frames alive.

    Raise `BadBytes` if the frames do not match the declared sizes.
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
