"""Tests of which messages each role may send to a directory or node (`pinfold/loops/roles.py`)."""

from typing import Any

import pytest

from pinfold.core import commands, reports, requests
from pinfold.core.events import ForTenant
from pinfold.core.ids import CopyId, NodeName, Peer, SessionId
from pinfold.loops.roles import FORBIDDEN, UNKNOWN_COPY, Roles, parse_role
from pinfold.transport.keys import Allowlist, KeyPair, make_client_identity

ROLES = ("node:n1", "client:a", "admin")
KEYS = {role: KeyPair(role.replace(":", "-").ljust(43, "x"), "") for role in ROLES}
WHO = {role: Peer(make_client_identity("c", key)) for role, key in KEYS.items()}
OURS, THEIRS, NEVER = CopyId(0, 1, 0), CopyId(0, 2, 0), CopyId(0, 3, 0)


@pytest.fixture(name="roles")
def roles_fixture() -> Roles:
    return Roles(Allowlist(lambda: {key.public: role for role, key in KEYS.items()}))


def tenant_of(copy: CopyId) -> str | None:
    return {OURS: "a", THEIRS: "b"}.get(copy)


def test_reports_come_from_the_node_itself(roles: Roles) -> None:
    own, other = (reports.Heartbeat(NodeName(name), 1, 1, 1) for name in ("n1", "n2"))
    assert roles.authorize_at_directory(WHO["node:n1"], own) is own
    assert roles.authorize_at_directory(WHO["node:n1"], other) is None
    assert [roles.authorize_at_directory(WHO[role], own) for role in ("client:a", "admin")] == [
        None,
        None,
    ]


def test_a_client_is_heard_for_its_tenant_an_admin_for_all_and_a_node_not_at_all(
    roles: Roles,
) -> None:
    """A client's query is limited to its tenant, an admin's is not, and a node's is dropped."""
    asked = commands.Status(Peer("c"), "t")
    assert roles.authorize_at_directory(WHO["client:a"], asked) == ForTenant("a", asked)
    assert roles.authorize_at_directory(WHO["admin"], asked) is asked
    assert roles.authorize_at_directory(WHO["node:n1"], asked) is None
    assert (
        roles.authorize_at_directory(make_client_identity("c", KeyPair("z" * 43, "")), asked)
        is None
    )


def test_a_node_drains_itself_and_says_nothing_else(roles: Roles) -> None:
    def heard(message: Any) -> bool:
        return roles.authorize_at_directory(WHO["node:n1"], message) is message

    def does(body: Any) -> Any:
        return commands.Command(Peer("c"), SessionId(1), 1, 1, body)

    own, other = NodeName("n1"), NodeName("n2")
    assert all(
        heard(does(body))
        for body in (commands.Drain(own), commands.Drain(own, on=False), commands.Cancel())
    )
    others = (commands.Drain(other), commands.Batch((commands.Drain(own),)), commands.Purge("a"))
    assert not any(heard(does(body)) for body in others)
    assert [
        heard(commands.Await(Peer("c"), "t", "drained", node=node)) for node in (own, other)
    ] == [True, False]
    assert not heard(commands.Await(Peer("c"), "t", "purged", node=own))
    assert [heard(commands.OpenSession(Peer("c"), "t", name)) for name in ("", "a/job")] == [
        True,
        False,
    ]


@pytest.mark.parametrize("kind", [requests.Read, requests.AbortWrite])
def test_a_node_serves_a_tenant_its_own_copies_alone(roles: Roles, kind: Any) -> None:
    for copy, served in ((OURS, True), (NEVER, True), (THEIRS, False)):
        asked = kind(Peer("c"), "t", copy, *([()] if kind is requests.Read else []))
        assert roles.authorize_at_node(WHO["client:a"], asked, tenant_of) is (
            asked if served else UNKNOWN_COPY
        )
        assert roles.authorize_at_node(WHO["admin"], asked, tenant_of) is asked
        assert roles.authorize_at_node(WHO["node:n1"], asked, tenant_of) is (
            asked if kind is requests.Read else FORBIDDEN
        )


def test_what_a_tenant_has_read_counts_for_its_own_copies(roles: Roles) -> None:
    told = requests.HaveRead(Peer("c"), ((OURS, 1), (THEIRS, 9)))
    assert roles.authorize_at_node(WHO["client:a"], told, tenant_of).reads == ((OURS, 1),)


@pytest.mark.parametrize(
    "role", ["", "client", "client:", "admin:x", "client:a/b", "client:a b", "king"]
)
def test_what_is_no_role(role: str) -> None:
    with pytest.raises(ValueError, match="invalid role"):
        parse_role(role)
