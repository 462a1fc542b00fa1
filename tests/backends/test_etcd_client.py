"""The etcd client's login and its handshake, against stand-ins for etcd's members."""

import socket
from functools import partial
from threading import Thread
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

pytest.importorskip("grpc", reason="needs grpcio")

import grpc

from pinfold.backends.base import StoreDenied, StoreError, StoreUnreachable
from pinfold.backends.metadata import etcd_anonymous
from pinfold.backends.metadata.etcd_client import EtcdClient

TOKEN_REPLY = b"\x12\x05token"


class Failure(grpc.RpcError):
    def __init__(self, code, detail):
        self.code = lambda: grpc.StatusCode[code]
        self.details = lambda: detail


NOT_ENABLED = "FAILED_PRECONDITION", "etcdserver: authentication is not enabled"


class Members:
    """Records each request as its member, method and token."""

    def __init__(self):
        self.needs_login = True
        self.failures = {}
        self.requests = []

    def open_channel(self, member, _options):
        return SimpleNamespace(unary_unary=lambda path: partial(self.respond, member, path))

    def respond(self, member, path, _request, timeout, metadata):
        method = path.rpartition("/")[2]
        token = dict(metadata).get("token")
        self.requests.append((member, method, token))
        if member in self.failures:
            raise Failure(*self.failures[member])
        if method == "Authenticate":
            if not self.needs_login:
                raise Failure(*NOT_ENABLED)
            return TOKEN_REPLY
        if self.needs_login and not token:
            raise Failure("INVALID_ARGUMENT", "etcdserver: user name is empty")
        return b""


@pytest.fixture
def members(monkeypatch):
    members = Members()
    monkeypatch.setattr(grpc, "insecure_channel", members.open_channel)
    return members


@pytest.fixture
def client(members):
    return EtcdClient(["a", "b"], "/p", user="pinfold")


def test_client_logs_in_once(members, client):
    for _ in range(2):
        client.call_once("Range", 1)
    assert members.requests == [("a", "Authenticate", None), *2 * [("a", "Range", "token")]]


def test_login_carries_no_earlier_token(members, client):
    """Another thread may have logged in meanwhile, and etcd refuses a token that has expired."""
    client.call_once("Range", 1)
    client.call_once("Authenticate", 1, name="pinfold", password="")
    assert members.requests[-1] == ("a", "Authenticate", None)


def test_client_without_a_user_is_denied_and_tries_no_login(members):
    with pytest.raises(StoreDenied):
        EtcdClient(["a"], "/p").call_once("Range", 1)
    assert members.requests == [("a", "Range", None)]


def test_client_logs_in_once_authentication_is_enabled(members, client):
    members.needs_login = False
    client.call_once("Range", 1)
    members.needs_login = True
    with pytest.raises(StoreUnreachable):
        client.call_once("Range", 1)
    client.call_once("Range", 1)
    assert members.requests[-1] == ("a", "Range", "token")


def test_client_leaves_a_failed_member_while_authentication_is_off(members, client):
    members.needs_login = False
    client.call_once("Range", 1)
    members.failures["a"] = "UNAVAILABLE", "connection refused"
    with pytest.raises(StoreUnreachable):
        client.call_once("Range", 1)
    client.call_once("Range", 1)
    assert members.requests[-1] == ("b", "Range", None)


def test_only_a_login_succeeds_because_authentication_is_off(members, client):
    client.call_once("Range", 1)
    members.failures["a"] = NOT_ENABLED
    with pytest.raises(StoreError):
        client.call_once("Txn", 1)


def demand_certificate_for_http2(listener):
    """Respond to one TLS handshake as a server does that accepts only HTTP/2."""
    bad_certificate, no_application_protocol = 42, 120  # alerts
    connection, _ = listener.accept()
    with connection, connection.makefile("rb") as records:
        hello = records.read(int.from_bytes(records.read(5)[3:]))
        offers_http2 = b"\x00\x10\x00\x05\x00\x03\x02h2" in hello
        alert = bad_certificate if offers_http2 else no_application_protocol
        connection.sendall(bytes([21, 3, 3, 0, 2, 2, alert]))


def test_demand_for_a_certificate_is_seen_at_a_member_that_accepts_only_http2(monkeypatch):
    monkeypatch.setattr(etcd_anonymous, "TIMEOUT_S", 60)
    client = Mock(delete_once=Mock(side_effect=StoreError("the connection was lost")))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        Thread(target=demand_certificate_for_http2, args=[listener], daemon=True).start()
        endpoint = f"https://127.0.0.1:{listener.getsockname()[1]}"
        answer = etcd_anonymous.try_anonymous_write(client, endpoint)
    assert answer is etcd_anonymous.AnonymousWrite.REFUSED
