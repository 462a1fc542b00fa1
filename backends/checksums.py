"""Block checksums, selected by the algorithm name in a `Spec`.

A checksum is a non-negative integer of at most 63 bits, so that it fits the plain record encoding
(`core/plain.py`). Checksums detect accidental corruption, not tampering, and a manifest hash over
them (`core.ids.manifest_hash`) is no stronger. Only this module imports xxhash and zlib-ng.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from hashlib import blake2b, shake_128
from typing import Any, Final

from pinfold.backends.tier import TierRefused
from pinfold.core.ids import SLOT_BYTES
from pinfold.system.gil import PIECE_BYTES, should_keep_gil, split_work

Checksum = Callable[[Any], int]
"""A function that returns the checksum of a flat byte buffer."""
Fill = Callable[..., None]
"""A function that fills the views that it is given with the next bytes of a source."""
FillStart = Callable[[memoryview], int]
"""A function that fills the start of one view with such bytes, and returns their number."""

_KEPT_BYTES: Final = 2**16
"""xxhash keeps the GIL for inputs up to this size."""

MASK_63: Final = 2**63 - 1


@cache
def find_fastest_crc32() -> Callable[..., int]:
    """Return `zlib.crc32`, or the faster equivalent of zlib-ng if that is installed."""
    try:
        from zlib_ng.zlib_ng import crc32
    except ImportError:
        return zlib.crc32
    return crc32


def start_xxh3_128(data: bytes) -> Any:
    """Return a hasher like those of `hashlib`, which is wide enough to tell contents apart."""
    from xxhash import xxh3_128

    return xxh3_128(data)


def _make_xxh3() -> Checksum:
    try:
        from xxhash import xxh3_64, xxh3_64_intdigest
    except ImportError:
        raise TierRefused(
            "the checksum 'xxh3' needs the package xxhash: pip install '.[tiers]' in a clone, "
            "or use 'crc32'"
        ) from None

    def compute_xxh3(buffer: Any, fill: Fill | None = None) -> int:
        if len(buffer) <= _KEPT_BYTES and fill is None:
            return int(xxh3_64_intdigest(buffer)) & MASK_63
        hasher = xxh3_64()
        view = memoryview(buffer).cast("B")
        for piece in map(view.__getitem__, split_work(len(view))):
            if fill is not None:
                fill(piece)
            step = _KEPT_BYTES if should_keep_gil(len(piece)) else len(piece)
            for offset in range(0, len(piece), step):
                hasher.update(piece[offset : offset + step])
        return int(hasher.intdigest()) & MASK_63

    return compute_xxh3


DEVICE_CHECKSUM: Final = "dot63"
"""The name of a checksum algorithm that a GPU computes with two tensor operations.

The block is zero-padded to whole slots. Each slot's little-endian int32 words are multiplied by
fixed, odd, pseudorandom weights and summed modulo 2**64. The host hashes these slot sums.
"""


def make_gpu_checksum_weights() -> bytearray:
    """Return the multipliers of the GPU checksum `dot63`.

    There is one little-endian int64 for each int32 word of a slot.
    """
    weights = bytearray(shake_128(b"pinfold-dot63").digest(2 * SLOT_BYTES))
    weights[::8] = bytes([low | 1 for low in weights[::8]])
    return weights


def hash_per_slot_checksums(sums: bytes) -> int:
    return int.from_bytes(blake2b(sums, digest_size=8).digest(), "little") & MASK_63


def _make_gpu_checksum_function() -> Checksum:
    try:
        import numpy
    except ImportError:
        raise TierRefused(
            f"the checksum {DEVICE_CHECKSUM!r} needs the package numpy: pip install "
            "'.[tiers]' in a clone"
        ) from None
    weights = numpy.frombuffer(make_gpu_checksum_weights(), "<i8")

    def compute_slot_sums(slots: Any) -> bytes:
        return bytes(
            numpy.einsum(
                "ij,j->i", numpy.frombuffer(slots, "<i4").reshape(-1, len(weights)), weights
            ).data
        )

    def compute_dot63_checksum(buffer: Any) -> int:
        view = memoryview(buffer)
        aligned_bytes = len(view) - len(view) % SLOT_BYTES
        tail = (
            compute_slot_sums(bytes(view[aligned_bytes:]).ljust(SLOT_BYTES, b"\0"))
            if aligned_bytes < len(view)
            else b""
        )
        return hash_per_slot_checksums(compute_slot_sums(view[:aligned_bytes]) + tail)

    return compute_dot63_checksum


_FACTORIES: Final[dict[str, Callable[[], Checksum]]] = {
    "crc32": find_fastest_crc32,
    "xxh3": _make_xxh3,
    DEVICE_CHECKSUM: _make_gpu_checksum_function,
}
_functions: dict[str, Checksum] = {}

CHECKSUM_NAMES: Final = tuple(_FACTORIES)
"""The checksum algorithms that a `Spec` may name."""


def get_checksum_function(name: str) -> Checksum:
    """Return the function that implements the checksum algorithm `name`.

    Raises TierRefused if the name is unknown or the algorithm's library is not installed.
    """
    function = _functions.get(name)
    if function is None:
        factory = _FACTORIES.get(name)
        if factory is None:
            raise TierRefused(
                f"unknown checksum {name!r}: choose one of {', '.join(CHECKSUM_NAMES)}"
            )
        function = _functions[name] = factory()
    return function


@cache
def fastest_checksum_name() -> str:
    """Return the name of the fastest installed checksum algorithm, for use as the default.

    Every installation that supports network connections includes xxhash.
    """
    try:
        get_checksum_function("xxh3")
    except TierRefused:
        return "crc32"
    return "xxh3"


def compute_checksums(name: str, buffers: Iterable[Any]) -> tuple[int, ...]:
    function = get_checksum_function(name)
    return tuple([function(buffer) for buffer in buffers])


def fill_and_compute_checksums(
    name: str, views: Sequence[memoryview], fill: Fill, fill_start: FillStart | None = None
) -> tuple[int, ...]:
    """Fill the views, and return their checksums. Large ones are hashed as they are filled.

    `fill_start` then replaces `fill`, for a source that chooses the pieces itself.
    """
    if name == fastest_checksum_name() == "xxh3" and min(map(len, views)) >= PIECE_BYTES:
        if fill_start is not None:
            return _hash_arriving_pieces(views, fill_start)
        function: Any = get_checksum_function(name)
        return tuple([function(view, fill) for view in views])
    fill(*views)
    return compute_checksums(name, views)


def _hash_arriving_pieces(views: Sequence[memoryview], fill_start: FillStart) -> tuple[int, ...]:
    """Each piece evicts the interpreter from the CPU's cache, so this loop makes few calls."""
    from xxhash import xxh3_64

    checksums = []
    for view in views:
        hasher = xxh3_64()
        rest = view
        while rest:
            count = fill_start(rest)
            hasher.update(rest[:count])
            rest = rest[count:]
        checksums.append(hasher.intdigest() & MASK_63)
    return tuple(checksums)
