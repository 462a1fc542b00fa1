"""Health problems that nodes report steer placement, spills and scans away from those nodes.

Unhealthy nodes are still used if there is no alternative.
"""

import pytest

from pinfold.core import commands as commands
from pinfold.core.directory.records.ledger import choose_node_to_maintain_store
from pinfold.core.reports import Heartbeat, Part, Symptom
from tests.support.directory_harness import N1, N2, STORE, DirectoryHarness, make_spec


def report_health_problem(world, node, part, subject=""):
    number = world.state.numbers.get(node, 0)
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
