"""Moves between a node's own tiers (see "Tiering within a node" in protocol.md).

The new instance is written first, the old one stays while it is guarded, and the copy ID does not
change.
"""

import pytest
from attrs import evolve

from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import CloneInstance, Instance, LoadBlocks, ReleaseInstance
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import SLOT_BYTES, Reason, Tier
from pinfold.core.node import local_moves, tier_space, tiering
from pinfold.core.node.state import LocalMove, OpKind, StorageOp, TierRoom
from pinfold.core.reports import CopyLost, Freed, TierChanged
from pinfold.verify.promises.node_step import NodeStep
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    HBM,
    MANIFEST,
    NOW,
    RELEASING,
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
)
from tests.support.node_harness import (
    READER,
    NodeHarness,
    block_content,
    make_config,
    make_copy_id,
    make_read,
)
from tests.support.node_tiers import (
    PROMOTED,
    THREE_TIERS,
    list_tiers_of_copy,
    lock_in_tier,
    make_node_under_pressure,
    start_move,
)


def test_read_that_fails_in_old_tier_is_retried_in_new_tier() -> None:
    world = make_node_under_pressure()
    clone = world.oldest_operation(CloneInstance)
    world.step(make_read(C1))
    world.complete_io(clone)
    world.fail_io(world.oldest_operation(LoadBlocks), Reason.CORRUPT)
    world.complete_all_io()
    assert world.sent_responses(requests.Blocks)[-1].tier is Tier.SSD
    assert not [fact for fact in world.items_reported_to_directory() if isinstance(fact, CopyLost)]


def test_access_guard_can_lock_copy_in_its_tier() -> None:
    world = make_node_under_pressure()
    clone = world.oldest_operation(CloneInstance)
    world.step(requests.Acquire(READER, "g", "process:1/1", C1, stay=True))
    world.complete_io(clone)
    world.complete_io(world.oldest_operation(ReleaseInstance))
    assert list_tiers_of_copy(world, C1) == [Tier.DRAM]


def test_free_during_tier_move_releases_space_in_both_tiers() -> None:
    world = make_node_under_pressure()
    world.send_order(orders.Free(C1))
    assert not world.pending_operations(ReleaseInstance)
    world.complete_io(world.oldest_operation(CloneInstance))
    assert (
        len(
            [
                operation
                for operation in world.pending_operations(ReleaseInstance)
                if operation.instance.copy == C1
            ]
        )
        == 2
    )
    world.complete_all_io()
    assert Freed(C1) in world.items_reported_to_directory()
    assert world.node.state.moves == {}


def test_failed_tier_move_leaks_nothing_and_is_retried() -> None:
    world = make_node_under_pressure(local_moves_max=1)
    world.fail_io(world.oldest_operation(CloneInstance), Reason.FAILED)
    world.complete_io(world.oldest_operation(ReleaseInstance))
    assert list_tiers_of_copy(world, C1) == [Tier.DRAM]
    assert world.used_slots(Tier.SSD) == 0
    assert not world.operations
    world.tick(1_000)
    assert world.oldest_operation(CloneInstance).source.copy == C1


def test_tier_move_of_corrupt_source_reports_copy_lost() -> None:
    world = make_node_under_pressure()
    world.corrupt_blocks(world.oldest_operation(CloneInstance).source)
    world.complete_io(world.oldest_operation(CloneInstance))
    assert world.items_reported_to_directory()[-1] == CopyLost(C1, Reason.CORRUPT)
    world.complete_all_io()
    assert C1 not in world.node.state.copies


@pytest.mark.parametrize(
    "limit", [{"local_moves_max": 1}, {"local_moves_bytes": 8_192}, {"local_moves_bytes": 1}]
)
def test_tier_moves_in_flight_are_bounded(limit):
    world = make_node_under_pressure(**limit)
    assert len(world.operations) == 1
    world.complete_all_io()
    assert world.used_slots(Tier.DRAM) == 4


def test_file_headers_count_toward_the_tier_limit():
    tier_configs = (
        TierRoom(Tier.DRAM, 8, high_percent=1, low_percent=0),
        TierRoom(Tier.SSD, 8, slab=False, header_slots=1),
    )
    world = NodeHarness(make_config(tiers=tier_configs))
    world.register()
    for number in range(1, 8):
        world.put(make_copy_id(number), "g", 1)
    world.complete_all_io()
    world.tick(1_000)
    disk = world.sent_messages(reports.Heartbeat)[-1].tiers[1]
    assert (disk.used, disk.overhead) == (4, 4)


@pytest.mark.parametrize(("tenant", "there"), [("t", [Tier.DRAM]), ("another", [Tier.SSD])])
def test_dram_reserved_for_tenant_never_stores_other_tenants_groups(
    tenant: str, there: list[Tier]
) -> None:
    world = NodeHarness(make_config(tenant=tenant))
    world.register()
    world.put(C1, "1")
    for _ in range(3):
        assert world.read(C1).data[0] == block_content("1", 0)
        world.complete_all_io()
    assert list_tiers_of_copy(world, C1) == there


def test_slots_count_as_used_until_failed_release_is_retried() -> None:
    world = make_node_under_pressure()
    world.complete_io(world.oldest_operation(CloneInstance))
    world.fail_io(world.oldest_operation(ReleaseInstance))
    assert world.used_slots(Tier.DRAM) == 8
    assert world.read(C1).tier is Tier.SSD
    world.tick(200)
    world.complete_all_io()
    assert world.used_slots(Tier.DRAM) == 4


def test_removed_tier_loses_its_copies_and_gets_no_new_ones():
    world = NodeHarness(make_config(ssd=32))
    world.register()
    world.put(make_copy_id(1), "g")
    world.step(events.TierWithdrawn(Tier.DRAM))
    world.expect_no_change(events.TierWithdrawn(Tier.DRAM))
    assert reports.CopyLost(make_copy_id(1), Reason.LOST) in world.items_reported_to_directory()
    world.put(make_copy_id(2), "g")
    assert world.read(make_copy_id(2)).tier is Tier.SSD
    world.complete_all_io()
    assert world.read(make_copy_id(2)).tier is Tier.SSD


def test_rules_see_a_failed_move_that_starts_again_in_the_same_step() -> None:
    world = make_node_under_pressure(local_moves_max=1, move_retry_ms=1)
    world.fail_io(world.oldest_operation(CloneInstance), Reason.FAILED)
    world.tick(1)
    release = world.oldest_operation(ReleaseInstance)
    before = world.node.state.copy()
    released = events.InstanceReleased(release.job, C1)
    ready = world.node.step(released, world.now)
    assert world.node.state.moves == before.moves
    step = NodeStep(before, world.node, released, ready, world.now)
    assert [move.copy for move in step.started_moves] == [C1]


@pytest.mark.parametrize(
    ("config", "state", "expected"),
    [
        ({}, {"move_retry_at": NOW}, True),
        ({}, {"move_retry_at": NOW + 1}, False),
        ({}, {"fenced": True}, False),
        ({}, {"flush_queue": []}, False),
        ({"local_moves_max": 3}, {}, True),
        ({"local_moves_max": 2}, {}, False),
        ({"local_moves_bytes": 5 * SLOT_BYTES + 1}, {}, True),
        ({"local_moves_bytes": 5 * SLOT_BYTES}, {}, False),
    ],
)
def test_move_starts_only_within_all_limits(config, state, expected):
    ctx = make_context(**config)
    moves = {C1: LocalMove(C1, DRAM, SSD, slots=2), C2: LocalMove(C2, SSD, DRAM, slots=3)}
    ctx.state = evolve(ctx.state, moves=moves, **state)
    assert tiering._can_start_move(ctx) is expected


def test_lost_tier_drops_promotions_and_is_reported_once():
    ctx = make_context(tiers=THREE_TIERS)
    add_copy(ctx, C1)
    add_copy(ctx, C2, PROMOTED)
    ctx.state.promotions[C3] = (DRAM, 2)
    assert handle(ctx, events.TierWithdrawn(DRAM))[:2] == [
        CopyLost(C1, Reason.LOST),
        TierChanged(C2, SSD),
    ]
    assert (ctx.state.promotions, ctx.heartbeat_due) == ({}, True)
    handle(ctx, events.TierWithdrawn(HBM))
    assert ctx.state.lost_tiers == (DRAM, HBM)
    assert_ignored(ctx, events.TierWithdrawn(DRAM))
    assert_ignored(make_context(), events.TierWithdrawn(HBM))


def test_move_guards_both_instances_and_first_releases_a_displaced_spare():
    ctx = make_context(ssd=3)
    copy = add_copy(ctx, C1)
    add_copy(ctx, C2, PROMOTED)
    assert start_move(ctx, copy, SSD) == [
        ReleaseInstance(1, Instance(C2, SSD)),
        CloneInstance(2, make_instance(C1), Instance(C1, SSD), SPEC, MANIFEST),
    ]
    assert ctx.state.ops[2] == StorageOp(2, OpKind.CLONE, C1, SSD, NOW, ((C1, DRAM), (C1, SSD)))


@pytest.mark.parametrize(
    ("source", "target", "flushing", "stages", "switched"),
    [
        (DRAM, SSD, False, {DRAM: RELEASING, SSD: VERIFIED}, True),
        (DRAM, HBM, False, {DRAM: RELEASING, HBM: VERIFIED}, True),
        (SSD, DRAM, False, PROMOTED, True),
        (SSD, DRAM, True, PROMOTED, True),
        (DRAM, SSD, True, PROMOTED, False),
    ],
)
def test_completed_move_keeps_a_file_as_a_spare(source, target, flushing, stages, switched):
    ctx = make_context(tiers=THREE_TIERS)
    start_move(ctx, add_copy(ctx, C1, source), target)
    ctx.state.flush_queue = [] if flushing else None
    outputs = handle(ctx, events.InstanceCloned(1, C1, MANIFEST))
    released = [] if stages == PROMOTED else [ReleaseInstance(2, make_instance(C1))]
    assert outputs == [TierChanged(C1, target)] * switched + released
    assert (get_stages(ctx, C1), C1 in ctx.state.moves) == (stages, bool(released))


@pytest.mark.parametrize("cause", ["manifest", "lock", "error"])
def test_aborted_move_releases_its_target_and_delays_the_next(cause):
    ctx = make_context(move_retry_ms=70)
    start_move(ctx, add_copy(ctx, C1), SSD)
    if cause == "lock":
        lock_in_tier(ctx, C1, DRAM)
    done = events.InstanceCloned(1, C1, b"other" if cause == "manifest" else MANIFEST)
    outputs = fail_op(ctx, 1) if cause == "error" else handle(ctx, done)
    assert outputs == [ReleaseInstance(2, Instance(C1, SSD))]
    assert (get_stages(ctx, C1), ctx.state.move_retry_at) == (
        {DRAM: VERIFIED, SSD: RELEASING},
        NOW + 70,
    )


@pytest.mark.parametrize("reason", [Reason.LOST, Reason.CORRUPT])
def test_move_that_finds_its_source_bad_loses_the_copy(reason):
    ctx = make_context()
    start_move(ctx, add_copy(ctx, C1), SSD)
    assert fail_op(ctx, 1, reason)[0] == CopyLost(C1, reason)
    assert get_stages(ctx, C1) == {DRAM: RELEASING, SSD: RELEASING}


def test_failed_move_of_a_freed_copy_does_not_delay_the_next():
    ctx = make_context()
    start_move(ctx, add_copy(ctx, C1), SSD)
    handle(ctx, orders.Free(C1))
    assert (len(fail_op(ctx, 1)), ctx.state.move_retry_at) == (2, 0)


@pytest.mark.parametrize("tier", [DRAM, SSD])
def test_move_without_both_instances_violates_an_invariant(tier):
    ctx = make_context()
    add_copy(ctx, C1, tier)
    ctx.state.moves[C1] = LocalMove(C1, DRAM, SSD)
    op = StorageOp(1, OpKind.CLONE, C1, SSD, NOW)
    with pytest.raises(InvariantViolation, match=r"^USE-1"):
        local_moves.on_local_move_done(ctx, op, events.InstanceCloned(1, C1, MANIFEST))


@pytest.mark.parametrize(("known", "expected"), [({}, 68), ({SSD: 70}, 70), ({SSD: 60}, 68)])
def test_full_device_lacks_the_slots_that_hold_no_data(known, expected):
    """A file with its header (1 + 10), a spare (5) and a running write (16) are on the device."""
    ctx = make_context(tiers=(TierRoom(DRAM, 50), TierRoom(SSD, 100, False, header_slots=10)))
    add_copy(ctx, C1, SSD, 1)
    add_copy(ctx, C2, PROMOTED, 5)
    start_move(ctx, add_copy(ctx, C3, DRAM, 4), SSD)
    ctx.begin_storage_op(OpKind.STORE, add_reservation(ctx, C4, SSD, blocks=16).id, SSD)
    ctx.begin_storage_op(OpKind.CLONE, add_reservation(ctx, make_copy_id(8)).id, DRAM)
    ctx.begin_storage_op(OpKind.CLONE, make_copy_id(9), SSD)
    add_reservation(ctx, C5, SSD, blocks=8)
    ctx.state.shortfall = dict(known)
    tier_space.reduce_capacity_of_full_tier(ctx, StorageOp(9, OpKind.STORE, C5, SSD, NOW))
    assert (ctx.state.shortfall, ctx.heartbeat_due) == ({SSD: expected}, known != {SSD: 70})


def test_full_device_still_advertises_space_for_the_failed_group():
    ctx = make_context(tiers=(TierRoom(SSD, 10, False),))
    add_reservation(ctx, C1, SSD, blocks=3)
    tier_space.reduce_capacity_of_full_tier(ctx, StorageOp(9, OpKind.STORE, C1, SSD, NOW))
    assert ctx.state.shortfall == {SSD: 7}
    ctx = make_context(tiers=ctx.config.tiers)  # the group is already gone
    tier_space.reduce_capacity_of_full_tier(ctx, StorageOp(9, OpKind.STORE, C2, SSD, NOW))
    assert ctx.state.shortfall == {SSD: 10}


@pytest.mark.parametrize(
    ("short", "keep", "expected"),
    [(9, 0, 9), (99, 0, 13), (99, 4, 7), (99, 9, 1), (99, 12, 0), (0, 0, 0)],
)
def test_shortfall_of_all_tiers_leaves_the_kept_capacity(short, keep, expected):
    """An advertised slot stands for 16/12 configured ones, and DRAM already lacks 3."""
    ctx = make_context()
    ctx.state.shortfall = {DRAM: 3, SSD: 2}
    tier_space._set_tier_missing_slot_count(ctx, SSD, short, keep)
    assert ctx.state.shortfall == ({DRAM: 3, SSD: expected} if expected else {DRAM: 3})
    assert ctx.heartbeat_due


def test_shortfall_of_a_single_slot_is_recorded():
    ctx = make_context(tiers=(TierRoom(SSD, 1, False),))
    tier_space._set_tier_missing_slot_count(ctx, SSD, 0)
    assert not ctx.heartbeat_due
    tier_space._set_tier_missing_slot_count(ctx, SSD, 1)
    assert ctx.state.shortfall == {SSD: 1}


@pytest.mark.parametrize(
    ("before", "after"), [({SSD: 5}, {SSD: 3}), ({SSD: 2}, {SSD: 2}), ({}, {})]
)
def test_successful_write_limits_the_shortfall_to_the_unused_slots(before, after):
    ctx = make_context()
    add_copy(ctx, C1, SSD, 3)
    add_copy(ctx, C2, PROMOTED)
    ctx.state.shortfall = dict(before)
    tier_space.raise_capacity_after_write(ctx, StorageOp(1, OpKind.STORE, C1, SSD, NOW))
    assert ctx.state.shortfall == after


def test_device_that_fills_at_its_configured_size_lacks_nothing():
    ctx = make_context()
    add_copy(ctx, C1, SSD, 8)
    tier_space.reduce_capacity_of_full_tier(ctx, StorageOp(9, OpKind.STORE, C2, SSD, NOW))
    assert (ctx.state.shortfall, ctx.heartbeat_due) == ({}, False)
