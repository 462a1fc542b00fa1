"""A shared store that has left the directory's settings."""

import pytest
from attrs import evolve

from pinfold.core import commands
from pinfold.core.directory.records import absence
from pinfold.core.directory.state import SELF_KEY, Mark, Restored, StoreSpec
from tests.core.directory.handlers.test_purging import await_purge, start_purge
from tests.support.bare_directory import add_node, make_context
from tests.support.directory_harness import CLIENT, N1, N2, STORE, DirectoryHarness

FORGET = commands.Drain(STORE, forget=True)


def remove_store(world):
    world.config = evolve(world.config, stores=())
    world.restart()
    world.send_inventory(N1)


def list_stores(world):
    lines = world.send_request(commands.Status(CLIENT, "s")).nodes
    return [(line.node, line.alive, line.copies) for line in lines if line.store]


def test_purge_waits_for_a_removed_store_until_it_is_forgotten():
    world = DirectoryHarness(N1, stores=10, repair_ms=1_000)
    world.put("A")
    source = world.state.copies[world.get_group("A").id][0].id
    world.move_and_commit("A", STORE)
    assert "To retire it" in world.expect_refusal(FORGET, "UnknownNode").detail
    remove_store(world)
    name = start_purge(world)
    world.advance(3_000)
    world.report_freed(source)
    world.advance(3_000)
    assert list_stores(world) == [(STORE, False, 1)]
    assert "drain s1 --forget" in await_purge(world, name).waiting_for

    world.expect_refusal(commands.Drain(STORE), "BadRequest")
    world.execute(FORGET)
    assert list_stores(world) == []
    world.advance(3_000)

    result = await_purge(world, name)
    assert (result.outcome, result.leftovers, result.skipped_disks) == ("purged", (), ())


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_removed_store_without_records_is_named_until_it_is_forgotten(is_forgotten):
    """It may still have objects that a crash has left."""
    world = DirectoryHarness(N1, stores=10, repair_ms=1_000, node_forget_ms=1_000)
    world.cluster = "c"
    world.restart()
    world.register(N1, cluster="c")
    remove_store(world)
    world.register(N1, "b2", cluster="c", stores=())
    if is_forgotten:
        world.execute(FORGET)
    name = start_purge(world)
    world.advance(5_000)
    result = await_purge(world, name)
    named = [(each.store, each.is_confirmed, each.has_left_settings) for each in result.leftovers]
    assert (result.outcome, result.skipped_disks) == ("purged", ())
    assert named == ([] if is_forgotten else [(STORE, True, True)])
    assert list_stores(world) == ([] if is_forgotten else [(STORE, False, 0)])


def test_store_in_the_settings_is_not_listed_as_removed():
    world = DirectoryHarness(N1, stores=10)
    world.put("A")
    world.move_and_commit("A", STORE)
    assert list_stores(world) == [(STORE, True, 1)]


@pytest.mark.parametrize("known_from", ["settings", "node"])
def test_store_with_a_mark_of_an_earlier_release_is_not_taken_for_a_node(known_from):
    ctx = make_context(stores=(StoreSpec(STORE, 1),) if known_from == "settings" else ())
    add_node(ctx, N1, stores=(STORE,) if known_from == "node" else ())
    ctx.state.marks = {STORE: Mark("c"), N2: Mark("c")}
    ctx.state.restored = {SELF_KEY: Restored(1)}
    assert absence.list_missing_nodes(ctx) == absence.list_unseen_disks(ctx) == (N2,)
