"""A restored directory evicts nothing from a store of default size before it knows its contents."""

import pytest
from attrs import evolve

from pinfold.core import orders, reports
from pinfold.core.directory.state import StoreSpec
from pinfold.core.errors import WorldError
from pinfold.core.ids import CopyId, Tier
from pinfold.loops.directory.store_sizes import check_default_store_sizes
from tests.support.directory_harness import (
    N1,
    STORE,
    DirectoryHarness,
    make_inventory_entry,
    make_spec,
)

SLOTS = make_spec("A").slots
COPIES = [CopyId(0, 1_000 + number, 0) for number in range(4)]


def adopt_objects(capacity_groups, *, may_shrink, more):
    """Return a restored directory that has adopted `COPIES`. With `more`, its scan continues."""
    world = DirectoryHarness(N1, stores=100)
    stores = (StoreSpec(STORE, capacity_groups * SLOTS, may_shrink=may_shrink),)
    world.config = evolve(world.config, stores=stores)
    world.restore()
    world.register(N1)
    world.advance(1_000)
    entries = [
        evolve(make_inventory_entry(copy), spec=make_spec(str(copy)), tier=Tier.REMOTE_SSD)
        for copy in COPIES
    ]
    for found in (), tuple(entries):
        number = world.state.store_watch.scans[STORE].number
        term = world.state.meta.term
        page = reports.StoreScanned(STORE, term, number, tuple(COPIES), found, page=1, more=more)
        world.send_node_report(N1, page)
    assert len(world.state.copies_at[STORE]) == len(COPIES)
    return world


@pytest.mark.parametrize(
    ("may_shrink", "more", "evicts"),
    [(False, True, False), (False, False, True), (True, True, True)],
)
def test_full_store_of_default_size_is_scanned_before_any_eviction(may_shrink, more, evicts):
    world = adopt_objects(4, may_shrink=may_shrink, more=more)
    for _ in range(2):
        world.advance(1_000)
    assert bool(world.sent_orders(orders.FreeObject)) is evicts


def test_only_earlier_objects_count_against_the_default_size():
    world = adopt_objects(3, may_shrink=False, more=True)
    check_default_store_sizes(world.state, world.config, COPIES[2].revision)
    with pytest.raises(WorldError, match="capacity"):
        check_default_store_sizes(world.state, world.config, COPIES[3].revision)


def test_capacity_that_was_set_may_shrink_a_store():
    world = adopt_objects(3, may_shrink=True, more=True)
    check_default_store_sizes(world.state, world.config)
