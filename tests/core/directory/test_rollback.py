"""The directory detects IDs from a history that its metadata store has lost."""

import pytest

from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import rollback
from pinfold.core.ids import CopyId
from pinfold.core.reports import Heartbeat
from tests.support.directory_harness import N1, N2, World, entry


def restart(world, floor):
    world.directory = Directory(world.config, Directory.load(world.store.load()))
    world.store.commit(world.directory.start(world.now, floor=floor).persist)


def test_exactly_the_skipped_revisions_count_as_never_issued():
    world = World()
    issued = set(range(world.state.meta.revision + 1))
    for floor in (20, 30, 10, 40):
        restart(world, floor - 1)
        restart(world, floor)
        issued.add(world.open())
    assert {
        revision for revision in range(50) if not rollback.was_never_issued(world.state, revision)
    } == issued


def test_a_lost_copy_stops_the_directory_until_it_is_restored():
    world = World()
    restart(world, 100)
    world.sent.clear()
    world.inventory(N2, [entry(CopyId(0, 50, 0))])
    assert world.sent == []
    restart(world, 200)
    assert world.state.halted.startswith("StoreRegressed: n2 has c0.50.0")
    world.restore()
    assert not world.state.halted
    assert not rollback.was_never_issued(world.state, 50)


@pytest.mark.parametrize(
    ("incarnation", "term", "number", "halts"),
    [(0, 1, 9, False), (0, 2, 9, True), (0, 3, 0, True), (50, 1, 0, True)],
)
def test_a_running_node_reveals_a_rollback_by_its_heartbeat(incarnation, term, number, halts):
    world = World()
    restart(world, 100)
    world.step(
        Heartbeat(
            N1,
            incarnation or world.incarnation(N1),
            term,
            number,
            address=world.state.nodes[N1].address,
        )
    )
    assert bool(world.state.halted) == halts
