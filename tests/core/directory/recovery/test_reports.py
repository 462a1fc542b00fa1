"""The exact effects of each report and inventory entry in `reconcile.py`."""

import pytest
from attrs import evolve

from pinfold.core import orders
from pinfold.core.directory.handlers import membership
from pinfold.core.directory.records import migration
from pinfold.core.directory.recovery import reconcile
from pinfold.core.directory.state import (
    SELF_KEY,
    InventoryComparison,
    NodeLink,
    PartialInventory,
    Restored,
)
from pinfold.core.ids import AUTHORITATIVE, FREEING, INCOMING, REPLICA, CopyId, Reason, Tier
from pinfold.core.reports import (
    Condition,
    CopyDone,
    CopyFailed,
    CopyLost,
    Freed,
    Heartbeat,
    Inventory,
    Report,
    Sealed,
    TierChanged,
)
from tests.support.bare_directory import NO_ALARM
from tests.support.directory_harness import (
    MANIFEST,
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    STORE,
    group_id_of,
    make_inventory_entry,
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

U1, U2, U3 = (CopyId(0, 400 + number, 0) for number in (1, 2, 3))
UNISSUED = CopyId(0, REVISION + 1, 0)
RESTORE = Restored(450)
COMPARISON = InventoryComparison(2, LAST_ORDER, True, ((),))


def apply_fact(ctx, node, fact):
    refusal = reconcile._apply_node_report_item(ctx, ctx.state.nodes[node], fact)
    return refusal and (refusal.reason, refusal.check)


def send_inventory(ctx, *entries, node=N3, **fields):
    inventory = Inventory(node, ctx.state.nodes[node].incarnation, 2, LAST_ORDER, 7, 0, 1, entries)
    reconcile.on_inventory(ctx, evolve(inventory, **fields))


def describe(copy, name="new", manifest=MANIFEST):
    return evolve(make_inventory_entry(copy, manifest=manifest), spec=make_spec(name))


@pytest.mark.parametrize(
    ("node", "name", "kind", "args", "refusal", "role"),
    [
        (N1, "writing", Sealed, (MANIFEST,), None, AUTHORITATIVE),
        (N1, "writing", Sealed, (b"",), ("ManifestMismatch", "manifest_given"), INCOMING),
        (N2, "writing", Sealed, (MANIFEST,), ("StaleReport", "speaks_for"), INCOMING),
        (N3, "spilling", CopyDone, (MANIFEST,), ("StaleReport", "speaks_for"), INCOMING),
        (N2, "spilling", CopyDone, (MANIFEST,), None, AUTHORITATIVE),
        (N2, "replica", TierChanged, (Tier.SSD,), None, REPLICA),
        (N2, "replica", CopyLost, (Reason.LOST,), None, None),
        (N1, "freeing", Freed, (), None, None),
        (N1, "stored", Freed, (), None, None),
    ],
)
def test_fact_is_applied_or_names_its_failed_check(node, name, kind, args, refusal, role):
    ctx, ids = make_scene()
    ctx.state.nodes[N3] = evolve(ctx.state.nodes[N3], stores=())
    assert (apply_fact(ctx, node, kind(ids[name], *args)), get_role(ctx, ids[name])) == (
        refusal,
        role,
    )
    assert ctx.state.freed_during_inventory == {}


def test_seal_gets_the_next_revision_as_its_epoch():
    ctx, ids = make_scene()
    apply_fact(ctx, N1, Sealed(ids["writing"], MANIFEST))
    assert ctx.state.groups[group_id_of("writing")].epoch == ctx.revision == REVISION + 1


@pytest.mark.parametrize(
    ("fact", "is_awaited", "is_freed"),
    [
        (Sealed(U1, MANIFEST), False, True),
        (CopyDone(U1, MANIFEST), False, True),
        (Sealed(U1, MANIFEST), True, False),
        (Freed(U1), False, False),
        (Sealed(CopyId(1, REVISION + 1, 0), MANIFEST), False, False),
    ],
)
def test_unknown_complete_copy_is_freed_unless_it_may_be_adopted(fact, is_awaited, is_freed):
    ctx, _ = make_scene()
    if is_awaited:
        ctx.state.restored[SELF_KEY] = RESTORE
    link = ctx.state.links[N3]
    assert apply_fact(ctx, N3, fact) == ("StaleReport", "listed")
    assert list_orders(ctx) == [(N3, orders.Free(U1))] * is_freed
    assert (ctx.state.links[N3], ctx.state.halted) == (
        evolve(link, has_unknown_copies=is_freed),
        "",
    )
    assert U1 not in ctx.state.ordered


@pytest.mark.parametrize(
    ("name", "refusal"), [("stored", ("StaleReport", "legal")), ("spilling", None), ("owner", None)]
)
def test_restored_directory_distrusts_the_deletion_of_a_readable_object(name, refusal):
    ctx, ids = make_scene()
    ctx.state.restored[SELF_KEY] = RESTORE
    assert apply_fact(ctx, N1, Freed(ids[name])) == refusal
    assert (get_role(ctx, ids[name]) is None) is (refusal is None)


@pytest.mark.parametrize("table", ["partial_inventories", "comparing"])
def test_copies_freed_during_an_inventory_are_remembered(table):
    ctx, ids = make_scene()
    getattr(ctx.state, table)[N1] = None
    for name in ("freeing", "spill_source"):
        apply_fact(ctx, N1, Freed(ids[name]))
    assert list(ctx.state.freed_during_inventory[N1]) == [
        ids[name] for name in ("freeing", "spill_source")
    ]
    assert ctx.state.groups[group_id_of("freeing")].reason is Reason.EVICTED


def test_copy_freed_without_an_order_counts_as_lost():
    ctx, ids = make_scene()
    apply_fact(ctx, N2, Freed(ids["moving"]))
    send_inventory(ctx, node=N2)  # omits `loading`
    assert ctx.state.counters["moves_aborted_lost"] == 2


@pytest.mark.parametrize("waiting", ["", "prefetches", "repairing"])
def test_report_counts_stale_facts_and_wakes_waiting_work(waiting):
    ctx, ids = make_scene()
    if waiting:
        getattr(ctx.state, waiting)["any"] = None
    facts = (Freed(U1), TierChanged(ids["owner"], Tier.DRAM), Freed(U2))
    reconcile.on_report(ctx, Report(N1, ctx.state.nodes[N1].incarnation, facts))
    assert (ctx.state.counters, ctx.state.alarm_at) == (
        {"stale_facts": 2},
        ctx.now if waiting else NO_ALARM,
    )


@pytest.mark.parametrize("is_heartbeat", [False, True])
def test_nothing_follows_a_fact_that_halts_the_directory(is_heartbeat):
    ctx, ids = make_scene()
    incarnation = ctx.state.nodes[N1].incarnation
    facts = (Sealed(UNISSUED, MANIFEST), Freed(ids["freeing"]))
    if is_heartbeat:
        reconcile.on_heartbeat(ctx, Heartbeat(N1, incarnation, 2, LAST_ORDER, facts=facts))
    else:
        reconcile.on_report(ctx, Report(N1, incarnation, facts))
    assert f"n1 has {UNISSUED}," in ctx.state.halted
    assert (ctx.send, ctx.persist) == ([], [])


@pytest.mark.parametrize(("took_ms", "window"), [(999, 5), (1_000, 4), (2_000, 4), (2_001, 3)])
@pytest.mark.parametrize(
    ("node", "name", "uses_store"),
    [(N1, "spilling", True), (N2, "loading", True), (N2, "moving", False)],
)
def test_completed_store_transfer_adapts_its_nodes_window_and_ends_an_outage(
    took_ms, window, node, name, uses_store
):
    ctx, ids = make_scene()
    ctx.now = get_copy(ctx, ids[name]).due - ctx.config.move_ms + took_ms
    ctx.state.unreadable_stores = {STORE: 1, N1: 1, N2: 1}
    for _ in range(2):  # the duplicate changes nothing
        apply_fact(ctx, node, CopyDone(ids[name], MANIFEST))
        assert ctx.state.transfer_windows == ({node: window} if uses_store else {})
    assert list(ctx.state.unreadable_stores) == ([N1, N2] if uses_store else [STORE, N1, N2])


@pytest.mark.parametrize(
    ("reason", "outage_ms", "hold", "is_lost"),
    [
        (Reason.FAILED, 99, "", False),
        (Reason.FAILED, 100, "", True),
        (Reason.FAILED, 100, "pinned", False),
        (Reason.FAILED, 100, "referred", False),
        (Reason.LOST, 0, "", True),
        (Reason.NO_SPACE, 100, "", False),
    ],
)
def test_failed_load_loses_an_object_that_is_gone_or_long_unreadable(
    reason, outage_ms, hold, is_lost
):
    ctx, ids = make_scene(unreadable_limit_ms=100)
    ctx.state.unreadable_stores[STORE] = ctx.now - outage_ms
    if hold:
        getattr(ctx.state, hold)[
            ids["load_source"] if hold == "pinned" else group_id_of("loading")
        ] = 1
    assert apply_fact(ctx, N2, CopyFailed(ids["loading"], reason)) is None
    assert get_role(ctx, ids["load_source"]) is (None if is_lost else AUTHORITATIVE)
    assert (ctx.state.groups[group_id_of("loading")].reason is Reason.LOST) is is_lost


@pytest.mark.parametrize(("later", "role"), [(0, None), (1, AUTHORITATIVE)])
def test_missing_source_loses_only_the_object_that_the_load_began_with(later, role):
    ctx, ids = make_scene()
    group = ctx.state.groups[group_id_of("loading")]
    ctx.state.groups[group.id] = evolve(group, epoch=ids["loading"].revision + later)
    apply_fact(ctx, N2, CopyFailed(ids["loading"], Reason.LOST))
    assert get_role(ctx, ids["load_source"]) is role


@pytest.mark.parametrize("reason", [Reason.FAILED, Reason.LOST])
@pytest.mark.parametrize(
    ("name", "source"),
    [("moving", "move_source"), ("spilling", "spill_source"), ("loading", "load_source")],
)
def test_failure_of_another_or_an_ended_transfer_leaves_its_source(name, source, reason):
    ctx, ids = make_scene(unreadable_limit_ms=0)
    if name == "loading":
        apply_fact(ctx, N2, CopyFailed(ids[name], Reason.CANCELLED))
        group = ctx.state.groups[group_id_of(name)]
        ctx.state.groups[group.id] = evolve(group, epoch=1)
    assert (apply_fact(ctx, N2, CopyFailed(ids[name], reason)) is None) is (name != "loading")
    assert (get_role(ctx, ids[source]), ctx.state.unreadable_stores) == (AUTHORITATIVE, {})


def test_tier_changes_are_counted_and_drop_the_cached_route():
    ctx, ids = make_scene()
    copy = ids["owner"]
    group = group_id_of("owner")
    for tier, counts, is_changed in [
        (Tier.DRAM, {}, False),
        (Tier.SSD, {"demotions": 1}, True),
        (Tier.SSD, {"demotions": 1}, False),
        (Tier.DRAM, {"demotions": 1, "promotions": 1}, True),
    ]:
        ctx.state.routes[group] = None
        apply_fact(ctx, N1, TierChanged(copy, tier))
        assert (ctx.state.counters, group not in ctx.state.routes) == (counts, is_changed)
        assert ctx.state.hints == ({} if tier is Tier.DRAM else {copy: tier})


@pytest.mark.parametrize(
    ("name", "condition", "is_current", "role", "order"),
    [
        ("replica", None, True, None, None),
        ("replica", None, False, REPLICA, None),
        ("replica", Condition.RESERVED, True, REPLICA, None),
        ("replica", Condition.FREEING, True, None, None),
        ("replica", Condition.FREEING, False, REPLICA, None),
        ("freeing", None, True, None, None),
        ("freeing", None, False, FREEING, orders.Free),
        ("freeing", Condition.VERIFIED, True, FREEING, orders.Free),
        ("freeing", Condition.VERIFIED, False, FREEING, orders.Free),
        ("freeing", Condition.FREEING, True, FREEING, None),
        ("freeing", Condition.FREEING, False, FREEING, None),
        ("moving", None, True, None, None),
        ("moving", None, False, INCOMING, orders.Fetch),
        ("moving", Condition.RESERVED, True, INCOMING, None),
        ("moving", Condition.FREEING, True, FREEING, orders.Free),
        ("moving", Condition.FREEING, False, INCOMING, None),
        ("moving", Condition.VERIFIED, False, AUTHORITATIVE, None),
        ("writing", Condition.VERIFIED, False, AUTHORITATIVE, None),
    ],
)
def test_inventory_entry_changes_its_copy_by_role_and_condition(
    name, condition, is_current, role, order
):
    ctx, ids = make_scene()
    copy = get_copy(ctx, ids[name])
    group = ctx.state.groups[ctx.state.group_of[copy.id]]
    entry = None if condition is None else make_inventory_entry(copy.id, condition)
    reconcile._reconcile_copy(ctx, ctx.state.nodes[copy.node], group, copy, entry, is_current)
    assert get_role(ctx, copy.id) is role
    assert [type(body) for _, body in list_orders(ctx)] == ([order] if order else [])


@pytest.mark.parametrize(
    ("later", "role", "counters"), [(0, None, {"copies_rotten": 1}), (1, REPLICA, {})]
)
def test_other_manifest_is_corrupt_unless_the_copy_has_older_content(later, role, counters):
    ctx, ids = make_scene()
    copy = get_copy(ctx, ids["replica"])
    group = evolve(ctx.state.groups[group_id_of("owner")], created=copy.id.revision + later)
    entry = make_inventory_entry(copy.id, manifest=OTHER_MANIFEST)
    reconcile._reconcile_verified_copy(ctx, ctx.state.nodes[N2], group, copy, entry)
    assert (get_role(ctx, copy.id), ctx.state.counters) == (role, counters)


def test_returning_copy_gets_the_new_incarnation_and_its_tier():
    ctx, ids = make_scene()
    membership.expire_node_lease(ctx, ctx.state.nodes[N2])
    ctx.state.nodes[N2] = evolve(ctx.state.nodes[N2], alive=True, incarnation=99)
    ctx.state.counters.clear()
    send_inventory(ctx, evolve(make_inventory_entry(ids["replica"]), tier=Tier.SSD), node=N2)
    copy = get_copy(ctx, ids["replica"])
    assert (copy.absent, copy.incarnation, ctx.state.hints) == (False, 99, {copy.id: Tier.SSD})
    assert ctx.state.counters == {"returns": 1, "demotions": 1}


@pytest.mark.parametrize(
    ("term", "number", "ordered", "role"),
    [(2, 20, 20, None), (2, 19, 20, REPLICA), (1, 20, 20, REPLICA), (2, 0, None, None)],
)
def test_absence_counts_once_the_node_has_the_copys_last_order(term, number, ordered, role):
    ctx, ids = make_scene()
    if ordered is None:
        ctx.state.ordered.clear()
    send_inventory(ctx, node=N2, term=term, number=number)
    assert get_role(ctx, ids["replica"]) is role


@pytest.mark.parametrize(
    ("part", "parts", "is_bad"),
    [(0, 0, True), (0, 4, True), (-1, 2, True), (2, 2, True), (2, 3, False)],
)
def test_inventory_part_must_be_in_range(part, parts, is_bad):
    ctx, _ = make_scene(inventory_parts_max=3)
    send_inventory(ctx, part=part, parts=parts)
    assert ctx.state.counters == ({"bad_inventories": 1} if is_bad else {})
    assert (N3 in ctx.state.partial_inventories) is not is_bad


@pytest.mark.parametrize(
    ("change", "kept"),
    [
        ({}, [0, 1]),
        ({"snapshot": 8}, [0]),
        ({"snapshot": 6}, [1]),
        ({"term": 1}, [1]),
        ({"number": 1}, [1]),
        ({"snapshot": 8, "incarnation": 0}, [1]),
    ],
)
def test_part_joins_its_own_inventory_and_replaces_an_older_one(change, kept):
    ctx, _ = make_scene()
    partial = PartialInventory(ctx.state.nodes[N3].incarnation, 2, LAST_ORDER, 7, ((0, ()),))
    ctx.state.partial_inventories[N3] = evolve(partial, **change)
    for _ in range(2):
        send_inventory(ctx, part=1, parts=3)
    assert [part for part, _ in ctx.state.partial_inventories[N3].parts] == kept


@pytest.mark.parametrize(("term", "number", "seen"), [(2, 9, 9), (2, 3, 5), (1, 9, 5)])
@pytest.mark.parametrize("was_ready", [False, True])
def test_inventory_of_this_term_makes_the_node_ready(term, number, seen, was_ready):
    ctx, _ = make_scene()
    ctx.state.links[N3] = NodeLink(5, 1, was_ready, has_unknown_copies=True)
    ctx.state.futile_visits[N1] = 1
    send_inventory(ctx, term=term, number=number, erased=8)
    link = (
        NodeLink(seen, ctx.now, True, erased=8)
        if term == 2
        else NodeLink(5, 1, was_ready, erased=8)
    )
    assert (ctx.state.links[N3], N1 in ctx.state.futile_visits) == (link, was_ready or term != 2)


def test_unknown_entries_of_all_parts_are_freed_in_order_unless_already_going():
    ctx, _ = make_scene()
    gone = CopyId(0, 404, 0)
    going = CopyId(0, 405, 0)
    ctx.state.freed_during_inventory[N3] = {gone: None}
    send_inventory(
        ctx,
        *map(make_inventory_entry, (U2, gone)),
        make_inventory_entry(going, Condition.FREEING),
        part=1,
        parts=2,
    )
    send_inventory(ctx, make_inventory_entry(U1), parts=2)
    state = ctx.state
    assert list_orders(ctx) == [(N3, orders.Free(U1)), (N3, orders.Free(U2))]
    assert (state.partial_inventories, state.comparing, state.freed_during_inventory) == (
        {},
        {},
        {},
    )


@pytest.mark.parametrize(("is_awaited", "left"), [(False, 2), (True, 0)])
def test_step_compares_a_limited_number_of_batches(is_awaited, left):
    ctx, _ = make_scene()
    if is_awaited:
        ctx.state.restored[SELF_KEY] = RESTORE
    ctx.state.comparing[N3] = evolve(COMPARISON, parts=((),) * (8 + 2))
    reconcile.compare_inventory_batch(ctx, N3)
    assert [len(each.parts) for each in ctx.state.comparing.values()] == ([left] if left else [])
    assert ctx.state.alarm_at == (ctx.now if left else NO_ALARM)


@pytest.mark.parametrize("extra", [0, 1])
def test_step_stops_comparing_at_its_write_limit(extra):
    probe, ids = make_scene()
    group = probe.state.groups[group_id_of("owner")]
    migration.on_copy_gone(probe, group, get_copy(probe, ids["replica"]), Reason.LOST)
    ctx, _ = make_scene(housekeeping_items=len(probe.persist) + extra)
    ctx.persist += [None] * 9  # earlier writes of the step do not count
    loading, moving = (
        make_inventory_entry(ids[name], Condition.RESERVED) for name in ("loading", "moving")
    )
    lost = make_inventory_entry(ids["replica"], Condition.FREEING)
    ctx.state.comparing[N2] = evolve(COMPARISON, parts=((loading,), (lost,), (moving,)))
    reconcile.compare_inventory_batch(ctx, N2)
    assert (get_role(ctx, ids["replica"]), N2 in ctx.state.comparing) == (None, not extra)


def test_each_part_is_compared_only_with_its_own_id_range():
    ctx, ids = make_scene()
    owner, source, spill, writing, freeing = (
        ids[name] for name in ("owner", "move_source", "spill_source", "writing", "freeing")
    )
    first = (
        make_inventory_entry(owner),
        evolve(make_inventory_entry(source), tier=Tier.SSD),
        evolve(make_inventory_entry(spill), tier=Tier.SSD),
    )
    ctx.state.comparing[N1] = evolve(
        COMPARISON, parts=(first, (), (make_inventory_entry(writing, Condition.RESERVED),))
    )
    for after, parts in [(source, 3), (spill, 2), (spill, 1), (freeing, 1)]:
        assert get_role(ctx, freeing) is FREEING
        reconcile._compare_next_copies(ctx, ctx.state.nodes[N1], ctx.state.comparing[N1], 2)
        assert (ctx.state.comparing[N1].after, len(ctx.state.comparing[N1].parts)) == (after, parts)
    assert (list(ctx.state.copies_at[N1]), ctx.state.hints) == (
        [owner, source, spill, writing],
        {source: Tier.SSD, spill: Tier.SSD},
    )


def test_unknown_copies_of_all_parts_are_identified_or_freed_after_a_restore():
    ctx, _ = make_scene()
    ctx.state.restored[SELF_KEY] = RESTORE
    late = make_inventory_entry(CopyId(0, 451, 0))
    going = make_inventory_entry(U3, Condition.FREEING)
    for part, entries in enumerate(
        [(make_inventory_entry(U1),), (), (make_inventory_entry(U2), going, late)]
    ):
        send_inventory(ctx, *entries, part=part, parts=3)
    assert list_orders(ctx) == [(N3, orders.Free(late.copy)), (N3, orders.Identify((U1, U2)))]
    assert not ctx.state.links[N3].ready


@pytest.mark.parametrize(
    ("pages", "stamp", "last_order", "is_awaited", "adopts", "continues"),
    [
        (((U3,),), {}, 20, True, True, True),
        (((U3,),), {}, 21, True, False, True),
        (((U3,),), {}, 20, False, False, True),
        (((U3,),), {"number": 19}, 20, True, False, False),
        (((U3,),), {"term": 1}, 20, True, False, False),
        ((), {}, 20, True, False, False),
    ],
)
def test_only_the_latest_identify_page_is_adopted_and_continued(
    pages, stamp, last_order, is_awaited, adopts, continues
):
    ctx, _ = make_scene()
    ctx.state.restored = {SELF_KEY: RESTORE} if is_awaited else {}
    ctx.state.links[N3] = NodeLink(identify_numbers=(18, 20), pages=pages)
    ctx.state.numbers[N3] = last_order
    send_inventory(ctx, describe(U1), describe(U2, "bad", b""), page=True, **stamp)
    assert (U1 in ctx.state.group_of) is adopts
    assert (
        list_orders(ctx)
        == [(N3, orders.Free(U2))] * adopts + [(N3, orders.Identify((U3,)))] * continues
    )


@pytest.mark.parametrize("has_route", [False, True])
def test_repeated_seal_is_stale_whether_or_not_its_route_is_cached(has_route):
    ctx, ids = make_scene()
    ctx.state.routes = {group_id_of("owner"): None} if has_route else {}
    assert apply_fact(ctx, N1, Sealed(ids["owner"], MANIFEST)) == ("StaleReport", "legal")
    assert apply_fact(ctx, N1, TierChanged(ids["owner"], Tier.SSD)) is None
