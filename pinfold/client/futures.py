"""The future of `submit_get_into`, which is done only when the caller's buffer is verified and
filled.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any

from pinfold.loops.future import Answer


class Filling(Answer):
    """Copies in a worker thread: a busy device must stall neither the caller nor the connection's
    thread.
    """

    def __init__(self, workers: Executor) -> None:
        self._asked: list[Answer] = []
        asked = self._asked  # no reference cycle, which would keep the caller's buffer

        def withdraw() -> None:
            for answer in asked:
                if not answer.done():  # else this would block until the copy ends
                    answer.cancel()

        super().__init__(withdraw)
        self._workers = workers

    def follow(self, answer: Answer) -> None:
        """End with the result of `answer`. Taking that result fills the buffer."""
        self._asked.append(answer)
        if self._is_unwanted:
            answer.cancel()
        answer.add_done_callback(lambda done: self.attempt(done.result))

    def attempt(self, read: Callable[[], Any]) -> None:
        """End with the result of `read`. If that is None, `read` has called `follow`."""
        try:
            self._workers.submit(self._attempt, read)
        except RuntimeError:  # the connection or the interpreter is shutting down
            self._attempt(read)

    def _attempt(self, read: Callable[[], Any]) -> None:
        got, failure = None, None
        try:
            if not self._is_unwanted and (got := read()) is None:
                return
        except BaseException as error:  # noqa: BLE001 - the future raises it
            failure = error
        self._asked.clear()
        if not self.settle():
            self.unwanted()
        elif failure is not None:
            self.set_exception(failure)
        else:
            self.set_result(got)
