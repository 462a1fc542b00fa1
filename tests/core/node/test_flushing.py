"""The flush of copies from memory to disk when a node stops."""

import pytest
from attrs import evolve

from pinfold.core import events, orders, requests
from pinfold.core.effects import CloneInstance, Ready, ReleaseInstance
from pinfold.core.ids import NOT_COUNTED, Reason, Tier
from pinfold.core.node import flushing, tiering
from pinfold.core.node.flushing import is_flush_complete, list_memory_only_copies
from pinfold.core.node.state import (
    LocalMove,
    MovePurpose,
    OpKind,
    ReleaseRetry,
    Stage,
    StorageOp,
    TierRoom,
)
from pinfold.core.reports import NO_SPACE_REQUEST, Condition, Heartbeat
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    HBM,
    NOW,
    RETIRING,
    SSD,
    VERIFIED,
    add_copy,
    assert_ignored,
    change_link,
    handle,
    make_context,
)
from tests.support.node_harness import READER, NodeHarness, make_config, make_copy_id
from tests.support.node_tiers import (
    PROMOTED,
    THREE_TIERS,
    WITH_SPARE,
    get_copy_status_by_tier,
    list_tiers_of_copy,
    make_node_under_pressure,
    make_node_with_copies_in_dram_and_ssd,
)


def make_node_with_dram_copies(ssd: int) -> NodeHarness:
    """Return a node with C2, C3 and C1 in DRAM, in order from coldest to hottest."""
    world = NodeHarness(make_config(ssd=ssd))
    world.register()
    for number in range(1, 4):
        world.put(make_copy_id(number), str(number))
    world.read(C1)
    return world


def test_shutdown_flushes_hottest_copies_that_fit() -> None:
    world = make_node_with_dram_copies(ssd=5)
    assert list_memory_only_copies(world.node.state) == [C2, C3, C1]
    world.step(events.EndAsked())
    # The SSD has no space for C2.
    assert [operation.source.copy for operation in world.pending_operations(CloneInstance)] == [
        C1,
        C3,
    ]
    assert world.read(C1).tier is Tier.DRAM  # the node serves reads during the flush
    assert not is_flush_complete(world.node.state)
    world.complete_all_io()
    assert not is_flush_complete(world.node.state)
    refusal = orders.SpaceGrant(world.node.state.eviction_request.id, 0, 0)
    world.step(orders.HeartbeatSeen(0, 1, 1, False, evicted=refusal))
    assert is_flush_complete(world.node.state)
    assert [get_copy_status_by_tier(world, copy) for copy in (C1, C2, C3)] == [
        WITH_SPARE,
        {Tier.DRAM: Stage.VERIFIED},
        WITH_SPARE,
    ]
    assert list_memory_only_copies(world.node.state) == [C2]
    world.expect_no_change(events.EndAsked())


def list_requested_slots(ready: Ready) -> list[int]:
    sent = [send.message.evict for send in ready.send if type(send.message) is Heartbeat]
    return [slots for request, slots in sent if request]


def test_flush_repeats_its_eviction_request_for_five_seconds() -> None:
    world = make_node_with_dram_copies(ssd=5)
    world.step(events.EndAsked())
    world.complete_all_io()
    world.step(orders.HeartbeatSeen(0, 1, 1, False))  # without a response to the request
    assert list_requested_slots(world.node.step(events.Tick(), world.now + 4_000)) == [1]
    assert not is_flush_complete(world.node.state)
    world.node.step(events.Tick(), world.now + 5_000)
    assert is_flush_complete(world.node.state)


@pytest.mark.parametrize(("ahead", "requested"), [(2, []), (3, [2]), (99, [4])])
def test_evictions_stay_close_to_the_flush(
    monkeypatch: pytest.MonkeyPatch, ahead: int, requested: list[int]
) -> None:
    monkeypatch.setattr("pinfold.core.node.flushing.FLUSH_AHEAD_SLOTS", ahead)
    world = make_node_with_dram_copies(ssd=2)
    assert list_requested_slots(world.node.step(events.EndAsked(), world.now)) == requested


def test_shutdown_flush_uses_space_freed_meanwhile() -> None:
    world = make_node_with_dram_copies(ssd=5)
    world.step(events.EndAsked())
    world.send_order(orders.Free(C3))
    world.complete_all_io()
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == []


def test_shutdown_flush_includes_newly_sealed_copies() -> None:
    world = make_node_with_dram_copies(ssd=8)
    world.step(events.EndAsked())
    world.put(C4, "4")
    world.complete_all_io()
    assert list_memory_only_copies(world.node.state) == []


def test_shutdown_flushes_copy_that_is_moving_between_memory_tiers() -> None:
    tiers = (
        TierRoom(Tier.HBM, 2, high_percent=50, low_percent=25),
        TierRoom(Tier.DRAM, 8),
        TierRoom(Tier.SSD, 8, slab=False),
    )
    world = NodeHarness(make_config(tiers=tiers))
    world.register()
    world.put(C1, "1", tier=Tier.HBM)
    assert list_tiers_of_copy(world, C1) == [Tier.HBM, Tier.DRAM]
    world.step(events.EndAsked())
    world.complete_all_io()
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == []


def test_move_that_waits_for_a_reader_does_not_end_the_flush() -> None:
    world = make_node_under_pressure(jobs_max=1, local_moves_max=1)
    world.step(requests.Acquire(READER, "g", "process:1/1", C1))
    world.complete_all_io()
    assert list(world.node.state.moves) == [C1]
    world.step(events.EndAsked())
    world.complete_all_io()
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == []


def test_copy_locked_in_dram_is_still_flushed_at_shutdown() -> None:
    world = make_node_with_dram_copies(ssd=8)
    world.step(requests.Acquire(READER, "g", "process:1/1", C1, stay=True))
    world.step(events.EndAsked())
    world.complete_all_io()
    assert get_copy_status_by_tier(world, C1) == WITH_SPARE


def test_shutdown_flush_skips_copies_already_on_ssd() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    world.step(events.EndAsked())
    assert not world.operations
    assert is_flush_complete(world.node.state)


def test_failed_flush_write_affects_only_its_copy() -> None:
    world = make_node_with_dram_copies(ssd=8)
    world.step(events.EndAsked())
    world.fail_io(world.oldest_operation(CloneInstance))
    world.complete_all_io()
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == [C1]


def test_fenced_node_does_not_flush():
    ctx = make_context()
    add_copy(ctx, C1)
    ctx.state.fenced = True
    ctx.state.flush_queue = [C1]
    tiering.rebalance_tiers(ctx)
    assert (ctx.state.moves, ctx.state.flush_queue) == ({}, [C1])


def test_shutdown_queues_memory_only_copies_and_retries_full_devices():
    ctx = make_context(tiers=THREE_TIERS)
    for copy, stages in [(C1, HBM), (C2, DRAM), (C3, PROMOTED), (C4, SSD), (C5, DRAM)]:
        add_copy(ctx, copy, stages)
    ctx.state.shortfall[SSD] = 2
    handle(ctx, events.EndAsked())
    assert (ctx.state.flush_queue, ctx.state.shortfall, ctx.no_op) == ([C2, C5, C1], {}, False)
    assert_ignored(ctx, events.EndAsked())


def test_flush_passes_over_copies_that_need_no_write_or_must_wait():
    ctx = make_context(dram=32, ssd=8)
    freeing = make_copy_id(8)
    add_copy(ctx, C1)
    add_copy(ctx, C2, DRAM, 7)
    add_copy(ctx, C3, {SSD: RETIRING, DRAM: VERIFIED})
    add_copy(ctx, C4, PROMOTED)
    add_copy(ctx, C5)
    add_copy(ctx, freeing, {DRAM: RETIRING}, condition=Condition.FREEING)
    ctx.state.flush_queue = [C1, C2, C3, C4, C5, freeing, make_copy_id(9)]
    tiering.rebalance_tiers(ctx)
    assert list(ctx.state.moves.values()) == [
        LocalMove(c, DRAM, SSD, MovePurpose.FLUSH, 2) for c in (C5, C1)
    ]
    assert ctx.state.flush_queue == [C2, C3]


@pytest.mark.parametrize(
    ("jobs_max", "skips_max", "moved"), [(2, 2, [C3, C1]), (1, 2, [C3]), (2, 1, [C3])]
)
def test_flush_is_limited_in_moves_and_skipped_copies(monkeypatch, jobs_max, skips_max, moved):
    monkeypatch.setattr(flushing, "MOVE_CANDIDATES_MAX", skips_max)
    ctx = make_context(dram=32, jobs_max=jobs_max)
    for copy, blocks in [(C1, 2), (C2, 9), (C3, 2)]:
        add_copy(ctx, copy, DRAM, blocks)
    ctx.state.flush_queue = [C1, C2, C3]
    tiering.rebalance_tiers(ctx)
    assert list(ctx.state.moves) == moved
    assert ctx.state.flush_queue == [copy for copy in (C1, C2) if copy not in moved]


@pytest.mark.parametrize(
    ("kind", "is_moving", "waits"),
    [
        (OpKind.CLONE, False, True),
        (OpKind.RELEASE, False, True),
        (OpKind.LOAD, True, True),
        (OpKind.LOAD, False, False),
    ],
)
def test_flush_waits_only_for_io_that_may_free_space(kind, is_moving, waits):
    ctx = make_context(ssd=1)
    add_copy(ctx, C1)
    ctx.begin_storage_op(kind, C2, DRAM)
    ctx.state.flush_queue = [C1]
    if is_moving:
        ctx.state.moves[C2] = LocalMove(C2, DRAM, SSD)
    tiering.rebalance_tiers(ctx)
    assert ctx.state.flush_queue == ([C1] if waits else [])
    assert flushing.is_flush_complete(ctx.state) is not waits


@pytest.mark.parametrize(("source", "is_complete"), [(C1, False), (C2, True)])
def test_flush_waits_for_local_moves_but_not_for_spills(source, is_complete):
    state = make_context().state
    state.ops[1] = StorageOp(1, OpKind.CLONE, C1, SSD, NOW, ((source, DRAM), (C1, SSD)))
    assert flushing.is_flush_complete(state) is is_complete


def test_flush_retries_a_full_disk_four_times() -> None:
    world = make_node_with_dram_copies(ssd=64)
    world.step(events.EndAsked())
    failures = 0
    while world.operations and failures < 99:
        writes = world.pending_operations(CloneInstance)
        if refused := [each for each in writes if each.source.copy == C1]:
            world.fail_io(refused[0], Reason.NO_SPACE)
            world.node.state.shortfall.clear()  # as a periodic inventory does
            failures += 1
        else:
            world.complete_io((writes or world.pending_operations(ReleaseInstance))[0])
    assert failures == 5
    assert is_flush_complete(world.node.state)
    assert list_memory_only_copies(world.node.state) == [C1]


def fail_all_writes(world: NodeHarness, reason: Reason) -> int:
    """Run the node's storage I/O until it ends, and return the number of writes."""
    count = 0
    while world.operations:
        if writes := world.pending_operations(CloneInstance):
            world.fail_io(writes[0], reason)
            count += 1
        else:
            world.complete_io(world.pending_operations(ReleaseInstance)[0])
    return count


def test_only_an_ended_flush_is_retried() -> None:
    world = make_node_with_dram_copies(ssd=64)
    world.expect_no_change(events.FlushRetryDue())
    world.step(events.EndAsked())
    world.expect_no_change(events.FlushRetryDue())
    assert fail_all_writes(world, Reason.FAILED) == 3
    world.step(events.FlushRetryDue())
    assert fail_all_writes(world, Reason.FAILED) == 3


def test_retry_before_a_stop_is_ignored() -> None:
    assert_ignored(make_context(), events.FlushRetryDue())


def test_retry_evicts_for_a_copy_whose_space_another_has_taken() -> None:
    world = make_node_with_dram_copies(ssd=4)
    world.step(events.EndAsked())
    world.fail_io(world.pending_operations(CloneInstance)[0], Reason.FAILED)
    while world.operations:
        writes = world.pending_operations(CloneInstance)
        world.complete_io((writes or world.pending_operations(ReleaseInstance))[0])
    state = world.node.state
    state.flush_queue = []
    for has_evicted in (False, True):
        flushing.end_eviction_request(state, has_evicted=has_evicted)
        assert world.node.can_flush_more(world.now) is has_evicted
    world.step(events.FlushRetryDue())
    assert world.node.state.eviction_request != NO_SPACE_REQUEST


def test_first_flush_on_a_full_device_asks_for_an_eviction() -> None:
    world = make_node_with_dram_copies(ssd=64)
    world.step(events.EndAsked())
    world.complete_io(world.pending_operations(CloneInstance)[0])
    fail_all_writes(world, Reason.NO_SPACE)
    assert world.node.state.eviction_request != NO_SPACE_REQUEST


def test_retry_on_a_full_device_deletes_and_evicts_nothing() -> None:
    world = make_node_with_dram_copies(ssd=64)
    world.step(events.EndAsked())
    fail_all_writes(world, Reason.FAILED)
    world.step(events.FlushRetryDue())
    world.complete_io(world.pending_operations(CloneInstance)[0])
    fail_all_writes(world, Reason.NO_SPACE)
    assert len(list_memory_only_copies(world.node.state)) == 2
    assert world.node.state.eviction_request == NO_SPACE_REQUEST


def test_flush_returns_to_a_copy_whose_file_was_displaced() -> None:
    world = make_node_with_dram_copies(ssd=64)
    world.step(events.EndAsked())
    first, second, _ = world.pending_operations(CloneInstance)
    world.complete_io(first)
    world.fail_io(second, Reason.NO_SPACE)
    assert {first.source.copy, second.source.copy} == set(world.node.state.flush_queue)


def request_space(is_stopping=True):
    """Return a step of a node that has just asked for the space to flush C1."""
    ctx = make_context(ssd=2)
    add_copy(ctx, C1)
    add_copy(ctx, C2, SSD)
    ctx.state.flush_queue = [C1] if is_stopping else None
    flushing.request_eviction(ctx, [C1])
    assert (ctx.state.eviction_request.slots, ctx.heartbeat_due) == (2, True)
    return ctx


def grant_space(ctx, slots, last_order=5, groups=3, term=2):
    grant = orders.SpaceGrant(ctx.state.eviction_request.id, slots, last_order)
    handle(ctx, orders.HeartbeatSeen(0, term, 3, False, evicted=grant, evicted_groups=groups))


def get_eviction_count(ctx):
    return ctx.state.flush_evictions, flushing.is_eviction_count_complete(ctx.state)


@pytest.mark.parametrize(
    ("response", "is_answered", "count"),
    [
        ({"slots": 2}, True, (3, True)),
        ({"slots": 2, "last_order": 6}, False, (0, False)),
        ({"slots": 0, "last_order": 6, "groups": NOT_COUNTED}, True, (0, True)),
        ({"slots": 2, "groups": NOT_COUNTED}, True, (0, False)),
    ],
    ids=["granted", "ahead of its orders", "denied", "not counted"],
)
def test_grant_ends_the_request_once_its_orders_have_arrived(response, is_answered, count):
    ctx = request_space()
    grant_space(ctx, **response)
    assert (ctx.state.eviction_request == NO_SPACE_REQUEST) is is_answered
    assert get_eviction_count(ctx) == count


def test_count_adds_up_the_grants_and_is_incomplete_after_a_new_term():
    ctx = request_space()
    grant_space(ctx, 2)
    flushing.request_eviction(ctx, [C1])
    grant_space(ctx, 2, groups=1)
    assert get_eviction_count(ctx) == (4, True)
    handle(ctx, orders.HeartbeatSeen(0, 3, 3, False))
    assert get_eviction_count(ctx) == (4, False)


def test_count_is_incomplete_after_a_request_has_timed_out():
    ctx = request_space()
    ctx.now += flushing.EVICTION_WAIT_MS
    flushing.request_eviction(ctx, [C1])
    assert (ctx.state.eviction_request, get_eviction_count(ctx)) == (NO_SPACE_REQUEST, (0, False))


@pytest.mark.parametrize("groups", [3, NOT_COUNTED])
def test_evictions_for_write_behind_are_not_counted(groups):
    ctx = request_space(is_stopping=False)
    grant_space(ctx, 2, groups=groups)
    assert get_eviction_count(ctx) == (0, True)


def test_unregistered_node_does_not_wait_for_space():
    ctx = make_context(ssd=2)
    add_copy(ctx, C1)
    add_copy(ctx, C2, SSD)
    change_link(ctx, registered=False)
    ctx.state.flush_queue = [C1]
    tiering.rebalance_tiers(ctx)
    assert (ctx.state.eviction_request, is_flush_complete(ctx.state)) == (NO_SPACE_REQUEST, True)


@pytest.mark.parametrize(
    ("changes", "is_registered", "can_flush"),
    [
        ({}, True, False),
        ({"may_request_eviction": True}, True, True),
        ({"may_request_eviction": True}, False, False),
        ({"may_request_eviction": True, "lost_tiers": (SSD,)}, True, False),
        ({"unwritable_tiers": (SSD,)}, False, True),
        ({"release_retries": {(C3, SSD): ReleaseRetry(NOW, 1)}}, False, True),
        ({"release_retries": {(C3, DRAM): ReleaseRetry(NOW, 1)}}, False, False),
    ],
)
def test_full_disk_can_take_more_only_after_an_eviction_or_a_recovery(
    changes, is_registered, can_flush
) -> None:
    ctx = make_context(ssd=3)
    add_copy(ctx, C1, SSD)
    add_copy(ctx, C2, DRAM)
    ctx.state = evolve(ctx.state, **{"may_request_eviction": False} | changes)
    change_link(ctx, registered=is_registered)
    assert flushing.can_flush_more(ctx) is can_flush
