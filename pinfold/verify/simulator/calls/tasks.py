"""Asyncio tasks that are cancelled at any point of their calls, and the retries that follow."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Any

from pinfold.client.aio import AsyncConnection
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls import puts
from pinfold.verify.simulator.calls.awaited import ClusterEventLoop, make_async_twin
from pinfold.verify.simulator.calls.callers import CLIENTS, Callers
from pinfold.verify.simulator.calls.cluster import VirtualCluster
from pinfold.verify.simulator.calls.model import Fault, Put, get_reason
from pinfold.verify.simulator.calls.prompts import draw_key, list_sizes
from pinfold.verify.simulator.config import Rng


async def _stream(cache: AsyncConnection, put: Put) -> Any:
    async with await cache.begin(put.key, list_sizes(put.key), **put.options) as writer:
        for index, block in enumerate(put.value.content):
            await writer.write(index, block)
        return await writer.seal()


async def _put(cache: AsyncConnection, put: Put) -> Any:
    return await cache.put_cache(put.key, put.value.content, **put.options)


def _run_write(
    callers: Callers, write: Callable[[AsyncConnection, Put], Any], put: Put, cancel_turn: int
) -> None:
    assert isinstance(callers.cluster, VirtualCluster)
    cache = make_async_twin(callers.caches[put.client])
    callers.log.append(f"{put.client}: task {write.__name__}, cancelled in turn {cancel_turn}")
    with closing(ClusterEventLoop(callers.cluster)) as loop:
        put.result = loop.run_task(write(cache, put), cancel_turn)
    callers.check_standstill(put.result, 0)


def cancel_task_and_retry(callers: Callers, rng: Rng, client: str) -> None:
    """CALL-1, CALL-3: a cancelled write leaves no hold, and a retry by any client succeeds."""
    if callers.model.faults or not callers.cluster.is_virtual:
        return
    options = puts.draw_options(callers, rng, puts.WRITER_OPTIONS) | {"timeout_ms": 0}
    first = puts.draw_put(callers, rng, client, draw_key(rng), options)
    retry = Put(rng.pick((client, *CLIENTS)), first.key, first.value, options)
    callers.model.faults.append(Fault.DELAY)  # the retry may wait for the abort
    _run_write(callers, rng.pick((_stream, _stream, _put)), first, rng.random_below(40))
    _run_write(callers, rng.pick((_stream, _stream, _put)), retry, -1)
    if isinstance(retry.result, CallFailed):
        is_late = get_reason(retry.result) == "DeadlineReached"
        require(not is_late, "CALL-1", "a retry times out after a cancellation")
    puts.check_puts(callers, [first, retry])
    callers.check_no_write_is_left()
