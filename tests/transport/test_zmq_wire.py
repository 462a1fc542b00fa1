"""Tests of the ZeroMQ transport on loopback sockets: nothing hangs, and every loss is reported."""

import errno
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import attrs
import pytest

from pinfold.core import requests
from pinfold.core.events import PeerReturned
from pinfold.core.ids import Peer
from pinfold.processes.probe import find_free_port
from pinfold.transport import direct
from pinfold.transport.base import KIB, MIB, CannotBind, MisuseError, is_endpoint
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.processes import suspend
from tests.support.waiting import PROMPT_S, Stopwatch, assert_is_prompt, wait_until
from tests.support.zmq_harness import (
    COPY,
    LONG_TIMEOUTS,
    SHORT_TIMEOUTS,
    client_fixture,  # noqa: F401
    make_blocks,
    make_guard_released_response,
    make_message_count_condition,
    make_node_stat_request,
    poll_until,
    send_and_flush,
    send_until_received,
    send_until_unreachable,
    server_fixture,  # noqa: F401
    transport_factory_fixture,  # noqa: F401
    wait_for_unread_input,
)

ROOT = Path(__file__).resolve().parents[2]


def test_request_and_response_are_delivered(server: ServerWire, client: ClientWire) -> None:
    client.send(server.address, make_node_stat_request(7))
    assert poll_until(client, server, until=make_message_count_condition(1)) == [
        ("client/a", make_node_stat_request(7))
    ]
    server.send("client/a", make_guard_released_response(7))
    assert poll_until(server, client, until=make_message_count_condition(1)) == [
        (server.address, make_guard_released_response(7))
    ]
    assert client.take_problems() == server.take_problems() == []
    assert client.unreachable() == server.unreachable() == []


def test_servers_reach_each_other_and_self_by_address(wires: Callable[..., Any]) -> None:
    one, other = wires(ServerWire), wires(ServerWire)
    assert is_endpoint(one.address)
    one.send(other.address, make_node_stat_request(1))
    assert poll_until(one, other, until=make_message_count_condition(1)) == [
        (one.address, make_node_stat_request(1))
    ]
    other.send(one.address, make_node_stat_request(2))
    one.send(one.address, make_node_stat_request(3))
    assert sorted(
        str(received) for received in poll_until(one, other, until=make_message_count_condition(2))
    ) == sorted(
        [
            str((other.address, make_node_stat_request(2))),
            str((one.address, make_node_stat_request(3))),
        ]
    )


def test_server_is_identified_by_configured_endpoint(wires: Callable[..., Any]) -> None:
    node = wires(ServerWire)
    directory = wires(ServerWire)
    endpoint = directory.address.replace("127.0.0.1", "localhost")
    node.send(endpoint, make_node_stat_request(1))
    assert poll_until(node, directory, until=make_message_count_condition(1)) == [
        (node.address, make_node_stat_request(1))
    ]
    # The directory replies on its own connection, where it identifies itself by its address.
    directory.send(node.address, make_node_stat_request(2))
    assert poll_until(directory, node, until=make_message_count_condition(1)) == [
        (endpoint, make_node_stat_request(2))
    ]


def test_server_works_on_unix_socket(wires: Callable[..., Any], tmp_path: Path) -> None:
    server = wires(ServerWire, f"ipc://{tmp_path}/s")
    client = wires(ClientWire, "client/a")
    client.send(server.address, make_node_stat_request(1))
    poll_until(client, server, until=make_message_count_condition(1))
    with pytest.raises(CannotBind, match="in use by another server"):
        ServerWire(f"ipc://{tmp_path}/s")
    server.close()
    wires(ServerWire, f"ipc://{tmp_path}/s")


def test_payloads_arrive_intact_as_views_and_in_order(
    server: ServerWire, client: ClientWire
) -> None:
    large = [os.urandom(MIB) for _ in range(4)]
    small = [os.urandom(3 * KIB) for _ in range(500)]
    write = requests.Write(Peer("client/a"), "t", COPY, (), (), (*large, *small, b""))
    client.send(server.address, make_node_stat_request(1))
    client.send(server.address, write)
    client.send(server.address, make_node_stat_request(2))
    (_, first), (_, second), (source, third) = poll_until(
        client, server, until=make_message_count_condition(3)
    )
    assert (first, third, source) == (
        make_node_stat_request(1),
        make_node_stat_request(2),
        "client/a",
    )
    assert list(second.data) == [*large, *small, b""]
    assert all(isinstance(view, memoryview) and view.readonly for view in second.data)
    assert client.counters.bytes_sent >= 4 * MIB


def test_large_message_arrives_without_later_traffic(
    server: ServerWire, client: ClientWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Use a small buffer, so that the kernel accepts the last frame in several parts.
    monkeypatch.setattr(direct, "_BUFFER_BYTES", 64 * KIB)
    client.send(server.address, make_node_stat_request(1))
    poll_until(client, server, until=make_message_count_condition(1))
    client.send(
        server.address, requests.Write(Peer("client/a"), "t", COPY, (), (), (bytes(4 * MIB),))
    )
    poll_until(client, server, until=make_message_count_condition(1))
    server.send("client/a", make_blocks(1, bytes(4 * MIB)))
    poll_until(server, client, until=make_message_count_condition(1))


def test_next_poll_reads_backlog_without_new_traffic(wires: Callable[..., Any]) -> None:
    limits = attrs.evolve(
        LONG_TIMEOUTS, poll_batch=2, heartbeat_ms=60_000, heartbeat_timeout_ms=120_000
    )
    server = wires(ServerWire, limits=limits)
    client = wires(ClientWire, "client/a", limits=limits)
    client.send(server.address, make_node_stat_request(0))
    poll_until(client, server, until=make_message_count_condition(1))
    for sender, receiver, target, make_message in (
        (client, server, server.address, make_node_stat_request),
        (server, client, "client/a", make_guard_released_response),
    ):
        for number in range(8):
            send_and_flush(sender, target, make_message(number))
        assert [
            delivered
            for _, delivered in poll_until(receiver, until=make_message_count_condition(8))
        ] == [make_message(number) for number in range(8)]


def test_poll_returns_on_descriptor_wakeup_or_timeout(server: ServerWire) -> None:
    read_fd, write_fd = os.pipe()
    try:
        stopwatch = Stopwatch()
        assert server.poll(60, fds=[read_fd]) == []
        assert 0.05 < stopwatch.elapsed_s < PROMPT_S
        assert server.ready_fds == ()
        os.write(write_fd, b"x")
        assert server.poll(60_000, fds=[read_fd]) == []
        assert server.ready_fds == (read_fd,)
        assert server.poll(0) == []
        assert server.ready_fds == ()
        for _ in range(20):  # a wakeup just before or during the poll must not be lost
            thread = threading.Thread(target=server.wake)
            thread.start()
            assert server.poll(60_000) == []
            thread.join()
        assert stopwatch.elapsed_s < PROMPT_S, "a poll ran until its timeout"
    finally:
        os.close(read_fd)
        os.close(write_fd)


def test_messages_received_while_sending_are_not_missed(
    server: ServerWire, client: ClientWire
) -> None:
    client.send(server.address, make_node_stat_request(0))
    poll_until(client, server, until=make_message_count_condition(1))
    for number in range(100):
        send_and_flush(client, server.address, make_node_stat_request(number))
        # Sending must not consume the socket's readiness notification.
        send_and_flush(server, "client/a", make_guard_released_response(number))
    wait_for_unread_input(server)
    assert len(poll_until(server, until=make_message_count_condition(100))) == 100
    assert len(poll_until(client, until=make_message_count_condition(100))) == 100


def test_absent_server_is_unreachable_until_it_starts(
    wires: Callable[..., Any], client: ClientWire
) -> None:
    address = f"tcp://127.0.0.1:{find_free_port()}"
    client.send(address, make_node_stat_request(1))
    with assert_is_prompt(LONG_TIMEOUTS.connect_ms / 1_000):
        assert client.poll(60_000) == []
    assert [event.peer for event in client.unreachable()] == [address]
    assert client.counters.abandoned == 1
    # Refused at once: nothing is queued for an unreachable peer.
    client.send(address, make_node_stat_request(2))
    assert [event.peer for event in client.unreachable()] == [address]
    assert client.counters.refused_unreachable == 1
    server = wires(ServerWire, address)
    events = poll_until(client, server, until=bool, ignored=())
    assert events == [(address, PeerReturned(Peer(address)))]
    received = send_until_received(client, server, make_node_stat_request(3), address)
    assert received[0] == ("client/a", make_node_stat_request(3))


def test_unknown_or_closed_client_is_unreachable(
    server: ServerWire, wires: Callable[..., Any]
) -> None:
    server.send("client/never", make_guard_released_response(1))
    assert [event.peer for event in server.unreachable()] == ["client/never"]
    client = wires(ClientWire, "client/a")
    client.send("client/b", make_node_stat_request(1))  # a client cannot reach another client
    assert [event.peer for event in client.unreachable()] == ["client/b"]
    client.send(server.address, make_node_stat_request(1))
    poll_until(client, server, until=make_message_count_condition(1))
    client.close()
    events = send_until_unreachable(server, "client/a")
    assert [event.peer for event in events] == ["client/a"]


def test_client_reconnects_to_restarted_server(
    wires: Callable[..., Any], client: ClientWire
) -> None:
    first = wires(ServerWire)
    client.send(first.address, make_node_stat_request(1))
    poll_until(client, first, until=make_message_count_condition(1))
    first.close()
    lost: list[Any] = []
    poll_until(client, until=lambda _: lost.extend(client.unreachable()) or lost)
    assert [event.peer for event in lost] == [first.address]

    def try_to_bind() -> ServerWire | None:
        with suppress(CannotBind):  # ZeroMQ releases an address in its own thread
            return wires(ServerWire, first.address)
        return None

    second = wait_until(try_to_bind, "the address is free")
    send_until_received(client, second, make_node_stat_request(2))
    second.send("client/a", make_guard_released_response(2))
    assert (second.address, make_guard_released_response(2)) in poll_until(
        client,
        second,
        until=lambda received: (second.address, make_guard_released_response(2)) in received,
    )


def test_slow_client_blocks_no_other_and_loses_nothing(wires: Callable[..., Any]) -> None:
    """Messages beyond the outbox limit are refused. Every accepted message is delivered."""
    limits = attrs.evolve(LONG_TIMEOUTS, socket_frames=4, outbox_messages_max=20)
    server = wires(ServerWire, limits=limits)
    slow = wires(ClientWire, "client/slow", limits=limits)
    quick = wires(ClientWire, "client/quick", limits=limits)
    for wire in (slow, quick):
        wire.send(server.address, make_node_stat_request())
    poll_until(slow, quick, server, until=make_message_count_condition(2))
    data = bytes(MIB)
    accepted: list[str] = []
    with assert_is_prompt():
        for number in range(100):  # the slow client reads nothing meanwhile
            before = server.counters.accepted
            server.send("client/slow", make_blocks(number, data))
            if server.counters.accepted > before:
                accepted.append(str(number))
            server.poll(0)
    assert 20 <= len(accepted) < 100
    assert server.counters.refused_full == 100 - len(accepted)
    assert [event.peer for event in server.unreachable()] == ["client/slow"]
    server.send("client/quick", make_guard_released_response(5))
    assert poll_until(server, quick, until=make_message_count_condition(1)) == [
        (server.address, make_guard_released_response(5))
    ]
    received = poll_until(server, slow, until=make_message_count_condition(len(accepted)))
    assert [message.token for _, message in received] == accepted
    assert all(message.data[0] == data for _, message in received)


def test_congested_server_delays_only_its_own_messages(wires: Callable[..., Any]) -> None:
    limits = attrs.evolve(LONG_TIMEOUTS, socket_frames=4, outbox_messages_max=20)
    slow = wires(ServerWire, limits=limits)
    quick = wires(ServerWire)
    client = wires(ClientWire, "client/a", limits=limits)
    client.send(slow.address, make_node_stat_request())
    poll_until(client, slow, until=make_message_count_condition(1))
    for number in range(60):
        client.send(slow.address, make_blocks(number, bytes(MIB)))
    accepted = client.counters.accepted - 1
    assert accepted + client.counters.refused_full == 60
    assert client.counters.refused_full > 0
    client.send(quick.address, make_node_stat_request(1))
    assert poll_until(client, quick, until=make_message_count_condition(1)) == [
        ("client/a", make_node_stat_request(1))
    ]
    received = poll_until(client, slow, until=make_message_count_condition(accepted))
    assert [int(message.token) for _, message in received] == list(range(accepted))


SERVER_PROCESS = """
import sys
from pinfold.core.requests import LetGo
from pinfold.transport.zmq import ServerWire
with ServerWire(sys.argv[1]) as wire:
    print(wire.address, flush=True)
    while True:
        for source, message in wire.poll(1000):
            wire.send(source, LetGo("n", message.token, 1))
"""


@pytest.mark.processes
def test_server_pause_kill_and_return_are_detected(wires: Callable[..., Any]) -> None:
    client = wires(ClientWire, "client/a", limits=SHORT_TIMEOUTS)

    def start_server(bind: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", SERVER_PROCESS, bind]
        env = os.environ | {"PYTHONPATH": str(ROOT)}
        return subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True)

    def send_until_answered() -> None:
        request = make_node_stat_request(1)
        wait_until(lambda: client.poll(20) or client.send(address, request), pause_s=0)

    def wait_until_unreachable() -> None:
        poll_until(
            client, until=lambda _: any(event.peer == address for event in client.unreachable())
        )

    process = start_server("tcp://127.0.0.1:0")
    try:
        assert process.stdout is not None
        address = process.stdout.readline().strip()
        send_until_answered()
        # The kernel still accepts data for a stopped process, so only heartbeats detect the pause.
        suspend(process)
        client.unreachable()
        wait_until_unreachable()
        process.send_signal(signal.SIGCONT)
        send_until_answered()
        client.unreachable()
        process.kill()
        process.wait()
        wait_until_unreachable()
        process.stdout.close()
        process = start_server(address)
        assert process.stdout.readline().strip() == address
        send_until_answered()
    finally:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()


def test_invalid_bind_address_gives_clear_error(server: ServerWire) -> None:
    with pytest.raises(CannotBind, match=os.strerror(errno.EADDRINUSE)):
        ServerWire(server.address)
    for bind in (
        "tcp://127.0.0.1",
        "nonsense",
        "tcp://256.1.1.1:0",
        "ipc:///nowhere/at/all",
        "inproc://x",
    ):
        with pytest.raises(CannotBind):
            ServerWire(bind)
    with pytest.raises(CannotBind, match="pass --advertise"):
        ServerWire("tcp://0.0.0.0:0")
    for identity in ("", "tcp://127.0.0.1:1"):
        with pytest.raises(MisuseError):
            ClientWire(identity)


def test_malformed_address_is_unreachable(client: ClientWire) -> None:
    for address in ("tcp://", "tcp://host", "ipc://" + "x" * 200):
        client.send(address, make_node_stat_request())
        assert [event.peer for event in client.unreachable()] == [address]
    assert client.counters.problems == {"CannotConnect": 3}


def test_connection_limit_evicts_longest_idle_link(wires: Callable[..., Any]) -> None:
    servers = [wires(ServerWire) for _ in range(3)]
    client = wires(ClientWire, "client/a", limits=attrs.evolve(LONG_TIMEOUTS, links_max=2))
    for number in (0, 1, 2, 0):
        client.send(servers[number].address, make_node_stat_request(number))
        assert poll_until(client, servers[number], until=make_message_count_condition(1)) == [
            ("client/a", make_node_stat_request(number))
        ]
        assert len(client._links) <= 2


def test_idle_connection_is_closed_and_reopened(
    server: ServerWire, wires: Callable[..., Any]
) -> None:
    client = wires(ClientWire, "client/a", limits=attrs.evolve(LONG_TIMEOUTS, link_idle_ms=50))
    for number in range(2):
        client.send(server.address, make_node_stat_request(number))
        poll_until(client, server, until=make_message_count_condition(1))
        poll_until(client, server, until=lambda _: not client._links)
    assert client.unreachable() == []
