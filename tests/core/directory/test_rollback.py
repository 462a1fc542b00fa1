"""The directory detects a rollback of its metadata store from IDs that it has no record of
issuing.
"""

import pytest

from pinfold.core.directory import Directory
from pinfold.core.directory.recovery import rollback
from pinfold.core.ids import CopyId
from pinfold.core.reports import Heartbeat
from tests.support.directory_harness import N1, N2, DirectoryHarness, make_inventory_entry


def restart_at_revision(world, floor):
    world.directory = Directory(world.config, Directory.load(world.store.load()))
    world.store.commit(world.directory.start(world.now, floor=floor).persist)


def test_revision_is_unissued_only_if_a_restart_skipped_it():
    world = DirectoryHarness()
    issued = set(range(world.state.meta.revision + 1))
    for floor in (20, 30, 10, 40):
        restart_at_revision(world, floor - 1)
        restart_at_revision(world, floor)
        issued.add(world.open_session())
    assert {
        revision
        for revision in range(50)
        if not rollback.is_unissued_revision(world.state, revision)
    } == issued


def test_copy_with_never_issued_revision_halts_directory_until_restore():
    world = DirectoryHarness()
    restart_at_revision(world, 100)
    world.sent.clear()
    world.send_inventory(N2, [make_inventory_entry(CopyId(0, 50, 0))])
    assert world.sent == []
    restart_at_revision(world, 200)
    assert world.state.halted.startswith("StoreRegressed: n2 has c0.50.0")
    world.restore()
    assert not world.state.halted
    assert not rollback.is_unissued_revision(world.state, 50)


@pytest.mark.parametrize(
    ("incarnation", "term", "number", "halts"),
    [(0, 1, 9, False), (0, 2, 9, True), (0, 3, 0, True), (50, 1, 0, True)],
)
def test_heartbeat_ahead_of_directory_reveals_rollback(incarnation, term, number, halts):
    world = DirectoryHarness()
    restart_at_revision(world, 100)
    world.step(
        Heartbeat(
            N1,
            incarnation or world.incarnation_of(N1),
            term,
            number,
            address=world.state.nodes[N1].address,
        )
    )
    assert bool(world.state.halted) == halts
