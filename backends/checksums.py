"""Checksums of blocks, by the name that a `Spec` carries. The only module that imports xxhash.

A checksum is a non-negative integer of at most 63 bits, so that the plain form can carry it. Checksums detect accidents, not
adversaries; a manifest hash over them (`core.ids.manifest_hash`) is as strong as they are.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any, Final

from .tier import TierRefused

Checksum = Callable[[Any], int]
"""From a flat buffer of bytes to its checksum."""

_PIECE_BYTES: Final = 2**16
_HELD_BYTES_MAX: Final = 2**24
"""xxhash lets go of Python's lock for more than a piece. In a process that is busy, as engines are, it takes 5 ms to get it back,
and the sum of 16 MiB less than one."""

MASK_63: Final = 2**63 - 1


def _crc32() -> Checksum:
    return zlib.crc32


def _xxh3() -> Checksum:
    try:
        from xxhash import xxh3_64, xxh3_64_intdigest
    except ImportError:
        raise TierRefused(
            "the checksum 'xxh3' needs the package xxhash: pip install 'pinfold[tiers]', or use 'crc32'"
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


_MAKERS: Final[dict[str, Callable[[], Checksum]]] = {"crc32": _crc32, "xxh3": _xxh3}
_made: dict[str, Checksum] = {}

NAMES: Final = tuple(_MAKERS)
"""The algorithms that a spec may name."""


def checksum(name: str) -> Checksum:
    """The function for `Spec.checksum == name`. Raises TierRefused for an unknown name, or if its library is not there."""
    made = _made.get(name)
    if made is None:
        maker = _MAKERS.get(name)
        if maker is None:
            raise TierRefused(f"unknown checksum {name!r}: choose one of {', '.join(NAMES)}")
        made = _made[name] = maker()
    return made


@cache
def best() -> str:
    """The fastest that is there, for whoever has no wish. All that talk over sockets have it."""
    try:
        checksum("xxh3")
    except TierRefused:
        return "crc32"
    return "xxh3"


def checksums(name: str, buffers: Iterable[Any]) -> tuple[int, ...]:
    """One checksum per buffer, in order."""
    function = checksum(name)
    return tuple([function(buffer) for buffer in buffers])
