"""Tests of the ZeroMQ transport with hostile peers, duplicate identities, threads and forks.

They also cover shutdown. No peer may take over another's identity, and nothing may crash.
"""

import os
import pickle
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import attrs
import pytest
import zmq

from pinfold.core import requests
from pinfold.core.ids import Peer
from pinfold.transport.base import MIB, IdentityTaken, MisuseError, WireBusy, WireClosed
from pinfold.transport.codec import decode_message, encode_message, pack_batch, split_batch
from pinfold.transport.envelope import VERSION, Hello, Reject, Welcome
from pinfold.transport.queues import PART_HEADER_BYTES, pack_payload_frame_header
from pinfold.transport.releases import RELEASE
from pinfold.transport.sockets.context import SharedContext
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.open_files import read_descriptors
from tests.support.waiting import WAIT_S, assert_is_prompt, wait_until
from tests.support.zmq_harness import (
    COPY,
    LONG_TIMEOUTS,
    ONE_GREETING,
    SHORT_TIMEOUTS,
    client_fixture,  # noqa: F401
    connect_raw_dealer,
    make_blocks,
    make_guard_released_response,
    make_message_count_condition,
    make_node_stat_request,
    poll_until,
    send_and_flush,
    send_until_received,
    server_fixture,  # noqa: F401
    transport_factory_fixture,  # noqa: F401
)

ROOT = Path(__file__).resolve().parents[2]


def test_duplicate_client_identity_is_refused(
    server: ServerWire, wires: Callable[..., Any]
) -> None:
    impatient = attrs.evolve(LONG_TIMEOUTS, clash_patience_ms=200)
    first, second = wires(ClientWire, "client/a"), wires(ClientWire, "client/a", limits=impatient)
    first.send(server.address, make_node_stat_request(1))
    poll_until(first, server, until=make_message_count_condition(1))
    second.send(server.address, make_node_stat_request(2))
    with pytest.raises(IdentityTaken, match="another client is connected as client/a"):
        poll_until(
            first,
            server,
            second,
            until=lambda received: any(
                message == make_node_stat_request(2) for _, message in received
            ),
        )
    for number in range(20):
        server.send("client/a", make_guard_released_response(number))
    assert len(poll_until(server, first, until=make_message_count_condition(20))) == 20
    first.send(server.address, make_node_stat_request(3))
    assert poll_until(first, server, until=make_message_count_condition(1)) == [
        ("client/a", make_node_stat_request(3))
    ]


@pytest.mark.parametrize("lost_frame", [0, 1], ids=["event", "endpoint"])
@pytest.mark.parametrize("event", [zmq.EVENT_ACCEPTED, zmq.EVENT_HANDSHAKE_SUCCEEDED])
def test_connection_event_may_lose_a_frame(server, wires, monkeypatch, event, lost_frame):
    """That happens if a signal interrupts ZeroMQ's thread while it reports the event."""
    receive = zmq.Socket.recv_multipart
    damaged = []

    def receive_damaged(sock, *args, **kwargs):
        frames = receive(sock, *args, **kwargs)
        if not damaged and frames[0][:2] == event.to_bytes(2, sys.byteorder):
            damaged.append(frames.pop(lost_frame))
        return frames

    monkeypatch.setattr(zmq.Socket, "recv_multipart", receive_damaged)
    patient = attrs.evolve(LONG_TIMEOUTS, connect_ms=60_000)
    client = wires(ClientWire, "client/a", limits=patient)

    def is_received():
        client.send(server.address, make_node_stat_request(1))
        client.poll(5)
        return server.poll(5)

    with assert_is_prompt():
        assert wait_until(is_received, pause_s=0)[0] == ("client/a", make_node_stat_request(1))
    assert damaged


def test_closed_client_frees_its_identity(server: ServerWire, wires: Callable[..., Any]) -> None:
    first = wires(ClientWire, "client/a")
    first.send(server.address, make_node_stat_request(1))
    poll_until(first, server, until=make_message_count_condition(1))
    first.close()
    second = wires(ClientWire, "client/a")
    second.send(server.address, make_node_stat_request(2))
    assert poll_until(second, server, until=make_message_count_condition(1)) == [
        ("client/a", make_node_stat_request(2))
    ]


def test_peer_with_other_metadata_store_id_is_rejected_with_remedy(
    wires: Callable[..., Any],
) -> None:
    server = wires(ServerWire, store_id="store-1")
    foreign_client = wires(ClientWire, "client/s", store_id="store-2", limits=ONE_GREETING)
    new_client = wires(ClientWire, "client/n")
    foreign_client.send(server.address, make_node_stat_request(1))
    poll_until(server, foreign_client, until=lambda _: foreign_client.counters.problems)
    (problem,) = foreign_client.take_problems()
    assert problem.kind == "WrongStore"
    assert "pinfold restore" in problem.detail, (
        "the error must give the remedy for a lost directory disk"
    )
    assert [event.peer for event in foreign_client.unreachable()] == [server.address]
    assert server.counters.problems == {"WrongStore": 1}
    new_client.send(server.address, make_node_stat_request(2))
    assert poll_until(server, new_client, until=make_message_count_condition(1)) == [
        ("client/n", make_node_stat_request(2))
    ]
    # The client learns the store ID from the Welcome, so that it can detect a replaced store.
    assert new_client.store_id == "store-1"


def test_connection_is_bound_to_handshake_identity(server: ServerWire) -> None:
    with ExitStack() as stack:
        dealer = connect_raw_dealer(stack, server.address)
        dealer.send(encode_message(Hello("client/x", "1", RELEASE), "client/x")[0])
        dealer.send(encode_message(make_node_stat_request(1), "client/y")[0])
        dealer.send(encode_message(Hello("client/z", "2", RELEASE), "client/x")[0])
        dealer.send(encode_message(make_node_stat_request(2), "client/x")[0])
        assert poll_until(server, until=make_message_count_condition(1)) == [
            ("client/x", make_node_stat_request(2))
        ]
        assert server.counters.problems == {"WrongSource": 2}
        welcome = decode_message([dealer.recv()])[1]
        assert (type(welcome), welcome.nonce) == (Welcome, "1")
        rejection = decode_message([dealer.recv()])[1]
        assert isinstance(rejection, Reject)
        assert rejection.reason == "WrongSource"


def test_client_limit_admits_new_client_when_one_leaves(wires: Callable[..., Any]) -> None:
    server = wires(ServerWire, limits=attrs.evolve(LONG_TIMEOUTS, clients_max=2))
    one, two, three = (wires(ClientWire, f"client/{n}") for n in (1, 2, 3))
    for wire in (one, two):
        wire.send(server.address, make_node_stat_request())
    poll_until(server, one, two, until=make_message_count_condition(2))
    three.send(server.address, make_node_stat_request(3))
    poll_until(server, three, until=lambda _: three.counters.problems.get("WireBusy"))
    one.close()
    received = send_until_received(three, server, make_node_stat_request(3))
    assert received[0] == ("client/3", make_node_stat_request(3))


def test_reconnecting_client_replaces_old_connection(server: ServerWire) -> None:
    with ExitStack() as stack:
        context = stack.enter_context(zmq.Context())
        dealers = []
        # The older connection looks alive until its failure is detected.
        for number in range(2):
            dealer = stack.enter_context(context.socket(zmq.DEALER))
            dealer.setsockopt(zmq.LINGER, 0)
            dealer.setsockopt(zmq.RCVTIMEO, int(WAIT_S * 1_000))
            dealer.setsockopt(zmq.ROUTING_ID, b"same client process")
            dealer.connect(server.address)
            dealer.send(encode_message(make_node_stat_request(number), "client/a")[0])
            assert poll_until(server, until=make_message_count_condition(1)) == [
                ("client/a", make_node_stat_request(number))
            ]
            dealers.append(dealer)
        server.send("client/a", make_guard_released_response(1))
        server.poll(10)
        assert decode_message([dealers[1].recv()]) == (
            server.address,
            make_guard_released_response(1),
        )
        assert dealers[0].poll(50) == 0
    assert server.counters.rejections == 0


class FileCreatingPickle:
    """An object that creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return (Path.touch, (self.path,))


def test_server_counts_malformed_frames_and_continues(
    server: ServerWire, client: ClientWire, tmp_path: Path
) -> None:
    marker = tmp_path / "marker"
    head, *payload = encode_message(
        requests.Write(Peer("x"), "t", COPY, (0,), (0,), (bytes(MIB),)), "client/x"
    )
    bad: list[list[bytes]] = [
        [b""],
        [b"\x00" * 100],
        [b"PF"],
        [pickle.dumps(FileCreatingPickle(marker))],
        [pack_batch([b"\x91" * 50_000])],
        [bytes(head), b"x" * 16],
        [bytes(head)[:-3]],
        [pack_payload_frame_header(1, 1)[:-1]],
        [b"a", b"b", b"c", b"d", b"e", b"f"],
        [bytes(encode_message(make_node_stat_request(1), "client/x")[0]), b"more"],
    ]
    with ExitStack() as stack:
        dealer = connect_raw_dealer(stack, server.address)
        dealer.send(encode_message(Hello("client/x", "1", RELEASE), "client/x")[0])
        for frames in bad:
            dealer.send_multipart(frames)
        poll_until(server, until=lambda _: sum(server.counters.problems.values()) == len(bad))
        assert set(server.counters.problems) == {"BadBytes"}
        # Send four kinds of bad input: a payload frame without a header, a frame of the wrong size,
        # a message that another header interrupts, and a message with an unrelated message between
        # its frames.
        dealer.send(pack_payload_frame_header(1, 9) + b"x")
        dealer.send(head)
        dealer.send(pack_payload_frame_header(1, 1) + b"too short")
        dealer.send(head)
        dealer.send(head)
        dealer.send(encode_message(make_node_stat_request(5), "client/x")[0])
        dealer.send(pack_payload_frame_header(1, 1) + bytes(payload[0]))
        dealer.send(pack_payload_frame_header(1, 1) + bytes(payload[0]))
        client.send(server.address, make_node_stat_request(6))
        received = poll_until(
            server,
            client,
            until=lambda received: len(received) == 3 and server.counters.stray_parts == 2,
        )
    assert sorted(message.token for _, message in received) == ["5", "6", "t"]
    assert server.counters.incomplete == 2
    assert not marker.exists()
    assert {problem.kind for problem in server.take_problems()} == {"BadBytes"}


def test_damaged_message_does_not_drop_other_messages_in_its_batch(server: ServerWire) -> None:
    good = [
        bytes(split_batch(encode_message(make_node_stat_request(number), "client/x")[0])[0])
        for number in (1, 2)
    ]
    with ExitStack() as stack:
        connect_raw_dealer(stack, server.address).send(
            pack_batch([good[0], good[0][:-1], b"", good[1]])
        )
        assert poll_until(server, until=make_message_count_condition(2)) == [
            ("client/x", make_node_stat_request(1)),
            ("client/x", make_node_stat_request(2)),
        ]
    assert server.counters.problems == {"BadBytes": 2}


def test_version_mismatch_is_reported_on_both_sides(server: ServerWire) -> None:
    with ExitStack() as stack:
        dealer = connect_raw_dealer(stack, server.address)
        head = bytearray(encode_message(make_node_stat_request(1), "client/x")[0])
        head[2] = VERSION + 1
        dealer.send(bytes(head))
        poll_until(server, until=lambda _: server.counters.problems)
        (problem,) = server.take_problems()
        assert problem.kind == "WrongVersion"
        assert f"version {VERSION + 1}" in problem.detail
        assert decode_message([dealer.recv()])[1].reason == "WrongVersion"


def test_oversize_frame_disconnects_only_its_sender(wires: Callable[..., Any]) -> None:
    limits = attrs.evolve(LONG_TIMEOUTS, frame_bytes_max=2 * MIB, head_bytes_max=MIB)
    server = wires(ServerWire, limits=limits)
    client = wires(ClientWire, "client/a")
    with ExitStack() as stack:
        dealer = connect_raw_dealer(stack, server.address)
        dealer.send(bytes(3 * MIB))
        dealer.send(bytes(MIB + 1))
        client.send(server.address, make_node_stat_request(1))
        poll_until(server, client, until=make_message_count_condition(1))
        poll_until(server, until=lambda _: server.counters.problems.get("Oversize"))
    assert server.counters.bytes_received < 2 * MIB


def test_server_ignores_non_zmq_connections(server: ServerWire, client: ClientWire) -> None:
    host, port = server.address.removeprefix("tcp://").split(":")
    with (
        socket.create_connection((host, int(port))) as http_client,
        socket.create_connection((host, int(port))),
    ):
        http_client.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 100)
        client.send(server.address, make_node_stat_request(1))
        assert poll_until(server, client, until=make_message_count_condition(1)) == [
            ("client/a", make_node_stat_request(1))
        ]


def test_server_that_ignores_handshake_is_unreachable(wires: Callable[..., Any]) -> None:
    client = wires(ClientWire, "client/a", limits=SHORT_TIMEOUTS)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as silent_server:
        silent_server.setsockopt(zmq.LINGER, 0)
        port = silent_server.bind_to_random_port("tcp://127.0.0.1")
        client.send(f"tcp://127.0.0.1:{port}", make_node_stat_request(1))
        poll_until(client, until=lambda _: client.unreachable())
        assert client.counters.abandoned == 1


def test_oversize_response_is_reported_not_raised(wires: Callable[..., Any]) -> None:
    server = wires(ServerWire, limits=attrs.evolve(LONG_TIMEOUTS, message_bytes_max=64 * MIB))
    server.send("client/a", make_blocks(1, *[bytes(16 * MIB)] * 5))
    assert server.counters.refused_oversize == 1
    assert [problem.kind for problem in server.take_problems()] == ["Oversize"]
    with pytest.raises(MisuseError):
        server.send("client/a", object())


def test_other_threads_cannot_call_send_but_can_queue_with_post(
    server: ServerWire, client: ClientWire
) -> None:
    failures: list[str] = []

    def post_messages(name: str) -> None:
        try:
            client.send(server.address, make_node_stat_request())
        except MisuseError as error:
            failures.append(str(error))
        for number in range(200):
            client.post(server.address, requests.NodeStat(Peer(name), str(number)))

    threads = [threading.Thread(target=post_messages, args=(f"client/{n}",)) for n in range(4)]
    for thread in threads:
        thread.start()
    received = poll_until(client, server, until=make_message_count_condition(800))
    for thread in threads:
        thread.join()
    assert len(failures) == 4
    for n in range(4):
        assert [
            int(message.token) for _, message in received if message.client == f"client/{n}"
        ] == list(range(200))


def test_cross_thread_queue_is_bounded_and_reports_invalid_messages(
    wires: Callable[..., Any],
) -> None:
    client = wires(ClientWire, "client/a", limits=attrs.evolve(LONG_TIMEOUTS, posts_max=2))
    client.post("client/b", object())
    client.post("client/b", make_node_stat_request())
    with pytest.raises(WireBusy):
        client.post("client/b", make_node_stat_request())
    client.poll(10)
    assert [problem.kind for problem in client.take_problems()] == ["MisuseError"]
    client.close()
    client.wake()
    with pytest.raises(WireClosed):
        client.post("client/b", make_node_stat_request())


def test_sockets_start_with_bounded_linger_and_queues(server: ServerWire) -> None:
    server.send(server.address, make_node_stat_request())
    ((_, dealer),) = server._links.values()
    for zmq_socket in (server._router.socket, dealer.socket):
        assert zmq_socket.getsockopt(zmq.LINGER) == LONG_TIMEOUTS.linger_ms
        assert 0 < zmq_socket.getsockopt(zmq.SNDHWM) <= LONG_TIMEOUTS.socket_frames
        assert (
            zmq_socket.getsockopt(zmq.MAXMSGSIZE)
            == LONG_TIMEOUTS.frame_bytes_max + PART_HEADER_BYTES
        )
        # With a bounded receive queue, ZeroMQ's heartbeats can abort the process.
        assert zmq_socket.getsockopt(zmq.HEARTBEAT_IVL) == 0
        assert zmq_socket.getsockopt(zmq.TCP_MAXRT) == LONG_TIMEOUTS.untaken_ms
    # A restarted server must not receive stale queued messages.
    assert dealer.socket.getsockopt(zmq.IMMEDIATE) == 1


def test_close_is_bounded_and_counts_unsent_messages(wires: Callable[..., Any]) -> None:
    with socket.socket() as silent, socket.socket() as other:
        for listener in (silent, other):
            listener.bind(("127.0.0.1", 0))
            listener.listen()  # accepts connections but never responds
        client = wires(
            ClientWire, "client/a", limits=attrs.evolve(LONG_TIMEOUTS, connect_ms=60_000)
        )
        for listener in (silent, other):
            for number in range(10):
                client.send(
                    f"tcp://127.0.0.1:{listener.getsockname()[1]}", make_node_stat_request(number)
                )
        client.poll(20)
        with assert_is_prompt():
            assert client.close() == 20
        assert client.close() == 0
        for call in (
            lambda: client.send("client/b", make_node_stat_request()),
            lambda: client.poll(0),
        ):
            with pytest.raises(WireClosed):
                call()


def test_lost_connection_frees_partial_message(
    wires: Callable[..., Any], client: ClientWire
) -> None:
    server = wires(ServerWire)
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    envelope, _, _ = server._encode_outgoing("client/a", make_blocks(1, bytes(1 << 20)))
    server._router.send(client._derive_routing_id(server.address), pack_batch([envelope]))
    poll_until(client, until=lambda _: client._assembler._bytes)
    server.close()
    poll_until(client, until=lambda _: client.counters.incomplete)
    assert client._assembler._bytes == 0


def test_close_flushes_queued_messages(server: ServerWire) -> None:
    unsent: list[int] = []

    def send_and_close() -> None:
        client = ClientWire("client/a", limits=attrs.evolve(LONG_TIMEOUTS, linger_ms=5_000))
        client.send(server.address, make_blocks(1, *[bytes(MIB)] * 8))
        client.send(server.address, make_node_stat_request(2))
        unsent.append(client.close())

    thread = threading.Thread(target=send_and_close)
    thread.start()
    received = poll_until(server, until=make_message_count_condition(2))
    thread.join()
    assert [message.token for _, message in received] == ["1", "2"]
    assert unsent == [0]


@pytest.mark.parametrize("wires", ["near", "far"], indirect=True)
@pytest.mark.parametrize("closer", [ClientWire, ServerWire])
def test_close_flushes_to_a_peer_that_is_still_sending(wires, closer):
    """Input for a closed socket resets the connection, which discards the kernel's buffers."""
    limits = attrs.evolve(LONG_TIMEOUTS, linger_ms=5_000)
    server = wires(ServerWire, limits=limits)
    client = wires(ClientWire, "client/a", limits=limits)
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    # A client gives up a link, with its unread input, once ZeroMQ reports the server's end.
    client._process_connection_events = lambda _, dealer: dealer.take_state_changes()
    ends = [(client, server.address), (server, "client/a")]
    if closer is ServerWire:
        ends.reverse()
    sender, receiver_name = ends[0]
    receiver, sender_name = ends[1]
    received = []

    def send_and_receive():
        for _ in range(2):  # over TCP, only the second write after a close fails
            send_and_flush(receiver, sender_name, make_guard_released_response(0))
        received.extend(message.token for _, message in receiver.poll(2))

    # The receiver runs only while the sender waits, so it is always behind.
    wait = sender._selector.run_once
    sender._selector.run_once = lambda wait_ms: send_and_receive() or wait(min(wait_ms, 1))
    sender.send(receiver_name, make_blocks(1, *[bytes(MIB)] * 8))
    sender.send(receiver_name, make_guard_released_response(2))
    assert sender.close() == 0
    wait_until(lambda: send_and_receive() or len(received) >= 2, "both arrive", pause_s=0)
    assert received == ["1", "2"]


@pytest.mark.parametrize("kind", [ClientWire, ServerWire])
def test_close_releases_the_epoll_descriptor(kind):
    with kind("client/a") if kind is ClientWire else kind() as wire:
        descriptor = Path(f"/proc/self/fd/{wire._selector._epoll.fileno()}")
        assert "eventpoll" in str(descriptor.readlink())
    assert "eventpoll" not in str(read_descriptors().get(descriptor))


def test_close_from_another_thread_interrupts_poll(
    server: ServerWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    timer = threading.Timer(0.05, server.close)
    run_once = server._run_once

    def start_timer_and_run(until_ms: int) -> None:
        if timer.ident is None:  # only now, so that the close cannot precede the poll
            timer.start()
        run_once(until_ms)

    monkeypatch.setattr(server, "_run_once", start_timer_and_run)
    with assert_is_prompt(), pytest.raises(WireClosed, match="by another thread"):
        server.poll(60_000)
    timer.join()


FORK_SCRIPT = """
import os, sys
from pinfold.core.requests import NodeStat
from pinfold.transport.base import MisuseError
from pinfold.transport.zmq import ClientWire, ServerWire
server = ServerWire()
client = ClientWire("client/parent")
client.send(server.address, NodeStat("x", "1"))
while not server.poll(5): client.poll(5)
child = os.fork()
if child == 0:
    for call in (
        lambda: server.poll(0),
        lambda: client.send(server.address, 1),
        client.wake,
        lambda: client.post("a", 1),
    ):
        try: call()
        except MisuseError as error: assert "fork" in str(error)
        else: sys.exit(3)
    client.close(); server.close()
    with ClientWire("client/child") as own:
        own.send(server.name, NodeStat("x", "2"))
        while not own.poll(1000): pass
    sys.exit(0)
got = []
while not got: got = server.poll(1000)
assert got == [("client/child", NodeStat("x", "2"))], got
server.send("client/child", NodeStat("x", "3"))
server.poll(50)
assert os.waitpid(child, 0)[1] == 0
client.send(server.address, NodeStat("x", "4"))
client.poll(5)
got = []
while not got: client.poll(5); got = server.poll(5)
assert got == [("client/parent", NodeStat("x", "4"))], got
client.close(); server.close()
print("survived")
"""


@pytest.mark.processes
def test_forked_child_cannot_use_or_break_parent_wire() -> None:
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    result = subprocess.run(
        [sys.executable, "-c", FORK_SCRIPT],
        env=env,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert (result.returncode, result.stdout) == (0, "survived\n"), result.stderr


def test_context_of_a_forks_parent_is_kept_from_the_collector(monkeypatch) -> None:
    """Its destructor would wait for threads that only the parent has."""
    shared = SharedContext()
    inherited = weakref.ref(shared.acquire())
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)
        assert shared.acquire() is not inherited()
        shared.release()
    assert inherited() is not None
    inherited().term()
