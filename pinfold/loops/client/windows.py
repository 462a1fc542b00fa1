"""Starts the calls of a long batch gradually, with a limited number (a window) in flight.

If the calls all started at once, they would time out while queued behind each other, and would
reserve space long before their bytes could be sent.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from attrs import define

from pinfold.core.client.calls import Call, CallId, GetChunks, Op, PutGroup

WINDOW_CALLS: Final = 512
WINDOW_BYTES: Final = 256 << 20


def _count_in_flight_bytes_of_call(op: Op) -> int:
    """Return how many bytes a call counts toward its batch's in-flight limit, `WINDOW_BYTES`.

    A minimum per call ensures that at most `WINDOW_CALLS` calls are in flight.
    """
    if isinstance(op, GetChunks):
        return WINDOW_BYTES // WINDOW_CALLS * len(op.groups)
    return max(WINDOW_BYTES // WINDOW_CALLS, op.spec.size_bytes if isinstance(op, PutGroup) else 0)


def does_batch_exceed_in_flight_limit(ops: Sequence[Op]) -> bool:
    return len(ops) > 1 and sum(map(_count_in_flight_bytes_of_call, ops)) > WINDOW_BYTES


@define(eq=False)
class LongBatch:
    """A batch with too many calls or bytes to start at once. Its calls share one deadline.

    `running_weight` is the number of bytes that the calls in flight count toward `WINDOW_BYTES`.
    """

    waiting: OrderedDict[CallId, Op]
    deadline: int
    running_weight: int = 0

    @property
    def can_start_more_calls(self) -> bool:
        """Whether the calls in flight have fallen to half of the limit, so that more should start.

        Starting many calls together lets them share messages and commits.
        """
        return self.running_weight <= WINDOW_BYTES // 2


class BatchWindows:
    """The long batches of one connection, and the calls of each that are in flight."""

    def __init__(self) -> None:
        self.batches: list[LongBatch] = []
        self._running: dict[CallId, tuple[LongBatch, int]] = {}

    @property
    def can_start_more_calls(self) -> bool:
        return any(batch.can_start_more_calls for batch in self.batches)

    def take_ready_calls(self, now: int) -> tuple[list[Call], list[CallId]]:
        """Return the calls to start now, and the calls that expired before they could start."""
        started: list[Call] = []
        expired: list[CallId] = []
        for batch in [batch for batch in self.batches if batch.can_start_more_calls]:
            if now >= batch.deadline:
                expired += batch.waiting
                batch.waiting.clear()
            in_run = 0  # only puts that start together form a run, so one may exceed the limit
            while batch.waiting and batch.running_weight < (3 if in_run else 1) * WINDOW_BYTES:
                call, op = batch.waiting.popitem(last=False)
                in_run = (in_run + 1) % getattr(op, "run", 1)
                self._running[call] = batch, _count_in_flight_bytes_of_call(op)
                batch.running_weight += _count_in_flight_bytes_of_call(op)
                started.append(Call(call, op, batch.deadline - now))
            if not batch.waiting:
                self.batches.remove(batch)
        return started, expired

    def on_call_ended(self, call: CallId) -> None:
        if call in self._running:
            batch, weight = self._running.pop(call)
            batch.running_weight -= weight

    def cancel_waiting_call(self, call: CallId) -> bool:
        """Remove a call that has not started yet, and return whether there was one."""
        return any(batch.waiting.pop(call, None) is not None for batch in self.batches)
