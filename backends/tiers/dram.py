"""The DRAM tier: a slab of slots, copied with numpy. The only module of this layer that imports
numpy.

`shared` is a descriptor by which other processes may read what is sealed (`slab.py`).

numpy's copies release the GIL (a memoryview slice does not, and stalls every thread for as long as
the copy takes). The first touch of a page costs more than the copy that follows, so a thread
touches the slab from the start on.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Sequence
from itertools import accumulate, pairwise
from mmap import mmap
from threading import Thread, get_native_id
from typing import Any, Final
from weakref import WeakSet

import numpy

from pinfold.backends.tier import TierIo, TierRefused
from pinfold.backends.tiers.slab import Pieces, joined, make, pieces_of
from pinfold.backends.tiers.volatile import Holding, VolatileTier
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import SLOT_BYTES, CopyId, NodeName, Runs
from pinfold.core.requests import Payload

HEADROOM: Final = 64
"""Before the copy of a block, for whoever sends it on and has to say what it is."""


HELD_BYTES_MAX: Final = 2**18
"""So much is copied sooner than the lock is given up and had again."""

POPULATE_WRITE: Final = 23
"""MADV_POPULATE_WRITE, of Linux 5.14 and later: pages get their memory, and what is in them
stays.
"""
TOUCH_BYTES: Final = 2**24


def address(array: numpy.ndarray[Any, Any]) -> int:
    return int(array.__array_interface__["data"][0])  # `ctypes.data` takes ten times as long


class Roomy(numpy.ndarray[Any, Any]):
    """Copies of blocks, with nobody's bytes in its first `headroom`: a wire need not copy them
    again to label them.
    """

    headroom = HEADROOM

    def is_all(self, blocks: Sequence[Any]) -> bool:
        """Whether `blocks` are all that is in here, one after the other."""
        at = begin = address(self)
        at += HEADROOM
        for block in blocks:
            if not len(block) or address(numpy.frombuffer(block, dtype=numpy.uint8)) != at:
                return False
            at += len(block)
        return at == begin + self.nbytes


class InPlace(tuple[None, ...]):
    """The payload of a write whose bytes were received straight into its slots."""


class DramTier(VolatileTier):
    """The blocks of an instance lie one after the other in `instance.slots`, each from the
    beginning of a slot.

    Which slots an instance gets is the node machine's decision; a slot that still has another
    instance's bytes is refused loudly (`InvariantViolation` USE-1). Raises TierRefused for slots
    outside the slab, or not as many as the blocks need.
    """

    def __init__(self, slots: int, node: str = "") -> None:
        super().__init__()
        if slots < 1:
            raise TierRefused(f"invalid slab size: {slots} slots")
        self.slots = slots
        try:
            self._shown, self.shared = make(slots, NodeName(node))
        except OSError as error:
            raise TierIo(f"cannot allocate a slab of {slots * SLOT_BYTES} bytes: {error}") from None
        self._slab = numpy.frombuffer(self._shown.room, dtype=numpy.uint8)
        self._toucher = Thread(
            target=self._touch, args=(self._shown.memory,), name="pinfold-touch", daemon=True
        )
        self._toucher.start()
        self._where: dict[tuple[CopyId, Runs], tuple[Pieces, ...]] = {}
        _tiers.add(self)

    def expose(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[list[memoryview], Payload]:
        """Writable views of blocks of an unsealed instance, and the payload to `write` once they
        are filled.

        The caller must stop using the views before the instance is verified or released.
        """
        where, room = (
            self._where.get((instance.copy, instance.slots)) or pieces_of(instance, spec),
            self._shown.room,
        )
        pieces = joined([piece for block in blocks for piece in where[block]])
        return [room[start:end] for start, end in pieces], InPlace([None] * len(blocks))

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        if type(data) is not InPlace:
            super().write(instance, spec, blocks, checksums, data)
            return
        holding = self._holding_for(instance, spec)
        for block, announced in zip(blocks, checksums, strict=True):
            holding.checksums[block] = announced

    def peek(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        holding = self._find_sealed(instance, spec, blocks)
        data = tuple([self._see(instance, block, spec.sizes[block]) for block in blocks])
        return self._checked(holding, blocks, data), data

    def _check(self, instance: Instance, spec: Spec) -> None:
        if (instance.copy, instance.slots) in self._where:
            return
        for first, count in instance.slots:
            if first < 0 or count < 1 or first + count > self.slots:
                raise TierRefused(
                    f"slots {first} to {first + count - 1} are not in a slab of {self.slots}"
                )
        given = sum([count for _, count in instance.slots])
        if given != spec.slots:
            raise TierRefused(f"the blocks of {instance.copy} need {spec.slots} slots, not {given}")

    def _admit(self, instance: Instance, spec: Spec) -> None:
        self._where[instance.copy, instance.slots] = pieces_of(instance, spec)

    def _put(self, instance: Instance, block: int, view: memoryview) -> None:
        at = 0
        for start, end in self._where[instance.copy, instance.slots][block]:
            piece = view[at : at + end - start]
            if len(piece) <= HELD_BYTES_MAX:
                self._shown.room[start:end] = piece
            else:
                numpy.copyto(self._slab[start:end], numpy.frombuffer(piece, dtype=numpy.uint8))
            at += end - start

    def _see(self, instance: Instance, block: int, size: int) -> Any:
        pieces = self._where[instance.copy, instance.slots][block]
        if len(pieces) == 1:
            start, end = pieces[0]
            return self._shown.room[start:end]
        return self._take(instance, (block,), (size,))[0]

    def _take(self, instance: Instance, blocks: Sequence[int], sizes: Sequence[int]) -> Payload:
        """What lies together is copied together."""
        where = self._where[instance.copy, instance.slots]
        found = numpy.empty(HEADROOM + sum(sizes), dtype=numpy.uint8).view(Roomy)
        at = HEADROOM
        for start, end in joined([piece for block in blocks for piece in where[block]]):
            found[at : at + end - start] = self._slab[start:end]
            at += end - start
        whole = found.data[HEADROOM:].toreadonly()
        return tuple([whole[start:end] for start, end in pairwise(accumulate(sizes, initial=0))])

    def _sealed(self, holding: Holding) -> None:
        known = [checksum for checksum in holding.checksums if checksum is not None]
        instance = holding.instance
        self._shown.publish(
            instance,
            holding.spec,
            holding.sealed,
            known,
            self._where[instance.copy, instance.slots],
        )

    def _drop(self, instance: Instance, spec: Spec) -> None:
        self._shown.withdraw(instance)
        del self._where[instance.copy, instance.slots]

    def close(self) -> None:
        super().close()
        self._toucher.join()
        self.let_go()

    def let_go(self) -> None:
        """The memory is free when the last process has let go of it."""
        if self.shared >= 0:
            os.close(self.shared)
            self.shared = -1
            del self._slab, self._shown

    def _touch(self, memory: mmap) -> None:
        """Through ctypes, since `mmap.madvise` keeps the interpreter's lock.

        An older kernel refuses: pages are touched later.
        """
        # Whoever needs a page now touches it himself.
        os.setpriority(os.PRIO_PROCESS, get_native_id(), 19)
        advise, first = ctypes.CDLL(None).madvise, ctypes.c_char.from_buffer(memory)
        at, end = ctypes.addressof(first), ctypes.addressof(first) + len(memory)
        while at < end and not self._closed:
            if advise(
                ctypes.c_void_p(at), ctypes.c_size_t(min(TOUCH_BYTES, end - at)), POPULATE_WRITE
            ):
                return
            at += TOUCH_BYTES


_tiers: Final[WeakSet[DramTier]] = WeakSet()


def _after_fork_in_child() -> None:
    """A child has no use for a tier, and would keep its memory after its parent has closed it."""
    for tier in _tiers:
        tier.let_go()


os.register_at_fork(after_in_child=_after_fork_in_child)
