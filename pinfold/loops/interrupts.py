"""Waits that survive an exception from a signal handler, such as `KeyboardInterrupt`.

CPython raises it in the main thread, when a function starts, a loop repeats or a built-in call
returns. `Condition`, `Event` and `Future` are written in Python, so it can leave their locks held.
`Lock`, `RLock` and `SimpleQueue` are safe, and so is a series of statements without calls.
"""

from __future__ import annotations

import _thread
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any, TypeVar

T = TypeVar("T")
_BuiltInLock: Any = type(threading.RLock())


class _Monitor(_BuiltInLock):  # type: ignore[misc]
    """Replaces the `Condition` of a future, whose waiters block on queues of their own."""

    waiters: frozenset[SimpleQueue[Any]] = frozenset()

    def notify_all(self) -> None:
        for waiter in self.waiters:
            waiter.put(None)
        self.waiters = frozenset()

    def wait(self, _timeout: float | None) -> None:
        """Return at once, because `InterruptibleFuture.wait` has already waited."""


class InterruptibleFuture(Future[T]):
    """A future that can still be completed after a waiting thread was interrupted."""

    def __init__(self) -> None:
        super().__init__()
        self._monitor = self._condition = _Monitor()

    def notify_when_done(self, waiter: SimpleQueue[Any]) -> bool:
        """Put None into `waiter` on completion. Return False instead if the future is done."""
        with self._monitor:
            if is_pending := not self.done():
                self._monitor.waiters |= {waiter}
            return is_pending

    def wait(self, timeout_s: float | None = None) -> bool:
        """Return whether the future is done within the timeout."""
        if not self.notify_when_done(waiter := SimpleQueue[None]()):
            return True
        with suppress(Empty):
            waiter.get(timeout=timeout_s and max(0, timeout_s))
        with self._monitor:
            self._monitor.waiters -= {waiter}
        return self.done()

    def result(self, timeout: float | None = None) -> T:
        if not self.done():
            self.wait(timeout)
        return super().result(0)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self.wait(timeout)
        return super().exception(0)


def wait_for_all(futures: Iterable[InterruptibleFuture[Any]], timeout_s: float) -> None:
    deadline_s = monotonic() + timeout_s
    for future in futures:
        future.wait(deadline_s - monotonic())


def can_be_interrupted() -> bool:
    return threading.get_ident() == threading.main_thread().ident


def run_to_completion(work: Callable[[], T], undo: Callable[[T], object] = bool) -> T:
    """Return `work()`, computed in a thread that gets no interrupts.

    An interrupt is raised after the work has ended and `undo` has received its result. A second
    one is raised at once, and the work continues in the background.
    """
    if not can_be_interrupted():
        return work()
    results = list[T]()
    errors = list[BaseException]()
    ended = InterruptibleFuture[None]()

    def run() -> None:
        try:
            results.append(work())
        except BaseException as error:  # noqa: BLE001  # raised in the calling thread
            errors.append(error)
        ended.set_result(None)

    def start() -> None:
        try:
            thread.start()  # which waits for an `Event`
        except RuntimeError:
            run()

    thread = threading.Thread(None, copy_context().run, "pinfold-call", (run,), daemon=True)
    try:
        try:
            _thread.start_new_thread(start, ())
        except RuntimeError as error:
            if "thread" not in str(error):  # it comes from a signal handler
                raise
            run()
        ended.wait()
        if thread.ident:
            thread.join()
    except BaseException:
        ended.wait()
        for result in results:
            undo(result)
        raise
    if errors:
        raise errors.pop()
    return results[0]
