"""The application's direct access to a node's pool, under guards (see Guards in protocol.md)."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any, Final, Self, TypeVar
from weakref import WeakKeyDictionary, WeakSet

from pinfold.backends.tiers.pool import PoolTier
from pinfold.backends.tiers.slab import Pieces, locate_blocks
from pinfold.core.answers import Route
from pinfold.core.client.calls import Failed
from pinfold.core.errors import Refusal, RefusalReason
from pinfold.core.events import ProcessExited
from pinfold.core.evolve import evolve
from pinfold.core.ids import SLOT_BYTES, CopyId, Layout, Peer
from pinfold.core.node.guards import find_write_refusal
from pinfold.core.node.state import Copy
from pinfold.core.reports import Condition
from pinfold.core.requests import Acquire, NodeRefused
from pinfold.loops.client.future import CallFailed
from pinfold.loops.interrupts import InterruptibleFuture, run_to_completion
from pinfold.loops.node.loop import NodeLoop
from pinfold.transport.base import MisuseError

VIEW_OWNER: Final = "view:"
"""Starts `Acquire.owner` of a view's guards."""
RESERVATION_PENDING: Final = ("copy_known", "has_space")
"""The checks that refuse a writer until the node has the directory's order, and the slots."""
Block = tuple[Pieces, Layout]
View = TypeVar("View", bound="PoolView")


def make_failure(reason: RefusalReason, detail: str) -> CallFailed:
    return CallFailed(Failed(Refusal(reason, detail), definite=True))


class PoolView:
    """Blocks in a node's pool. Their memory gets no other owner until `release`.

    Leaving a `with` block releases the view. Garbage collection does not, because the application
    may still use the blocks or their positions.
    """

    def __init__(
        self, guards: PoolGuards, owner: str, *, is_writable: bool, located: Sequence[Block] = ()
    ) -> None:
        self._guards = guards
        self._owner = owner
        self._is_writable = is_writable
        self._located = located

    @property
    def extents(self) -> list[Pieces]:
        """For each block, its `(start, end)` byte ranges in the pool."""
        self._guards.check_open(self._owner)
        return [pieces for pieces, _ in self._located]

    @property
    def blocks(self) -> Sequence[Any]:
        """Each block without a copy: a tensor in the key's layout, or else a `memoryview`.

        Raises ValueError if a block has several extents.
        """
        self._guards.check_open(self._owner)
        return self._blocks

    @cached_property
    def _blocks(self) -> Sequence[Any]:
        if any(len(pieces) > 1 for pieces in self.extents):
            raise ValueError("a block is split: use `extents`, or one block size in each pool")
        view = partial(self._guards.tier.pool.view, is_writable=self._is_writable)
        return tuple([view(*pieces[0], layout) for pieces, layout in self._located])

    @property
    def pages(self) -> list[int]:
        """Each block's index in the pool as an array of blocks: a page table.

        Raises ValueError unless the blocks have one size and are aligned to it.
        """
        extents = self.extents
        pages = []
        for (start, end), *others in extents:
            size = extents[0][0][1] - extents[0][0][0]
            is_page = end - start == size and max(size, SLOT_BYTES) % min(size, SLOT_BYTES) == 0
            if others or start % size or not is_page:
                raise ValueError(
                    "the blocks are not pages: give all blocks in the pool one size, which "
                    f"divides {SLOT_BYTES} bytes or is a multiple of it, or use `extents`"
                )
            pages.append(start // size)
        return pages

    def release(self) -> None:
        """Wait for the pool's CUDA device, and end the guards. Idempotent, from any thread."""
        run_to_completion(partial(self._guards.release, self._owner))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class WritableView(PoolView):
    """The view behind a reservation. Users never get it."""

    def finish_writing(self, copy_id: CopyId) -> Sequence[int]:
        """Release the view, and return the checksums of what the application has written."""
        return self._guards.finish_writing(self._owner, copy_id)


class PoolGuards:
    """Takes and ends a node's guards in the application's threads. The node steps under `lock`."""

    def __init__(self, loop: NodeLoop, tier: PoolTier, wake: Callable[[], object]) -> None:
        self._loop = loop
        self.tier = tier
        self._wake = wake
        self.lock = threading.RLock()
        self.owners = set[str]()
        self._views = 0
        self._waiting = WeakKeyDictionary[InterruptibleFuture[None], tuple[CopyId, Peer]]()
        with _ALL_GUARDS_LOCK:
            if any(old.owners and old.tier.pool.buffer is tier.pool.buffer for old in _ALL_GUARDS):
                raise MisuseError("an earlier node has open views of this pool: release them first")
            _ALL_GUARDS.add(self)

    @property
    def group_slots(self) -> int:
        """The most slots that one group can have on the node."""
        return self._loop.machine.config.group_slots

    def open_for_reading(self, routes: Sequence[Route]) -> PoolView:
        """Guard all routes or none. Raises `CallFailed`."""
        name = self._loop.machine.config.name
        located = dict[CopyId, tuple[Pieces, ...]]()

        def locate(owner: str) -> list[Block]:
            viewed: list[Block] = []
            for route in routes:
                if route.node != name:
                    raise make_failure(
                        "StaleCopy", f"the copy is on {route.node}: move the group to {name} first"
                    )
                copy = self._acquire(owner, route.copy, Peer(name), write=False)
                if copy.spec.group not in (route.group, route.run):
                    raise make_failure("StaleCopy", "the pin is from another directory")
                if copy.id not in located:
                    located[copy.id] = locate_blocks(copy.places[0].instance, copy.spec)
                blocks = located[copy.id][route.first_block :][: route.blocks]
                viewed += [(pieces, copy.spec.key.layout) for pieces in blocks]
            return viewed

        return self._open(PoolView, locate, is_writable=False)

    def when_reserved(self, copy_id: CopyId, writer: Peer) -> InterruptibleFuture[None]:
        """Return a future that is done once `open_for_writing` has nothing more to wait for.

        The directory's order may reach the node after its response has reached the client.
        """
        reserved = InterruptibleFuture[None]()
        with self.lock:
            if self._is_pending(copy_id, writer):
                self._waiting[reserved] = copy_id, writer
            else:
                reserved.set_result(None)
        return reserved

    def wake_writers(self, *, is_stopping: bool = False) -> None:
        """Complete the futures of `when_reserved`, after a step of the node."""
        with self.lock:
            for reserved, (copy_id, writer) in list(self._waiting.items()):
                if is_stopping or not self._is_pending(copy_id, writer):
                    del self._waiting[reserved]
                    reserved.set_result(None)

    def _is_pending(self, copy_id: CopyId, writer: Peer) -> bool:
        _, check = find_write_refusal(self._loop.machine.state.copies.get(copy_id), writer)
        return check in RESERVATION_PENDING

    def open_for_writing(self, copy_id: CopyId, writer: Peer) -> WritableView:
        """Guard a copy that is reserved for `writer`. Raises `CallFailed`."""

        def locate(owner: str) -> list[Block]:
            copy = self._acquire(owner, copy_id, writer, write=True)
            blocks = locate_blocks(copy.places[0].instance, copy.spec)
            return [(pieces, copy.spec.key.layout) for pieces in blocks]

        return run_to_completion(
            lambda: self._open(WritableView, locate, is_writable=True), PoolView.release
        )

    def finish_writing(self, owner: str, copy_id: CopyId) -> Sequence[int]:
        """End the guard of a writable view, and return the checksums of its blocks."""
        self.tier.pool.synchronize()
        with self.lock:
            self.check_open(owner)
            copy = self._loop.machine.state.copies[copy_id]
            if copy.failed or copy.condition is Condition.FREEING:
                self._end_guards(owner)
                raise make_failure(
                    "Freeing", "the reservation has expired or was purged: seal within `timeout_ms`"
                )
            checksums = self.tier.adopt_blocks(copy.places[0].instance, copy.spec)
            self._end_guards(owner)
        return checksums

    def check_open(self, owner: str) -> None:
        if owner not in self.owners:
            raise MisuseError("the blocks were released: pin the group and take a new view")

    def release(self, owner: str) -> None:
        if owner in self.owners:
            self.tier.pool.synchronize()  # queued kernels may still access the blocks
            with self.lock:
                self._end_guards(owner)

    def _open(
        self, kind: type[View], locate: Callable[[str], list[Block]], *, is_writable: bool
    ) -> View:
        with self.lock:
            self._views += 1
            owner = f"{VIEW_OWNER}{self._views}"
            try:
                located = locate(owner)
            except BaseException:
                self._end_guards(owner)
                raise
            self.owners.add(owner)
        self._wake()  # the node reports its views to the directory
        return kind(self, owner, is_writable=is_writable, located=located)

    def _acquire(self, owner: str, copy: CopyId, client: Peer, *, write: bool) -> Copy:
        loop = self._loop
        request = Acquire(client, f"{owner}/{copy}", owner, copy, write=write, stay=True)
        ready = loop.machine.step(request, loop.now())
        response = ready.reply[0].message
        loop.driver.hold(evolve(ready, reply=ready.reply[1:]))
        if isinstance(response, NodeRefused):
            raise CallFailed(Failed(response.refusal, definite=True))
        return loop.machine.state.copies[copy]

    def _end_guards(self, owner: str) -> None:
        self.owners.discard(owner)
        self._loop.step(ProcessExited(owner))
        self._wake()


_ALL_GUARDS: Final = WeakSet[PoolGuards]()
_ALL_GUARDS_LOCK: Final = threading.Lock()
