"""Tests of how `LeaderWire` routes messages among the addresses of a highly available directory."""

from pinfold.core.events import PeerReturned, PeerUnreachable
from pinfold.core.orders import RegisterAgain
from pinfold.core.reports import Heartbeat
from pinfold.loops.leader import LEADER_TIMEOUT_MS, LeaderWire


class Network:
    def __init__(self):
        self.now, self.targets, self.inbox, self.lost, self.leaders = 0, "", [], "", []
        self.wire = LeaderWire(self, "ab", lambda: self.now, self.leaders.append)

    def send(self, target, message):
        self.targets += target

    def poll(self, *given):
        found, self.inbox = self.inbox, []
        return found

    def unreachable(self):
        return [PeerUnreachable(peer) for peer in self.lost]

    def request(self, message="request"):
        """Send a message to the directory, and return the addresses that it was sent to."""
        self.targets = ""
        self.wire.send("a", message)
        return self.targets

    def respond(self, source, term):
        self.inbox = [(source, RegisterAgain(0, term, 1))]
        assert [source for source, _ in self.wire.poll(0)] == ["a"]


def test_requests_go_to_the_leader_and_to_all_while_it_is_silent():
    network = Network()
    assert network.request() == "ab"
    network.respond("b", 1)
    assert (network.request(), network.leaders) == ("b", ["b"])
    network.now += LEADER_TIMEOUT_MS
    assert network.request() == "ba"


def test_a_response_of_an_old_term_attracts_no_requests():
    network = Network()
    network.respond("b", 2)
    network.respond("a", 1)
    assert network.request() == "b"


def test_an_unanswered_heartbeat_is_repeated_to_the_standbys():
    network = Network()
    network.respond("a", 1)
    network.request(Heartbeat("n1", 1, 1, 0, (), ()))
    network.now += LEADER_TIMEOUT_MS
    network.wire.poll(0)
    assert network.targets == "ab"


def test_only_the_loss_of_all_addresses_counts_and_any_return_resets_all_breakers():
    """The return of any one address resets the circuit breakers of all addresses."""
    network = Network()
    network.lost = "b"
    assert network.wire.unreachable() == []
    network.lost = "a"
    assert network.wire.unreachable() == [PeerUnreachable("a")]
    network.inbox = [("b", PeerReturned("b"))]
    assert {message.peer for _, message in network.wire.poll(0)} == {"a", "b"}
