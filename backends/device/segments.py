"""Where the bytes of a block or a group are in device memory."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from math import prod
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

Numbers: TypeAlias = NDArray[np.int64]
SKIPPED: Final = 0
"""The address of a segment that an upload verifies, but does not write."""
SEGMENT_BYTES_MIN: Final = 128
"""For a tensor with shorter contiguous runs, listing them would cost more than it saves."""
LAYOUTS_MAX: Final = 64
"""How many layouts are remembered. A program usually has a few."""


class Segments(NamedTuple):
    """Ranges of device memory whose bytes, in this order, are one block or group."""

    addresses: Numbers
    bounds: bytes
    """The offset of each segment in those bytes, and then their size, as 64-bit integers.

    It is hashable, because blocks with equal bounds share a kernel launch.
    """

    @property
    def size_bytes(self) -> int:
        return int.from_bytes(self.bounds[-8:], "little")

    def split(self, sizes: Sequence[int]) -> list[Segments]:
        """Return consecutive blocks of these sizes. Their sum must not exceed `size_bytes`."""
        if len(sizes) == 1 and sizes[0] == self.size_bytes:
            return [self]
        blocks = []
        for covered, skipped_bytes, bounds in _cut(self.bounds, tuple(sizes)):
            addresses = self.addresses[covered].copy()
            if addresses[0] != SKIPPED:
                addresses[0] += skipped_bytes
            blocks.append(Segments(addresses, bounds))
        return blocks


def pack_bounds(lengths: Sequence[int] | Numbers) -> bytes:
    """Return `Segments.bounds` for segments of these lengths."""
    return bytes(8) + np.cumsum(lengths, dtype=np.int64).tobytes()


@lru_cache(LAYOUTS_MAX)
def _cut(bounds: bytes, sizes: tuple[int, ...]) -> list[tuple[slice, int, bytes]]:
    """Return each block's segments, its offset in the first of them, and its own bounds."""
    offsets = np.frombuffer(bounds, np.int64)
    cuts = []
    start = 0
    for size in sizes:
        first = int(offsets.searchsorted(start, "right")) - 1
        last = int(offsets.searchsorted(start + size, "left"))
        own_offsets = (offsets[first : last + 1] - start).clip(0, size)
        cuts.append((slice(first, last), start - int(offsets[first]), own_offsets.tobytes()))
        start += size
    return cuts


class _TensorLayout(NamedTuple):
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    item_bytes: int


class _Runs(NamedTuple):
    """The contiguous runs of several tensors: each one's tensor, and its offset in that tensor."""

    tensors: Numbers
    offsets: Numbers
    bounds: bytes


def describe_tensors(tensors: Sequence[Any]) -> Segments | None:
    """Return the segments of dense tensors in C order, or None if they cannot be copied as such."""
    if len({each.device for each in tensors}) > 1 or not tensors[0].is_cuda:
        return None
    if any(each.is_conj() or each.is_neg() for each in tensors):
        return None  # their memory does not hold their values
    layouts = [_TensorLayout(each.shape, each.stride(), each.itemsize) for each in tensors]
    runs = _list_runs(tuple(layouts))
    if runs is None:
        return None
    starts = np.array([each.data_ptr() for each in tensors], np.int64)
    return Segments(starts[runs.tensors] + runs.offsets, runs.bounds)


@lru_cache(LAYOUTS_MAX)
def _list_runs(layouts: tuple[_TensorLayout, ...]) -> _Runs | None:
    offsets = []
    run_bytes = []
    for shape, strides, item_bytes in layouts:
        outer = [(size, stride) for size, stride in zip(shape, strides, strict=True) if size != 1]
        run_items = 1
        while outer and outer[-1][1] == run_items:
            run_items *= outer.pop()[0]
        if not prod(shape) or (outer and run_items * item_bytes < SEGMENT_BYTES_MIN):
            return None
        starts = np.zeros(1, np.int64)
        for size, stride in outer:
            starts = np.add.outer(starts, np.arange(size) * stride * item_bytes).ravel()
        offsets.append(starts)
        run_bytes.append(run_items * item_bytes)
    counts = list(map(len, offsets))
    owners = np.repeat(np.arange(len(layouts)), counts)
    return _Runs(owners, np.concatenate(offsets), pack_bounds(np.repeat(run_bytes, counts)))
