"""A node's writes, seals and aborts."""

import pytest
from attrs import evolve

from pinfold.core import events, orders, requests
from pinfold.core.effects import LoadBlocks, ReleaseInstance, Reply, StoreBlocks, VerifyInstance
from pinfold.core.ids import NodeName, Reason
from pinfold.core.node import io
from pinfold.core.node.state import PendingSeal
from pinfold.core.reports import Condition, CopyFailed, Sealed
from pinfold.core.requests import (
    AbortWrite,
    Acquire,
    EndWrite,
    Write,
    WriteAborted,
    WriteEnded,
    Written,
)
from tests.support.bare_node import (
    C1,
    C2,
    DRAM,
    MANIFEST,
    SPEC,
    SUMS,
    add_copy,
    add_reservation,
    assert_ignored,
    assert_refused,
    fail_op,
    handle,
    make_context,
    make_refusal,
    take_outputs,
)
from tests.support.node_harness import (
    READER,
    STORE,
    WRITER,
    NodeHarness,
    block_content,
    checksums_of,
    iter_tier_instances_of_copy,
    make_read,
    make_write,
    manifest_of,
)
from tests.support.node_io import MEMORY, READ, make_end_write_request, make_readable

WRITE = Write(WRITER, "w", C1, (0, 1), SUMS, (b"a", b"b"))
LAST_WRITE = evolve(WRITE, manifest=MANIFEST)
END = EndWrite(WRITER, "end", C1, MANIFEST)
ABORT = AbortWrite(WRITER, "abort", C1)
WRITE_GUARD = Acquire(WRITER, "g", "process:1", C1, write=True)
WRITTEN = Reply(WRITER, Written("n1", "w", C1, (0, 1)))
STORED = {"stored_mask": 3, "checksums": SUMS}


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness()
    world.register()
    return world


def test_copy_is_readable_only_after_sealing(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.expect_refusal(make_read(C1), "NotVerified")
    world.step_and_complete_io(make_write(C1, "a"))
    world.expect_refusal(make_read(C1), "NotVerified")
    world.step_and_complete_io(make_end_write_request("a"))
    assert world.items_reported_to_directory() == [Sealed(C1, manifest_of("a"))]
    assert world.sent_responses(requests.WriteEnded) == [
        requests.WriteEnded(NodeName("n1"), "end", C1, manifest_of("a"))
    ]
    assert world.read(C1).data == (block_content("a", 0), block_content("a", 1))
    assert world.read(C1, 1).checksums == checksums_of("a")[1:]


def test_invalid_writes_are_refused_without_effect(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    good = make_write(C1, "a")
    foreign_write = requests.Write(READER, "t", C1, good.blocks, good.checksums, good.data)
    world.expect_refusal(foreign_write, "BadRequest")
    world.expect_refusal(make_write(C2, "a"), "StaleCopy")
    world.expect_refusal(make_write(C1, "a", (0, 2)), "BadRequest")
    world.expect_refusal(make_write(C1, "a", (0, 0)), "BadRequest")
    world.expect_refusal(make_write(C1, "a", ()), "BadRequest")
    world.expect_refusal(requests.Write(WRITER, "t", C1, (0, 1), (1,), ()), "BadRequest")
    world.expect_refusal(requests.Write(WRITER, "t", C1, (0, 1), (1, 2), (b"x",)), "BadRequest")
    world.expect_refusal(requests.EndWrite(READER, "t", C1, manifest_of("a")), "BadRequest")
    world.expect_refusal(make_end_write_request("a"), "Incomplete")
    world.expect_refusal(requests.AbortWrite(READER, "t", C1), "BadRequest")
    world.expect_refusal(requests.AbortWrite(WRITER, "t", C2), "StaleCopy")


def test_writes_to_one_block_never_overlap(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step(make_write(C1, "a", (0,), token="first"))
    world.expect_refusal(make_write(C1, "b", (0,), token="second"), "Overloaded")
    assert not world.expect_no_change(make_write(C1, "a", (0,), token="first")).reply
    world.complete_all_io()
    assert [response.token for response in world.sent_responses(requests.Written)] == ["first"]


def test_write_retried_after_sealing_is_acknowledged(world: NodeHarness) -> None:
    """The first response was lost, and the write has since been sealed with its other blocks."""
    world.put(C1, "a")
    world.step(make_write(C1, "a", (0,), token="again"))
    assert world.sent_responses(requests.Written)[-1] == requests.Written(
        world.node.config.name, "again", C1, (0,)
    )
    world.expect_refusal(make_write(C1, "b", (0,)), "BadRequest", "write_not_ended")
    world.expect_refusal(
        evolve(make_write(C1, "a", (0,)), client=READER), "BadRequest", "write_not_ended"
    )


def test_sealing_waits_for_running_writes(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step(make_write(C1, "a", (0,)))
    world.step(make_write(C1, "a", (1,)))
    world.step(make_end_write_request("a"))
    world.expect_refusal(make_write(C1, "a", (0,), token="late"), "Overloaded")
    assert not world.expect_no_change(make_end_write_request("a")).reply
    world.complete_io(world.pending_operations(StoreBlocks)[1])
    assert not world.pending_operations(VerifyInstance)
    world.complete_all_io()
    assert len(world.sent_responses(requests.WriteEnded)) == 1


def test_wrong_manifest_is_refused_and_rewrite_is_allowed(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step_and_complete_io(make_write(C1, "b"))
    world.expect_refusal(make_end_write_request("a"), "ManifestMismatch")
    world.step_and_complete_io(make_write(C1, "a", token="again"))
    world.step_and_complete_io(make_end_write_request("a"))
    assert world.read(C1).data[0] == block_content("a", 0)


def test_sealing_detects_corrupt_stored_data(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step_and_complete_io(make_write(C1, "a"))
    world.corrupt_blocks(next(iter_tier_instances_of_copy(world, C1)))
    world.step(make_end_write_request("a"))
    world.complete_io(world.oldest_operation(VerifyInstance))
    assert world.sent_responses(requests.NodeRefused)[-1].refusal.reason == "ManifestMismatch"
    assert world.node.state.copies[C1].condition is Condition.RESERVED


def test_repeated_end_write_is_idempotent(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.step(make_end_write_request("a", token="again"))
    assert world.items_reported_to_directory() == [Sealed(C1, manifest_of("a"))] * 2
    assert [response.token for response in world.sent_responses(requests.WriteEnded)][-1] == "again"
    world.expect_refusal(make_end_write_request("b"), "ManifestMismatch")
    world.expect_refusal(make_write(C1, "b"), "BadRequest")
    world.expect_refusal(requests.AbortWrite(WRITER, "t", C1), "BadRequest")


def test_failed_block_write_is_refused_and_not_counted(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step(make_write(C1, "a"))
    world.fail_io(world.oldest_operation(StoreBlocks))
    assert world.sent_responses(requests.NodeRefused)[-1].refusal.reason == "TierFailed"
    world.expect_refusal(make_end_write_request("a"), "Incomplete")


def test_failed_rewrite_invalidates_the_stored_block(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step_and_complete_io(make_write(C1, "a"))
    world.step(make_write(C1, "a", (0,), token="again"))
    world.fail_io(world.oldest_operation(StoreBlocks))
    world.expect_refusal(make_end_write_request("a"), "Incomplete")


def test_aborted_write_keeps_its_slots_until_freed(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.step(make_write(C1, "a"))
    world.step(make_end_write_request("a"))
    world.step(requests.AbortWrite(WRITER, "abort", C1))
    assert world.items_reported_to_directory() == [CopyFailed(C1, Reason.CANCELLED)]
    world.complete_all_io()
    reasons = [response.refusal.reason for response in world.sent_responses(requests.NodeRefused)]
    assert reasons == ["Cancelled", "Cancelled"]  # the pending `EndWrite` and the write in flight
    world.expect_refusal(make_write(C1, "a", token="late"), "StaleCopy")
    world.expect_refusal(make_end_write_request("a", token="late"), "StaleCopy")
    world.step(requests.AbortWrite(WRITER, "again", C1))
    assert len(world.sent_responses(requests.WriteAborted)) == 2
    assert world.used_slots() == 2
    world.send_order(orders.Free(C1))
    world.complete_all_io()
    assert world.used_slots() == 0


def make_writable(config=None, **fields):
    ctx = make_context(**config or {})
    add_reservation(ctx, C1, **fields)
    return ctx


def write_block(block, token="w", manifest=b""):
    return Write(WRITER, token, C1, (block,), (SUMS[block],), manifest=manifest)


@pytest.mark.parametrize(
    ("change", "reason", "check"),
    [
        ({"copy": C2}, "StaleCopy", "copy_known"),
        ({"copy": C2, "manifest": MANIFEST}, "StaleCopy", "copy_known"),
        ({"client": READER}, "BadRequest", "is_the_writer"),
        ({"blocks": (0, 1, 2)}, "TooLarge", "request_blocks_max"),
        ({"blocks": ()}, "BadRequest", "blocks_in_range"),
        ({"blocks": (-1, 0)}, "BadRequest", "blocks_in_range"),
        ({"blocks": (0, 2)}, "BadRequest", "blocks_in_range"),
        ({"blocks": (1, 1)}, "BadRequest", "blocks_in_range"),
        ({"checksums": (1,)}, "BadRequest", "lengths_equal"),
        ({"data": (b"a",)}, "BadRequest", "lengths_equal"),
    ],
)
def test_invalid_write_names_the_failed_check(change, reason, check):
    assert_refused(make_writable({"request_blocks_max": 2}), evolve(WRITE, **change), reason, check)


def test_reads_and_writes_have_separate_limits():
    ctx = make_writable({"reads_max": 2, "writes_max": 1})
    add_copy(ctx, C2)
    read = evolve(READ, copy=C2)
    assert [type(handle(ctx, each)[0]) for each in (read, write_block(0), read)] == [
        LoadBlocks,
        StoreBlocks,
        LoadBlocks,
    ]
    assert_refused(ctx, read, "Overloaded", "reads_max")
    assert_refused(ctx, write_block(1, "other"), "Overloaded", "writes_max")


def test_running_write_ignores_its_duplicate_and_excludes_overlaps():
    ctx = make_writable()
    assert handle(ctx, WRITE) == [StoreBlocks(1, MEMORY, SPEC, (0, 1), SUMS, (b"a", b"b"))]
    assert_ignored(ctx, WRITE)
    assert_refused(ctx, write_block(1, "other"), "Overloaded", "one_store_per_block")
    assert handle(ctx, events.BlocksStored(1, C1)) == [WRITTEN]


def test_only_an_identical_write_is_acknowledged_after_sealing():
    ctx = make_readable(writer=WRITER)
    assert handle(ctx, WRITE) == [WRITTEN]
    for change in ({"client": READER}, {"blocks": (0, 2)}, {"checksums": SUMS[::-1]}):
        assert_refused(ctx, evolve(WRITE, **change), "BadRequest", "write_not_ended")


@pytest.mark.parametrize("request_", [LAST_WRITE, END])
def test_repeated_seal_repeats_the_report_if_the_manifest_is_equal(request_):
    ctx = make_readable(writer=WRITER)
    ended = Reply(WRITER, WriteEnded("n1", request_.token, C1, MANIFEST))
    assert handle(ctx, request_) == [Sealed(C1, MANIFEST), ended]
    assert_refused(ctx, evolve(request_, manifest=b"x"), "ManifestMismatch", "manifest_equal")
    assert_refused(make_readable(store=STORE), request_, "StaleCopy", "copy_known")


def test_last_write_is_answered_once_after_verification():
    ctx = make_writable()
    handle(ctx, LAST_WRITE)
    assert handle(ctx, events.BlocksStored(1, C1)) == [VerifyInstance(2, MEMORY, SPEC, MANIFEST)]
    assert_ignored(ctx, LAST_WRITE)
    for other in (WRITE, evolve(LAST_WRITE, token="other"), END):
        assert_refused(ctx, other, "Overloaded", "write_not_ending")
    assert handle(ctx, events.InstanceVerified(2, C1, MANIFEST)) == [
        Sealed(C1, MANIFEST),
        Reply(WRITER, WriteEnded("n1", "w", C1, MANIFEST)),
    ]
    assert ctx.state.copies == make_readable(writer=WRITER, stored_mask=3).state.copies


def test_last_write_is_only_acknowledged_while_blocks_are_missing():
    ctx = make_writable()
    handle(ctx, write_block(1, manifest=MANIFEST))
    assert handle(ctx, events.BlocksStored(1, C1)) == [Reply(WRITER, Written("n1", "w", C1, (1,)))]
    assert ctx.state.copies == make_writable(stored_mask=2, checksums=(0, SUMS[1])).state.copies


def test_last_write_with_another_manifest_is_refused():
    ctx = make_writable()
    handle(ctx, evolve(WRITE, manifest=b"x"))
    assert handle(ctx, events.BlocksStored(1, C1)) == [
        make_refusal(WRITER, "w", C1, "ManifestMismatch", check="blocks_all_stored")
    ]


@pytest.mark.parametrize(("meanwhile", "verifies"), [(END, True), (WRITE_GUARD, False)])
def test_last_write_does_not_seal_past_a_guard_or_another_seal(meanwhile, verifies):
    ctx = make_writable()
    handle(ctx, LAST_WRITE)
    handle(ctx, meanwhile)
    verification = [VerifyInstance(2, MEMORY, SPEC, MANIFEST)] * verifies
    assert handle(ctx, events.BlocksStored(1, C1)) == [*verification, WRITTEN]


def test_write_that_ends_after_a_free_or_abort_is_refused():
    freed = make_writable()
    aborted = make_writable()
    for ctx, event in [(freed, orders.Free(C1)), (aborted, ABORT)]:
        handle(ctx, WRITE)
        handle(ctx, event)
    assert handle(freed, events.BlocksStored(1, C1)) == [
        ReleaseInstance(2, MEMORY),
        make_refusal(WRITER, "w", C1, "Freeing", check="not_freeing"),
    ]
    assert handle(aborted, events.BlocksStored(1, C1)) == [
        make_refusal(WRITER, "w", C1, "Cancelled", check="not_failed")
    ]


@pytest.mark.parametrize(
    ("reason", "refusal"), [(Reason.NO_SPACE, "NoSpace"), (Reason.LOST, "TierFailed")]
)
def test_failed_write_also_refuses_the_waiting_seal(reason, refusal):
    ctx = make_writable(**STORED)
    handle(ctx, write_block(1))
    assert handle(ctx, END) == []
    assert fail_op(ctx, 1, reason) == [
        make_refusal(WRITER, "w", C1, refusal, "EIO"),
        make_refusal(WRITER, "end", C1, "Incomplete", check="blocks_all_stored"),
    ]
    assert ctx.state.copies == make_writable(stored_mask=1, checksums=SUMS).state.copies


@pytest.mark.parametrize(
    ("request_", "completion"),
    [
        (WRITE, events.WorkFailed(1, C1, Reason.FAILED)),
        (END, events.WorkFailed(1, C1, Reason.FAILED)),
        (END, events.InstanceVerified(1, C1, MANIFEST)),
        (READ, events.WorkFailed(1, C1, Reason.FAILED)),
        (READ, events.WorkFailed(1, C1, Reason.CORRUPT)),
        (READ, events.BlocksLoaded(1, C1, SUMS)),
    ],
)
def test_freed_copy_is_released_however_its_last_operation_ends(request_, completion):
    ctx = make_readable() if request_ is READ else make_writable(**STORED)
    handle(ctx, request_)
    handle(ctx, orders.Free(C1))
    assert handle(ctx, completion)[0] == ReleaseInstance(2, MEMORY)


@pytest.mark.parametrize(
    ("fields", "reason", "check"),
    [
        ({"stored_mask": 1, "checksums": SUMS}, "Incomplete", "blocks_all_stored"),
        ({"stored_mask": 3, "checksums": (1, 2)}, "ManifestMismatch", "blocks_all_stored"),
        ({"failed": Reason.FAILED}, "StaleCopy", "not_failed"),
    ],
)
def test_invalid_seal_names_the_failed_check(fields, reason, check):
    assert_refused(make_writable(**fields), END, reason, check)


def test_seal_under_a_write_guard_names_its_holder():
    ctx = make_writable()
    handle(ctx, WRITE_GUARD)
    assert_refused(ctx, END, "Incomplete", "no_write_guard", holder="process:1")
    assert_refused(ctx, evolve(END, copy=C2), "StaleCopy", "copy_known")


@pytest.mark.parametrize(
    ("completion", "reason", "fields"),
    [
        (events.InstanceVerified(1, C1, b"x"), "ManifestMismatch", {"check": "manifest_equal"}),
        (events.WorkFailed(1, C1, Reason.CORRUPT, "EIO"), "ManifestMismatch", {"detail": "EIO"}),
        (events.WorkFailed(1, C1, Reason.LOST, "EIO"), "TierFailed", {"detail": "EIO"}),
    ],
)
def test_failed_verification_lets_the_writer_try_again(completion, reason, fields):
    ctx = make_writable(**STORED)
    handle(ctx, END)
    assert_ignored(ctx, END)
    assert handle(ctx, completion) == [make_refusal(WRITER, "end", C1, reason, **fields)]
    assert handle(ctx, END) == [VerifyInstance(2, MEMORY, SPEC, MANIFEST)]


@pytest.mark.parametrize(
    ("mapped", "recorded", "kept"), [(False, SUMS, SUMS), (True, SUMS, ()), (False, (1, 2), ())]
)
def test_verified_copy_keeps_only_checksums_that_match_its_data(mapped, recorded, kept):
    ctx = make_context()
    io.mark_verified(ctx, add_reservation(ctx, C1, mapped=mapped, checksums=recorded), MANIFEST)
    assert ctx.state.copies[C1].checksums == kept


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({}, Reason.CANCELLED),
        ({"failed": Reason.NO_SPACE}, Reason.NO_SPACE),
        ({"pending_seal": PendingSeal(WRITER, "end", MANIFEST)}, Reason.CANCELLED),
    ],
)
def test_abort_reports_the_first_failure_and_cancels_a_seal(fields, reason):
    ctx = make_writable(**fields)
    cancelled = make_refusal(WRITER, "end", C1, "Cancelled", check="write_not_aborted")
    assert handle(ctx, ABORT) == [
        CopyFailed(C1, reason),
        *[cancelled] * ("pending_seal" in fields),
        Reply(WRITER, WriteAborted("n1", "abort", C1)),
    ]
    assert ctx.state.copies == make_writable(failed=reason).state.copies


def test_abort_refuses_the_writes_that_wait_for_space():
    ctx = make_context(dram=1)
    handle(ctx, orders.Reserve(C1, SPEC, DRAM, WRITER))
    assert handle(ctx, WRITE) == []
    assert handle(ctx, ABORT)[1] == make_refusal(
        WRITER, "w", C1, "Cancelled", check="write_not_aborted"
    )


def test_invalid_abort_names_the_failed_check():
    assert_refused(make_context(), ABORT, "StaleCopy", "copy_known")
    assert_refused(make_writable(store=STORE), ABORT, "StaleCopy", "copy_known")
    assert_refused(make_writable(writer=READER), ABORT, "BadRequest", "is_the_writer")


def test_refusal_without_a_detail_or_check_leaves_them_empty():
    assert handle(make_context(), READ) == [
        make_refusal(READER, "r", C1, "StaleCopy", check="copy_known")
    ]
    ctx = make_context()
    ctx.reject_request(READ, "Overloaded")
    assert take_outputs(ctx) == [make_refusal(READER, "r", C1, "Overloaded")]
