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

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import accumulate, pairwise
from threading import Lock
from typing import Any, Final, Protocol

from pinfold.backends.checksums import ON_DEVICE, dot_weights, of_slot_sums
from pinfold.backends.tier import (
    DeviceBuffer,
    TierFull,
    TierIo,
    TierLost,
    TierRefused,
    check_blocks,
)
from pinfold.backends.tiers.slab import Piece, Pieces, joined, pieces_of
from pinfold.backends.tiers.volatile import Holding, VolatileTier
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import SLOT_BYTES, CopyId, GroupId, Runs
from pinfold.core.requests import Payload

try:
    import torch

    from pinfold.backends.tensors import Streams, pack, scatter, split
except ImportError:
    raise TierRefused(
        "an HBM tier needs torch, which is not installed: pip install 'pinfold[torch]'"
    ) from None

_cuda: Any = torch.cuda  # torch.cuda has no type annotations

STAGING_BYTES: Final = 32 * 2**20
"""The size of the pinned staging buffer of each direction. Larger copies are split."""

LOST_S: Final = 10.0
"""A device is lost if a copy takes longer than this. A copy normally takes milliseconds."""


class Event(Protocol):
    """A marker that completes when all copies queued before it have finished."""

    def query(self) -> bool: ...


class Engine(Protocol):
    """An ordered queue of copies in one direction."""

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None: ...

    def event(self) -> Event: ...


class Stream:
    """A copy engine on a CUDA stream."""

    def __init__(self, device: torch.device) -> None:
        self._stream = _cuda.Stream(device)

    def current(self) -> Any:
        return _cuda.stream(self._stream)

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        with self.current():
            target.copy_(source, non_blocking=True)

    def event(self) -> Event:
        event = _cuda.Event()
        event.record(self._stream)
        found: Event = event
        return found


class AtOnce:
    """A copy engine for the CPU, whose copies complete immediately."""

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        target.copy_(source)

    def event(self) -> Event:
        return self

    def query(self) -> bool:
        return True


class _Way:
    """The staging buffer and copy engine of one transfer direction."""

    def __init__(self, engine: Engine, pinned: bool) -> None:
        self.engine = engine
        self.staging = torch.empty(
            STAGING_BYTES, dtype=torch.uint8, device="cpu", pin_memory=pinned
        )
        self.bytes = self.staging.numpy()
        self.lock = Lock()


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
        engine: Callable[[], Engine] | None = None,
        lost_s: float = LOST_S,
        tell_lost: Callable[[str], object] = str,
    ) -> None:
        super().__init__()
        self._tell_lost = tell_lost
        if slots < 1:
            raise TierRefused(f"invalid slab size: {slots} slots")
        self.slots = slots
        self._lost_s = lost_s
        self._lost = ""
        self._where: dict[tuple[CopyId, Runs], tuple[Pieces, ...]] = {}
        self._device_sums: dict[tuple[CopyId, Runs], tuple[int, ...]] = {}
        self._newest: dict[GroupId, Holding] = {}
        try:
            place = torch.device(device)
            on_device = place.type != "cpu"
            self._slab = torch.zeros(slots * SLOT_BYTES, dtype=torch.uint8, device=place)
            self.device = self._slab.device
            self._weights = torch.empty(SLOT_BYTES // 4, dtype=torch.int64, device=self.device)
            self._weights.copy_(
                torch.frombuffer(dot_weights(), dtype=torch.int64), non_blocking=True
            )
            if on_device:
                # Wait for the zeroing here, because other streams would not.
                _cuda.current_stream(self.device).synchronize()
            make = engine or ((lambda: Stream(self.device)) if on_device else AtOnce)
            self._in, self._out = _Way(make(), on_device), _Way(make(), on_device)
        except torch.OutOfMemoryError as error:
            raise TierFull(
                f"cannot allocate {slots * SLOT_BYTES} bytes on {device}: {_sentence(error)}"
            ) from None
        except (RuntimeError, AssertionError) as error:
            raise TierIo(f"{device} can't be used: {_sentence(error)}") from None

    @property
    def is_lost(self) -> bool:
        return bool(self._lost)

    def snapshot(
        self, blocks: Sequence[Sequence[Any]]
    ) -> tuple[tuple[DeviceBuffer, ...], tuple[int, ...]] | None:
        """Copy blocks, each given as its tensors, to private device memory.

        Return the copies and their checksums, or None if the blocks must go through host memory.
        The caller may reuse its tensors on return, however late the write runs.
        """
        tensors = [part for parts in blocks for part in parts]
        sizes = [sum(part.nbytes for part in parts) for parts in blocks]
        if self._lost or not all(sizes) or any(tensor.device != self.device for tensor in tensors):
            return None
        try:
            with Streams(tensors).copying():
                scratch = torch.empty(
                    sum(map(_padded, sizes)), dtype=torch.uint8, device=self.device
                )
                flats = _blocks_in(scratch, sizes)
                for flat, parts in zip(flats, blocks, strict=True):
                    for room, part in split(flat, parts):
                        pack(room, part)
                return tuple(map(DeviceBuffer, flats)), _block_sums(
                    self._slot_sums(scratch).cpu(), sizes
                )
        except torch.OutOfMemoryError:
            return None

    def newest(self, group: GroupId) -> Holding | None:
        """Return a group's newest sealed instance, or None if it has none or the device is lost."""
        return None if self._lost else self._newest.get(group)

    def read_into(
        self, holding: Holding, targets: Sequence[Sequence[Any]], streams: Streams
    ) -> bool:
        """Verify an instance on the device and copy it to `targets`.

        `targets` holds the tensors of each block, or of all blocks together. Return False if the
        caller must read through the node instead. No guard is taken: slots that were reused
        meanwhile fail verification.
        """
        sizes, slab = holding.spec.sizes, self._slab
        expected = self._device_sums.get((holding.instance.copy, holding.instance.slots))
        if expected is None:
            return False
        try:
            with streams.copying():
                scratch = torch.cat(_runs_in(slab, holding.instance))
                flats = _blocks_in(scratch, sizes)
                if _block_sums(self._slot_sums(scratch).cpu(), sizes) != expected:
                    return False
                if len(targets) != len(flats):
                    flats = [scratch if scratch.nbytes == sum(sizes) else torch.cat(flats)]
                scatter(flats, targets)
        except torch.OutOfMemoryError:
            return False
        return True

    def _slot_sums(self, slots: Any) -> Any:
        """Compute the per-slot sums of the dot63 checksum on the device.

        The slots are processed in chunks to bound temporary memory.
        """
        words = slots.view(torch.int32).view(-1, SLOT_BYTES // 4)
        return torch.cat(
            [(part * self._weights).sum(1) for part in words.split(STAGING_BYTES // SLOT_BYTES)]
        )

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
        self._open()
        check_blocks(instance, spec, blocks)
        if list(map(len, data)) != [spec.sizes[block] for block in blocks] or len(checksums) != len(
            blocks
        ):
            raise TierRefused(f"a write to {instance.copy} does not match its spec")
        self._check(instance, spec)
        holding = self._holding_for(instance, spec)
        where = self._where[instance.copy, instance.slots]
        with self._in.lock, self._working(self._in):
            for block, buffer in zip(blocks, data, strict=True):
                for source, piece in split(
                    buffer.tensor, [self._slab[start:end] for start, end in where[block]]
                ):
                    self._in.engine.copy(piece, source)
        for block, announced in zip(blocks, checksums, strict=True):
            holding.checksums[block] = announced

    def _check(self, instance: Instance, spec: Spec) -> None:
        self._is_there()
        given = sum([count for _, count in instance.slots])
        outside = [
            first for first, count in instance.slots if first < 0 or first + count > self.slots
        ]
        if outside or given != spec.slots:
            raise TierRefused(
                f"the blocks of {instance.copy} need {spec.slots} slots of {self.slots}, not "
                f"{instance.slots}"
            )

    def _admit(self, instance: Instance, spec: Spec) -> None:
        self._where[instance.copy, instance.slots] = pieces_of(instance, spec)

    def _drop(self, instance: Instance, spec: Spec) -> None:
        del self._where[instance.copy, instance.slots]
        self._device_sums.pop((instance.copy, instance.slots), None)
        if spec.group in self._newest and self._newest[spec.group].instance == instance:
            del self._newest[spec.group]

    def _sums(self, holding: Holding) -> tuple[int, ...]:
        """Compute an instance's checksums, and record its device checksums for `read_into`.

        Algorithms other than dot63 need a copy of the data on the host.
        """
        instance, spec = holding.instance, holding.spec
        if not spec.slots:
            return super()._sums(holding)
        # Use the upload stream, the only one that writes to the slab.
        with self._in.lock, self._working(self._in):
            runs = _runs_in(self._slab, instance)
            for pieces in filter(None, self._where[instance.copy, instance.slots]):
                if (end := pieces[-1][1]) % SLOT_BYTES:
                    self._slab[end : _padded(end)].zero_()
            sums = torch.empty(
                spec.slots, dtype=torch.int64, device="cpu", pin_memory=self._slab.is_cuda
            )
            sums.copy_(torch.cat(list(map(self._slot_sums, runs))), non_blocking=True)
        found = _block_sums(sums, spec.sizes)
        if not holding.sealed:
            self._device_sums[instance.copy, instance.slots] = found
        return found if spec.checksum == ON_DEVICE else super()._sums(holding)

    def _sealed(self, holding: Holding) -> None:
        known = self._newest.get(holding.spec.group)
        if known is None or known.instance.copy <= holding.instance.copy:
            self._newest[holding.spec.group] = holding

    def _put(self, instance: Instance, block: int, view: memoryview) -> None:
        at = 0
        with self._in.lock:
            for part in _parts(self._where[instance.copy, instance.slots][block]):
                size = sum([end - start for start, end in part])
                self._in.bytes[:size] = view[at : at + size]
                self._copy(self._in, part, inward=True)
                at += size

    def _see(self, instance: Instance, block: int, size: int) -> Any:
        return self._take(instance, (block,), (size,))[0]

    def _take(self, instance: Instance, blocks: Sequence[int], sizes: Sequence[int]) -> Payload:
        where = self._where[instance.copy, instance.slots]
        found = bytearray()
        with self._out.lock:
            for part in _parts(joined([piece for block in blocks for piece in where[block]])):
                self._copy(self._out, part, inward=False)
                found += self._out.bytes[: sum([end - start for start, end in part])].data
        whole = memoryview(found).toreadonly()
        return tuple([whole[start:end] for start, end in pairwise(accumulate(sizes, initial=0))])

    def close(self) -> None:
        super().close()
        if not self._lost:  # a lost device may still be accessing the slab
            self._slab = torch.empty(0, dtype=torch.uint8, device="cpu")

    def _copy(self, way: _Way, pieces: Sequence[Piece], *, inward: bool) -> None:
        """Copy `pieces` between the staging buffer and the slab, and wait for the device."""
        at = 0
        with self._working(way):
            for start, end in pieces:
                there, here = self._slab[start:end], way.staging[at : at + end - start]
                way.engine.copy(*((there, here) if inward else (here, there)))
                at += end - start

    @contextmanager
    def _working(self, way: _Way) -> Iterator[None]:
        """Run the `with` block's device operations on the stream of `direction`, then wait."""
        self._is_there()
        try:
            with (
                torch.inference_mode(),
                way.engine.current() if isinstance(way.engine, Stream) else nullcontext(),
            ):
                yield
                self._await(way.engine.event())
        except RuntimeError as error:
            # Out-of-memory and graph capture errors leave the device usable. Copies that are still
            # queued are harmless, because later operations on their stream run after them.
            if isinstance(error, torch.OutOfMemoryError) or "captur" in _sentence(error).lower():
                raise TierIo(f"the device is temporarily unavailable: {_sentence(error)}") from None
            self._lose(f"the device has failed: {_sentence(error)}")

    def _await(self, event: Event) -> None:
        until, pause_s = time.monotonic() + self._lost_s, 2e-5
        while not event.query():
            # Query again, because this thread may have stalled rather than the device.
            if time.monotonic() >= until and not event.query():
                self._lose(f"a device copy timed out after {self._lost_s} s")
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, 1e-3)

    def _is_there(self) -> None:
        if self._lost:
            raise TierLost(self._lost)

    def _lose(self, why: str) -> None:
        """Declare the device and its contents lost, and raise TierLost.

        Memory that a late copy may still access is never reused.
        """
        if not self._lost:
            self._lost = why
            self._tell_lost(why)
        raise TierLost(self._lost)


def _padded(size: int) -> int:
    return -(-size // SLOT_BYTES) * SLOT_BYTES


def _runs_in(slab: Any, instance: Instance) -> list[Any]:
    return [
        slab[first * SLOT_BYTES : (first + count) * SLOT_BYTES] for first, count in instance.slots
    ]


def _blocks_in(slots: Any, sizes: Sequence[int]) -> list[Any]:
    """Return views of the blocks in consecutive slots, and zero the padding after each block."""
    rooms = list(zip(slots.split(list(map(_padded, sizes))), sizes, strict=True))
    for room, size in rooms:
        if size % SLOT_BYTES:
            room[size:].zero_()
    return [room[:size] for room, size in rooms]


def _block_sums(slot_sums: Any, sizes: Sequence[int]) -> tuple[int, ...]:
    sums, ends = (
        slot_sums.numpy(),
        accumulate([_padded(size) // SLOT_BYTES for size in sizes], initial=0),
    )
    return tuple([of_slot_sums(sums[start:end].tobytes()) for start, end in pairwise(ends)])


def _parts(pieces: Sequence[Piece]) -> Iterator[list[Piece]]:
    """Split `pieces` into batches that fit in the staging buffer."""
    part: list[Piece] = []
    room = STAGING_BYTES
    for first, end in pieces:
        start = first
        while start < end:
            here = min(end - start, room)
            part.append((start, start + here))
            start, room = start + here, room - here
            if not room:
                yield part
                part, room = [], STAGING_BYTES
    if part:
        yield part


def _sentence(error: BaseException) -> str:
    return str(error).partition("\n")[0]
