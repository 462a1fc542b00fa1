"""Reservations, and orders that wait while the node moves copies to free space."""

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from pinfold.core import orders, reports, requests
from pinfold.core.effects import CloneInstance
from pinfold.core.ids import Peer, Reason, Tier
from pinfold.core.node import admission
from pinfold.core.node.state import Copy, LocalMove, OpKind, QueuedOrder, TierRoom
from pinfold.core.reports import Condition, CopyDone, CopyFailed, Freed, Sealed, TierChanged
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C5,
    DRAM,
    HBM,
    MANIFEST,
    SPEC,
    SSD,
    add_copy,
    add_reservation,
    get_stages,
    handle,
    make_context,
    take_outputs,
)
from tests.support.node_harness import (
    C9,
    WRITER,
    NodeHarness,
    iter_tier_instances_of_copy,
    make_config,
    make_copy_id,
    make_fetch,
    make_spec,
    make_write,
    manifest_of,
)
from tests.support.node_io import make_end_write_request
from tests.support.node_jobs import FETCH, SPILL

NEW = make_copy_id(5)
RESERVE = orders.Reserve(C1, SPEC, DRAM, WRITER)


def make_node_with_full_dram(**config):
    world = NodeHarness(make_config(ssd=32, **config))
    world.register()
    for number in range(1, 5):
        world.put(make_copy_id(number), "g")
    return world


def start_put(world, copy, blocks=2, tier=Tier.DRAM):
    world.reserve(copy, "g", blocks, tier)
    request = evolve(make_write(copy, "g", range(blocks)), manifest=manifest_of("g", blocks))
    world.step(request)
    return request


def test_burst_of_writes_waits_for_dram():
    world = make_node_with_full_dram()
    burst = [make_copy_id(number) for number in (5, 6, 7)]
    for copy in burst:
        world.reserve(copy, "g")
    world.complete_all_io()
    assert [
        instance.tier for copy in burst for instance in iter_tier_instances_of_copy(world, copy)
    ] == [Tier.DRAM] * 3


def test_write_waiting_for_space_gets_one_response():
    world = make_node_with_full_dram()
    world.replies.clear()
    world.expect_no_change(start_put(world, NEW))
    assert not world.replies
    world.complete_all_io()
    assert [type(response) for _, response in world.replies] == [requests.WriteEnded]


def test_number_of_writes_waiting_for_space_is_bounded():
    world = make_node_with_full_dram(writes_max=1)
    start_put(world, NEW)
    world.expect_refusal(make_write(NEW, "g", token="other"), "Overloaded", "writes_max")


@pytest.mark.parametrize("reason", ["Freeing", "Cancelled"])
def test_write_waiting_for_space_is_refused_if_freed_or_aborted(reason):
    world = make_node_with_full_dram()
    request = start_put(world, NEW)
    if reason == "Freeing":
        world.send_order(orders.Free(NEW))
    else:
        world.step(requests.AbortWrite(WRITER, "abort", NEW))
    world.complete_all_io()
    assert [
        (response.token, response.refusal.reason)
        for response in world.sent_responses(requests.NodeRefused)
    ] == [(request.token, reason)]


def test_write_waiting_for_dram_goes_to_ssd_if_demotions_fail():
    world = make_node_with_full_dram()
    start_put(world, NEW)
    for clone in world.pending_operations(CloneInstance):
        world.fail_io(clone)
    world.complete_all_io()
    assert world.read(NEW).tier is Tier.SSD
    assert reports.TierChanged(NEW, Tier.SSD) in world.items_reported_to_directory()


def test_fetch_starts_once_it_has_space():
    world = make_node_with_full_dram()
    world.send_order(make_fetch("g", NEW))
    assert not world.sent_messages(requests.Read)
    world.complete_all_io()
    assert len(world.sent_messages(requests.Read)) == 1


def test_new_write_waits_for_slots_used_by_tier_moves():
    world = NodeHarness(make_config(ssd=4))
    world.register()
    for number in range(1, 5):
        world.put(make_copy_id(number), "g")
    start_put(world, NEW, tier=Tier.SSD)
    world.complete_all_io()
    assert reports.Sealed(NEW, manifest_of("g")) in world.items_reported_to_directory()


ACTIONS = st.tuples(
    st.sampled_from(["put", "put", "put", "complete", "complete", "free"]), st.integers(0, 7)
)


@given(st.integers(1, 10), st.integers(4, 10), st.lists(ACTIONS, min_size=30))
def test_every_write_that_fits_advertised_capacity_succeeds(dram, ssd, actions):
    world = NodeHarness(make_config(dram, ssd))
    world.register()
    copies = world.node.state.copies
    for number, (action, pick) in enumerate(actions, 1):
        free = world.node.config.capacity - sum(copy.spec.slots for copy in copies.values())
        if action == "put" and free:
            start_put(
                world,
                make_copy_id(number),
                min(free, pick % 4 + 1),
                Tier.DRAM if pick < 6 else Tier.SSD,
            )
        elif action == "complete" and world.operations:
            world.complete_io(list(world.operations.values())[pick % len(world.operations)])
        elif action == "free" and copies:
            world.send_order(orders.Free(list(copies)[pick % len(copies)]))
    world.complete_all_io()
    assert not [
        fact for fact in world.items_reported_to_directory() if isinstance(fact, reports.CopyFailed)
    ]
    assert all(copy.condition is reports.Condition.VERIFIED for copy in copies.values())


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness()
    world.register()
    return world


def test_repeated_reservation_uses_no_extra_slots(world: NodeHarness) -> None:
    world.reserve(C1, "a")
    world.reserve(C1, "a")
    assert world.used_slots() == 2


def test_group_is_never_split_across_tiers(world: NodeHarness) -> None:
    for number, blocks in ((1, 4), (2, 3)):
        world.reserve(make_copy_id(number), str(number), blocks)
    world.reserve(C3, "c", 2)  # only one DRAM slot is left, and a group is never split
    assert (world.used_slots(Tier.DRAM), world.used_slots(Tier.SSD)) == (7, 2)


def test_reservation_without_space_fails_permanently(world: NodeHarness) -> None:
    for number in range(1, 5):
        world.reserve(make_copy_id(number), str(number), 4)
    world.sent.clear()
    world.reserve(C9, "late", 4)
    assert world.items_reported_to_directory() == [CopyFailed(C9, Reason.NO_SPACE)]
    world.send_order(orders.Free(C1))
    world.complete_all_io()
    world.reserve(C9, "late", 4)
    assert world.items_reported_to_directory() == [
        CopyFailed(C9, Reason.NO_SPACE),
        Freed(C1),
        CopyFailed(C9, Reason.NO_SPACE),
    ]
    world.send_order(orders.Free(C9))
    assert C9 not in world.node.state.copies


def test_write_to_copy_without_space_is_refused(world: NodeHarness) -> None:
    """The directory grants the write before the node finds that it has no space."""
    world.reserve(C9, "large", 5)
    world.expect_refusal(make_write(C9, "large", range(5)), "StaleCopy", "not_failed")
    world.expect_refusal(make_end_write_request("large", copy=C9), "StaleCopy", "not_failed")


def test_inventory_distinguishes_unallocated_copy_from_unreadable_file() -> None:
    """An inventory lists a copy that got no space under HBM, to distinguish it from an unreadable
    SSD file.
    """
    world = NodeHarness(make_config(tiers=(TierRoom(Tier.SSD, 8, slab=False),)))
    world.register()
    world.reserve(C9, "large", 5)
    (found,) = world.node.inventory()
    assert (found.condition, found.slots, found.tier) == (Condition.RESERVED, 0, Tier.HBM)


def test_group_above_size_limit_gets_no_space(world: NodeHarness) -> None:
    world.reserve(C1, "a", 5)
    assert world.items_reported_to_directory() == [CopyFailed(C1, Reason.NO_SPACE)]


def test_reservations_within_capacity_always_fit() -> None:
    """Groups of up to four slots all fit if their total is the node's declared capacity (CAP-1).

    They fit even in the worst order, and during a move between tiers.
    """
    config = make_config(dram=8, ssd=8)
    assert config.capacity == 16 - 4
    for sizes in ((1, 1, 1, 3, 3, 3), (3, 3, 3, 3), (1, 4, 4, 3), (4, 4, 4), (2, 3, 3, 4)):
        world = NodeHarness(config)
        world.register()
        for number, size in enumerate(sizes, 1):
            world.reserve(make_copy_id(number), "g", size)
            world.step_and_complete_io(make_write(make_copy_id(number), "g", range(size)))
            world.step_and_complete_io(
                requests.EndWrite(WRITER, "end", make_copy_id(number), manifest_of("g", size))
            )
        world.complete_all_io()
        assert world.used_slots(Tier.DRAM) + world.used_slots(Tier.SSD) == config.capacity
        assert sum(sizes) == config.capacity
        assert not [
            fact for fact in world.items_reported_to_directory() if isinstance(fact, CopyFailed)
        ]


@pytest.mark.parametrize(
    ("tiers", "facts"),
    [((DRAM, SSD), [TierChanged(C1, DRAM)]), ((SSD,), [TierChanged(C1, SSD)]), ((HBM,), [])],
)
def test_other_tier_than_ordered_is_reported(tiers, facts):
    ctx = make_context(tiers=tuple(TierRoom(tier, 8) for tier in tiers))
    handle(ctx, evolve(RESERVE, tier=HBM))
    admission.admit_queued_orders(ctx)
    assert take_outputs(ctx) == facts


@pytest.mark.parametrize(
    ("config", "order", "reason", "is_remembered"),
    [
        ({"copies_max": 2}, evolve(FETCH, source_address=Peer("")), Reason.FAILED, True),
        ({"group_slots": 1}, RESERVE, Reason.NO_SPACE, True),
        ({"copies_max": 1}, RESERVE, Reason.NO_SPACE, False),
    ],
)
def test_rejected_order_is_remembered_up_to_the_copy_limit(config, order, reason, is_remembered):
    ctx = make_context(**config)
    add_copy(ctx, C2)
    assert handle(ctx, order) == handle(ctx, order) == [CopyFailed(C1, reason)]
    failed = Copy(C1, SPEC, Condition.RESERVED, (), failed=reason)
    assert ctx.state.copies.get(C1) == (failed if is_remembered else None)


def test_queued_order_that_fails_is_remembered_at_the_copy_limit():
    ctx = make_context(dram=1, ssd=1, copies_max=1)
    handle(ctx, RESERVE)
    admission.admit_queued_orders(ctx)
    assert ctx.state.copies[C1].failed is Reason.NO_SPACE


def test_order_queues_behind_earlier_ones_with_the_demand_that_demotion_can_meet():
    ctx = make_context(dram=6, group_slots=4)
    add_reservation(ctx, C5, blocks=3)
    large = evolve(RESERVE, spec=make_spec("g", 4))
    fetch = make_fetch("g", C2)
    assert handle(ctx, large) == handle(ctx, fetch) == []
    assert ctx.state.admission_queue == {C1: QueuedOrder(large), C2: QueuedOrder(fetch, demand=2)}
    assert ctx.state.copies[C1] == Copy(C1, large.spec, Condition.RESERVED, (), writer=WRITER)
    assert ctx.state.copies[C2] == Copy(C2, SPEC, Condition.RESERVED, ())


@pytest.mark.parametrize(
    ("used", "demand", "tier", "is_moving", "placed"),
    [
        (8, 2, DRAM, True, []),
        (8, 2, DRAM, False, []),
        (8, 0, DRAM, True, [SSD]),
        (6, 2, DRAM, True, [DRAM]),
        (6, 0, SSD, False, [SSD]),
    ],
)
def test_queued_order_waits_only_for_a_demotion_that_helps(used, demand, tier, is_moving, placed):
    ctx = make_context(ssd=32)
    add_copy(ctx, C2)
    add_copy(ctx, C3, blocks=used - 2)
    if is_moving:
        ctx.state.moves[C2] = LocalMove(C2, DRAM, SSD)
        ctx.begin_storage_op(OpKind.CLONE, C2, SSD)
    add_copy(ctx, C1, {}, condition=Condition.RESERVED)
    ctx.state.admission_queue[C1] = QueuedOrder(evolve(RESERVE, tier=tier), demand=demand)
    admission.admit_queued_orders(ctx)
    assert list(get_stages(ctx, C1)) == placed
    assert (C3 in ctx.state.moves) is (not is_moving and not placed)


@pytest.mark.parametrize(
    ("fields", "facts"),
    [
        ({}, [CopyDone(C1, MANIFEST)]),
        ({"writer": WRITER}, [Sealed(C1, MANIFEST)]),
        ({"condition": Condition.RESERVED}, []),
        ({"condition": Condition.FREEING, "failed": Reason.LOST}, [CopyFailed(C1, Reason.LOST)]),
    ],
)
def test_repeated_order_only_repeats_its_result(fields, facts):
    ctx = make_context()
    copy = add_copy(ctx, C1, **fields)
    assert handle(ctx, FETCH) == handle(ctx, evolve(SPILL, copy=C1)) == facts
    assert ctx.state.copies == {C1: copy}
