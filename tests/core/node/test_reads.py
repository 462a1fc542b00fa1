"""A node's reads and frees: freed data is never returned, and data in use is never freed."""

from typing import Any

import pytest

from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import (
    CloneInstance,
    ListStore,
    LoadBlocks,
    ReleaseInstance,
    StoreBlocks,
    VerifyInstance,
)
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.node.guards import describe_overdue_and_failing_operations
from pinfold.core.reports import Condition, CopyFailed, CopyLost, Freed, StoreScanned
from pinfold.transport.codec import encode_message
from tests.support.node_harness import (
    READER,
    STORE,
    WRITER,
    NodeHarness,
    block_content,
    checksums_of,
    iter_tier_instances_of_copy,
    make_config,
    make_copy_id,
    make_fetch,
    make_read,
    make_spec,
    make_write,
    manifest_of,
)

C1 = make_copy_id(1)
C2 = make_copy_id(2)
C3 = make_copy_id(3)
C9 = make_copy_id(9)


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness()
    world.register()
    return world


def make_end_write_request(name: str, copy: Any = C1, token: str = "end") -> requests.EndWrite:
    return requests.EndWrite(WRITER, token, copy, manifest_of(name))


def test_invalid_reads_are_refused_without_effect(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.expect_refusal(make_read(C2), "StaleCopy")
    world.expect_refusal(make_read(C1, 2), "BadRequest")
    world.expect_refusal(make_read(C1, -1), "BadRequest")
    world.expect_refusal(make_read(C1, 0, 0), "BadRequest")
    world.expect_refusal(requests.Read(READER, "t", C1, tuple(range(2_000))), "TooLarge")


def test_node_refuses_work_beyond_its_load_limits() -> None:
    world = NodeHarness(make_config(reads_max=1, writes_max=1, jobs_max=0))
    world.register()
    world.put(C1, "a")
    world.step(make_read(C1))
    world.expect_refusal(make_read(C1, token="second"), "Overloaded")
    world.complete_all_io()
    world.reserve(C2, "b")
    world.step(make_write(C2, "b", (0,)))
    world.expect_refusal(make_write(C2, "b", (1,)), "Overloaded")
    world.send_order(make_fetch("c", C3))
    assert world.items_reported_to_directory()[-1] == CopyFailed(C3, Reason.FAILED)


def test_corrupt_read_is_refused_and_copy_is_lost(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.corrupt_blocks(next(iter_tier_instances_of_copy(world, C1)))
    world.step(make_read(C1))
    world.complete_io(world.oldest_operation(LoadBlocks))
    assert world.sent_responses(requests.Blocks) == []
    assert world.replies[-1][1].refusal.reason == "Corrupt"
    assert world.items_reported_to_directory()[-1] == CopyLost(C1, Reason.CORRUPT)
    world.complete_all_io()
    assert world.used_slots() == 0
    # No `Free` was ordered, so `CopyLost` is the only report.
    assert Freed(C1) not in world.items_reported_to_directory()
    world.expect_refusal(make_read(C1), "StaleCopy")


@pytest.mark.parametrize(
    ("reason", "refusal", "kept"),
    [
        (Reason.FAILED, "TierFailed", True),
        (Reason.LOST, "StaleCopy", False),
        (Reason.CORRUPT, "Corrupt", False),
    ],
)
def test_read_error_drops_copy_only_if_data_is_gone(
    world: NodeHarness, reason: Reason, refusal: str, kept: bool
) -> None:
    world.put(C1, "a")
    world.step(make_read(C1))
    world.fail_io(world.oldest_operation(LoadBlocks), reason)
    assert world.replies[-1][1].refusal.reason == refusal
    assert (world.node.state.copies[C1].condition is Condition.VERIFIED) is kept


def test_persistently_unreadable_copy_is_reported_lost(world: NodeHarness) -> None:
    """The loss is reported so that the group can be put again."""
    limit_ms = world.node.config.unreadable_limit_ms
    for copy, name in ((C1, "a"), (C2, "b"), (C3, "c")):
        world.put(copy, name)

    def read_and_check_copy_is_kept(copy: CopyId, *, fails: bool) -> bool:
        """Read the copy, and return whether the node still has it as verified."""
        world.step(make_read(copy))
        operation = world.oldest_operation(LoadBlocks)
        if fails:
            world.fail_io(operation, Reason.FAILED)
        else:
            world.complete_io(operation)
        found = world.node.state.copies.get(copy)
        return found is not None and found.condition is Condition.VERIFIED

    assert read_and_check_copy_is_kept(C1, fails=True)
    world.tick(limit_ms - 1)
    assert world.sent_messages(reports.Heartbeat)[-1].stuck == (
        f"reads of DRAM fail, and none has succeeded for {limit_ms - 1} ms",
    )
    assert read_and_check_copy_is_kept(C2, fails=True)
    assert read_and_check_copy_is_kept(C3, fails=False), "a successful read must keep the copy"
    world.tick(1)
    assert describe_overdue_and_failing_operations(world.node.state, world.now, 30_000, 8) == ()
    assert read_and_check_copy_is_kept(C2, fails=True)
    assert not read_and_check_copy_is_kept(C1, fails=True), (
        "a copy that stays unreadable on a working tier must be dropped"
    )
    assert world.items_reported_to_directory()[-1] == CopyLost(C1, Reason.LOST)
    world.tick(limit_ms)
    assert not read_and_check_copy_is_kept(C3, fails=True), (
        "a copy must be dropped once no read of its tier has succeeded within the limit"
    )


def test_read_errors_separated_by_good_write_are_separate_outages() -> None:
    """Two reads fail hours apart. The only I/O in between is a successful, verified write."""
    world = NodeHarness()
    world.register()
    for copy, name in ((C1, "a"), (C2, "b")):
        world.put(copy, name, tier=Tier.SSD)
    world.step(make_read(C1))
    world.fail_io(world.oldest_operation(LoadBlocks), Reason.FAILED)
    world.tick(world.node.config.unreadable_limit_ms)
    world.put(C3, "c", tier=Tier.SSD)
    world.step(make_read(C2))
    world.fail_io(world.oldest_operation(LoadBlocks), Reason.FAILED)
    assert world.node.state.copies[C2].condition is Condition.VERIFIED


def test_failed_scrub_reads_do_not_drop_copy() -> None:
    world = NodeHarness(make_config(scrub_ms=1_000, unreadable_limit_ms=1))
    world.register()
    world.put(C1, "a", tier=Tier.SSD)
    failed = 0
    while failed < 3:
        world.tick(1_000)
        for operation in world.pending_operations(LoadBlocks):
            world.fail_io(operation, Reason.FAILED)
            failed += 1
    assert world.node.state.copies[C1].condition is Condition.VERIFIED


def test_writes_and_reads_work_without_payloads(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    checksums = checksums_of("a")
    world.step(requests.Write(WRITER, "w", C1, (0, 1), checksums))
    store = world.oldest_operation(StoreBlocks)
    world.step(events.BlocksStored(store.job, C1))
    world.step(make_end_write_request("a"))
    world.step(
        events.InstanceVerified(world.oldest_operation(VerifyInstance).job, C1, manifest_of("a"))
    )
    world.step(make_read(C1, 1))
    world.step(events.BlocksLoaded(world.oldest_operation(LoadBlocks).job, C1, checksums[1:]))
    assert world.sent_responses(requests.Blocks)[-1].data == ()


def test_late_and_duplicate_completions_are_ignored(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.step(make_read(C1))
    operation = world.oldest_operation(LoadBlocks)
    event = world.perform_io(operation)
    world.expect_no_change(events.BlocksStored(operation.job, C1))
    world.expect_no_change(events.BlocksLoaded(operation.job, C2, ()))
    world.complete_io(operation)
    world.expect_no_change(event)
    world.expect_no_change(events.WorkFailed(operation.job, C1, Reason.LOST))


def test_unknown_copy_is_reported_freed_immediately(world: NodeHarness) -> None:
    world.send_order(orders.Free(C1))
    assert world.items_reported_to_directory() == [Freed(C1)]


def test_copy_is_reported_freed_only_after_read_and_storage_release_end(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.step(make_read(C1))
    world.send_order(orders.Free(C1))
    world.expect_refusal(make_read(C1, token="new"), "Freeing")
    assert not world.pending_operations(ReleaseInstance)
    world.complete_io(world.oldest_operation(LoadBlocks))
    assert world.sent_responses(requests.Blocks)[-1].data[0] == block_content("a", 0)
    assert world.used_slots() == 2
    assert Freed(C1) not in world.items_reported_to_directory()
    world.complete_io(world.oldest_operation(ReleaseInstance))
    assert world.used_slots() == 0
    assert world.items_reported_to_directory()[-1] == Freed(C1)


def test_free_during_write_refuses_the_writer(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step(make_write(C1, "a"))
    world.step(make_end_write_request("a"))
    world.send_order(orders.Free(C1))
    world.expect_refusal(make_write(C1, "a", token="new"), "Freeing")
    world.complete_all_io()
    reasons = [answer.refusal.reason for answer in world.sent_responses(requests.NodeRefused)]
    assert reasons == ["Freeing", "Freeing", "Freeing"]
    assert world.items_reported_to_directory() == [Freed(C1)]


def test_release_of_missing_data_succeeds(world: NodeHarness) -> None:
    """The data is already gone, so the slots are freed and the release is not retried."""
    world.put(C1, "a")
    world.send_order(orders.Free(C1))
    world.fail_io(world.oldest_operation(ReleaseInstance), Reason.LOST)
    assert world.items_reported_to_directory()[-1] == Freed(C1)
    assert world.used_slots() == 0
    assert not world.node.state.release_retries


def test_failed_release_keeps_slots_and_is_retried(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.send_order(orders.Free(C1))
    world.fail_io(world.oldest_operation(ReleaseInstance))
    assert world.used_slots() == 2
    assert world.ready.alarm == 200
    world.tick(100)
    assert not world.operations
    world.tick(100)
    world.fail_io(world.oldest_operation(ReleaseInstance))
    world.tick(399)
    assert not world.operations
    world.tick(1_000)
    world.tick(1_000)
    assert len(world.operations) == 1  # no further retry starts while one is running
    assert (
        "release of c0.1.0 in DRAM failed 2 times"
        in world.sent_messages(reports.Heartbeat)[-1].stuck
    )
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == Freed(C1)
    assert world.used_slots() == 0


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


def test_shared_memory_reads_count_as_accesses() -> None:
    """A read through shared memory makes the copy hot, and is counted for the directory.

    Reads of copies that the node does not have are ignored.
    """
    world = NodeHarness()
    world.register()
    for number in range(1, 4):
        world.put(make_copy_id(number), str(number))
    world.step(requests.HaveRead(READER, ((make_copy_id(1), 3), (make_copy_id(9), 1))))
    assert world.node.state.reads == {make_copy_id(1): 3}
    world.put(make_copy_id(4), "4")
    assert world.oldest_operation(CloneInstance).source.copy == make_copy_id(2), (
        "the coldest copy must be demoted"
    )


def test_fetch_by_node_does_not_count_as_access() -> None:
    world = NodeHarness()
    world.register()
    world.put(C1, "a")
    for patient in (False, True):
        world.step(requests.Read(READER, str(patient), C1, (0,), patient=patient))
        world.complete_all_io()
    assert world.node.state.reads == {C1: 1}


def test_store_listings_never_overlap(world: NodeHarness) -> None:
    for _ in range(3):
        world.send_order(orders.Scan(STORE))
    assert [type(operation) for operation in world.operations.values()] == [ListStore]
