"""Runs the functions of `run_in_executor` in the event loop's thread, as if threads ran them.

A job waits for a free worker of its executor, and can be cancelled until then. Once started, it
takes a drawn time. Its function runs as a whole at some point of that time, whatever has happened
to its future.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from attrs import define, field

from pinfold.testing.virtual.clocks import VirtualClock
from pinfold.testing.virtual.draws import Draws
from pinfold.testing.virtual.guards import replace_attribute

JOB_MS: Final = (0, 0, 1, 1, 2, 3, 5, 10, 20)
"""The usual durations of a job."""
OUTLASTING_SHARE: Final = 0.25
"""The share of jobs that end just after a pending timer instead, because races lie there."""
OUTLASTED_MS_MAX: Final = 250
"""A timer that is further away is taken for the test's own limit, which a job must meet."""
DEFAULT_WORKERS: Final = 32
"""The threads of asyncio's default executor on a large host."""


@define(eq=False)
class _Job:
    executor: Any
    function: Callable[[], Any]
    future: asyncio.Future[Any]
    settle: Callable[[], object] | None = None
    """Gives the function's outcome to the future. None until the function has returned."""
    slept_ms: int = 0


@define
class _Workers:
    """The jobs of one executor."""

    count: int
    waiting: deque[_Job] = field(factory=deque)
    busy: int = 0


class Jobs:
    """The jobs of `loop`. `list_timers_ms` returns the times of its pending timers."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: VirtualClock,
        draws: Draws,
        list_timers_ms: Callable[[], list[int]],
    ) -> None:
        self._loop = loop
        self._clock = clock
        self._draws = draws
        self._list_timers_ms = list_timers_ms
        self._workers: dict[Any, _Workers] = {}
        """By executor, for those that have jobs."""
        self._unrun: dict[_Job, None] = {}
        """The jobs whose function is still to be called, in the order of their submission."""
        self._started: set[_Job] = set()
        self._longest_sleep_ms = 0

    @property
    def is_busy(self) -> bool:
        return bool(self._workers)

    def submit(self, executor: Any, function: Callable[[], Any]) -> asyncio.Future[Any]:
        job = _Job(executor, function, self._loop.create_future())
        count = getattr(executor, "_max_workers", DEFAULT_WORKERS)
        self._workers.setdefault(executor, _Workers(count)).waiting.append(job)
        self._unrun[job] = None
        self._loop.call_soon(self._start_waiting_jobs, executor)
        submitter = asyncio.current_task(self._loop)
        cancel = job.future.cancel

        def start_and_cancel(msg: Any = None) -> bool:
            # A free thread may start before that callback, and so before another task cancels.
            if asyncio.current_task(self._loop) is not submitter and self._draws.choose((0, 1)):
                self._start_waiting_jobs(executor)
            return cancel(msg)

        job.future.cancel = start_and_cancel  # type: ignore[method-assign]
        return job.future

    def _start_waiting_jobs(self, executor: Any) -> None:
        workers = self._workers.get(executor)
        if workers is None:
            return
        while workers.waiting and workers.busy < workers.count:
            job = workers.waiting.popleft()
            if job.future.cancelled():
                self._unrun.pop(job, None)
                continue
            workers.busy += 1
            self._started.add(job)
            duration_ms = self._draw_duration_ms()
            # An early function reads stale data, and a late one writes to what was given away.
            before_ms = self._draws.choose((0, duration_ms // 2, duration_ms, duration_ms))
            self._loop.call_later(before_ms / 1_000, self._continue, job, duration_ms - before_ms)
        if not workers.busy:
            del self._workers[executor]

    def _draw_duration_ms(self) -> int:
        if self._draws.draw_fraction() < OUTLASTING_SHARE:
            now_ms = self._clock.now_ms
            latest_ms = now_ms + OUTLASTED_MS_MAX + self._longest_sleep_ms
            if timers_ms := [at for at in self._list_timers_ms() if now_ms <= at <= latest_ms]:
                return self._draws.choose(timers_ms) - now_ms + self._draws.choose(JOB_MS)
        return self._draws.choose(JOB_MS)

    def _continue(self, job: _Job, left_ms: int) -> None:
        if job in self._unrun:
            self._call_function(job)
        self._loop.call_later((left_ms + job.slept_ms) / 1_000, self._end, job)

    def _call_function(self, job: _Job) -> None:
        del self._unrun[job]
        started_ms = self._clock.now_ms
        try:
            job.settle = partial(job.future.set_result, job.function())
        except Exception as error:  # noqa: BLE001  # raised where the future is awaited
            job.settle = partial(job.future.set_exception, error)
        finally:
            job.slept_ms = self._clock.take_blocked_ms(started_ms)
        self._longest_sleep_ms = max(self._longest_sleep_ms, job.slept_ms)

    def _end(self, job: _Job) -> None:
        self._started.remove(job)
        self._workers[job.executor].busy -= 1
        self._start_waiting_jobs(job.executor)
        if job.settle is not None and not job.future.cancelled():
            job.settle()

    def _hurry_jobs(self, is_awaited: Callable[[_Job], bool]) -> None:
        """Call these functions now, because the thread that would call them later is blocked."""
        for job in list(self._unrun):
            may_run = job in self._started or not job.future.cancelled()
            if job in self._unrun and may_run and is_awaited(job):
                self._call_function(job)

    @contextmanager
    def serve_blocking_waits(self) -> Iterator[None]:
        """Let this thread wait for jobs, by an executor's `shutdown` or a `threading` object."""
        owner = threading.get_ident()
        shutdown = ThreadPoolExecutor.shutdown
        wait_for_condition = threading.Condition.wait

        def shut_down(executor: Any, wait: bool = True, *, cancel_futures: bool = False) -> None:
            if threading.get_ident() == owner and executor in self._workers:
                for job in self._workers[executor].waiting if cancel_futures else ():
                    job.future.cancel()
                self._hurry_jobs(lambda job: wait and job.executor is executor)
            shutdown(executor, wait, cancel_futures=cancel_futures)

        def wait_for_jobs(condition: Any, timeout: float | None = None) -> bool:
            if threading.get_ident() == owner and self._unrun and self._hurry_until(condition):
                return True
            return wait_for_condition(condition, timeout)

        with (
            replace_attribute(ThreadPoolExecutor, "shutdown", shut_down),
            replace_attribute(threading.Condition, "wait", wait_for_jobs),
        ):
            yield

    def _hurry_until(self, condition: Any) -> bool:
        """Return whether a job notifies a condition. Events, queues and futures wait on one."""
        waiter = threading.Lock()
        waiter.acquire()
        condition._waiters.append(waiter)
        held = condition._release_save()
        try:
            self._hurry_jobs(lambda _: waiter.locked())
        finally:
            condition._acquire_restore(held)
            if waiter.locked():
                condition._waiters.remove(waiter)
        return not waiter.locked()
