"""Demotion to a slower tier, and the spare files that save its writes."""

import pytest
from attrs import evolve

from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import CloneInstance, Instance, LoadBlocks, ReleaseInstance, StoreBlocks
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import NodeName, Reason, Tier
from pinfold.core.node import tier_space, tiering
from pinfold.core.node.state import LocalMove, MovePurpose, OpKind, Place, Stage, TierRoom
from pinfold.core.reports import CopyLost, Freed, TierChanged
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    C5,
    DRAM,
    HBM,
    RELEASING,
    RETIRING,
    SPARE,
    SSD,
    VERIFIED,
    add_copy,
    add_reservation,
    make_context,
    make_instance,
    take_outputs,
)
from tests.support.node_harness import (
    READER,
    NodeHarness,
    block_content,
    make_config,
    make_copy_id,
    make_read,
    make_spec,
    make_write,
)
from tests.support.node_tiers import (
    PROMOTED,
    THREE_TIERS,
    WITH_SPARE,
    get_copy_status_by_tier,
    list_moves,
    list_tiers_of_copy,
    make_node_under_pressure,
    make_node_with_copies_in_dram_and_ssd,
    queue_order,
    start_move,
)

WITH_HEADERS = (TierRoom(DRAM, 8, True, 75, 50), TierRoom(SSD, 12, False, header_slots=2))


def test_coldest_copies_are_demoted_to_low_watermark() -> None:
    world = make_node_under_pressure()
    assert world.oldest_operation(CloneInstance).source.copy == C1
    assert len(world.operations) == 2
    world.complete_all_io()
    assert [list_tiers_of_copy(world, copy) for copy in (C1, C2, C3, C4)] == [[Tier.SSD]] * 2 + [
        [Tier.DRAM]
    ] * 2
    assert [
        fact for fact in world.items_reported_to_directory() if isinstance(fact, TierChanged)
    ] == [
        TierChanged(C1, Tier.SSD),
        TierChanged(C2, Tier.SSD),
    ]
    response = world.read(C1)
    assert (response.tier, response.data[0]) == (Tier.SSD, block_content("1", 0))


def test_demotions_wait_until_the_disk_is_writable() -> None:
    world = NodeHarness()
    world.register()
    world.step(events.WritabilityChanged(Tier.SSD, is_writable=False))
    for number in range(1, 5):
        world.put(make_copy_id(number), str(number))
    assert not world.pending_operations(CloneInstance)
    world.step(events.WritabilityChanged(Tier.SSD, is_writable=True))
    world.step(events.Tick())
    world.complete_all_io()
    assert list_tiers_of_copy(world, C1) == [Tier.SSD]


def test_recently_read_copy_is_not_demoted() -> None:
    world = NodeHarness()
    world.register()
    for number in range(1, 4):
        world.put(make_copy_id(number), str(number))
    world.read(C1)
    world.put(C4, "4")
    assert world.oldest_operation(CloneInstance).source.copy == C2


def test_guarded_copy_is_not_demoted() -> None:
    world = NodeHarness()
    world.register()
    for number in range(1, 4):
        world.put(make_copy_id(number), str(number))
    world.step(requests.Acquire(READER, "g", "process:1/1", C1))
    world.put(C4, "4")
    assert world.oldest_operation(CloneInstance).source.copy == C2


def test_demotion_keeps_dram_data_until_read_ends() -> None:
    world = make_node_under_pressure()
    clone = world.oldest_operation(CloneInstance)
    world.step(make_read(C1))
    load = world.oldest_operation(LoadBlocks)
    assert load.instance.tier is Tier.DRAM
    world.complete_io(clone)
    assert list_tiers_of_copy(world, C1) == [Tier.DRAM, Tier.SSD]
    assert not world.pending_operations(ReleaseInstance)
    world.step(make_read(C1, token="second"))
    # Reads and guards that start after the demotion use the new instance on SSD.
    assert world.pending_operations(LoadBlocks)[-1].instance.tier is Tier.SSD
    world.step(requests.Acquire(READER, "g", "process:1/1", C1))
    guard = world.sent_responses(requests.Guarded)[-1]
    assert guard.tier is Tier.SSD
    world.step(requests.Let(READER, "let", guard.guard))
    world.complete_io(load)
    world.complete_io(world.oldest_operation(ReleaseInstance))
    assert list_tiers_of_copy(world, C1) == [Tier.SSD]
    world.complete_all_io()
    assert [response.data for response in world.sent_responses(requests.Blocks)] == [
        (block_content("1", 0), block_content("1", 1))
    ] * 2


def test_oldest_spare_ssd_file_is_released_when_space_is_needed() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1, C2, ssd=6)
    world.reserve(C3, "3", tier=Tier.SSD)
    assert [get_copy_status_by_tier(world, copy) for copy in (C1, C2)] == [
        WITH_SPARE,
        WITH_SPARE,
    ]
    world.reserve(C4, "4", tier=Tier.SSD)
    # The new copy is placed as if the spares did not exist.
    assert world.node.state.copies[C4].places[0].instance.tier is Tier.SSD
    assert [operation.instance for operation in world.pending_operations(ReleaseInstance)] == [
        Instance(C1, Tier.SSD)
    ]
    world.complete_all_io()
    assert [get_copy_status_by_tier(world, copy) for copy in (C1, C2)] == [
        {Tier.DRAM: Stage.VERIFIED},
        WITH_SPARE,
    ]


def test_spare_ssd_file_is_released_when_disk_is_full() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    world.reserve(C2, "2", tier=Tier.SSD)
    world.step(make_write(C2, "2"))
    world.fail_io(world.oldest_operation(StoreBlocks), Reason.NO_SPACE)
    world.complete_all_io()
    assert get_copy_status_by_tier(world, C1) == {Tier.DRAM: Stage.VERIFIED}


def test_demotion_reuses_spare_ssd_file_without_writing() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    for number in range(2, 5):
        world.put(make_copy_id(number), str(number))
    assert [operation.source.copy for operation in world.pending_operations(CloneInstance)] == [C2]
    world.complete_all_io()
    assert get_copy_status_by_tier(world, C1) == {Tier.SSD: Stage.VERIFIED}
    assert TierChanged(C1, Tier.SSD) in world.items_reported_to_directory()
    assert world.used_slots(Tier.SSD) == 4  # the next copy was demoted as usual


def test_spare_ssd_file_replaces_corrupt_dram_data() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    world.corrupt_blocks(
        next(
            place.instance
            for place in world.node.state.copies[C1].places
            if place.stage is Stage.VERIFIED
        )
    )
    world.step(make_read(C1))
    world.complete_io(world.oldest_operation(LoadBlocks))
    world.complete_io(world.oldest_operation(LoadBlocks))
    response = world.sent_responses(requests.Blocks)[-1]
    assert (response.tier, response.data[0]) == (Tier.SSD, block_content("1", 0))
    assert not [fact for fact in world.items_reported_to_directory() if isinstance(fact, CopyLost)]


def test_spare_ssd_file_is_freed_with_its_copy() -> None:
    world = make_node_with_copies_in_dram_and_ssd(C1)
    world.send_order(orders.Free(C1))
    assert len(world.pending_operations(ReleaseInstance)) == 2
    world.complete_all_io()
    assert Freed(C1) in world.items_reported_to_directory()
    assert not world.bytes


@pytest.mark.parametrize("guards", [1, 2])
@pytest.mark.parametrize(
    ("owner", "ending"),
    [
        ("process:1/1", events.ProcessExited("process:1/1")),
        ("peer:n2/5", events.RegistrationWithdrawn("peer:n2/5")),
        ("peer:n2/5", orders.PeerGone(0, 1, NodeName("n2"), 5)),
    ],
)
def test_demotion_starts_when_blocking_guards_end(guards: int, owner: str, ending: object) -> None:
    world = NodeHarness()
    world.register()
    for number in range(1, 4):
        world.put(make_copy_id(number), str(number))
        for index in range(guards):
            world.step(requests.Acquire(READER, f"{number}/{index}", owner, make_copy_id(number)))
    world.reserve(C4, "4")
    assert not world.operations
    assert world.step(ending).transfer
    assert world.sent_messages(reports.Report)


def test_full_tier_demotes_older_copy_to_fit_new_one() -> None:
    """Two groups of this size leave no space for a third, yet stay within the high watermark.

    Unless a new copy triggers a demotion, all further groups would bypass DRAM forever.
    """
    world = NodeHarness(make_config(dram=8, ssd=32))
    world.register()
    for number in (1, 2):
        world.put(make_copy_id(number), str(number), 3)
    assert world.used_slots(Tier.DRAM) == 6
    world.reserve(C3, "3", 3)
    world.complete_all_io()
    assert list_tiers_of_copy(world, C3) == [Tier.DRAM]


def demote_one(ctx):
    return tiering._demote_coldest_copy(ctx, ctx.config.tiers[0], ctx.config.tiers[1:])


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
    assert ctx.state.moves == {C1: LocalMove(C1, DRAM, SSD, MovePurpose.TIERING, 2)}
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
    assert tier_space.count_unoccupied_slots(ctx, SSD) == 100 - 7 - 4 * 10
    ctx.state.shortfall[SSD] = 8
    assert tier_space.count_unoccupied_slots(ctx, SSD) == 100 - 7 - 4 * 10 - 8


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
        ((0, 2),),
        () if left else ((0, 2),),
    ]
    assert (list(ctx.state.surplus), ctx.heartbeat_due) == (left, not left)
    assert not ctx.state.spares[SSD]


@pytest.mark.parametrize("guarded", [63, 64])
def test_demotion_gives_up_after_64_guarded_copies(guarded):
    ctx = make_context(dram=99)
    for copy in map(make_copy_id, range(10, 10 + guarded)):
        ctx.adjust_access_guard_count(add_copy(ctx, copy, blocks=1).id, DRAM, 1)
    add_copy(ctx, C1)
    assert demote_one(ctx) is (guarded == 63)
