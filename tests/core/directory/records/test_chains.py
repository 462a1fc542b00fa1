"""Spilling keeps chains reachable, and unreachable groups are counted (CHAIN-1)."""

from pinfold.core import commands
from pinfold.core.ids import State
from tests.support.directory_harness import N1, STORE, DirectoryHarness, group_id_of, make_spec


def put_chain(world, names):
    for parent, name in zip([None, *names], names, strict=False):
        world.put(name, parent=parent and group_id_of(parent))


def list_cached(world, names):
    return "".join(
        name
        for name in names
        if any(world.is_in_state(name, s) for s in (State.LOCAL, State.REMOTE))
    )


def make_world_with_spilled_tail():
    world = DirectoryHarness(N1, capacity=10, stores=10, spill=True, housekeeping_items=4)
    put_chain(world, "ABC")
    for name in "CB":
        world.move_and_commit(name, STORE)
    world.advance(600)
    return world


def test_evicted_parent_takes_its_spilled_descendants():
    world = make_world_with_spilled_tail()
    world.step(world.next_command(commands.Create(make_spec("X", 10), wait=True)))
    world.tick()
    assert list_cached(world, "ABC") == ""
    assert not world.state.chains.unreachable


def test_parent_of_spilled_chunks_outlasts_newer_tails():
    world = make_world_with_spilled_tail()
    for name in "DEF":
        world.put(name)
    world.step(world.next_command(commands.Create(make_spec("X", 7), wait=True)))
    assert list_cached(world, "ABCDEF") == "ABCEF"


def test_explicit_eviction_keeps_descendants_and_a_restart_recounts_them():
    world = make_world_with_spilled_tail()
    world.execute(commands.Evict(group_id_of("A")))
    for _ in range(2):
        world.tick()
        assert list_cached(world, "ABC") == "BC"
        assert len(world.state.chains.unreachable) == 2
        world.restart()


def test_unreachable_group_is_evicted_instead_of_spilled():
    world = DirectoryHarness(N1, capacity=4, stores=10, spill=True, high=700, low=500)
    world.put("B", parent=group_id_of("A"))
    put_chain(world, "CD")
    world.tick()
    assert (world.get_counter("evictions"), world.get_counter("spills")) == (1, 0)
    assert list_cached(world, "BCD") == "CD"
