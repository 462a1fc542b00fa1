"""Lets a thread that waits for its calls move their bytes meanwhile."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from queue import Empty, SimpleQueue
from typing import Any, Final

from pinfold.loops.interrupts import InterruptibleFuture


class Caller:
    """The origin of calls that were submitted together.

    While `is_waiting`, its thread runs the job that the loop puts into `jobs`.
    """

    def __init__(self, *, is_waiting: bool = False) -> None:
        self.is_waiting = is_waiting
        self.calls: Sequence[InterruptibleFuture[Any]] = ()
        """The calls that its thread blocks on, known even if their submission is interrupted."""
        self.jobs: SimpleQueue[Any] = SimpleQueue()

    def work_until_done(self, calls: Sequence[InterruptibleFuture[Any]], timeout_s: float) -> None:
        """Run jobs until the calls are done, or nothing has happened for `timeout_s`."""
        jobs = self.jobs
        with suppress(Empty):
            for call in reversed(calls):  # calls tend to end in order, so this waits once
                # Register before waiting: a call that ends in between leaves None in the queue.
                if call.notify_when_done(jobs):
                    for job in iter(lambda: jobs.get(timeout=timeout_s), None):
                        job.run()


WAITING_CALLER: Final[ContextVar[Caller | None]] = ContextVar("caller", default=None)
"""Set by a thread while it submits the calls that it will wait for."""
