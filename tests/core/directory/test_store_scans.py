"""Shared stores: the steward's scans, garbage collection and lost objects.

See Reconciliation in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as commands
from pinfold.core import orders, reports
from pinfold.core.answers import Created
from pinfold.core.ids import CopyId, NodeName, Reason, Role, State
from tests.support.directory_harness import N1, N2, STORE, DirectoryHarness, group_id_of, make_spec


@pytest.fixture
def remote_world() -> DirectoryHarness:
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
    last = world.state.scans[STORE]
    fact = reports.StoreScanned(
        STORE, term or world.state.meta.term, number or last.number, objects
    )
    world.send_report(node, fact)


def get_store_copy_id(world: DirectoryHarness) -> CopyId:
    (copy,) = world.state.copies[group_id_of("A")]
    return copy.id


def test_steward_is_ordered_to_scan_periodically(remote_world: DirectoryHarness) -> None:
    scans = len(remote_world.sent_orders(orders.Scan))
    assert len(remote_world.sent_orders(orders.Scan, N1)) == scans
    report_scan(remote_world, get_store_copy_id(remote_world))
    remote_world.advance(4_000)
    assert len(remote_world.sent_orders(orders.Scan)) == scans, (
        "the next scan waits for the interval"
    )
    remote_world.advance(2_000)
    assert len(remote_world.sent_orders(orders.Scan)) == scans + 1


def test_unrecorded_object_older_than_scan_is_freed(remote_world: DirectoryHarness) -> None:
    stray = CopyId(0, 2, 0)
    report_scan(remote_world, get_store_copy_id(remote_world), stray)
    assert remote_world.sent_orders(orders.FreeObject)[-1] == orders.FreeObject(stray, STORE)
    assert remote_world.is_in_state("A", State.REMOTE)


def test_split_scan_report_applies_once_all_its_messages_have_arrived(
    remote_world: DirectoryHarness,
) -> None:
    last, stray = remote_world.state.scans[STORE], CopyId(0, 2, 0)
    for part, objects in ((1, (stray,)), (1, (stray,)), (0, (get_store_copy_id(remote_world),))):
        assert remote_world.get_counter("garbage_objects") == 0
        remote_world.send_report(
            N1,
            reports.StoreScanned(
                STORE, remote_world.state.meta.term, last.number, objects, (), part, 2
            ),
        )
    assert remote_world.get_counter("garbage_objects") == 1
    assert len(remote_world.sent_orders(orders.Scan)[-1].sought) == 0, "nothing is missing"


def test_unrecorded_object_at_scan_revision_is_freed(remote_world: DirectoryHarness) -> None:
    stray = CopyId(0, remote_world.state.scans[STORE].revision, 9)
    report_scan(remote_world, get_store_copy_id(remote_world), stray)
    assert remote_world.sent_orders(orders.FreeObject)[-1] == orders.FreeObject(stray, STORE)
    assert remote_world.get_counter("garbage_objects") == 1


def test_scan_is_accepted_only_up_to_scan_objects_max() -> None:
    world = DirectoryHarness(N1, N2, stores=10, scan_ms=5_000, repair_ms=1_000, scan_objects_max=2)
    strays = [CopyId(0, 1, at) for at in range(1, 4)]
    world.advance(5_500)
    report_scan(world, *strays)
    assert (world.get_counter("stale_scans"), world.get_counter("garbage_objects")) == (1, 0)
    report_scan(world, *strays[:2])
    assert (world.get_counter("stale_scans"), world.get_counter("garbage_objects")) == (1, 2)


def test_scan_removes_missing_freeing_object_after_restart(remote_world: DirectoryHarness) -> None:
    """The object's record is removed even if no order about it has been sent since the restart."""
    copy = get_store_copy_id(remote_world)
    remote_world.execute(commands.Evict(group_id_of("A")))
    assert remote_world.role_of(copy) is Role.FREEING
    remote_world.restart()
    remote_world.renew_leases()
    for name in (N1, N2):
        remote_world.send_inventory(name)
    remote_world.state.ordered.pop(copy, None)
    remote_world.advance(5_500)
    remote_world.state.ordered.pop(copy, None)
    report_scan(remote_world)
    assert remote_world.role_of(copy) is None


def test_unrecorded_object_newer_than_scan_is_kept(remote_world: DirectoryHarness) -> None:
    """The object's write began after the scan, so its record may be missing or already deleted."""
    number, revision = (
        remote_world.state.scans[STORE].number,
        remote_world.state.scans[STORE].revision,
    )
    remote_world.put("B")
    newer = CopyId(0, revision + 1, 0)
    before = len(remote_world.sent_orders(orders.FreeObject))
    report_scan(remote_world, get_store_copy_id(remote_world), newer, number=number)
    assert len(remote_world.sent_orders(orders.FreeObject)) == before


def test_store_object_with_future_revision_halts_directory(remote_world: DirectoryHarness) -> None:
    report_scan(remote_world, CopyId(0, remote_world.state.meta.revision + 1, 0))
    assert remote_world.state.halted.startswith("StoreRegressed")


def test_object_missing_from_scan_is_looked_up_before_being_declared_lost(
    remote_world: DirectoryHarness,
) -> None:
    """A network file system's listing may be several seconds old."""
    copy = get_store_copy_id(remote_world)
    due = remote_world.state.scans[STORE].due
    report_scan(remote_world)
    assert remote_world.sent_orders(orders.Scan)[-1] == orders.Scan(STORE, (copy,), page=1)
    assert remote_world.state.scans[STORE].due == due
    report_scan(remote_world, copy)
    assert remote_world.role_of(copy) is Role.AUTHORITATIVE
    remote_world.advance(5_500)
    assert remote_world.sent_orders(orders.Scan)[-1] == orders.Scan(STORE, page=1), (
        "found: nothing is left to look for"
    )
    report_scan(remote_world)
    assert remote_world.role_of(copy) is Role.AUTHORITATIVE
    report_scan(remote_world)
    assert remote_world.get_group("A").reason is Reason.LOST


def test_scan_does_not_declare_lost_an_object_stored_after_it_began(
    remote_world: DirectoryHarness,
) -> None:
    remote_world.put("B")
    later = remote_world.move_and_commit("B", STORE)
    report_scan(remote_world, get_store_copy_id(remote_world))
    assert remote_world.role_of(later) is Role.AUTHORITATIVE


def test_later_scan_removes_missing_freeing_object(remote_world: DirectoryHarness) -> None:
    copy = get_store_copy_id(remote_world)
    remote_world.execute(commands.Evict(group_id_of("A")))
    report_scan(remote_world)
    assert remote_world.role_of(copy) is Role.FREEING, "the free was ordered after the scan"
    scans = len(remote_world.sent_orders(orders.Scan))
    while len(remote_world.sent_orders(orders.Scan)) == scans:
        remote_world.advance(500)
    report_scan(remote_world)
    assert remote_world.role_of(copy) is None


@pytest.mark.parametrize("late", ["number", "term", "node", "second", "store"])
def test_scan_not_matching_last_order_is_ignored(remote_world: DirectoryHarness, late: str) -> None:
    """Order numbers repeat across terms and stewards, so an old listing could pass as a new one."""
    copy = get_store_copy_id(remote_world)
    if late == "number":
        report_scan(remote_world, number=remote_world.state.scans[STORE].number - 1)
    elif late == "term":
        remote_world.restart()
        for name in (N1, N2):
            remote_world.send_heartbeat(name, 0)
            remote_world.send_inventory(name)
        remote_world.tick(1)
        assert remote_world.state.scans[STORE].node == N1
        report_scan(remote_world, term=1)
    elif late == "node":
        report_scan(remote_world, node=N2)
    elif late == "second":
        report_scan(remote_world, copy)
        report_scan(remote_world)
    else:
        remote_world.send_report(N1, reports.StoreScanned(N2, 1, 1, ()))
    assert remote_world.role_of(copy) is Role.AUTHORITATIVE
    assert remote_world.get_counter("stale_scans") == 1


def test_free_object_order_is_repeated_until_confirmed(remote_world: DirectoryHarness) -> None:
    copy = get_store_copy_id(remote_world)
    remote_world.execute(commands.Evict(group_id_of("A")))
    before = len(remote_world.sent_orders(orders.FreeObject))
    remote_world.advance(3_000)
    assert len(remote_world.sent_orders(orders.FreeObject)) >= before + 2
    remote_world.send_report(N1, reports.Freed(copy))
    assert remote_world.is_in_state("A", State.EVICTED)


def test_new_steward_takes_over_after_lease_expiry(remote_world: DirectoryHarness) -> None:
    copy = get_store_copy_id(remote_world)
    remote_world.expire_node_lease(N1)
    remote_world.execute(commands.Evict(group_id_of("A")))
    assert remote_world.sent_orders(orders.FreeObject, N2) == [orders.FreeObject(copy, STORE)]
    remote_world.send_report(N2, reports.Freed(copy))
    assert remote_world.role_of(copy) is None


@pytest.mark.parametrize("held", [False, True])
def test_unreadable_store_loses_only_unheld_groups_that_clients_request(held: bool) -> None:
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


def test_unreachable_store_loses_groups_that_clients_request_after_timeout() -> None:
    world = DirectoryHarness(N1, stores=10, unreadable_limit_ms=2_000)
    for name in "AB":
        world.put(name)
        world.move_and_commit(name, STORE)
    world.expire_node_lease(N1)
    world.advance(5_000)
    assert world.state.unreachable_stores == {}, "there was no node at all"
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


def test_slow_scan_is_not_superseded_while_running(remote_world: DirectoryHarness) -> None:
    note, term = remote_world.state.scans[STORE], remote_world.state.meta.term
    for _ in range(20):
        remote_world.step(
            reports.Heartbeat(
                N1, remote_world.incarnation_of(N1), term, note.number, listing=(STORE,)
            )
        )
        remote_world.advance(1_000)
    report_scan(remote_world, get_store_copy_id(remote_world), number=note.number)
    assert remote_world.get_counter("stale_scans") == 0


def report_scan_page(
    world: DirectoryHarness, number: int, *objects: CopyId, more: bool = True
) -> None:
    order = world.state.scans[STORE].number
    world.send_report(
        N1,
        reports.StoreScanned(STORE, world.state.meta.term, order, objects, page=number, more=more),
    )


@pytest.mark.parametrize("on_page", [1, 2, None])
def test_object_is_missing_only_if_no_scan_page_lists_it(
    remote_world: DirectoryHarness, on_page: int | None
) -> None:
    copy = get_store_copy_id(remote_world)
    report_scan_page(remote_world, 1, *[copy] * (on_page == 1))
    assert (remote_world.state.scans[STORE].node, remote_world.state.clean_scans) == ("", {})
    remote_world.advance(5_500)
    assert remote_world.sent_orders(orders.Scan)[-1].page == 2
    report_scan_page(remote_world, 2, *[copy] * (on_page == 2), more=False)
    if on_page is None:
        assert remote_world.sent_orders(orders.Scan)[-1] == orders.Scan(STORE, (copy,), page=2)
        report_scan_page(remote_world, 2, more=False)
    assert remote_world.is_in_state("A", State.REMOTE) == bool(on_page)
    assert (remote_world.state.scans[STORE].node, remote_world.state.scans[STORE].listing) == (
        "",
        None,
    )


def test_orphan_on_earlier_scan_page_keeps_purge_waiting(remote_world: DirectoryHarness) -> None:
    report_scan_page(remote_world, 1, CopyId(0, 2, 0))
    remote_world.advance(5_500)
    report_scan_page(remote_world, 2, get_store_copy_id(remote_world), more=False)
    assert (remote_world.get_counter("garbage_objects"), remote_world.state.clean_scans) == (1, {})


def test_unanswered_scan_page_restarts_listing(remote_world: DirectoryHarness) -> None:
    report_scan_page(remote_world, 1)
    for expected in (2, 1):
        remote_world.advance(5_500)
        assert remote_world.sent_orders(orders.Scan)[-1].page == expected


def test_adoption_scans_all_pages_without_pausing(remote_world: DirectoryHarness) -> None:
    copy = get_store_copy_id(remote_world)
    remote_world.restore()
    remote_world.register(N1)
    remote_world.advance(1_000)
    report_scan_page(remote_world, 1, copy)
    assert remote_world.sent_orders(orders.Scan)[-1] == orders.Scan(STORE, adopting=True, page=2)
    report_scan_page(remote_world, 2, more=False)
    assert STORE in remote_world.state.restored
