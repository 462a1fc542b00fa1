"""What a `Router` and a `Dealer` know of their connections, and which ones they close."""

import os
import socket
from contextlib import ExitStack, closing

import attrs
import pytest
import zmq

from pinfold.core.errors import WorldError
from pinfold.transport.base import MIB
from pinfold.transport.queues import InFlightFrames
from pinfold.transport.sockets import Dealer, Router, generate_key_pair
from tests.support.waiting import WAIT_S, wait_until
from tests.support.zmq_harness import LONG_TIMEOUTS

ROUTING_ID = b"peer"


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def open_router(stack, bind="tcp://127.0.0.1:0", **options):
    return stack.enter_context(closing(Router(bind, LONG_TIMEOUTS, **options)))


def connect_dealer(stack, router):
    """Return a dealer whose first message is the last that the router has received."""
    dealer = stack.enter_context(closing(Dealer(router.address, ROUTING_ID, LONG_TIMEOUTS)))

    def call_after_authentication(function):
        if router.zap_handler:
            router.zap_handler.answer_requests(0)
        return function()

    wait_until(lambda: call_after_authentication(lambda: dealer.send(b"hello")), pause_s=0.002)
    wait_until(lambda: call_after_authentication(router.receive), pause_s=0.002)
    return dealer


def connect_stranger(stack, router, now_ms):
    port = int(router.address.rpartition(":")[2])
    stranger = stack.enter_context(socket.create_connection(("127.0.0.1", port), WAIT_S))
    stranger.recv(1)  # ZeroMQ's greeting follows the accept event
    router.track_connections(now_ms)
    return stranger


def test_only_large_frames_wait_for_a_peer_that_does_not_read(stack):
    # Without a kernel's buffers in between, ZeroMQ holds every frame.
    router = open_router(stack, f"inproc://{os.urandom(8).hex()}")
    connect_dealer(stack, router)
    in_flight = InFlightFrames(attrs.evolve(LONG_TIMEOUTS, untaken_bytes_max=2 * MIB))
    results = [router.send(ROUTING_ID, bytes(size), in_flight) for size in (MIB, MIB, MIB, 100)]
    assert results == [True, True, False, True]


def test_each_send_is_reported_for_the_selector(stack):
    router = open_router(stack)
    connect_dealer(stack, router)
    used = []
    router.on_send = used.append
    router.send(ROUTING_ID, b"welcome")
    assert used == [router.socket]


def test_deferred_dealer_has_no_address_until_it_is_given_one(stack):
    router = open_router(stack)
    dealer = Dealer(router.address, ROUTING_ID, LONG_TIMEOUTS, defer_connect=True)
    stack.callback(dealer.close)
    assert (dealer.address, dealer.take_state_changes()) == ("", [])
    dealer.connect_to(router.address)
    assert wait_until(dealer.take_state_changes, pause_s=0.002) == [True]


def test_dealer_forgets_the_host_of_a_lost_connection(stack):
    router = open_router(stack)
    dealer = connect_dealer(stack, router)
    router.send(ROUTING_ID, b"welcome")
    wait_until(dealer.receive, pause_s=0.002)
    assert dealer.host == "127.0.0.1"
    router.track_connections(0)
    router.close_unidentified_connections(0)
    wait_until(lambda: False in dealer.take_state_changes(), pause_s=0.002)
    assert dealer.host == ""


def test_connection_without_a_handshake_is_closed_once_when_it_is_overdue(stack):
    router = open_router(stack)
    stranger = connect_stranger(stack, router, 100)
    assert [router.close_unidentified_connections(ms) for ms in (99, 100, 100)] == [0, 1, 0]
    wait_until(lambda: stranger.recv(100) == b"", pause_s=0)


def test_listener_that_has_an_overdue_connections_descriptor_now_is_spared(stack, monkeypatch):
    router = open_router(stack)
    connect_stranger(stack, router, 0)
    successor = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    monkeypatch.setattr(socket, "fromfd", lambda *_: successor.dup())
    assert router.close_unidentified_connections(0) == 1
    assert successor.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)


def test_identified_connection_is_closed_only_after_it_has_expired(stack):
    router = open_router(stack)
    connect_dealer(stack, router)
    router.mark_handshake_done(ROUTING_ID, 0)
    router.track_connections(0)
    router.expire_connections(b"another peer")
    assert router.close_unidentified_connections(100) == 0
    router.expire_connections(ROUTING_ID, 200)
    assert [router.close_unidentified_connections(ms) for ms in (199, 200)] == [0, 1]


def test_peer_that_has_left_has_no_connection_to_expire(stack):
    """Its descriptor may belong to another connection by now."""
    router = open_router(stack)
    with ExitStack() as peer_stack:
        connect_dealer(peer_stack, router)
        router.mark_handshake_done(ROUTING_ID, 0)
    wait_until(lambda: router.monitor.poll(5), "the router sees the disconnection", pause_s=0)
    router.track_connections(0)
    router.expire_connections(ROUTING_ID)
    assert router.close_unidentified_connections(0) == 0


def test_sender_is_checked_once_even_if_its_accept_event_was_not_read(stack):
    router = open_router(stack, checks_senders=True)
    connect_dealer(stack, router)
    checked = []
    for _ in range(2):
        router.check_last_sender(checked.append, 0)
    assert len(checked) == 1


def test_key_generation_names_the_missing_curve_support(monkeypatch):
    monkeypatch.setattr(zmq, "has", lambda _: False)
    with pytest.raises(WorldError, match="needs CURVE"):
        generate_key_pair()
