"""The limits and choices of `tiering.py`, each on a state built by hand."""

import pytest
from attrs import evolve

from pinfold.core import events, orders
from pinfold.core.effects import CloneInstance, Instance, ReleaseInstance
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import SLOT_BYTES, Reason
from pinfold.core.node import tiering
from pinfold.core.node.state import (
    Guard,
    LocalMove,
    OpKind,
    Place,
    QueuedOrder,
    StorageOp,
    TierRoom,
)
from pinfold.core.reports import Condition, CopyLost, TierChanged
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    FILLING,
    HBM,
    MANIFEST,
    NOW,
    RELEASING,
    RETIRING,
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
    take_outputs,
)
from tests.support.node_harness import READER, WRITER, make_copy_id, make_spec

THREE_TIERS = (
    TierRoom(HBM, 8, True, 75, 50),
    TierRoom(DRAM, 8, True, 75, 50),
    TierRoom(SSD, 8, False),
)
WITH_HEADERS = (TierRoom(DRAM, 8, True, 75, 50), TierRoom(SSD, 12, False, header_slots=2))
PROMOTED = {SSD: SPARE, DRAM: VERIFIED}


def list_moves(ctx):
    return [(move.copy, move.source, move.target) for move in ctx.state.moves.values()]


def start_move(ctx, copy, tier):
    assert tiering._start_local_move(ctx, copy, copy.places[0], tier)
    return take_outputs(ctx)


def demote_one(ctx):
    return tiering._demote_coldest_copy(ctx, ctx.config.tiers[0], ctx.config.tiers[1:])


def lock_in_tier(ctx, copy, tier):
    ctx.state.guards[9] = Guard(9, copy, tier, "process:1", READER, "g", False, True, NOW)
    ctx.adjust_access_guard_count(copy, tier, 1)


def queue_order(ctx, copy, tier, demand):
    ctx.state.admission_queue[copy] = QueuedOrder(
        orders.Reserve(copy, SPEC, tier, WRITER), (), demand
    )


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


def test_pressure_starts_above_the_high_watermark_and_ends_at_the_low_one():
    ctx = make_context(dram=1_000)
    ctx.state.moves = {C1: LocalMove(C1, DRAM, SSD, slots=7), C2: LocalMove(C2, SSD, DRAM, slots=3)}
    ctx.state.promotions[C3] = (DRAM, 2)
    for staying, expected in [(750, False), (751, True), (501, True), (500, False), (501, False)]:
        ctx.state.slots[DRAM] = evolve(ctx.state.slots[DRAM], used=staying + 7 - 2)
        assert tiering._is_under_pressure(ctx, ctx.config.tiers[0]) is expected
        assert ctx.state.under_pressure == {DRAM: expected, SSD: False}


def test_demand_is_the_next_batch_of_orders_or_else_of_promotions():
    ctx = make_context(local_moves_max=3)
    ctx.state.promotions = {C1: (DRAM, 1), C2: (HBM, 2), C3: (DRAM, 4), C4: (DRAM, 8)}
    assert tiering._count_queued_slot_demand(ctx, DRAM) == 5
    for copy, (tier, slots) in ctx.state.promotions.items():
        queue_order(ctx, copy, tier, 10 * slots)
    assert tiering._count_queued_slot_demand(ctx, DRAM) == 50


@pytest.mark.parametrize(
    ("tier", "blocks", "tenant", "expected"),
    [
        (DRAM, 100, "", True),
        (DRAM, 101, "", False),
        (HBM, 100, "other", True),
        (DRAM, 1, "other", False),
        (SSD, 1, "", False),
    ],
)
def test_demotion_makes_space_up_to_the_low_watermark(tier, blocks, tenant, expected):
    ctx = make_context(tiers=tuple(evolve(each, slots=200) for each in THREE_TIERS), tenant=tenant)
    assert tiering.can_make_space(ctx, make_spec("g", blocks), tier) is expected


def test_only_running_io_counts_as_an_outgoing_move():
    ctx = make_context()
    ctx.begin_storage_op(OpKind.LOAD, C2, SSD)
    start_move(ctx, add_copy(ctx, C1), SSD)
    assert [tiering.has_outgoing_move(ctx.state, tier) for tier in (DRAM, SSD)] == [True, False]
    del ctx.state.ops[2]
    assert not tiering.has_outgoing_move(ctx.state, DRAM)


def test_each_tier_demotes_to_the_next_one_that_has_space():
    ctx = make_context(tiers=THREE_TIERS)
    add_copy(ctx, C1, HBM, 7)
    add_copy(ctx, C2, DRAM, 4)
    add_copy(ctx, C3, DRAM, 3)
    tiering.start_demotions(ctx)
    assert list_moves(ctx) == [(C1, HBM, SSD)]  # and now SSD is too full for the others
    ctx = make_context(tiers=THREE_TIERS)
    add_copy(ctx, C1, HBM, 4)
    add_copy(ctx, C2, HBM, 3)
    add_copy(ctx, C3, DRAM, 3)
    tiering.start_demotions(ctx)
    assert list_moves(ctx) == [(C1, HBM, DRAM), (C3, DRAM, SSD)]


def test_tier_that_cannot_demote_does_not_block_the_next_one():
    ctx = make_context(tiers=THREE_TIERS)
    add_reservation(ctx, C1, HBM, blocks=7)
    add_copy(ctx, C2, DRAM, 7)
    tiering.start_demotions(ctx)
    assert list_moves(ctx) == [(C2, DRAM, SSD)]


def test_last_tier_never_comes_under_pressure():
    ctx = make_context()
    add_copy(ctx, C1, SSD, 8)
    tiering.start_demotions(ctx)
    assert ctx.state.under_pressure == {DRAM: False, SSD: False}


@pytest.mark.parametrize(("blocks", "expected"), [(3, True), (4, False)])
def test_demotion_leaves_space_for_all_file_headers(blocks, expected):
    """Of 12 slots, 3 are used, and 6 are headers: of a file, a running move and the new file."""
    ctx = make_context(tiers=WITH_HEADERS)
    add_copy(ctx, C1, SSD)
    start_move(ctx, add_copy(ctx, C2, DRAM, 1), SSD)
    add_copy(ctx, C3, DRAM, blocks)
    assert demote_one(ctx) is expected
    assert (C3 in ctx.state.moves) is expected


@pytest.mark.parametrize(("candidates", "expected"), [(3, False), (4, True)])
def test_demotion_skips_a_limited_number_of_copies(monkeypatch, candidates, expected):
    monkeypatch.setattr(tiering, "MOVE_CANDIDATES_MAX", candidates)
    ctx = make_context(tiers=(TierRoom(DRAM, 32), TierRoom(HBM, 2), TierRoom(SSD, 8, False)))
    start_move(ctx, add_copy(ctx, C1), SSD)  # does not count toward the limit
    add_copy(ctx, C2, {SSD: RELEASING, DRAM: VERIFIED})
    add_copy(ctx, C3, {SSD: SPARE, HBM: RELEASING, DRAM: VERIFIED})
    add_copy(ctx, C4, DRAM, 9)
    add_copy(ctx, C5)
    assert demote_one(ctx) is expected
    assert list(ctx.state.moves) == ([C1, C5] if expected else [C1])


def test_demotion_of_a_promoted_copy_only_releases_memory():
    ctx = make_context()
    add_copy(ctx, C1, PROMOTED)
    assert demote_one(ctx)
    assert ctx.state.moves == {C1: LocalMove(C1, DRAM, SSD, False, 2)}
    assert take_outputs(ctx) == [TierChanged(C1, SSD), ReleaseInstance(1, make_instance(C1))]


@pytest.mark.parametrize(
    ("slots", "hot", "guarded", "reverted"),
    [
        (4, {}, None, []),
        (5, {}, None, [C1]),
        (5, {C1: 1, C2: 2}, None, [C1]),
        (5, {C1: 2}, None, []),
        (5, {}, DRAM, [C2]),
        (5, {}, SSD, [C2]),
        (5, {C2: 2}, SSD, []),
    ],
)
def test_copy_that_would_lose_its_spare_is_demoted_unless_hot(slots, hot, guarded, reverted):
    ctx = make_context()
    add_copy(ctx, C1, PROMOTED)
    add_copy(ctx, C2, PROMOTED)
    ctx.state.recent_reads = hot
    if guarded:
        ctx.adjust_access_guard_count(C1, guarded, 1)
    assert tiering._demote_instead_of_losing_spare(ctx, DRAM, SSD, slots) is bool(reverted)
    assert list_moves(ctx) == [(copy, DRAM, SSD) for copy in reverted]


def test_copy_in_other_tiers_is_not_demoted_to_save_its_spare(monkeypatch):
    ctx = make_context(tiers=THREE_TIERS)
    add_copy(ctx, C1, {SSD: SPARE, HBM: VERIFIED})
    add_copy(ctx, C2, {**PROMOTED, HBM: RELEASING})
    add_copy(ctx, C3, PROMOTED)
    assert not tiering._demote_instead_of_losing_spare(ctx, HBM, DRAM, 8)
    monkeypatch.setattr(tiering, "MOVE_CANDIDATES_MAX", 2)
    assert not tiering._demote_instead_of_losing_spare(ctx, DRAM, SSD, 8)
    monkeypatch.setattr(tiering, "MOVE_CANDIDATES_MAX", 3)
    assert tiering._demote_instead_of_losing_spare(ctx, DRAM, SSD, 8)
    assert list(ctx.state.moves) == [C3]


def test_unoccupied_space_excludes_spares_shortfall_and_headers():
    ctx = make_context(tiers=(TierRoom(DRAM, 8), TierRoom(SSD, 100, False, header_slots=10)))
    add_copy(ctx, C1, SSD, 1)
    add_copy(ctx, C2, PROMOTED)
    start_move(ctx, add_copy(ctx, C3, DRAM, 4), SSD)
    assert tiering._count_unoccupied_slots(ctx, SSD) == 100 - 7 - 4 * 10
    ctx.state.shortfall[SSD] = 8
    assert tiering._count_unoccupied_slots(ctx, SSD) == 100 - 7 - 4 * 10 - 8


@pytest.mark.parametrize(("short", "kept"), [(0, [C2, C3]), (1, [C3]), (4, [C3]), (5, [])])
@pytest.mark.parametrize("fenced", [False, True])
def test_oldest_spares_are_released_until_the_rest_fit(short, kept, fenced):
    """Each file takes 4 of the 12 slots, with its header."""
    ctx = make_context(tiers=WITH_HEADERS)
    add_copy(ctx, C1, SSD)
    add_copy(ctx, C2, PROMOTED)
    add_copy(ctx, C3, PROMOTED)
    ctx.state.shortfall = {SSD: short} if short else {}
    ctx.state.fenced = fenced
    tiering.rebalance_tiers(ctx)
    assert list(ctx.state.spares[SSD]) == kept
    assert [each.instance for each in take_outputs(ctx)] == [
        Instance(copy, SSD) for copy in (C2, C3) if copy not in kept
    ]


def test_wrongly_listed_spare_violates_an_invariant():
    ctx = make_context()
    add_copy(ctx, C1)
    ctx.state.spares[SSD][C1] = None
    ctx.state.shortfall[SSD] = 9
    with pytest.raises(InvariantViolation, match=r"^CAP-1"):
        tiering.rebalance_tiers(ctx)


def test_fenced_node_does_not_flush():
    ctx = make_context()
    add_copy(ctx, C1)
    ctx.state.fenced = True
    ctx.state.flush_queue = [C1]
    tiering.rebalance_tiers(ctx)
    assert (ctx.state.moves, ctx.state.flush_queue) == ({}, [C1])


@pytest.mark.parametrize("can_demote", [False, True])
def test_promotion_stays_queued_only_while_a_demotion_runs(can_demote):
    ctx = make_context(ssd=16)
    (add_copy if can_demote else add_reservation)(ctx, C1, blocks=7)
    tiering.queue_promotion(ctx, add_copy(ctx, C2, SSD))
    tiering.rebalance_tiers(ctx)
    assert ctx.state.promotions == ({C2: (DRAM, 2)} if can_demote else {})


def add_surplus_file(ctx, copy_id, stage=VERIFIED):
    copy = add_copy(ctx, copy_id, {})
    place = Place(Instance(copy_id, SSD), (), stage)
    ctx.replace_copy_instance_in_tier(evolve(copy, places=(place,)), place)
    ctx.state.surplus[copy_id] = SSD


@pytest.mark.parametrize(("ssd", "left"), [(5, [C5]), (6, [])])
def test_surplus_files_get_slots_in_order_and_displace_spares(ssd, left):
    ctx = make_context(ssd=ssd)
    add_copy(ctx, make_copy_id(8), PROMOTED)
    add_copy(ctx, C1, SSD)
    add_copy(ctx, C2, DRAM)
    ctx.state.surplus.update(dict.fromkeys((make_copy_id(9), C1, C2), SSD))
    add_surplus_file(ctx, C3, RETIRING)
    add_surplus_file(ctx, C4)
    add_surplus_file(ctx, C5)
    tiering.give_slots_to_surplus_files(ctx)
    assert [ctx.state.copies[copy].places[0].slots for copy in (C1, C3, C4, C5)] == [
        ((0, 2),),
        (),
        ((2, 2),),
        () if left else ((4, 2),),
    ]
    assert (list(ctx.state.surplus), ctx.heartbeat_due) == (left, not left)
    assert not ctx.state.spares[SSD]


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
    assert list(ctx.state.moves.values()) == [LocalMove(c, DRAM, SSD, True, 2) for c in (C5, C1)]
    assert ctx.state.flush_queue == [C2, C3]


@pytest.mark.parametrize(
    ("jobs_max", "skips_max", "moved"), [(2, 2, [C3, C1]), (1, 2, [C3]), (2, 1, [C3])]
)
def test_flush_is_limited_in_moves_and_skipped_copies(monkeypatch, jobs_max, skips_max, moved):
    monkeypatch.setattr(tiering, "MOVE_CANDIDATES_MAX", skips_max)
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
    assert tiering.is_flush_complete(ctx.state) is not waits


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
    assert ctx.state.moves == {C5: LocalMove(C5, SSD, DRAM, False, 2)}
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
    ctx = make_context(tiers=THREE_TIERS)
    copy = add_copy(ctx, C1, tier)
    ctx.state.recent_reads = recent
    tiering.promote_before_read(ctx, copy, (0, 1))
    tiering.promote_after_read(ctx, copy, tier)
    assert (C1 in ctx.state.moves, C1 in ctx.state.promotions) == (before, after)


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
        tiering.on_local_move_done(ctx, op, events.InstanceCloned(1, C1, MANIFEST))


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
    tiering.reduce_capacity_of_full_tier(ctx, StorageOp(9, OpKind.STORE, C5, SSD, NOW))
    assert (ctx.state.shortfall, ctx.heartbeat_due) == ({SSD: expected}, known != {SSD: 70})


def test_full_device_still_advertises_space_for_the_failed_group():
    ctx = make_context(tiers=(TierRoom(SSD, 10, False),))
    add_reservation(ctx, C1, SSD, blocks=3)
    tiering.reduce_capacity_of_full_tier(ctx, StorageOp(9, OpKind.STORE, C1, SSD, NOW))
    assert ctx.state.shortfall == {SSD: 7}
    ctx = make_context(tiers=ctx.config.tiers)  # the group is already gone
    tiering.reduce_capacity_of_full_tier(ctx, StorageOp(9, OpKind.STORE, C2, SSD, NOW))
    assert ctx.state.shortfall == {SSD: 10}


@pytest.mark.parametrize(
    ("short", "keep", "expected"),
    [(9, 0, 9), (99, 0, 13), (99, 4, 7), (99, 9, 1), (99, 12, 0), (0, 0, 0)],
)
def test_shortfall_of_all_tiers_leaves_the_kept_capacity(short, keep, expected):
    """An advertised slot stands for 16/12 configured ones, and DRAM already lacks 3."""
    ctx = make_context()
    ctx.state.shortfall = {DRAM: 3, SSD: 2}
    tiering._set_tier_missing_slot_count(ctx, SSD, short, keep)
    assert ctx.state.shortfall == ({DRAM: 3, SSD: expected} if expected else {DRAM: 3})
    assert ctx.heartbeat_due


def test_shortfall_of_a_single_slot_is_recorded():
    ctx = make_context(tiers=(TierRoom(SSD, 1, False),))
    tiering._set_tier_missing_slot_count(ctx, SSD, 0)
    assert not ctx.heartbeat_due
    tiering._set_tier_missing_slot_count(ctx, SSD, 1)
    assert ctx.state.shortfall == {SSD: 1}


@pytest.mark.parametrize(
    ("before", "after"), [({SSD: 5}, {SSD: 3}), ({SSD: 2}, {SSD: 2}), ({}, {})]
)
def test_successful_write_limits_the_shortfall_to_the_unused_slots(before, after):
    ctx = make_context()
    add_copy(ctx, C1, SSD, 3)
    add_copy(ctx, C2, PROMOTED)
    ctx.state.shortfall = dict(before)
    tiering.raise_capacity_after_write(ctx, StorageOp(1, OpKind.STORE, C1, SSD, NOW))
    assert ctx.state.shortfall == after


@pytest.mark.parametrize("guarded", [63, 64])
def test_demotion_gives_up_after_64_guarded_copies(guarded):
    ctx = make_context(dram=99)
    for copy in map(make_copy_id, range(10, 10 + guarded)):
        ctx.adjust_access_guard_count(add_copy(ctx, copy, blocks=1).id, DRAM, 1)
    add_copy(ctx, C1)
    assert demote_one(ctx) is (guarded == 63)


def test_device_that_fills_at_its_configured_size_lacks_nothing():
    ctx = make_context()
    add_copy(ctx, C1, SSD, 8)
    tiering.reduce_capacity_of_full_tier(ctx, StorageOp(9, OpKind.STORE, C2, SSD, NOW))
    assert (ctx.state.shortfall, ctx.heartbeat_due) == ({}, False)


@pytest.mark.parametrize(("source", "is_complete"), [(C1, False), (C2, True)])
def test_flush_waits_for_local_moves_but_not_for_spills(source, is_complete):
    state = make_context().state
    state.ops[1] = StorageOp(1, OpKind.CLONE, C1, SSD, NOW, ((source, DRAM), (C1, SSD)))
    assert tiering.is_flush_complete(state) is is_complete
