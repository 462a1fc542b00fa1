"""Wraps the streamer of a call to `generate`, so that its stream ends after the call has stored.

A reader may close the cache or ask again as soon as its stream ends, but `generate` ends the stream
before it returns the reply that is to be stored.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from numbers import Real
from threading import Event, Thread
from typing import Any, Final

from pinfold.system.clock import perf_counter

END_DELAY_MAX_S: Final = 2.0
TIMEOUT_SHARE: Final = 0.5
"""The part of a streamer's own timeout that its end may take. The rest is a margin."""


@contextmanager
def delay_end_of_stream(streamer: Any) -> Iterator[dict[str, Any]]:
    """Yield the arguments of `generate` with which a stream ends when the block does."""
    if streamer is None:
        yield {}
        return
    delayed = _DelayedStreamer(streamer)
    try:
        yield {"streamer": delayed}
    finally:
        delayed.release_end()


class _DelayedStreamer:
    """Passes each token on at once, and the end at `release_end`.

    A streamer with a `timeout` attribute has a reader in another thread, and ends after a limit at
    the latest. Any other may belong to the caller's thread, as an SQLite connection does.
    """

    def __init__(self, streamer: Any) -> None:
        self._streamer = streamer
        self._last_put_s = perf_counter()
        self._released = Event()
        self._watcher: Thread | None = None
        self._owes_end = False
        """`generate` has ended the stream, which it does not if it raises."""
        self._error: Exception | None = None

    def put(self, tokens: Any) -> None:
        self._last_put_s = perf_counter()
        self._streamer.put(tokens)

    def end(self) -> None:
        self._owes_end = True
        if not hasattr(self._streamer, "timeout"):
            return
        # The store needs the caller's thread, so another one watches the time.
        watcher = Thread(target=self._end_unless_released, name="pinfold-stream", daemon=True)
        try:
            watcher.start()
        except RuntimeError:  # Python 3.12 starts no thread after the main thread has returned
            self._pass_end_on()
        else:
            self._watcher = watcher

    def release_end(self) -> None:
        """End the stream in this thread, or raise the error of an earlier end."""
        self._released.set()
        if self._watcher is not None:
            self._watcher.join()
        if self._error is not None:
            raise self._error
        if self._owes_end:
            self._pass_end_on()

    def _pass_end_on(self) -> None:
        self._owes_end = False
        self._streamer.end()

    def _end_unless_released(self) -> None:
        # The reader's timeout has been running since the last token.
        deadline_s = self._last_put_s + _choose_delay_s(self._streamer.timeout)
        if self._released.wait(deadline_s - perf_counter()):
            return
        try:
            self._pass_end_on()
        except Exception as error:  # noqa: BLE001  the caller's thread raises it
            self._error = error


def _choose_delay_s(timeout_s: object) -> float:
    if not isinstance(timeout_s, Real):
        return END_DELAY_MAX_S
    return min(END_DELAY_MAX_S, TIMEOUT_SHARE * float(timeout_s))
