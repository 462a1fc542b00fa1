"""An asyncio connection behind the blocking interface, so that one test drives both."""

import asyncio
import inspect
from contextlib import contextmanager
from functools import partial
from threading import Thread

import pytest

import pinfold
from pinfold.verify.simulator.calls.awaited import make_async_twin, route_through_asyncio

BLOCKING_ONLY = pytest.mark.parametrize("connection_type", ["blocking"], indirect=True)
"""For a test of futures, signals, forks or a blocked caller, whose fixtures offer both types."""


class Awaiting:
    """Runs the coroutines of an object, such as a writer or a view, in another thread's loop."""

    def __init__(self, target, loop):
        self._target = target
        self._event_loop = loop

    def __getattr__(self, name):
        member = getattr(self._target, name)
        return partial(self._call, member) if callable(member) else member

    def _start(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._event_loop)

    def _call(self, method, *arguments, **options):
        result = method(*arguments, **options)
        if inspect.iscoroutine(result):
            is_closed = self._event_loop.is_closed()
            result = asyncio.run(result) if is_closed else self._start(result).result()
        return Awaiting(result, self._event_loop) if hasattr(result, "__aenter__") else result

    def __enter__(self):
        return self._call(self._target.__aenter__)

    def __exit__(self, *error):
        return self._call(self._target.__aexit__, *error)


class AwaitingConnection(Awaiting):
    """Tasks replace the `submit_*` calls, as in an asyncio program."""

    def __init__(self, connection):
        super().__init__(connection, asyncio.new_event_loop())
        self._thread = Thread(target=self._event_loop.run_forever, daemon=True)
        self._thread.start()

    def __enter__(self):
        super().__enter__()
        return self

    def __exit__(self, *error):
        super().__exit__(*error)
        self.stop_event_loop()

    def submit_put(self, *arguments, **options):
        options.pop("run", None)  # `put_cache` forms no runs
        return self._start(self._target.put_cache(*arguments, **options))

    def submit_get(self, *arguments, **options):
        return self._start(self._target.get_cache(*arguments, **options))

    def submit_get_into(self, *arguments, **options):
        return self._start(self._target.get_into(*arguments, **options))

    def close(self, **options):
        self._call(self._target.close, **options)
        self.stop_event_loop()

    def stop_event_loop(self):
        if self._event_loop.is_closed():
            return
        self._call(self._event_loop.shutdown_default_executor)
        self._event_loop.call_soon_threadsafe(self._event_loop.stop)
        self._thread.join()
        self._event_loop.close()


def connect_awaiting(endpoint, **settings):
    async def connect():
        return await pinfold.connect_async(endpoint, **settings)

    return AwaitingConnection(asyncio.run(connect()))


class BlockingType:
    """The ways to get a connection, for the fixture `connection_type`."""

    connect = staticmethod(pinfold.connect)

    @staticmethod
    def open_local_cache(*arguments, **options):
        return pinfold.LocalCache(*arguments, **options)

    @staticmethod
    def connect_virtual(cluster, name, **settings):
        return cluster.connect(name, **settings)


class AsyncioType:
    connect = staticmethod(connect_awaiting)

    @staticmethod
    @contextmanager
    def open_local_cache(*arguments, **options):
        with pinfold.LocalCache(*arguments, **options) as local:
            cache = AwaitingConnection(make_async_twin(local))
            try:
                yield cache
            finally:
                cache.stop_event_loop()

    @staticmethod
    def connect_virtual(cluster, name, **settings):
        return route_through_asyncio(cluster, cluster.connect(name, **settings))
