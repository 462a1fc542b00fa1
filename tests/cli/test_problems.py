"""`pinfold status` starts with the problems, and counts their repetitions."""

import pytest
from attrs import evolve

from pinfold.cli.problems import describe_problems, list_unhealthy
from pinfold.cli.status import _format_status
from pinfold.client.cells.merging import merge_status
from pinfold.core.answers import NodeLine, PendingPurge, StatusReport
from pinfold.core.ids import Tier
from pinfold.core.reports import Part, Symptom, TierFill
from pinfold.loops.broken_links import make_link_counters
from pinfold.loops.node_problems import make_problem_counters
from pinfold.loops.open_access import WARNINGS, WITHOUT_KEYS
from pinfold.transport.keys import KEY_CHARS

TIERS = TierFill(Tier.DRAM, 16_000_000, 15_000_000), TierFill(Tier.SSD, 300_000_000, 280_000_000)
NODE = NodeLine(
    "", f"tcp://h:1#{'k' * KEY_CHARS}", 1, True, True, False, False, 9, 8, 0, 10**6, TIERS, ()
)
NODES = [evolve(NODE, node=f"main/n{number}") for number in range(40)]
SAMPLES = {f"node/{line.node}": {} for line in NODES}
DOWN = {"alive": False, "ready": False, "missing": True, "tiers": ()}


def make_report(nodes, **fields):
    return evolve(StatusReport(tuple(nodes), 0, 0, 0, 0, "s", ()), **fields)


def test_problems_of_forty_nodes_fit_a_small_screen():
    stuck = tuple(f"release of c0.{n}.0 in SSD failed {n} times" for n in range(32))
    faulty = evolve(NODES[39], stuck=stuck, symptoms=(Symptom(Part.DISK, "", "disk is full"),))
    lapsed = [evolve(line, **DOWN) for line in NODES[10:39]]
    report = make_report(
        [*NODES[:10], *lapsed, faulty],
        counters=tuple(make_link_counters(f"client {each} <-> node n1" for each in "abcd").items()),
        purges=tuple(PendingPurge(tenant, "", "", "holds") for tenant in "abcde"),
    )
    lines = _format_status(report, [], SAMPLES)
    assert lines[:6] == [
        "unhealthy: main/n10, main/n11, main/n12 and 27 more",
        "main/n10, main/n11, main/n12 and 26 more: lease expired: start it, or drain it",
        "main/n39: disk is full",
        "broken link: client a <-> node n1 (and 3 similar)",
        "the purge of a waits for holds (and 4 similar)",
        "main/n39: stuck: release of c0.0.0 in SSD failed 0 times (and 31 similar)",
    ]
    assert lines[7].startswith("main/n10     lapsed")
    assert lines[-1].startswith(lines[0])
    assert max(map(len, lines)) <= 80


def test_drained_node_is_no_problem():
    drained = evolve(NODES[0], alive=False, ready=False, draining=True, stopped=True)
    assert describe_problems(make_report([drained, *NODES[1:]]), SAMPLES) == []


@pytest.mark.parametrize(
    ("changes", "counters", "text"),
    [
        (DOWN | {"stopped": True, "draining": True}, None, "stopped without a finished drain"),
        ({}, None, "not responding"),
        ({"ready": False}, {}, "not ready"),
        ({}, make_problem_counters(["no socket"]), "no socket"),
    ],
)
def test_each_unhealthy_node_has_its_reason(changes, counters, text):
    samples = SAMPLES if counters is None else SAMPLES | {"node/x": counters}
    report = make_report([*NODES, evolve(NODE, node="x", **changes)])
    headline, reason = describe_problems(report, samples)
    assert headline == "unhealthy: x"
    assert reason.startswith(f"x: {text}")


@pytest.mark.parametrize("nodes", [[], [evolve(NODE, store=True)]])
def test_healthy_cell_does_not_hide_one_without_nodes(nodes):
    report = merge_status({"main": make_report(NODES), "empty": make_report(nodes)})
    assert list_unhealthy(report, SAMPLES) == ["cell empty"]
    assert describe_problems(report, SAMPLES)[1].startswith("cell empty: no node accepts puts")


def test_directory_that_cannot_commit_is_not_blamed_on_nodes():
    problems = describe_problems(make_report([], trouble="read-only"), {})
    assert problems == ["unhealthy: directory", "no new groups: read-only"]


@pytest.mark.parametrize(
    ("changes", "has_advice"),
    [
        ({"ready": False}, False),
        ({"ready": False, "symptoms": (Symptom(Part.INBOUND, "", "hears nothing"),)}, True),
        ({"draining": True}, True),
        (DOWN, True),
    ],
)
def test_cell_with_a_joining_node_needs_no_other(changes, has_advice):
    store = evolve(NODE, node="shared", store=True)
    problem = describe_problems(make_report([evolve(NODES[0], **changes), store]), SAMPLES)[1]
    assert "no node accepts puts" in problem
    assert ("start one" in problem) is has_advice


def test_drain_that_awaits_a_store_does_not_advise_draining_it():
    wait = {"awaited_nodes": ("cold",), "wait_causes": ("is full",), "awaits_store": True}
    report = make_report([evolve(NODES[0], draining=True, **wait), NODES[1]])
    (problem,) = describe_problems(report, SAMPLES)
    assert problem.endswith("(cold is full): repair the store if this lasts")


@pytest.mark.parametrize(
    ("wait", "text"),
    [
        ({"blocking_hold": "a pin"}, "its drain waits for the release of a pin"),
        ({"awaited_nodes": ("a",), "wait_causes": ("is down",)}, "or drain it to"),
        ({"awaited_nodes": ("a", "b"), "wait_causes": ("is down",) * 2}, "or drain each to"),
    ],
)
def test_drain_names_what_it_waits_for(wait, text):
    report = make_report([evolve(NODES[0], draining=True, **wait), NODES[1]])
    (problem,) = describe_problems(report, SAMPLES)
    assert text in problem


def test_node_that_serves_anyone_is_named():
    samples = SAMPLES | {"node/main/n1": {f"process.{WITHOUT_KEYS}": 1}}
    problems = describe_problems(make_report(NODES), samples)
    assert problems == [f"main/n1: {WARNINGS[WITHOUT_KEYS]}"]


@pytest.mark.parametrize("is_configured", [True, False])
def test_store_is_a_problem_only_if_it_has_left_the_settings(is_configured):
    store = evolve(NODE, node="cold", store=True, alive=is_configured, ready=is_configured)
    problems = describe_problems(make_report([*NODES, store]), SAMPLES)
    assert any("has left the settings" in each for each in problems) is not is_configured
