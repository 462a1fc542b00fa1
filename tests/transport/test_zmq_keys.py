"""Tests of authentication in the ZeroMQ transport: allowlists, identities and revoked keys."""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any
from unittest.mock import Mock

import attrs
import pytest
import zmq

from pinfold.transport.base import Limits, Problem
from pinfold.transport.codec import encode_message
from pinfold.transport.envelope import Hello, KeysAsked, Reject, Welcome
from pinfold.transport.keys import Allowlist, KeyPair, decode_key, public_key_of, strip_public_key
from pinfold.transport.releases import RELEASE
from pinfold.transport.sockets import generate_key_pair
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.launcher import slow_clock
from tests.support.waiting import wait_until
from tests.support.zmq_harness import (  # noqa: F401
    LONG_TIMEOUTS,
    ONE_GREETING,
    make_blocks,
    make_guard_released_response,
    make_message_count_condition,
    make_node_stat_request,
    poll_until,
    transport_factory_fixture,
)

FAST_REFRESH = attrs.evolve(LONG_TIMEOUTS, guests_ms=20)


class AuthCluster:
    """A server that reloads its allowlist from `roles`, and a factory for its clients."""

    def __init__(self, wires: Callable[..., Any], **options: Any) -> None:
        self.wires = wires
        self.roles: dict[str, str] = {}
        self.key = generate_key_pair()
        self.server: ServerWire = wires(
            ServerWire,
            key=self.key,
            allowlist=Allowlist(lambda: dict(self.roles)),
            limits=FAST_REFRESH,
            **options,
        )

    def add_client(
        self, name: str = "client/a", role: str = "client:a", key: KeyPair | None = None
    ) -> ClientWire:
        """Add a key to the allowlist, and return a client that uses it."""
        key = key or generate_key_pair()
        self.roles[key.public] = role
        poll_until(self.server, until=lambda _: key.public in self.server._allowlist.roles)
        wire: ClientWire = self.wires(ClientWire, key.make_peer_name(name), key=key)
        return wire


@pytest.fixture(name="cluster")
def cluster_fixture(wires: Callable[..., Any]) -> AuthCluster:
    return AuthCluster(wires)


def has_rejected_key(wire: Any) -> Callable[[Any], Any]:
    """Return a predicate that holds once `wire` has rejected an unknown key."""
    return lambda _: wire.counters.problems.get("UnknownKey")


def test_allowed_key_is_served_and_determines_role(cluster: AuthCluster) -> None:
    server = cluster.server
    client = cluster.add_client()
    assert public_key_of(server.address) == cluster.key.public
    client.send(server.address, make_node_stat_request())
    ((source, message),) = poll_until(client, server, until=make_message_count_condition(1))
    assert (source, message) == (client.name, make_node_stat_request())
    assert server._allowlist.role_of(source) == "client:a"
    server.send(source, make_guard_released_response(1))
    assert poll_until(client, server, until=make_message_count_condition(1)) == [
        (server.address, make_guard_released_response(1))
    ]


def test_unknown_key_is_rejected_and_leaves_no_state(
    cluster: AuthCluster, wires: Callable[..., Any]
) -> None:
    server = cluster.server
    unknown_key = generate_key_pair()
    client = wires(ClientWire, unknown_key.make_peer_name("client/x"), key=unknown_key)
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=has_rejected_key(server))
    poll_until(client, server, until=lambda _: client.unreachable())
    assert "the server rejected the access key" in client.take_problems()[0].detail
    assert (len(server._inbound), server._links, server.counters.received) == (0, {}, 0)
    poll_until(client, server, until=lambda _: not server._router._unidentified)
    # Once an operator adds the key to the allowlist, the next message is delivered.
    cluster.roles[unknown_key.public] = "client:x"
    poll_until(server, until=lambda _: unknown_key.public in server._allowlist.roles)
    client.send(server.address, make_node_stat_request())
    assert poll_until(client, server, until=make_message_count_condition(1)) == [
        (client.name, make_node_stat_request())
    ]


def test_keyless_client_cannot_reach_secured_server(
    cluster: AuthCluster, wires: Callable[..., Any]
) -> None:
    server = cluster.server
    client = wires(ClientWire, "client/x")
    client.send(server.address, make_node_stat_request())
    assert "requires authentication" in client.take_problems()[0].detail
    with ExitStack() as stack:
        dealer = stack.enter_context(zmq.Context()).socket(zmq.DEALER)
        stack.callback(dealer.close, 0)
        monitor = dealer.get_monitor_socket(
            zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
        )
        stack.callback(monitor.close, 0)
        dealer.connect(strip_public_key(server.address))
        # If the handshake has already failed, a blocking send would wait for ever.
        with suppress(zmq.Again):
            dealer.send(encode_message(Hello("client/x", "1", RELEASE), "client/x")[0], zmq.NOBLOCK)
        poll_until(server, until=lambda _: monitor.poll(0))
        poll_until(server, until=lambda _: not server._router._unidentified)
    assert server.counters.bytes_received == 0


def test_client_with_key_refuses_keyless_server(wires: Callable[..., Any]) -> None:
    server = wires(ServerWire)
    key = generate_key_pair()
    client = wires(ClientWire, key.make_peer_name("client/a"), key=key)
    client.send(server.address, make_node_stat_request())
    assert "has no server key" in client.take_problems()[0].detail
    assert [event.peer for event in client.unreachable()] == [server.address]


@pytest.mark.parametrize("claimed", ["client/a", "tcp://127.0.0.1:1"])
def test_identity_with_another_peers_key_is_rejected(cluster: AuthCluster, claimed: str) -> None:
    server = cluster.server
    victim = cluster.add_client()
    mallory = cluster.add_client("client/b", "client:b")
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
        dealer.connect(strip_public_key(server.address))
        name = f"{claimed}#{public_key_of(victim.name)}"
        dealer.send(encode_message(Hello(name, "1", RELEASE), name)[0])
        poll_until(server, until=lambda _: server.counters.problems.get("WrongSource"))
    assert len(server._inbound) == 0
    victim.send(server.address, make_node_stat_request())
    assert poll_until(victim, server, until=make_message_count_condition(1)) == [
        (victim.name, make_node_stat_request())
    ]


def test_client_cannot_claim_a_server_address(cluster: AuthCluster) -> None:
    server = cluster.server
    client = cluster.add_client()
    client.name = f"tcp://127.0.0.1:9#{public_key_of(client.name)}"
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=lambda _: server.counters.problems.get("WrongSource"))
    assert len(server._inbound) == 0


def test_revoked_key_disconnects_only_its_client(cluster: AuthCluster) -> None:
    server = cluster.server
    client = cluster.add_client()
    other = cluster.add_client("client/b", "client:b")
    for wire in (client, other):
        wire.send(server.address, make_node_stat_request())
        poll_until(wire, server, until=make_message_count_condition(1))
    del cluster.roles[public_key_of(client.name)]
    poll_until(client, other, server, until=has_rejected_key(server))
    for number in range(3):
        client.send(server.address, make_node_stat_request(number))
        poll_until(client, server, until=lambda _: client.unreachable())
    assert server.counters.received == 2
    other.send(server.address, make_node_stat_request())
    assert poll_until(client, other, server, until=make_message_count_condition(1)) == [
        (other.name, make_node_stat_request())
    ]


def test_server_survives_revoking_a_key_during_a_large_response(cluster: AuthCluster) -> None:
    server = cluster.server
    client = cluster.add_client()
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    server.send(client.name, make_blocks(1, bytes(32 << 20)))
    del cluster.roles[public_key_of(client.name)]
    server._refresh_allowlist(0)
    assert server.poll(100) == []
    assert {problem.kind for problem in server.take_problems()} == {"UnknownKey"}


def test_node_gets_allowlist_from_directory(
    cluster: AuthCluster, wires: Callable[..., Any]
) -> None:
    directory = cluster.server
    key = generate_key_pair()
    node = wires(
        ServerWire,
        key=key,
        allowlist=Allowlist(directories=[directory.address]),
        limits=FAST_REFRESH,
    )
    cluster.roles[key.public] = "node:n1"
    poll_until(directory, until=lambda _: key.public in directory._allowlist.roles)
    client = cluster.add_client()
    node.send(directory.address, make_node_stat_request())
    poll_until(node, directory, until=lambda _: node._allowlist.role_of(client.name))
    client.send(node.address, make_node_stat_request())
    assert poll_until(client, node, directory, until=make_message_count_condition(1)) == [
        (client.name, make_node_stat_request())
    ]
    directory.send(node.address, make_guard_released_response(1))
    assert poll_until(directory, node, until=make_message_count_condition(1)) == [
        (directory.address, make_guard_released_response(1))
    ]
    del cluster.roles[public_key_of(client.name)]
    poll_until(client, node, directory, until=has_rejected_key(node))
    client.send(node.address, make_node_stat_request())
    poll_until(client, node, directory, until=lambda _: client.unreachable())
    assert node.counters.received == 2


def test_node_defers_handshake_of_unknown_key_until_allowlist_refresh(
    cluster: AuthCluster, wires: Callable[..., Any]
) -> None:
    directory = cluster.server
    key = generate_key_pair()
    cluster.roles[key.public] = "node:n1"
    patient = attrs.evolve(FAST_REFRESH, guests_wait_ms=8_000)
    node = wires(
        ServerWire, key=key, allowlist=Allowlist(directories=[directory.address]), limits=patient
    )
    node.send(directory.address, make_node_stat_request())
    poll_until(node, directory, until=make_message_count_condition(1))
    client = cluster.add_client()
    client.send(node.address, make_node_stat_request())
    poll_until(client, node, until=lambda _: node._router.zap_handler._pending)
    assert poll_until(client, node, directory, until=make_message_count_condition(1)) == [
        (client.name, make_node_stat_request())
    ]
    assert (node.counters.rejections, client.unreachable()) == (0, [])


def test_node_rejects_key_if_allowlist_refresh_times_out(
    cluster: AuthCluster, wires: Callable[..., Any]
) -> None:
    key = generate_key_pair()
    client = cluster.add_client()
    node = wires(
        ServerWire,
        key=key,
        allowlist=Allowlist(directories=[cluster.server.address]),
        limits=FAST_REFRESH,
    )
    client.send(node.address, make_node_stat_request())
    poll_until(client, node, until=has_rejected_key(node))
    assert "cannot be checked until" in node.take_problems()[0].detail
    poll_until(client, node, until=lambda _: client.unreachable())


def test_client_routing_id_differs_per_server_key(
    cluster: AuthCluster, wires: Callable[..., Any]
) -> None:
    """A peer that knows a client's routing ID could impersonate that client."""
    client = cluster.add_client()
    other = AuthCluster(wires)
    other.roles = cluster.roles
    for server in (cluster.server, other.server):
        client.send(server.address, make_node_stat_request())
        poll_until(client, server, until=make_message_count_condition(1))
    routing_ids = [
        inbound.routing_id
        for server in (cluster.server, other.server)
        for inbound in server._inbound.list_links()
    ]
    assert len(set(routing_ids)) == 2


def test_allowlist_is_not_sent_to_clients(
    cluster: AuthCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = cluster.server
    client = cluster.add_client()
    client.limits = ONE_GREETING
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=make_message_count_condition(1))
    controls: list[Any] = []
    monkeypatch.setattr(
        server, "_send_control_message", lambda _, control: controls.append(control)
    )
    ((_, dealer),) = client._links.values()
    for control in (KeysAsked(""), Hello(client.name, "x", RELEASE)):
        dealer.send(bytes(encode_message(control, client.name)[0]))
    poll_until(server, until=lambda _: controls)
    assert [type(control) for control in controls] == [Welcome]


@pytest.mark.parametrize("wires", ["far"], indirect=True)
def test_disabling_encryption_enables_direct_tcp_socket(wires: Callable[..., Any]) -> None:
    plain = AuthCluster(wires, plain=True)
    encrypted = AuthCluster(wires)
    for cluster, uses_direct_tcp in ((plain, True), (encrypted, False)):
        client = cluster.add_client()
        for number in range(3):
            client.send(cluster.server.address, make_blocks(number, bytes(1 << 20)))
        poll_until(client, cluster.server, until=make_message_count_condition(3))
        cluster.server.send(client.name, make_guard_released_response(1))
        assert poll_until(client, cluster.server, until=make_message_count_condition(1)) == [
            (cluster.server.address, make_guard_released_response(1))
        ]
        ((link, _),) = client._links.values()
        assert (link.direct is not None and link.direct.is_tcp) is uses_direct_tcp
        assert client.shared == {}


@pytest.mark.parametrize(("sender", "trusted"), [("A", "ABC"), ("B", "BC"), ("C", "C")])
def test_directory_can_retire_only_keys_before_its_own(sender: str, trusted: str) -> None:
    addresses = {letter: f"tcp://127.0.0.1:1#{letter * 43}" for letter in "ABC"}
    allowlist = Allowlist(directories=list(addresses.values()))
    allowlist.upstream = addresses[sender]

    has_retired = allowlist.retire_directory_keys(list(map(public_key_of, addresses.values())))
    allowlist.replace_roles({})

    assert "".join(key[0] for key in allowlist.roles) == trusted
    assert has_retired is (trusted != "ABC")


on_zmq_only = pytest.mark.parametrize("wires", ["walled"], indirect=True)


def run_timers(server: ServerWire, after_s: float = 0.1) -> None:
    slow_clock.skip(after_s)
    server.poll(0)


def add_node(cluster: AuthCluster, limits: Limits = FAST_REFRESH) -> ServerWire:
    """Return a node that has received the directory's allowlist."""
    directory = cluster.server
    key = generate_key_pair()
    cluster.roles[key.public] = f"node:{len(cluster.roles)}"
    allowlist = Allowlist(directories=[directory.address])
    node: ServerWire = cluster.wires(ServerWire, key=key, allowlist=allowlist, limits=limits)
    node.is_connecting(directory.address)
    poll_until(node, directory, until=lambda _: allowlist.role_of(node.address))
    return node


@on_zmq_only
@pytest.mark.parametrize(
    ("server_kind", "peer_kind", "is_closed_at_once"),
    [("directory", "client", True), ("node", "node", True), ("directory", "node", False)],
)
def test_revoked_peer_is_reported_and_its_connection_closed(
    cluster: AuthCluster, server_kind: str, peer_kind: str, is_closed_at_once: bool
) -> None:
    """Only a directory waits, so that a node still receives the list without its own key."""
    directory = cluster.server
    server = add_node(cluster) if server_kind == "node" else directory
    peer = add_node(cluster) if peer_kind == "node" else cluster.add_client()
    peer.send(server.address, make_node_stat_request())
    poll_until(peer, server, directory, until=bool)

    del cluster.roles[public_key_of(peer.name)]
    poll_until(server, directory, until=lambda _: not server._allowlist.role_of(peer.name))

    assert Problem(peer.name, "UnknownKey", "its key has been revoked") in server.take_problems()
    run_timers(server)
    assert server.counters.hung_up == is_closed_at_once
    if not is_closed_at_once:
        run_timers(server, server.limits.stranger_ms / 1_000)
        assert server.counters.hung_up == 1


@on_zmq_only
def test_deferred_handshake_continues_as_soon_as_the_allowlist_arrives(
    cluster: AuthCluster, wires: Callable[..., Any]
) -> None:
    directory = cluster.server
    node = add_node(cluster, attrs.evolve(FAST_REFRESH, guests_wait_ms=60_000))
    key = generate_key_pair()
    cluster.roles[key.public] = "client:a"
    directory._allowlist.reload()
    client = wires(ClientWire, key.make_peer_name("client/a"), key=key)
    client.send(node.address, make_node_stat_request())
    poll_until(client, node, until=lambda _: node._router.zap_handler._pending)
    slow_clock.skip(0.1)

    def poll_each() -> list[Any]:
        return node.poll(0) + directory.poll(0) + client.poll(0)

    with slow_clock.freeze():  # the node's timers run once more, to request the list
        received = wait_until(poll_each, pause_s=0.002)
    assert received == [(client.name, make_node_stat_request())]


@on_zmq_only
@pytest.mark.parametrize("has_key", [True, False])
def test_allowlist_is_read_once_per_interval_and_only_with_a_key(
    wires: Callable[..., Any], has_key: bool
) -> None:
    reads: list[None] = []
    server = wires(
        ServerWire,
        key=generate_key_pair() if has_key else None,
        allowlist=Allowlist(lambda: reads.append(None) or {}),
        limits=attrs.evolve(LONG_TIMEOUTS, guests_ms=60_000),
    )
    reads.clear()
    for after_s in (0, 1, 1, 60):
        run_timers(server, after_s)
    assert len(reads) == (2 if has_key else 0)


@on_zmq_only
def test_rejection_by_a_peer_with_a_key_is_not_reported_as_distrust(cluster: AuthCluster) -> None:
    server = cluster.server
    client = cluster.add_client()
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=bool)
    ((_, dealer),) = client._links.values()
    dealer.send(bytes(encode_message(Reject("", "UnknownKey", ""), client.name)[0]))
    client.send(server.address, make_node_stat_request())
    poll_until(client, server, until=bool)
    assert server.take_problems() == []


@on_zmq_only
@pytest.mark.parametrize("has_cipher", [True, False])
def test_encrypted_streams_get_a_port_only_with_a_cipher(
    cluster: AuthCluster, monkeypatch: pytest.MonkeyPatch, has_cipher: bool
) -> None:
    monkeypatch.setattr("pinfold.transport.server.find_cipher", lambda: has_cipher)
    cluster.server.offer_streams(Mock())
    assert (cluster.server._listeners.tcp is not None) is has_cipher


@on_zmq_only
def test_encrypted_streams_keep_the_configured_port(
    cluster: AuthCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pinfold.transport.server.find_cipher", lambda: True)
    server = cluster.server
    server.listen_on_direct_port(0)
    address = server._listeners.tcp.socket.getsockname()
    server.offer_streams(Mock())
    assert server._listeners.tcp.socket.getsockname() == address
