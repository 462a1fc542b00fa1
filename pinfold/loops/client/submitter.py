"""Starts calls, and cleans up after those whose results are no longer wanted."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from pinfold.core.answers import BatchAnswer, Created, Exists, Pinned, PrefixPinned, Referred
from pinfold.core.client.calls import AskNode, Do, Done, GotGroup, Op, PutDone
from pinfold.core.client.holds import list_granted_holds
from pinfold.core.commands import Unpin, Unref
from pinfold.core.ids import HoldId, Peer
from pinfold.core.requests import AbortWrite
from pinfold.loops.client.future import CallFuture, ConnectionEnded


class CallSubmitter(ABC):
    """Accepts calls from any thread. It has no state: everything follows from `submit_all`."""

    @abstractmethod
    def submit_all(
        self,
        ops: Sequence[tuple[Op, Callable[[Done], Any] | None]],
        timeout_ms: int = 0,
        *,
        closing: bool = False,
    ) -> list[CallFuture]:
        """Queue several calls together (see `submit`), so that they can share requests."""

    def submit(
        self,
        op: Op,
        timeout_ms: int = 0,
        *,
        closing: bool = False,
        finish: Callable[[Done], Any] | None = None,
    ) -> CallFuture:
        """Queue a call, and return a future that yields its `Done` or raises `CallFailed`.

        With `closing`, the call is accepted even while the connection closes. Raise ConnectionEnded
        if the connection no longer accepts calls.
        """
        return self.submit_all([(op, finish)], timeout_ms, closing=closing)[0]

    def abandon_call(self, future: CallFuture) -> None:
        """Cancel a call whose result is no longer wanted, or release its holds if it has ended."""
        if not future.cancel():
            done = future.take_unclaimed_result()
            if done is not None:
                self.release_holds(done)

    def release_holds(self, done: Done) -> None:
        """Release the holds in a call's result, and abort a write that it starts."""
        ops: list[Op] = [*make_ops_to_release_result_holds(done.value)]
        if isinstance(done.value, Created):
            ops.append(AskNode(done.value.address, AbortWrite(Peer(""), "", done.value.copy)))
        for op in ops:
            with suppress(ConnectionEnded):
                self.submit(op, closing=True)


def make_ops_to_release_result_holds(value: Any) -> list[Do]:
    """Return the operations that release the holds in a call's result."""
    if isinstance(value, GotGroup | PutDone):
        return [] if value.hold is None else [Do(Unpin(value.hold))]
    if isinstance(value, BatchAnswer):
        return [op for item in value.items for op in make_ops_to_release_result_holds(item)]
    if isinstance(value, Created | Exists | Pinned | PrefixPinned | Referred):
        held: list[HoldId] = list_granted_holds(value)
        return [Do(Unref(hold) if isinstance(value, Referred) else Unpin(hold)) for hold in held]
    return []
