"""Shared stores: the steward's scans, garbage collection and lost objects.

See Reconciliation in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as c
from pinfold.core import orders, reports
from pinfold.core.answers import Created
from pinfold.core.ids import CopyId, NodeName, Reason, Role, State
from tests.support.directory_harness import N1, N2, STORE, World, id_of, spec_of


@pytest.fixture
def remote() -> World:
    """A world with group A in the shared store, whose steward n1 has been ordered to scan it."""
    world = World(N1, N2, stores=10, scan_ms=5_000, repair_ms=1_000)
    copy = world.put("A")
    world.moved("A", STORE)
    world.advance(600)
    world.freed(copy)
    world.advance(5_500)
    return world


def scan(
    world: World, *objects: CopyId, node: NodeName = N1, term: int = 0, number: int = 0
) -> None:
    last = world.state.scans[STORE]
    fact = reports.StoreScanned(
        STORE, term or world.state.meta.term, number or last.number, objects
    )
    world.report(node, fact)


def stored(world: World) -> CopyId:
    (copy,) = world.state.copies[id_of("A")]
    return copy.id


def test_a_scan_is_ordered_of_one_steward_from_time_to_time(remote: World) -> None:
    scans = len(remote.orders(orders.Scan))
    assert len(remote.orders(orders.Scan, N1)) == scans
    scan(remote, stored(remote))
    remote.advance(4_000)
    assert len(remote.orders(orders.Scan)) == scans, "the next scan waits for the interval"
    remote.advance(2_000)
    assert len(remote.orders(orders.Scan)) == scans + 1


def test_an_object_in_no_record_that_is_older_than_the_scan_is_garbage(remote: World) -> None:
    stray = CopyId(0, 2, 0)
    scan(remote, stored(remote), stray)
    assert remote.orders(orders.FreeObject)[-1] == orders.FreeObject(stray, STORE)
    assert remote.is_in("A", State.REMOTE)


def test_a_list_in_parts_counts_when_all_have_come(remote: World) -> None:
    last, stray = remote.state.scans[STORE], CopyId(0, 2, 0)
    for part, objects in ((1, (stray,)), (1, (stray,)), (0, (stored(remote),))):
        assert remote.counter("garbage_objects") == 0
        remote.report(
            N1,
            reports.StoreScanned(STORE, remote.state.meta.term, last.number, objects, (), part, 2),
        )
    assert remote.counter("garbage_objects") == 1
    assert len(remote.orders(orders.Scan)[-1].sought) == 0, "nothing is missing"


def test_an_object_as_old_as_the_scan_is_garbage_and_counted(remote: World) -> None:
    stray = CopyId(0, remote.state.scans[STORE].revision, 9)
    scan(remote, stored(remote), stray)
    assert remote.orders(orders.FreeObject)[-1] == orders.FreeObject(stray, STORE)
    assert remote.counter("garbage_objects") == 1


def test_a_list_of_as_many_objects_as_a_scan_may_have_counts_and_a_longer_one_does_not() -> None:
    world = World(N1, N2, stores=10, scan_ms=5_000, repair_ms=1_000, scan_objects_max=2)
    strays = [CopyId(0, 1, at) for at in range(1, 4)]
    world.advance(5_500)
    scan(world, *strays)
    assert (world.counter("stale_scans"), world.counter("garbage_objects")) == (1, 0)
    scan(world, *strays[:2])
    assert (world.counter("stale_scans"), world.counter("garbage_objects")) == (1, 2)


def test_a_freed_object_that_is_missing_has_gone_also_if_nothing_was_ordered_since_the_start(
    remote: World,
) -> None:
    """This holds even if no order about the object has been sent since the restart."""
    copy = stored(remote)
    remote.do(c.Evict(id_of("A")))
    assert remote.role(copy) is Role.FREEING
    remote.restart()
    remote.renew()
    for name in (N1, N2):
        remote.inventory(name)
    remote.state.ordered.pop(copy, None)
    remote.advance(5_500)
    remote.state.ordered.pop(copy, None)
    scan(remote)
    assert remote.role(copy) is None


def test_an_object_that_is_younger_than_the_scan_is_not_touched(remote: World) -> None:
    """The object's write began after the scan, so its record may be missing or already deleted."""
    number, revision = remote.state.scans[STORE].number, remote.state.scans[STORE].revision
    remote.put("B")
    young = CopyId(0, revision + 1, 0)
    before = len(remote.orders(orders.FreeObject))
    scan(remote, stored(remote), young, number=number)
    assert len(remote.orders(orders.FreeObject)) == before


def test_an_object_newer_than_the_directory_stops_it(remote: World) -> None:
    scan(remote, CopyId(0, remote.state.meta.revision + 1, 0))
    assert remote.state.halted.startswith("StoreRegressed")


def test_an_object_that_is_missing_is_looked_for_by_name_before_it_is_lost(remote: World) -> None:
    """A network file system's listing may be several seconds old."""
    copy = stored(remote)
    due = remote.state.scans[STORE].due
    scan(remote)
    assert remote.orders(orders.Scan)[-1] == orders.Scan(STORE, (copy,), page=1)
    assert remote.state.scans[STORE].due == due
    scan(remote, copy)
    assert remote.role(copy) is Role.AUTHORITATIVE
    remote.advance(5_500)
    assert remote.orders(orders.Scan)[-1] == orders.Scan(STORE, page=1), (
        "found: nothing is left to look for"
    )
    scan(remote)
    assert remote.role(copy) is Role.AUTHORITATIVE
    scan(remote)
    assert remote.group("A").reason is Reason.LOST


def test_an_object_that_was_stored_after_the_scan_was_ordered_is_not_lost_by_it(
    remote: World,
) -> None:
    remote.put("B")
    later = remote.moved("B", STORE)
    scan(remote, stored(remote))
    assert remote.role(later) is Role.AUTHORITATIVE


def test_a_freed_object_that_is_missing_from_a_scan_has_gone(remote: World) -> None:
    copy = stored(remote)
    remote.do(c.Evict(id_of("A")))
    scan(remote)
    assert remote.role(copy) is Role.FREEING, "the free was ordered after the scan"
    scans = len(remote.orders(orders.Scan))
    while len(remote.orders(orders.Scan)) == scans:
        remote.advance(500)
    scan(remote)
    assert remote.role(copy) is None


@pytest.mark.parametrize("late", ["number", "term", "node", "second", "store"])
def test_a_scan_that_is_not_the_one_ordered_last_counts_for_nothing(
    remote: World, late: str
) -> None:
    """Order numbers repeat across terms and stewards, so an old listing could pass as a new one."""
    copy = stored(remote)
    if late == "number":
        scan(remote, number=remote.state.scans[STORE].number - 1)
    elif late == "term":
        remote.restart()
        for name in (N1, N2):
            remote.beat(name, 0)
            remote.inventory(name)
        remote.tick(1)
        assert remote.state.scans[STORE].node == N1
        scan(remote, term=1)
    elif late == "node":
        scan(remote, node=N2)
    elif late == "second":
        scan(remote, copy)
        scan(remote)
    else:
        remote.report(N1, reports.StoreScanned(N2, 1, 1, ()))
    assert remote.role(copy) is Role.AUTHORITATIVE
    assert remote.counter("stale_scans") == 1


def test_the_order_to_free_an_object_is_repeated_until_it_has_gone(remote: World) -> None:
    copy = stored(remote)
    remote.do(c.Evict(id_of("A")))
    before = len(remote.orders(orders.FreeObject))
    remote.advance(3_000)
    assert len(remote.orders(orders.FreeObject)) >= before + 2
    remote.report(N1, reports.Freed(copy))
    assert remote.is_in("A", State.EVICTED)


def test_another_steward_takes_over_when_the_first_lapses(remote: World) -> None:
    copy = stored(remote)
    remote.lapse(N1)
    remote.do(c.Evict(id_of("A")))
    assert remote.orders(orders.FreeObject, N2) == [orders.FreeObject(copy, STORE)]
    remote.report(N2, reports.Freed(copy))
    assert remote.role(copy) is None


@pytest.mark.parametrize("held", [False, True])
def test_what_a_store_has_not_given_for_long_is_lost_when_it_is_wanted_and_not_held(
    held: bool,
) -> None:
    world = World(N1, N2, stores=10, unreadable_limit_ms=2_000)
    for name in "ABC":
        world.put(name)
        world.moved(name, STORE)
    if held:
        world.ref("A")

    def bring(name: str, *, fails: bool = True) -> None:
        accepted = world.do(c.Replicate(id_of(name), N2))
        if fails:
            world.failed(accepted.copy)
        else:
            world.done(accepted.copy)

    bring("A")
    world.advance(1_500)
    bring("B", fails=False)  # a successful read shows that the store itself works
    bring("A")
    world.advance(1_500)
    bring("A")
    assert world.is_in("A", State.REMOTE)
    world.advance(500)
    bring("A")
    assert world.is_in("A", State.REMOTE) is held
    assert world.is_in("C", State.REMOTE), "a group that was not requested is kept"
    if not held:
        assert isinstance(world.do(c.Create(spec_of("A"))), Created)


def test_what_lies_in_a_store_that_no_node_reaches_any_more_is_lost_when_it_is_wanted_for_long() -> (
    None
):
    world = World(N1, stores=10, unreadable_limit_ms=2_000)
    for name in "AB":
        world.put(name)
        world.moved(name, STORE)
    world.lapse(N1)
    world.advance(5_000)
    assert world.state.unreachable_stores == {}, "there was no node at all"
    world.register(N1, boot="b2", stores=())
    world.advance(1_000)
    world.refused(c.Replicate(id_of("A"), N1), "UnknownNode")
    world.advance(1_000)
    assert world.is_in("A", State.REMOTE)
    world.advance(2_000)
    world.refused(c.Replicate(id_of("A"), N1), "UnknownNode")
    world.advance(1_000)
    assert isinstance(world.do(c.Create(spec_of("A"), N1)), Created)
    assert world.is_in("B", State.REMOTE), "a group that was not requested is kept"


def test_a_store_that_takes_something_gives_something() -> None:
    world = World(N1, N2, stores=10, unreadable_limit_ms=2_000)
    for name in "AB":
        world.put(name)
    world.moved("A", STORE)
    world.failed(world.do(c.Replicate(id_of("A"), N2)).copy)
    world.advance(5_000)
    world.moved("B", STORE)
    world.failed(world.do(c.Replicate(id_of("A"), N2)).copy)
    assert world.is_in("A", State.REMOTE)


def test_a_node_that_reaches_no_store_keeps_to_its_marks_though_others_spill() -> None:
    world = World(N1, capacity=20, stores=100, spill=True, high=950, low=850)
    world.register(N2, capacity=20, stores=())
    for number in range(20):
        world.put(f"g{number}", N2)
    world.tick()
    assert world.counter("evictions") == 3


def test_slow_scan_is_awaited_and_counts(remote: World) -> None:
    note, term = remote.state.scans[STORE], remote.state.meta.term
    for _ in range(20):
        remote.step(
            reports.Heartbeat(N1, remote.incarnation(N1), term, note.number, listing=(STORE,))
        )
        remote.advance(1_000)
    scan(remote, stored(remote), number=note.number)
    assert remote.counter("stale_scans") == 0


def page(world: World, number: int, *objects: CopyId, more: bool = True) -> None:
    order = world.state.scans[STORE].number
    world.report(
        N1,
        reports.StoreScanned(STORE, world.state.meta.term, order, objects, page=number, more=more),
    )


@pytest.mark.parametrize("on_page", [1, 2, None])
def test_a_copy_is_missing_only_if_no_page_lists_it(remote: World, on_page: int | None) -> None:
    copy = stored(remote)
    page(remote, 1, *[copy] * (on_page == 1))
    assert (remote.state.scans[STORE].node, remote.state.clean_scans) == ("", {})
    remote.advance(5_500)
    assert remote.orders(orders.Scan)[-1].page == 2
    page(remote, 2, *[copy] * (on_page == 2), more=False)
    if on_page is None:
        assert remote.orders(orders.Scan)[-1] == orders.Scan(STORE, (copy,), page=2)
        page(remote, 2, more=False)
    assert remote.is_in("A", State.REMOTE) == bool(on_page)
    assert (remote.state.scans[STORE].node, remote.state.scans[STORE].listing) == ("", None)


def test_an_orphan_on_an_earlier_page_keeps_a_purge_waiting(remote: World) -> None:
    page(remote, 1, CopyId(0, 2, 0))
    remote.advance(5_500)
    page(remote, 2, stored(remote), more=False)
    assert (remote.counter("garbage_objects"), remote.state.clean_scans) == (1, {})


def test_an_unanswered_page_restarts_the_listing(remote: World) -> None:
    page(remote, 1)
    for expected in (2, 1):
        remote.advance(5_500)
        assert remote.orders(orders.Scan)[-1].page == expected


def test_a_restore_adopts_until_the_last_page_without_pausing(remote: World) -> None:
    copy = stored(remote)
    remote.restore()
    remote.register(N1)
    remote.advance(1_000)
    page(remote, 1, copy)
    assert remote.orders(orders.Scan)[-1] == orders.Scan(STORE, adopting=True, page=2)
    page(remote, 2, more=False)
    assert STORE in remote.state.restored
