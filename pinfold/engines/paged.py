"""Copies between an engine's paged KV cache and a bounded window of host memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from threading import Condition, Lock
from typing import Any, Final, NamedTuple

import torch

from pinfold.backends.tensors import use_cuda_stream, warn_once_of_failed_pinning
from pinfold.transport.regions import shared_buffer

_cuda: Any = torch.cuda  # torch.cuda has no type annotations
PAGE_BYTES: Final = 4_096


class Piece(NamedTuple):
    """Consecutive blocks of one chunk, and where the engine keeps them."""

    group: int
    """The index of the KV cache group."""
    first: int
    """The position of the first block in the chunk."""
    block_ids: Sequence[int]


class TransferWindow:
    """Host memory for chunks in transit, in rows of one chunk.

    A node on this host maps it, and stores from it with one copy. If `pinned`, the memory is
    registered with `device`, by default the current CUDA device of the creating thread. If that
    fails, it stays pageable.
    """

    def __init__(self, rows: int, row_bytes: int, *, pinned: bool, device: Any = None) -> None:
        self._memory = torch.frombuffer(shared_buffer(rows * row_bytes), dtype=torch.int8)
        self._free = list(self._memory.view(rows, row_bytes))
        self._changed = Condition()
        self._is_pinned = False
        if pinned:
            self._device = _cuda.current_device() if device is None else device
            # A failure stays pending in its thread, where it would fail the next kernel launch.
            with ThreadPoolExecutor(1, "pinfold-pin") as thread:
                self._is_pinned = thread.submit(self._pin_memory).result()

    def _pin_memory(self) -> bool:
        size = self._memory.nbytes
        with _cuda.device(self._device):
            error = int(_cuda.cudart().cudaHostRegister(self._memory.data_ptr(), size, 0))
        if error:
            warn_once_of_failed_pinning(size, f"CUDA error {error}", "lower cpu_bytes_to_use")
        return not error

    def take(self, max_rows: int, is_cancelled: Callable[[], bool]) -> list[Any]:
        """Wait for a free row, and return up to `max_rows` rows. Return none once cancelled."""
        with self._changed:
            while not is_cancelled():
                if self._free:
                    # The most recently used rows first, so that unneeded ones are never touched.
                    return [self._free.pop() for _ in range(min(max_rows, len(self._free)))]
                self._changed.wait(0.05)
        return []

    def release(self, rows: Sequence[Any]) -> None:
        with self._changed:
            self._free += rows
            self._changed.notify_all()

    def close(self) -> None:
        if self._is_pinned:
            self._is_pinned = False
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


class BlockCopier:
    """Copies chunks between KV blocks and rows of a `TransferWindow`, from any thread.

    `groups` has, for each KV cache group, its byte tensors of shape `(blocks, bytes)`. A chunk
    holds `blocks_per_chunk` blocks of the first tensor, then those of the second, and so on.

    On a GPU, a copier has its own stream, and one row of device memory in which it gathers a chunk,
    so that each chunk crosses the bus in one transfer.
    """

    def __init__(self, groups: Sequence[Sequence[Any]], blocks_per_chunk: int) -> None:
        tensors = [tensor for group in groups for tensor in group]
        self.device, self.is_cuda = tensors[0].device, tensors[0].is_cuda
        self._blocks_per_chunk = blocks_per_chunk
        # Index kernels copy element by element, so wide elements are several times faster.
        is_aligned = not any(
            (tensor.shape[1] | tensor.stride(0) | tensor.storage_offset()) % 8 for tensor in tensors
        )
        self._dtype = torch.int64 if is_aligned else torch.int8
        self._groups = [
            stack_evenly_spaced_layers([tensor.view(self._dtype) for tensor in group])
            for group in groups
        ]
        self.chunk_bytes = [
            blocks_per_chunk * sum(tensor.shape[1] for tensor in group) or PAGE_BYTES
            for group in groups
        ]
        """The size of each group's chunks. A pipeline stage without such layers stores zeros."""
        self.row_bytes = -(-max(self.chunk_bytes) // PAGE_BYTES) * PAGE_BYTES
        self._lock = Lock()  # guards the device buffers
        self._stream = _cuda.Stream(self.device) if self.is_cuda else None
        if self.is_cuda:
            self._gathered = torch.empty(self.row_bytes, dtype=torch.int8, device=self.device)
            self._index = torch.empty(blocks_per_chunk, dtype=torch.int64, device=self.device)

    def record_cuda_event(self) -> Any:
        """Mark the work that the calling thread has queued. Call it in the engine's thread."""
        if not self.is_cuda:
            return None
        event = _cuda.Event()
        event.record(_cuda.current_stream(self.device))
        return event

    def copy_blocks_to_host(self, chunk_blocks: Piece, host_row: Any, after_event: Any) -> None:
        """Copy blocks into `host_row`, once the work before the event `after` has written them."""
        with self._open_copy_context(chunk_blocks, host_row, after_event) as (index, chunk):
            if not self._groups[chunk_blocks.group]:
                chunk.zero_()
            for tensor, part in self._split_chunk_by_tensor(chunk_blocks, chunk):
                torch.index_select(tensor, 1, index, out=part)
            if self.is_cuda:
                host_row[: len(chunk)].copy_(chunk, non_blocking=True)

    def copy_blocks_from_host(self, chunk_blocks: Piece, host_row: Any, after_event: Any) -> None:
        """Copy `host_row` into blocks, once the work before the event `after` no longer uses
        them.
        """
        with self._open_copy_context(chunk_blocks, host_row, after_event) as (index, chunk):
            if self.is_cuda:
                chunk.copy_(host_row[: len(chunk)], non_blocking=True)
            for tensor, part in self._split_chunk_by_tensor(chunk_blocks, chunk):
                tensor.index_copy_(1, index, part)

    @contextmanager
    def _open_copy_context(
        self, chunk_blocks: Piece, host_row: Any, after_event: Any
    ) -> Iterator[tuple[Any, Any]]:
        """Yield the block IDs and the chunk as tensors on the device. Wait for the copy on exit."""
        index, size = (
            torch.tensor(chunk_blocks.block_ids, device="cpu"),
            self.chunk_bytes[chunk_blocks.group],
        )
        with torch.inference_mode(), self._lock if self.is_cuda else nullcontext():
            if self._stream is None:
                yield index, host_row[:size]
                return
            with use_cuda_stream(self._stream):
                self._stream.wait_event(after_event)
                yield self._index[: len(index)].copy_(index), self._gathered[:size]
                self._stream.synchronize()

    def _split_chunk_by_tensor(self, chunk_blocks: Piece, chunk: Any) -> Iterator[tuple[Any, Any]]:
        """Yield each stack of the piece's layers, with the piece's part of `chunk` for it."""
        chunk, start = chunk.view(self._dtype), 0
        blocks = slice(chunk_blocks.first, chunk_blocks.first + len(chunk_blocks.block_ids))
        for stack in self._groups[chunk_blocks.group]:
            layers, _, width = stack.shape
            end = start + layers * self._blocks_per_chunk * width
            yield stack, chunk[start:end].view(layers, -1, width)[:, blocks]
            start = end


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
