"""The future of `submit_get_into`, done only when the caller's buffer is filled and verified."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from threading import Lock, Thread
from typing import Any

from pinfold.loops.client.future import CallFuture
from pinfold.loops.interrupts import run_to_completion


class CopyWorkers:
    """Two threads, started on first use. Unlike an executor's, `submit` may be interrupted."""

    def __init__(self) -> None:
        self._tasks = SimpleQueue[Callable[[], None] | None]()
        self._lock = Lock()
        self._has_threads = False
        self._stop = weakref.finalize(self, self._tasks.put, None)

    def submit(self, task: Callable[[], None]) -> None:
        """Run `task` in a worker, or in this thread if there is none."""
        if not self._has_threads:
            run_to_completion(self._start_threads)
        with self._lock:
            if self._has_threads and self._stop.alive:
                self._tasks.put(task)
                return
        task()

    def stop(self) -> None:
        with self._lock:
            self._stop()

    def _start_threads(self) -> None:
        with self._lock, suppress(RuntimeError):  # no thread is available
            for _ in range(0 if self._has_threads else 2):
                Thread(None, _run_tasks, "pinfold-fill", (self._tasks,), daemon=True).start()
                self._has_threads = True


def _run_tasks(tasks: SimpleQueue[Callable[[], None] | None]) -> None:
    while task := tasks.get():
        task()
        del task  # it refers to the caller's buffer
    tasks.put(None)


class BufferFuture(CallFuture):
    """A future that fills the caller's buffer in a background thread.

    A copy that waits for a busy GPU therefore blocks neither the caller nor the connection's I/O
    thread.
    """

    def __init__(self, workers: CopyWorkers) -> None:
        self._pending: list[CallFuture] = []
        # The callback below captures this list and not `self`, to avoid a reference cycle that
        # would keep the caller's buffer alive.
        pending = self._pending

        def cancel_pending_calls() -> None:
            for answer in pending:
                # Skip a finished call, because its `cancel` would block until the data has been
                # copied to the caller's buffer.
                if not answer.done():
                    answer.cancel()

        super().__init__(cancel_pending_calls)
        self._workers = workers

    def complete_from_remote_read(self, answer: CallFuture) -> None:
        """Complete this future with the result of the remote read `answer`.

        `answer.result` copies the data to the caller's buffer, so it runs in a background thread.
        """
        self._pending.append(answer)
        if self._cancel_requested:
            answer.cancel()
        answer.add_done_callback(lambda done: self.submit_read(done.result))

    def submit_read(self, read: Callable[[], Any]) -> None:
        """Run `read` in a background thread, and complete this future with its result.

        If `read` returns None, it has started a remote read with `complete_from_remote_read`, which
        completes this future later.
        """
        self._workers.submit(partial(self._run_read, read))

    def _run_read(self, read: Callable[[], Any]) -> None:
        got = None
        failure = None
        try:
            if not self._cancel_requested and (got := read()) is None:
                return
        except BaseException as error:  # noqa: BLE001 - the error is passed on through the future
            failure = error
        self._pending.clear()
        if not self.mark_ended():
            self.confirm_cancel()
        elif failure is not None:
            self.set_exception(failure)
        else:
            self.set_result(got)
