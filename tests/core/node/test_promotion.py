"""Promotion of copies that are read or prefetched to a faster tier."""

import pytest
from attrs import evolve

from pinfold.core import events, orders
from pinfold.core.effects import CloneInstance
from pinfold.core.ids import Tier
from pinfold.core.node import tiering
from pinfold.core.node.state import LocalMove, MovePurpose, TierRoom
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    FILLING,
    HBM,
    RELEASING,
    SSD,
    VERIFIED,
    add_copy,
    add_reservation,
    handle,
    make_context,
)
from tests.support.node_harness import (
    NodeHarness,
    block_content,
    make_config,
    make_copy_id,
    make_read,
    make_spec,
    make_write,
    manifest_of,
)
from tests.support.node_tiers import (
    PROMOTED,
    THREE_TIERS,
    WITH_SPARE,
    get_copy_status_by_tier,
    list_moves,
    lock_in_tier,
    make_node_under_pressure,
    make_node_with_copies_in_dram_and_ssd,
    queue_order,
)


def test_read_promotes_copy_when_dram_has_space() -> None:
    world = make_node_under_pressure()
    world.complete_all_io()
    world.send_order(orders.Free(C4))
    world.complete_all_io()
    world.read(C1)
    clone = world.oldest_operation(CloneInstance)
    assert (clone.source.tier, clone.target.tier) == (Tier.SSD, Tier.DRAM)
    world.complete_all_io()
    assert world.read(C1).tier is Tier.DRAM


@pytest.mark.parametrize("high", [98, 100])
def test_hot_copies_are_promoted_on_a_full_node(high):
    world = NodeHarness(
        make_config(
            tiers=(TierRoom(Tier.DRAM, 32, high_percent=high), TierRoom(Tier.SSD, 64, slab=False))
        )
    )
    world.register()
    copies = [make_copy_id(number + 1) for number in range(world.node.config.capacity // 2)]
    for copy in copies:
        world.reserve(copy, "g")
        world.step(evolve(make_write(copy, "g"), manifest=manifest_of("g")))
        world.complete_all_io()
    assert {world.read(copy).tier for copy in copies[:12]} == {Tier.SSD}
    world.complete_all_io()
    for copy in copies[:12]:  # the second read makes them hot
        world.read(copy)
    world.complete_all_io()
    assert {world.read(copy).tier for copy in copies[:12]} == {Tier.DRAM}


def test_fetch_by_another_node_does_not_promote():
    world = make_node_under_pressure()
    world.complete_all_io()
    world.step_and_complete_io(evolve(make_read(C1), patient=True))
    assert not world.operations


def test_copy_promoted_to_dram_survives_crash_on_ssd() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    assert get_copy_status_by_tier(world, C1) == WITH_SPARE
    assert world.read(C1).tier is Tier.DRAM
    # The spare file on SSD does not count as used space.
    assert (world.used_slots(Tier.DRAM), world.used_slots(Tier.SSD)) == (2, 0)
    restarted = NodeHarness(boot="b2")
    restarted.bytes = {key: data for key, data in world.bytes.items() if key[0] is Tier.SSD}
    restarted.step(events.InstanceFound(C1, make_spec("1"), manifest_of("1"), Tier.SSD))
    restarted.register()
    assert restarted.read(C1).data[0] == block_content("1", 0)


def test_promotion_can_be_disabled() -> None:
    tier_configs = (TierRoom(Tier.DRAM, 8), TierRoom(Tier.SSD, 8, slab=False))
    world = NodeHarness(make_config(tiers=tier_configs, promote=False))
    world.register()
    world.put(C1, "1", tier=Tier.SSD)
    world.read(C1)
    assert not world.operations


def test_prefetch_uses_at_most_half_of_dram():
    world = NodeHarness()
    world.register()
    for copy in (C1, C2, C3, C4):
        world.put(copy, "g", tier=Tier.SSD)
    world.step(orders.Prefetch(0, (make_copy_id(9), C1, C2, C3, C4)))
    assert [operation.source.copy for operation in world.pending_operations(CloneInstance)] == [
        C1,
        C2,
    ]


@pytest.mark.parametrize("can_demote", [False, True])
def test_promotion_stays_queued_only_while_a_demotion_runs(can_demote):
    ctx = make_context(ssd=16)
    (add_copy if can_demote else add_reservation)(ctx, C1, blocks=7)
    tiering.queue_promotion(ctx, add_copy(ctx, C2, SSD))
    tiering.rebalance_tiers(ctx)
    assert ctx.state.promotions == ({C2: (DRAM, 2)} if can_demote else {})


@pytest.mark.parametrize(
    ("stages", "lost", "target"),
    [
        (SSD, (), HBM),
        (DRAM, (), HBM),
        (HBM, (), None),
        (SSD, (HBM,), DRAM),
        (DRAM, (HBM,), None),
        ({SSD: FILLING}, (), None),
    ],
)
def test_promotion_targets_the_fastest_usable_tier(stages, lost, target):
    ctx = make_context(tiers=THREE_TIERS)
    ctx.state.lost_tiers = lost
    tiering.queue_promotion(ctx, add_copy(ctx, C1, stages))
    assert ctx.state.promotions == ({} if target is None else {C1: (target, 2)})


def test_running_promotion_is_not_queued_again():
    ctx = make_context()
    tiering.queue_promotion(ctx, add_copy(ctx, C1, SSD))
    tiering.rebalance_tiers(ctx)
    assert (ctx.state.moves[C1].target, ctx.state.promotions) == (DRAM, {})
    tiering.queue_promotion(ctx, ctx.state.copies[C1])
    assert ctx.state.promotions == {}


def test_promotion_queue_is_bounded():
    ctx = make_context()
    ctx.state.promotions = dict.fromkeys(range(4_094))
    for copy in (C1, C2, C3):
        tiering.queue_promotion(ctx, add_copy(ctx, copy, SSD))
    assert list(ctx.state.promotions)[4_094:] == [C1, C2]


def test_outdated_promotions_are_dropped_and_one_without_space_waits():
    ctx = make_context(ssd=32)
    large = make_copy_id(8)
    add_reservation(ctx, C1, SSD)
    add_copy(ctx, C2, {SSD: VERIFIED, DRAM: RELEASING})
    add_copy(ctx, C3, DRAM)
    lock_in_tier(ctx, add_copy(ctx, C4, SSD).id, SSD)
    add_copy(ctx, C5, SSD)
    add_copy(ctx, large, SSD, 3)
    ctx.state.promotions = dict.fromkeys((make_copy_id(9), C1, C2, C3, C4, C5, large), (DRAM, 2))
    queue_order(ctx, make_copy_id(7), DRAM, 2)
    tiering._start_promotions(ctx)
    assert len(ctx.state.promotions) == 7  # orders come first
    ctx.state.admission_queue.clear()
    tiering._start_promotions(ctx)
    assert ctx.state.moves == {C5: LocalMove(C5, SSD, DRAM, MovePurpose.TIERING, 2)}
    assert list(ctx.state.promotions) == [large]


def test_read_promotes_its_own_copy_ahead_of_the_queue():
    ctx = make_context()
    copy = add_copy(ctx, C1, SSD, 3)
    add_copy(ctx, C2, SSD)
    ctx.state.promotions = {C2: (DRAM, 2), C1: (DRAM, 3)}
    tiering.promote_before_read(ctx, copy, (0, 1))
    assert list_moves(ctx) == [(C1, SSD, DRAM)]
    assert (ctx.state.promotions, ctx.state.split_reads) == ({C2: (DRAM, 2)}, {C1: 3})
    tiering.promote_before_read(ctx, ctx.state.copies[C1], (1,))
    assert ctx.state.split_reads == {C1: 3}
    tiering.promote_before_read(ctx, ctx.state.copies[C1], (2,))
    assert ctx.state.split_reads == {}


@pytest.mark.parametrize(
    ("dram", "other", "blocks", "moved", "split"),
    [
        (10, PROMOTED, (0,), [C1], {C2: 3, C1: 2}),
        (10, PROMOTED, (0, 1), [C1], {C2: 3}),
        (9, PROMOTED, (0,), [], {C2: 3}),
        (9, SSD, (0,), [C1], {C1: 2}),
        (3, SSD, (0,), [], {}),
    ],
)
def test_unfinished_split_reads_take_at_most_half_of_memory(dram, other, blocks, moved, split):
    ctx = make_context(dram=dram)
    add_copy(ctx, C2, other, 3)
    ctx.state.split_reads = {C2: 3, C3: 9}
    tiering.promote_before_read(ctx, add_copy(ctx, C1, SSD), blocks)
    assert (list(ctx.state.moves), ctx.state.split_reads) == (moved, split)


def test_single_read_may_promote_more_than_half_of_memory():
    ctx = make_context(tiers=(TierRoom(DRAM, 3), TierRoom(SSD, 8, False)))
    tiering.promote_before_read(ctx, add_copy(ctx, C1, SSD), (0, 1))
    assert list(ctx.state.moves) == [C1]


@pytest.mark.parametrize(
    ("tier", "recent", "before", "after"),
    [
        (DRAM, {}, False, True),
        (SSD, {}, True, False),
        (SSD, {C1: 1}, True, False),
        (SSD, {C1: 2}, True, True),
    ],
)
def test_file_is_promoted_before_a_read_and_memory_after_it(tier, recent, before, after):
    starting, ending = make_context(tiers=THREE_TIERS), make_context(tiers=THREE_TIERS)
    starting.state.recent_reads = ending.state.recent_reads = recent
    tiering.promote_before_read(starting, add_copy(starting, C1, tier), (0, 1))
    tiering.promote_after_read(ending, add_copy(ending, C1, tier), tier)
    assert (C1 in starting.state.moves, C1 in ending.state.promotions) == (before, after)


@pytest.mark.parametrize(
    ("slab", "free", "expected"), [(False, 17, 16), (False, 5, 5), (False, 0, 1), (True, 5, 16)]
)
def test_promotion_space_is_memory_but_at_most_the_free_space(slab, free, expected):
    ctx = make_context(tiers=(*THREE_TIERS[:2], TierRoom(SSD, 20, slab)))
    for tier, used in [(HBM, 8), (DRAM, 8), (SSD, 20 - free)]:
        ctx.state.slots[tier] = evolve(ctx.state.slots[tier], used=used)
    assert tiering._count_promotion_space(ctx) == expected


def test_recent_reads_list_as_many_files_as_memory_has_copies():
    ctx = make_context()
    for copy in (C1, C2, C3):
        add_copy(ctx, copy, SSD)

    def read(copy, count=1):
        tiering.record_read(ctx.state, copy, count)
        return list(ctx.state.recent_reads.items())

    assert read(C1) == [(C1, 1)]
    assert read(C2) == [(C2, 1)]
    add_copy(ctx, C4, PROMOTED)
    add_copy(ctx, C5)
    assert read(C5) == [(C2, 1)]
    assert read(C4, 2) == [(C2, 1), (C4, 2)]
    assert read(C2) == [(C4, 2), (C2, 2)]
    assert read(C3) == [(C2, 2), (C3, 1)]


def test_node_with_one_tier_keeps_no_recent_reads():
    ctx = make_context(tiers=(TierRoom(SSD, 8, False),))
    tiering.record_read(ctx.state, add_copy(ctx, C1, SSD).id, 2)
    assert ctx.state.recent_reads == {}


@pytest.mark.parametrize(("dram", "queued"), [(8, [C2]), (9, [C2, C3])])
def test_prefetch_refreshes_and_queues_copies_within_its_budget(dram, queued):
    ctx = make_context(dram=dram, ssd=32)
    for copy, tier in [(C1, DRAM), (C5, DRAM), (C2, SSD), (C3, SSD), (C4, SSD)]:
        add_copy(ctx, copy, tier)
    handle(ctx, orders.Prefetch(0, (C1, C2, C3, C4)))
    assert list(ctx.state.promotions) == queued
    assert list(ctx.state.lru[DRAM]) == [C5, C1]
    assert list(ctx.state.lru[SSD])[-len(queued) - 1 :] == [C4, *queued]
