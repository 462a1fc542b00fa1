"""Tests that host names are resolved off the I/O thread, and again when the server is lost.

No name server is queried.
"""

import socket
import threading

import pytest

from pinfold.core.requests import NodeStat
from pinfold.processes.probe import can_bind
from pinfold.transport import resolver
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.support.zmq_harness import send_until_received


def can_deliver(client, endpoint, server):
    return send_until_received(client, server, NodeStat(client.name, "token"), endpoint)


def test_dns_lookup_is_nonblocking_and_repeated(monkeypatch):
    """A slow lookup stalls no other peer, and the client follows a name that moves."""
    answered = threading.Event()
    hosts = ["127.0.0.2"]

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


@pytest.mark.parametrize("hosts", [["::1"], ["::1", "127.0.0.2"]], ids=["ipv6_only", "dual_stack"])
def test_name_reaches_a_server_on_ipv6(monkeypatch, hosts):
    if not can_bind("::1", 0):
        pytest.skip("this host has no IPv6 loopback address")

    def getaddrinfo(host, port, family, *_):
        return [(0, 0, 0, "", (ip, 0)) for ip in hosts if family != socket.AF_INET or "." in ip]

    with ClientWire("client/a") as client, ServerWire("tcp://[::1]:0") as server:
        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        monkeypatch.setattr(resolver, "REFRESH_MS", 0)
        assert can_deliver(client, server.address.replace("[::1]", "localhost"), server)


def test_lookup_keeps_an_address_that_has_connected():
    lookup = resolver.DnsLookup(lambda: ["a", "b"], str)
    seen = []
    for _ in range(5 * resolver.LOOKUPS_PER_ADDRESS):
        lookup._run_lookup()
        lookup.has_connected = lookup.address == "b"
        seen.append(lookup.address)
    assert seen == sorted(seen)
    assert (seen[0], seen[-1]) == ("a", "b")
