"""Helpers for tests of the ZeroMQ transport: limits, sample messages, polling and fixtures."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from select import select
from typing import Any

import attrs
import pytest
import zmq

from pinfold.core import requests
from pinfold.core.events import PeerReturned
from pinfold.core.ids import CopyId, NodeName, Peer, Tier
from pinfold.transport.base import Limits
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.waiting import WAIT_S, wait_until

COPY = CopyId(0, 1, 0)
LONG_TIMEOUTS = Limits(
    connect_ms=8_000,
    greet_again_ms=20,
    plain_ms=2_000,
    clash_patience_ms=8_000,
    heartbeat_ms=500,
    heartbeat_timeout_ms=8_000,
    linger_ms=200,
    handshake_ms=60_000,  # ZeroMQ counts it in real time
)
"""Transport limits with long timeouts, so that a slow test host does not make a peer look dead."""
SHORT_TIMEOUTS = attrs.evolve(
    LONG_TIMEOUTS, connect_ms=500, heartbeat_ms=100, heartbeat_timeout_ms=400
)
"""Short timeouts, for tests of unreachable or stopped peers."""
ONE_GREETING = attrs.evolve(
    LONG_TIMEOUTS, greet_again_ms=60_000, heartbeat_ms=60_000, heartbeat_timeout_ms=120_000
)
"""Limits for tests that count greetings or their responses, which a stall would repeat."""
Wire = ClientWire | ServerWire


def make_node_stat_request(number: int = 0) -> requests.NodeStat:
    return requests.NodeStat(Peer("client/a"), str(number))


def make_guard_released_response(number: int) -> requests.LetGo:
    return requests.LetGo(NodeName("n"), str(number), number)


def make_blocks(number: int, *data: Any) -> requests.Blocks:
    count = len(data)
    sums = (0,) * count
    return requests.Blocks(
        NodeName("n"), str(number), COPY, tuple(range(count)), sums, "crc32", sums, Tier.DRAM, data
    )


def send_and_flush(wire: Wire, target: str, message: Any) -> None:
    """Send a message and flush it immediately, without receiving anything."""
    wire.send(target, message)
    wire._flush_outboxes()


def poll_until(
    *wires: Wire, until: Callable[[list[Any]], Any], ignored: Any = PeerReturned
) -> list[Any]:
    """Poll several transports in one thread until the received messages satisfy `until`.

    Return them as `(source, message)` pairs, without those of the `ignored` types.
    """
    received: list[Any] = []

    def check_or_poll() -> bool:
        if until(received):
            return True
        for wire in wires:
            received.extend(pair for pair in wire.poll(2) if not isinstance(pair[1], ignored))
        return False

    try:
        wait_until(check_or_poll, pause_s=0)
    except AssertionError as error:
        states = [(wire.take_problems(), wire.counters) for wire in wires]
        error.add_note(f"after {len(received)} messages; {states}")
        raise
    return received


def send_until_received(sender: Wire, receiver: Wire, message: Any, target: str = "") -> list[Any]:
    """Repeat a message, which a link refuses while it is down, and return the first arrivals."""

    def send_and_poll() -> list[Any]:
        sender.send(target or receiver.address, message)
        sender.poll(2)
        return receiver.poll(2)

    return wait_until(send_and_poll, "the message arrives", pause_s=0)


def send_until_unreachable(server: ServerWire, client_name: str) -> list[Any]:
    """Respond to a client until the server reports unreachable peers, and return those events."""

    def send_and_poll() -> list[Any]:
        server.send(client_name, make_guard_released_response(1))
        server.poll(2)
        return server.unreachable()

    return wait_until(send_and_poll, f"{client_name} is unreachable", pause_s=0)


def wait_for_unread_input(server: ServerWire) -> None:
    """Wait until input has arrived through ZeroMQ or a direct socket, and leave it unread."""
    direct_sockets = [server._selector._epoll]
    wait_until(
        lambda: server._router.socket.poll(0) or select(direct_sockets, [], [], 0)[0],
        "the server has input",
    )


def make_message_count_condition(count: int) -> Callable[[list[Any]], bool]:
    return lambda received: len(received) >= count


@pytest.fixture(name="wires", params=["near", "far", "walled"])
def transport_factory_fixture(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., Any]]:
    """Yield a factory of transports, and close them all after the test.

    The parameter selects the network:

    - `near`: one host, with direct Unix sockets.
    - `far`: different hosts, with direct TCP sockets.
    - `walled`: a firewall that allows only ZeroMQ's port.
    """
    if request.param != "near":
        monkeypatch.setattr("pinfold.transport.dialer.connect_unix", lambda *_: None)
    if request.param == "walled":
        monkeypatch.setattr("pinfold.transport.dialer.connect_tcp", lambda *_: None)
    with ExitStack() as stack:
        yield lambda kind, *args, **options: stack.enter_context(
            kind(*args, **{"limits": LONG_TIMEOUTS, **options})
        )


@pytest.fixture(name="server")
def server_fixture(wires: Callable[..., Any]) -> ServerWire:
    return wires(ServerWire)


@pytest.fixture(name="client")
def client_fixture(wires: Callable[..., Any]) -> ClientWire:
    return wires(ClientWire, "client/a")


def connect_raw_dealer(stack: ExitStack, address: str) -> zmq.Socket[bytes]:
    context = stack.enter_context(zmq.Context())
    dealer = stack.enter_context(context.socket(zmq.DEALER))
    dealer.setsockopt(zmq.LINGER, 0)
    dealer.setsockopt(zmq.RCVTIMEO, int(WAIT_S * 1_000))
    dealer.connect(address)
    return dealer
