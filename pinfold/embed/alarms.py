"""Waits in asyncio that a client endpoint ends when it steps, so that they follow its clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future


class Alarms:
    """The pending waits of one endpoint. `wake` asks the application for a step."""

    def __init__(self, wake: Callable[[], object]) -> None:
        self._wake = wake
        # Two threads share this without a lock, so each access is a single operation.
        self._due_ms: dict[Future[None], int] = {}
        self._is_closed = False

    @property
    def next_ms(self) -> int | None:
        """When the next wait ends, or None if there is none."""
        return min(self._due_ms.copy().values(), default=None)

    async def wait(self, until_ms: int, event: Future[None] | None = None) -> None:
        """Wait until the clock reaches `until_ms`, `event` is done or the endpoint stops."""
        alarm = Future[None]()
        alarm.set_running_or_notify_cancel()  # so that a cancellation cannot race with `_ring`
        self._due_ms[alarm] = until_ms
        try:
            if event is not None:
                event.add_done_callback(lambda _: self._ring(alarm))
            if not self._is_closed:
                self._wake()
                await asyncio.wrap_future(alarm)
        finally:
            self._due_ms.pop(alarm, None)

    def ring_due(self, now_ms: int) -> None:
        for alarm, due_ms in self._due_ms.copy().items():
            if due_ms <= now_ms:
                self._ring(alarm)

    def close(self) -> None:
        """End all waits, including later ones."""
        self._is_closed = True
        for alarm in self._due_ms.copy():
            self._ring(alarm)

    def _ring(self, alarm: Future[None]) -> None:
        if self._due_ms.pop(alarm, None) is not None:
            alarm.set_result(None)
