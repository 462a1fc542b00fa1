"""Tests that the ZeroMQ transport keeps serving other peers while one misbehaves.

Such a peer skips the handshake, requests too much, stops reading, or dies during a transfer.
"""

import os
import socket
import subprocess
import sys
import time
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
from pinfold.transport import sockets
from pinfold.transport.base import MIB
from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import Hello
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.zmq_harness import (
    PATIENT,
    WAIT_S,
    arrived,
    blocks,
    client_fixture,  # noqa: F401
    let_go,
    raw_dealer,
    run,
    server_fixture,  # noqa: F401
    stat,
    wires_fixture,  # noqa: F401
)

ROOT = Path(__file__).resolve().parents[2]


def test_who_has_not_greeted_says_little_and_a_long_message_is_not_even_decoded(
    server: ServerWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    question = Locate(Peer("client/x"), "t", (GroupId(bytes(16)),) * 1_000)
    decoded: list[int] = []
    whole = wire_module.split_batch
    monkeypatch.setattr(
        wire_module,
        "split_batch",
        lambda frame, **how: decoded.append(len(frame)) or whole(frame, **how),
    )
    with ExitStack() as stack:
        dealer = raw_dealer(stack, server.address)
        dealer.send(encode_message(question, "client/x")[0])
        run(server, until=lambda _: server.counters.problems.get("Oversize"))
        assert decoded == []
        dealer.send(encode_message(Hello("client/x", "1"), "client/x")[0])
        dealer.send(encode_message(question, "client/x")[0])
        assert run(server, until=arrived(1)) == [("client/x", question)]


@pytest.mark.parametrize("wires", ["near"], indirect=True)
@pytest.mark.parametrize("is_plain", [False, True])
def test_who_says_nothing_at_length_is_cut_off_and_others_are_served(
    server: ServerWire, client: ClientWire, is_plain: bool
) -> None:
    door = server._tcp_listener if is_plain else server._unix_listener
    assert door is not None
    with socket.socket(door.family, socket.SOCK_STREAM) as stranger:
        stranger.connect(door.getsockname())
        stranger.sendall(bytes(2**16))  # thousands of empty frames
        client.send(server.address, stat())
        assert run(client, server, until=arrived(1)) == [("client/a", stat())]
        stranger.settimeout(WAIT_S)
        with suppress(ConnectionResetError):
            assert stranger.recv(1) == b""


def test_a_turn_ends_by_time_however_much_waits(
    server: ServerWire, client: ClientWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.send(server.address, stat())
    run(client, server, until=arrived(1))
    whole = wire_module.split_batch
    monkeypatch.setattr(
        wire_module, "split_batch", lambda frame, **how: time.sleep(0.01) or whole(frame, **how)
    )
    for number in range(50):
        client.send(server.address, stat(number))
        client.poll(0)  # without this flush, all messages would be sent in one batch
    assert 1 <= len(server.poll(1_000)) <= 1 + PATIENT.turn_ms // 10


def test_clients_that_take_no_answers_share_one_bound_and_whoever_takes_them_is_served(
    wires: Callable[..., Any],
) -> None:
    limits = attrs.evolve(
        PATIENT, outbox_bytes_max=256 * MIB, outboxes_bytes_max=256 * MIB, untaken_bytes_max=4 * MIB
    )
    server, good = wires(ServerWire, limits=limits), wires(ClientWire, "client/good")
    good.send(server.address, stat())
    run(good, server, until=arrived(1))
    before = resident_bytes()
    with ExitStack() as stack:
        for number in range(4):
            stopped = raw_dealer(stack, server.address)
            stopped.setsockopt(zmq.RCVHWM, 1)
            stopped.send(encode_message(Hello(f"client/{number}", "1"), f"client/{number}")[0])
        run(server, until=lambda _: server.counters.greetings == 5)
        for number in range(100):
            for client in range(4):
                server.send(f"client/{client}", blocks(number, bytes(2 * MIB)))
        assert server.counters.abandoned > 0
        assert server._queued_total.bytes <= 256 * MIB
        assert resident_bytes() - before < 400 * MIB  # the responses total 800 MiB
        assert {event.peer for event in server.unreachable()} <= {
            f"client/{number}" for number in range(4)
        }
        server.send("client/good", let_go(1))
        assert run(server, good, until=arrived(1)) == [(server.address, let_go(1))]


def test_what_waits_for_all_peers_together_is_bounded_and_the_largest_pile_goes(
    wires: Callable[..., Any],
) -> None:
    bounds = dict.fromkeys(
        ("frame_bytes_max", "message_bytes_max", "outbox_bytes_max", "outboxes_bytes_max"), 4 * MIB
    )
    client = wires(ClientWire, "client/a", limits=attrs.evolve(PATIENT, **bounds))
    with ExitStack() as stack:
        mute = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        large, small = [f"tcp://127.0.0.1:{each.getsockname()[1]}" for each in mute]
        for target in (large, small, large, large):
            client.send(target, blocks(0, bytes(MIB)))
        assert client._queued_total.bytes < 2 * MIB
        assert [event.peer for event in client.unreachable()] == [large]


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * os.sysconf(
        "SC_PAGE_SIZE"
    )


def test_a_connection_on_which_nobody_greets_is_closed_and_others_stay(
    wires: Callable[..., Any],
) -> None:
    server, client = (
        wires(ServerWire, limits=attrs.evolve(PATIENT, stranger_ms=200)),
        wires(ClientWire, "client/a"),
    )
    client.send(server.address, stat(1))
    run(client, server, until=arrived(1))
    with ExitStack() as stack:
        raw_dealer(stack, server.address)
        run(client, server, until=lambda _: server.counters.hung_up)
    client.send(server.address, stat(2))
    assert run(client, server, until=arrived(1)) == [("client/a", stat(2))]
    assert client.unreachable() == []


def test_who_greeted_before_we_looked_is_no_stranger(wires: Callable[..., Any]) -> None:
    server, client = (
        wires(ServerWire, limits=attrs.evolve(PATIENT, stranger_ms=200)),
        wires(ClientWire, "client/a"),
    )
    client.send(server.address, stat(0))
    for _ in range(20):
        client.poll(5)  # the server will see the Hello and the connection event in the same poll
    run(client, server, until=arrived(1))
    end = time.monotonic() + 0.5
    while time.monotonic() < end:  # a client that receives responses sends no further Hello
        client.send(server.address, stat(1))
        run(client, server, until=arrived(1))
        server.send("client/a", let_go(1))
        run(client, server, until=arrived(1))
    assert server.counters.hung_up == 0


def test_what_is_left_of_a_connection_that_was_made_anew_is_nobody_else(
    server: ServerWire, wires: Callable[..., Any]
) -> None:
    client = wires(ClientWire, "client/a")
    client.send(server.address, stat(0))
    run(client, server, until=arrived(1))
    before = server.counters.greetings
    with ExitStack() as stack:
        # ZeroMQ generates this socket's routing ID, as it does for a replaced connection.
        rest = raw_dealer(stack, server.address)
        for name in ("client/a", "client/b"):
            rest.send(encode_message(Hello(name, "1"), name)[0])
        run(client, server, until=lambda _: server.counters.greetings > before)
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
def test_a_server_without_a_descriptor_for_the_next_connection_says_so() -> None:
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
def test_a_process_may_have_many_connections_to_many_servers() -> None:
    assert run_script(MANY_LINKS) == "[{}, {}]\n"
    context = sockets._default_context.acquire()
    try:
        assert context.get(zmq.MAX_SOCKETS) == context.get(zmq.SOCKET_LIMIT)
    finally:
        sockets._default_context.release()


DIES_WITH_FULL_QUEUES = """
import time, zmq
from attrs import evolve
from pinfold.core.requests import LetGo
from pinfold.transport.base import LIMITS
from pinfold.transport.base import MIB
from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import Hello
from pinfold.transport.zmq import ServerWire
with ServerWire(limits=evolve(LIMITS, socket_frames=4)) as server:
    context = zmq.Context()
    peer = context.socket(zmq.DEALER)
    peer.setsockopt(zmq.RCVHWM, 1)
    peer.connect(server.address)
    peer.send(encode_message(Hello("client/x", "1"), "client/x")[0])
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
def test_a_peer_that_dies_while_our_queue_is_full_does_not_take_us_along() -> None:
    assert run_script(DIES_WITH_FULL_QUEUES) == "survived\n"


def test_no_socket_has_heartbeats_of_zeromq(server: ServerWire, client: ClientWire) -> None:
    """ZeroMQ's heartbeats can abort the process when a peer dies while the queue is full."""
    client.send(server.address, stat())
    ((_, dealer),) = client._links.values()
    assert [ends.socket.getsockopt(zmq.HEARTBEAT_IVL) for ends in (server._router, dealer)] == [
        0,
        0,
    ]
