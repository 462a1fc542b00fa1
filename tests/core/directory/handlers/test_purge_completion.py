"""What a purge waits for when several nodes, stores or purges are in different states."""

import pytest

from pinfold.core.commands import Evict, Purge
from pinfold.core.directory.handlers import purging
from pinfold.core.directory.state import SELF_KEY, Mark, NodeLink, Restored, StoreSpec
from pinfold.core.ids import NodeName
from pinfold.core.reports import Part, Symptom
from tests.support.bare_directory import add_node, make_context
from tests.support.directory_harness import N1, N2, STORE
from tests.support.staged_directory import StagedDirectory

S2 = NodeName("s2")


def make_directory(*stores):
    """Return a step of a directory without groups, whose nodes are ready."""
    ctx = make_context(stores=tuple(StoreSpec(name, 1) for name in stores))
    ctx.state.marks = dict.fromkeys(stores, Mark("c"))
    for name in N1, N2:
        add_node(ctx, name)
        ctx.state.membership.links[name] = NodeLink(ready=True)
    return ctx


def start_purge(ctx, tenant="t"):
    return purging.handle_purge(ctx, Purge(tenant)).purge


def is_complete_after_passes(ctx, name):
    for _ in range(2):
        purging.advance_purges(ctx, may_start=True)
    return ctx.state.purges[name].gone


def report_clean_scan(ctx, store):
    ctx.state.store_watch.clean_scans[store] = ctx.revision


def test_purge_waits_for_the_clean_scan_of_the_last_store_and_then_keeps_no_progress():
    ctx = make_directory(STORE, S2)
    name = start_purge(ctx)
    for store in STORE, S2:
        assert not is_complete_after_passes(ctx, name)
        report_clean_scan(ctx, store)
    assert is_complete_after_passes(ctx, name)
    purger = ctx.state.purger
    assert (purger.purge_passes, purger.emptied_at, purger.erasures) == ({}, {}, {})


def test_repeated_purge_needs_a_scan_of_its_own():
    ctx = make_directory(STORE)
    name = start_purge(ctx)
    assert not is_complete_after_passes(ctx, name)
    report_clean_scan(ctx, STORE)
    start_purge(ctx)
    assert not is_complete_after_passes(ctx, name)
    report_clean_scan(ctx, STORE)
    assert is_complete_after_passes(ctx, name)


def test_purge_names_the_node_whose_inventory_is_being_compared():
    ctx = make_directory()
    ctx.state.inventories.comparing[N2] = None
    assert not is_complete_after_passes(ctx, start_purge(ctx))
    assert purging.describe_purge_blocker(ctx) == "an inventory from n2"


@pytest.mark.parametrize(("tenants", "is_awaited"), [("t", True), ("ut", True), ("u", False)])
def test_node_that_may_have_a_dropped_file_is_awaited_if_any_purge_covers_it(tenants, is_awaited):
    ctx = make_directory()
    state = ctx.state
    for dropped in "st":
        state.membership.on_absent_copy_dropped(N1, dropped)
    names = [start_purge(ctx, tenant) for tenant in tenants]
    assert purging.is_waiting_for_inventory(state, state.nodes[N1]) is is_awaited
    assert (purging.describe_purge_blocker(ctx) == "an inventory from n1") is is_awaited
    assert [is_complete_after_passes(ctx, name) for name in names] == [
        tenant != "t" for tenant in tenants
    ]


@pytest.mark.parametrize(("reported", "is_complete"), [((N1,), False), ((N1, N2), True)])
def test_count_is_incomplete_while_any_node_has_copies_to_adopt(reported, is_complete):
    ctx = make_directory()
    ctx.state.restored = dict.fromkeys((SELF_KEY, *reported), Restored(1))
    name = start_purge(ctx)
    assert ctx.state.purger.purge_counts[name].is_complete is is_complete


def test_purge_names_a_removed_store_that_was_not_listed_since_a_restore():
    ctx = make_directory()
    ctx.state.marks[STORE] = Mark("c", is_store=True)
    ctx.state.restored = dict.fromkeys((SELF_KEY, N1, N2), Restored(1))
    assert not is_complete_after_passes(ctx, start_purge(ctx))
    assert purging.describe_purge_blocker(ctx).startswith("the shared store s1, which has left")


def test_purge_names_the_listing_that_the_latest_purge_needs():
    ctx = make_directory(STORE)
    assert not is_complete_after_passes(ctx, start_purge(ctx))
    report_clean_scan(ctx, STORE)
    later = start_purge(ctx, "u")
    ctx.state.purger.emptied_at[later] = ctx.revision
    assert purging.describe_purge_blocker(ctx) == "a complete listing of s1"


@pytest.mark.parametrize(("failing", "hint"), [(STORE, " (n1: it fails)"), (S2, "")])
def test_purge_names_only_the_failure_of_a_store_that_has_yet_to_delete(failing, hint):
    world = StagedDirectory(N1, stores=10)
    world.add("a")
    world.move_and_commit("a", STORE)
    world.execute(Evict(world.ids["a"]))
    ctx = world.context()
    report_clean_scan(ctx, STORE)
    world.change_link(N1, symptoms=(Symptom(Part.STORE, failing, "it fails"),))
    assert purging.describe_purge_blocker(ctx).endswith(f"nodes and stores to delete{hint}")
