"""Stops application code that would hang a test on virtual time, or make it nondeterministic."""

from __future__ import annotations

import asyncio
import signal
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final, NoReturn

from pinfold.core.errors import PinfoldError

WATCHDOG_SIGNAL: Final = signal.SIGURG
"""A process ignores it by default, so a late one is harmless. pytest-timeout uses SIGALRM."""
WATCHDOG_CHECKS: Final = 20
"""The checks per limit. A stall of the whole process delays one of them, and is no failure."""
STACK_FRAMES: Final = 6
THREAD_ADVICE: Final = (
    "a thread would make the schedule depend on real time: use a task, `asyncio.to_thread` or "
    "`loop.run_in_executor`"
)


class VirtualTimeError(PinfoldError):
    """The application deadlocks, does not end, blocks, uses a thread or a socket, or varies."""


class Interrupted(BaseException):
    """Ends a blocking call. The application's `except Exception` cannot swallow it."""


@contextmanager
def interrupt_blocking_calls(
    count_steps: Callable[[], int], limit_s: float, fail: Callable[[Exception], None]
) -> Iterator[None]:
    """Call `fail` and interrupt this thread if the count stays the same for `limit_s`."""
    if threading.current_thread() is not threading.main_thread():
        yield  # only the main thread runs signal handlers
        return
    thread_id = threading.get_ident()
    has_ended = threading.Event()
    stuck_at = None

    def watch() -> None:
        nonlocal stuck_at
        steps = count_steps()
        checks = 0
        while not has_ended.wait(limit_s / WATCHDOG_CHECKS):
            checks = checks + 1 if steps == count_steps() else 0
            steps = count_steps()
            if checks >= WATCHDOG_CHECKS:
                checks = 0
                stuck_at = steps
                signal.pthread_kill(thread_id, WATCHDOG_SIGNAL)

    def interrupt(_: int, frame: FrameType | None) -> None:
        if stuck_at != count_steps() or _is_in_debugger(frame):
            return
        stack = "".join(traceback.format_stack(frame, STACK_FRAMES)).rstrip()
        fail(
            VirtualTimeError(
                f"the application has blocked the event loop for {limit_s:g} s of real time: "
                f"await instead, or raise `block_s`. It was at:\n{stack}"
            )
        )
        raise Interrupted

    watchdog = threading.Thread(target=watch, name="pinfold-watchdog", daemon=True)
    previous = signal.signal(WATCHDOG_SIGNAL, interrupt)
    watchdog.start()
    try:
        yield
    finally:
        has_ended.set()
        watchdog.join()
        signal.signal(WATCHDOG_SIGNAL, previous)


def _is_in_debugger(frame: FrameType | None) -> bool:
    return any(each.f_globals.get("__name__") == "bdb" for each, _ in traceback.walk_stack(frame))


@contextmanager
def refuse_new_threads(refuse: Callable[[str], NoReturn]) -> Iterator[None]:
    """Call `refuse` where this thread would start another."""
    owner = threading.get_ident()
    start = threading.Thread.start

    def start_unless_refused(thread: threading.Thread) -> None:
        if threading.get_ident() == owner:
            refuse(f"the application starts the thread {thread.name!r}, but {THREAD_ADVICE}")
        start(thread)

    with replace_attribute(threading.Thread, "start", start_unless_refused):
        yield


@contextmanager
def keep_order_in_as_completed() -> Iterator[None]:
    """Start the coroutines of `asyncio.as_completed` in order, and not by their addresses."""
    as_completed = asyncio.as_completed

    def start_in_order(fs: Iterable[Any], *, timeout: float | None = None) -> Any:
        return as_completed(list(map(asyncio.ensure_future, dict.fromkeys(fs))), timeout=timeout)

    with replace_attribute(asyncio, "as_completed", start_in_order):
        yield


@contextmanager
def replace_attribute(owner: object, name: str, value: object) -> Iterator[None]:
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)
