"""Steps endpoints on one virtual clock, and carries their messages over an `InprocWire`."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from attrs import define, field

from pinfold.embed.endpoint import Controls, Endpoint, EndpointStopped, take_controls
from pinfold.testing.virtual.clocks import VirtualClock
from pinfold.testing.virtual.draws import Draws
from pinfold.testing.virtual.repeats import SCHEDULE
from pinfold.transport.inproc import Delivery, Faults, InprocWire
from pinfold.transport.virtual_time import VirtualTime

TRANSIT_MS: Final = 1
"""What every message takes besides its delay, so that a loop of calls cannot stop the clock."""
_CONTENTS: Final = ("body", "answer", "items", "facts")
"""The fields in which a message wraps others."""


@define
class _Running:
    endpoint: Endpoint
    controls: Controls
    due_ms: int
    """When the endpoint takes its next step."""
    busy_until_ms: int = 0
    """The end of its last step, which is later than the start if it has waited for a commit."""
    unsent: list[tuple[str, bytes]] = field(factory=list)
    """The messages that leave at that end. A crash loses them."""


class EndpointNetwork(VirtualTime):
    """The running endpoints. `on_stop` receives one that stops by itself, and any failure."""

    def __init__(
        self, seed: int, faults: Faults, on_stop: Callable[[str, EndpointStopped | None], None]
    ) -> None:
        self.wire = InprocWire(seed=seed, faults=faults)
        self.trace: list[str] = []
        self.schedule = SCHEDULE.get()
        """The trace with the steps of tasks, or None unless `check_repeatable` needs it."""
        self.clock = VirtualClock(self)
        self._draws = Draws(seed, "messages")
        self._on_stop = on_stop
        self._running: dict[str, _Running] = {}

    @property
    def is_awaited(self) -> bool:
        """Whether a caller waits for a later step of an endpoint."""
        return any(each.controls.is_awaited() for each in self._running.values())

    def is_running(self, name: str) -> bool:
        return name in self._running

    def note(self, event: str) -> str:
        """Add a line to the trace, and return it."""
        line = f"{self.clock.now_ms} ms  {event}"
        self.trace.append(line)
        if self.schedule is not None:
            self.schedule.append(line)
        return line

    def attach(self, endpoint: Endpoint) -> None:
        running = _Running(endpoint, take_controls(endpoint), self.now)

        def wake() -> None:
            running.due_ms = max(self.now, running.busy_until_ms)

        running.controls.mailbox.wake = wake
        self.wire.port(endpoint.address)
        self._running[endpoint.address] = running

    def detach(self, name: str) -> None:
        """Stop an endpoint as a crash does. The messages on their way to it are lost."""
        self.wire.remove(name)
        self._running.pop(name).controls.stop()

    def _iter_scheduled_times(self) -> Iterator[int]:
        if (arrival_ms := self.wire.next_arrival_ms) is not None:
            yield arrival_ms
        for running in self._running.values():
            yield running.due_ms

    def _run_due_events(self) -> bool:
        links: dict[tuple[str, str], list[Delivery]] = {}
        while delivery := self.wire.deliver_next(self.now):
            links.setdefault((delivery.source, delivery.target), []).append(delivery)
        # Only the messages of one link have an order.
        for deliveries in self._draws.shuffle(list(links.values())):
            for delivery in deliveries:
                self._deliver(delivery)
        due = [running for running in self._running.values() if running.due_ms <= self.now]
        for running in self._draws.shuffle(due):
            self._step(running)
        return bool(due)

    def _deliver(self, delivery: Delivery) -> None:
        data = delivery.message
        receiver = self._running[delivery.target]
        receiver.endpoint.receive(data)
        _, message = receiver.controls.mailbox.inbox[-1]
        self.note(
            f"{delivery.source} -> {delivery.target}: {_name_message(message)}, "
            f"{len(data)} bytes, CRC {zlib.crc32(data):08x}"
        )

    def _step(self, running: _Running) -> None:
        endpoint = running.endpoint
        self.count_step()
        self._send_messages(running)
        failure = None
        try:
            running.unsent = endpoint.step()
        except EndpointStopped as error:
            failure = error
        running.busy_until_ms = self.now + self.clock.take_blocked_ms(self.now)
        if running.busy_until_ms > self.now and not endpoint.stopped:
            running.due_ms = running.busy_until_ms
            return
        self._send_messages(running)
        if endpoint.stopped:
            self.detach(endpoint.address)
            self._on_stop(endpoint.address, failure)
        else:
            running.due_ms = self.now + endpoint.wait_ms

    def _send_messages(self, running: _Running) -> None:
        self.wire.now_ms = self.now + TRANSIT_MS
        for target, data in running.unsent:
            self.wire.send(running.endpoint.address, target, data)
        running.unsent = []


def _name_message(message: Any) -> str:
    """Return the type of a message and those of its contents, as in `Command(Pin)`."""
    name = type(message).__name__
    if refusal := getattr(message, "refusal", None):
        return f"{name}({refusal.reason})"
    for attribute in _CONTENTS:
        if contents := getattr(message, attribute, None):
            parts = contents if isinstance(contents, tuple) else (contents,)
            return f"{name}({', '.join(dict.fromkeys(map(_name_message, parts)))})"
    return name
