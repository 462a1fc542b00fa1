"""Tests of authentication in the ZeroMQ transport: allowlists, identities and revoked keys."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import attrs
import pytest
import zmq

from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import Hello, KeysAsked, Welcome
from pinfold.transport.keys import Allowlist, KeyPair, decode_key, public_key_of, strip_key
from pinfold.transport.sockets import generate_key_pair
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.zmq_harness import PATIENT, arrived, blocks, let_go, run, stat, wires_fixture  # noqa: F401

SOON = attrs.evolve(PATIENT, guests_ms=20)


class Cluster:
    """A server that reloads its allowlist from `roles`, and a factory for its clients."""

    def __init__(self, wires: Callable[..., Any], **how: Any) -> None:
        self.wires = wires
        self.roles: dict[str, str] = {}
        self.key = generate_key_pair()
        self.server: ServerWire = wires(
            ServerWire,
            key=self.key,
            allowlist=Allowlist(lambda: dict(self.roles)),
            limits=SOON,
            **how,
        )

    def client(
        self, name: str = "client/a", role: str = "client:a", key: KeyPair | None = None
    ) -> ClientWire:
        """Add a key to the allowlist, and return a client that uses it."""
        key = key or generate_key_pair()
        self.roles[key.public] = role
        run(self.server, until=lambda _: key.public in self.server._allowlist.roles)
        wire: ClientWire = self.wires(ClientWire, key.make_peer_name(name), key=key)
        return wire


@pytest.fixture(name="cluster")
def cluster_fixture(wires: Callable[..., Any]) -> Cluster:
    return Cluster(wires)


def refused(wire: Any) -> Callable[[Any], Any]:
    """Return a predicate that holds once `wire` has rejected an unknown key."""
    return lambda _: wire.counters.problems.get("UnknownKey")


def test_who_is_on_the_list_is_served_and_known_by_the_key_in_his_name(cluster: Cluster) -> None:
    server, client = cluster.server, cluster.client()
    assert public_key_of(server.address) == cluster.key.public
    client.send(server.address, stat())
    ((source, message),) = run(client, server, until=arrived(1))
    assert (source, message) == (client.name, stat())
    assert server._allowlist.role_of(source) == "client:a"
    server.send(source, let_go(1))
    assert run(client, server, until=arrived(1)) == [(server.address, let_go(1))]


def test_a_stranger_is_turned_away_counted_and_leaves_nothing(
    cluster: Cluster, wires: Callable[..., Any]
) -> None:
    server, stranger = cluster.server, generate_key_pair()
    client = wires(ClientWire, stranger.make_peer_name("client/x"), key=stranger)
    client.send(server.address, stat())
    run(client, server, until=refused(server))
    run(client, server, until=lambda _: client.unreachable())
    assert "the server rejected the access key" in client.take_problems()[0].detail
    assert (len(server._inbound), server._links, server.counters.received) == (0, {}, 0)
    run(client, server, until=lambda _: not server._router._unidentified)
    # Once an operator adds the key to the allowlist, the next message is delivered.
    cluster.roles[stranger.public] = "client:x"
    run(server, until=lambda _: stranger.public in server._allowlist.roles)
    client.send(server.address, stat())
    assert run(client, server, until=arrived(1)) == [(client.name, stat())]


def test_who_has_no_key_can_say_nothing(cluster: Cluster, wires: Callable[..., Any]) -> None:
    server, client = cluster.server, wires(ClientWire, "client/x")
    client.send(server.address, stat())
    assert "requires authentication" in client.take_problems()[0].detail
    with ExitStack() as stack:
        dealer = stack.enter_context(zmq.Context()).socket(zmq.DEALER)
        stack.callback(dealer.close, 0)
        turned_away = dealer.get_monitor_socket(
            zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
        )
        stack.callback(turned_away.close, 0)
        dealer.connect(strip_key(server.address))
        dealer.send(encode_message(Hello("client/x", "1"), "client/x")[0])
        run(server, until=lambda _: turned_away.poll(0))
        run(server, until=lambda _: not server._router._unidentified)
    assert server.counters.bytes_received == 0


def test_who_has_a_key_says_nothing_to_a_server_without(wires: Callable[..., Any]) -> None:
    server, key = wires(ServerWire), generate_key_pair()
    client = wires(ClientWire, key.make_peer_name("client/a"), key=key)
    client.send(server.address, stat())
    assert "has no server key" in client.take_problems()[0].detail
    assert [event.peer for event in client.unreachable()] == [server.address]


@pytest.mark.parametrize("claimed", ["client/a", "tcp://127.0.0.1:1"])
def test_nobody_speaks_for_the_owner_of_another_key(cluster: Cluster, claimed: str) -> None:
    server, victim, mallory = (
        cluster.server,
        cluster.client(),
        cluster.client("client/b", "client:b"),
    )
    with ExitStack() as stack:
        dealer = stack.enter_context(zmq.Context()).socket(zmq.DEALER)
        stack.callback(dealer.close, 0)
        assert mallory._key is not None
        for option, key in (
            (zmq.CURVE_PUBLICKEY, mallory._key.public),
            (zmq.CURVE_SECRETKEY, mallory._key.secret),
            (zmq.CURVE_SERVERKEY, cluster.key.public),
        ):
            dealer.setsockopt(option, decode_key(key))
        dealer.connect(strip_key(server.address))
        name = f"{claimed}#{public_key_of(victim.name)}"
        dealer.send(encode_message(Hello(name, "1"), name)[0])
        run(server, until=lambda _: server.counters.problems.get("WrongSource"))
    assert len(server._inbound) == 0
    victim.send(server.address, stat())
    assert run(victim, server, until=arrived(1)) == [(victim.name, stat())]


def test_a_client_gives_no_address_to_connect_to(cluster: Cluster) -> None:
    server, client = cluster.server, cluster.client()
    client.name = f"tcp://127.0.0.1:9#{public_key_of(client.name)}"
    client.send(server.address, stat())
    run(client, server, until=lambda _: server.counters.problems.get("WrongSource"))
    assert len(server._inbound) == 0


def test_a_withdrawn_key_is_cut_off_also_on_an_open_connection_and_others_are_not(
    cluster: Cluster,
) -> None:
    server, client, other = cluster.server, cluster.client(), cluster.client("client/b", "client:b")
    for wire in (client, other):
        wire.send(server.address, stat())
        run(wire, server, until=arrived(1))
    del cluster.roles[public_key_of(client.name)]
    run(client, other, server, until=refused(server))
    for number in range(3):
        client.send(server.address, stat(number))
        run(client, server, until=lambda _: client.unreachable())
    assert server.counters.received == 2
    other.send(server.address, stat())
    assert run(client, other, server, until=arrived(1)) == [(other.name, stat())]


def test_a_node_asks_its_directory_for_the_list(
    cluster: Cluster, wires: Callable[..., Any]
) -> None:
    directory, key = cluster.server, generate_key_pair()
    node = wires(
        ServerWire, key=key, allowlist=Allowlist(directories=[directory.address]), limits=SOON
    )
    cluster.roles[key.public] = "node:n1"
    run(directory, until=lambda _: key.public in directory._allowlist.roles)
    client = cluster.client()
    node.send(directory.address, stat())
    run(node, directory, until=lambda _: node._allowlist.role_of(client.name))
    client.send(node.address, stat())
    assert run(client, node, directory, until=arrived(1)) == [(client.name, stat())]
    directory.send(node.address, let_go(1))
    assert run(directory, node, until=arrived(1)) == [(directory.address, let_go(1))]
    del cluster.roles[public_key_of(client.name)]
    run(client, node, directory, until=refused(node))
    client.send(node.address, stat())
    run(client, node, directory, until=lambda _: client.unreachable())
    assert node.counters.received == 2


def test_a_node_lets_a_new_key_wait_until_its_directory_has_told_of_it(
    cluster: Cluster, wires: Callable[..., Any]
) -> None:
    directory, key = cluster.server, generate_key_pair()
    cluster.roles[key.public] = "node:n1"
    patient = attrs.evolve(SOON, guests_wait_ms=8_000)
    node = wires(
        ServerWire, key=key, allowlist=Allowlist(directories=[directory.address]), limits=patient
    )
    node.send(directory.address, stat())
    run(node, directory, until=arrived(1))
    client = cluster.client()
    client.send(node.address, stat())
    run(client, node, until=lambda _: node._router.zap_handler._pending)
    assert run(client, node, directory, until=arrived(1)) == [(client.name, stat())]
    assert (node.counters.rejections, client.unreachable()) == (0, [])


def test_a_node_does_not_wait_for_ever_for_what_its_directory_says_of_a_key(
    cluster: Cluster, wires: Callable[..., Any]
) -> None:
    key, client = generate_key_pair(), cluster.client()
    node = wires(
        ServerWire, key=key, allowlist=Allowlist(directories=[cluster.server.address]), limits=SOON
    )
    client.send(node.address, stat())
    run(client, node, until=refused(node))
    run(client, node, until=lambda _: client.unreachable())


def test_servers_with_other_keys_know_a_client_by_other_routes(
    cluster: Cluster, wires: Callable[..., Any]
) -> None:
    """A peer that knows a client's routing ID could impersonate that client."""
    client, other = cluster.client(), Cluster(wires)
    other.roles = cluster.roles
    for server in (cluster.server, other.server):
        client.send(server.address, stat())
        run(client, server, until=arrived(1))
    routes = [
        seat.routing_id
        for server in (cluster.server, other.server)
        for seat in server._inbound.list_links()
    ]
    assert len(set(routes)) == 2


def test_a_client_is_not_told_who_may_come(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, client = cluster.server, cluster.client()
    client.send(server.address, stat())
    run(client, server, until=arrived(1))
    said: list[Any] = []
    monkeypatch.setattr(server, "_send_control", lambda _, control: said.append(control))
    ((_, dealer),) = client._links.values()
    for control in (KeysAsked(""), Hello(client.name, "x")):
        dealer.send(bytes(encode_message(control, client.name)[0]))
    run(server, until=lambda _: said)
    assert [type(control) for control in said] == [Welcome]


@pytest.mark.parametrize("wires", ["far"], indirect=True)
def test_on_a_trusted_network_words_go_unencrypted_where_the_server_says_so(
    wires: Callable[..., Any],
) -> None:
    plain, locked = Cluster(wires, plain=True), Cluster(wires)
    for cluster, short in ((plain, True), (locked, False)):
        client = cluster.client()
        for number in range(3):
            client.send(cluster.server.address, blocks(number, bytes(1 << 20)))
        run(client, cluster.server, until=arrived(3))
        cluster.server.send(client.name, let_go(1))
        assert run(client, cluster.server, until=arrived(1)) == [
            (cluster.server.address, let_go(1))
        ]
        ((link, _),) = client._links.values()
        assert (link.direct is not None and link.direct.is_tcp) is short
        assert client.shared == {}
