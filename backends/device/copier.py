"""Uploads and downloads blocks in batches, each of which passes through a buffer on the device.

    upload:    host ranges --copy engine--> buffer --checksums--> verified blocks to their segments
    download:  segments --> buffer --copy engine--> host ranges, and checksums of the buffer

The copy engine is fast only for large ranges, whereas a kernel scatters small pages at the speed of
device memory. And unverified bytes never leave the buffer.

Batches alternate between two streams, so that one is on the bus while the other's kernels run. A
buffer comes from torch's allocator, and goes back as soon as its batch is queued: the next batch of
that stream reuses it, and the application can have it when its memory runs out.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import cycle
from math import inf
from threading import Lock
from typing import Any, Final, NamedTuple

import numpy as np

from pinfold.backends.device.buffer import (
    BLOCK_BYTES_MIN,
    Batch,
    count_fitting_blocks,
    divide_buffer,
    list_table_parts,
)
from pinfold.backends.device.driver import DevicePathError, Driver
from pinfold.backends.device.segments import Numbers, Segments
from pinfold.system.clock import monotonic

STREAMS: Final = 2
BUFFER_BYTES: Final = 144 * 2**20
"""Enough for 128 MiB of blocks with their sums and tables. All buffers have one size, so that they
do not fragment the application's memory.
"""
FREE_BYTES_MIN: Final = 2**30
"""With less free device memory, the buffers might take what the application is about to need."""
MEMORY_RETRY_S: Final = 10.0
"""A failed allocation stalls the device, because torch first frees all memory that it caches."""
BATCH_BLOCKS_MAX: Final = 256
QUEUED_BATCHES_MAX: Final = 2 * STREAMS
"""How far one call runs ahead of the device. Concurrent calls then take turns."""


class HostRange(NamedTuple):
    """Page-locked memory. Adjacent ranges of one `region` may be copied together."""

    address: int
    size_bytes: int
    region: int


class BlockCopy(NamedTuple):
    """A block's places, which have equal sizes. Only an upload has an `expected` checksum."""

    host: Sequence[HostRange]
    device: Segments
    expected: int = 0


class _QueuedBatch(NamedTuple):
    positions: list[int]
    checksums: Numbers
    """Page-locked memory, which the device fills before `done`."""
    done: Any


Enqueue = Callable[[Batch, Sequence[BlockCopy], Any], None]
"""Queues the copies and kernels of a batch on a stream."""


class DeviceCopier:
    """Thread-safe. The caller's own work on the blocks must have ended before a call.

    A call that returns or raises no longer accesses any of its memory. It raises `DevicePathError`
    if memory is missing.
    """

    def __init__(self, driver: Driver, buffer_bytes: int, free_bytes_min: int) -> None:
        from pinfold.backends.device import kernels  # Triton may be missing

        self._kernels = kernels
        self.driver = driver
        self._buffer_bytes = buffer_bytes
        self._free_bytes_min = free_bytes_min
        with driver.activate():
            self._streams = cycle([driver.make_stream() for _ in range(STREAMS)])
        self._lock = Lock()  # held while a batch is queued, so that a stream has only one buffer
        self._has_memory = False
        self._memory_retry_s = -inf

    def can_copy(self, block: Segments) -> bool:
        fits = count_fitting_blocks(self._buffer_bytes, block) > 0
        return fits and block.size_bytes >= BLOCK_BYTES_MIN

    def upload(self, blocks: Sequence[BlockCopy]) -> list[bool]:
        """Return which blocks had the expected checksum. The others' segments stay unchanged."""
        checksums = self._run(blocks, self._enqueue_upload)
        return [found == block.expected for found, block in zip(checksums, blocks, strict=True)]

    def download(self, blocks: Sequence[BlockCopy]) -> list[int]:
        """Return each block's `xxh3` checksum. No segment may be `SKIPPED`."""
        return self._run(blocks, self._enqueue_download)

    def _enqueue_upload(self, batch: Batch, blocks: Sequence[BlockCopy], stream: Any) -> None:
        for in_buffer, on_host, size in _list_copies(batch, blocks):
            self.driver.copy(in_buffer, on_host, size, stream)
        self._kernels.compute_checksums(batch)
        self._kernels.scatter_verified_blocks(batch)

    def _enqueue_download(self, batch: Batch, blocks: Sequence[BlockCopy], stream: Any) -> None:
        self._kernels.gather_blocks(batch)
        for in_buffer, on_host, size in _list_copies(batch, blocks):
            self.driver.copy(on_host, in_buffer, size, stream)
        self._kernels.compute_checksums(batch)

    def _run(self, blocks: Sequence[BlockCopy], enqueue: Enqueue) -> list[int]:
        checksums = np.zeros(len(blocks), np.int64)
        queued = deque[_QueuedBatch]()

        def finish_oldest() -> None:
            oldest = queued[0]
            oldest.done.synchronize()
            checksums[oldest.positions] = oldest.checksums
            queued.popleft()

        with self.driver.activate():
            try:
                for positions in self._split_into_batches(blocks):
                    if len(queued) == QUEUED_BATCHES_MAX:
                        finish_oldest()
                    self._start_batch(blocks, positions, enqueue, queued)
                while queued:
                    finish_oldest()
            finally:
                for batch in queued:
                    batch.done.synchronize()
        return list(checksums.tolist())

    def _split_into_batches(self, blocks: Iterable[BlockCopy]) -> Iterator[list[int]]:
        """Yield the positions of each batch's blocks."""
        alike = defaultdict[Any, list[int]](list)
        samples = {}
        for position, block in enumerate(blocks):
            alike[block.device.bounds].append(position)
            samples[block.device.bounds] = block.device
        for bounds, positions in alike.items():
            count = min(BATCH_BLOCKS_MAX, count_fitting_blocks(self._buffer_bytes, samples[bounds]))
            for first in range(0, len(positions), count):
                yield positions[first : first + count]

    def _start_batch(
        self,
        all_blocks: Sequence[BlockCopy],
        positions: list[int],
        enqueue: Enqueue,
        queued: deque[_QueuedBatch],
    ) -> None:
        blocks = [all_blocks[position] for position in positions]
        table = self._make_table(blocks)
        checksums = table[-len(blocks) :]
        with self._lock:
            stream = next(self._streams)
            with self.driver.use_stream(stream):
                buffer = self._allocate_buffer()
                batch = divide_buffer(buffer.data_ptr(), blocks[0].device, len(blocks))
                try:
                    self.driver.copy(batch.constants, table.ctypes.data, table.nbytes, stream)
                    enqueue(batch, blocks, stream)
                    self.driver.copy(
                        checksums.ctypes.data, batch.checksums, checksums.nbytes, stream
                    )
                finally:
                    # After an error or an interrupt, a part of the batch may be queued too.
                    done = self.driver.record_event(stream)
                    queued.append(_QueuedBatch(positions, checksums, done))
                    del buffer

    def _make_table(self, blocks: Sequence[BlockCopy]) -> Numbers:
        parts = list_table_parts(
            [each.device for each in blocks], [each.expected for each in blocks]
        )
        memory = self.driver.allocate_page_locked(sum(part.nbytes for part in parts))
        table: Numbers = memory.numpy().view(np.int64)
        np.concatenate(parts, out=table)
        return table

    def _allocate_buffer(self) -> Any:
        if not self._has_memory and monotonic() >= self._memory_retry_s:
            self._has_memory = self.driver.count_free_bytes() >= self._free_bytes_min
        if not self._has_memory:
            raise DevicePathError("the device has too little free memory")
        try:
            return self.driver.allocate_on_device(self._buffer_bytes)
        except DevicePathError:
            self._has_memory = False
            self._memory_retry_s = monotonic() + MEMORY_RETRY_S
            raise


def _list_copies(batch: Batch, blocks: Sequence[BlockCopy]) -> list[tuple[int, int, int]]:
    """Return the address in the buffer, the address on the host and the size of each copy."""
    copies: list[tuple[int, int, int]] = []
    last_end = None
    for number, block in enumerate(blocks):
        if sum([each.size_bytes for each in block.host]) != batch.block_bytes:
            raise ValueError("a block has another size on the host than on the device")
        in_buffer = batch.data + number * batch.stride_bytes
        for on_host, size, region in block.host:
            if last_end == (in_buffer, on_host, region):
                buffer_start, host_start, last_size = copies.pop()
                copies.append((buffer_start, host_start, last_size + size))
            else:
                copies.append((in_buffer, on_host, size))
            in_buffer += size
            last_end = in_buffer, on_host + size, region
    return copies
