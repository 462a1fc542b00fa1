"""What a probe learns from a server's handshake."""

from pinfold.processes.handshakes import fetch_welcomes
from pinfold.transport.releases import RELEASE
from pinfold.transport.zmq import ClientWire, ServerWire


def test_welcome_is_returned_under_the_servers_own_name(monkeypatch):
    poll = ClientWire.poll
    with ServerWire(advertise="tcp://localhost:0") as server:
        monkeypatch.setattr(ClientWire, "poll", lambda wire, _: server.poll(1) + poll(wire, 1))
        welcomes = fetch_welcomes([server.address.replace("localhost", "127.0.0.1")], 60_000, None)
    assert {name: each.release for name, each in welcomes.items()} == {server.address: RELEASE}
