"""Messages between a worker and its transfer process: a length, then MessagePack."""

from __future__ import annotations

from typing import BinaryIO, Final, TypeVar

from msgspec.msgpack import Decoder, encode

T = TypeVar("T")
LENGTH_BYTES: Final = 4


def encode_frame(message: object) -> bytes:
    body = encode(message)
    return len(body).to_bytes(LENGTH_BYTES) + body


def read_frame(reader: BinaryIO, decoder: Decoder[T]) -> T:
    """Raises `msgspec.DecodeError` if the stream ends before the message does."""
    length = int.from_bytes(reader.read(LENGTH_BYTES))
    return decoder.decode(reader.read(length))
