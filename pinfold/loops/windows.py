"""Long batches of calls enter the client state machine a window at a time, in order.

Started all at once, they would time out behind each other and reserve space long before their bytes
could follow.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from attrs import define

from pinfold.core.client.calls import Call, CallId, Op, PutGroup

WINDOW_CALLS: Final = 512
WINDOW_BYTES: Final = 256 << 20


def _weight(op: Op) -> int:
    return max(WINDOW_BYTES // WINDOW_CALLS, op.spec.size_bytes if isinstance(op, PutGroup) else 0)


def is_long(ops: Sequence[Op]) -> bool:
    return len(ops) > 1 and sum(map(_weight, ops)) > WINDOW_BYTES


@define(eq=False)
class LongBatch:
    """Its calls share one deadline.

    `running` is the weight of those that have started and not ended.
    """

    waiting: OrderedDict[CallId, Op]
    deadline: int
    running: int = 0

    @property
    def is_due(self) -> bool:
        """Refilling half a window at once lets the calls share their messages and commits."""
        return self.running <= WINDOW_BYTES // 2


class Windows:
    """The long batches of one connection."""

    def __init__(self) -> None:
        self.batches: list[LongBatch] = []
        self._running: dict[CallId, tuple[LongBatch, int]] = {}

    @property
    def is_due(self) -> bool:
        return any(batch.is_due for batch in self.batches)

    def take(self, now: int) -> tuple[list[Call], list[CallId]]:
        """The calls to start now, and those whose deadline has passed before they could start."""
        started: list[Call] = []
        expired: list[CallId] = []
        for batch in [batch for batch in self.batches if batch.is_due]:
            if now >= batch.deadline:
                expired += batch.waiting
                batch.waiting.clear()
            while batch.waiting and batch.running < WINDOW_BYTES:
                call, op = batch.waiting.popitem(last=False)
                self._running[call] = batch, _weight(op)
                batch.running += _weight(op)
                started.append(Call(call, op, batch.deadline - now))
            if not batch.waiting:
                self.batches.remove(batch)
        return started, expired

    def ended(self, call: CallId) -> None:
        if call in self._running:
            batch, weight = self._running.pop(call)
            batch.running -= weight

    def cancel(self, call: CallId) -> bool:
        """Whether the call was still waiting."""
        return any(batch.waiting.pop(call, None) is not None for batch in self.batches)
