"""A node's dispatch, order fencing, timers, startup and sizing."""

from collections import deque
from typing import Any

import attrs
import pytest
from attrs import evolve

from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import Instance, ReleaseInstance
from pinfold.core.ids import NO_COPY, Reason
from pinfold.core.node import Node
from pinfold.core.node.machine import earliest_timer_deadline
from pinfold.core.node.state import (
    NO_SPEC,
    Copy,
    CopyJob,
    NodeState,
    OpKind,
    Place,
    ReleaseRetry,
    TierRoom,
    choose_group_slots,
    get_id_range,
    list_copies_in_range,
)
from pinfold.core.reports import Condition
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    C4,
    DRAM,
    FILLING,
    HBM,
    MANIFEST,
    NOW,
    RELEASING,
    SPARE,
    SPEC,
    SSD,
    SUMS,
    VERIFIED,
    add_copy,
    add_reservation,
    assert_ignored,
    assert_refused,
    change_link,
    get_stages,
    handle,
    make_context,
    make_instance,
    make_refusal,
    starts_inventory,
)
from tests.support.node_harness import (
    READER,
    WRITER,
    NodeHarness,
    make_config,
    make_copy_id,
    make_fetch,
    make_read,
    make_write,
)

FOUND = events.InstanceFound(C1, SPEC, MANIFEST, SSD)
FILE = Instance(C1, SSD)


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness()
    world.register()
    return world


@pytest.mark.parametrize(
    ("term", "incarnation", "number"), [(1, 1, 1), (1, 1, 0), (0, 1, 9), (1, 0, 9), (1, 2, 9)]
)
def test_stale_or_foreign_order_is_dropped(
    world: NodeHarness, term: int, incarnation: int, number: int
) -> None:
    world.reserve(C1, "a")
    world.expect_no_change(orders.Order(0, term, incarnation, number, orders.Free(C1)))


def test_order_before_registration_has_no_effect() -> None:
    world = NodeHarness()
    world.expect_no_change(orders.Order(0, 0, 0, 1, orders.Free(C1)))
    world.expect_no_change(orders.Order(7, 1, 1, 1, orders.Free(C1)))


def test_node_resets_order_numbers_and_sends_inventory_in_new_term(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.sent.clear()
    world.step(orders.Order(0, 2, 1, 1, orders.Free(C3)))
    inventory = world.sent_messages(reports.Inventory)[-1]
    assert (inventory.term, inventory.number) == (2, 1)
    assert [entry.copy for entry in inventory.entries] == [C1]
    world.expect_no_change(orders.Order(0, 1, 1, 99, orders.Free(C1)))


def test_cloned_node_state_machine_is_independent(world: NodeHarness) -> None:
    world.put(C1, "a")
    other = world.node.copy()
    before = world.node.state.copy()
    other.step(make_read(C1), world.now)
    other.step(orders.Order(0, 1, 1, 99, orders.Free(C1)), world.now)
    assert world.node.state == before
    assert other.state != before


def test_same_events_give_same_node_outputs() -> None:
    """The node's state machine is deterministic (DET-1)."""

    def run_scenario() -> list[Any]:
        world = NodeHarness()
        world.register()
        for number in range(1, 5):
            world.put(make_copy_id(number), str(number))
        world.complete_all_io()
        world.send_order(orders.Free(C1))
        world.complete_all_io()
        return [world.sent, world.replies, world.node.state]

    assert run_scenario() == run_scenario()


def test_unknown_event_type_raises_type_error(world: NodeHarness) -> None:
    with pytest.raises(TypeError, match="cannot handle str"):
        Node(world.node.config, "b").step("hello", 0)  # type: ignore[arg-type]


def test_node_status_lists_guards_and_jobs(world: NodeHarness) -> None:
    world.put(C1, "a")
    world.send_order(make_fetch("b", C2))
    world.step(make_read(C1))
    world.step(requests.NodeStat(READER, "stat"))
    status = world.sent_responses(requests.NodeStatus)[-1]
    assert status.copies == 2
    assert status.jobs == ("fetch c0.2.0 from c0.9.0",)
    assert [line.split(" ")[0] for line in status.guards] == ["LOAD"]
    assert world.sent_responses(requests.NodeRefused) == []
    assert NO_COPY not in world.node.state.copies


def make_tiers(*slots):
    return tuple(
        TierRoom(tier, count) for tier, count in zip((HBM, DRAM, SSD), slots, strict=False)
    )


@pytest.mark.parametrize(
    ("slots", "expected"),
    [
        ((100,), 100),
        ((10**6,), 131_072),
        ((100, 220), 20),
        ((100, 235), 20),
        ((20, 20), 8),
        ((3, 5), 5),
        ((10**7, 10**7), 131_072),
    ],
)
def test_default_group_size_is_a_sixteenth_of_several_tiers(slots, expected):
    tiers = make_tiers(*slots)
    assert (
        choose_group_slots(tiers) == make_config(tiers=tiers, group_slots=0).group_slots == expected
    )
    assert make_config(tiers=(), group_slots=0).group_slots == 0


@pytest.mark.parametrize(("slots", "expected"), [((9,), 9), ((20, 3, 10), 33 - 3 - 4)])
def test_capacity_withholds_one_group_for_each_tier_but_the_largest(slots, expected):
    assert make_config(tiers=make_tiers(*slots)).capacity == expected


def test_state_copy_is_equal_and_shares_no_container():
    ctx = make_context()
    add_copy(ctx, C1, {SSD: SPARE, DRAM: VERIFIED})
    state = evolve(ctx.state, flush_queue=[C1], lost_tiers=(HBM,), next_id=5, started=True)
    state.queued_releases[SSD, ""] = deque([state.copies[C1].places[0].instance])
    for number, field in enumerate(attrs.fields(NodeState)):
        if getattr(state, field.name) == {}:
            getattr(state, field.name)[C1] = number
    copy = state.copy()
    assert copy == state

    def find_containers(value):
        children = (
            value.values()
            if isinstance(value, dict)
            else value
            if isinstance(value, list | tuple)
            else ()
        )
        own = {id(value)} if isinstance(value, dict | list) else set()
        return own.union(*map(find_containers, children))

    assert find_containers(attrs.astuple(copy, recurse=False)).isdisjoint(
        find_containers(attrs.astuple(state, recurse=False))
    )


def test_id_range_excludes_its_start_and_includes_its_end():
    ctx = make_context()
    copies = [add_copy(ctx, copy) for copy in (C1, C2, C3, C4)]
    assert get_id_range(ctx.state) == (NO_COPY, C4)
    assert get_id_range(make_context().state) == (NO_COPY, NO_COPY)
    assert list_copies_in_range(ctx.state, (C1, C3), None) == copies[1:3]
    assert list_copies_in_range(ctx.state, (C1, C3), 1) == copies[1:2]


@pytest.mark.parametrize(
    ("link", "state", "expected"),
    [
        ({}, {}, NOW + 500),
        ({"inventory_at": 7}, {}, 7),
        ({"registered": False, "register_at": 8, "heartbeat_at": 1}, {}, 8),
        ({}, {"release_retries": {1: ReleaseRetry(0, 1), 2: ReleaseRetry(7, 1)}}, 7),
        ({}, {"jobs": {C1: CopyJob(C1, MANIFEST, 7, C2)}}, 7),
        ({}, {"jobs": {C1: CopyJob(C1, MANIFEST, 7, C2, retry_at=6)}}, 6),
        ({}, {"scrub_at": 7, "scrub_read_at": 6}, 7),
        ({}, {"scrub_at": 7, "scrub_read_at": 8, "scrub_queue": {C1: True}}, 8),
        ({}, {"scrub_at": 7, "scrub_read_at": 8, "scrub_pass": (C1, C2)}, 8),
        ({}, {"fenced": True}, None),
    ],
)
def test_alarm_is_the_earliest_timer(link, state, expected):
    ctx = make_context()
    change_link(ctx, **link)
    assert earliest_timer_deadline(evolve(ctx.state, **state)) == expected


def test_unsupported_event_is_named_in_the_error():
    with pytest.raises(TypeError, match=r"cannot handle str$"):
        Node(make_config(), "b1").step("tick", 0)


@pytest.mark.parametrize(
    ("compared", "checksums", "queue"),
    [(True, SUMS, {}), (False, SUMS, {C1: True}), (False, (), {C1: False})],
)
def test_recovered_file_is_scrubbed_unless_already_compared(compared, checksums, queue):
    ctx = make_context()
    assert handle(ctx, evolve(FOUND, compared=compared, checksums=checksums)) == []
    place = Place(FILE, ((0, 2),), VERIFIED)
    assert ctx.state.copies == {
        C1: Copy(C1, SPEC, Condition.VERIFIED, (place,), MANIFEST, checksums=checksums)
    }
    assert (ctx.state.scrub_queue, ctx.state.surplus, ctx.is_inventory_due) == (queue, {}, False)


def test_late_repeated_or_foreign_finding_is_ignored():
    ctx = make_context()
    assert_ignored(ctx, evolve(FOUND, tier=HBM))
    add_reservation(ctx, C1, SSD)
    add_copy(ctx, C2, SSD, spec=NO_SPEC, condition=Condition.FREEING)
    for event in (FOUND, evolve(FOUND, copy=C2), events.InstanceUnread(C1, SSD)):
        assert_ignored(ctx, event)
    ctx.state.started = True
    for event in (evolve(FOUND, copy=C3), events.InstanceUnread(C3, SSD)):
        assert_ignored(ctx, event)


def test_unreadable_file_that_recovers_starts_an_inventory():
    ctx = make_context()
    handle(ctx, events.InstanceUnread(C1, SSD))
    assert ctx.state.copies == {
        C1: Copy(C1, NO_SPEC, Condition.RESERVED, (Place(FILE, (), FILLING),))
    }
    ctx.state.started = True
    handle(ctx, FOUND)
    assert (get_stages(ctx, C1), starts_inventory(ctx)) == ({SSD: VERIFIED}, True)


@pytest.mark.parametrize(("ssd", "slots"), [(8, ((0, 2),)), (1, ())])
def test_second_instance_found_at_startup_is_released(ssd, slots):
    ctx = make_context(ssd=ssd)
    copy = add_copy(ctx, C1)
    assert handle(ctx, FOUND) == [ReleaseInstance(1, FILE)]
    assert ctx.state.copies[C1] == evolve(
        copy, places=(*copy.places, Place(FILE, slots, RELEASING))
    )
    assert not ctx.state.surplus


def test_memory_instance_that_does_not_fit_is_released():
    ctx = make_context(dram=1)
    instance = Instance(C1, DRAM)
    assert handle(ctx, evolve(FOUND, tier=DRAM)) == [ReleaseInstance(1, instance)]
    assert ctx.state.copies == {
        C1: Copy(C1, SPEC, Condition.FREEING, (Place(instance, (), RELEASING),))
    }


@pytest.mark.parametrize(
    "event",
    [
        events.BlocksLoaded(2, C1, SUMS),
        events.BlocksLoaded(1, C2, SUMS),
        events.BlocksStored(1, C1),
        events.WorkFailed(2, C1, Reason.FAILED),
        events.WorkFailed(1, C2, Reason.FAILED),
    ],
)
def test_completion_of_another_operation_is_ignored(event):
    ctx = make_context()
    add_copy(ctx, C1)
    handle(ctx, make_read(C1))
    assert_ignored(ctx, event)


@pytest.mark.parametrize(
    ("kind", "event", "shortfall", "unreadable"),
    [
        (OpKind.STORE, events.BlocksStored(1, C1), 6, {SSD: 1}),
        (OpKind.CLONE, events.InstanceCloned(1, C1, MANIFEST), 6, {}),
        (OpKind.VERIFY, events.InstanceVerified(1, C1, MANIFEST), 7, {}),
    ],
)
def test_write_proves_space_and_read_proves_readability(kind, event, shortfall, unreadable):
    ctx = make_context()
    ctx.begin_storage_op(kind, add_reservation(ctx, C1, SSD).id, SSD)
    ctx.state.shortfall = {SSD: 7}
    ctx.state.unreadable_since = {SSD: 1, DRAM: 2}
    handle(ctx, event)
    assert (ctx.state.shortfall, ctx.state.unreadable_since) == (
        {SSD: shortfall},
        {DRAM: 2, **unreadable},
    )


@pytest.mark.parametrize(
    "request_",
    [
        make_read(C1),
        requests.NodeStat(READER, "t"),
        requests.ListCopies(READER, "t", C1),
        requests.Let(READER, "t", 1),
    ],
)
def test_fenced_node_refuses_requests(request_):
    ctx = make_context()
    ctx.state.fenced = True
    assert_refused(ctx, request_, "Fenced", "not_fenced")


@pytest.mark.parametrize(
    ("start", "completion"),
    [
        (make_read(C2), events.BlocksLoaded(1, C2, SUMS)),
        (make_write(C1, "g"), events.BlocksStored(1, C1)),
        (evolve(make_write(C3, "g", (0,)), manifest=MANIFEST), events.BlocksStored(1, C3)),
        (requests.EndWrite(WRITER, "end", C1, MANIFEST), events.InstanceVerified(1, C1, MANIFEST)),
    ],
)
def test_request_that_succeeds_after_fencing_is_refused(start, completion):
    ctx = make_context()
    add_reservation(ctx, C1, mapped=True)
    add_reservation(ctx, C3)
    add_copy(ctx, C2)
    handle(ctx, start)
    ctx.state.fenced = True
    assert handle(ctx, completion) == [
        make_refusal(start.client, start.token, start.copy, "Fenced")
    ]


def test_fenced_node_runs_only_its_release_timers():
    ctx = make_context()
    add_copy(ctx, C1, {DRAM: RELEASING})
    ctx.state.fenced = True
    ctx.state.release_retries[C1, DRAM] = ReleaseRetry(1, 1)
    assert handle(ctx, events.Tick()) == [ReleaseInstance(1, make_instance(C1))]
    assert (ctx.state.started, ctx.state.scrub_at) == (False, 0)


def test_waiting_writes_of_all_copies_share_one_limit():
    ctx = make_context(dram=1, writes_max=2)
    for copy in (C1, C2):
        handle(ctx, orders.Reserve(copy, SPEC, DRAM, WRITER))
        assert (handle(ctx, make_write(copy, "g")), ctx.no_op) == ([], False)
    assert_ignored(ctx, make_write(C1, "g"))
    assert_refused(ctx, make_write(C1, "g", token="other"), "Overloaded", "writes_max")


def test_unreadable_file_that_is_lost_is_deleted_and_starts_an_inventory():
    ctx = make_context()
    handle(ctx, events.InstanceUnread(C1, SSD))
    ctx.state.started = True
    assert handle(ctx, events.InstanceUnread(C1, SSD, is_lost=True)) == [ReleaseInstance(1, FILE)]
    assert starts_inventory(ctx)
