"""Tests of how `LeaderWire` routes messages among the addresses of a highly available directory."""

from types import SimpleNamespace

from pinfold.core.commands import Status
from pinfold.core.events import PeerReturned, PeerUnreachable
from pinfold.core.orders import RegisterAgain
from pinfold.core.reports import Heartbeat
from pinfold.loops.leader import LEADER_TIMEOUT_MS, LEARNED_MAX, LeaderWire
from pinfold.transport.base import Problem
from pinfold.transport.envelope import Welcome
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.waiting import wait_until
from tests.support.zmq_harness import ONE_GREETING


class FakeNetwork:
    on_welcome = counters = None
    ready_fds = ()

    def __init__(self):
        self.connections = self
        self.now = 0
        self.targets = ""
        self.inbox = []
        self.lost = ""
        self.leaders = []
        self.wire = LeaderWire(self, "ab", lambda: self.now, self.leaders.append)

    def send(self, target, message):
        self.targets += target

    def poll(self, *args):
        messages, self.inbox = self.inbox, []
        return messages

    def unreachable(self):
        return [PeerUnreachable(peer) for peer in self.lost]

    def send_request(self, message="request"):
        """Send a message to the directory, and return the addresses that it was sent to."""
        self.targets = ""
        self.wire.send("a", message)
        return self.targets

    def receive_response(self, source, term):
        self.inbox = [(source, RegisterAgain(0, term, 1))]
        assert [source for source, _ in self.wire.poll(0)] == ["a"]


def test_requests_go_to_leader_or_to_all_if_it_is_silent():
    network = FakeNetwork()
    assert network.send_request() == "ab"
    network.receive_response("b", 1)
    assert (network.send_request(), network.leaders) == ("b", ["b"])
    network.now += LEADER_TIMEOUT_MS
    assert network.send_request() == "ba"


def test_old_term_response_does_not_change_the_leader():
    network = FakeNetwork()
    network.receive_response("b", 2)
    network.receive_response("a", 1)
    assert network.send_request() == "b"


def test_unanswered_heartbeat_is_resent_to_standbys():
    network = FakeNetwork()
    network.receive_response("a", 1)
    network.send_request(Heartbeat("n1", 1, 1, 0, (), ()))
    network.now += LEADER_TIMEOUT_MS
    network.wire.poll(0)
    assert network.targets == "ab"


def test_directory_is_unreachable_only_if_all_addresses_are():
    """When any one address becomes reachable again, the circuit breakers of all addresses are
    reset.
    """
    network = FakeNetwork()
    network.lost = "b"
    assert network.wire.unreachable() == []
    network.lost = "a"
    assert network.wire.unreachable() == [PeerUnreachable("a")]
    network.inbox = [("b", PeerReturned("b"))]
    assert {message.peer for _, message in network.wire.poll(0)} == {"a", "b"}


def announce(network, source, *addresses):
    network.disconnect = str
    network.on_welcome(source, source, Welcome("", directories=addresses))


def test_announced_addresses_are_kept_up_to_a_limit():
    network = FakeNetwork()
    announce(network, "a", "tcp://c:1", "client/not-an-address")
    announce(network, "a", "tcp://d:1")
    assert network.send_request() == "abtcp://d:1tcp://c:1"
    for port in range(100):
        announce(network, "b", f"tcp://e:{port}")
    assert network.send_request().count("tcp://") == LEARNED_MAX


def test_only_a_directory_can_announce_addresses():
    network = FakeNetwork()
    announce(network, "tcp://node:1", "tcp://node:1")
    assert network.send_request() == "ab"


def test_rejection_by_a_standby_counts_only_without_a_leader():
    network = FakeNetwork()
    problems = [Problem("a", "WrongStore", "")]
    network.take_problems = lambda: problems
    network.receive_response("b", 1)
    assert network.wire.take_problems() == []
    network.lost = "b"
    network.wire.unreachable()
    assert network.wire.take_problems() == problems


def test_new_cluster_starts_without_old_addresses_and_term():
    network = FakeNetwork()
    network.leave_cluster = lambda: True
    announce(network, "a", "tcp://c:1")
    network.receive_response("tcp://c:1", 9)
    assert network.wire.leave_cluster()
    network.receive_response("b", 1)
    assert network.send_request() == "b"
    network.now += LEADER_TIMEOUT_MS
    assert network.send_request() == "ba"


def exchange_until(wire, address, servers, condition):
    """Send queries until `condition(received)` holds, where `received` counts them by server."""
    received = [0] * len(servers)

    def exchange():
        wire.send(address, Status("client/a", "token"))
        wire.poll(2)
        for index, server in enumerate(servers):
            received[index] += len(server.poll(1))
        return condition(received)

    wait_until(exchange, pause_s=0)
    return received


def test_standby_refers_a_new_peer_to_the_leader():
    with ServerWire() as standby, ServerWire() as leader, ClientWire("client/a") as client:
        standby.standby = "follows"
        standby.announce_directories((leader.address, standby.address))
        wire = LeaderWire(client, [standby.address], int)
        received = exchange_until(wire, standby.address, [standby, leader], lambda got: got[1])
        assert (received[0], wire.standby) == (0, "follows")


def test_connected_peer_learns_of_a_new_standby():
    with (
        ServerWire() as first,
        ServerWire() as second,
        ClientWire("client/a", limits=ONE_GREETING) as client,
    ):
        wire = LeaderWire(client, [first.address], int)
        exchange_until(wire, first.address, [first], all)
        first.announce_directories((first.address, second.address))
        assert client.counters.refused_unreachable == 0
        exchange_until(wire, first.address, [first, second], all)
        assert first.counters.greetings == 1, "the peer did not have to ask again"


def test_directory_known_by_an_alias_gets_one_connection():
    with ServerWire() as leader, ClientWire("client/a") as client:
        leader.announce_directories((leader.address,))
        alias = leader.address.replace("127.0.0.1", "localhost")
        wire = LeaderWire(client, [alias], int)
        exchange_until(wire, alias, [leader], lambda got: got[0] > 20)
        assert list(client._links) == [alias]


def test_address_with_a_rotated_key_is_not_redialed():
    old, new = (f"tcp://127.0.0.1:1#{letter * 43}" for letter in "on")
    closed = []
    wire = SimpleNamespace(
        connections=SimpleNamespace(disconnect=closed.append),
        counters=None,
        ready_fds=(),
        poll=lambda *_: [(new, SimpleNamespace(term=1))],
    )
    leader_wire = LeaderWire(wire, [old, new], lambda: 0)
    wire.connections.on_welcome(new, new, Welcome("nonce"))
    leader_wire.poll(0)
    assert closed == [old]
