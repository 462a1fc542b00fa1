"""A server without access keys serves only its own user and root, on each of its sockets."""

import os
import socket
import struct
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest

from pinfold.core.ids import Peer
from pinfold.core.requests import NodeStat
from pinfold.transport import local_sockets, own_user, tcp_owners
from pinfold.transport.base import CannotBind, UnknownKey
from pinfold.transport.codec import encode_message
from pinfold.transport.direct import Pipe
from pinfold.transport.local_sockets import is_own_user_outside_containers
from pinfold.transport.own_user import OwnUserRule
from pinfold.transport.sockets import generate_key_pair
from pinfold.transport.zmq import ServerWire
from tests.support.other_user import NEEDS_ROOT, OTHER_USER, act_as
from tests.support.waiting import wait_until

ZMTP_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)


def has_ipv6():
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


NEEDS_IPV6 = pytest.mark.skipif(not has_ipv6(), reason="this host has no IPv6 loopback")


def lack_sock_diag():
    raise OSError("no sock_diag")


@pytest.fixture(params=["sock_diag", "proc"])
def kernel(request, monkeypatch, tmp_path):
    """A kernel with only one of the two tables."""
    if request.param == "proc":
        monkeypatch.setattr(tcp_owners, "SockDiag", lack_sock_diag)
    else:
        try:
            tcp_owners.SockDiag().close()
        except OSError:
            pytest.skip("this kernel has no sock_diag")
        monkeypatch.setattr(tcp_owners, "PROC_NET", tmp_path)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def rule(kernel):
    with closing(OwnUserRule("tcp://127.0.0.1:0")) as rule:
        yield rule


def connect_pair(stack, user, listen="127.0.0.1", dial="127.0.0.1"):
    """Return a socket of `user`, and the other end of its connection."""
    listener = stack.enter_context(
        socket.socket(socket.AF_INET6 if ":" in listen else socket.AF_INET)
    )
    listener.bind((listen, 0))
    listener.listen()
    with act_as(user):
        peer = stack.enter_context(socket.create_connection((dial, listener.getsockname()[1])))
    return peer, stack.enter_context(listener.accept()[0])


@NEEDS_ROOT
@pytest.mark.parametrize(
    ("listen", "dial"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("127.0.0.2", "127.0.0.2"),
        pytest.param("::1", "::1", marks=NEEDS_IPV6),
        pytest.param("127.0.0.1", "::ffff:127.0.0.1", marks=NEEDS_IPV6),
        pytest.param("::ffff:127.0.0.1", "127.0.0.1", marks=NEEDS_IPV6),
    ],
)
def test_users_are_told_apart_in_each_address_family(rule, stack, listen, dial):
    accepted = {user: connect_pair(stack, user, listen, dial)[1] for user in (0, 7, OTHER_USER)}

    with act_as(7):
        rule.check_peer(accepted[7])
        rule.check_peer(accepted[0])
        with pytest.raises(UnknownKey, match=f"not user {OTHER_USER}.*allow_unauthenticated"):
            rule.check_peer(accepted[OTHER_USER])


@pytest.mark.parametrize("is_reset", [False, True])
def test_closed_socket_is_not_taken_for_roots(rule, stack, is_reset):
    peer, accepted = connect_pair(stack, os.geteuid())
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
    peer.close()
    with suppress(ConnectionResetError):
        accepted.recv(1)

    with pytest.raises(OSError):  # noqa: PT011  # its number depends on how the peer has left
        rule.check_peer(accepted)


def test_connected_peer_without_a_known_user_is_refused(rule, stack, monkeypatch):
    _, accepted = connect_pair(stack, os.geteuid())
    monkeypatch.setattr(type(rule._table), "find_peer_owner", lambda *_: None)

    with pytest.raises(UnknownKey, match="not an unknown user"):
        rule.check_peer(accepted)


@pytest.mark.parametrize(
    ("user", "error"), [(None, ConnectionResetError), (OTHER_USER, UnknownKey)]
)
def test_peer_that_has_hung_up_is_refused_only_if_its_user_is_known(
    rule, stack, monkeypatch, user, error
):
    peer, accepted = connect_pair(stack, os.geteuid())
    peer.shutdown(socket.SHUT_WR)
    assert accepted.recv(1) == b""
    monkeypatch.setattr(type(rule._table), "find_peer_owner", lambda *_: user)

    with pytest.raises(error):
        rule.check_peer(accepted)


def test_peer_that_has_stopped_sending_has_no_owner(rule, stack):
    peer, accepted = connect_pair(stack, os.geteuid())
    peer.shutdown(socket.SHUT_WR)
    assert accepted.recv(1) == b""

    assert rule._table.find_peer_owner(accepted) is None


@pytest.mark.parametrize("kernel", ["sock_diag"], indirect=True)
def test_peer_that_the_kernel_does_not_know_has_no_owner(rule, stack):
    """The kernel is asked about two ports that no connection joins, as for a remote peer."""
    first, second = (stack.enter_context(socket.socket()) for _ in range(2))
    for each in (first, second):
        each.bind(("127.0.0.1", 0))
    remote = SimpleNamespace(
        family=socket.AF_INET, getpeername=first.getsockname, getsockname=second.getsockname
    )

    assert rule._table.find_peer_owner(remote) is None


@pytest.mark.parametrize("kernel", ["sock_diag"], indirect=True)
def test_closed_server_closes_its_table(kernel):
    with ServerWire(own_user_only=True) as server:
        netlink = server._admission.user_rule._table._netlink
    assert netlink.fileno() == -1
    assert server._router.socket.closed


def test_server_with_a_key_needs_no_table(monkeypatch, tmp_path):
    monkeypatch.setattr(tcp_owners, "SockDiag", lack_sock_diag)
    monkeypatch.setattr(tcp_owners, "PROC_NET", tmp_path)

    with ServerWire(key=generate_key_pair(), own_user_only=True) as server:
        assert "#" in server.address


@pytest.mark.parametrize(("mapped_users", "overflow_user"), [(2**32 - 1, None), (1, 1)])
def test_strangers_share_an_id_only_if_some_users_are_unmapped(
    monkeypatch, mapped_users, overflow_user
):
    files = {"/proc/self/uid_map": f"0 0 {mapped_users}\n", "/proc/sys/kernel/overflowuid": "1\n"}
    monkeypatch.setattr(
        own_user, "Path", lambda name: SimpleNamespace(read_text=lambda _: files[name])
    )

    assert own_user.find_overflow_user() == overflow_user


@pytest.mark.parametrize("own_kind", ["mnt", "net", "pid", "user"])
def test_one_namespace_of_its_own_makes_a_peer_a_container(monkeypatch, own_kind):
    def identify(kind, process="self"):
        return f"{kind}:{process}" if kind == own_kind else kind

    monkeypatch.setattr(local_sockets, "_identify_namespace", identify)
    first, second = socket.socketpair()
    with first, second:
        assert not is_own_user_outside_containers(first)


@pytest.mark.parametrize(("have_left", "owner"), [(False, os.geteuid()), (True, None)])
def test_burst_of_connections_needs_one_read_of_proc(stack, monkeypatch, have_left, owner):
    peers, accepted = zip(*[connect_pair(stack, os.geteuid()) for _ in range(100)], strict=True)
    if have_left:
        for peer in peers:
            peer.close()
        assert {each.recv(1) for each in accepted} == {b""}
    table = tcp_owners.ProcNet()
    reads = []
    read_tables = table._read_tables
    monkeypatch.setattr(table, "_read_tables", lambda: reads.append(read_tables()))

    assert {table.find_peer_owner(each) for each in accepted} == {owner}
    assert len(reads) < 10  # other tests' sockets can make a read skip rows


def test_server_does_not_start_without_either_table(monkeypatch, tmp_path):
    monkeypatch.setattr(tcp_owners, "SockDiag", lack_sock_diag)
    monkeypatch.setattr(tcp_owners, "PROC_NET", tmp_path)

    with pytest.raises(CannotBind, match=r"neither sock_diag nor.*allow_unauthenticated"):
        ServerWire(own_user_only=True)
    ServerWire().close()
    ServerWire(f"ipc://{tmp_path}/s", own_user_only=True).close()


def test_server_does_not_start_as_an_unmapped_user():
    if subprocess.run(["sh", "-c", "unshare --user true"], check=False).returncode:
        pytest.skip("needs user namespaces")
    start = "from pinfold.transport.own_user import *; OwnUserRule('tcp://127.0.0.1:0')"
    command = ["unshare", "--user", sys.executable, "-c", start]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert "shows strangers under its own ID" in done.stderr


@NEEDS_ROOT
@pytest.mark.parametrize("user", [0, OTHER_USER])
def test_other_user_outside_containers_could_not_read_the_data_anyway(user):
    with act_as(user):
        first, second = socket.socketpair()
    with first, second:
        assert is_own_user_outside_containers(first) is (user == 0)


def make_query(name):
    return NodeStat(Peer(name), "t")


def open_zmtp(stack, server, user, routing_id):
    """Complete ZeroMQ's handshake on a socket of `user`."""
    with act_as(user):
        if server.address.startswith("ipc://"):
            sock = stack.enter_context(socket.socket(socket.AF_UNIX))
            sock.connect(server.address.removeprefix("ipc://").replace("@", "\0"))
        else:
            port = int(server.address.rpartition(":")[2])
            sock = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        # The greeting follows the accept event, which a change of user could destroy.
        sock.recv(1, socket.MSG_PEEK)
    ready = b"\x05READY"
    for name, value in ((b"Socket-Type", b"DEALER"), (b"Identity", routing_id)):
        ready += bytes([len(name)]) + name + struct.pack("!I", len(value)) + value
    sock.sendall(ZMTP_GREETING + bytes([4, len(ready)]) + ready)
    wait_for_bytes(server, sock, b"READY")
    return sock


def wait_for_bytes(server, sock, wanted):
    """Run the server until `sock` has received `wanted`, and return the server's messages."""
    received = bytearray()
    messages = []

    def has_arrived():
        messages.extend(server.poll(5))
        with suppress(BlockingIOError):
            received.extend(sock.recv(65_536, socket.MSG_DONTWAIT))
        return wanted in received

    wait_until(has_arrived, f"{wanted} arrives", pause_s=0)
    return messages


def send_query(sock, name):
    frame = bytes(encode_message(make_query(name), name)[0])
    sock.sendall(bytes([0, len(frame)]) + frame)


def receive_senders(server):
    return [source for source, _ in wait_until(lambda: server.poll(5), pause_s=0)]


@NEEDS_ROOT
@pytest.mark.parametrize("scheme", ["tcp", "ipc"])
def test_other_user_cannot_take_over_an_admitted_routing_id(
    kernel, stack, scheme, monkeypatch, tmp_path
):
    monkeypatch.chdir(tmp_path)  # for the lock file
    bind = "tcp://127.0.0.1:0" if scheme == "tcp" else f"ipc://@pinfold-{os.urandom(8).hex()}"
    server = stack.enter_context(ServerWire(bind, own_user_only=True))
    send_query(open_zmtp(stack, server, 0, b"id"), "client/a")
    assert receive_senders(server) == ["client/a"]

    stranger = open_zmtp(stack, server, OTHER_USER, b"id")
    send_query(stranger, "client/a")

    assert wait_for_bytes(server, stranger, b"keys.allow_unauthenticated") == []


def find_descriptor(peer):
    """Return the descriptor of this process at the other end of `peer`, or None."""
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError), socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as end:
            if end.getpeername() == peer.getsockname():
                return int(name)
    return None


def send_and_leave(sock, name):
    """Send a query and hang up. Return the server's descriptor, once ZeroMQ has closed it."""
    descriptor = find_descriptor(sock)
    send_query(sock, name)
    sock.shutdown(socket.SHUT_WR)
    assert sock.recv(1) == b""  # ZeroMQ has closed its end
    return descriptor


def test_last_message_of_an_admitted_peer_is_delivered(stack):
    server = stack.enter_context(ServerWire(own_user_only=True))
    client = open_zmtp(stack, server, os.geteuid(), b"id")
    send_query(client, "client/a")
    receive_senders(server)

    send_and_leave(client, "client/a")

    assert receive_senders(server) == ["client/a"]


@pytest.mark.own_process
@pytest.mark.parametrize("user", [os.geteuid(), pytest.param(OTHER_USER, marks=NEEDS_ROOT)])
@pytest.mark.parametrize("is_incoming", [True, False])
def test_message_is_dropped_if_a_trusted_peer_has_its_descriptor_now(stack, user, is_incoming):
    server = stack.enter_context(ServerWire(own_user_only=True))
    if is_incoming:
        successor = stack.enter_context(socket.socket())
    else:
        successor, outgoing = connect_pair(stack, os.geteuid())
    descriptor = send_and_leave(open_zmtp(stack, server, user, b"first"), "client/stranger")
    if is_incoming:
        successor.connect(("127.0.0.1", int(server.address.rpartition(":")[2])))
        successor.recv(1)  # the greeting, as in `open_zmtp`
    else:
        stack.callback(os.close, os.dup2(outgoing.fileno(), descriptor))
        outgoing.close()
    wait_until(lambda: os.path.exists(f"/proc/self/fd/{descriptor}"), "it is in use again")
    assert find_descriptor(successor) == descriptor

    messages = server.poll(0)
    send_query(open_zmtp(stack, server, os.geteuid(), b"second"), "client/own")

    assert (messages, receive_senders(server)) == ([], ["client/own"])


@NEEDS_ROOT
@pytest.mark.parametrize("family", [socket.AF_UNIX, socket.AF_INET])
@pytest.mark.parametrize(("user", "senders"), [(0, ["client/a"]), (OTHER_USER, [])])
def test_direct_socket_needs_more_than_the_routing_id(stack, family, user, senders):
    server = stack.enter_context(ServerWire(own_user_only=True))
    routing_id = bytes(range(1, 19))
    send_query(open_zmtp(stack, server, 0, routing_id), "client/a")
    receive_senders(server)
    listener = (
        server._listeners.unix.socket if family == socket.AF_UNIX else server._listeners.tcp.socket
    )
    with act_as(user):
        sock = stack.enter_context(socket.socket(family))
        sock.connect(listener.getsockname())
    sock.setblocking(False)
    pipe = Pipe(sock, 2**20)
    pipe.send(routing_id)
    pipe.send(bytes(encode_message(make_query("client/a"), "client/a")[0]))
    received = []

    def is_decided():
        received.extend(source for source, _ in server.poll(5))
        pipe.receive()
        return received or pipe.is_closed

    wait_until(is_decided, pause_s=0)
    assert received == senders


@NEEDS_ROOT
def test_server_sends_nothing_to_another_users_server(stack):
    node = stack.enter_context(ServerWire(own_user_only=True))
    with act_as(OTHER_USER):
        impostor = stack.enter_context(ServerWire())
        node.send(impostor.address, make_query(node.address))
        # A change of user could destroy the handshake's event, and the node would dial again.
        ((_, dealer),) = node._links.values()
        wait_until(dealer.has_state_changes, "the handshake ends")
    received = []

    def is_refused():
        received.extend(impostor.poll(5) + node.poll(5))
        return node.take_problems()

    assert f"not user {OTHER_USER}" in wait_until(is_refused, pause_s=0)[0].detail
    assert received + impostor.poll(0) == []
