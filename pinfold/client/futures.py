"""The future of `submit_get_into`, done only when the caller's buffer is filled and verified."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any

from pinfold.loops.future import CallFuture


class BufferFuture(CallFuture):
    """A future that fills the caller's buffer in a worker thread.

    A busy device therefore blocks neither the caller nor the connection's thread.
    """

    def __init__(self, workers: Executor) -> None:
        self._pending: list[CallFuture] = []
        pending = self._pending  # capturing `self` would keep the caller's buffer alive in a cycle

        def cancel_pending() -> None:
            for answer in pending:
                # On a finished call, `cancel` would block until the copy ends.
                if not answer.done():
                    answer.cancel()

        super().__init__(cancel_pending)
        self._workers = workers

    def chain_to(self, answer: CallFuture) -> None:
        """Complete with the result of `answer`. Retrieving that result fills the buffer."""
        self._pending.append(answer)
        if self._cancel_requested:
            answer.cancel()
        answer.add_done_callback(lambda done: self.submit_read(done.result))

    def submit_read(self, read: Callable[[], Any]) -> None:
        """Run `read` in a worker thread, and complete with its result.

        A result of None means that `read` has called `chain_to` instead.
        """
        try:
            self._workers.submit(self._run_read, read)
        except RuntimeError:  # the connection or the interpreter is shutting down
            self._run_read(read)

    def _run_read(self, read: Callable[[], Any]) -> None:
        got, failure = None, None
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
