"""The release in the handshake, and what a `Reject` says about a restored directory."""

from contextlib import closing

import pytest

import pinfold
from pinfold.transport import links, listener, reactor
from pinfold.transport.envelope import Reject, Welcome
from pinfold.transport.releases import OLDEST_PEER, RELEASE, UNNAMED_RELEASE, Release
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.compatibility.releases import COMMITS
from tests.support.zmq_harness import (
    LONG_TIMEOUTS,
    make_message_count_condition,
    make_node_stat_request,
    poll_until,
)

TOO_OLD = Release(0, 9)


@pytest.fixture(name="server")
def server_fixture():
    with closing(ServerWire("tcp://127.0.0.1:0", store_id="a", limits=LONG_TIMEOUTS)) as wire:
        yield wire


@pytest.fixture(name="client")
def client_fixture():
    with closing(ClientWire("client/a", limits=LONG_TIMEOUTS)) as wire:
        yield wire


def wait_for_problem(server, client):
    client.send(server.address, make_node_stat_request())
    assert poll_until(server, client, until=lambda _: client.counters.problems) == []
    return client.take_problems()[0]


def test_constants_follow_the_table_of_versions():
    versions = list(dict.fromkeys([str(RELEASE), *COMMITS]))
    assert versions[1] == str(OLDEST_PEER)
    assert pinfold.__version__.rpartition(".")[0] in versions[:2]


@pytest.mark.parametrize("release", [OLDEST_PEER, RELEASE, Release(0, 100), Release(1, 0)])
def test_previous_and_later_releases_are_admitted(server, client, release, monkeypatch):
    monkeypatch.setattr(links, "RELEASE", release)
    monkeypatch.setattr(listener, "RELEASE", release)
    client.send(server.address, make_node_stat_request())
    assert len(poll_until(server, client, until=make_message_count_condition(1))) == 1
    assert client.take_problems() == server.take_problems() == []


@pytest.mark.parametrize("module", [links, listener], ids=["client", "server"])
@pytest.mark.parametrize("release", [TOO_OLD, UNNAMED_RELEASE])
def test_older_peer_is_told_to_upgrade(server, client, module, release, monkeypatch):
    monkeypatch.setattr(module, "RELEASE", release)
    problem = wait_for_problem(server, client)
    peer = "client/a" if module is links else server.address
    assert problem.kind == "WrongVersion"
    assert f"{peer} is older than release {OLDEST_PEER}: upgrade it" in problem.detail


def test_flag_for_the_last_release_is_sent_but_not_required(server, client, monkeypatch):
    send = server._send_control_message
    flags = []

    def send_as_later_server(routing_id, control):
        if isinstance(control, Welcome):
            flags.append(control.greets_direct_sockets)
            control.greets_direct_sockets = False
        return send(routing_id, control)

    monkeypatch.setattr(server, "_send_control_message", send_as_later_server)
    client.send(server.address, make_node_stat_request())
    poll_until(server, client, until=make_message_count_condition(1))
    assert flags[0]
    assert client.take_problems() == []


def test_older_server_learns_why_another_server_refuses_it(server, monkeypatch):
    with closing(ServerWire("tcp://127.0.0.1:0", limits=LONG_TIMEOUTS)) as newer:
        server.send(newer.address, make_node_stat_request())
        poll_until(server, newer, until=make_message_count_condition(1))
        monkeypatch.setattr(listener, "RELEASE", TOO_OLD)
        newer.send(server.address, make_node_stat_request())
        poll_until(server, newer, until=lambda _: server.counters.problems)
    assert f"{server.address} is older" in server.take_problems()[0].detail


@pytest.mark.parametrize(
    ("sent", "is_restored"),
    [
        (Reject("", "WrongStore", "other words", is_restored=True), True),
        (Reject("", "WrongStore", "check the address"), False),
    ],
    ids=["restored", "another cluster"],
)
def test_restored_directory_is_recognized(server, client, sent, is_restored, monkeypatch):
    monkeypatch.setattr(listener, "Reject", lambda *_, **__: sent)
    client.store_id = "b"
    assert ("was restored" in wait_for_problem(server, client).detail) == is_restored
    assert client.superseded_by == (server.address if is_restored else "")


@pytest.mark.parametrize("is_restored", [False, True])
def test_directory_says_whether_it_was_restored(server, client, is_restored, monkeypatch):
    rejects = []
    monkeypatch.setattr(reactor, "_is_from_restored_directory", rejects.append)
    server.is_restored = is_restored
    client.store_id = "b"
    wait_for_problem(server, client)
    assert rejects[0].is_restored == is_restored
    assert ("The directory was restored as another cluster" in rejects[0].detail) == is_restored
