"""Calls into an application's storage code, with a timeout that needs no help from that code.

Python cannot interrupt a call. So each one runs in a helper thread, which its caller may abandon.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, wait
from queue import SimpleQueue
from threading import Lock, Thread
from typing import Any, Final, NamedTuple, TypeVar

from pinfold.system.clock import monotonic

R = TypeVar("R")
TIMEOUT_S: Final = 10.0
ABANDONED_MAX: Final = 64
"""The most threads that are left to calls that hang."""


class _Call(NamedTuple):
    function: Callable[[], Any]
    outcome: Future[Any]


class TimedCalls:
    """Daemon threads for the calls to one store, so that the process can exit while they hang."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._idle: list[SimpleQueue[_Call | None]] = []
        """The inbox of each thread that waits for a call. None ends the thread."""
        self._abandoned: dict[Future[Any], str] = {}
        """The key that each abandoned call may still change, or ""."""
        self._retry_at_s = 0.0
        self._is_closed = False

    def run(
        self, function: Callable[[], R], *, changes: str = "", progress: Callable[[], int] = int
    ) -> R:
        """Return `function()`. Raise TimeoutError if `progress()` stalls for `TIMEOUT_S` first.

        `changes` is the key that the function puts or deletes.
        """
        call = _Call(function, Future())
        self._take_thread(changes).put(call)
        reached = progress()
        while not wait([call.outcome], TIMEOUT_S).done:
            if progress() == reached:
                with self._lock:
                    self._abandoned[call.outcome] = changes
                    self._retry_at_s = monotonic() + TIMEOUT_S
                raise TimeoutError(f"no response within {TIMEOUT_S:g} s")
            reached = progress()
        try:
            result: R = call.outcome.result()
        finally:
            del call  # an error's traceback has this frame, and the call has the error
        return result

    def close(self) -> None:
        """End each thread once it is idle."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.pop().put(None)

    def _take_thread(self, changes: str) -> SimpleQueue[_Call | None]:
        with self._lock:
            if self._must_fail_at_once(changes):
                raise TimeoutError("an earlier call has not returned")
            if self._idle:
                return self._idle.pop()
        inbox = SimpleQueue[_Call | None]()
        Thread(target=self._serve, args=(inbox,), name="pinfold-blobs", daemon=True).start()
        return inbox

    def _must_fail_at_once(self, changes: str) -> bool:
        hung = self._abandoned = {
            outcome: key for outcome, key in self._abandoned.items() if not outcome.done()
        }
        # A put that ended after the deletion of its key would bring purged data back.
        if changes and changes in hung.values():
            return True
        # Otherwise a scan would wait for the timeout of each of its calls.
        is_pausing = bool(hung) and monotonic() < self._retry_at_s
        return is_pausing or len(hung) >= ABANDONED_MAX

    def _serve(self, inbox: SimpleQueue[_Call | None]) -> None:
        while call := inbox.get():
            try:
                result = call.function()
            except BaseException as error:  # noqa: BLE001  # `run` raises it again
                self._become_idle(inbox)
                call.outcome.set_exception(error)
            else:
                self._become_idle(inbox)
                call.outcome.set_result(result)
            call = result = None  # an idle thread must not keep a value in memory

    def _become_idle(self, inbox: SimpleQueue[_Call | None]) -> None:
        with self._lock:
            if self._is_closed:
                inbox.put(None)
            else:
                self._idle.append(inbox)
