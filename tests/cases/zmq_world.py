"""Transports and state machines on real loopback sockets, all polled by the test's thread."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from pinfold.backends.metadata.memory import MemoryStore
from pinfold.backends.tiers.executor import InlineExecutor
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.core.answers import Answered
from pinfold.core.directory import Directory
from pinfold.core.directory.state import RECORD_TYPES, DirectoryConfig
from pinfold.core.driver import Driver
from pinfold.core.events import Tick
from pinfold.core.ids import NodeName, Peer, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.transport.base import CannotBind, Limits
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.waiting import now_ms, wait_until
from tests.support.zmq_harness import LONG_TIMEOUTS, poll_until

Wire = ClientWire | ServerWire


@contextmanager
def disable_direct_sockets() -> Iterator[None]:
    """Force all traffic through ZeroMQ, as between firewalled hosts.

    The transport would otherwise open plain Unix or TCP sockets to its peers.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pinfold.transport.dialer.connect_unix", lambda *_: None)
        patch.setattr("pinfold.transport.dialer.connect_tcp", lambda *_: None)
        yield


def poll_transports_until_condition(*wires: Wire, until: Callable[[list[Any]], Any]) -> list[Any]:
    """Poll the transports until `until` is true, and return the `(source, message)` pairs.

    `until` receives the pairs that have arrived so far.
    """
    return poll_until(*wires, until=until, ignored=())


def bind_server(bind: str, limits: Limits = LONG_TIMEOUTS) -> ServerWire:
    """Bind a server, retrying while ZeroMQ releases a just-closed address in the background."""

    def try_to_bind() -> ServerWire | None:
        with suppress(CannotBind):
            return ServerWire(bind, limits=limits)
        return None

    return wait_until(try_to_bind, f"{bind} is free")


class ReplyCollector:
    """Collects the replies to events that a test passes directly to a state machine."""

    def __init__(self) -> None:
        self.messages: list[Any] = []

    def reply(self, target: str, message: Any) -> None:
        self.messages.append(message)


class Endpoint:
    """A state machine with its driver and transport.

    Outgoing messages for which `should_drop(message)` is true are dropped.
    """

    def __init__(
        self, machine: Any, wire: ServerWire, *, store: Any = None, executor: Any = None
    ) -> None:
        self.machine = machine
        self.wire = wire
        self.executor = executor
        self.replies = ReplyCollector()
        self.should_drop: Callable[[Any], bool] = lambda message: False
        self.dropped: list[Any] = []
        self.driver = Driver(
            machine, store=store, wire=self, bytework=executor, replies=self.replies
        )

    def send(self, target: str, message: Any) -> None:
        if self.should_drop(message):
            self.dropped.append(message)
        else:
            self.wire.send(target, message)

    def handle_event(self, event: Any) -> list[Any]:
        """Pass an event directly to the state machine, and return the replies."""
        self.replies.messages.clear()
        self.driver.handle(event, now_ms())
        self.driver.flush()
        self._drain_completions()
        return list(self.replies.messages)

    def run_command(self, event: Any) -> Any:
        (answered,) = self.handle_event(event)
        return answered.answer if isinstance(answered, Answered) else answered

    def run_once(self) -> None:
        for source, message in self.wire.poll(2):
            assert source
            self.driver.handle(message, now_ms())
        self.wire.unreachable()
        self._drain_completions()
        if self.driver.alarm is not None and self.driver.alarm <= now_ms():
            self.driver.handle(Tick(), now_ms())
        self.driver.flush()

    def _drain_completions(self) -> None:
        while self.executor is not None and (done := self.executor.poll()):
            for completion in done:
                self.driver.handle(completion, now_ms())
            self.driver.flush()


def start_directory(bind: str, store: MemoryStore, **config: Any) -> Endpoint:
    """Start a directory in a new term from the contents of `store`."""
    tables = store.load()
    state = (
        Directory.load(tables) if tables.get("meta") else Directory.blank(store.identity.store_id)
    )
    machine = Directory(DirectoryConfig(repair_ms=50, **config), state)
    endpoint = Endpoint(machine, bind_server(bind), store=store)
    endpoint.driver.hold(machine.start(now_ms(), store.term))
    store.fence(machine.state.meta.term)
    endpoint.driver.flush()
    return endpoint


def make_store() -> MemoryStore:
    return MemoryStore(RECORD_TYPES, store_id="cases")


def start_node(directory: str, name: str = "n1", **overrides: Any) -> Endpoint:
    wire = ServerWire(limits=LONG_TIMEOUTS)
    config = NodeConfig(
        NodeName(name),
        wire.address,
        (Peer(directory),),
        (TierRoom(Tier.DRAM, 64),),
        group_slots=4,
        heartbeat_ms=50,
        **overrides,
    )
    endpoint = Endpoint(
        Node(config, f"{name}-1"), wire, executor=InlineExecutor({Tier.DRAM: MemoryTier()})
    )
    endpoint.handle_event(Tick())
    return endpoint


def run_endpoints_until_condition(*endpoints: Endpoint, until: Callable[[], Any]) -> None:
    def check_or_run() -> bool:
        if until():
            return True
        for endpoint in endpoints:
            endpoint.run_once()
        return False

    wait_until(check_or_run, pause_s=0)
