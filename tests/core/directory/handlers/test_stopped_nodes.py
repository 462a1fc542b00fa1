"""The record of a node's clean stop, which directories of earlier releases do not know."""

import pytest

from pinfold.core import commands, effects
from pinfold.core.evolve import evolve
from tests.support.directory_harness import N1, DirectoryHarness


def is_stored_as_stopped(world):
    return world.store.load()[effects.NODES][N1].stopped


def test_drain_of_runs_forgets_an_earlier_stop():
    world = DirectoryHarness()
    world.send_heartbeat(N1, last=True)
    world.execute(commands.DrainRuns(on=False))
    assert is_stored_as_stopped(world)
    world.execute(commands.DrainRuns())
    assert not is_stored_as_stopped(world)


@pytest.mark.parametrize("is_draining", [False, True])
def test_stop_is_recorded_unless_runs_are_drained(is_draining):
    world = DirectoryHarness()
    world.execute(commands.DrainRuns())
    world.execute(commands.DrainRuns(on=is_draining))
    world.send_heartbeat(N1, last=True)
    assert not world.state.nodes[N1].alive
    assert is_stored_as_stopped(world) != is_draining


def test_stop_is_not_recorded_while_a_standby_cannot_read_it():
    world = DirectoryHarness()
    world.state.has_older_standby = True
    world.send_heartbeat(N1, last=True)
    assert not world.state.nodes[N1].alive
    assert not is_stored_as_stopped(world)


def test_crash_is_a_fault_after_an_older_directory_has_registered_the_node():
    world = DirectoryHarness()
    # That directory keeps the field of an earlier stop, because it does not know it.
    world.store.commit([(effects.NODES, N1, evolve(world.state.nodes[N1], stopped=True))])
    world.restart()
    world.expire_node_lease(N1)
    assert world.state.nodes[N1].is_missing
