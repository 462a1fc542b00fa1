"""The directory keeps the fields that a later release has added to its records."""

from __future__ import annotations

import pytest

from pinfold.core import commands
from pinfold.core.directory.state import (
    SELF_KEY,
    Group,
    Hold,
    Mark,
    Meta,
    Node,
    Purged,
    Restored,
    is_post_restore_inventory_pending,
)
from pinfold.core.evolve import evolve
from pinfold.core.ids import Tier
from pinfold.core.limits import TenantLimits
from pinfold.core.reports import TierFill
from tests.support.directory_harness import N1, N2, group_id_of
from tests.support.growing_records import GrowingHarness, make_unknown_fields


@pytest.fixture(name="world")
def growing_harness_fixture() -> GrowingHarness:
    world = GrowingHarness()
    world.fill_every_table()
    world.rewritten.clear()
    return world


def test_unknown_fields_survive_changes_of_other_records(world: GrowingHarness) -> None:
    world.register(N2, "b2", cluster="c1", tiers=(TierFill(Tier.SSD, 100),))
    world.execute(commands.SetLimits("other", requests_per_s=0))
    world.execute(commands.Purge("other"))
    assert world.rewritten >= {Meta, Node, Mark, TenantLimits, Purged}


def test_lost_pin_inherits_unknown_fields_of_its_prefix(world: GrowingHarness) -> None:
    world.list_added_values = lambda kind: {}
    world.report_copy_lost(world.state.copies[group_id_of("B")][0].id)
    (lost,) = world.state.holds.values()
    assert (lost.lost, lost.unknown_fields) == (True, make_unknown_fields(Hold))


@pytest.mark.parametrize("adopt", [True, False])
def test_unknown_fields_survive_a_restore(world: GrowingHarness, adopt: bool) -> None:
    world._commit(world.directory.start(world.now, floor=world.state.meta.revision + 10))
    world.restore(adopt=adopt)
    assert world.rewritten >= {Meta, Node, Mark, Group, *([Restored] if adopt else [])}


def test_unknown_fields_survive_a_skip_after_a_rebuild() -> None:
    world = GrowingHarness()
    world.restore({})
    world.state.meta.revision = world.state.restored[SELF_KEY].revision
    world.rewritten.clear()
    world._commit(world.directory.start(world.now, floor=world.state.meta.revision + 10))
    assert Restored in world.rewritten


def test_unknown_fields_do_not_reopen_a_finished_adoption(world: GrowingHarness) -> None:
    world.state.restored[N1] = evolve(world.state.restored[N1], unknown_fields=())
    assert not is_post_restore_inventory_pending(world.state, N1)


def test_restore_keeps_the_saved_last_use(world: GrowingHarness) -> None:
    record = world.store.load()["groups"][group_id_of("A")]
    world.store.commit([("groups", group_id_of("A"), evolve(record, used=7))])
    world.restore(adopt=False)
    assert world.store.load()["groups"][group_id_of("A")].used == 7
