"""The shelf as the real directory uses its driver: with several steps in one commit, and orders."""

from __future__ import annotations

from contextlib import suppress

from pinfold.core.driver import Driver
from pinfold.core.effects import Ready, Send
from pinfold.verify.course.toy_machine import (
    Ask,
    Record,
    Shelf,
    ShelfWorld,
    _FakePorts,
    _PowerFailure,
)


class _SendingShelf(Shelf):
    def step(self, event: Ask, now: int) -> Ready:
        ready = super().step(event, now)
        sends = tuple([Send(event.who, reply.message) for reply in ready.reply])
        return Ready(persist=ready.persist, send=sends)


class BatchedShelfWorld(ShelfWorld):
    """Each request shares its commit with a refused request before it, and one after it."""

    def handle(
        self, record: Record, request: Ask, power_fails: bool = False
    ) -> tuple[Record, tuple[str, ...]]:
        ports = _FakePorts(record, power_fails)
        driver = Driver(_SendingShelf(record), store=ports, wire=ports)
        refused = Ask(request.who, "nothing")
        with suppress(_PowerFailure):
            for each in (refused, request, refused):
                driver.handle(each, 0)
            driver.flush()
        return ports.record, ports.replies
