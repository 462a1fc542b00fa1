"""The future of `submit_get_into`, done only when the caller's buffer is filled and verified."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any

from pinfold.loops.future import Answer


class Filling(Answer):
    """A future that fills the caller's buffer in a worker thread.

    A busy device therefore blocks neither the caller nor the connection's thread.
    """

    def __init__(self, workers: Executor) -> None:
        self._asked: list[Answer] = []
        asked = self._asked  # capturing `self` would keep the caller's buffer alive in a cycle

        def withdraw() -> None:
            for answer in asked:
                # On a finished call, `cancel` would block until the copy ends.
                if not answer.done():
                    answer.cancel()

        super().__init__(withdraw)
        self._workers = workers

    def follow(self, answer: Answer) -> None:
        """Complete with the result of `answer`. Retrieving that result fills the buffer."""
        self._asked.append(answer)
        if self._is_unwanted:
            answer.cancel()
        answer.add_done_callback(lambda done: self.attempt(done.result))

    def attempt(self, read: Callable[[], Any]) -> None:
        """Run `read` in a worker thread, and complete with its result.

        A result of None means that `read` has called `chain_to` instead.
        """
        try:
            self._workers.submit(self._attempt, read)
        except RuntimeError:  # the connection or the interpreter is shutting down
            self._attempt(read)

    def _attempt(self, read: Callable[[], Any]) -> None:
        got, failure = None, None
        try:
            if not self._is_unwanted and (got := read()) is None:
                return
        except BaseException as error:  # noqa: BLE001 - the error is passed on through the future
            failure = error
        self._asked.clear()
        if not self.settle():
            self.unwanted()
        elif failure is not None:
            self.set_exception(failure)
        else:
            self.set_result(got)
