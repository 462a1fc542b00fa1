"""Groups that the application fills in a node's pool, instead of sending their blocks."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Self

from pinfold.backends.tiers.slab import Pieces
from pinfold.client.awaiting import abort_write, await_call, run_in_thread
from pinfold.client.writer import SteppedWriter
from pinfold.core.answers import Created
from pinfold.core.client.calls import PutDone
from pinfold.embed.views import WritableView
from pinfold.loops.interrupts import run_to_completion


class _ReservedBlocks:
    def __init__(self, view: WritableView, writer: SteppedWriter, created: Created) -> None:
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

    def _end_writing(self) -> None:
        finish = partial(self._view.finish_writing, self._copy)
        self._writer.adopt_blocks(run_to_completion(finish))


class Reservation(_ReservedBlocks):
    """A group to fill in place. Leaving the `with` block without `seal` aborts the write."""

    def seal(self) -> PutDone:
        """End the access to the blocks, and wait until the group is readable."""
        self._end_writing()
        return self._writer.seal()

    def abort(self) -> None:
        """End the access to the blocks, and free them. Does nothing after `seal`."""
        self._view.release()
        self._writer.abort()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.abort()


class AsyncReservation(_ReservedBlocks):
    """The asyncio counterpart of `Reservation`."""

    async def seal(self) -> PutDone:
        """End the access to the blocks, and wait until the group is readable."""
        await run_in_thread(self._end_writing)
        sealed = self._writer.submit_seal(self._writer.make_seal_op())
        done: PutDone = (await await_call(self._writer.runner, sealed)).value
        return done

    async def abort(self) -> None:
        """End the access to the blocks, and free them. Does nothing after `seal`."""
        if self._writer.is_finished:
            return  # without a wait, for the same reason as in `abort_write`
        try:
            await run_in_thread(self._view.release)
        finally:
            await abort_write(self._writer)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.abort()
