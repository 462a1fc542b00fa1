"""The encoding of the messages between a worker and its transfer process, and of their routes."""

from __future__ import annotations

from typing import BinaryIO, Final, TypeVar

from pinfold.core.answers import Route
from pinfold.packing.packer import decode_local, encode_local

T = TypeVar("T")
PackedRoute = bytes
"""An encoded route, which passes from the scheduler through the worker at almost no cost."""
LENGTH_BYTES: Final = 4


def encode_frame(message: object) -> bytes:
    """Return a length, followed by MessagePack."""
    body = encode_local(message)
    return len(body).to_bytes(LENGTH_BYTES) + body


def read_frame(reader: BinaryIO, kind: type[T]) -> T:
    """Raises ValueError if the stream ends before the message does."""
    length = int.from_bytes(reader.read(LENGTH_BYTES))
    message: T = decode_local(reader.read(length), kind)
    return message


def pack_route(route: Route) -> PackedRoute:
    """Use JSON, because with a cell list, copy IDs are too large for MessagePack."""
    return encode_local(route, as_json=True)


def unpack_route(packed: PackedRoute) -> Route:
    route: Route = decode_local(packed, Route, as_json=True)
    return route
