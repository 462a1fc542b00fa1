"""Asyncio connections on virtual time, behind the interface of the blocking ones."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing
from functools import partial
from itertools import count
from typing import Any, cast

from pinfold.client.aio import AsyncConnection
from pinfold.client.connection import Connection
from pinfold.loops.client.future import CallFailed
from pinfold.verify.simulator.calls.cluster import CALL_MS_MAX, VirtualCluster


class ClusterEventLoop(asyncio.SelectorEventLoop):
    """An event loop without threads, whose turns alternate with the cluster's events."""

    _ready: Any

    def __init__(self, cluster: VirtualCluster) -> None:
        super().__init__()
        self._cluster = cluster

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        future = self.create_future()
        try:
            with self._cluster.blocking_calls(True):
                future.set_result(func(*args))
        except CallFailed as failure:
            future.set_exception(failure)
        return future

    def run_task(self, coroutine: Coroutine[Any, Any, Any], cancel_turn: int | None = None) -> Any:
        """Return a task's result, its `CallFailed`, or None if it was cancelled."""
        task = self.create_task(coroutine)
        limit_ms = self._cluster.now + CALL_MS_MAX
        for turn in count():
            if turn == cancel_turn:
                task.cancel()
            with self._cluster.blocking_calls(False):
                self.call_soon(self.stop)
                self.run_forever()
            if task.done():
                break
            self._cluster.run_next_event(limit_ms, may_wait=not self._ready)
        try:
            return None if task.cancelled() else task.result()
        except CallFailed as failure:
            return failure


class _Awaited:
    """Runs each coroutine of a connection, a writer or a view until it has ended.

    `blocking` provides the members that `target` lacks, such as `submit_put`.
    """

    def __init__(self, cluster: VirtualCluster, target: Any, blocking: object = None) -> None:
        self._cluster = cluster
        self._target = target
        self._blocking = blocking

    def __getattr__(self, name: str) -> Any:
        if not hasattr(self._target, name):
            return getattr(self._blocking, name)
        member = getattr(self._target, name)
        return partial(self._call, member) if callable(member) else member

    def __enter__(self) -> Any:
        return self._call(self._target.__aenter__)

    def __exit__(self, *error: object) -> Any:
        return self._call(self._target.__aexit__, *error)

    def _call(self, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        result = method(*arguments, **options)
        if asyncio.iscoroutine(result):
            with closing(ClusterEventLoop(self._cluster)) as loop:
                result = loop.run_task(result)
        if isinstance(result, CallFailed):
            raise result
        return _Awaited(self._cluster, result) if hasattr(result, "__aenter__") else result


def make_async_twin(cache: Connection) -> AsyncConnection:
    """Return an asyncio connection that shares the loop and the session of `cache`."""
    twin = AsyncConnection(cache._loop)
    twin._finalizer.detach()  # the blocking connection owns the loop
    return twin


def route_through_asyncio(cluster: VirtualCluster, cache: Connection) -> Connection:
    """Return a stand-in for `cache` whose calls run the code of `AsyncConnection`."""
    return cast("Connection", _Awaited(cluster, make_async_twin(cache), cache))
