"""Groups that the host fills in a node's pool, instead of sending their blocks."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Final, Self

from pinfold.backends.tiers.slab import Pieces
from pinfold.client.aio import _run_in_thread
from pinfold.client.connection import Connection
from pinfold.client.loop import clock_ms
from pinfold.client.writer import Writer
from pinfold.core.answers import Created, Exists
from pinfold.core.client.calls import BeginGroup, PutDone
from pinfold.embed.servers import NodeEndpoint
from pinfold.embed.views import PoolView, make_failure
from pinfold.loops.future import CallFailed
from pinfold.loops.interrupts import run_to_completion

RETRY_S: Final = 0.001


class _ReservedBlocks:
    def __init__(self, view: PoolView, writer: Writer, created: Created) -> None:
        self._view = view
        self._writer = writer
        self._copy = created.copy

    @property
    def blocks(self) -> Sequence[Any]:
        """As `PoolView.blocks`, but writable. They hold earlier bytes until they are filled."""
        return self._view.blocks

    @property
    def extents(self) -> list[Pieces]:
        """As `PoolView.extents`."""
        return self._view.extents

    @property
    def pages(self) -> list[int]:
        """As `PoolView.pages`."""
        return self._view.pages

    def _seal(self) -> PutDone:
        finish = partial(self._view._guards.finish_writing, self._view, self._copy)
        self._writer._checksums = dict(enumerate(run_to_completion(finish)))
        return self._writer.seal()

    def _abort(self) -> None:
        self._view.release()
        self._writer.abort()


class Reservation(_ReservedBlocks):
    """A group to fill in place. Leaving the `with` block without `seal` aborts the write."""

    def seal(self) -> PutDone:
        """End the access to the blocks, and wait until the group is readable."""
        return self._seal()

    def abort(self) -> None:
        """End the access to the blocks, and free them. Does nothing after `seal`."""
        self._abort()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.abort()


class AsyncReservation(_ReservedBlocks):
    """The asyncio counterpart of `Reservation`."""

    async def seal(self) -> PutDone:
        """End the access to the blocks, and wait until the group is readable."""
        return await _run_in_thread(self._seal)

    async def abort(self) -> None:
        """End the access to the blocks, and free them. Does nothing after `seal`."""
        await _run_in_thread(self._abort)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.abort()


def reserve_blocks(
    cache: Connection, node: NodeEndpoint, op: BeginGroup, timeout_ms: int
) -> tuple[PoolView, Writer, Created]:
    """Begin a write on exactly this node, and guard its slots. Raises `CallFailed`."""
    deadline_ms = clock_ms() + (timeout_ms or cache.config.timeout_ms)
    pause_s = RETRY_S
    while True:
        left_ms = max(1, deadline_ms - clock_ms())
        node._check_running()
        done = cache.run(op, timeout_ms=left_ms)
        begun = done.value
        writer = cache._make_writer(op, done, timeout_ms)
        with ExitStack() as undo:
            undo.callback(writer.abort)
            if isinstance(begun, Exists):
                raise make_failure("AlreadyThere", "the group is already cached: pin it instead")
            if isinstance(begun, Created) and begun.node == node.address:
                view = _guard_when_reserved(cache, node, begun, deadline_ms)
                undo.pop_all()
                return view, writer, begun
        # The node cannot evict enough now, so the directory chose another, or a write is running.
        if isinstance(begun, Created):
            failure = "NoSpace", f"{node.address} is unavailable or full: release pins and views"
        else:
            failure = "NotSealed", "another write of the group is in progress"
        cache.await_readable(op.spec.group, timeout_ms=max(1, deadline_ms - clock_ms()))
        time.sleep(pause_s := min(2 * pause_s, 0.2))
        if clock_ms() + pause_s * 1_000 >= deadline_ms:
            raise make_failure(*failure)


def _guard_when_reserved(
    cache: Connection, node: NodeEndpoint, created: Created, deadline_ms: int
) -> PoolView:
    """Wait for the directory's order, which may arrive after its response to the client."""
    guard = partial(node._guards.open_for_writing, created.copy, cache.config.client)
    while True:
        node._check_running()
        try:
            return run_to_completion(guard, PoolView.release)
        except CallFailed as failed:
            if failed.refusal.check not in ("copy_known", "has_space") or clock_ms() > deadline_ms:
                raise
        time.sleep(RETRY_S)
