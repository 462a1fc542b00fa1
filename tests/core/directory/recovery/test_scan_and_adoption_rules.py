"""The exact effects of a store's listing and of each copy found after a restore."""

import pytest
from attrs import evolve

from pinfold.core import effects, orders
from pinfold.core.directory.records import migration
from pinfold.core.directory.recovery import adoption, reconcile, scans
from pinfold.core.directory.state import SELF_KEY, NodeLink, OrderedScan, Restored, ScanProgress
from pinfold.core.ids import AUTHORITATIVE, FREEING, INCOMING, REPLICA, CopyId, Reason, Tier
from pinfold.core.reports import Condition, InventoryEntry, StoreScanned
from tests.support.directory_harness import (
    MANIFEST,
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    STORE,
    group_id_of,
    make_spec,
)
from tests.support.directory_scene import (
    LAST_ORDER,
    REVISION,
    get_copy,
    get_role,
    list_orders,
    make_scene,
)

U1, U2, U3, LATE = (CopyId(0, revision, 0) for revision in (448, 449, 450, 451))
RESTORE = Restored(450)
SCAN = OrderedScan(N1, LAST_ORDER, 450, 9_000)
LISTING = StoreScanned(STORE, 2, LAST_ORDER, ())
ENTRY = InventoryEntry(U3, Condition.VERIFIED, MANIFEST, Tier.SSD, 1, make_spec("new"))


def make_restored_scene():
    ctx, ids = make_scene()
    ctx.state.restored[SELF_KEY] = RESTORE
    return ctx, ids


def report_listing(ctx, *objects, node=N1, **fields):
    reconcile._on_store_scanned(
        ctx, ctx.state.nodes[node], evolve(LISTING, objects=objects, **fields)
    )


def test_complete_listing_ends_the_scan_and_frees_old_unknown_objects():
    ctx, ids = make_scene()
    ctx.state.scans[STORE] = SCAN
    report_listing(ctx, ids["stored"], ids["load_source"], U2, U3, LATE, CopyId(1, 1, 0))
    assert list_orders(ctx) == [(N1, orders.FreeObject(copy, STORE)) for copy in (U2, U3)]
    assert (ctx.state.scans, ctx.state.clean_scans) == ({STORE: evolve(SCAN, node="")}, {})
    assert (ctx.state.counters, U2 in ctx.state.ordered) == ({"garbage_objects": 2}, False)


@pytest.mark.parametrize(
    "change", [{"node": N2}, {"term": 1}, {"number": 19}, {"store": "s2"}, {"store": "s3"}]
)
def test_listing_that_was_not_ordered_is_counted_as_stale(change):
    ctx, _ = make_scene()
    ctx.state.scans = {STORE: SCAN, "s2": SCAN}
    report_listing(ctx, U1, **change)
    assert (ctx.send, ctx.state.counters) == ([], {"stale_scans": 1})


def test_parts_of_a_listing_are_joined_without_duplicates():
    ctx, ids = make_restored_scene()
    ctx.state.scans[STORE] = SCAN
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
        ctx.state.purge_passes["p"] = None
    listing = ScanProgress(N1, 7, 440, [[ids["stored"], ids["load_source"]]], 3, is_clean)
    ctx.state.scans[STORE] = evolve(SCAN, listing=listing)
    report_listing(ctx, ids["stored"], U1, page=3, more=True)
    progress = ScanProgress(N1, 7, 440, [[ids["load_source"]]], 4, is_clean)
    ordered = OrderedScan(N1, 21, REVISION, 9_000) if waiting else evolve(SCAN, node="")
    assert ctx.state.scans[STORE] == evolve(ordered, listing=progress)
    assert list_orders(ctx) == [(N1, orders.Scan(STORE, (), waiting == "restore", 4))] * bool(
        waiting
    )
    assert (ctx.state.clean_scans, STORE in ctx.state.restored) == ({}, False)


@pytest.mark.parametrize(("page", "clean_scans"), [(1, {STORE: 450}), (2, {})])
def test_first_page_discards_an_earlier_listing(page, clean_scans):
    ctx, ids = make_scene()
    ctx.state.purge_passes["p"] = None
    ctx.state.scans[STORE] = evolve(SCAN, listing=ScanProgress(N1, 7, 440, [], 2, False))
    report_listing(ctx, ids["stored"], ids["load_source"], page=page)
    assert (ctx.state.clean_scans, ctx.state.scans, ctx.send) == (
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
    ctx.state.scans[STORE] = evolve(SCAN, listing=ScanProgress(N1, 7, 450, [list(missing)], page))
    report_listing(ctx, U1, page=page)
    assert list_orders(ctx) == [(N1, orders.Scan(STORE, (*missing, U1)[:limit], True, page))]
    assert (ctx.state.scans[STORE].listing is None) is (page == 1)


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


def test_identify_orders_are_paged_and_do_not_count_as_mutating(monkeypatch):
    monkeypatch.setattr(adoption, "IDENTIFY_PAGE_MAX", 2)
    ctx, _ = make_scene()
    link = ctx.state.links[N3]
    adoption.request_inventory_of_copies(ctx, N3, [U1, U2, U3])
    assert ctx.state.links[N3] == evolve(link, identify_numbers=(20, 21), pages=((U3,),))
    adoption.request_next_inventory_page(ctx, N3, ((U3,),))
    assert ctx.state.links[N3] == evolve(link, identify_numbers=(20, 22))
    assert list_orders(ctx) == [(N3, orders.Identify((U1, U2), True)), (N3, orders.Identify((U3,)))]
    assert adoption.last_mutating_order_sequence_number(ctx.state, N3) == 20
    ctx.state.numbers[N3] = 23
    assert adoption.last_mutating_order_sequence_number(ctx.state, N3) == 23
    assert adoption.last_mutating_order_sequence_number(ctx.state, "unknown") == 0


def test_first_identify_order_creates_the_link():
    ctx, _ = make_scene()
    del ctx.state.links[N3]
    adoption.request_inventory_of_copies(ctx, N3, [U1])
    assert ctx.state.links[N3] == NodeLink(identify_numbers=(20, 21))


@pytest.mark.parametrize(
    ("change", "options", "outcome", "is_complete"),
    [
        ({}, {}, "adopt", True),
        ({}, {"more": True}, "adopt", False),
        ({}, {"current": False}, "identify", False),
        ({"spec": None}, {}, "identify", False),
        ({"copy": LATE}, {}, "free", True),
        ({"copy": LATE}, {"current": False}, "free", False),
        ({"manifest": b""}, {}, "free", True),
        ({"spec": evolve(ENTRY.spec, sizes=())}, {}, "free", True),
        ({"condition": Condition.FREEING}, {}, "free", True),
        ({"condition": Condition.RESERVED}, {}, "free", True),
        ({"condition": Condition.RESERVED, "slots": 0, "tier": Tier.DRAM}, {}, "free", True),
        ({"condition": Condition.RESERVED, "slots": 0}, {}, "wait", False),
    ],
)
def test_unknown_copy_is_adopted_identified_freed_or_awaited(change, options, outcome, is_complete):
    ctx, _ = make_restored_scene()
    entry = evolve(ENTRY, **change)
    to_free, to_identify = adoption.adopt_unknown_copies(ctx, N3, [entry], **options)
    assert (to_free, to_identify) == (
        [entry.copy] * (outcome == "free"),
        [entry.copy] * (outcome == "identify"),
    )
    assert ctx.state.counters == ({"copies_adopted": 1} if outcome == "adopt" else {})
    assert ((effects.RESTORED, N3, RESTORE) in ctx.persist) is is_complete
    assert ctx.state.restored.get(N3) == (RESTORE if is_complete else None)


def test_inventory_part_rejects_only_described_copies_that_stay_unrecorded():
    ctx, _ = make_restored_scene()
    bad = evolve(ENTRY, copy=U1, manifest=b"")
    passed_over = [
        evolve(bad, spec=None),
        evolve(bad, condition=Condition.RESERVED),
        evolve(bad, copy=LATE),
    ]
    assert adoption.adopt_inventory_part(ctx, N3, [*passed_over, ENTRY, ENTRY, bad]) == [bad]
    copy = get_copy(ctx, U3)
    assert (copy.node, copy.store, copy.tier, copy.slots) == (N3, False, Tier.SSD, 1)
    assert (copy.incarnation, ctx.state.counters) == (
        ctx.state.nodes[N3].incarnation,
        {"copies_adopted": 1},
    )


def test_object_that_a_lookup_did_not_describe_is_freed():
    ctx, _ = make_restored_scene()
    fact = evolve(LISTING, found=(ENTRY,))
    assert adoption.adopt_store_objects(ctx, fact, [U1, U2, U3], {U1: None, U3: None}) == (
        [U1],
        [U2],
    )
    assert get_role(ctx, U3) is AUTHORITATIVE


@pytest.mark.parametrize(("capacity", "shrunk"), [(1, {}), (0, {N3: None})])
def test_node_that_adoption_overfills_is_marked_for_eviction(capacity, shrunk):
    ctx, _ = make_restored_scene()
    ctx.state.nodes[N3] = evolve(ctx.state.nodes[N3], capacity=capacity)
    assert adoption._adopt_copy(ctx, N3, False, ENTRY)
    assert ctx.state.shrunk == shrunk


@pytest.mark.parametrize(
    ("name", "node", "manifest", "role", "priority"),
    [
        ("owner", N3, MANIFEST, REPLICA, 0),
        ("owner", N2, MANIFEST, None, 0),
        ("owner", N2, OTHER_MANIFEST, AUTHORITATIVE, 5),
        ("freeing", N3, MANIFEST, AUTHORITATIVE, 5),
        ("moving", N3, MANIFEST, REPLICA, 0),
        ("moving", N3, OTHER_MANIFEST, AUTHORITATIVE, 5),
    ],
)
def test_found_copy_joins_equal_content_and_replaces_older_content(
    name, node, manifest, role, priority
):
    ctx, _ = make_restored_scene()
    entry = evolve(ENTRY, manifest=manifest, spec=make_spec(name, priority=5))
    assert adoption._adopt_copy(ctx, node, False, entry) is (role is not None)
    assert (get_role(ctx, U3), ctx.state.groups[group_id_of(name)].spec.priority) == (
        role,
        priority,
    )
    assert ("moves_aborted_cancelled" in ctx.state.counters) is (
        name == "moving" and role is AUTHORITATIVE
    )


def test_content_as_old_as_the_newest_does_not_cancel_a_move():
    ctx, ids = make_restored_scene()
    entry = evolve(
        ENTRY,
        copy=ids["moving"]._replace(ordinal=1),
        manifest=OTHER_MANIFEST,
        spec=make_spec("moving"),
    )
    assert not adoption._adopt_copy(ctx, N3, False, entry)
    assert ctx.persist == []


@pytest.mark.parametrize("name", ["new", "freeing"])
def test_oldest_possible_copy_is_adopted_if_no_other_is_readable(name):
    ctx, _ = make_restored_scene()
    assert adoption._adopt_copy(
        ctx, N3, False, evolve(ENTRY, copy=CopyId(0, 1, 3), spec=make_spec(name))
    )
    assert ctx.state.groups[group_id_of(name)].wanted_copies == 3


def test_one_order_identifies_1024_copies_or_looks_up_2048_objects():
    ctx, ids = make_restored_scene()
    unknown = [CopyId(0, 400, number) for number in range(2_049)]
    adoption.request_inventory_of_copies(ctx, N3, unknown)
    ctx.state.scans[STORE] = SCAN
    report_listing(ctx, ids["stored"], ids["load_source"], *unknown)
    (_, identify), (_, scan) = list_orders(ctx)
    assert (identify.copies, scan.sought) == (tuple(unknown[:1_024]), tuple(unknown[:2_048]))
