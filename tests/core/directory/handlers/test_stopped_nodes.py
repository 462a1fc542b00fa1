"""The record of a node's clean stop, which directories of earlier releases do not know."""

import pytest

from pinfold.core import commands, effects
from pinfold.core.evolve import evolve
from tests.support.directory_harness import CLIENT, N1, DirectoryHarness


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


def test_crash_is_no_stop_after_an_older_directory_has_registered_the_node():
    world = DirectoryHarness()
    # That directory keeps the field of an earlier stop, because it does not know it.
    world.store.commit([(effects.NODES, N1, evolve(world.state.nodes[N1], stopped=True))])
    world.restart()
    world.expire_node_lease(N1)
    assert not is_stored_as_stopped(world)


@pytest.mark.parametrize("is_clean", [False, True])
@pytest.mark.parametrize("drain", ["none", "unfinished", "finished", "afterward", "undone"])
def test_status_and_purges_excuse_only_a_finished_drain(drain, is_clean):
    world = DirectoryHarness()
    if drain == "unfinished":
        world.create("A", N1)  # the end of the lease drops this copy, so the node looks empty
    if drain in ("unfinished", "finished", "undone"):
        world.execute(commands.Drain(N1))
    if is_clean:
        world.send_heartbeat(N1, last=True)
    else:
        world.expire_node_lease(N1)
    if drain in ("afterward", "undone"):
        world.execute(commands.Drain(N1, on=drain == "afterward"))
    world.execute(commands.Purge("other", ""))
    world.advance(4_000)
    status = world.run_query(commands.Status(CLIENT, ""))
    line = status.nodes[0]
    is_intended = drain in ("finished", "afterward")
    assert line.is_retired == is_intended
    assert line.missing == bool(status.purges) == (not is_intended)
    assert line.stopped == (is_clean or line.draining)
