"""Steps endpoints on one virtual clock, and carries their messages over an `InprocWire`."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from typing import Final

from attrs import define

from pinfold.embed.endpoint import Controls, Endpoint, EndpointStopped, take_controls
from pinfold.transport.inproc import Faults, InprocWire
from pinfold.transport.virtual_time import VirtualTime

TRANSIT_MS: Final = 1
"""What every message takes besides its delay, so that a loop of calls cannot stop the clock."""


@define
class _Running:
    endpoint: Endpoint
    controls: Controls
    due_ms: int
    """When the endpoint takes its next step."""


class EndpointNetwork(VirtualTime):
    """The running endpoints. `on_stop` receives one that stops by itself, and any failure."""

    def __init__(
        self, seed: int, faults: Faults, on_stop: Callable[[str, EndpointStopped | None], None]
    ) -> None:
        self.wire = InprocWire(seed=seed, faults=faults)
        self.trace: list[str] = []
        self._on_stop = on_stop
        self._running: dict[str, _Running] = {}

    @property
    def is_awaited(self) -> bool:
        """Whether a caller waits for a later step of an endpoint."""
        return any(each.controls.is_awaited() for each in self._running.values())

    def is_running(self, name: str) -> bool:
        return name in self._running

    def attach(self, endpoint: Endpoint) -> None:
        running = _Running(endpoint, take_controls(endpoint), self.now)

        def wake() -> None:
            running.due_ms = self.now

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
        while delivery := self.wire.deliver_next(self.now):
            data = delivery.message
            self.trace.append(
                f"{self.now} ms  {delivery.source} -> {delivery.target}: "
                f"{len(data)} bytes, CRC {zlib.crc32(data):08x}"
            )
            self._running[delivery.target].endpoint.receive(data)
        due = [running for running in self._running.values() if running.due_ms <= self.now]
        for running in due:
            self._step(running)
        return bool(due)

    def _step(self, running: _Running) -> None:
        endpoint = running.endpoint
        self.count_step()
        failure = None
        try:
            messages = endpoint.step()
        except EndpointStopped as error:
            messages = []
            failure = error
        self.wire.now_ms = self.now + TRANSIT_MS
        for target, data in messages:
            self.wire.send(endpoint.address, target, data)
        if endpoint.stopped:
            self.detach(endpoint.address)
            self._on_stop(endpoint.address, failure)
        else:
            running.due_ms = self.now + endpoint.wait_ms
