"""The future of a client call, which only the loop completes, and its errors."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import CancelledError
from typing import Any, Final

from pinfold.core.client.calls import Done, Failed
from pinfold.core.errors import RefusalError, WorldError, exit_code
from pinfold.loops.interrupts import InterruptibleFuture

WAIT_DESCRIPTIONS: Final = {
    "start": "earlier transfers to the node to finish",
    "seek": "the directory to locate the group",
    "pin": "the directory to pin the group",
    "bring": "the group to be loaded from its shared store",
    "load": "a node to load the group from its shared store",
    "read": "the node to send the data",
    "create": "the directory to reserve space for the group",
    "write": "the node to acknowledge the data",
    "end": "the node to verify the written data",
    "join": "another write of the same group to finish",
    "reserve": "another write of the same group to end",
    "await": "the directory to report that the group is ready to read",
    "await copies": "earlier puts to finish creating their replicas",
    "replicate": "the group's replicas to be created",
    "relocate": "a copy of the group on a node that this client can reach",
    "pause": "a retry after a failed attempt",
    "do": "the directory to confirm the command",
    "ask": "a response to the query",
    "close": "the directory to close the session",
}
"""For each stage of a client call, what the call is waiting for. Used in timeout messages."""
TIMEOUT_MS_MAX: Final = 9 * 10**12
"""About 285 years. A thread cannot wait much longer."""


def check_timeout(timeout_ms: object, name: str = "timeout_ms") -> None:
    if not isinstance(timeout_ms, int):
        raise TypeError(f"{name} must be an integer number of milliseconds, got {timeout_ms!r}")
    if abs(timeout_ms) > TIMEOUT_MS_MAX:
        raise ValueError(f"{name} must be between 0 and {TIMEOUT_MS_MAX} milliseconds")


def make_timeout_message_readable(detail: str) -> str:
    """Rewrite "in step X" in a timeout message as "while waiting for", with a description of X."""
    head, found, tail = detail.partition(" in step ")
    step, separator, rest = tail.partition(";")
    if not found or step not in WAIT_DESCRIPTIONS:
        return detail
    return f"{head} while waiting for {WAIT_DESCRIPTIONS[step]}{separator}{rest}"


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

    def as_result(self) -> Failed:
        """Return the failure in the form in which the client state machine reports it."""
        return Failed(self.refusal, self.definite, self.action)


class ConnectionEnded(WorldError):
    """The connection is closed, has failed, or was created before a fork."""

    exit_code = 4


class CallFuture(InterruptibleFuture[Any]):
    """The future of a client call, whose result is the `Done` or the value of `finish(done)`.

    `finish` runs once, in the first thread that calls `result`.
    """

    def __init__(
        self, request_cancel: Callable[[], None], finish: Callable[[Done], Any] | None = None
    ) -> None:
        super().__init__()
        self._request_cancel = request_cancel
        self._finish = finish
        self._lock = threading.Lock()  # guards the next three attributes
        self._has_ended = False
        self._cancel_requested = False
        self._outcome: tuple[Any, BaseException | None] | None = None

    def cancel(self) -> bool:
        """Request cancellation of the call. Return False if it has already ended.

        Otherwise the call ends soon. Wait for that before reusing its buffers.
        """
        with self._lock:
            if self._has_ended:
                return False
            self._cancel_requested = True
        self._request_cancel()
        return True

    @property
    def is_cancel_requested(self) -> bool:
        return self._cancel_requested

    def mark_ended(self) -> bool:
        """Mark the call as ended and no longer cancelable. Return whether its result is wanted."""
        with self._lock:
            self._has_ended = True
            return not self._cancel_requested

    def take_unclaimed_result(self) -> Done | None:
        """Take the call's result, so that no caller can get it any more.

        Return None if the call failed or was canceled, or if the result was already taken.
        """
        self.wait()  # the loop may have ended the call, but not yet confirmed its cancellation
        if self.cancelled() or self.exception() is not None:
            return None
        with self._lock:
            if self._outcome is not None:
                return None
            self._outcome = None, CancelledError()
            done: Done = super().result()
            return done

    def result(self, timeout: float | None = None) -> Any:
        done = super().result(timeout)
        if self._finish is None:
            return done
        with self._lock:
            if self._outcome is None:
                try:
                    self._outcome = self._finish(done), None
                except Exception as error:  # noqa: BLE001  # re-raised below, on every call
                    self._outcome = None, error
        if self._outcome[1] is not None:
            raise self._outcome[1]
        return self._outcome[0]
