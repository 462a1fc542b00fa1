"""Tests that host names are resolved off the I/O thread, and again when the server is lost.

No name server is queried.
"""

import socket
import threading
import time

from pinfold.core.requests import NodeStat
from pinfold.transport.zmq import ClientWire, ServerWire


def delivers(client, endpoint, server):
    until = time.monotonic() + 10
    while time.monotonic() < until:
        client.send(endpoint, NodeStat(client.name, "token"))
        client.poll(10)
        if server.poll(10):
            return True
    return False


def test_slow_lookup_stalls_no_other_peer_and_a_moved_name_is_followed(monkeypatch):
    """A slow lookup stalls no other peer, and the client follows a name that moves."""
    answered, hosts = threading.Event(), ["127.0.0.2"]

    def getaddrinfo(*_):
        answered.wait(60)
        return [(0, 0, 0, "", (hosts[-1], 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with ClientWire("client/a") as client, ServerWire("tcp://127.0.0.2:0") as first:
        named = first.address.replace("127.0.0.2", "localhost")
        with ServerWire() as other:
            client.send(named, NodeStat(client.name, "token"))
            assert delivers(client, other.address, other)
        answered.set()
        assert delivers(client, named, first)
        with ServerWire(named.replace("localhost", "127.0.0.3")) as second:
            hosts.append("127.0.0.3")
            first.close()
            assert delivers(client, named, second)
