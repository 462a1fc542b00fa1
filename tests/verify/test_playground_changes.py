"""The playground's lists of changes and of stuck work, and its search for a livelock."""

from types import SimpleNamespace

import pytest

from pinfold.verify.checker import livelock
from pinfold.verify.playground.changes import list_changes, list_stuck_work

GUARD = {"owner": "process:a", "copy": "c1"}


def make_cluster(role="AUTHORITATIVE", node=(), client=(), **directory):
    copies = {"c1": {"role": role, "absent": False, "at": "n1"}}
    group = {"state": "LOCAL", "epoch": 1, "leaving": False, "copies": copies}
    healthy = {
        "groups": {"g": group},
        "holds": {},
        "up": True,
        "term": 1,
        "uncommitted": False,
        "leases": {"n1": True},
        "sessions": {"a": True},
    }
    idle = {"up": True, "copies": {"c1": "VERIFIED"}, "guards": {}, "works": []}
    return {
        "directory": healthy | directory,
        "nodes": {"n1": idle | dict(node)},
        "stores": [],
        "clients": {"a": {"alive": True, "waits": False} | dict(client)},
    }


def make_pin(*, lost):
    return {"h1": {"kind": "PIN", "client": "a", "group": "g", "lost": lost}}


@pytest.mark.parametrize(
    ("fields", "change"),
    [
        ({"up": False}, "directory: up → down"),
        ({"leases": {"n1": False}}, "lease of n1: valid → ended"),
        ({"sessions": {"a": False}}, "session of a: open → ended"),
        ({"holds": make_pin(lost=False)}, "pin of a on g: none → held"),
        ({"holds": make_pin(lost=True)}, "pin of a on g: none → lost"),
        ({"node": {"up": False}}, "n1: up → down"),
        ({"node": {"guards": {"1": GUARD}}}, "guard of a on c1 at n1: none → held"),
        ({"client": {"waits": True}}, "client a: ready → waiting"),
        ({"client": {"alive": False}}, "client a: ready → exited"),
    ],
)
def test_each_change_is_one_line(fields, change):
    assert list_changes(make_cluster(), make_cluster(**fields)) == [change]


def test_work_is_stuck_only_if_every_state_has_it():
    guarded = make_cluster("FREEING", node={"guards": {"1": GUARD}})
    assert list_stuck_work([guarded, guarded, make_cluster("FREEING")]) == [
        "The directory's record of c1 on n1 stays FREEING."
    ]
    assert list_stuck_work([make_cluster(groups={}, node={"guards": {"1": GUARD}})]) == [
        "Node n1 keeps c1, of which the directory has no record.",
        "Node n1 keeps the guard of a on c1.",
    ]


@pytest.mark.parametrize(
    ("edges", "expected"),
    [
        ("ab bc cb", ("ab", "bcb", "bc")),
        ("ab ba bc cd dc", ("abc", "cdc", "cd")),  # the first cycle has a way out
        ("aa ab bb bc cb", ("ab", "bcb", "bc")),  # a step that changes nothing is no cycle
        ("ab ba bq!", ("a", "aba", "ab")),  # a fault is no way out
        ("ab ba bq qa", None),
        ("ab ba bc", None),  # a deadlock
    ],
)
def test_livelock_is_a_cycle_that_reaches_no_quiescent_state(monkeypatch, edges, expected):
    """Each edge is its source and target, with `!` for a fault. Only `q` is quiescent."""

    def list_steps(_world, state):
        own = [edge for edge in edges.split() if edge[0] == state]
        return [SimpleNamespace(after=edge[1], is_fault=edge.endswith("!")) for edge in own]

    monkeypatch.setattr(livelock, "list_steps", list_steps)
    world = SimpleNamespace(why_not_quiescent=lambda state: state != "q")
    found = livelock.find_livelock(world, "a", 10)
    assert (found and tuple(map("".join, found))) == expected
