"""When the selector calls a handler, and what it keeps of a socket."""

import os
import socket
import weakref
from contextlib import ExitStack, closing

import pytest
import zmq

from pinfold.transport.sockets import Selector
from tests.support.waiting import assert_is_prompt


class ZmqSocketDouble:
    """Like a ZeroMQ socket's descriptor, this one signals a change and not readiness."""

    def __init__(self, stack):
        self.fd = os.eventfd(0)
        stack.callback(os.close, self.fd)
        self.events = 0
        self.queries = 0

    def getsockopt(self, option):
        if option == zmq.FD:
            return self.fd
        self.queries += 1
        return self.events


class Handler:
    calls = 0

    def __call__(self):
        self.calls += 1


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def selector():
    with closing(Selector()) as selector:
        yield selector


def count_calls_in_one_run(selector, handler):
    before = handler.calls
    selector.run_once(0)
    return handler.calls - before


def test_watched_descriptors_replace_the_previous_ones(selector, stack):
    first, second = map(stack.enter_context, socket.socketpair())
    first.send(b".")
    second.send(b".")
    for watched in ([first.fileno()], [second.fileno()], [], [first.fileno()]):
        selector.watch_descriptors(tuple(watched))
        assert selector.run_once(0) == watched


@pytest.mark.parametrize(("events", "calls"), [(0, 0), (zmq.POLLOUT, 0), (zmq.POLLIN, 1)])
def test_signal_of_a_socket_calls_its_handler_once_if_it_has_input(selector, stack, events, calls):
    sock = ZmqSocketDouble(stack)
    selector.register(sock, handler := Handler())
    sock.events = events
    os.eventfd_write(sock.fd, 1)
    assert count_calls_in_one_run(selector, handler) == calls


def test_input_without_a_signal_is_handled_without_a_wait(selector, stack):
    sock = ZmqSocketDouble(stack)
    sock.events = zmq.POLLIN
    selector.register(sock, handler := Handler())
    with assert_is_prompt():
        selector.run_once(60_000)
    assert handler.calls == 1


def test_idle_socket_is_queried_again_only_for_a_new_write_interest(selector, stack):
    sock = ZmqSocketDouble(stack)
    sock.events = zmq.POLLOUT
    selector.register(sock, handler := Handler())
    for _ in range(3):
        selector.run_once(0)
    assert (sock.queries, handler.calls) == (1, 0)
    selector.set_write_interest(sock, True)
    assert count_calls_in_one_run(selector, handler) == 1


def test_descriptor_without_input_is_handled_once_per_recheck(selector, stack):
    sock, _ = map(stack.enter_context, socket.socketpair())
    selector.register(sock.fileno(), handler := Handler())
    selector.recheck_socket_before_next_wait(sock.fileno())
    assert [count_calls_in_one_run(selector, handler) for _ in range(2)] == [1, 0]


def test_unregistered_socket_and_its_handler_are_released(selector, stack):
    sock = ZmqSocketDouble(stack)
    selector.register(sock, handler := Handler())
    selector.set_write_interest(sock, True)
    selector.unregister(sock)
    references = weakref.ref(sock), weakref.ref(handler)
    del sock, handler
    assert [reference() for reference in references] == [None, None]
