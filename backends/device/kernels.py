"""Triton kernels: the XXH3 checksums of blocks in a buffer, and the copy to or from their segments.

XXH3 reduces each KiB to eight sums independently, and only the step from one KiB to the next is
sequential. So one kernel computes all sums, and a second one walks those of each block. The result
equals the checksum `xxh3` of `backends/checksums.py`.

All arguments are plain integers, on which Triton is told not to specialize. So each kernel is
compiled only once, in the self-test, and never while a request waits.
"""

# mypy: disable-error-code="untyped-decorator"
# pyright: reportInvalidTypeForm=false
# Triton reads the annotations, so this module must not postpone them.

from typing import Any, Final

import triton
import triton.language as tl

from pinfold.backends.device.buffer import Batch

TILE_KIB: Final = 8
"""What one program sums or copies at a time."""
WALK_STEPS: Final = 32
"""The walk fetches this many KiB's sums together, because it would otherwise wait for each."""
COPY_PROGRAMS: Final = 2_048
"""A copy of few segments divides each among several programs, to have about this many."""

# The positions of eight words each in `CONSTANTS`.
_SCRAMBLE_KEY: Final = tl.constexpr(16)
_LAST_STRIPE_KEY: Final = tl.constexpr(24)
_MERGE_KEY: Final = tl.constexpr(32)
_STATE: Final = tl.constexpr(40)


def _bind_grid(kernel: Any, *grid: int) -> Any:
    """Return the kernel's launch, which takes plain values and options, unlike its signature."""
    return kernel[grid]


def compute_checksums(batch: Batch) -> None:
    """Queue the kernels that fill `batch.checksums`."""
    kibs = triton.cdiv(batch.block_bytes, 1_024)
    blocks = batch.data, batch.stride_bytes, batch.block_bytes, batch.constants, batch.sums
    sum_each_kib = _bind_grid(_sum_each_kib, triton.cdiv(kibs, TILE_KIB), batch.blocks)
    walk_sums = _bind_grid(_walk_sums, batch.blocks)
    sum_each_kib(*blocks, TILE_KIB)
    walk_sums(*blocks, batch.checksums, WALK_STEPS, num_warps=1)


def scatter_verified_blocks(batch: Batch) -> None:
    """Queue the copy of each block whose checksum is the expected one to its segments."""
    _launch_copy(batch, is_gather=False)


def gather_blocks(batch: Batch) -> None:
    """Queue the copy of each block's segments into the buffer."""
    _launch_copy(batch, is_gather=True)


def _launch_copy(batch: Batch, *, is_gather: bool) -> None:
    segments = batch.blocks * batch.segments
    tiles = triton.cdiv(batch.block_bytes // batch.segments, TILE_KIB * 1_024)
    programs = max(1, min(tiles, COPY_PROGRAMS // segments))
    copy_segments = _bind_grid(_copy_segments, segments, programs)
    copy_segments(
        batch.data,
        batch.stride_bytes,
        batch.segments,
        batch.bounds,
        batch.addresses,
        batch.expected,
        batch.checksums,
        is_gather,
        TILE_KIB * 128,
    )


@triton.jit
def _point_to_words(address: tl.int64) -> tl.tensor:
    return address.to(tl.int64).to(tl.pointer_type(tl.uint64))


@triton.jit
def _multiply_halves(words: tl.tensor) -> tl.tensor:
    return (words & 0xFFFFFFFF) * (words >> 32)


@triton.jit
def _scramble(state: tl.tensor, key: tl.tensor) -> tl.tensor:
    return (state ^ (state >> 47) ^ key) * 0x9E3779B1


@triton.jit
def _load_unaligned_words(addresses: tl.tensor) -> tl.tensor:
    positions = tl.arange(0, 8)[None, :]
    octets = tl.load(addresses[:, None].to(tl.pointer_type(tl.uint8)) + positions)
    return tl.sum(octets.to(tl.uint64) << (8 * positions).to(tl.uint64), 1)  # pyright: ignore[reportReturnType]


@triton.jit(do_not_specialize=["data", "stride", "size", "constants", "sums"])
def _sum_each_kib(
    data: tl.int64,
    stride: tl.int64,
    size: tl.int64,
    constants: tl.int64,
    sums: tl.int64,
    tile_kib: tl.constexpr,
) -> None:
    """A KiB has 16 stripes of 8 lanes. The block's last stripe is left to `_walk_sums`."""
    block = tl.program_id(1).to(tl.int64)
    kib = tl.program_id(0) * tile_kib + tl.arange(0, tile_kib)
    stripe = tl.arange(0, 16)[None, :, None]
    lane = tl.arange(0, 8)[None, None, :]
    position = kib[:, None, None] * 16 + stripe
    is_inside = position < (size - 1) // 64
    stripes = _point_to_words(data + block * stride) + position * 8
    keyed = tl.load(stripes + lane, is_inside) ^ tl.load(_point_to_words(constants) + stripe + lane)
    terms = _multiply_halves(keyed) + tl.load(stripes + (lane ^ 1), is_inside)
    kibs = (size + 1_023) // 1_024
    results = _point_to_words(sums) + (block * kibs + kib[:, None]) * 8 + tl.arange(0, 8)[None, :]
    tl.store(results, tl.sum(tl.where(is_inside, terms, 0), 1), kib[:, None] < kibs)


@triton.jit(do_not_specialize=["data", "stride", "size", "constants", "sums", "checksums"])
def _walk_sums(
    data: tl.int64,
    stride: tl.int64,
    size: tl.int64,
    constants: tl.int64,
    sums: tl.int64,
    checksums: tl.int64,
    steps: tl.constexpr,
) -> None:
    block = tl.program_id(0).to(tl.int64)
    lane = tl.arange(0, 8)
    keys = _point_to_words(constants) + lane
    key = tl.load(keys + _SCRAMBLE_KEY)
    kibs = (size + 1_023) // 1_024
    own_sums = _point_to_words(sums) + block * kibs * 8 + lane
    state = tl.load(keys + _STATE) + tl.load(own_sums)
    unrolled_end = kibs - (kibs - 1) % steps
    for first in range(1, unrolled_end, steps):
        for step in tl.static_range(steps):  # pyright: ignore[reportGeneralTypeIssues]
            state = _scramble(state, key) + tl.load(own_sums + first * 8 + step * 8)
    for kib in range(unrolled_end, kibs):
        state = _scramble(state, key) + tl.load(own_sums + kib * 8)

    last_stripe = data + block * stride + size - 64
    keyed = _load_unaligned_words(last_stripe + lane * 8) ^ tl.load(keys + _LAST_STRIPE_KEY)
    state += _multiply_halves(keyed) + _load_unaligned_words(last_stripe + (lane ^ 1) * 8)

    left, right = tl.split(tl.reshape(state ^ tl.load(keys + _MERGE_KEY), (4, 2)))
    merged = size.to(tl.uint64) * 0x9E3779B185EBCA87 + tl.sum(left * right ^ tl.umulhi(left, right))
    merged = (merged ^ (merged >> 37)) * 0x165667919E3779F9
    tl.store(_point_to_words(checksums) + block, (merged ^ (merged >> 32)) & 0x7FFFFFFFFFFFFFFF)


@triton.jit
def _copy_items(source: tl.tensor, target: tl.tensor, count: tl.int64, tile: tl.constexpr) -> None:
    for first in range(tl.program_id(1) * tile, count, tl.num_programs(1) * tile):
        positions = first + tl.arange(0, tile)
        is_inside = positions < count
        tl.store(target + positions, tl.load(source + positions, is_inside), is_inside)


@triton.jit(
    do_not_specialize=["data", "stride", "segments", "bounds", "addresses", "expected", "checksums"]
)
def _copy_segments(
    data: tl.int64,
    stride: tl.int64,
    segments: tl.int64,
    bounds: tl.int64,
    addresses: tl.int64,
    expected: tl.int64,
    checksums: tl.int64,
    is_gather: tl.constexpr,
    tile: tl.constexpr,
) -> None:
    number = tl.program_id(0).to(tl.int64)
    block = number // segments
    bound = _point_to_words(bounds) + number % segments
    offset = tl.load(bound).to(tl.int64)
    size = tl.load(bound + 1).to(tl.int64) - offset
    in_segment = tl.load(_point_to_words(addresses) + number).to(tl.int64)
    in_buffer = data + block * stride + offset
    if is_gather:
        source = in_segment
        target = in_buffer
    else:
        source = in_buffer
        target = in_segment
        checksum = tl.load(_point_to_words(checksums) + block)
        is_verified = checksum == tl.load(_point_to_words(expected) + block)
        size = tl.where(is_verified & (target != 0), size, 0)  # 0 is `SKIPPED`
    if (source | target | size) % 8 == 0:
        _copy_items(_point_to_words(source), _point_to_words(target), size // 8, tile)
    else:
        octets = tl.pointer_type(tl.uint8)
        _copy_items(source.to(octets), target.to(octets), size, tile)
