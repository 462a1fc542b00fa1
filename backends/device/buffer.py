"""The layout of a batch in its buffer on the device.

    data | sums | constants | bounds | addresses | expected | checksums

The host uploads everything from the constants on as one table.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from pinfold.backends.device.segments import Numbers, Segments

BLOCK_BYTES_MIN: Final = 241
"""XXH3 has other algorithms for shorter inputs."""
SUMS_BYTES_PER_KIB: Final = 64
WORD_BYTES: Final = 8
ALIGNMENT_BYTES: Final = 64

_SECRET: Final = bytes.fromhex(
    "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671f"
    "cb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c"
    "3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
    "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364"
    "eac5ac8334d3ebc3c581a0fffa1363eb170ddd51b7f0da49d316552629d4689e"
    "2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e"
)
_INITIAL_STATE: Final = (
    0xC2B2AE3D,
    0x9E3779B185EBCA87,
    0xC2B2AE3D27D4EB4F,
    0x165667B19E3779F9,
    0x85EBCA77C2B2AE63,
    0x85EBCA77,
    0x27D4EB2F165667C5,
    0x9E3779B1,
)
CONSTANTS: Final = np.frombuffer(
    _SECRET + _SECRET[121:185] + _SECRET[11:75] + np.array(_INITIAL_STATE, "<u8").tobytes(),
    np.int64,
)
"""From XXH3's specification: its secret, the two unaligned keys in it, and its initial state."""


class Batch(NamedTuple):
    """Blocks with equal segment bounds in a buffer. The fields from `data` on are its addresses."""

    blocks: int
    block_bytes: int
    stride_bytes: int
    """The distance between two blocks: a multiple of 8."""
    segments: int
    """Those of each block."""
    data: int
    sums: int
    constants: int
    bounds: int
    addresses: int
    expected: int
    checksums: int


def count_fitting_blocks(buffer_bytes: int, block: Segments) -> int:
    shared_bytes = CONSTANTS.nbytes + len(block.bounds)
    table_bytes = block.addresses.nbytes + 2 * WORD_BYTES
    own_bytes = _align(block.size_bytes) + _count_sums_bytes(block.size_bytes) + table_bytes
    return (buffer_bytes - shared_bytes) // own_bytes


def list_table_parts(blocks: Sequence[Segments], expected: Sequence[int]) -> list[Numbers]:
    return [
        CONSTANTS,
        np.frombuffer(blocks[0].bounds, np.int64),
        *[block.addresses for block in blocks],
        np.array(expected, np.uint64).view(np.int64),
        np.zeros(len(blocks), np.int64),
    ]


def _align(size: int) -> int:
    return size + -size % ALIGNMENT_BYTES


def _count_sums_bytes(block_bytes: int) -> int:
    return -(-block_bytes // 1_024) * SUMS_BYTES_PER_KIB


def divide_buffer(data: int, block: Segments, count: int) -> Batch:
    stride_bytes = _align(block.size_bytes)
    sums = data + count * stride_bytes
    constants = sums + count * _count_sums_bytes(block.size_bytes)
    bounds = constants + CONSTANTS.nbytes
    addresses = bounds + len(block.bounds)
    expected = addresses + count * block.addresses.nbytes
    return Batch(
        blocks=count,
        block_bytes=block.size_bytes,
        stride_bytes=stride_bytes,
        segments=len(block.addresses),
        data=data,
        sums=sums,
        constants=constants,
        bounds=bounds,
        addresses=addresses,
        expected=expected,
        checksums=expected + count * WORD_BYTES,
    )
