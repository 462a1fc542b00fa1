"""Symptoms steer placement, spills and scans, but never leave the cluster without a target."""

import pytest

from pinfold.core import commands as c
from pinfold.core.directory.records.ledger import steward_of
from pinfold.core.reports import Heartbeat, Part, Symptom
from tests.support.directory_harness import N1, N2, STORE, World, spec_of


def report(world, node, part, subject=""):
    number, symptoms = world.state.numbers.get(node, 0), (Symptom(part, subject, ""),)
    world.step(
        Heartbeat(node, world.incarnation(node), world.state.meta.term, number, symptoms=symptoms)
    )


@pytest.mark.parametrize("part", [Part.INBOUND, Part.LATENCY, Part.DISK])
def test_sick_node_is_avoided_unless_all_are_sick(part):
    world = World()
    report(world, N1, part)
    assert world.do(c.Create(spec_of("A"), N1)).node == N2
    report(world, N2, part)
    assert world.do(c.Create(spec_of("B"), N1)).node == N1


@pytest.mark.parametrize(
    ("part", "chosen"), [(Part.LATENCY, N1), (Part.DISK, N1), (Part.INBOUND, "n3")]
)
def test_busy_majority_is_used_and_an_unreachable_one_is_not(part, chosen):
    world = World(N1, N2, "n3")
    report(world, N1, part)
    report(world, N2, part)
    assert world.do(c.Create(spec_of("A"), N1)).node == chosen


def test_node_with_a_failing_store_evicts_and_hands_over_its_scans():
    world = World(capacity=10, stores=100, spill=True)
    report(world, N1, Part.STORE, STORE)
    for number in range(10):
        world.put(str(number))
    world.tick(1)
    assert world.counter("evictions") > world.counter("spills") == 0
    assert steward_of(world.state, STORE) == N2


def test_stalled_spills_do_not_use_up_the_free_space_for_puts():
    world = World(N1, capacity=10, stores=100, spill=True, high=900, low=800)
    for number in range(10):
        world.put(str(number))
    world.tick(1)
    assert (world.counter("spills"), world.counter("evictions")) == (2, 0)
    report(world, N1, Part.STORE, STORE)
    for _ in range(2):
        world.tick(1)
        assert (world.counter("spills"), world.counter("evictions")) == (2, 2)


def test_drain_without_a_reachable_target_keeps_the_data():
    world = World()
    world.put("A")
    report(world, N2, Part.PEER, world.state.nodes[N1].address)
    world.do(c.Drain(N1))
    world.tick(1)
    assert world.counter("moves_begun") > world.counter("evictions") == 0


@pytest.mark.parametrize(("cut_off", "target"), [(N2, "n3"), ("n3", N2)])
def test_drain_chooses_the_reachable_target(cut_off, target):
    world = World(N1, N2, "n3")
    world.put("A")
    report(world, cut_off, Part.PEER, world.state.nodes[N1].address)
    world.do(c.Drain(N1))
    world.tick(1)
    assert world.copy(world.group("A").target).node == target
