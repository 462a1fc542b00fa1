"""The HBM tier: a slab on a device, filled and read through pinned memory. The only module of this layer that imports torch.

    bytes -> pinned memory -> slab          a stream of its own for each direction; the end of a copy is an event
    bytes <- pinned memory <- slab

Each call waits for its event, in a worker's thread and never in the loop of a node. Until it has come, the call is under way, and
so the node's guard on the instance lasts: a copy that has begun can't be called back. A device that does not signal in time is
lost with all that is on it (`TierLost`); what it may still read or write is kept from then on.

On `device="cpu"` the same code runs without any device; tests hand in engines that are late.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from threading import Lock
from typing import Any, Final, Protocol

from ..core.commands import Spec
from ..core.effects import Instance
from ..core.ids import SLOT_BYTES, CopyId, Runs
from ..core.requests import Payload
from .slab import Piece, Pieces, joined, pieces_of
from .tier import TierFull, TierIo, TierLost, TierRefused
from .volatile import VolatileTier

try:
    import torch
except ImportError:
    raise TierRefused("an HBM tier needs torch, which is not installed: pip install 'pinfold[torch]'") from None

_cuda: Any = torch.cuda  # it has no types of its own

STAGING_BYTES: Final = 32 * 2**20
"""Of pinned memory for each direction. What is larger goes through it in parts."""

LOST_S: Final = 10.0
"""A device that has not done a copy by then is lost. It needs some milliseconds."""


class Event(Protocol):
    """The end of the copies that were asked for before it."""

    def query(self) -> bool: ...


class Engine(Protocol):
    """Copies in one direction, one after the other."""

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None: ...

    def event(self) -> Event: ...


class Stream:
    """A stream of a CUDA device."""

    def __init__(self, device: torch.device) -> None:
        self._stream = _cuda.Stream(device)

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        with _cuda.stream(self._stream):
            target.copy_(source, non_blocking=True)

    def event(self) -> Event:
        event = _cuda.Event()
        event.record(self._stream)
        found: Event = event
        return found


class AtOnce:
    """Copies on the CPU."""

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        target.copy_(source)

    def event(self) -> Event:
        return self

    def query(self) -> bool:
        return True


class _Way:
    """One direction: pinned memory, and who copies."""

    def __init__(self, engine: Engine, pinned: bool) -> None:
        self.engine = engine
        self.staging = torch.empty(STAGING_BYTES, dtype=torch.uint8, pin_memory=pinned)
        self.bytes = self.staging.numpy()
        self.lock = Lock()


class HbmTier(VolatileTier):
    """Blocks lie in slots as in `DramTier`. `engine` makes what copies in one direction; by default a stream of the device.
    `tell_lost` is told once why the device is lost: only another process can use it again.

    Raises TierFull if the device has no room for the slab, TierIo if there is no such device.
    """

    def __init__(
        self, slots: int, device: str = "cuda", *, engine: Callable[[], Engine] | None = None, lost_s: float = LOST_S,
        tell_lost: Callable[[str], object] = str,
    ) -> None:  # fmt: skip
        super().__init__()
        self._tell_lost = tell_lost
        if slots < 1:
            raise TierRefused(f"invalid slab size: {slots} slots")
        self.slots = slots
        self._lost_s = lost_s
        self._lost = ""
        self._where: dict[tuple[CopyId, Runs], tuple[Pieces, ...]] = {}
        try:
            place = torch.device(device)
            on_device = place.type != "cpu"
            self._slab = torch.zeros(slots * SLOT_BYTES, dtype=torch.uint8, device=place)
            make = engine or ((lambda: Stream(place)) if on_device else AtOnce)
            self._in, self._out = _Way(make(), on_device), _Way(make(), on_device)
        except torch.OutOfMemoryError as error:
            raise TierFull(f"cannot allocate {slots * SLOT_BYTES} bytes on {device}: {_sentence(error)}") from None
        except (RuntimeError, AssertionError) as error:
            raise TierIo(f"{device} can't be used: {_sentence(error)}") from None

    # ---- what `VolatileTier` leaves to us --------------------------------------------------------------------------

    def _check(self, instance: Instance, spec: Spec) -> None:
        self._is_there()
        given = sum([count for _, count in instance.slots])
        outside = [first for first, count in instance.slots if first < 0 or first + count > self.slots]
        if outside or given != spec.slots:
            raise TierRefused(f"the blocks of {instance.copy} need {spec.slots} slots of {self.slots}, not {instance.slots}")

    def _admit(self, instance: Instance, spec: Spec) -> None:
        self._where[instance.copy, instance.slots] = pieces_of(instance, spec)

    def _drop(self, instance: Instance, spec: Spec) -> None:
        del self._where[instance.copy, instance.slots]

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
        if not self._lost:  # else the device may still be at work there
            self._slab = torch.empty(0, dtype=torch.uint8)

    # ---- the device ------------------------------------------------------------------------------------------------

    def _copy(self, way: _Way, pieces: Sequence[Piece], *, inward: bool) -> None:
        """Between pinned memory and the slab. Back when the device has let go of both."""
        self._is_there()
        at = 0
        try:
            for start, end in pieces:
                there, here = self._slab[start:end], way.staging[at : at + end - start]
                way.engine.copy(*((there, here) if inward else (here, there)))
                at += end - start
            self._await(way.engine.event())
        except RuntimeError as error:  # CUDA's errors are for good: the device has to be opened anew
            self._lose(f"the device has failed: {_sentence(error)}")

    def _await(self, event: Event) -> None:
        until, pause_s = time.monotonic() + self._lost_s, 2e-5
        while not event.query():
            if time.monotonic() >= until:
                self._lose(f"a device copy timed out after {self._lost_s} s")
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, 1e-3)

    def _is_there(self) -> None:
        if self._lost:
            raise TierLost(self._lost)

    def _lose(self, why: str) -> None:
        """All that was there is lost, and what a late copy may still touch is never used again."""
        if not self._lost:
            self._lost = why
            self._tell_lost(why)
        raise TierLost(self._lost)


def _parts(pieces: Sequence[Piece]) -> Iterator[list[Piece]]:
    """`pieces` in runs that pinned memory has room for."""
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
