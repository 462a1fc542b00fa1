"""What a node's loop tells each role about itself, and what it logs of its registration."""

import io
from collections import deque
from types import SimpleNamespace

import pytest

from pinfold.core.ids import CopyId, Tier
from pinfold.core.requests import NodeStat, NodeStatus, Read
from pinfold.loops.logs import Log
from pinfold.loops.node.loop import NodeLoop
from pinfold.loops.roles import MAPPED_PREFIX, Roles
from pinfold.transport.base import Counters
from pinfold.transport.keys import Allowlist, KeyPair, make_client_identity
from tests.support.node_harness import NodeHarness, make_config

COPY = CopyId(0, 1, 0)
KEY = KeyPair("k" * 43, "")
PEER = make_client_identity("c", KEY)


def ask_during_a_read(role):
    """Return the status that a key with this role gets, and the node's log."""
    harness = NodeHarness(make_config(dram=32, ssd=32))
    harness.register()
    harness.put(COPY, "a", tier=Tier.SSD)
    sent = []
    log = io.StringIO()
    inbox = [(PEER, Read(PEER, "read", COPY, (0,))), (PEER, NodeStat(PEER, "stat"))]
    wire = SimpleNamespace(
        poll=lambda *_: inbox,
        send=lambda _, message: sent.append(message),
        unreachable=list,
        take_problems=list,
        ready_fds=(),
        counters=Counters(),
    )
    NodeLoop(
        harness.node,
        SimpleNamespace(stop_reason="", fds=(), clock_us=int, on_readable=len),
        wire,
        SimpleNamespace(submit=id, poll=list, fileno=int),
        Log("node", stream=log),
        folders={},
        found=deque(),
        retry_unreadable=list.clear,
        roles=Roles(Allowlist(lambda: {KEY.public: role}), get_keys_with_memory=lambda: ["m"]),
    ).run_once()
    (status,) = [each for each in sent if type(each) is NodeStatus]
    return status, log.getvalue()


@pytest.mark.parametrize(("role", "sees_all"), [("admin", True), ("client:t", False)])
def test_only_an_admin_sees_guards_and_the_keys_with_memory(role, sees_all):
    status, _ = ask_during_a_read(role)
    assert bool(status.guards) is sees_all
    assert (f"{MAPPED_PREFIX}m" in dict(status.counters)) is sees_all


def test_registration_is_logged_once():
    _, log = ask_during_a_read("admin")
    assert log.count("registered") == 1
