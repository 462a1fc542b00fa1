"""Holds a transfer back until the device has finished with its blocks.

A transfer that waited inside a pipeline would keep a thread and rows from those that are ready.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from pinfold.backends.tensors import wait_for_cuda_event
from pinfold.engines.transfer.jobs import WorkerJob


class DeviceGate:
    """Waits for the jobs' events in one thread, because they pass in their order of arrival.

    The thread sleeps instead of polling, which would take the GIL from the engine.
    """

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "pinfold-gate")
        self._waiting: dict[WorkerJob, Callable[[], object]] = {}

    def admit(self, job: WorkerJob, proceed: Callable[[], object]) -> None:
        """Call `proceed`, which must not block, once the job's event has passed.

        Call this method in the engine's thread.
        """
        self._waiting[job] = proceed  # first, so that `close` finds it if the query raises
        if job.after is None or job.after.query():
            self._release(job)
        else:
            self._thread.submit(self._await_event, job)

    def _await_event(self, job: WorkerJob) -> None:
        try:
            wait_for_cuda_event(job.after)
        finally:
            # Each copy still follows the event on its stream, and so reports a device's error.
            self._release(job)

    def _release(self, job: WorkerJob) -> None:
        if proceed := self._waiting.pop(job, None):  # `close` and the thread may both get here
            proceed()

    def close(self) -> None:
        """Let the waiting jobs proceed at once. The caller must first drop them."""
        self._thread.shutdown(wait=False, cancel_futures=True)
        for job in list(self._waiting):
            self._release(job)
