"""Tests of how `LeaderWire` routes messages among the addresses of a highly available directory."""

from pinfold.core.events import PeerReturned, PeerUnreachable
from pinfold.core.orders import RegisterAgain
from pinfold.core.reports import Heartbeat
from pinfold.loops.leader import LEADER_TIMEOUT_MS, LeaderWire


class FakeNetwork:
    def __init__(self):
        self.now, self.targets, self.inbox, self.lost, self.leaders = 0, "", [], "", []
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
