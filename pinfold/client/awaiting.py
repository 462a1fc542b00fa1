"""Waits in asyncio that outlast a cancellation, while the work uses the caller's buffers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import TypeVar

from pinfold.client.runner import CallRunner
from pinfold.client.writer import SteppedWriter
from pinfold.core.client.calls import Done
from pinfold.loops.client.future import CallFuture

T = TypeVar("T")


async def await_shielded(
    future: asyncio.Future[T], on_cancel: Callable[[], object] = lambda: None
) -> T:
    """Await `future`, and delay the task's cancellation until `future` has finished.

    The delay is needed because the operation behind `future` uses the caller's buffers until it
    finishes. `on_cancel` is called if the task is canceled.
    """
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        on_cancel()
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait((future,))
        if not future.cancelled():
            future.exception()  # asyncio warns about an exception that is never retrieved
        raise


async def run_in_thread(function: Callable[[], T]) -> T:
    """Run `function`, which reads or writes the caller's buffers, in a thread of the default
    executor.

    The context variables are copied to that thread, so that `function` uses the caller's CUDA
    streams.
    """
    function = partial(copy_context().run, function)
    return await await_shielded(asyncio.get_running_loop().run_in_executor(None, function))


async def await_call(runner: CallRunner, answer: CallFuture) -> Done:
    """Await a call of `runner`, and abandon it if the task is canceled."""
    return await await_shielded(asyncio.wrap_future(answer), lambda: runner.abandon_call(answer))


async def abort_write(writer: SteppedWriter) -> None:
    """Do what `writer.abort` does, without blocking a thread. A cancellation waits for it."""
    if writer.is_finished:
        # A wait here would let a cancellation discard the result of `seal`, and leak its pin.
        return

    async def take_steps() -> None:
        for answer in writer.iter_abort_steps():
            await asyncio.gather(asyncio.wrap_future(answer), return_exceptions=True)

    await await_shielded(asyncio.ensure_future(take_steps()))
