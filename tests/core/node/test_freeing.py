"""Releasing a copy's storage: freed data is never returned, and data in use is never freed."""

import pytest
from attrs import evolve

from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import Instance, LoadBlocks, ReleaseInstance
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import Reason
from pinfold.core.node import freeing
from pinfold.core.node.state import LocalMove, MovePurpose, PendingSeal, ReleaseRetry
from pinfold.core.reports import CopyLost, Freed, TierChanged
from tests.support.bare_node import (
    C1,
    C2,
    DRAM,
    FILLING,
    MANIFEST,
    NOW,
    RELEASING,
    SPARE,
    SPEC,
    SSD,
    VERIFIED,
    add_copy,
    add_reservation,
    assert_ignored,
    fail_op,
    get_stages,
    handle,
    make_context,
    make_instance,
    make_refusal,
    take_outputs,
)
from tests.support.node_harness import WRITER, NodeHarness, block_content, make_read, make_write
from tests.support.node_io import make_end_write_request

MEMORY = make_instance(C1)
FILE = Instance(C1, SSD)


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness()
    world.register()
    return world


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


def test_freed_copy_leaves_no_trace():
    ctx = make_context()
    add_copy(ctx, C1, {SSD: SPARE, DRAM: VERIFIED}, free_term=9)
    state = ctx.state
    state.unreadable_since[C1] = 1
    state.recent_reads[C1] = True
    state.failed_spills[C1] = Reason.LOST
    state.queued_jobs[1][C1] = (None, 0)
    assert handle(ctx, orders.Free(C1)) == [ReleaseInstance(1, FILE), ReleaseInstance(2, MEMORY)]
    assert handle(ctx, orders.Free(C1)) == handle(ctx, events.InstanceReleased(1, C1)) == []
    assert handle(ctx, events.InstanceReleased(2, C1)) == [Freed(C1)]
    empty = make_context().state
    assert evolve(state, link=empty.link, unacked_facts={}, sorted_ids=[], next_id=1) == empty
    assert not ctx.heartbeat_due


def test_free_refuses_the_waiting_seal_and_writes():
    ctx = make_context(dram=3)
    add_reservation(ctx, C1, pending_seal=PendingSeal(WRITER, "end", MANIFEST))
    handle(ctx, orders.Reserve(C2, SPEC, DRAM, WRITER))
    for token in "ab":
        handle(ctx, make_write(C2, "g", token=token))
    assert handle(ctx, orders.Free(C1))[1:] == [
        make_refusal(WRITER, "end", C1, "Freeing", check="not_freeing")
    ]
    assert ctx.state.copies[C1].pending_seal is None
    assert handle(ctx, orders.Free(C2)) == [
        Freed(C2),
        *[make_refusal(WRITER, token, C2, "Freeing", check="not_freeing") for token in "ab"],
    ]


def test_ordered_free_is_reported_even_if_the_node_also_frees_the_copy():
    ctx = make_context()
    freeing.start_freeing(ctx, add_copy(ctx, C1, {}, free_ordered=True), free_ordered=False)
    assert take_outputs(ctx) == [Freed(C1)]


@pytest.mark.parametrize(
    ("failures", "limit", "delay"), [(0, 99, 3), (2, 99, 12), (2, 11, 11), (25, 2**40, 3 * 2**20)]
)
def test_failed_release_is_retried_once_after_a_doubling_delay(failures, limit, delay):
    ctx = make_context(release_retry_ms=3, release_retry_ms_max=limit)
    key = (C1, DRAM)
    add_copy(ctx, C1)
    handle(ctx, orders.Free(C1))
    if failures:
        ctx.state.release_retries[key] = ReleaseRetry(0, failures)
    assert fail_op(ctx, 1) == []
    for ctx.now, outputs in [
        (NOW + delay - 1, []),
        (NOW + delay, [ReleaseInstance(2, MEMORY)]),
        (NOW + delay, []),
    ]:
        freeing.retry_releases(ctx)
        assert take_outputs(ctx) == outputs
    assert ctx.state.release_retries == {key: ReleaseRetry(0, failures + 1)}
    assert (fail_op(ctx, 2, Reason.LOST), ctx.state.release_retries) == ([Freed(C1)], {})


def test_quarantine_covers_every_instance_and_is_reported_at_once():
    ctx = make_context()
    add_copy(ctx, C1, {DRAM: VERIFIED, SSD: FILLING})
    for event in (
        events.WriterUncertain(C2),
        events.QuarantineLifted(C2),
        events.QuarantineLifted(C1),
    ):
        assert_ignored(ctx, event)
    handle(ctx, events.WriterUncertain(C1))
    assert_ignored(ctx, events.WriterUncertain(C1))
    for event in (orders.Free(C1), events.InstanceReleased(1, C1), events.InstanceReleased(2, C1)):
        handle(ctx, event)
    assert (ctx.state.quarantine, ctx.heartbeat_due) == (
        {C1: ((DRAM, ((0, 2),)), (SSD, ((0, 2),)))},
        True,
    )
    ctx.heartbeat_due = False
    handle(ctx, events.QuarantineLifted(C1))
    assert (ctx.state.slots, ctx.heartbeat_due) == (make_context().state.slots, True)


def test_spare_has_no_slots_to_quarantine():
    ctx = make_context()
    add_copy(ctx, C1, {SSD: SPARE}, needs_quarantine=True)
    handle(ctx, orders.Free(C1))
    handle(ctx, events.InstanceReleased(1, C1))
    assert (ctx.state.quarantine, ctx.heartbeat_due) == ({}, False)


@pytest.mark.parametrize(
    ("before", "tier", "after", "facts"),
    [
        ({DRAM: VERIFIED}, SSD, {DRAM: VERIFIED}, []),
        ({DRAM: VERIFIED}, DRAM, {DRAM: RELEASING}, [CopyLost(C1, Reason.CORRUPT)]),
        (
            {DRAM: VERIFIED, SSD: SPARE},
            DRAM,
            {DRAM: RELEASING, SSD: VERIFIED},
            [TierChanged(C1, SSD)],
        ),
        ({DRAM: VERIFIED, SSD: SPARE}, SSD, {DRAM: VERIFIED, SSD: RELEASING}, []),
        ({DRAM: VERIFIED, SSD: FILLING}, SSD, {DRAM: VERIFIED, SSD: FILLING}, []),
    ],
)
def test_bad_instance_loses_its_copy_only_if_no_other_is_complete(before, tier, after, facts):
    ctx = make_context()
    add_copy(ctx, C1, before)
    for copy in (C2, C1):
        freeing.discard_bad_instance(ctx, copy, tier, Reason.CORRUPT)
    assert [each for each in take_outputs(ctx) if not isinstance(each, ReleaseInstance)] == facts
    assert (get_stages(ctx, C1), ctx.state.copies[C1].free_ordered) == (after, False)
    assert ctx.state.moves == (
        {C1: LocalMove(C1, DRAM, SSD, MovePurpose.RECOVERY, 2)}
        if after.get(SSD) is VERIFIED
        else {}
    )


def test_spare_without_free_slots_violates_an_invariant():
    ctx = make_context(ssd=1)
    add_copy(ctx, C1, {DRAM: VERIFIED, SSD: SPARE})
    with pytest.raises(InvariantViolation, match=r"^CAP-1"):
        freeing.discard_bad_instance(ctx, C1, DRAM, Reason.LOST)
