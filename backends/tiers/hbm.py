"""The HBM tier: a slab in device memory.

    host bytes <-> pinned memory <-> slab     in a worker thread, on one stream per direction
    caller's tensors -> snapshot -> slab      `snapshot_blocks` on the caller's stream
    caller's tensors <- scratch  <- slab      `read_into`, on the caller's stream

A worker thread copies a snapshot into the slab. Workers wait for their copies, so the node's guard
on the instance outlasts them. A device that does not finish a copy in time is lost with its
contents (`TierLost`). Its slab is then never freed, because a late copy may still use it.

With `device="cpu"` the same code runs without a device.
"""

from __future__ import annotations

import ctypes
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import accumulate, pairwise, repeat
from threading import Lock
from typing import Any, Final, Protocol

from pinfold.backends.checksums import (
    DEVICE_CHECKSUM,
    hash_per_slot_checksums,
    make_gpu_checksum_weights,
)
from pinfold.backends.tier import (
    DeviceBuffer,
    TierFull,
    TierIo,
    TierLost,
    TierRefused,
    check_blocks,
)
from pinfold.backends.tiers.erasure import StaleSlots
from pinfold.backends.tiers.slab import Piece, Pieces, locate_blocks, merge_adjacent_ranges
from pinfold.backends.tiers.volatile import StoredInstance, VolatileTier
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import SLOT_BYTES, CopyId, GroupId, Runs
from pinfold.core.requests import Payload
from pinfold.system.callbacks import do_nothing
from pinfold.system.clock import monotonic

try:
    import torch

    from pinfold.backends.tensors import (
        Streams,
        allocate_host_bytes,
        count_bytes,
        gather_blocks,
        join_unpadded_blocks,
        make_copy_stream,
        merge_adjacent_tensors,
        record_cuda_event,
        scatter_blocks,
        split_bytes_by_tensor_sizes,
        split_into_regions,
        use_cuda_stream,
        wait_for_cuda_stream,
    )
except ImportError:
    raise TierRefused(
        "an HBM tier needs torch, which is not installed: pip install '.[torch]' in a clone"
    ) from None

_cuda: Any = torch.cuda  # torch.cuda has no type annotations

STAGING_BYTES: Final = 32 * 2**20
"""The size of the pinned staging buffer of each direction. Larger copies are split."""

SUM_BYTES: Final = 8
"""The size of one slot's sum in the GPU checksum."""

DEVICE_TIMEOUT_S: Final = 10.0
"""A device is lost if a copy takes longer than this. A copy normally takes milliseconds."""


class CopyEvent(Protocol):
    """A marker that completes when all copies queued before it have finished."""

    def query(self) -> bool: ...


class CopyEngine(Protocol):
    """An ordered queue of copies in one direction."""

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None: ...

    def event(self) -> CopyEvent: ...


class CudaCopyEngine:
    """A copy engine on a CUDA stream."""

    def __init__(self, device: torch.device) -> None:
        self._stream = make_copy_stream(device)

    def make_stream_current(self) -> Any:
        return use_cuda_stream(self._stream)

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        with self.make_stream_current():
            target.copy_(source, non_blocking=True)

    def event(self) -> CopyEvent:
        event: CopyEvent = record_cuda_event(self._stream)
        return event


class CpuCopyEngine:
    """A copy engine for the CPU, whose copies complete immediately."""

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        target.copy_(source)

    def event(self) -> CopyEvent:
        return self

    def query(self) -> bool:
        return True


class _Direction:
    def __init__(self, engine: CopyEngine, gpu: torch.device | None) -> None:
        self.engine = engine
        self.staging = allocate_host_bytes(STAGING_BYTES, gpu)
        self.staging_array = self.staging.numpy()
        self.lock = Lock()

    def use_stream(self) -> Any:
        engine = self.engine
        return engine.make_stream_current() if isinstance(engine, CudaCopyEngine) else nullcontext()


class HbmTier(VolatileTier):
    """A tier in device memory, with the same slot layout as `DramTier`.

    `engine` creates the copy engine of one direction; the default is a CUDA stream.
    `on_device_lost` is called once with the reason when the device is lost, after which only a new
    process can use it. A `device` without an index means the current device of the calling thread.

    Raises TierFull if the slab does not fit on the device, or TierIo if the device does not exist.
    """

    def __init__(
        self,
        slots: int,
        device: str = "cuda",
        *,
        engine: Callable[[], CopyEngine] | None = None,
        timeout_s: float = DEVICE_TIMEOUT_S,
        on_device_lost: Callable[[str], object] = do_nothing,
    ) -> None:
        super().__init__()
        self._on_device_lost = on_device_lost
        if slots < 1:
            raise TierRefused(f"invalid slab size: {slots} slots")
        self.slots = slots
        self._timeout_s = timeout_s
        self._loss_reason = ""
        self._block_pieces: dict[tuple[CopyId, Runs], tuple[Pieces, ...]] = {}
        self._device_checksums: dict[tuple[CopyId, Runs], tuple[int, ...]] = {}
        self._newest: dict[GroupId, StoredInstance] = {}
        self._stale = StaleSlots(slots)
        try:
            torch_device = torch.device(device)
            on_device = torch_device.type != "cpu"
            self._slab = torch.zeros(slots * SLOT_BYTES, dtype=torch.uint8, device=torch_device)
            self._slab_words = _view_slots_as_words(self._slab)
            self.device = self._slab.device
            self._gpu = self.device if on_device else None
            self._weights = torch.empty(SLOT_BYTES // 4, dtype=torch.int64, device=self.device)
            self._weights.copy_(
                torch.frombuffer(make_gpu_checksum_weights(), dtype=torch.int64),
                non_blocking=True,
            )
            if on_device:
                # Wait until the slab is zeroed, because the upload and download streams do not wait
                # for this stream.
                wait_for_cuda_stream(_cuda.current_stream(self.device))
            make_engine = engine or (
                (lambda: CudaCopyEngine(self.device)) if on_device else CpuCopyEngine
            )
            self._upload = _Direction(make_engine(), self._gpu)
            self._download = _Direction(make_engine(), self._gpu)
        except torch.OutOfMemoryError as error:
            raise TierFull(
                f"cannot allocate {slots * SLOT_BYTES} bytes on {device}: "
                f"{_first_error_line(error)}"
            ) from None
        except (RuntimeError, AssertionError) as error:
            raise TierIo(f"{device} can't be used: {_first_error_line(error)}") from None

    @property
    def is_lost(self) -> bool:
        return bool(self._loss_reason)

    def snapshot_blocks(
        self, blocks: Sequence[Sequence[Any]]
    ) -> tuple[tuple[DeviceBuffer, ...], tuple[int, ...]] | None:
        """Copy blocks, each given as its tensors, to private device memory.

        Return the copies and their checksums, or None if the blocks must go through host memory.
        The caller may reuse its tensors on return, however late the write runs.
        """
        tensors = [part for parts in blocks for part in parts]
        sizes = list(map(count_bytes, blocks))
        if (
            self._loss_reason
            or not all(sizes)
            or any(tensor.device != self.device for tensor in tensors)
        ):
            return None
        try:
            with Streams(tensors).make_current_and_sync_on_exit():
                scratch = torch.empty(
                    sum(map(_round_up_to_slot, sizes)), dtype=torch.uint8, device=self.device
                )
                joined = join_unpadded_blocks(blocks, SLOT_BYTES)
                gather_blocks(_get_block_views(scratch, list(map(count_bytes, joined))), joined)
                flats = split_into_regions(scratch, list(map(_round_up_to_slot, sizes)), sizes)
                buffers = tuple(DeviceBuffer(flat, self._download.use_stream) for flat in flats)
                return buffers, self._checksum_blocks(scratch, sizes)
        except torch.OutOfMemoryError:
            return None

    def find_newest_instance(self, group: GroupId) -> StoredInstance | None:
        """Return a group's newest sealed instance, or None if it has none or the device is lost."""
        return None if self._loss_reason else self._newest.get(group)

    def read_into(
        self, stored: StoredInstance, targets: Sequence[Sequence[Any]], streams: Streams
    ) -> bool:
        """Verify an instance on the device and copy it to `targets`.

        `targets` holds the tensors of each block, or of all blocks together. Return False if the
        caller must read through the node instead. No guard is needed: if the slots are reused
        during the read, the checksum verification fails.
        """
        sizes = stored.spec.sizes
        slab = self._slab
        expected = self._device_checksums.get((stored.instance.copy, stored.instance.slots))
        if expected is None:
            return False
        try:
            with streams.make_current_and_sync_on_exit():
                scratch = torch.cat(_get_slot_range_views(slab, stored.instance))
                flats = _get_block_views(scratch, _join_unpadded_sizes(sizes))
                if self._checksum_blocks(scratch, sizes) != expected:
                    return False
                if len(targets) != len(sizes) and len(flats) > 1:
                    flats = [torch.cat(flats)]
                scatter_blocks(flats, join_unpadded_blocks(targets, SLOT_BYTES))
        except torch.OutOfMemoryError:
            return False
        return True

    def _checksum_blocks(self, slots: Any, sizes: Sequence[int]) -> tuple[int, ...]:
        """Return the GPU checksums of the blocks in consecutive slots. Uses the current stream."""
        sums = self._checksum_slots(_view_slots_as_words(slots))
        if self._gpu is not None:
            wait_for_cuda_stream(_cuda.current_stream(self._gpu))  # `cpu` would spin meanwhile
        return _hash_block_sums(sums.cpu(), sizes)

    def _checksum_slots(self, words: Any) -> Any:
        """Compute the per-slot sums of the GPU checksum (`dot63`) on the device.

        The slots are processed in batches to bound temporary memory.
        """
        batch_slots = STAGING_BYTES // SLOT_BYTES
        batches = words.split(batch_slots) if words.shape[0] > batch_slots else [words]
        return _concatenate([(batch * self._weights).sum(1) for batch in batches])

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        if not data or not all(type(buffer) is DeviceBuffer for buffer in data):
            super().write(instance, spec, blocks, checksums, data)
            return
        self._check_open()
        check_blocks(instance, spec, blocks)
        if list(map(len, data)) != [spec.sizes[block] for block in blocks] or len(checksums) != len(
            blocks
        ):
            raise TierRefused(f"a write to {instance.copy} does not match its spec")
        self._check_instance(instance, spec)
        stored = self._get_or_create_instance(instance, spec)
        block_pieces = self._block_pieces[instance.copy, instance.slots]
        pieces = [piece for block in blocks for piece in block_pieces[block]]
        self._stale.mark_written(pieces)
        with self._upload.lock, self._run_on_stream(self._upload):
            sources = merge_adjacent_tensors([buffer.tensor for buffer in data])
            ranges = _cut_pieces(merge_adjacent_ranges(pieces), [each.nbytes for each in sources])
            for source, own_ranges in zip(sources, ranges, strict=True):
                targets = [self._slab[start:end] for start, end in own_ranges]
                for region, target in split_bytes_by_tensor_sizes(source, targets):
                    self._upload.engine.copy(target, region)
        for block, announced in zip(blocks, checksums, strict=True):
            stored.checksums[block] = announced

    def _check_instance(self, instance: Instance, spec: Spec) -> None:
        self._check_device()
        slot_count = sum([count for _, count in instance.slots])
        outside = [
            first for first, count in instance.slots if first < 0 or first + count > self.slots
        ]
        if outside or slot_count != spec.slots:
            raise TierRefused(
                f"the blocks of {instance.copy} need {spec.slots} slots of {self.slots}, not "
                f"{instance.slots}"
            )

    def _reserve_space(self, instance: Instance, spec: Spec) -> None:
        self._block_pieces[instance.copy, instance.slots] = locate_blocks(instance, spec)

    def erase_freed(self) -> None:
        """Zero the slots that were released and have not been written since."""

        def zero(start: int, end: int) -> None:
            with self._upload.lock, self._run_on_stream(self._upload):
                self._slab[start:end].zero_()

        self._stale.erase(zero)

    def _free_blocks(self, instance: Instance, spec: Spec) -> None:
        self._stale.mark(instance.slots)
        del self._block_pieces[instance.copy, instance.slots]
        self._device_checksums.pop((instance.copy, instance.slots), None)
        if spec.group in self._newest and self._newest[spec.group].instance == instance:
            del self._newest[spec.group]

    def _compute_checksums(self, stored: StoredInstance) -> tuple[int, ...]:
        """Compute an instance's checksums, and record its GPU checksums for `read_into`.

        Only the `dot63` algorithm runs on the GPU. Any other needs a copy of the data on the host.
        """
        instance = stored.instance
        spec = stored.spec
        if not spec.slots:
            return super()._compute_checksums(stored)
        # Use the upload stream, the only one that writes to the slab.
        with self._upload.lock, self._run_on_stream(self._upload):
            runs = [self._slab_words[first : first + count] for first, count in instance.slots]
            for pieces in filter(None, self._block_pieces[instance.copy, instance.slots]):
                if (end := pieces[-1][1]) % SLOT_BYTES:
                    self._slab[end : _round_up_to_slot(end)].zero_()
            sums = allocate_host_bytes(SUM_BYTES * spec.slots, self._gpu).view(torch.int64)
            sums.copy_(_concatenate(list(map(self._checksum_slots, runs))), non_blocking=True)
        device_checksums = _hash_block_sums(sums, spec.sizes)
        if not stored.sealed_manifest:
            self._device_checksums[instance.copy, instance.slots] = device_checksums
        return (
            device_checksums
            if spec.checksum == DEVICE_CHECKSUM
            else super()._compute_checksums(stored)
        )

    def _on_instance_verified(self, stored: StoredInstance) -> None:
        newest = self._newest.get(stored.spec.group)
        if newest is None or newest.instance.copy <= stored.instance.copy:
            self._newest[stored.spec.group] = stored

    def _write_block(self, instance: Instance, block: int, view: memoryview) -> None:
        offset = 0
        self._stale.mark_written(self._block_pieces[instance.copy, instance.slots][block])
        with self._upload.lock:
            for part in _split_to_fit_staging_buffer(
                self._block_pieces[instance.copy, instance.slots][block]
            ):
                size = sum([end - start for start, end in part])
                self._upload.staging_array[:size] = view[offset : offset + size]
                self._copy_byte_ranges(self._upload, part, to_device=True)
                offset += size

    def _view_block(self, instance: Instance, block: int, size: int) -> Any:
        return self._copy_blocks(instance, (block,), (size,))[0]

    def _copy_blocks(
        self, instance: Instance, blocks: Sequence[int], sizes: Sequence[int]
    ) -> Payload:
        block_pieces = self._block_pieces[instance.copy, instance.slots]
        buffer = bytearray()
        with self._download.lock:
            for part in _split_to_fit_staging_buffer(
                merge_adjacent_ranges([piece for block in blocks for piece in block_pieces[block]])
            ):
                self._copy_byte_ranges(self._download, part, to_device=False)
                buffer += self._download.staging_array[
                    : sum([end - start for start, end in part])
                ].data
        view = memoryview(buffer).toreadonly()
        return tuple([view[start:end] for start, end in pairwise(accumulate(sizes, initial=0))])

    def close(self) -> None:
        super().close()
        if not self._loss_reason:  # a lost device may still be accessing the slab
            self._slab = self._slab_words = torch.empty(0, dtype=torch.uint8, device="cpu")

    def _copy_byte_ranges(
        self, direction: _Direction, pieces: Sequence[Piece], *, to_device: bool
    ) -> None:
        """Copy byte ranges between the slab and the staging buffer, and wait for the device."""
        offset = 0
        with self._run_on_stream(direction):
            for start, end in pieces:
                on_device = self._slab[start:end]
                on_host = direction.staging[offset : offset + end - start]
                direction.engine.copy(
                    *((on_device, on_host) if to_device else (on_host, on_device))
                )
                offset += end - start

    @contextmanager
    def _run_on_stream(self, direction: _Direction) -> Iterator[None]:
        """Run the `with` block's device operations on the stream of `direction`, then wait."""
        self._check_device()
        try:
            with torch.inference_mode(), direction.use_stream():
                yield
                self._wait_for_event(direction.engine.event())
        except RuntimeError as error:
            # Out-of-memory and graph capture errors leave the device usable. Copies that are still
            # queued are harmless, because later operations on their stream run after them.
            if (
                isinstance(error, torch.OutOfMemoryError)
                or "captur" in _first_error_line(error).lower()
            ):
                raise TierIo(
                    f"the device is temporarily unavailable: {_first_error_line(error)}"
                ) from None
            self._declare_device_lost(f"the device has failed: {_first_error_line(error)}")

    def _wait_for_event(self, event: CopyEvent) -> None:
        deadline = monotonic() + self._timeout_s
        pause_s = 2e-5
        while not event.query():
            # Query again, because this thread may have stalled rather than the device.
            if monotonic() >= deadline and not event.query():
                self._declare_device_lost(f"a device copy timed out after {self._timeout_s} s")
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, 1e-3)

    def _check_device(self) -> None:
        if self._loss_reason:
            raise TierLost(self._loss_reason)

    def _declare_device_lost(self, reason: str) -> None:
        """Declare the device and its contents lost, and raise TierLost.

        Memory that a late copy may still access is never reused.
        """
        if not self._loss_reason:
            self._loss_reason = reason
            self._on_device_lost(reason)
        raise TierLost(self._loss_reason)


def _round_up_to_slot(size: int) -> int:
    return -(-size // SLOT_BYTES) * SLOT_BYTES


def _view_slots_as_words(slots: Any) -> Any:
    """Return a matrix with a row for each slot."""
    return slots.view(torch.int32).view(-1, SLOT_BYTES // 4)


def _get_slot_range_views(slab: Any, instance: Instance) -> list[Any]:
    return [
        slab[first * SLOT_BYTES : (first + count) * SLOT_BYTES] for first, count in instance.slots
    ]


def _get_block_views(slots: Any, sizes: Sequence[int]) -> list[Any]:
    """Return views of the blocks in consecutive slots, and zero the padding after each block."""
    padded = list(map(_round_up_to_slot, sizes))
    for size, end in zip(sizes, accumulate(padded), strict=True):
        if padding := -size % SLOT_BYTES:
            slots[end - padding : end].zero_()
    return split_into_regions(slots, padded, sizes)


def _join_unpadded_sizes(sizes: Sequence[int]) -> list[int]:
    """Return the sizes of the blocks that `join_unpadded_blocks` makes."""
    joined: list[int] = []
    for size in sizes:
        if joined and joined[-1] % SLOT_BYTES == 0:
            joined[-1] += size
        else:
            joined.append(size)
    return joined


def _concatenate(tensors: list[Any]) -> Any:
    return tensors[0] if len(tensors) == 1 else torch.cat(tensors)


def _hash_block_sums(slot_sums: Any, sizes: Sequence[int]) -> tuple[int, ...]:
    sums = ctypes.string_at(slot_sums.data_ptr(), slot_sums.nbytes)  # cheaper than `numpy()`
    ends = accumulate(
        [_round_up_to_slot(size) // SLOT_BYTES * SUM_BYTES for size in sizes], initial=0
    )
    return tuple([hash_per_slot_checksums(sums[start:end]) for start, end in pairwise(ends)])


def _split_to_fit_staging_buffer(pieces: Sequence[Piece]) -> Iterator[list[Piece]]:
    return _cut_pieces(pieces, repeat(STAGING_BYTES))


def _cut_pieces(pieces: Sequence[Piece], sizes: Iterable[int]) -> Iterator[list[Piece]]:
    """Divide byte ranges into parts of these sizes. The last part may be smaller."""
    remaining_sizes = iter(sizes)
    part: list[Piece] = []
    free_bytes = 0
    for first, end in pieces:
        start = first
        while start < end:
            free_bytes = free_bytes or next(remaining_sizes)
            length = min(end - start, free_bytes)
            part.append((start, start + length))
            start += length
            free_bytes -= length
            if not free_bytes:
                yield part
                part = []
    if part:
        yield part


def _first_error_line(error: BaseException) -> str:
    return str(error).partition("\n")[0]
