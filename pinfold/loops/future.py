"""The future of a client call, which only the loop completes, and its errors."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from typing import Any

from pinfold.core.client.calls import Done, Failed
from pinfold.core.errors import RefusalError, WorldError, exit_code


class CallFailed(RefusalError):
    """A call was refused or timed out.

    `refusal.reason` identifies the cause. `definite` is true if the call certainly had no effect.
    `action` is the advice of the configured degradation mode: "", "recompute" or "refuse".
    """

    def __init__(self, failed: Failed) -> None:
        super().__init__(failed.refusal)
        self.definite = failed.definite
        self.action = failed.action
        self.exit_code = exit_code(failed.refusal, failed.definite)


class ConnectionEnded(WorldError):
    """The connection is closed, has failed, or was created before a fork."""

    exit_code = 4


class Answer(Future[Any]):
    """The future of a client call, whose result is the `Done` or the value of `finish(done)`.

    `finish` runs once, in the first thread that calls `result`.
    """

    def __init__(
        self, withdraw: Callable[[], None], finish: Callable[[Done], Any] | None = None
    ) -> None:
        super().__init__()
        self._withdraw = withdraw
        self._finish = finish
        self._guard = threading.Lock()  # guards the next three attributes
        self._is_settled = False
        self._is_unwanted = False
        self._made: tuple[Any, BaseException | None] | None = None

    def cancel(self) -> bool:
        """Request cancellation of the call. Return False if it has already ended.

        Otherwise the call ends soon. Wait for that before reusing its buffers.
        """
        with self._guard:
            if self._is_settled:
                return False
            self._is_unwanted = True
        self._withdraw()
        return True

    def settle(self) -> bool:
        """Mark the call as ended and no longer cancelable. Return whether its result is wanted."""
        with self._guard:
            self._is_settled = True
            return not self._is_unwanted

    def unwanted(self) -> None:
        """Complete the cancellation that `cancel` requested."""
        super().cancel()
        self.set_running_or_notify_cancel()

    def untaken(self) -> Done | None:
        """Take the call's result, so that no caller can get it any more.

        Return None if the call failed or was canceled, or if the result was already taken.
        """
        if self.cancelled() or self.exception() is not None:
            return None
        with self._guard:
            if self._made is not None:
                return None
            self._made = None, CancelledError()
            done: Done = super().result()
            return done

    def result(self, timeout: float | None = None) -> Any:
        done = super().result(timeout)
        if self._finish is None:
            return done
        with self._guard:
            if self._made is None:
                try:
                    self._made = self._finish(done), None
                except BaseException as error:  # noqa: BLE001  # re-raised below, on every call
                    self._made = None, error
        if self._made[1] is not None:
            raise self._made[1]
        return self._made[0]
