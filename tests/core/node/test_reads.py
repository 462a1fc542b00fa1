"""A node's reads: refusals, errors and access counts."""

import pytest
from attrs import evolve

from pinfold.core import events, reports, requests
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    LoadBlocks,
    ReleaseInstance,
    Reply,
    StoreBlocks,
    VerifyInstance,
)
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.node.guards import describe_overdue_and_failing_operations
from pinfold.core.node.state import OpKind, StorageOp, TierRoom
from pinfold.core.reports import Condition, CopyFailed, CopyLost, Freed, TierChanged
from pinfold.core.requests import Blocks, HaveRead, Read
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    FILLING,
    HBM,
    NOW,
    SPARE,
    SPEC,
    SSD,
    SUMS,
    VERIFIED,
    add_copy,
    assert_refused,
    fail_op,
    handle,
    make_context,
    make_refusal,
)
from tests.support.node_harness import (
    READER,
    WRITER,
    NodeHarness,
    checksums_of,
    iter_tier_instances_of_copy,
    make_config,
    make_copy_id,
    make_fetch,
    make_read,
    make_write,
    manifest_of,
)
from tests.support.node_io import MEMORY, READ, make_end_write_request, make_readable


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness()
    world.register()
    return world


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


@pytest.mark.parametrize(
    ("change", "reason", "check"),
    [
        ({"copy": C2}, "StaleCopy", "copy_known"),
        ({"blocks": (0, 1, 2)}, "TooLarge", "request_blocks_max"),
        ({"blocks": (0, 2)}, "BadRequest", "blocks_in_range"),
    ],
)
def test_invalid_read_names_the_failed_check(change, reason, check):
    assert_refused(make_readable({"request_blocks_max": 2}), evolve(READ, **change), reason, check)


@pytest.mark.parametrize(("known", "loaded"), [(True, (2, 0)), (False, (0, 1, 2))])
def test_read_returns_the_requested_blocks_in_their_order(known, loaded):
    sums = checksums_of("g", 3)
    ctx = make_readable(blocks=3, checksums=sums if known else ())
    ctx.state.unreadable_since = {C1: 1, DRAM: 1, C2: 1, SSD: 1}
    (load,) = handle(ctx, evolve(READ, blocks=(2, 0)))
    assert (load.blocks, load.unverified) == (loaded, False)
    done = events.BlocksLoaded(
        1, C1, tuple(sums[i] for i in loaded), tuple(b"%d" % i for i in loaded)
    )
    blocks = Blocks(
        "n1", "r", C1, (2, 0), (16, 16), "crc32", (sums[2], sums[0]), DRAM, (b"2", b"0")
    )
    assert handle(ctx, done) == [Reply(READER, blocks)]
    assert (ctx.state.copies[C1].checksums, ctx.state.unreadable_since) == (sums, {C2: 1, SSD: 1})


@pytest.mark.parametrize(
    ("known", "found", "data"),
    [(SUMS, SUMS[:1], ()), (SUMS, SUMS, (b"a",)), (SUMS, (SUMS[0], 0), ()), ((), (1, 2), ())],
)
def test_load_that_does_not_match_loses_the_copy(known, found, data):
    ctx = make_readable(checksums=known)
    handle(ctx, READ)
    lost, _, reply = handle(ctx, events.BlocksLoaded(1, C1, found, data))
    assert (lost, reply.message.refusal.reason) == (CopyLost(C1, Reason.CORRUPT), "Corrupt")
    assert ctx.state.copies[C1].checksums == known


@pytest.mark.parametrize(
    ("client", "patient", "block", "reads", "touched", "promoted"),
    [
        (READER, False, 0, {C1: 1}, True, True),
        (READER, False, 1, {C1: 0}, True, True),
        (READER, True, 0, {}, True, False),
        ("", False, 0, {}, False, False),
    ],
)
def test_only_a_client_read_counts_and_promotes(client, patient, block, reads, touched, promoted):
    ctx = make_readable({"tiers": (TierRoom(HBM, 8), TierRoom(DRAM, 8))})
    add_copy(ctx, C2)
    handle(ctx, Read(client, "r", C1, (block,), patient))
    assert len(handle(ctx, events.BlocksLoaded(1, C1, (SUMS[block],)))) == bool(client)
    assert (ctx.state.reads, C1 in ctx.state.promotions) == (reads, promoted)
    assert list(ctx.state.lru[DRAM]) == ([C2, C1] if touched else [C1, C2])


def test_later_request_of_a_split_read_does_not_make_a_copy_hot():
    ctx = make_readable({"promote": False}, stages=SSD)
    for job, block in enumerate((0, 1), 1):
        handle(ctx, evolve(READ, blocks=(block,)))
        handle(ctx, events.BlocksLoaded(job, C1, (SUMS[block],)))
    assert ctx.state.recent_reads == {C1: 1}


def test_shared_memory_reads_add_up_and_the_oldest_are_dropped():
    ctx = make_context(reads_told_max=2)
    for copy in (C1, C2, C3):
        add_copy(ctx, copy)
    ctx.state.reads = {C5: 1, C1: 10}
    handle(ctx, HaveRead(READER, ((C4, 9), (C1, 2), (C2, 3), (C1, 4))))
    assert list(ctx.state.reads.items()) == [(C2, 3), (C1, 16)]
    assert (list(ctx.state.lru[DRAM]), ctx.no_op) == ([C3, C2, C1], True)
    handle(ctx, HaveRead(READER, ((C3, 1),)))
    assert (ctx.state.reads, ctx.state.shared_reads) == ({C1: 16, C3: 1}, {C1: 6, C3: 1})


@pytest.mark.parametrize(
    ("reason", "failing", "is_lost"),
    [
        (Reason.FAILED, {}, False),
        (Reason.FAILED, {C1: NOW - 99, DRAM: NOW - 99}, False),
        (Reason.FAILED, {C1: NOW - 100}, True),
        (Reason.FAILED, {DRAM: NOW - 100}, True),
        (Reason.DEADLINE, {DRAM: NOW - 100}, True),
        (Reason.NO_SPACE, {C1: 0, DRAM: 0}, False),
    ],
)
def test_read_errors_lose_a_copy_at_the_limit(reason, failing, is_lost):
    ctx = make_readable({"unreadable_limit_ms": 100, "fetch_retry_ms": 7})
    ctx.state.unreadable_since = dict(failing)
    handle(ctx, READ)
    lost = [
        CopyLost(C1, Reason.LOST),
        ReleaseInstance(2, MEMORY),
        make_refusal(READER, "r", C1, "StaleCopy", "EIO"),
    ]
    retry = [make_refusal(READER, "r", C1, "TierFailed", "EIO", retry_after_ms=7)]
    assert fail_op(ctx, 1, reason) == (lost if is_lost else retry)
    assert ctx.state.unreadable_since == {C1: NOW, DRAM: NOW, **failing}


def test_read_that_is_retried_on_the_spare_keeps_its_priority():
    ctx = make_readable(stages={SSD: SPARE, DRAM: VERIFIED})
    handle(ctx, Read(READER, "r", C1, (1,), patient=True, unverified=True))
    assert fail_op(ctx, 1, Reason.LOST) == [
        TierChanged(C1, SSD),
        ReleaseInstance(2, MEMORY),
        LoadBlocks(3, Instance(C1, SSD), SPEC, (1,)),
    ]
    assert ctx.state.ops[3] == StorageOp(
        3,
        OpKind.LOAD,
        C1,
        SSD,
        NOW,
        ((C1, SSD),),
        READER,
        "r",
        (1,),
        loaded=(1,),
        low_priority=True,
    )


def test_verified_copy_without_a_readable_instance_violates_an_invariant():
    with pytest.raises(InvariantViolation, match=r"^COPY-2"):
        handle(make_readable(stages={DRAM: FILLING}), READ)
