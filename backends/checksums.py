"""Block checksums, selected by the algorithm name in a `Spec`.

A checksum is a non-negative integer of at most 63 bits, so that it fits the plain record encoding
(`core/plain.py`). Checksums detect accidental corruption, not tampering, and a manifest hash over
them (`core.ids.manifest_hash`) is no stronger. This is the only module that imports xxhash.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable
from functools import cache
from hashlib import blake2b, shake_128
from typing import Any, Final

from pinfold.backends.tier import TierRefused
from pinfold.core.ids import SLOT_BYTES

Checksum = Callable[[Any], int]
"""A function that returns the checksum of a flat byte buffer."""

_PIECE_BYTES: Final = 2**16
_HELD_BYTES_MAX: Final = 2**24
"""Buffers up to this size are hashed in pieces, so that xxhash keeps the GIL.

xxhash releases the GIL for inputs above `_PIECE_BYTES`. Reacquiring it takes 5 ms in a busy process
such as an engine, while hashing 16 MiB takes less than 1 ms.
"""

MASK_63: Final = 2**63 - 1


def _crc32() -> Checksum:
    return zlib.crc32


def _xxh3() -> Checksum:
    try:
        from xxhash import xxh3_64, xxh3_64_intdigest
    except ImportError:
        raise TierRefused(
            "the checksum 'xxh3' needs the package xxhash: pip install 'pinfold[tiers]', or use "
            "'crc32'"
        ) from None

    def xxh3(buffer: Any) -> int:
        size = len(buffer)
        if not _PIECE_BYTES < size <= _HELD_BYTES_MAX:
            return int(xxh3_64_intdigest(buffer)) & MASK_63
        found, view = xxh3_64(), memoryview(buffer)
        for at in range(0, size, _PIECE_BYTES):
            found.update(view[at : at + _PIECE_BYTES])
        return int(found.intdigest()) & MASK_63

    return xxh3


ON_DEVICE: Final = "dot63"
"""The name of a checksum algorithm that a GPU computes with two tensor operations.

The block is zero-padded to whole slots. Each slot's little-endian int32 words are multiplied by
fixed, odd, pseudorandom weights and summed modulo 2**64. The host hashes these slot sums.
"""


def dot_weights() -> bytearray:
    """Return the dot63 weights: one little-endian int64 per int32 word of a slot."""
    weights = bytearray(shake_128(b"pinfold-dot63").digest(2 * SLOT_BYTES))
    weights[::8] = bytes([low | 1 for low in weights[::8]])
    return weights


def of_slot_sums(sums: bytes) -> int:
    return int.from_bytes(blake2b(sums, digest_size=8).digest(), "little") & MASK_63


def _dot63() -> Checksum:
    try:
        import numpy
    except ImportError:
        raise TierRefused(
            f"the checksum {ON_DEVICE!r} needs the package numpy: pip install 'pinfold[tiers]'"
        ) from None
    weights = numpy.frombuffer(dot_weights(), "<i8")

    def slot_sums(slots: Any) -> bytes:
        return bytes(
            numpy.einsum(
                "ij,j->i", numpy.frombuffer(slots, "<i4").reshape(-1, len(weights)), weights
            ).data
        )

    def dot63(buffer: Any) -> int:
        view = memoryview(buffer)
        whole = len(view) - len(view) % SLOT_BYTES
        tail = slot_sums(bytes(view[whole:]).ljust(SLOT_BYTES, b"\0")) if whole < len(view) else b""
        return of_slot_sums(slot_sums(view[:whole]) + tail)

    return dot63


_MAKERS: Final[dict[str, Callable[[], Checksum]]] = {
    "crc32": _crc32,
    "xxh3": _xxh3,
    ON_DEVICE: _dot63,
}
_made: dict[str, Checksum] = {}

NAMES: Final = tuple(_MAKERS)
"""The checksum algorithms that a `Spec` may name."""


def checksum(name: str) -> Checksum:
    """Return the function that implements the checksum algorithm `name`.

    Raises TierRefused if the name is unknown or the algorithm's library is not installed.
    """
    made = _made.get(name)
    if made is None:
        maker = _MAKERS.get(name)
        if maker is None:
            raise TierRefused(f"unknown checksum {name!r}: choose one of {', '.join(NAMES)}")
        made = _made[name] = maker()
    return made


@cache
def best() -> str:
    """Return the name of the fastest installed checksum algorithm, for use as the default.

    Every installation that supports network connections includes xxhash.
    """
    try:
        checksum("xxh3")
    except TierRefused:
        return "crc32"
    return "xxh3"


def checksums(name: str, buffers: Iterable[Any]) -> tuple[int, ...]:
    """Return the checksum of each buffer, in order."""
    function = checksum(name)
    return tuple([function(buffer) for buffer in buffers])
