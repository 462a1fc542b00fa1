"""Shared stores: the steward's scans, garbage collection and lost objects.

See Reconciliation in protocol.md.
"""

from __future__ import annotations

import pytest
from attrs import evolve

from pinfold.core import commands, orders, reports
from pinfold.core.answers import Created
from pinfold.core.directory.records import migration
from pinfold.core.directory.recovery import scans
from pinfold.core.directory.state import OrderedScan, ScanProgress
from pinfold.core.ids import AUTHORITATIVE, FREEING, INCOMING, CopyId, NodeName, Reason, Role, State
from tests.support.directory_harness import N1, N2, STORE, DirectoryHarness, group_id_of, make_spec
from tests.support.directory_listings import (
    ENTRY,
    LATE,
    RESTORE,
    SCAN,
    U1,
    U2,
    U3,
    make_restored_scene,
    report_listing,
)
from tests.support.directory_scene import (
    LAST_ORDER,
    REVISION,
    get_copy,
    get_role,
    list_orders,
    make_scene,
)


@pytest.fixture
def world_with_group_in_shared_store() -> DirectoryHarness:
    """A world with group A in the shared store, whose steward n1 has been ordered to scan it."""
    world = DirectoryHarness(N1, N2, stores=10, scan_ms=5_000, repair_ms=1_000)
    copy = world.put("A")
    world.move_and_commit("A", STORE)
    world.advance(600)
    world.report_freed(copy)
    world.advance(5_500)
    return world


def report_scan(
    world: DirectoryHarness, *objects: CopyId, node: NodeName = N1, term: int = 0, number: int = 0
) -> None:
    last = world.state.store_watch.scans[STORE]
    fact = reports.StoreScanned(
        STORE, term or world.state.meta.term, number or last.number, objects
    )
    world.send_node_report(node, fact)


def get_store_copy_id(world: DirectoryHarness) -> CopyId:
    (copy,) = world.state.copies[group_id_of("A")]
    return copy.id


def test_directory_orders_shared_store_scans_periodically(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    scans = len(world_with_group_in_shared_store.sent_orders(orders.Scan))
    assert len(world_with_group_in_shared_store.sent_orders(orders.Scan, N1)) == scans
    report_scan(
        world_with_group_in_shared_store, get_store_copy_id(world_with_group_in_shared_store)
    )
    world_with_group_in_shared_store.advance(4_000)
    assert len(world_with_group_in_shared_store.sent_orders(orders.Scan)) == scans, (
        "the next scan waits for the interval"
    )
    world_with_group_in_shared_store.advance(2_000)
    assert len(world_with_group_in_shared_store.sent_orders(orders.Scan)) == scans + 1


def test_unrecorded_object_older_than_scan_is_freed(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    stray = CopyId(0, 2, 0)
    report_scan(
        world_with_group_in_shared_store, get_store_copy_id(world_with_group_in_shared_store), stray
    )
    assert world_with_group_in_shared_store.sent_orders(orders.FreeObject)[-1] == orders.FreeObject(
        stray, STORE
    )
    assert world_with_group_in_shared_store.is_in_state("A", State.REMOTE)


def test_split_scan_report_applies_once_all_its_messages_have_arrived(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    last = world_with_group_in_shared_store.state.store_watch.scans[STORE]
    stray = CopyId(0, 2, 0)
    for part, objects in (
        (1, (stray,)),
        (1, (stray,)),
        (0, (get_store_copy_id(world_with_group_in_shared_store),)),
    ):
        assert world_with_group_in_shared_store.get_counter("garbage_objects") == 0
        world_with_group_in_shared_store.send_node_report(
            N1,
            reports.StoreScanned(
                STORE,
                world_with_group_in_shared_store.state.meta.term,
                last.number,
                objects,
                (),
                part,
                2,
            ),
        )
    assert world_with_group_in_shared_store.get_counter("garbage_objects") == 1
    assert len(world_with_group_in_shared_store.sent_orders(orders.Scan)[-1].sought) == 0, (
        "nothing is missing"
    )


def test_unrecorded_object_as_old_as_the_scan_is_deleted(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    stray = CopyId(0, world_with_group_in_shared_store.state.store_watch.scans[STORE].revision, 9)
    report_scan(
        world_with_group_in_shared_store, get_store_copy_id(world_with_group_in_shared_store), stray
    )
    assert world_with_group_in_shared_store.sent_orders(orders.FreeObject)[-1] == orders.FreeObject(
        stray, STORE
    )
    assert world_with_group_in_shared_store.get_counter("garbage_objects") == 1


def test_scan_is_accepted_only_up_to_scan_objects_max() -> None:
    world = DirectoryHarness(N1, N2, stores=10, scan_ms=5_000, repair_ms=1_000, scan_objects_max=2)
    strays = [CopyId(0, 1, at) for at in range(1, 4)]
    world.advance(5_500)
    report_scan(world, *strays)
    assert (world.get_counter("stale_scans"), world.get_counter("garbage_objects")) == (1, 0)
    report_scan(world, *strays[:2])
    assert (world.get_counter("stale_scans"), world.get_counter("garbage_objects")) == (1, 2)


def test_scan_confirms_pending_object_deletion_after_restart(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    """The object's record is removed even if no order about it has been sent since the restart."""
    copy = get_store_copy_id(world_with_group_in_shared_store)
    world_with_group_in_shared_store.execute(commands.Evict(group_id_of("A")))
    assert world_with_group_in_shared_store.role_of(copy) is Role.FREEING
    world_with_group_in_shared_store.restart()
    world_with_group_in_shared_store.renew_leases()
    for name in (N1, N2):
        world_with_group_in_shared_store.send_inventory(name)
    world_with_group_in_shared_store.state.ordered.pop(copy, None)
    world_with_group_in_shared_store.advance(5_500)
    world_with_group_in_shared_store.state.ordered.pop(copy, None)
    report_scan(world_with_group_in_shared_store)
    assert world_with_group_in_shared_store.role_of(copy) is None


def test_unrecorded_object_newer_than_scan_is_kept(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    """The object's write began after the scan, so its record may be missing or already deleted."""
    number = world_with_group_in_shared_store.state.store_watch.scans[STORE].number
    revision = world_with_group_in_shared_store.state.store_watch.scans[STORE].revision
    world_with_group_in_shared_store.put("B")
    newer = CopyId(0, revision + 1, 0)
    before = len(world_with_group_in_shared_store.sent_orders(orders.FreeObject))
    report_scan(
        world_with_group_in_shared_store,
        get_store_copy_id(world_with_group_in_shared_store),
        newer,
        number=number,
    )
    assert len(world_with_group_in_shared_store.sent_orders(orders.FreeObject)) == before


def test_store_object_with_future_revision_halts_directory(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    report_scan(
        world_with_group_in_shared_store,
        CopyId(0, world_with_group_in_shared_store.state.meta.revision + 1, 0),
    )
    assert world_with_group_in_shared_store.state.halted.startswith("StoreRegressed")


def test_object_missing_from_scan_is_looked_up_before_being_declared_lost(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    """A network file system's listing may be several seconds old."""
    copy = get_store_copy_id(world_with_group_in_shared_store)
    due = world_with_group_in_shared_store.state.store_watch.scans[STORE].due
    report_scan(world_with_group_in_shared_store)
    assert world_with_group_in_shared_store.sent_orders(orders.Scan)[-1] == orders.Scan(
        STORE, (copy,), page=1
    )
    assert world_with_group_in_shared_store.state.store_watch.scans[STORE].due == due
    report_scan(world_with_group_in_shared_store, copy)
    assert world_with_group_in_shared_store.role_of(copy) is Role.AUTHORITATIVE
    world_with_group_in_shared_store.advance(5_500)
    assert world_with_group_in_shared_store.sent_orders(orders.Scan)[-1] == orders.Scan(
        STORE, page=1
    ), "found: nothing is left to look for"
    report_scan(world_with_group_in_shared_store)
    assert world_with_group_in_shared_store.role_of(copy) is Role.AUTHORITATIVE
    report_scan(world_with_group_in_shared_store)
    assert world_with_group_in_shared_store.get_group("A").reason is Reason.LOST


def test_scan_does_not_declare_lost_an_object_stored_after_it_began(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    world_with_group_in_shared_store.put("B")
    later = world_with_group_in_shared_store.move_and_commit("B", STORE)
    report_scan(
        world_with_group_in_shared_store, get_store_copy_id(world_with_group_in_shared_store)
    )
    assert world_with_group_in_shared_store.role_of(later) is Role.AUTHORITATIVE


def test_later_scan_confirms_pending_object_deletion(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    copy = get_store_copy_id(world_with_group_in_shared_store)
    world_with_group_in_shared_store.execute(commands.Evict(group_id_of("A")))
    report_scan(world_with_group_in_shared_store)
    assert world_with_group_in_shared_store.role_of(copy) is Role.FREEING, (
        "the free was ordered after the scan"
    )
    scans = len(world_with_group_in_shared_store.sent_orders(orders.Scan))
    while len(world_with_group_in_shared_store.sent_orders(orders.Scan)) == scans:
        world_with_group_in_shared_store.advance(500)
    report_scan(world_with_group_in_shared_store)
    assert world_with_group_in_shared_store.role_of(copy) is None


@pytest.mark.parametrize("late", ["number", "term", "node", "second", "store"])
def test_result_of_superseded_store_scan_is_ignored(
    world_with_group_in_shared_store: DirectoryHarness, late: str
) -> None:
    """Order numbers repeat across terms and stewards, so an old listing could pass as a new one."""
    copy = get_store_copy_id(world_with_group_in_shared_store)
    if late == "number":
        report_scan(
            world_with_group_in_shared_store,
            number=world_with_group_in_shared_store.state.store_watch.scans[STORE].number - 1,
        )
    elif late == "term":
        world_with_group_in_shared_store.restart()
        for name in (N1, N2):
            world_with_group_in_shared_store.send_heartbeat(name, 0)
            world_with_group_in_shared_store.send_inventory(name)
        world_with_group_in_shared_store.tick(1)
        assert world_with_group_in_shared_store.state.store_watch.scans[STORE].node == N1
        report_scan(world_with_group_in_shared_store, term=1)
    elif late == "node":
        report_scan(world_with_group_in_shared_store, node=N2)
    elif late == "second":
        report_scan(world_with_group_in_shared_store, copy)
        report_scan(world_with_group_in_shared_store)
    else:
        world_with_group_in_shared_store.send_node_report(N1, reports.StoreScanned(N2, 1, 1, ()))
    assert world_with_group_in_shared_store.role_of(copy) is Role.AUTHORITATIVE
    assert world_with_group_in_shared_store.get_counter("stale_scans") == 1


def test_free_object_order_is_repeated_until_confirmed(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    copy = get_store_copy_id(world_with_group_in_shared_store)
    world_with_group_in_shared_store.execute(commands.Evict(group_id_of("A")))
    before = len(world_with_group_in_shared_store.sent_orders(orders.FreeObject))
    world_with_group_in_shared_store.advance(3_000)
    assert len(world_with_group_in_shared_store.sent_orders(orders.FreeObject)) >= before + 2
    world_with_group_in_shared_store.send_node_report(N1, reports.Freed(copy))
    assert world_with_group_in_shared_store.is_in_state("A", State.EVICTED)


def test_another_node_takes_over_store_deletions_after_lease_expiry(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    copy = get_store_copy_id(world_with_group_in_shared_store)
    world_with_group_in_shared_store.expire_node_lease(N1)
    world_with_group_in_shared_store.execute(commands.Evict(group_id_of("A")))
    assert world_with_group_in_shared_store.sent_orders(orders.FreeObject, N2) == [
        orders.FreeObject(copy, STORE)
    ]
    world_with_group_in_shared_store.send_node_report(N2, reports.Freed(copy))
    assert world_with_group_in_shared_store.role_of(copy) is None


@pytest.mark.parametrize("held", [False, True])
def test_group_in_unreadable_store_is_lost_only_if_requested_and_unheld(held: bool) -> None:
    world = DirectoryHarness(N1, N2, stores=10, unreadable_limit_ms=2_000)
    for name in "ABC":
        world.put(name)
        world.move_and_commit(name, STORE)
    if held:
        world.ref("A")

    def replicate_from_store(name: str, *, fails: bool = True) -> None:
        accepted = world.execute(commands.Replicate(group_id_of(name), N2))
        if fails:
            world.report_copy_failed(accepted.copy)
        else:
            world.report_copy_done(accepted.copy)

    replicate_from_store("A")
    world.advance(1_500)
    replicate_from_store("B", fails=False)  # a successful read shows that the store itself works
    replicate_from_store("A")
    world.advance(1_500)
    replicate_from_store("A")
    assert world.is_in_state("A", State.REMOTE)
    world.advance(500)
    replicate_from_store("A")
    assert world.is_in_state("A", State.REMOTE) is held
    assert world.is_in_state("C", State.REMOTE), "a group that was not requested is kept"
    if not held:
        assert isinstance(world.execute(commands.Create(make_spec("A"))), Created)


def test_long_store_outage_marks_only_requested_groups_lost() -> None:
    world = DirectoryHarness(N1, stores=10, unreadable_limit_ms=2_000)
    for name in "AB":
        world.put(name)
        world.move_and_commit(name, STORE)
    world.expire_node_lease(N1)
    world.advance(5_000)
    assert world.state.store_watch.unreachable_stores == {}, "there was no node at all"
    world.register(N1, boot="b2", stores=())
    world.advance(1_000)
    world.expect_refusal(commands.Replicate(group_id_of("A"), N1), "UnknownNode")
    world.advance(1_000)
    assert world.is_in_state("A", State.REMOTE)
    world.advance(2_000)
    world.expect_refusal(commands.Replicate(group_id_of("A"), N1), "UnknownNode")
    world.advance(1_000)
    assert isinstance(world.execute(commands.Create(make_spec("A"), N1)), Created)
    assert world.is_in_state("B", State.REMOTE), "a group that was not requested is kept"


def test_successful_spill_resets_store_outage_timer() -> None:
    world = DirectoryHarness(N1, N2, stores=10, unreadable_limit_ms=2_000)
    for name in "AB":
        world.put(name)
    world.move_and_commit("A", STORE)
    world.report_copy_failed(world.execute(commands.Replicate(group_id_of("A"), N2)).copy)
    world.advance(5_000)
    world.move_and_commit("B", STORE)
    world.report_copy_failed(world.execute(commands.Replicate(group_id_of("A"), N2)).copy)
    assert world.is_in_state("A", State.REMOTE)


def test_node_without_store_access_evicts_instead_of_spilling() -> None:
    world = DirectoryHarness(N1, capacity=20, stores=100, spill=True, high=950, low=850)
    world.register(N2, capacity=20, stores=())
    for number in range(20):
        world.put(f"g{number}", N2)
    world.tick()
    assert world.get_counter("evictions") == 3


def test_slow_scan_is_not_superseded_while_running(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    note = world_with_group_in_shared_store.state.store_watch.scans[STORE]
    term = world_with_group_in_shared_store.state.meta.term
    for _ in range(20):
        world_with_group_in_shared_store.step(
            reports.Heartbeat(
                N1,
                world_with_group_in_shared_store.incarnation_of(N1),
                term,
                note.number,
                listing=(STORE,),
            )
        )
        world_with_group_in_shared_store.advance(1_000)
    report_scan(
        world_with_group_in_shared_store,
        get_store_copy_id(world_with_group_in_shared_store),
        number=note.number,
    )
    assert world_with_group_in_shared_store.get_counter("stale_scans") == 0


def report_scan_page(
    world: DirectoryHarness, number: int, *objects: CopyId, more: bool = True
) -> None:
    order = world.state.store_watch.scans[STORE].number
    world.send_node_report(
        N1,
        reports.StoreScanned(STORE, world.state.meta.term, order, objects, page=number, more=more),
    )


@pytest.mark.parametrize("on_page", [1, 2, None])
def test_object_is_missing_only_if_no_scan_page_lists_it(
    world_with_group_in_shared_store: DirectoryHarness, on_page: int | None
) -> None:
    copy = get_store_copy_id(world_with_group_in_shared_store)
    report_scan_page(world_with_group_in_shared_store, 1, *[copy] * (on_page == 1))
    assert (
        world_with_group_in_shared_store.state.store_watch.scans[STORE].node,
        world_with_group_in_shared_store.state.store_watch.clean_scans,
    ) == ("", {})
    world_with_group_in_shared_store.advance(5_500)
    assert world_with_group_in_shared_store.sent_orders(orders.Scan)[-1].page == 2
    report_scan_page(world_with_group_in_shared_store, 2, *[copy] * (on_page == 2), more=False)
    if on_page is None:
        assert world_with_group_in_shared_store.sent_orders(orders.Scan)[-1] == orders.Scan(
            STORE, (copy,), page=2
        )
        report_scan_page(world_with_group_in_shared_store, 2, more=False)
    assert world_with_group_in_shared_store.is_in_state("A", State.REMOTE) == bool(on_page)
    assert (
        world_with_group_in_shared_store.state.store_watch.scans[STORE].node,
        world_with_group_in_shared_store.state.store_watch.scans[STORE].listing,
    ) == (
        "",
        None,
    )


def test_orphan_on_earlier_scan_page_keeps_purge_waiting(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    report_scan_page(world_with_group_in_shared_store, 1, CopyId(0, 2, 0))
    world_with_group_in_shared_store.advance(5_500)
    report_scan_page(
        world_with_group_in_shared_store,
        2,
        get_store_copy_id(world_with_group_in_shared_store),
        more=False,
    )
    assert (
        world_with_group_in_shared_store.get_counter("garbage_objects"),
        world_with_group_in_shared_store.state.store_watch.clean_scans,
    ) == (1, {})


def test_unanswered_scan_page_restarts_listing(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    report_scan_page(world_with_group_in_shared_store, 1)
    for expected in (2, 1):
        world_with_group_in_shared_store.advance(5_500)
        assert world_with_group_in_shared_store.sent_orders(orders.Scan)[-1].page == expected


def test_post_restore_store_scan_requests_pages_back_to_back(
    world_with_group_in_shared_store: DirectoryHarness,
) -> None:
    copy = get_store_copy_id(world_with_group_in_shared_store)
    world_with_group_in_shared_store.restore()
    world_with_group_in_shared_store.register(N1)
    world_with_group_in_shared_store.advance(1_000)
    report_scan_page(world_with_group_in_shared_store, 1, copy)
    assert world_with_group_in_shared_store.sent_orders(orders.Scan)[-1] == orders.Scan(
        STORE, adopting=True, page=2
    )
    report_scan_page(world_with_group_in_shared_store, 2, more=False)
    assert STORE in world_with_group_in_shared_store.state.restored


def test_complete_listing_ends_the_scan_and_frees_old_unknown_objects():
    ctx, ids = make_scene()
    ctx.state.store_watch.scans[STORE] = SCAN
    report_listing(ctx, ids["stored"], ids["load_source"], U2, U3, LATE, CopyId(1, 1, 0))
    assert list_orders(ctx) == [(N1, orders.FreeObject(copy, STORE)) for copy in (U2, U3)]
    assert (ctx.state.store_watch.scans, ctx.state.store_watch.clean_scans) == (
        {STORE: evolve(SCAN, node="")},
        {},
    )
    assert (ctx.state.counters, U2 in ctx.state.ordered) == ({"garbage_objects": 2}, False)


@pytest.mark.parametrize(
    "change", [{"node": N2}, {"term": 1}, {"number": 19}, {"store": "s2"}, {"store": "s3"}]
)
def test_listing_that_was_not_ordered_is_counted_as_stale(change):
    ctx, _ = make_scene()
    ctx.state.store_watch.scans = {STORE: SCAN, "s2": SCAN}
    report_listing(ctx, U1, **change)
    assert (ctx.send, ctx.state.counters) == ([], {"stale_scans": 1})


def test_parts_of_a_listing_are_joined_without_duplicates():
    ctx, ids = make_restored_scene()
    ctx.state.store_watch.scans[STORE] = SCAN
    second = evolve(ENTRY, copy=U2, spec=make_spec("second"))
    for _ in range(2):
        report_listing(ctx, ids["stored"], U3, found=(ENTRY,), parts=2)
    assert ctx.persist == []
    report_listing(ctx, ids["load_source"], U2, found=(second,), part=1, parts=2)
    assert [(get_copy(ctx, copy).store, get_copy(ctx, copy).incarnation) for copy in (U2, U3)] == [
        (True, 0)
    ] * 2
    assert (ctx.send, ctx.state.restored[STORE]) == ([], RESTORE)


@pytest.mark.parametrize("waiting", ["", "restore", "purge"])
@pytest.mark.parametrize("is_clean", [False, True])
def test_page_is_followed_at_once_only_if_something_waits(waiting, is_clean):
    ctx, ids = make_restored_scene() if waiting == "restore" else make_scene()
    if waiting == "purge":
        ctx.state.purger.purge_passes["p"] = None
    listing = ScanProgress(N1, 7, 440, [[ids["stored"], ids["load_source"]]], 3, is_clean)
    ctx.state.store_watch.scans[STORE] = evolve(SCAN, listing=listing)
    report_listing(ctx, ids["stored"], U1, page=3, more=True)
    progress = ScanProgress(N1, 7, 440, [[ids["load_source"]]], 4, is_clean)
    ordered = OrderedScan(N1, 21, REVISION, 9_000) if waiting else evolve(SCAN, node="")
    assert ctx.state.store_watch.scans[STORE] == evolve(ordered, listing=progress)
    assert list_orders(ctx) == [(N1, orders.Scan(STORE, (), waiting == "restore", 4))] * bool(
        waiting
    )
    assert (ctx.state.store_watch.clean_scans, STORE in ctx.state.restored) == ({}, False)


@pytest.mark.parametrize(("page", "clean_scans"), [(1, {STORE: 450}), (2, {})])
def test_first_page_discards_an_earlier_listing(page, clean_scans):
    ctx, ids = make_scene()
    ctx.state.purger.purge_passes["p"] = None
    ctx.state.store_watch.scans[STORE] = evolve(
        SCAN, listing=ScanProgress(N1, 7, 440, [], 2, False)
    )
    report_listing(ctx, ids["stored"], ids["load_source"], page=page)
    assert (ctx.state.store_watch.clean_scans, ctx.state.store_watch.scans, ctx.send) == (
        clean_scans,
        {STORE: evolve(SCAN, node="")},
        [],
    )


@pytest.mark.parametrize("page", [1, 2])
@pytest.mark.parametrize("limit", [1, 2, 3, 4])
def test_page_is_repeated_with_a_limited_number_of_lookups(monkeypatch, limit, page):
    monkeypatch.setattr(scans, "LOOKUPS_MAX", limit)
    ctx, ids = make_restored_scene()
    missing = (ids["stored"], ids["load_source"])
    ctx.state.store_watch.scans[STORE] = evolve(
        SCAN, listing=ScanProgress(N1, 7, 450, [list(missing)], page)
    )
    report_listing(ctx, U1, page=page)
    assert list_orders(ctx) == [(N1, orders.Scan(STORE, (*missing, U1)[:limit], True, page))]
    assert (ctx.state.store_watch.scans[STORE].listing is None) is (page == 1)


@pytest.mark.parametrize(
    ("later", "is_sought", "role"),
    [(0, True, None), (0, False, AUTHORITATIVE), (1, True, AUTHORITATIVE)],
)
def test_missing_object_is_lost_after_a_lookup_unless_it_is_newer(later, is_sought, role):
    ctx, ids = make_scene()
    copy = ids["stored"]
    group = group_id_of("stored")
    listing = ScanProgress(N1, 7, ctx.state.groups[group].epoch - later, [[U1], [copy]])
    missing = scans._remove_or_recheck_copies_missing_from_scan(
        ctx, listing, {copy: None} if is_sought else {}
    )
    assert (missing, get_role(ctx, copy)) == ([] if is_sought else [copy], role)
    assert (ctx.state.groups[group].reason is Reason.LOST) is (role is None)


def test_lookups_stop_at_their_limit_and_skip_unfinished_objects(monkeypatch):
    monkeypatch.setattr(scans, "LOOKUPS_MAX", 1)
    ctx, ids = make_scene()
    listing = ScanProgress(
        N1, LAST_ORDER, 450, [[ids[name] for name in ("spilling", "replica", "stored")]]
    )
    assert scans._remove_or_recheck_copies_missing_from_scan(ctx, listing, {}) == [ids["replica"]]
    assert get_role(ctx, ids["spilling"]) is INCOMING


@pytest.mark.parametrize(
    ("ordered", "number", "role"), [(7, 7, None), (8, 7, FREEING), (None, 0, None)]
)
def test_deletion_is_confirmed_by_a_scan_that_was_ordered_after_it(ordered, number, role):
    ctx, ids = make_scene()
    copy = ids["spilling"]
    migration.abort_incoming_copy(
        ctx, ctx.state.groups[group_id_of("spilling")], copy, Reason.FAILED
    )
    ctx.state.ordered = {copy: ordered} if ordered else {}
    listing = ScanProgress(N1, number, 999, [[copy]])
    assert scans._remove_or_recheck_copies_missing_from_scan(ctx, listing, {}) == []
    assert get_role(ctx, copy) is role


def test_upload_is_not_freed_while_its_object_may_be_adopted() -> None:
    world = DirectoryHarness(N1, stores=10, scan_ms=1_000, repair_ms=1_000)
    world.restore({})
    world.register(N1, "b2")
    upload = CopyId(0, 2, 0)
    for expected in [], [orders.FreeObject(upload, STORE)]:
        world.advance(2_000)
        scan = world.state.store_watch.scans[STORE]
        fact = reports.StoreScanned(STORE, world.state.meta.term, scan.number, (), page=1)
        world.send_node_report(N1, evolve(fact, uploads=(upload,)))
        assert world.sent_orders(orders.FreeObject) == expected
        assert STORE not in world.state.store_watch.clean_scans
