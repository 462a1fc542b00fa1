"""Tests that the ZeroMQ transport keeps serving other peers while one misbehaves.

Such a peer skips the handshake, requests too much, stops reading, or dies during a transfer.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import attrs
import pytest
import zmq

from pinfold.core.commands import Locate
from pinfold.core.ids import GroupId, Peer
from pinfold.transport import reactor as wire_module
from pinfold.transport.base import MIB
from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import Hello
from pinfold.transport.releases import RELEASE
from pinfold.transport.sockets.context import default_context
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.launcher import slow_clock
from tests.support.measuring import read_resident_bytes
from tests.support.waiting import WAIT_S, Stopwatch
from tests.support.zmq_harness import (
    LONG_TIMEOUTS,
    ONE_GREETING,
    client_fixture,  # noqa: F401
    connect_raw_dealer,
    make_blocks,
    make_guard_released_response,
    make_message_count_condition,
    make_node_stat_request,
    poll_until,
    server_fixture,  # noqa: F401
    transport_factory_fixture,  # noqa: F401
)

ROOT = Path(__file__).resolve().parents[2]


def test_large_message_before_handshake_is_not_decoded(
    server: ServerWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    query = Locate(Peer("client/x"), "t", (GroupId(bytes(16)),) * 1_000)
    decoded: list[int] = []
    split_batch = wire_module.split_batch
    monkeypatch.setattr(
        wire_module,
        "split_batch",
        lambda frame, **options: decoded.append(len(frame)) or split_batch(frame, **options),
    )
    with ExitStack() as stack:
        dealer = connect_raw_dealer(stack, server.address)
        dealer.send(encode_message(query, "client/x")[0])
        poll_until(server, until=lambda _: server.counters.problems.get("Oversize"))
        assert decoded == []
        dealer.send(encode_message(Hello("client/x", "1", RELEASE), "client/x")[0])
        dealer.send(encode_message(query, "client/x")[0])
        assert poll_until(server, until=make_message_count_condition(1)) == [("client/x", query)]


@pytest.mark.parametrize("wires", ["near"], indirect=True)
@pytest.mark.parametrize("is_tcp", [False, True])
def test_flood_of_empty_frames_closes_only_that_socket(
    server: ServerWire, client: ClientWire, is_tcp: bool
) -> None:
    listener = server._listeners.tcp.socket if is_tcp else server._listeners.unix.socket
    assert listener is not None
    with socket.socket(listener.family, socket.SOCK_STREAM) as unknown_peer:
        unknown_peer.connect(listener.getsockname())
        unknown_peer.sendall(bytes(2**16))  # thousands of empty frames
        client.send(server.address, make_node_stat_request())
        assert poll_until(client, server, until=make_message_count_condition(1)) == [
            ("client/a", make_node_stat_request())
        ]
        unknown_peer.settimeout(WAIT_S)
        with suppress(ConnectionResetError):
            assert unknown_peer.recv(1) == b""


def test_poll_is_time_bounded_despite_backlog(
    server: ServerWire, client: ClientWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    split_batch = wire_module.split_batch
    monkeypatch.setattr(
        wire_module,
        "split_batch",
        lambda frame, **options: slow_clock.skip(0.01) or split_batch(frame, **options),
    )
    for number in range(50):
        client.send(server.address, make_node_stat_request(number))
        client.poll(0)  # without this flush, all messages would be sent in one batch
    assert 1 <= len(server.poll(60_000)) <= 1 + LONG_TIMEOUTS.turn_ms // 10


@pytest.mark.own_process
def test_non_reading_clients_share_one_memory_limit(wires: Callable[..., Any]) -> None:
    limits = attrs.evolve(
        LONG_TIMEOUTS,
        outbox_bytes_max=256 * MIB,
        outboxes_bytes_max=256 * MIB,
        untaken_bytes_max=4 * MIB,
    )
    server = wires(ServerWire, limits=limits)
    good = wires(ClientWire, "client/good", limits=ONE_GREETING)
    good.send(server.address, make_node_stat_request())
    poll_until(good, server, until=make_message_count_condition(1))
    before = read_resident_bytes()
    with ExitStack() as stack:
        for number in range(4):
            stopped = connect_raw_dealer(stack, server.address)
            stopped.setsockopt(zmq.RCVHWM, 1)
            stopped.send(
                encode_message(Hello(f"client/{number}", "1", RELEASE), f"client/{number}")[0]
            )
        poll_until(server, until=lambda _: server.counters.greetings == 5)
        for number in range(100):
            for client in range(4):
                server.send(f"client/{client}", make_blocks(number, bytes(2 * MIB)))
        assert server.counters.abandoned > 0
        assert server._queued_total.bytes <= 256 * MIB
        assert read_resident_bytes() - before < 400 * MIB  # the responses total 800 MiB
        assert {event.peer for event in server.unreachable()} <= {
            f"client/{number}" for number in range(4)
        }
        server.send("client/good", make_guard_released_response(1))
        assert poll_until(server, good, until=make_message_count_condition(1)) == [
            (server.address, make_guard_released_response(1))
        ]


def test_total_outbox_limit_drops_the_largest_outbox(wires: Callable[..., Any]) -> None:
    bounds = dict.fromkeys(
        ("frame_bytes_max", "message_bytes_max", "outbox_bytes_max", "outboxes_bytes_max"), 4 * MIB
    )
    client = wires(ClientWire, "client/a", limits=attrs.evolve(LONG_TIMEOUTS, **bounds))
    with ExitStack() as stack:
        silent_servers = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)
        ]
        large, small = [f"tcp://127.0.0.1:{each.getsockname()[1]}" for each in silent_servers]
        for target in (large, small, large, large):
            client.send(target, make_blocks(0, bytes(MIB)))
        assert client._queued_total.bytes < 2 * MIB
        assert [event.peer for event in client.unreachable()] == [large]


def test_connection_without_handshake_is_closed(server: ServerWire, client: ClientWire) -> None:
    client.send(server.address, make_node_stat_request(1))
    poll_until(client, server, until=make_message_count_condition(1))
    server.limits = attrs.evolve(server.limits, stranger_ms=200)
    with ExitStack() as stack:
        connect_raw_dealer(stack, server.address)
        poll_until(client, server, until=lambda _: server.counters.hung_up)
    client.send(server.address, make_node_stat_request(2))
    assert poll_until(client, server, until=make_message_count_condition(1)) == [
        ("client/a", make_node_stat_request(2))
    ]
    assert client.unreachable() == []


def test_hello_sent_before_servers_first_poll_completes_handshake(
    server: ServerWire, client: ClientWire
) -> None:
    client.send(server.address, make_node_stat_request(0))
    # The server will see the Hello and the connection event in the same poll.
    poll_until(client, until=lambda _: server._router.socket.poll(0))
    poll_until(client, server, until=make_message_count_condition(1))
    server.limits = attrs.evolve(server.limits, stranger_ms=40)
    stopwatch = Stopwatch()
    while stopwatch.elapsed_s < 0.1:  # a client that receives responses sends no further Hello
        client.send(server.address, make_node_stat_request(1))
        poll_until(client, server, until=make_message_count_condition(1))
        server.send("client/a", make_guard_released_response(1))
        poll_until(client, server, until=make_message_count_condition(1))
    assert server.counters.hung_up == 0


def test_replaced_connection_causes_no_identity_clash(
    server: ServerWire, wires: Callable[..., Any]
) -> None:
    client = wires(ClientWire, "client/a")
    client.send(server.address, make_node_stat_request(0))
    poll_until(client, server, until=make_message_count_condition(1))
    before = server.counters.greetings
    with ExitStack() as stack:
        # ZeroMQ generates this socket's routing ID, as it does for a replaced connection.
        leftover = connect_raw_dealer(stack, server.address)
        for name in ("client/a", "client/b"):
            leftover.send(encode_message(Hello(name, "1", RELEASE), name)[0])
        poll_until(client, server, until=lambda _: server.counters.greetings > before)
    assert server.counters.problems == {}


NO_DESCRIPTORS = """
import os, resource, socket
from pinfold.transport.zmq import ServerWire
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
with ServerWire() as server:
    late, taken = socket.socket(), []
    try:
        while True: taken.append(os.dup(0))
    except OSError:
        late.connect(("127.0.0.1", int(server.address.rsplit(":", 1)[1])))
    problems = []
    while not problems:
        server.poll(10)
        problems = server.take_problems()
    for fd in taken: os.close(fd)
    print(problems[0].kind, problems[0].detail)
"""


def run_script(script: str) -> str:
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    result = subprocess.run(
        [sys.executable, "-c", script],
        env=env,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.processes
def test_server_reports_descriptor_exhaustion() -> None:
    assert (
        run_script(NO_DESCRIPTORS)
        == "CannotConnect this server cannot accept more connections: Too many open files\n"
    )


MANY_LINKS = """
import resource
from pinfold.core.requests import NodeStat
from pinfold.transport.zmq import ClientWire
most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
wires = [ClientWire(f"client/{number}") for number in range(2)]
for wire in wires:
    for port in range(1, 201): wire.send(f"tcp://127.0.0.1:{port}", NodeStat(wire.name, "t"))
print([wire.counters.problems for wire in wires])
"""


@pytest.mark.processes
def test_process_supports_hundreds_of_connections() -> None:
    assert run_script(MANY_LINKS) == "[{}, {}]\n"
    context = default_context.acquire()
    try:
        assert context.get(zmq.MAX_SOCKETS) == context.get(zmq.SOCKET_LIMIT)
    finally:
        default_context.release()


DIES_WITH_FULL_QUEUES = """
import time, zmq
from attrs import evolve
from pinfold.core.requests import LetGo
from pinfold.transport.base import LIMITS
from pinfold.transport.base import MIB
from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import Hello
from pinfold.transport.releases import RELEASE
from pinfold.transport.zmq import ServerWire
with ServerWire(limits=evolve(LIMITS, socket_frames=4)) as server:
    context = zmq.Context()
    peer = context.socket(zmq.DEALER)
    peer.setsockopt(zmq.RCVHWM, 1)
    peer.connect(server.address)
    peer.send(encode_message(Hello("client/x", "1", RELEASE), "client/x")[0])
    while not server.counters.greetings: server.poll(10)
    for number in range(100): server.send("client/x", LetGo("n", "t" * 100_000, number))
    for _ in range(40): peer.send(b"more than the server's queue takes")
    time.sleep(0.3)
    # Closing with unread data resets the connection, as when a process is killed.
    context.destroy(0)
    time.sleep(1.5)  # a ZeroMQ heartbeat on the broken connection would abort this process
    server.poll(10)
print("survived")
"""


@pytest.mark.processes
def test_server_survives_peer_death_with_full_queue() -> None:
    assert run_script(DIES_WITH_FULL_QUEUES) == "survived\n"


def test_zmq_heartbeats_are_disabled(server: ServerWire, client: ClientWire) -> None:
    """ZeroMQ's heartbeats can abort the process when a peer dies while the queue is full."""
    client.send(server.address, make_node_stat_request())
    ((_, dealer),) = client._links.values()
    assert [
        zmq_socket.socket.getsockopt(zmq.HEARTBEAT_IVL) for zmq_socket in (server._router, dealer)
    ] == [0, 0]
