"""Tests of which messages each role may send to a directory or node (`pinfold/loops/roles.py`)."""

from typing import Any

import pytest
from attrs import make_class

from pinfold.core import commands, reports, requests
from pinfold.core.events import ForTenant
from pinfold.core.ids import CopyId, NodeName, Peer, SessionId
from pinfold.loops.roles import (
    FORBIDDEN,
    TRUSTED_PREFIX,
    UNKNOWN_COPY,
    VERSION_COUNTER,
    Roles,
    make_version_counter,
    parse_role,
)
from pinfold.transport.keys import Allowlist, KeyPair, make_client_identity

ROLES = ("node:n1", "client:a", "admin")
KEYS = {role: KeyPair(role.replace(":", "-").ljust(43, "x"), "") for role in ROLES}
PEERS = {role: Peer(make_client_identity("c", key)) for role, key in KEYS.items()}
OWN_COPY = CopyId(0, 1, 0)
OTHER_TENANT_COPY = CopyId(0, 2, 0)
MISSING_COPY = CopyId(0, 3, 0)


@pytest.fixture(name="roles")
def roles_fixture() -> Roles:
    return Roles(Allowlist(lambda: {key.public: role for role, key in KEYS.items()}))


def tenant_of_copy(copy: CopyId) -> str | None:
    return {OWN_COPY: "a", OTHER_TENANT_COPY: "b"}.get(copy)


def test_node_may_report_only_for_itself(roles: Roles) -> None:
    own, other = (reports.Heartbeat(NodeName(name), 1, 1, 1) for name in ("n1", "n2"))
    assert roles.authorize_at_directory(PEERS["node:n1"], own) is own
    assert roles.authorize_at_directory(PEERS["node:n1"], other) is None
    assert [roles.authorize_at_directory(PEERS[role], own) for role in ("client:a", "admin")] == [
        None,
        None,
    ]


def test_status_query_is_scoped_by_role(roles: Roles) -> None:
    """A client's query is limited to its tenant, an admin's is not, and a node's is dropped."""
    query = commands.Status(Peer("c"), "t")
    assert roles.authorize_at_directory(PEERS["client:a"], query) == ForTenant("a", query)
    assert roles.authorize_at_directory(PEERS["admin"], query) is query
    assert roles.authorize_at_directory(PEERS["node:n1"], query) is None
    assert (
        roles.authorize_at_directory(make_client_identity("c", KeyPair("z" * 43, "")), query)
        is None
    )


def test_no_role_may_send_a_query_without_an_entry(roles: Roles) -> None:
    query = make_class("NewQuery", ["client", "token"])(Peer("c"), "t")
    assert [roles.authorize_at_directory(PEERS[role], query) for role in ROLES] == [None] * 3


def test_node_role_may_not_send_a_command_without_an_entry(roles: Roles) -> None:
    command = commands.Command(Peer("c"), SessionId(1), 1, 1, make_class("NewCommand", [])())
    assert roles.authorize_at_directory(PEERS["node:n1"], command) is None


def test_node_role_may_only_drain_itself(roles: Roles) -> None:
    def is_authorized(message: Any) -> bool:
        return roles.authorize_at_directory(PEERS["node:n1"], message) is message

    def make_command(body: Any) -> Any:
        return commands.Command(Peer("c"), SessionId(1), 1, 1, body)

    own, other = NodeName("n1"), NodeName("n2")
    assert all(
        is_authorized(make_command(body))
        for body in (commands.Drain(own), commands.Drain(own, on=False), commands.Cancel())
    )
    assert is_authorized(make_command(commands.Drain(own, needs_target=True)))
    assert not is_authorized(make_command(commands.Drain(own, forget=True)))
    others = (commands.Drain(other), commands.Batch((commands.Drain(own),)), commands.Purge("a"))
    assert not any(is_authorized(make_command(body)) for body in others)
    assert [
        is_authorized(commands.Await(Peer("c"), "t", "drained", node=node)) for node in (own, other)
    ] == [True, False]
    assert not is_authorized(commands.Await(Peer("c"), "t", "purged", node=own))
    assert [
        is_authorized(commands.OpenSession(Peer("c"), "t", name)) for name in ("", "a/job")
    ] == [True, False]


@pytest.mark.parametrize("kind", [requests.Read, requests.AbortWrite])
def test_node_serves_tenant_only_its_own_copies(roles: Roles, kind: Any) -> None:
    for copy, served in ((OWN_COPY, True), (MISSING_COPY, True), (OTHER_TENANT_COPY, False)):
        request = kind(Peer("c"), "t", copy, *([()] if kind is requests.Read else []))
        assert roles.authorize_at_node(PEERS["client:a"], request, tenant_of_copy) is (
            request if served else UNKNOWN_COPY
        )
        assert roles.authorize_at_node(PEERS["admin"], request, tenant_of_copy) is request
        assert roles.authorize_at_node(PEERS["node:n1"], request, tenant_of_copy) is (
            request if kind is requests.Read else FORBIDDEN
        )


def test_client_read_report_counts_only_its_tenants_copies(roles: Roles) -> None:
    report = requests.HaveRead(Peer("c"), ((OWN_COPY, 1), (OTHER_TENANT_COPY, 9)))
    assert roles.authorize_at_node(PEERS["client:a"], report, tenant_of_copy).reads == (
        (OWN_COPY, 1),
    )


@pytest.mark.parametrize(
    "role", ["", "client", "client:", "admin:x", "client:a/b", "client:a b", "king"]
)
def test_invalid_role_is_refused(role: str) -> None:
    with pytest.raises(ValueError, match="invalid role"):
        parse_role(role)


def test_directorys_own_key_may_only_ask_for_status() -> None:
    key = KeyPair("d" * 43, "")
    peer = make_client_identity("c", key)
    roles = Roles(Allowlist(dict, own_key=key.public))
    status = commands.Status(Peer("c"), "t")
    assert roles.authorize_at_directory(peer, status) is status
    assert roles.authorize_at_directory(peer, commands.OpenSession(Peer("c"), "t")) is None
    stat = requests.NodeStat(Peer("c"), "t")
    assert roles.authorize_at_node(peer, stat, tenant_of_copy) is stat
    read = requests.Read(Peer("c"), "t", OWN_COPY, ())
    assert roles.authorize_at_node(peer, read, tenant_of_copy) is FORBIDDEN
    assert roles.get_visible_session_name_prefix(peer) == ""


def test_node_role_may_not_ask_another_node_for_its_status(roles: Roles) -> None:
    stat = requests.NodeStat(Peer("c"), "t")
    assert roles.authorize_at_node(PEERS["node:n1"], stat, tenant_of_copy) is FORBIDDEN


def test_version_counter_is_the_start_of_the_hash_or_zero() -> None:
    assert [make_version_counter(each) for each in ("", "00000000001fff")] == [0, 0x1F]


def test_counters_name_only_the_directory_keys_that_a_server_obeys() -> None:
    counters = Roles(Allowlist(lambda: {"d": "directory", "a": "admin"})).collect_counters()
    assert counters.keys() == {VERSION_COUNTER, f"{TRUSTED_PREFIX}d"}
