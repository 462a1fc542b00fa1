"""ZeroMQ's message loss and hangs, tested with real loopback sockets."""

import random
import socket
import threading
from contextlib import ExitStack
from typing import Any

import attrs
import pytest
import zmq

from pinfold.core import commands as commands
from pinfold.core import orders, requests
from pinfold.core.answers import Answered, Created
from pinfold.core.audit import audit_cluster
from pinfold.core.client import Client
from pinfold.core.client.calls import AskNode, Call, Done
from pinfold.core.client.state import ClientConfig
from pinfold.core.events import PeerUnreachable, Tick
from pinfold.core.ids import CopyId, NodeName, Peer, State, manifest_hash
from pinfold.core.reports import Report
from pinfold.processes.probe import find_free_port
from pinfold.transport.base import MisuseError, WireBusy, WireClosed
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.cases import zmq_world
from tests.cases.embedded_world import make_put
from tests.cases.zmq_world import (
    Endpoint,
    make_store,
    run_endpoints_until_condition,
    start_directory,
    start_node,
)
from tests.support.waiting import Stopwatch, assert_is_prompt, wait_until
from tests.support.zmq_harness import (
    LONG_TIMEOUTS,
    make_blocks,
    make_node_stat_request,
    send_until_received,
    send_until_unreachable,
)

pytestmark = pytest.mark.processes

TEST_CLIENT = Peer("client/hand")
LOOPBACK = "tcp://127.0.0.1:0"


def open_directory_session(directory: Endpoint) -> int:
    response = directory.run_command(commands.OpenSession(TEST_CLIENT, "hand", lease_ms=60_000))
    session: int = response.answer.session
    return session


def write_group(
    directory: Endpoint, node: Endpoint, session: int, number: int, *, drop_reports: bool = False
) -> CopyId:
    """Write one group by stepping the directory and the node directly, and return its copy ID.

    Only the directory's order uses the transport. With `drop_reports`, the node's reports are lost.
    """
    put = make_put(f"g{number}")
    command = commands.Command(TEST_CLIENT, session, number, number, commands.Create(put.spec))  # type: ignore[arg-type]
    created = directory.run_command(command)
    assert isinstance(created, Created)
    run_endpoints_until_condition(
        directory, node, until=lambda: created.copy in node.machine.state.copies
    )
    block_numbers = tuple(range(len(put.checksums)))
    node.handle_event(
        requests.Write(
            TEST_CLIENT, f"w{number}", created.copy, block_numbers, put.checksums, put.data
        )
    )
    node.should_drop = (
        (lambda message: isinstance(message, Report)) if drop_reports else (lambda message: False)
    )
    manifest = manifest_hash(put.spec.checksum, put.spec.sizes, put.checksums)
    node.handle_event(requests.EndWrite(TEST_CLIENT, f"e{number}", created.copy, manifest))
    return created.copy


def is_group_of_copy_stored_on_node(directory: Endpoint, copy: CopyId) -> bool:
    state = directory.machine.state
    group = state.groups.get(state.group_of.get(copy))
    return group is not None and group.state is State.LOCAL


def test_c47_messages_lost_before_connect_are_detected() -> None:
    """kuzzle #2773 (also vLLM #18722 and libzmq #2826).

    A joining node subscribed on one channel and took a snapshot on another. ZeroMQ connects in the
    background, so messages published in between were lost unnoticed.

    In pinfold, no message is sent before the handshake, and undeliverable messages are reported.
    The order number in the next heartbeat reveals a lost order even if no other order follows, and
    the directory sends the order again.

    Source: kuzzleio/kuzzle issue #2773 (also vllm-project/vllm PR #18722, zeromq/libzmq #2826).
    Checks: INV-1, LIVE-1; Fencing; Reconciliation.
    """
    with ExitStack() as stack:
        address = f"tcp://127.0.0.1:{find_free_port()}"
        early = stack.enter_context(ClientWire("client/early", limits=LONG_TIMEOUTS))
        for number in range(20):
            early.send(address, make_node_stat_request(number))  # the server is not listening yet
        early.poll(20)
        server = stack.enter_context(zmq_world.bind_server(address))
        unreachable: list[PeerUnreachable] = []
        received = zmq_world.poll_transports_until_condition(
            early,
            server,
            until=lambda received: (
                len(received) == 20 or unreachable.extend(early.unreachable()) or unreachable
            ),
        )
        assert [message.token for _, message in received] == [
            str(number) for number in range(20)
        ] or unreachable

        directory = start_directory(LOOPBACK, make_store())
        stack.enter_context(directory.wire)
        node = start_node(directory.wire.address)
        stack.enter_context(node.wire)
        run_endpoints_until_condition(directory, node, until=lambda: is_node_ready(directory))
        session = open_directory_session(directory)
        directory.should_drop = lambda message: (
            isinstance(message, orders.Order) and not directory.dropped
        )
        created = directory.run_command(
            commands.Command(TEST_CLIENT, session, 1, 1, commands.Create(make_put("G").spec))
        )  # type: ignore[arg-type]
        assert len(directory.dropped) == 1
        assert created.copy not in node.machine.state.copies
        run_endpoints_until_condition(
            directory, node, until=lambda: created.copy in node.machine.state.copies
        )
        assert node.machine.state.link.number > directory.dropped[0].number


def is_node_ready(directory: Endpoint, name: str = "n1") -> bool:
    link = directory.machine.state.membership.links.get(NodeName(name))
    return link is not None and link.ready


def test_c48_inventory_repairs_state_after_lost_reports() -> None:
    """llm-d router #1737.

    A subscriber read a sequence number from each batch of events but never checked it. A brief
    outage or a full high-water mark silently lost batches, and the location index drifted.

    In this test, most of a node's reports are lost. Then the directory restarts in a new term while
    the node loses a copy. Each time, the next inventory, which carries its term and last order
    number, reconciles directory and node.

    Source: llm-d/llm-d-router issue #1737. Checks: INV-1, ROUTE-1, LIVE-1; Reconciliation;
    Directory restart and restore.
    """
    rng = random.Random(1)
    with ExitStack() as stack:
        store = make_store()
        directory = start_directory(LOOPBACK, store)
        stack.callback(directory.wire.close)
        node = start_node(directory.wire.address, inventory_ms=300)
        stack.enter_context(node.wire)
        run_endpoints_until_condition(directory, node, until=lambda: is_node_ready(directory))
        session = open_directory_session(directory)
        copies = [
            write_group(directory, node, session, number, drop_reports=rng.random() < 0.7)
            for number in range(1, 13)
        ]
        assert len(node.dropped) >= 4
        node.should_drop = lambda message: False
        run_endpoints_until_condition(
            directory,
            node,
            until=lambda: all(is_group_of_copy_stored_on_node(directory, copy) for copy in copies),
        )
        assert run_audit_and_list_finding_kinds(directory, node) == []

        address = directory.wire.address
        directory.wire.close()
        lost_copy = copies[3]
        tier = next(iter(node.executor._tier_set.tiers.values()))
        tier.lose(lost_copy)
        # The node detects the loss while the directory is down.
        node.handle_event(requests.Read(TEST_CLIENT, "r", lost_copy, (0,)))
        assert (
            lost_copy not in node.machine.state.copies
            or not node.machine.state.copies[lost_copy].places
        )
        restarted = start_directory(address, store)
        stack.enter_context(restarted.wire)
        assert is_group_of_copy_stored_on_node(restarted, lost_copy)
        run_endpoints_until_condition(
            restarted, node, until=lambda: not is_group_of_copy_stored_on_node(restarted, lost_copy)
        )
        run_endpoints_until_condition(
            restarted, node, until=lambda: run_audit_and_list_finding_kinds(restarted, node) == []
        )
        assert all(
            is_group_of_copy_stored_on_node(restarted, copy) for copy in copies if copy != lost_copy
        )


def run_audit_and_list_finding_kinds(directory: Endpoint, node: Endpoint) -> list[str]:
    inventories = {NodeName("n1"): node.machine.inventory()}
    found = audit_cluster(
        directory.machine.state, inventories, directory.machine.config, holds_expected=True
    )
    return [finding.kind for finding in found]


def test_c94_send_to_full_pipe_is_reported() -> None:
    """PrimeIntellect verifiers #951 (also libzmq #2037).

    A ROUTER socket whose pipe to a peer is full drops the message and reports success. The peer
    waited ten hours for a response.

    In pinfold, each of 1,000 responses to a peer that does not read is delivered, reported as
    refused, or reported as abandoned. A repeated request gets the same response and takes effect
    once. A peer that has left is reported as unreachable.

    Source: PrimeIntellect-ai/verifiers PR #951 (also zeromq/libzmq issue #2037). Checks: ANSWER-1,
    ONCE-1; Exactly-once, ordered commands; Limits.
    """
    limits = attrs.evolve(LONG_TIMEOUTS, socket_frames=8, outbox_messages_max=100)
    with ExitStack() as stack:
        stack.enter_context(zmq_world.disable_direct_sockets())
        server = stack.enter_context(ServerWire(limits=limits))
        client = stack.enter_context(ClientWire("client/a", limits=limits))
        client.send(server.address, make_node_stat_request(0))
        zmq_world.poll_transports_until_condition(client, server, until=lambda received: received)
        data = bytes(20_000)
        for number in range(1_000):
            server.send("client/a", make_blocks(number, data))
        counters = server.counters
        assert counters.accepted + counters.refused_full == 1_000
        assert counters.refused_full > 0
        assert [event.peer for event in server.unreachable()] == ["client/a"]
        received = zmq_world.poll_transports_until_condition(
            client,
            server,
            until=lambda received: len(received) == counters.accepted - counters.abandoned,
        )
        assert len({message.token for _, message in received}) == len(received)

        directory = start_directory(LOOPBACK, make_store())
        stack.enter_context(directory.wire)
        directory.driver._replies = None  # send responses over the transport
        open_request = commands.OpenSession(Peer("client/a"), "once")
        for _ in range(2):
            client.send(directory.wire.address, open_request)
        responses: list[Any] = []
        run_endpoints_until_condition(
            directory, until=lambda: responses.extend(client.poll(2)) or len(responses) == 2
        )
        assert len({message.answer.session for _, message in responses}) == 1
        session = responses[0][1].answer.session
        command = commands.Command(Peer("client/a"), session, 1, 1, commands.ReleaseRequest("r"))
        for _ in range(2):
            client.send(directory.wire.address, command)
        run_endpoints_until_condition(
            directory, until=lambda: responses.extend(client.poll(2)) or len(responses) == 4
        )
        assert responses[2] == responses[3]
        assert isinstance(responses[2][1], Answered)

        client.close()
        send_until_unreachable(server, "client/a")


def test_c96_dead_peer_with_full_pipe_blocks_no_send() -> None:
    """libzmq #2348 (#4665).

    With the option that reports undeliverable messages, a send to a full pipe blocks. If the peer
    then dies, the send never returns and the node stalls.

    In pinfold, sends never block. The full pipe is reported, other peers are served, and a
    restarted peer gets a new pipe.

    Source: zeromq/libzmq issue #2348 (PR #4665). Checks: ANSWER-1; Limits; Bounded work.
    """
    limits = attrs.evolve(LONG_TIMEOUTS, socket_frames=4, outbox_messages_max=50)
    with ExitStack() as stack:
        stack.enter_context(zmq_world.disable_direct_sockets())
        sender = stack.enter_context(ServerWire(limits=limits))
        other = stack.enter_context(ServerWire(limits=limits))
        dying_peer = ServerWire(limits=limits)
        stack.callback(dying_peer.close)
        sender.send(dying_peer.address, make_node_stat_request(0))
        zmq_world.poll_transports_until_condition(
            sender, dying_peer, until=lambda received: received
        )
        sender.send(other.address, make_node_stat_request(0))
        zmq_world.poll_transports_until_condition(sender, other, until=lambda received: received)
        slow_sends = 0  # a stall of the host delays one send, but a blocking pipe delays each
        for number in range(400):
            stopwatch = Stopwatch()
            sender.send(dying_peer.address, make_blocks(number, bytes(200_000)))
            slow_sends += stopwatch.elapsed_s >= 0.2
            assert slow_sends < 2, "sends block on a peer that does not read"
            if sender.counters.refused_full:
                break
        assert sender.counters.refused_full
        assert [event.peer for event in sender.unreachable()] == [dying_peer.address]
        dying_peer.close()
        sender.send(other.address, make_node_stat_request(1))
        assert zmq_world.poll_transports_until_condition(
            sender, other, until=lambda received: received
        )[-1][1] == make_node_stat_request(1)
        unreachable: list[PeerUnreachable] = []
        zmq_world.poll_transports_until_condition(
            sender, other, until=lambda _: unreachable.extend(sender.unreachable()) or unreachable
        )
        assert unreachable[0].peer == dying_peer.address
        restarted_peer = stack.enter_context(zmq_world.bind_server(dying_peer.address, limits))
        request = make_node_stat_request(9)
        wait_until(
            lambda: any(
                message == request
                for _, message in send_until_received(sender, restarted_peer, request)
            ),
            "the restarted peer receives",
        )


def test_c97_late_response_matches_only_its_request() -> None:
    """libzmq #1695 (fixed by #1862; also pyzmq #1288).

    After a timeout, the next request was sent, and the late response to the first was taken for the
    response to the second.

    In pinfold, each request has a unique token, which includes the sender's boot ID and is echoed
    in the response. Twenty calls each get their own response from shuffled, duplicated responses
    over a real transport. A late response completes no other call.

    Source: zeromq/libzmq issue #1695 (fix PR #1862; also zeromq/pyzmq issue #1288). Checks: ONCE-1;
    Exactly-once, ordered commands; Reads.
    """
    with ExitStack() as stack:
        server = stack.enter_context(ServerWire(limits=LONG_TIMEOUTS))
        wire = stack.enter_context(ClientWire("client/a", limits=LONG_TIMEOUTS))
        client = Client(
            ClientConfig(Peer("client/a"), (Peer("directory/0"),), "boot-1", node_attempt_ms=60_000)
        )
        sent: list[Any] = []
        for number in range(20):
            ready = client.step(
                Call(number, AskNode(server.address, requests.NodeStat(Peer(""), ""))), 1_000
            )
            sent += [send.message for send in ready.send]
            for send in ready.send:
                wire.send(send.target, send.message)
        received_requests = [
            message
            for _, message in zmq_world.poll_transports_until_condition(
                wire, server, until=lambda received: len(received) == 20
            )
        ]
        assert [message.token for message in received_requests] == [
            message.token for message in sent
        ]
        first = client.step(
            Call("late", AskNode(server.address, requests.NodeStat(Peer(""), "")), 10), 1_000
        )
        timed_out = client.step(Tick(), 1_020)
        assert [reply.target for reply in timed_out.reply] == ["late"]
        responses = [make_node_status(message.token) for message in received_requests] * 2 + [
            make_node_status(first.send[0].message.token),
            make_node_status("boot-0.1"),
        ]
        random.Random(3).shuffle(responses)
        for response in responses:
            server.send("client/a", response)
        replies: dict[Any, Any] = {}
        for _, message in zmq_world.poll_transports_until_condition(
            server, wire, until=lambda received: len(received) == len(responses)
        ):
            for reply in client.step(message, 1_030).reply:
                assert reply.target not in replies
                replies[reply.target] = reply.message
        assert len(replies) == 20
        for number in range(20):
            done = replies[number]
            assert isinstance(done, Done)
            assert done.value.boot == f"for {sent[number].token}"


def make_node_status(token: str) -> requests.NodeStatus:
    return requests.NodeStatus(NodeName("n1"), token, f"for {token}", 1, 1, 1, (), 0, (), ())


def test_c98_close_is_bounded_and_counts_unsent_messages() -> None:
    """pyzmq #102, #837 (also libzmq #2586).

    Messages that a dead peer never received blocked shutdown indefinitely. Setting the linger
    period late, or on the wrong call, did not help.

    In pinfold, every socket has a bounded linger period from its creation. On every exit path, a
    close finishes within two such periods and reports the number of unsent messages.

    Source: zeromq/pyzmq issue #102, #837 (also zeromq/libzmq #2586). Checks: ANSWER-1; Limits.
    """
    with ExitStack() as stack:
        server = stack.enter_context(ServerWire(limits=LONG_TIMEOUTS))
        server.send(server.address, make_node_stat_request())
        ((_, dealer),) = server._links.values()
        for zmq_socket in (server._router.socket, dealer.socket):
            assert zmq_socket.getsockopt(zmq.LINGER) == LONG_TIMEOUTS.linger_ms
            assert zmq_socket.getsockopt(zmq.SNDHWM) == LONG_TIMEOUTS.socket_frames

        dead = stack.enter_context(socket.socket())
        dead.bind(("127.0.0.1", 0))
        dead.listen()  # accepts connections but never responds
        for fails in (False, True):
            with assert_is_prompt():
                unsent = -1
                try:
                    with ClientWire(
                        "client/a", limits=attrs.evolve(LONG_TIMEOUTS, connect_ms=60_000)
                    ) as client:
                        for number in range(10):
                            client.send(
                                f"tcp://127.0.0.1:{dead.getsockname()[1]}",
                                make_node_stat_request(number),
                            )
                        client.poll(20)
                        if fails:
                            raise KeyError("something else")
                        unsent = client.close()
                except KeyError:
                    unsent = client.counters.abandoned
            assert unsent == client.counters.abandoned == 10
            with pytest.raises(WireClosed):
                client.send("client/b", make_node_stat_request())


def test_c99_socket_use_from_other_thread_is_refused() -> None:
    """pyzmq #2043, #2094.

    ZeroMQ sockets are not thread-safe. Sending and receiving from two threads crashed the process
    hours later, with an assertion failure inside the library.

    In pinfold, a call from another thread is refused before it touches the socket. Other threads
    use `post`, which keeps each thread's order and loses nothing. A post after the close raises
    `WireClosed`.

    Source: zeromq/pyzmq issue #2043, #2094. Checks: DET-1; Limits.
    """
    refused: list[str] = []
    with ExitStack() as stack:
        server = stack.enter_context(ServerWire(limits=LONG_TIMEOUTS))
        client = stack.enter_context(ClientWire("client/a", limits=LONG_TIMEOUTS))

        def call_from_other_thread() -> None:
            for call in (
                lambda: client.send(server.address, make_node_stat_request()),
                lambda: client.poll(0),
            ):
                try:
                    call()
                except MisuseError as error:
                    refused.append(str(error))

        def post_messages(name: str) -> None:
            for number in range(200):
                client.post(server.address, requests.NodeStat(Peer(name), str(number)))

        other_thread = threading.Thread(target=call_from_other_thread)
        other_thread.start()
        other_thread.join()
        assert len(refused) == 2
        posters = [threading.Thread(target=post_messages, args=(f"client/{n}",)) for n in range(4)]
        for thread in posters:
            thread.start()
        received = zmq_world.poll_transports_until_condition(
            client, server, until=lambda received: len(received) == 800
        )
        for thread in posters:
            thread.join()
        for n in range(4):
            assert [
                message.token for _, message in received if message.client == f"client/{n}"
            ] == [str(i) for i in range(200)]
        client.close()
        late: list[type] = []

        def post_after_close() -> None:
            try:
                client.post(server.address, make_node_stat_request())
            except (WireClosed, WireBusy) as error:
                late.append(type(error))

        thread = threading.Thread(target=post_after_close)
        thread.start()
        thread.join()
        assert late == [WireClosed]
