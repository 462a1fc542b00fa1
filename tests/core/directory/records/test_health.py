"""Health problems that nodes report steer placement, spills and scans away from those nodes.

Unhealthy nodes are still used if there is no alternative.
"""

from __future__ import annotations

import pytest

from pinfold.core import commands
from pinfold.core.directory.records import health, ledger
from pinfold.core.directory.records.ledger import choose_node_to_maintain_store
from pinfold.core.ids import NodeName, Tier
from pinfold.core.reports import Heartbeat, Part, Symptom
from tests.support.directory_harness import N1, N2, N3, STORE, DirectoryHarness, make_spec
from tests.support.staged_directory import N4, StagedDirectory

ANY = NodeName("")
S2 = NodeName("s2")


def report_health_problem(world, node, part, subject=""):
    number = world.state.membership.numbers.get(node, 0)
    symptoms = (Symptom(part, subject, ""),)
    world.step(
        Heartbeat(
            node, world.incarnation_of(node), world.state.meta.term, number, symptoms=symptoms
        )
    )


@pytest.mark.parametrize("part", [Part.INBOUND, Part.LATENCY, Part.DISK])
def test_unhealthy_node_is_avoided_unless_all_are_unhealthy(part):
    world = DirectoryHarness()
    report_health_problem(world, N1, part)
    assert world.execute(commands.Create(make_spec("A"), N1)).node == N2
    report_health_problem(world, N2, part)
    assert world.execute(commands.Create(make_spec("B"), N1)).node == N1


@pytest.mark.parametrize(
    ("part", "chosen"), [(Part.LATENCY, N1), (Part.DISK, N1), (Part.INBOUND, "n3")]
)
def test_placement_uses_slow_nodes_if_most_are_slow_but_not_unreachable_ones(part, chosen):
    world = DirectoryHarness(N1, N2, "n3")
    report_health_problem(world, N1, part)
    report_health_problem(world, N2, part)
    assert world.execute(commands.Create(make_spec("A"), N1)).node == chosen


def test_node_with_failing_shared_store_stops_spilling_and_scanning():
    world = DirectoryHarness(capacity=10, stores=100, spill=True)
    report_health_problem(world, N1, Part.STORE, STORE)
    for number in range(10):
        world.put(str(number))
    world.tick(1)
    assert world.get_counter("evictions") > world.get_counter("spills") == 0
    assert choose_node_to_maintain_store(world.state, STORE) == N2


def test_stalled_spills_do_not_block_eviction():
    world = DirectoryHarness(N1, capacity=10, stores=100, spill=True, high=900, low=800)
    for number in range(10):
        world.put(str(number))
    world.tick(1)
    assert (world.get_counter("spills"), world.get_counter("evictions")) == (2, 0)
    report_health_problem(world, N1, Part.STORE, STORE)
    for _ in range(2):
        world.tick(1)
        assert (world.get_counter("spills"), world.get_counter("evictions")) == (2, 2)


def test_drain_without_reachable_target_keeps_data():
    world = DirectoryHarness()
    world.put("A")
    report_health_problem(world, N2, Part.PEER, world.state.nodes[N1].address)
    world.execute(commands.Drain(N1))
    world.tick(1)
    assert world.get_counter("moves_begun") > world.get_counter("evictions") == 0


@pytest.mark.parametrize(("cut_off", "target"), [(N2, "n3"), ("n3", N2)])
def test_drain_chooses_reachable_target(cut_off, target):
    world = DirectoryHarness(N1, N2, "n3")
    world.put("A")
    report_health_problem(world, cut_off, Part.PEER, world.state.nodes[N1].address)
    world.execute(commands.Drain(N1))
    world.tick(1)
    assert world.get_copy(world.get_group("A").target).node == target


@pytest.mark.parametrize(
    ("nodes", "avoided"),
    [
        ("DD..", "12"),
        ("DDD.", ""),
        ("III.", "123"),
        ("IIII", ""),
        ("DDLL", "12"),
        ("LLD.", "3"),
        ("IDLL", "12"),
        ("DD.x", ""),
        ("DD.u", ""),
        (".P.S", ""),
    ],
)
def test_node_is_avoided_if_enough_others_are_healthier(nodes: str, avoided: str) -> None:
    """A capital is the initial of a failing part, x is a draining node and u is not ready."""
    d = StagedDirectory(N1, N2, N3, N4)
    parts = {part.name[0]: part for part in Part}
    for name, letter in zip(d.state.nodes, nodes, strict=True):
        d.change_node(name, draining=letter == "x")
        d.change_link(name, ready=letter != "u")
        if letter in parts:
            d.fail(name, parts[letter])
    assert (
        "".join(name[1] for name in d.state.nodes if health.is_node_avoided(d.state, name))
        == avoided
    )


def test_symptoms_decide_what_can_be_read_and_shown() -> None:
    d = StagedDirectory(N1, N2, N3, stores=1)
    state = d.state
    d.fail(N1, Part.DISK, unreadable=True)
    d.fail(N1, Part.PEER, "node/n2")
    d.fail(N1, Part.PEER, "node/n3")
    d.fail(N2, Part.STORE, STORE, unreadable=True)
    d.change_node(N3, alive=False)
    reads = (
        (N1, Tier.DRAM),
        (N1, Tier.SSD),
        (N2, Tier.SSD),
        (STORE, Tier.REMOTE_SSD),
        (S2, Tier.REMOTE_SSD),
    )
    assert [health.can_load(state, *read) for read in reads] == [True, False, True, True, False]
    assert [health.list_nodes_unable_to_reach_source(state, each) for each in (N1, N2, STORE)] == [
        (),
        (N1,),
        (N2,),
    ]
    assert health.list_partial_failures(state, N1) == (
        Symptom(Part.DISK, "", "fails", True),
        Symptom(Part.PEER, N2, "gets no response from node n2"),
    )
    d.change_node(N1, stores=())
    assert not health.can_load(state, STORE, Tier.REMOTE_SSD)


def test_steward_is_the_first_healthy_node() -> None:
    d = StagedDirectory(N4, N3, N2, N1, stores=1)
    d.change_node(N1, alive=False)
    stewards = [ledger.choose_node_to_maintain_store(d.state, S2)]
    for name, part, subject in (
        (N2, Part.STORE, STORE),
        (N3, Part.INBOUND, ""),
        (N4, Part.INBOUND, ""),
    ):
        d.fail(name, part, subject)
        stewards.append(ledger.choose_node_to_maintain_store(d.state, STORE))
    assert stewards == [ANY, N3, N4, N2]
