"""Tests of when peers use a direct Unix or TCP socket, and of the fallback to ZeroMQ."""

import errno
import socket
from collections.abc import Callable
from contextlib import ExitStack
from select import select
from typing import Any

import attrs
import pytest
import zmq

from pinfold.core.ids import Peer
from pinfold.transport import direct
from pinfold.transport.base import CannotBind
from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import Hello
from pinfold.transport.links import LinkState
from pinfold.transport.releases import RELEASE
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.launcher import slow_clock
from tests.support.waiting import wait_until
from tests.support.zmq_harness import (
    LONG_TIMEOUTS,
    SHORT_TIMEOUTS,
    client_fixture,  # noqa: F401
    make_blocks,
    make_guard_released_response,
    make_message_count_condition,
    make_node_stat_request,
    poll_until,
    send_until_received,
    server_fixture,  # noqa: F401
    transport_factory_fixture,  # noqa: F401
)


@pytest.mark.parametrize("wires", ["near"], indirect=True)
def test_proxied_address_uses_no_direct_socket(wires: Callable[..., Any]) -> None:
    """If the client dials an address other than the server's own, it must not open a direct socket.

    That address may be a tunnel or a fault-injecting proxy, which a direct socket would bypass.
    """
    server = wires(ServerWire)
    client = wires(ClientWire, "client/a")
    other = wires(ClientWire, "client/b")
    proxy_address = server.address.replace("127.0.0.1", "localhost")
    client.send(server.address, make_node_stat_request(1))
    other.send(proxy_address, make_node_stat_request(2))
    poll_until(client, other, server, until=make_message_count_condition(2))
    direct_link, _ = client._links[server.address]
    proxied_link, _ = other._links[Peer(proxy_address)]
    assert direct_link.direct is not None
    assert proxied_link.direct is None


def raise_emfile(*_: Any) -> Any:
    raise OSError(errno.EMFILE, "too many open files")


def test_client_out_of_file_descriptors_stays_on_zmq(
    server: ServerWire, client: ClientWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct.socket, "socket", raise_emfile)
    client.send(server.address, make_node_stat_request(1))
    assert poll_until(client, server, until=make_message_count_condition(1)) == [
        ("client/a", make_node_stat_request(1))
    ]


def test_server_out_of_file_descriptors_stays_on_zmq(
    server: ServerWire, client: ClientWire
) -> None:
    """The server also must not busy-poll the connections that it cannot accept."""

    class ExhaustedListener:
        def __init__(self, listener: Any) -> None:
            self.listener = listener
            self.accept_calls = 0

        def __getattr__(self, name: str) -> Any:
            return getattr(self.listener, name)

        def accept(self) -> Any:
            self.accept_calls += 1
            raise_emfile()

    server._listeners.unix.socket = full = ExhaustedListener(server._listeners.unix.socket)  # type: ignore[assignment]
    send_until_received(client, server, make_node_stat_request(1))
    assert full.accept_calls <= 1


@pytest.mark.parametrize("wires", ["far"], indirect=True)
@pytest.mark.parametrize("firewall", ["refuses", "swallows"])
def test_blocked_direct_port_falls_back_without_loss(
    wires: Callable[..., Any], firewall: str
) -> None:
    server = wires(ServerWire)
    assert server._listeners.tcp is not None
    server._selector.unregister(server._listeners.tcp.socket.fileno())
    client = wires(ClientWire, "client/a", limits=attrs.evolve(LONG_TIMEOUTS, plain_ms=250))
    with ExitStack() as stack:
        if firewall == "refuses":
            server._listeners.tcp.socket.close()
        else:  # nothing accepts connections, and the listen backlog is full
            server._listeners.tcp.socket.listen(0)
            for _ in range(4):
                waiting = stack.enter_context(socket.socket())
                waiting.setblocking(False)
                waiting.connect_ex(server._listeners.tcp.socket.getsockname())
        for number in range(5):
            client.send(server.address, make_blocks(number, bytes(1 << 20)))
        assert [
            message.token
            for _, message in poll_until(client, server, until=make_message_count_condition(5))
        ] == [str(number) for number in range(5)]
    assert not client.unreachable()
    ((link, _),) = client._links.values()
    assert link.direct is None


@pytest.mark.parametrize("wires", ["far"], indirect=True)
def test_direct_socket_is_retried_after_server_restart(wires: Callable[..., Any]) -> None:
    server = wires(ServerWire)
    client = wires(ClientWire, "client/a")
    assert server._listeners.tcp is not None
    server._selector.unregister(server._listeners.tcp.socket.fileno())
    server._listeners.tcp.socket.close()
    client.send(server.address, make_node_stat_request(1))
    poll_until(client, server, until=make_message_count_condition(1))
    ((link, dealer),) = client._links.values()
    assert link.direct is None
    dealer.host = "192.0.2.1"  # the address that the server's name resolved to earlier
    server.close()
    poll_until(client, until=lambda _: link.state is LinkState.DOWN)
    server = wires(ServerWire, server.address)
    poll_until(client, server, until=lambda _: link.state is LinkState.UP)
    assert link.direct is not None
    assert dealer.host == "127.0.0.1"


def test_caller_may_modify_blocks_after_send(server: ServerWire, client: ClientWire) -> None:
    """The part that does not fit into the kernel's socket buffer is copied."""
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    lent = [bytearray(b"a" * (8 << 20)) for _ in range(3)]
    client.send(server.address, make_blocks(1, *lent))
    for block in lent:
        block[:] = b"b" * len(block)
    ((_, message),) = poll_until(client, server, until=make_message_count_condition(1))
    assert [set(bytes(block)) for block in message.data] == [{ord("a")}] * 3


class BlackholedSocket:
    """A socket behind a firewall that has started to drop all packets.

    Sent data is lost, and the kernel reports unsuccessful retransmissions.
    """

    def __init__(self, inner: socket.socket) -> None:
        self.inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def sendmsg(self, parts: list[Any]) -> int:
        return sum(map(len, parts))

    def recv(self, size: int) -> bytes:
        raise BlockingIOError

    def getsockopt(self, level: int, option: int, size: int = 0) -> bytes:
        assert option == socket.TCP_INFO
        return bytes((1, 4, 2, 0))


@pytest.mark.parametrize("wires", ["far"], indirect=True)
def test_blackholed_direct_socket_falls_back_to_zmq(wires: Callable[..., Any]) -> None:
    """A firewall closes the direct port, or drops the state of a long-idle connection.

    ZeroMQ's handshake still gets through.
    """
    server = wires(ServerWire)
    client = wires(ClientWire, "client/a")
    client.send(server.address, make_node_stat_request(1))
    poll_until(client, server, until=make_message_count_condition(1))
    ((link, _),) = client._links.values()
    (inbound,) = server._inbound.list_links()
    old = inbound.direct
    assert link.direct is not None
    assert old is not None
    link.direct.socket, old.socket = (
        BlackholedSocket(link.direct.socket),
        BlackholedSocket(old.socket),
    )  # type: ignore[assignment]
    client.send(server.address, make_node_stat_request(2))
    poll_until(client, server, until=lambda _: client.unreachable())
    client.send(server.address, make_node_stat_request(3))
    assert poll_until(client, server, until=make_message_count_condition(1)) == [
        ("client/a", make_node_stat_request(3))
    ]
    server.send("client/a", make_guard_released_response(1))
    assert poll_until(client, server, until=make_message_count_condition(1)) == [
        (server.address, make_guard_released_response(1))
    ]
    assert inbound.direct is not old


@pytest.mark.parametrize("wires", ["near"], indirect=True)
def test_second_hello_closes_direct_socket_and_client_recovers(
    server: ServerWire, client: ClientWire
) -> None:
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    pipe = client._links[server.address][0].direct
    assert pipe is not None
    pipe.send(bytes(encode_message(Hello(client.name, "another", RELEASE), client.name)[0]))
    poll_until(client, server, until=lambda _: pipe.is_closed)
    client.send(server.address, make_node_stat_request(1))
    assert poll_until(client, server, until=make_message_count_condition(1)) == [
        (client.name, make_node_stat_request(1))
    ]


def is_port_open(port: int) -> bool:
    with socket.socket() as caller:
        return caller.connect_ex(("127.0.0.1", port)) == 0


def test_unresponsive_connection_is_replaced(wires: Callable[..., Any]) -> None:
    """After a one-minute partition, TCP would wait another minute to retry the old connection."""
    client = wires(ClientWire, "client/a", limits=SHORT_TIMEOUTS)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as silent_server:
        silent_server.setsockopt(zmq.LINGER, 0)
        port = silent_server.bind_to_random_port("tcp://127.0.0.1")
        address = f"tcp://127.0.0.1:{port}"
        client.send(address, make_node_stat_request(1))
        poll_until(client, until=lambda _: client.unreachable())
        silent_server.unbind(address)  # established connections stay open
        wait_until(lambda: not is_port_open(port), "the port is closed")
        server = wires(ServerWire, address)
        received = send_until_received(client, server, make_node_stat_request(2), address)
        assert received[0] == ("client/a", make_node_stat_request(2))


@pytest.mark.parametrize("wires", ["far", "walled"], indirect=True)
def test_ipv6_works_in_both_directions(wires: Callable[..., Any], client: ClientWire) -> None:
    """The address is in brackets.

    ZeroMQ needs its IPv6 option, and the direct TCP port must also listen on IPv6.
    """
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no IPv6")
    server = wires(ServerWire, "tcp://[::1]:0")
    client.send(server.address, make_node_stat_request(1))
    assert poll_until(client, server, until=make_message_count_condition(1)) == [
        ("client/a", make_node_stat_request(1))
    ]
    server.send("client/a", make_guard_released_response(1))
    assert poll_until(client, server, until=make_message_count_condition(1)) == [
        (server.address, make_guard_released_response(1))
    ]
    pipe = client._links[server.address][0].direct
    assert pipe is None or pipe.socket.family == socket.AF_INET6
    with pytest.raises(CannotBind, match="--advertise"):
        ServerWire("tcp://[::]:0")


def test_direct_socket_leaves_its_old_port(server: ServerWire) -> None:
    old_address = server._listeners.tcp.socket.getsockname()
    with server._listeners.tcp.socket:  # or the garbage collector would close it
        server.listen_on_direct_port(0)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(old_address)


@pytest.mark.parametrize("wires", ["far"], indirect=True)
def test_direct_socket_goes_to_the_servers_own_host(wires: Callable[..., Any]) -> None:
    server = wires(ServerWire, "tcp://127.0.0.2:0")
    client = wires(ClientWire, "client/a")
    send_until_received(client, server, make_node_stat_request(1))
    link, _ = client._links[server.address]
    assert link.direct is not None


@pytest.mark.parametrize("wires", ["far"], indirect=True)
def test_peer_connects_to_the_advertised_direct_port(
    server: ServerWire, client: ClientWire
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as forwarder:
        server.listen_on_direct_port(0, forwarder.getsockname()[1])
        client.is_connecting(server.address)
        poll_until(client, server, until=lambda _: select([forwarder], [], [], 0)[0])


@pytest.mark.parametrize("wires", ["near"], indirect=True)
def test_server_reports_a_failed_accept_and_then_accepts_again(
    server: ServerWire, client: ClientWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch, socket.socket(socket.AF_UNIX) as peer:
        patch.setattr(socket.socket, "accept", raise_emfile)
        peer.connect(server._listeners.unix.socket.getsockname())
        server.poll(0)
    (problem,) = server.take_problems()
    assert (problem.kind, "direct socket failed" in problem.detail) == ("CannotConnect", True)

    slow_clock.skip(0.1)
    server.poll(0)

    send_until_received(client, server, make_node_stat_request(1))
    assert client.find_link(server.address).local_socket is not None
