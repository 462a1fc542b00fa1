"""Which peers get shared memory on which Unix socket, and how they authenticate its owner."""

import os
import socket
from contextlib import closing
from pathlib import Path

import pytest
from attrs import evolve

from benchmarks.clusters import RemoteClientWire
from pinfold.backends.tiers.dram import DramTier
from pinfold.loops.client.fallbacks import FallbackLog
from pinfold.transport.direct import connect_unix, listen_unix, unix_socket_name
from pinfold.transport.keys import public_key_of
from pinfold.transport.local_sockets import SocketFile, describe_own_socket
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.zmq_harness import (
    ONE_GREETING,
    make_guard_released_response,
    make_node_stat_request,
    poll_until,
    transport_factory_fixture,  # noqa: F401
)
from tests.transport.test_zmq_keys import AuthCluster

on_one_host = pytest.mark.parametrize("wires", ["near"], indirect=True)


@pytest.fixture
def memory():
    with closing(DramTier(4)) as tier:
        yield tier.shared_fd


def exchange_messages(client, server):
    client.send(server.address, make_node_stat_request())
    ((source, _),) = poll_until(client, server, until=bool)
    server.send(source, make_guard_released_response(1))
    poll_until(client, server, until=bool)


def can_connect(target):
    if pipe := connect_unix(target, b"secret", 100):
        pipe.close()
    return pipe is not None


@on_one_host
@pytest.mark.parametrize("has_keys", [True, False])
@pytest.mark.parametrize("has_folder", [True, False])
def test_other_user_needs_key_and_folder(
    wires, memory, tmp_path, monkeypatch, has_keys, has_folder
):
    monkeypatch.setattr("pinfold.transport.listener.read_peer_user", lambda _: os.geteuid() + 1)
    if has_keys:
        cluster = AuthCluster(wires, memory=memory)
        server = cluster.server
        client = cluster.add_client()
    else:
        server = wires(ServerWire, memory=memory)
        client = wires(ClientWire, "client/a")
    if has_folder:
        server.listen_in_folder(tmp_path)
    exchange_messages(client, server)
    assert (server.address in client.shared) == (has_keys and has_folder)


@on_one_host
@pytest.mark.parametrize(
    ("has_keys", "is_in_container"), [(True, True), (True, False), (False, True)]
)
def test_server_remembers_the_keys_whose_container_has_its_memory(
    wires, memory, monkeypatch, has_keys, is_in_container
):
    monkeypatch.setattr(
        "pinfold.transport.listener.is_own_user_outside_containers", lambda _: not is_in_container
    )
    if has_keys:
        cluster = AuthCluster(wires, memory=memory)
        server = cluster.server
        client = cluster.add_client()
    else:
        server = wires(ServerWire, memory=memory)
        client = wires(ClientWire, "client/a")
    exchange_messages(client, server)
    assert server.address in client.shared
    is_remembered = has_keys and is_in_container
    assert server.keys_with_memory == ({public_key_of(client.name)} if is_remembered else set())


@on_one_host
@pytest.mark.parametrize("is_revoked", [True, False])
def test_revoked_key_gets_no_descriptor_for_its_old_secret(wires, memory, tmp_path, is_revoked):
    cluster = AuthCluster(wires, memory=memory)
    server = cluster.server
    server.listen_in_folder(tmp_path)
    client = cluster.add_client()
    exchange_messages(client, server)
    link = client.find_link(server.address)
    link.direct.socket.shutdown(socket.SHUT_RDWR)
    poll_until(server, until=lambda _: server.unreachable())
    if is_revoked:
        cluster.roles.clear()
        poll_until(server, until=lambda _: server.take_problems())
    secret = client._derive_routing_id(server.address)
    with closing(connect_unix(link.local_socket, secret, 100)) as pipe:
        poll_until(server, until=lambda _: pipe.receive() or pipe.memory or pipe.is_closed)
        assert (pipe.memory is None) == is_revoked


@pytest.mark.parametrize("change", [{"host": "other"}, {"inode": "1:1"}, {"user": 54_321}])
def test_socket_with_only_the_servers_name_is_refused(tmp_path, change):
    with listen_unix() as abstract, closing(SocketFile(tmp_path)) as file:
        for target in describe_own_socket(unix_socket_name(abstract)), file.description:
            assert can_connect(target)
            assert not can_connect(evolve(target, **change))


def test_only_stale_sockets_are_removed(tmp_path):
    folder = tmp_path / ("longer-than-a-socket-address" * 5)
    with closing(SocketFile(folder)) as first:
        SocketFile(folder).listener.close()  # as if its server was killed
        with closing(SocketFile(folder)) as second:
            assert set(map(str, folder.iterdir())) == {
                each.description.name for each in (first, second)
            }
            assert can_connect(first.description)
    assert list(folder.iterdir()) == []


@pytest.mark.parametrize("mode", [0o775, 0o1777])
def test_folder_that_others_can_write_is_refused(tmp_path, mode):
    tmp_path.chmod(mode)
    with pytest.raises(PermissionError, match="another user can write"):
        SocketFile(tmp_path)


@on_one_host
def test_directory_knows_a_node_only_by_its_new_address(wires):
    directory = wires(ServerWire)
    directory.dials_aliases = False
    node = wires(ServerWire, advertise="tcp://localhost:0")
    old_address = node.address.replace("localhost", "127.0.0.1")
    directory.send(old_address, make_node_stat_request())
    poll_until(directory, node, until=bool)
    node.send(directory.address, make_node_stat_request())
    ((source, _),) = poll_until(directory, node, until=bool)
    assert source == node.address
    poll_until(directory, node, until=lambda _: directory.find_link(old_address) is None)


@pytest.fixture
def quick_checks(monkeypatch):
    monkeypatch.setattr("pinfold.transport.socket_keeper.CHECK_S", 0.01)
    monkeypatch.setattr("pinfold.transport.dialer.SOCKET_CHECK_MS", 10)


@on_one_host
@pytest.mark.usefixtures("quick_checks")
def test_deleted_folder_is_replaced_and_peers_learn_of_it(wires, memory, tmp_path):
    server = wires(ServerWire, memory=memory)
    client = wires(ClientWire, "client/a")
    folder = tmp_path / "parent" / "sockets"
    reports = []
    old = server.listen_in_folder(folder, lambda *report: reports.append(report))
    exchange_messages(client, server)
    link = client.find_link(server.address)
    folder.parent.rename(tmp_path / "away")
    poll_until(client, server, until=lambda _: link.local_socket.name != old and reports)
    assert reports == [(link.local_socket.name, "")]
    assert can_connect(link.local_socket)

    folder.chmod(0o777)
    os.unlink(link.local_socket.name)
    poll_until(server, until=lambda _: "another user can write" in server.socket_problem)
    folder.chmod(0o755)
    poll_until(server, until=lambda _: len(reports) == 3)
    assert not server.socket_problem


@on_one_host
@pytest.mark.usefixtures("quick_checks")
def test_remote_client_of_the_benchmarks_keeps_its_tcp_connection(wires, memory):
    server = wires(ServerWire, memory=memory)
    client = wires(RemoteClientWire, "client/a")
    exchange_messages(client, server)
    link = client.find_link(server.address)
    connection = link.direct
    assert connection is not None
    assert link.local_socket is None
    check_ms = link.next_socket_check_ms
    poll_until(client, server, until=lambda _: link.next_socket_check_ms > check_ms)
    assert link.direct is connection


@on_one_host
@pytest.mark.usefixtures("quick_checks")
def test_client_logs_its_fallback_once_and_returns(wires, memory, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("pinfold.transport.socket_keeper.CHECK_S", 1_000)
    server = wires(ServerWire, memory=memory)
    server._listeners._abstract_socket = evolve(
        server._listeners._abstract_socket, inode="another namespace"
    )
    client = wires(ClientWire, "client/a")
    path = server.listen_in_folder(tmp_path / "sockets")
    (tmp_path / "sockets").rename(tmp_path / "away")
    log = FallbackLog(client)
    for _ in range(3):
        log.on_transfer(server.address)
        exchange_messages(client, server)
        log.check()
    (line,) = caplog.messages
    assert f"'{path}': No such file" in line
    assert server.address not in client.shared
    (tmp_path / "away").rename(tmp_path / "sockets")
    poll_until(client, server, until=lambda _: server.address in client.shared)
    exchange_messages(client, server)


def test_socket_path_does_not_lead_through_another_folder(tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    (tmp_path / "link").symlink_to(tmp_path)
    monkeypatch.chdir(tmp_path / "work")
    with closing(SocketFile(Path("../link/sockets"))) as file:
        assert Path(file.description.name).parent == tmp_path / "link" / "sockets"


@on_one_host
@pytest.mark.usefixtures("quick_checks")
def test_peer_learns_of_a_new_socket_file_without_another_greeting(wires, tmp_path):
    server = wires(ServerWire)
    client = wires(ClientWire, "client/a", limits=ONE_GREETING)
    old = server.listen_in_folder(tmp_path / "sockets")
    exchange_messages(client, server)
    link = client.find_link(server.address)
    Path(old).unlink()
    poll_until(client, server, until=lambda _: link.local_socket.name != old)
    assert server.counters.greetings == 1
