"""The jobs that LMCache submits, and whose results it fetches once."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from threading import Lock
from typing import Any, NamedTuple

from pinfold.engines.lmcache.tested import TESTED
from pinfold.engines.versions import explain_import_errors

with explain_import_errors("LMCache", "lmcache", TESTED):
    from lmcache.logging import init_logger
    from lmcache.v1.platform import create_event_notifier

log = init_logger("lmcache.pinfold")


class BackgroundJob(NamedTuple):
    future: Future[Any]
    failure_result: Any


class BackgroundJobs:
    """Jobs of one kind. Each runs in a thread and signals its completion through `event`."""

    def __init__(self, submit: Callable[..., Future[Any]], numbers: Iterator[int]) -> None:
        self.event = create_event_notifier()
        self._submit = submit
        self._job_ids = numbers
        self._lock = Lock()  # guards the attributes below
        self._jobs: dict[int, BackgroundJob] = {}
        """The jobs whose results LMCache has not fetched."""
        self._finished: set[int] = set()
        self._discarded: set[int] = set()
        """The jobs that count as failed, whatever they return."""
        self._is_suspended = False

    def start_job(self, failure_result: Any, work: Callable[..., Any], *args: Any) -> int:
        """Start a job and return its ID. `failure_result` is the result if `work` raises or is
        cancelled.
        """
        job_id = next(self._job_ids)
        with self._lock:
            if self._is_suspended:
                future = Future[Any]()
                future.cancel()
            else:
                future = self._submit(work, *args)
            self._jobs[job_id] = BackgroundJob(future, failure_result)
        future.add_done_callback(partial(self._on_job_done, job_id))
        return job_id

    def _on_job_done(self, job_id: int, future: Future[Any]) -> None:
        error = None if future.cancelled() else future.exception()
        if error is not None:
            log.error("pinfold: a job failed", exc_info=error)
        with self._lock:
            self._finished.add(job_id)
            if future.cancelled() or error is not None:
                self._discarded.add(job_id)
        self.event.notify()

    def list_finished(self) -> list[int]:
        with self._lock:
            return sorted(self._finished)

    def pop_result(self, job_id: int) -> Any:
        """Return a finished job's result once, and otherwise None."""
        with self._lock:
            if job_id not in self._finished:
                return None
            self._finished.remove(job_id)
            job = self._jobs.pop(job_id)
            if job_id in self._discarded:
                self._discarded.remove(job_id)
                return job.failure_result
            return job.future.result()

    def suspend(self) -> list[Future[Any]]:
        """Fail all jobs with unfetched results, and new ones until `resume`.

        Returns those that have started. They fail only when they end, because LMCache then reuses
        their memory.
        """
        with self._lock:
            self._is_suspended = True
            self._discarded.update(self._jobs)
            futures = [job.future for job in self._jobs.values()]
        return [future for future in futures if not future.cancel()]

    def resume(self) -> None:
        with self._lock:
            self._is_suspended = False
