"""Copies between an engine's paged KV cache and a bounded window of host memory."""

from __future__ import annotations

import os
import weakref
from abc import ABC, abstractmethod
from bisect import insort
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from threading import Condition
from typing import Any, Final, NamedTuple

import numpy as np
import torch

from pinfold.backends.device.segments import SKIPPED, Segments, pack_bounds
from pinfold.backends.tensors import (
    make_copy_stream,
    record_cuda_event,
    use_cuda_stream,
    wait_for_cuda_stream,
    warn_once_of_failed_pinning,
)
from pinfold.backends.tiers.slab import create_memfd
from pinfold.transport.huge_pages import map_huge_pages

_cuda: Any = torch.cuda  # torch.cuda has no type annotations
PAGE_BYTES: Final = 4_096
RANGES_MAX: Final = 8_192
"""The most address ranges in one batched copy. Some drivers crash on larger batches."""
CANCEL_POLL_S: Final = 0.05
"""How soon a wait for rows notices a cancellation without `TransferWindow.wake`."""


class Piece(NamedTuple):
    """Consecutive blocks of one chunk, and where the engine keeps them."""

    group: int
    """The index of the KV cache group."""
    first: int
    """The position of the first block in the chunk."""
    block_ids: Sequence[int]


class TransferWindow:
    """Host memory for chunks in transit, in rows of one chunk.

    It is a memfd, so that the transfer process can map it, whatever the size of `/dev/shm`. If
    `pinned`, the memory is registered with `device`, by default the current CUDA device of the
    creating thread. If that fails, it stays pageable.
    """

    def __init__(self, rows: int, row_bytes: int, *, pinned: bool, device: Any = None) -> None:
        self.rows = rows
        self.descriptor = create_memfd("pinfold-window")
        self._close_descriptor = weakref.finalize(self, os.close, self.descriptor)
        size = rows * row_bytes
        os.ftruncate(self.descriptor, size)
        self.memory = map_huge_pages(self.descriptor, size, is_writable=True, allocates=True)
        self._memory = torch.frombuffer(self.memory, dtype=torch.int8)
        self._free = list(self._memory.view(rows, row_bytes))[::-1]
        self._changed = Condition()
        self.is_pinned = False
        if pinned:
            self._device = _cuda.current_device() if device is None else device
            # A failure stays pending in its thread, where it would fail the next kernel launch.
            with ThreadPoolExecutor(1, "pinfold-pin") as thread:
                self.is_pinned = thread.submit(self._pin_memory).result()

    def _pin_memory(self) -> bool:
        size = self._memory.nbytes
        with _cuda.device(self._device):
            error = int(_cuda.cudart().cudaHostRegister(self._memory.data_ptr(), size, 0))
        if error:
            warn_once_of_failed_pinning(size, f"CUDA error {error}", "lower cpu_bytes_to_use")
        return not error

    def take(
        self, max_rows: int, is_cancelled: Callable[[], bool], *, min_rows: int = 1
    ) -> list[Any]:
        """Wait for `min_rows` free rows, and return up to `max_rows`. Return none once cancelled.

        `is_cancelled` is called with the window's lock held.
        """
        with self._changed:
            while not is_cancelled():
                if len(self._free) >= min_rows:
                    # The lowest rows first: unneeded ones stay untouched, and copies can be merged.
                    return [self._free.pop() for _ in range(min(max_rows, len(self._free)))]
                self._changed.wait(CANCEL_POLL_S)
        return []

    def wake(self) -> None:
        """Make each waiting `take` check at once whether it is cancelled."""
        with self._changed:
            self._changed.notify_all()

    def locate(self, row: Any) -> int:
        """Return a row's offset in `memory`."""
        return int(row.storage_offset())

    def release(self, rows: Sequence[Any]) -> None:
        with self._changed:
            for row in rows:
                insort(self._free, row, key=lambda each: -each.data_ptr())
            self._changed.notify_all()

    def close(self) -> None:
        self._close_descriptor()
        if self.is_pinned:
            self.is_pinned = False
            with _cuda.device(self._device):
                _cuda.cudart().cudaHostUnregister(self._memory.data_ptr())


def stack_evenly_spaced_layers(layers: Sequence[Any]) -> list[Any]:
    """Return views of shape `(layers, blocks, width)`, each of as many layers as one view can hold.

    Every tensor operation releases the GIL, and beside a busy engine, reacquiring it takes longer
    than copying one layer of a chunk.
    """
    stacks: list[Any] = []
    for layer in layers:
        if stacks:
            last = stacks[-1]
            distance = layer.storage_offset() - last.storage_offset()
            step = distance if len(last) == 1 else last.stride(0)
            if (
                layer.untyped_storage().data_ptr() == last.untyped_storage().data_ptr()
                and (layer.shape, layer.stride()) == (last.shape[1:], last.stride()[1:])
                and distance == len(last) * step > 0
            ):
                stacks[-1] = last.as_strided((len(last) + 1, *layer.shape), (step, *layer.stride()))
                continue
        stacks.append(layer[None])
    return stacks


class BlockCopier(ABC):
    """Copies chunks between KV blocks and rows of a `TransferWindow`, from any thread.

    `groups` has, for each KV cache group, its byte tensors of shape `(blocks, bytes)`. A chunk
    holds `blocks_per_chunk` blocks of the first tensor, then those of the second, and so on.
    """

    def __init__(self, groups: Sequence[Sequence[Any]], blocks_per_chunk: int) -> None:
        first = next(tensor for group in groups for tensor in group)
        self.device = first.device
        self.is_cuda = first.is_cuda
        self._groups = groups
        self.blocks_per_chunk = blocks_per_chunk
        self.chunk_bytes = [
            blocks_per_chunk * sum(tensor.shape[1] for tensor in group) or PAGE_BYTES
            for group in groups
        ]
        """The size of each group's chunks. A pipeline stage without such layers stores zeros."""
        self.row_bytes = -(-max(self.chunk_bytes) // PAGE_BYTES) * PAGE_BYTES
        self._layers = [
            np.array([(layer.data_ptr(), layer.stride(0), *layer.shape) for layer in group])
            for group in groups
        ]
        self._bounds = [
            pack_bounds(np.repeat([layer.shape[1] for layer in group], blocks_per_chunk))
            for group in groups
        ]

    def has_layers(self, group: int) -> bool:
        return bool(self._groups[group])

    def describe_blocks(self, piece: Piece) -> Segments:
        """Return the device memory of a whole chunk. What the piece omits is `SKIPPED`."""
        if not self.has_layers(piece.group):
            return Segments(np.array([SKIPPED]), pack_bounds([PAGE_BYTES]))
        self._check_piece(piece)
        starts, strides, _, _ = self._layers[piece.group].T[:, :, None]
        addresses = np.full((len(starts), self.blocks_per_chunk), SKIPPED)
        ids = np.array(piece.block_ids, np.int64)
        addresses[:, piece.first : piece.first + len(ids)] = starts + ids * strides
        return Segments(addresses.ravel(), self._bounds[piece.group])

    def _check_piece(self, piece: Piece) -> None:
        """Nothing checks an address later, and a wrong one would end the CUDA context."""
        ids = piece.block_ids
        _, _, lengths, _ = self._layers[piece.group].T
        is_in_cache = min(ids, default=0) >= 0 and max(ids, default=0) < lengths.min()
        if not (is_in_cache and 0 <= piece.first <= self.blocks_per_chunk - len(ids)):
            raise IndexError(f"a block is outside the KV cache or its chunk: {piece}")

    def view_chunk(self, group: int, host_row: Any) -> memoryview:
        return memoryview(host_row.numpy()).cast("B")[: self.chunk_bytes[group]]

    def record_cuda_event(self) -> Any:
        """Mark the work that the calling thread has queued. Call it in the engine's thread."""
        if not self.is_cuda:
            return None
        return record_cuda_event(_cuda.current_stream(self.device))

    def copy_blocks_to_host(self, piece: Piece, host_row: Any, after_event: Any) -> None:
        """Copy blocks into `host_row`, once the work before `after_event` has written them."""
        if self._groups[piece.group]:
            self._download(piece, host_row, after_event)
        else:
            host_row.numpy()[:PAGE_BYTES] = 0

    @abstractmethod
    def _download(self, piece: Piece, host_row: Any, after_event: Any) -> None: ...

    @abstractmethod
    def copy_blocks_from_host(self, batch: Sequence[tuple[Piece, Any]], after_event: Any) -> None:
        """Copy each row into its blocks, once the work before `after_event` no longer uses them."""


class CpuCopier(BlockCopier):
    """Slices with NumPy, which unlike PyTorch releases the GIL only for the copy itself."""

    def __init__(self, groups: Sequence[Sequence[Any]], blocks_per_chunk: int) -> None:
        super().__init__(groups, blocks_per_chunk)
        self._stacks = list(map(stack_evenly_spaced_layers, groups))

    def _download(self, piece: Piece, host_row: Any, after_event: Any) -> None:
        index = torch.from_numpy(np.array(piece.block_ids))
        for stack, part in self._split_chunk_by_tensor(piece, host_row):
            # NumPy would gather into a temporary array first.
            torch.index_select(stack, 1, index, out=torch.from_numpy(part))

    def copy_blocks_from_host(self, batch: Sequence[tuple[Piece, Any]], after_event: Any) -> None:
        for piece, host_row in batch:
            for stack, part in self._split_chunk_by_tensor(piece, host_row):
                stack.numpy()[:, piece.block_ids] = part

    def _split_chunk_by_tensor(self, piece: Piece, host_row: Any) -> Iterator[tuple[Any, Any]]:
        """Yield each stack of the piece's layers, with the piece's part of the row for it."""
        chunk = host_row.numpy()
        start = 0
        blocks = slice(piece.first, piece.first + len(piece.block_ids))
        for stack in self._stacks[piece.group]:
            layers, _, width = stack.shape
            end = start + layers * self.blocks_per_chunk * width
            yield stack, chunk[start:end].reshape(layers, -1, width)[:, blocks]
            start = end


class GpuCopier(BlockCopier):
    """Copies on its own stream, without a buffer on the device.

    `copy_ranges` is the engine's batched copy. It takes tensors of source addresses, target
    addresses and sizes, and whether it may read the sources ahead of the stream's order.
    """

    def __init__(
        self,
        groups: Sequence[Sequence[Any]],
        blocks_per_chunk: int,
        copy_ranges: Callable[[Any, Any, Any, bool], None],
    ) -> None:
        super().__init__(groups, blocks_per_chunk)
        self._copy_ranges = copy_ranges
        self._stream = make_copy_stream(self.device)

    def _download(self, piece: Piece, host_row: Any, after_event: Any) -> None:
        device, host, sizes = self._list_ranges(piece.group, [(piece, host_row)])
        self._copy_and_wait(device, host, sizes, after_event, is_source_ready=False)

    def copy_blocks_from_host(self, batch: Sequence[tuple[Piece, Any]], after_event: Any) -> None:
        for group in {piece.group for piece, _ in batch if self._groups[piece.group]}:
            chunks = [(piece, row) for piece, row in batch if piece.group == group]
            device, host, sizes = self._list_ranges(group, chunks)
            self._copy_and_wait(host, device, sizes, after_event, is_source_ready=True)

    def _list_ranges(self, group: int, chunks: Sequence[tuple[Piece, Any]]) -> tuple[Any, Any, Any]:
        """Return the device address, host address and size of each range of adjacent blocks."""
        for piece, _ in chunks:
            self._check_piece(piece)
        starts, strides, _, widths = self._layers[group].T
        blocks = [
            (block_id, position, row.data_ptr())
            for piece, row in chunks
            for position, block_id in enumerate(piece.block_ids, piece.first)
        ]
        ids, positions, rows = np.array(blocks).T[:, :, None]
        offsets = (widths.cumsum() - widths) * self.blocks_per_chunk
        device = starts + ids * strides
        host = rows + offsets + positions * widths
        return _merge_adjacent_ranges(device.T, host.T, widths)

    def _copy_and_wait(
        self, sources: Any, targets: Any, sizes: Any, after_event: Any, *, is_source_ready: bool
    ) -> None:
        with use_cuda_stream(self._stream):
            self._stream.wait_event(after_event)
            try:
                for first in range(0, len(sizes), RANGES_MAX):
                    part = slice(first, first + RANGES_MAX)
                    self._copy_ranges(
                        torch.from_numpy(sources[part]),
                        torch.from_numpy(targets[part]),
                        torch.from_numpy(sizes[part]),
                        is_source_ready,
                    )
            finally:
                wait_for_cuda_stream(self._stream)


def _merge_adjacent_ranges(device: Any, host: Any, widths: Any) -> tuple[Any, Any, Any]:
    """Join the blocks that are adjacent both on the device and on the host.

    The addresses have one row per layer. Layers are not joined: they may be separate allocations.
    """
    sizes = np.broadcast_to(widths[:, None], device.shape)
    starts_range = np.ones(device.shape, dtype=bool)
    starts_range[:, 1:] = (np.diff(device) != sizes[:, 1:]) | (np.diff(host) != sizes[:, 1:])
    range_sizes = np.add.reduceat(sizes.ravel(), np.flatnonzero(starts_range))
    return device[starts_range], host[starts_range], range_sizes


def find_round_trip_copy_error(
    layers: Mapping[str, Any],
    blocks: int,
    store: Callable[[list[int]], None],
    load: Callable[[list[int]], None],
) -> str:
    """Test a copy path on the model's own KV tensors. Return the first wrong layer's name, or "".

    Each of `layers` is indexed by block. `store` copies `blocks` blocks into a chunk, and `load`
    copies that chunk into blocks. The tensors are restored afterwards.
    """
    sources = list(range(1, blocks + 1))
    targets = sources[::-1]
    # Also compare the blocks before and after the copied ones, to detect stray writes.
    regions = [layer[: blocks + 2] for layer in layers.values()]
    rng = torch.Generator().manual_seed(0)

    def fill_with_pattern() -> list[Any]:
        for region in regions:
            region.copy_(torch.randint(1, 100, region.shape, generator=rng, device="cpu"))
        # Read back only now, because layers can share memory.
        return [region.to("cpu", copy=True) for region in regions]

    with torch.inference_mode():
        saved = [region.to("cpu", copy=True) for region in regions]
        stored = fill_with_pattern()
        store(sources)
        expected = fill_with_pattern()
        load(targets)
        wrong = ""
        for name, region, before, after in zip(layers, regions, stored, expected, strict=True):
            for source, target in zip(sources, targets, strict=True):
                after[target] = before[source]
            if not wrong and not torch.equal(region.cpu().float(), after.float()):
                wrong = name
        for region, original in zip(regions, saved, strict=True):
            region.copy_(original)
    return wrong
