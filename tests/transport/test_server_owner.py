"""Which servers a client without access keys trusts, on real sockets."""

import errno
import os
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, suppress

import attrs
import pytest

from pinfold.transport import server_owner, tcp_owners
from pinfold.transport.base import Problem, UnknownKey
from pinfold.transport.keys import Allowlist
from pinfold.transport.links import LinkState
from pinfold.transport.server_owner import DISTRUSTED, ServerOwnerRule
from pinfold.transport.sockets import Dealer, generate_key_pair
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.kube import needs_programs
from tests.support.other_user import NEEDS_ROOT, OTHER_USER, act_as
from tests.support.waiting import wait_until
from tests.support.zmq_harness import LONG_TIMEOUTS, ONE_GREETING, poll_until

REMOTE_SERVER = f"""
import ctypes, os, socket, subprocess
from pinfold.transport import server_owner

def configure(*commands):
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)

near = os.open("/proc/self/ns/net", os.O_RDONLY)
libc = ctypes.CDLL(None)
assert libc.unshare(0x40000000) == 0  # CLONE_NEWNET
configure(f"link add far type veth peer name near netns /proc/{{os.getpid()}}/fd/{{near}}")
configure("address add 10.0.0.2/24 dev far", "link set far up")
listener = socket.create_server(("10.0.0.2", 7400))
assert libc.setns(near, 0) == 0
configure("address add 10.0.0.1/24 dev near", "link set near up", "link set lo up")
client = socket.create_connection(("10.0.0.2", 7400))
os.seteuid({OTHER_USER})
server = listener.accept()
os.seteuid(0)
server_owner.ProcNet = None  # its read takes as long as the host has sockets
server_owner.ServerOwnerRule().check_server(client)
print("trusted")
"""


def fail_with(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


@pytest.fixture
def stack(monkeypatch):
    monkeypatch.delenv("SUDO_UID", raising=False)
    with ExitStack() as stack:
        yield stack


def connect_to_server_of(stack, user, family=socket.AF_INET):
    """Return the client's and the server's end of a connection."""
    client = stack.enter_context(socket.socket(family))
    with act_as(user):
        listener = stack.enter_context(socket.socket(family))
        listener.bind("" if family == socket.AF_UNIX else ("127.0.0.1", 0))
        listener.listen()
        client.connect(listener.getsockname())
        return client, stack.enter_context(listener.accept()[0])


def make_rule(stack):
    return stack.enter_context(closing(ServerOwnerRule()))


@NEEDS_ROOT
@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX])
@pytest.mark.parametrize("has_sock_diag", [True, False])
def test_only_root_and_the_own_user_are_trusted(stack, monkeypatch, family, has_sock_diag):
    """Root also owns the forwarder of a container's published port."""
    if not has_sock_diag:
        monkeypatch.setattr(tcp_owners, "SockDiag", fail_with(errno.EPROTONOSUPPORT))
    clients = {user: connect_to_server_of(stack, user, family)[0] for user in (0, 7, OTHER_USER)}
    rule = make_rule(stack)
    with act_as(7):
        rule.check_server(clients[0])
        rule.check_server(clients[7])
        with pytest.raises(UnknownKey, match=f"user {OTHER_USER}"):
            rule.check_server(clients[OTHER_USER])


@NEEDS_ROOT
@pytest.mark.parametrize("cause", ["no table", "unmapped user"])
def test_server_without_a_known_owner_is_trusted(stack, monkeypatch, cause):
    client, _ = connect_to_server_of(stack, OTHER_USER)
    with pytest.raises(UnknownKey):
        make_rule(stack).check_server(client)
    if cause == "no table":
        monkeypatch.setattr(server_owner, "open_owner_table", fail_with(errno.ENOSYS))
    else:
        monkeypatch.setattr(server_owner, "find_overflow_user", lambda: OTHER_USER)

    make_rule(stack).check_server(client)


@NEEDS_ROOT
def test_user_who_ran_sudo_is_trusted(stack, monkeypatch):
    client, _ = connect_to_server_of(stack, OTHER_USER)
    monkeypatch.setenv("SUDO_UID", str(OTHER_USER))
    make_rule(stack).check_server(client)
    monkeypatch.setenv("SUDO_UID", "")
    with pytest.raises(UnknownKey):
        make_rule(stack).check_server(client)


@NEEDS_ROOT
def test_local_address_without_a_local_socket_is_trusted(stack, monkeypatch):
    """So it is if the kernel itself forwards a published port to a container."""
    client, _ = connect_to_server_of(stack, OTHER_USER)
    rule = make_rule(stack)
    for table in (tcp_owners.SockDiag, tcp_owners.ProcNet):
        monkeypatch.setattr(table, "find_peer_owner", lambda *_: None)
    with pytest.raises(ConnectionResetError):
        rule.check_server(client)
    monkeypatch.setattr(tcp_owners.ProcNet, "lists_peer", lambda *_: False)
    rule.check_server(client)


def test_server_cannot_hide_its_owner_by_hanging_up(stack):
    client, server = connect_to_server_of(stack, os.geteuid())
    server.shutdown(socket.SHUT_WR)
    assert client.recv(1) == b""
    with pytest.raises(ConnectionResetError):
        make_rule(stack).check_server(client)


def test_server_cannot_hide_its_owner_by_closing_before_its_data_is_read(stack):
    client, server = connect_to_server_of(stack, os.geteuid())
    server.setblocking(False)
    with suppress(BlockingIOError):
        while server.send(bytes(2**20)):
            pass
    server.close()
    with pytest.raises(ConnectionResetError):
        make_rule(stack).check_server(client)


@NEEDS_ROOT
def test_server_cannot_hide_its_owner_by_binding_to_a_device(stack):
    client, server = connect_to_server_of(stack, OTHER_USER)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    with pytest.raises(UnknownKey):
        make_rule(stack).check_server(client)


@NEEDS_ROOT
@needs_programs("ip", "unshare")
def test_server_in_another_network_namespace_is_trusted():
    """It stands for a server on another host, whose owner no table has."""
    command = ["unshare", "--net", sys.executable, "-c", REMOTE_SERVER]
    if subprocess.run([*command[:2], "ip", "link", "add", "type", "veth"], check=False).returncode:
        pytest.skip("needs network namespaces with veth devices")
    assert subprocess.check_output(command, text=True) == "trusted\n"


def test_lack_of_descriptors_does_not_turn_the_check_off(monkeypatch):
    monkeypatch.setattr(tcp_owners, "SockDiag", fail_with(errno.EMFILE))
    with pytest.raises(OSError, match="Too many open files"):
        ClientWire("client/a", checks_owner=True)


@pytest.mark.parametrize("doubt", ["has hung up", "has reconnected"])
def test_answer_of_a_connection_that_is_gone_is_ignored(stack, monkeypatch, doubt):
    server = stack.enter_context(ServerWire())
    client = stack.enter_context(ClientWire("client/a", checks_owner=True))
    with monkeypatch.context() as patch:
        if doubt == "has hung up":
            patch.setattr(ServerOwnerRule, "check_server", fail_with(errno.ECONNRESET))
        else:
            patch.setattr(Dealer, "has_state_changes", lambda _: True)
        client.is_connecting(server.address)
        poll_until(client, server, until=lambda _: server.counters.greetings > 1)
        assert client.counters.bytes_received == 0

    poll_until(
        client, server, until=lambda _: client.find_link(server.address).state is LinkState.UP
    )


def test_closed_client_keeps_no_descriptor():
    with ClientWire("client/a", checks_owner=True) as client:
        table = client._owner_rule._table
    assert client._owner_rule._table is None
    assert not isinstance(table, tcp_owners.SockDiag) or table._netlink.fileno() == -1


def refuse(*_):
    raise UnknownKey("the server belongs to another user")


def is_up(wire, server):
    return wire.find_link(server.address).state is LinkState.UP


def test_owner_that_sock_diag_names_needs_no_further_check(stack, monkeypatch):
    client, _ = connect_to_server_of(stack, os.geteuid())
    rule = make_rule(stack)
    monkeypatch.setattr(server_owner, "ProcNet", lambda: pytest.fail("/proc is slow to read"))
    monkeypatch.setattr(server_owner, "has_hung_up", lambda _: True)
    rule.check_server(client)


def test_refused_server_is_unreachable_and_learns_why(stack, monkeypatch):
    monkeypatch.setattr(ServerOwnerRule, "check_server", refuse)
    server = stack.enter_context(ServerWire(limits=LONG_TIMEOUTS))
    client = stack.enter_context(ClientWire("client/a", checks_owner=True, limits=LONG_TIMEOUTS))
    client.is_connecting(server.address)
    poll_until(client, server, until=lambda _: client.take_problems())
    assert client.find_link(server.address).state is LinkState.REJECTED
    assert [event.peer for event in client.unreachable()] == [server.address]
    poll_until(server, until=lambda _: server.counters.problems)
    assert server.take_problems()[0] == Problem("client/a", "UnknownKey", DISTRUSTED)


def test_client_with_a_key_does_not_check_the_owner(stack, monkeypatch):
    monkeypatch.setattr(ServerOwnerRule, "check_server", refuse)
    key = generate_key_pair()
    allowlist = Allowlist(lambda: {key.public: "client:a"})
    server = stack.enter_context(
        ServerWire(key=generate_key_pair(), allowlist=allowlist, limits=LONG_TIMEOUTS)
    )
    client = stack.enter_context(
        ClientWire("client/a", key=key, checks_owner=True, limits=LONG_TIMEOUTS)
    )
    client.is_connecting(server.address)
    poll_until(client, server, until=lambda _: is_up(client, server) or client.counters.problems)
    assert client.take_problems() == []


@pytest.mark.parametrize("dialer", ["client", "node"])
def test_owner_is_not_checked_again_once_the_link_is_up(stack, monkeypatch, dialer):
    server = stack.enter_context(ServerWire(limits=LONG_TIMEOUTS))
    wire = stack.enter_context(
        ClientWire("client/a", checks_owner=True, limits=LONG_TIMEOUTS)
        if dialer == "client"
        else ServerWire(own_user_only=True, limits=LONG_TIMEOUTS)
    )
    wire.is_connecting(server.address)
    poll_until(wire, server, until=lambda _: is_up(wire, server))
    monkeypatch.setattr(Dealer, "check_server", lambda *_: pytest.fail("checked again"))
    announced = []
    wire.on_welcome = lambda _dialed, _name, welcome: announced.extend(welcome.directories)
    server.announce_directories((server.address,))
    poll_until(wire, server, until=lambda _: announced)


def test_client_notices_a_server_that_leaves_during_the_check(stack, monkeypatch):
    limits = attrs.evolve(ONE_GREETING, connect_ms=60_000)
    server = stack.enter_context(ServerWire(limits=limits))
    client = stack.enter_context(ClientWire("client/a", checks_owner=True, limits=limits))

    def lose_server(dealer, _check):
        server.close()
        wait_until(dealer.has_state_changes, pause_s=0.002)

    monkeypatch.setattr(Dealer, "check_server", lose_server)
    client.is_connecting(server.address)
    poll_until(client, server, until=lambda _: server.counters.greetings)
    poll_until(client, until=lambda _: client.unreachable())
