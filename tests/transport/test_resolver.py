"""Tests that host names are resolved off the I/O thread, and again when the server is lost.

No name server is queried.
"""

import socket
import threading
import time

from pinfold.core.requests import NodeStat
from pinfold.transport.zmq import ClientWire, ServerWire


def can_deliver(client, endpoint, server):
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        client.send(endpoint, NodeStat(client.name, "token"))
        client.poll(10)
        if server.poll(10):
            return True
    return False


def test_dns_lookup_is_nonblocking_and_repeated(monkeypatch):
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
            assert can_deliver(client, other.address, other)
        answered.set()
        assert can_deliver(client, named, first)
        with ServerWire(named.replace("localhost", "127.0.0.3")) as second:
            hosts.append("127.0.0.3")
            first.close()
            assert can_deliver(client, named, second)
