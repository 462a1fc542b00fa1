"""Tests of when peers use a direct Unix or TCP socket, and of the fallback to ZeroMQ."""

import errno
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
import zmq

from pinfold.core.ids import Peer
from pinfold.transport import direct
from pinfold.transport.base import CannotBind
from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import Hello
from pinfold.transport.links import LinkState
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.zmq_harness import (
    FAST,
    WAIT_S,
    arrived,
    blocks,
    client_fixture,  # noqa: F401
    let_go,
    run,
    server_fixture,  # noqa: F401
    stat,
    wires_fixture,  # noqa: F401
)


@pytest.mark.parametrize("wires", ["near"], indirect=True)
def test_whoever_uses_another_address_is_not_led_around_what_stands_there(
    wires: Callable[..., Any],
) -> None:
    """A different address may be a tunnel or a fault-injecting proxy, which must not be
    bypassed.
    """
    server, client, other = (
        wires(ServerWire),
        wires(ClientWire, "client/a"),
        wires(ClientWire, "client/b"),
    )
    behind = server.address.replace("127.0.0.1", "localhost")
    client.send(server.address, stat(1))
    other.send(behind, stat(2))
    run(client, other, server, until=arrived(2))
    (straight, _), (around, _) = client._links[server.address], other._links[Peer(behind)]
    assert straight.direct is not None
    assert around.direct is None


def no_more(*_: Any) -> Any:
    raise OSError(errno.EMFILE, "too many open files")


def test_a_client_without_a_descriptor_goes_the_long_way(
    server: ServerWire, client: ClientWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct.socket, "socket", no_more)
    client.send(server.address, stat(1))
    assert run(client, server, until=arrived(1)) == [("client/a", stat(1))]


def test_a_server_without_a_descriptor_sends_everybody_the_long_way(
    server: ServerWire, client: ClientWire
) -> None:
    """The server also must not busy-poll the connections that it cannot accept."""

    class Full:
        def __init__(self, listener: Any) -> None:
            self.listener, self.tried = listener, 0

        def __getattr__(self, name: str) -> Any:
            return getattr(self.listener, name)

        def accept(self) -> Any:
            self.tried += 1
            no_more()

    server._unix_listener = full = Full(server._unix_listener)  # type: ignore[assignment]
    end = time.monotonic() + WAIT_S
    got: list[Any] = []
    while not got:
        assert time.monotonic() < end, "the message was never received"
        client.send(server.address, stat(1))
        client.poll(2)
        got = server.poll(2)
    assert full.tried <= 1


@pytest.mark.parametrize("wires", ["far"], indirect=True)
@pytest.mark.parametrize("wall", ["refuses", "swallows"])
def test_where_only_zeromq_s_port_is_open_all_goes_there_and_nothing_is_lost(
    wires: Callable[..., Any], wall: str
) -> None:
    server = wires(ServerWire)
    assert server._tcp_listener is not None
    server._selector.unregister(server._tcp_listener.fileno())
    client = wires(ClientWire, "client/a")
    with ExitStack() as stack:
        if wall == "refuses":
            server._tcp_listener.close()
        else:  # nothing accepts connections, and the listen backlog is full
            server._tcp_listener.listen(0)
            for _ in range(4):
                waiting = stack.enter_context(socket.socket())
                waiting.setblocking(False)
                waiting.connect_ex(server._tcp_listener.getsockname())
        for number in range(5):
            client.send(server.address, blocks(number, bytes(1 << 20)))
        assert [message.token for _, message in run(client, server, until=arrived(5))] == [
            str(number) for number in range(5)
        ]
    assert not client.unreachable()
    ((link, _),) = client._links.values()
    assert link.direct is None


@pytest.mark.parametrize("wires", ["far"], indirect=True)
def test_a_server_that_comes_back_without_a_wall_is_reached_past_zeromq(
    wires: Callable[..., Any],
) -> None:
    server, client = wires(ServerWire), wires(ClientWire, "client/a")
    assert server._tcp_listener is not None
    server._selector.unregister(server._tcp_listener.fileno())
    server._tcp_listener.close()
    client.send(server.address, stat(1))
    run(client, server, until=arrived(1))
    ((link, dealer),) = client._links.values()
    assert link.direct is None
    dealer.host = "192.0.2.1"  # the address that the server's name resolved to earlier
    server.close()
    run(client, until=lambda _: link.state is LinkState.DOWN)
    server = wires(ServerWire, server.address)
    run(client, server, until=lambda _: link.state is LinkState.UP)
    assert link.direct is not None
    assert dealer.host == "127.0.0.1"


def test_a_caller_may_change_its_blocks_as_soon_as_they_were_taken(
    server: ServerWire, client: ClientWire
) -> None:
    """The part that does not fit into the kernel's socket buffer is copied."""
    client.send(server.address, stat())
    run(client, server, until=arrived(1))
    lent = [bytearray(b"a" * (8 << 20)) for _ in range(3)]
    client.send(server.address, blocks(1, *lent))
    for block in lent:
        block[:] = b"b" * len(block)
    ((_, message),) = run(client, server, until=arrived(1))
    assert [set(bytes(block)) for block in message.data] == [{ord("a")}] * 3


class Cut:
    """A socket behind a firewall that has started to drop all packets.

    Sent data is lost, and the kernel reports unsuccessful retransmissions.
    """

    def __init__(self, there: socket.socket) -> None:
        self.there = there

    def __getattr__(self, name: str) -> Any:
        return getattr(self.there, name)

    def sendmsg(self, parts: list[Any]) -> int:
        return sum(map(len, parts))

    def recv(self, size: int) -> bytes:
        raise BlockingIOError

    def getsockopt(self, level: int, option: int, size: int = 0) -> bytes:
        assert option == socket.TCP_INFO
        return bytes((1, 4, 2, 0))


@pytest.mark.parametrize("wires", ["far"], indirect=True)
def test_when_a_wall_rises_in_the_middle_both_ends_go_on_by_zeromq(
    wires: Callable[..., Any],
) -> None:
    """A firewall closes the direct port, or drops the state of a long-idle connection.

    ZeroMQ's handshake still gets through.
    """
    server, client = wires(ServerWire), wires(ClientWire, "client/a")
    client.send(server.address, stat(1))
    run(client, server, until=arrived(1))
    ((link, _),), (seat,) = client._links.values(), server._inbound.list_links()
    old = seat.direct
    assert link.direct is not None
    assert old is not None
    link.direct.socket, old.socket = Cut(link.direct.socket), Cut(old.socket)  # type: ignore[assignment]
    client.send(server.address, stat(2))
    run(client, server, until=lambda _: client.unreachable())
    client.send(server.address, stat(3))
    assert run(client, server, until=arrived(1)) == [("client/a", stat(3))]
    server.send("client/a", let_go(1))
    assert run(client, server, until=arrived(1)) == [(server.address, let_go(1))]
    assert seat.direct is not old


@pytest.mark.parametrize("wires", ["near"], indirect=True)
def test_who_greets_anew_on_the_short_way_is_parted_from_it_once(
    server: ServerWire, client: ClientWire
) -> None:
    client.send(server.address, stat())
    run(client, server, until=arrived(1))
    pipe = client._links[server.address][0].direct
    assert pipe is not None
    pipe.send(bytes(encode_message(Hello(client.name, "another"), client.name)[0]))
    run(client, server, until=lambda _: pipe.is_closed)
    client.send(server.address, stat(1))
    assert run(client, server, until=arrived(1)) == [(client.name, stat(1))]


def is_open(port: int) -> bool:
    with socket.socket() as caller:
        return caller.connect_ex(("127.0.0.1", port)) == 0


def test_a_connection_on_which_nothing_comes_back_is_given_up_for_a_new_one(
    wires: Callable[..., Any],
) -> None:
    """After a one-minute partition, TCP would wait another minute to retry the old connection."""
    client = wires(ClientWire, "client/a", limits=FAST)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as mute:
        mute.setsockopt(zmq.LINGER, 0)
        port = mute.bind_to_random_port("tcp://127.0.0.1")
        address = f"tcp://127.0.0.1:{port}"
        client.send(address, stat(1))
        run(client, until=lambda _: client.unreachable())
        mute.unbind(address)  # established connections stay open
        while is_open(port):
            time.sleep(0.01)
        server = wires(ServerWire, address)
        got: list[Any] = []
        while not got:  # a host that stalls for half a second loses the new connection too
            client.send(address, stat(2))
            client.poll(10)
            got += server.poll(10)
        assert got[0] == ("client/a", stat(2))


@pytest.mark.parametrize("wires", ["far", "walled"], indirect=True)
def test_ipv6_goes_both_ways(wires: Callable[..., Any], client: ClientWire) -> None:
    """The address is in brackets.

    ZeroMQ needs its IPv6 option, and the direct TCP port must also listen on IPv6.
    """
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no IPv6")
    server = wires(ServerWire, "tcp://[::1]:0")
    client.send(server.address, stat(1))
    assert run(client, server, until=arrived(1)) == [("client/a", stat(1))]
    server.send("client/a", let_go(1))
    assert run(client, server, until=arrived(1)) == [(server.address, let_go(1))]
    pipe = client._links[server.address][0].direct
    assert pipe is None or pipe.socket.family == socket.AF_INET6
    with pytest.raises(CannotBind, match="--advertise"):
        ServerWire("tcp://[::]:0")
