"""An asyncio connection behind the blocking interface, so that one test drives both."""

import asyncio
import inspect
from functools import partial
from threading import Thread

import pinfold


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
            result = self._start(result).result()
        return Awaiting(result, self._event_loop) if hasattr(result, "__aenter__") else result

    def __enter__(self):
        return self._call(self._target.__aenter__)

    def __exit__(self, *error):
        return self._call(self._target.__aexit__, *error)


class AwaitingConnection(Awaiting):
    """Tasks replace the `submit_*` calls, as in an asyncio program."""

    def __init__(self, endpoint, **settings):
        loop = asyncio.new_event_loop()
        super().__init__(loop.run_until_complete(pinfold.connect_async(endpoint, **settings)), loop)
        self._thread = Thread(target=loop.run_forever, daemon=True)
        self._thread.start()

    def submit_put(self, *arguments, **options):
        options.pop("run", None)  # `put_cache` forms no runs
        return self._start(self._target.put_cache(*arguments, **options))

    def submit_get(self, *arguments, **options):
        return self._start(self._target.get_cache(*arguments, **options))

    def submit_get_into(self, *arguments, **options):
        return self._start(self._target.get_into(*arguments, **options))

    def close(self):
        self._call(self._target.close)
        self._call(self._event_loop.shutdown_default_executor)
        self._event_loop.call_soon_threadsafe(self._event_loop.stop)
        self._thread.join()
        self._event_loop.close()
