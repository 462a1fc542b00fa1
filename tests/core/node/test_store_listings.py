"""How a node lists and deletes the objects of a shared store."""

import pytest
from attrs import evolve

from pinfold.core import events, orders, reports
from pinfold.core.effects import Instance, ListStore, ReleaseInstance
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.node import freeing
from pinfold.core.node.state import OpKind, StorageOp
from pinfold.core.reports import Condition, Freed, InventoryEntry, StoreScanned
from pinfold.transport.codec import encode_message
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    MANIFEST,
    NOW,
    SPEC,
    SSD,
    add_copy,
    change_link,
    handle,
    make_context,
)
from tests.support.node_harness import STORE, NodeHarness, make_copy_id, make_spec, manifest_of

OBJECT = Instance(C1, Tier.REMOTE_SSD, (), STORE)


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness()
    world.register()
    return world


def test_node_lists_and_deletes_shared_store_objects_on_order(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.send_order(orders.Spill(C2, make_spec("a"), manifest_of("a"), C1, STORE, 5_000))
    world.complete_all_io()
    world.send_order(orders.Scan(STORE))
    world.complete_io(world.oldest_operation(ListStore))
    assert world.items_reported_to_directory()[-1] == StoreScanned(
        STORE, world.term, world.order_number, (C2,)
    )
    world.send_order(orders.FreeObject(C2, STORE))
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == Freed(C2)
    assert C2 not in world.node.state.copies
    world.send_order(orders.Scan(STORE))
    world.complete_io(world.oldest_operation(ListStore))
    assert world.items_reported_to_directory()[-1] == StoreScanned(
        STORE, world.term, world.order_number, ()
    )


def test_large_store_listing_is_split_into_several_messages(world: NodeHarness) -> None:
    world.send_order(orders.Scan(STORE))
    listing = world.oldest_operation(ListStore)
    del world.operations[listing.job]
    objects = tuple([CopyId(0, 2**49 + number, 0) for number in range(400_000)])
    world.step(events.StoreListed(listing.job, STORE, objects))
    scan_reports = [
        message
        for message in world.sent_messages(reports.Report)
        if isinstance(message.facts[0], StoreScanned)
    ]
    assert all(encode_message(message, "node/n1") for message in scan_reports)
    assert sum([message.facts[0].objects for message in scan_reports], ()) == objects
    assert {message.facts[0].parts for message in scan_reports} == {len(scan_reports)}


def test_large_store_scan_result_is_split_into_several_reports(world: NodeHarness) -> None:
    world.send_order(orders.Scan(STORE))
    listing = world.oldest_operation(ListStore)
    del world.operations[listing.job]
    spec = evolve(make_spec("a"), block_ids=tuple([f"{number:064}" for number in range(4_096)]))
    entry = reports.InventoryEntry(C1, Condition.VERIFIED, b"m", Tier.REMOTE_SSD, 1, spec)
    found = tuple([evolve(entry, copy=make_copy_id(number)) for number in range(1, 33)])
    world.step(events.StoreListed(listing.job, STORE, (C1,), found))
    scan_reports = [
        message
        for message in world.sent_messages(reports.Report)
        if isinstance(message.facts[0], StoreScanned)
    ]
    assert all(encode_message(message, "node/n1") for message in scan_reports)
    assert sum([message.facts[0].found for message in scan_reports], ()) == found
    assert [message.facts[0].objects for message in scan_reports] == [
        (C1,),
        *[()] * (len(scan_reports) - 1),
    ]


def test_store_scan_of_earlier_term_is_not_reported(world: NodeHarness) -> None:
    world.send_order(orders.Scan(STORE))
    world.step(orders.HeartbeatSeen(0, 2, 1, inventory=False))
    world.complete_io(world.oldest_operation(ListStore))
    assert world.items_reported_to_directory() == []


def test_store_listings_never_overlap(world: NodeHarness) -> None:
    for _ in range(3):
        world.send_order(orders.Scan(STORE))
    assert [type(operation) for operation in world.operations.values()] == [ListStore]


def test_object_is_deleted_under_the_term_of_its_order():
    ctx = make_context()
    ctx.state.failed_spills[C1] = Reason.LOST
    assert handle(ctx, orders.FreeObject(C1, STORE)) == [ReleaseInstance(1, OBJECT, 2)]
    assert handle(ctx, orders.FreeObject(C1, STORE)) == []
    assert handle(ctx, events.InstanceReleased(1, C1)) == [Freed(C1)]
    assert (ctx.state.copies, ctx.state.failed_spills, ctx.state.sorted_ids) == ({}, {}, [])


def test_object_deletion_spares_local_copies_and_unknown_stores():
    ctx = make_context()
    copy = add_copy(ctx, C1)
    assert (
        handle(ctx, orders.FreeObject(C1, STORE)) == handle(ctx, orders.FreeObject(C2, "s2")) == []
    )
    assert ctx.state.copies == {C1: copy}


def test_each_store_is_listed_once_at_a_time():
    ctx = make_context(stores=(STORE, "s2"))
    assert handle(ctx, orders.Scan(STORE, (C1,), True, 4)) == [
        ListStore(1, STORE, (C1,), (0, 2), 4)
    ]
    listing = StorageOp(
        1, OpKind.LIST, CopyId(0, 0, 0), Tier.REMOTE_SSD, NOW, store=STORE, order=(2, 3, 6)
    )
    assert ctx.state.ops == {1: listing}
    assert handle(ctx, orders.Scan(STORE)) == handle(ctx, orders.Scan("s3")) == []
    assert handle(ctx, orders.Scan("s2")) == [ListStore(2, "s2")]
    assert handle(ctx, events.WorkFailed(1, C3, Reason.FAILED)) == []
    assert list(ctx.state.ops) == [2]


@pytest.mark.parametrize(
    ("objects", "described", "extra_chars", "parts"),
    [
        ((), 0, 0, [((), 0)]),
        ((C1, C2, C3), 0, 0, [((C1, C2), 0), ((C3,), 0)]),
        ((C1, C2), 3, 0, [((C1, C2), 1), ((), 1), ((), 1)]),
        ((C1,), 3, 1, [((C1,), 2), ((), 1)]),
    ],
)
def test_listing_is_split_by_objects_and_by_spec_size(
    monkeypatch, objects, described, extra_chars, parts
):
    monkeypatch.setattr(freeing, "SCAN_REPORT_OBJECTS_MAX", 2)
    monkeypatch.setattr(freeing, "SPEC_CHARS_MAX", len(repr(SPEC)) + extra_chars)
    ctx = make_context()
    entry = InventoryEntry(C1, Condition.VERIFIED, MANIFEST, SSD, 2, SPEC)
    handle(ctx, orders.Scan(STORE))
    assert handle(ctx, events.StoreListed(1, STORE, objects, (entry,) * described, 4, True)) == [
        StoreScanned(STORE, 2, 6, listed, (entry,) * count, part, len(parts), 4, True)
        for part, (listed, count) in enumerate(parts)
    ]


@pytest.mark.parametrize("change", [{"term": 3}, {"incarnation": 4}])
def test_listing_is_discarded_after_order_numbers_restart(change):
    ctx = make_context()
    handle(ctx, orders.Scan(STORE))
    change_link(ctx, **change)
    assert handle(ctx, events.StoreListed(1, STORE, ())) == []


@pytest.mark.parametrize(("extra", "parts"), [(0, 1), (1, 2)])
def test_one_report_lists_at_most_65536_objects(extra, parts):
    ctx = make_context()
    handle(ctx, orders.Scan(STORE))
    assert len(handle(ctx, events.StoreListed(1, STORE, (C1,) * (65_536 + extra)))) == parts


@pytest.mark.parametrize(("chars", "parts"), [(2**20 - 1, 1), (2**20, 2)])
def test_one_report_ends_after_a_mebibyte_of_specs(chars, parts):
    ctx = make_context()
    spec = evolve(SPEC, request="r" * (chars - len(repr(SPEC))))
    handle(ctx, orders.Scan(STORE))
    found = (InventoryEntry(C1, Condition.VERIFIED, MANIFEST, SSD, 2, spec),) * 2
    assert len(handle(ctx, events.StoreListed(1, STORE, (), found))) == parts
