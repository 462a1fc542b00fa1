"""Guards, which keep a copy's data in place while a local process or a peer node accesses it.

A guard ends only when that process or node releases it, or is known to be gone.
"""

import pytest
from attrs import evolve

from pinfold.core import events, orders, reports, requests
from pinfold.core.effects import ReleaseInstance, Reply
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import CopyId, NodeName, Peer, Reason, Tier
from pinfold.core.node import guards
from pinfold.core.node.guards import describe_overdue_and_failing_operations
from pinfold.core.node.state import Guard, OpKind, ReleaseRetry
from pinfold.core.reports import Condition, Freed, Sealed
from pinfold.core.requests import Acquire, Guarded, Let, LetGo
from pinfold.settings.sources import load
from tests.support.bare_node import (
    C1,
    C2,
    C3,
    DRAM,
    NOW,
    RETIRING,
    SPARE,
    SSD,
    VERIFIED,
    add_copy,
    add_reservation,
    assert_ignored,
    assert_refused,
    handle,
    make_context,
)
from tests.support.node_harness import (
    N2,
    READER,
    STORE,
    WRITER,
    NodeHarness,
    block_content,
    iter_tier_instances_of_copy,
    make_config,
    make_copy_id,
    make_read,
    make_write,
    manifest_of,
    slot_numbers,
)

ENGINE = "process:17/400"
ACQUIRE = Acquire(WRITER, "g", "process:1", C1)
RESERVED = {"condition": Condition.RESERVED}


@pytest.fixture(name="world")
def node_harness_fixture() -> NodeHarness:
    world = NodeHarness(make_config(guards_max=2))
    world.register()
    world.put(C1, "a")
    return world


def make_access_guard_request(
    owner: str = ENGINE, token: str = "g", write: bool = False, stay: bool = False
) -> requests.Acquire:
    return requests.Acquire(READER, token, owner, C1, write, stay)


def get_last_granted_access_guard(world: NodeHarness) -> requests.Guarded:
    return world.sent_responses(requests.Guarded)[-1]


def test_guard_response_gives_tier_and_slots_of_data(world: NodeHarness) -> None:
    world.step(make_access_guard_request())
    guard = get_last_granted_access_guard(world)
    assert (guard.tier, guard.slots) == (Tier.DRAM, ((0, 2),))
    assert [world.bytes[guard.tier, slot] for slot in slot_numbers(guard.slots)] == [
        block_content("a", 0),
        block_content("a", 1),
    ]


def test_invalid_guard_requests_are_refused_with_specific_reason(world: NodeHarness) -> None:
    world.expect_refusal(
        make_access_guard_request(owner="somebody"), "BadRequest", "owner_is_known"
    )
    world.expect_refusal(requests.Acquire(READER, "t", ENGINE, C2), "StaleCopy", "copy_known")
    world.expect_refusal(make_access_guard_request(write=True), "BadRequest", "write_not_ended")
    world.reserve(C2, "b")
    world.expect_refusal(requests.Acquire(READER, "t", ENGINE, C2), "NotVerified", "verified")
    world.expect_refusal(
        requests.Acquire(READER, "t", ENGINE, C2, write=True), "BadRequest", "is_the_writer"
    )
    world.expect_refusal(requests.Let(READER, "t", 77), "UnknownGuard", "guard_known")
    world.step(make_access_guard_request(token="1"))
    world.expect_refusal(
        make_access_guard_request(token="1", owner="process:18/1"), "BadRequest", "token_unused"
    )
    world.step(make_access_guard_request(token="2"))
    world.expect_refusal(make_access_guard_request(token="3"), "Overloaded", "guards_max")
    world.expect_refusal(
        requests.Let(WRITER, "t", get_last_granted_access_guard(world).guard),
        "UnknownGuard",
        "guard_known",
    )
    world.send_order(orders.Free(C1))
    world.expect_refusal(make_access_guard_request(token="4"), "Freeing", "not_freeing")
    world.expect_refusal(make_write(C1, "a", token="late"), "Freeing", "not_freeing")


def test_node_grants_no_memory_access_guards_by_default() -> None:
    """A node process cannot detect that a guard's user has died, so it grants no guard requests."""
    world = NodeHarness(make_config(owners=load({}).settings.node_config(Peer("")).owners))
    world.register()
    world.put(C1, "a")
    for owner in (ENGINE, "peer:n2/1"):
        world.expect_refusal(make_access_guard_request(owner), "BadRequest", "owner_is_known")


def test_write_guard_is_refused_during_sealing(world: NodeHarness) -> None:
    """The data must not change while it is verified against the manifest."""
    world.reserve(C2, "b")
    world.step_and_complete_io(make_write(C2, "b", range(2), "w"))
    world.step(requests.EndWrite(WRITER, "end", C2, manifest_of("b")))
    world.expect_refusal(
        requests.Acquire(WRITER, "late", ENGINE, C2, write=True), "Overloaded", "write_not_ending"
    )


def test_access_guard_on_one_copy_does_not_delay_other_writes(world: NodeHarness) -> None:
    world.reserve(C2, "b")
    world.reserve(C3, "c")
    world.step(requests.Acquire(WRITER, "w", ENGINE, C3, write=True))
    world.step_and_complete_io(make_write(C2, "b", range(2), "fill"))
    world.step_and_complete_io(requests.EndWrite(WRITER, "end", C2, manifest_of("b")))
    assert world.items_reported_to_directory()[-1] == Sealed(C2, manifest_of("b"))


def test_repeated_acquire_returns_same_guard(world: NodeHarness) -> None:
    world.step(make_access_guard_request())
    world.expect_no_change(make_access_guard_request())
    first, second = world.sent_responses(requests.Guarded)
    assert first == second


def test_guarded_slot_is_not_reused(world: NodeHarness) -> None:
    """The pin has ended and the copy is freed, but a process still reads the data in place."""
    world.step(make_access_guard_request())
    slots = slot_numbers(get_last_granted_access_guard(world).slots)
    world.send_order(orders.Free(C1))
    world.expect_refusal(make_access_guard_request(token="new"), "Freeing")
    for number in range(2, 6):
        world.put(make_copy_id(number), f"other{number}")
        world.complete_all_io()
        assert [world.bytes[Tier.DRAM, slot] for slot in slots] == [
            block_content("a", 0),
            block_content("a", 1),
        ]
    world.tick(10_000_000)
    assert not world.pending_operations(ReleaseInstance)
    world.step_and_complete_io(
        requests.Let(READER, "let", get_last_granted_access_guard(world).guard)
    )
    assert Freed(C1) in world.items_reported_to_directory()
    world.reserve(C2, "b")
    assert (
        world.sent_responses(requests.LetGo)[-1].guard == get_last_granted_access_guard(world).guard
    )


@pytest.mark.parametrize(
    ("owner", "ending"),
    [
        (ENGINE, events.ProcessExited(ENGINE)),
        ("peer:n2/5", events.RegistrationWithdrawn("peer:n2/5")),
        ("peer:n2/5", orders.PeerGone(0, 1, NodeName("n2"), 5)),
    ],
)
def test_guard_ends_when_its_process_exits_or_its_peer_node_is_gone(
    world: NodeHarness, owner: str, ending: object
) -> None:
    world.step(make_access_guard_request(owner))
    world.send_order(orders.Free(C1))
    for other in (
        events.ProcessExited("process:18/1"),
        events.RegistrationWithdrawn("peer:n2/6"),
        orders.PeerGone(0, 1, NodeName("n2"), 4),
    ):
        world.expect_no_change(other)
    world.step(ending)
    world.complete_io(world.oldest_operation(ReleaseInstance))
    assert world.items_reported_to_directory()[-1] == Freed(C1)


def test_heartbeat_lists_peer_nodes_that_have_guards() -> None:
    world = NodeHarness()
    world.register()
    world.put(C1, "a")
    for number, owner in enumerate(("peer:n2/5", "peer:n2/5", "peer:rack/n4/2")):
        world.step(requests.Acquire(WRITER, f"g{number}", owner, C1))
    world.tick(1_000)
    assert world.sent_messages(reports.Heartbeat)[-1].peers == (("n2", 5), ("rack/n4", 2))
    world.step(orders.PeerGone(0, 1, NodeName("n2"), 5))
    world.step(requests.Acquire(WRITER, "g4", ENGINE, C1))
    world.step(requests.Acquire(WRITER, "g5", "peer:nobody", C1))
    world.tick(1_000)
    assert world.sent_messages(reports.Heartbeat)[-1].peers == (("rack/n4", 2),)


def test_heartbeat_reports_stuck_guard(world: NodeHarness) -> None:
    world.step(make_access_guard_request())
    world.tick(29_999)
    assert world.sent_messages(reports.Heartbeat)[-1].stuck == ()
    world.tick(1)
    named = f"guard {get_last_granted_access_guard(world).guard} on c0.1.0 by {ENGINE}"
    assert describe_overdue_and_failing_operations(world.node.state, world.now, 30_000, 8) == (
        f"{named} for 30000 ms",
    )
    world.tick(1_000)
    name = f"{named} for 31000 ms"
    assert world.sent_messages(reports.Heartbeat)[-1].stuck == (name,)


def test_shared_memory_write_can_end_only_after_its_guard_is_released(world: NodeHarness) -> None:
    world.reserve(C2, "b")
    world.step(requests.Acquire(WRITER, "w", ENGINE, C2, write=True))
    end = requests.EndWrite(WRITER, "end", C2, manifest_of("b"))
    assert world.expect_refusal(end, "Incomplete").refusal.holder == ENGINE
    for block, slot in enumerate(slot_numbers(get_last_granted_access_guard(world).slots)):
        world.bytes[Tier.DRAM, slot] = block_content("b", block)
    world.step(requests.Let(WRITER, "let", get_last_granted_access_guard(world).guard))
    world.step_and_complete_io(end)
    assert world.items_reported_to_directory()[-1] == Sealed(C2, manifest_of("b"))
    assert world.read(C2).data == (block_content("b", 0), block_content("b", 1))


def test_slots_are_not_reused_while_a_late_write_could_land(world: NodeHarness) -> None:
    world.reserve(C2, "b")
    world.step(make_write(C2, "b"))
    world.step(events.WriterUncertain(C2))
    world.expect_no_change(events.WriterUncertain(C2))
    world.expect_no_change(events.WriterUncertain(C3))
    world.send_order(orders.Free(C2))
    world.complete_all_io()
    assert world.items_reported_to_directory()[-1] == Freed(C2)
    fill = world.node.state.slots[Tier.DRAM]
    assert (fill.used, fill.quarantined) == (4, 2)
    sent = [
        message
        for _, message in world.sent
        if isinstance(message, reports.Heartbeat | reports.Report)
    ][-2:]
    # The node reports the quarantine before it reports `Freed`.
    assert isinstance(sent[0], reports.Heartbeat)
    assert sent[0].tiers[0].quarantined == 2
    for number in range(10, 20):
        world.reserve(make_copy_id(number), "x")
        placed = [
            slot
            for copy in world.node.state.copies
            if copy != C1
            for instance in iter_tier_instances_of_copy(world, copy)
            for slot in slot_numbers(instance.slots)
        ]
        assert not {2, 3} & set(placed)
    world.step(events.QuarantineLifted(C2))
    assert world.node.state.slots[Tier.DRAM].quarantined == 0
    world.expect_no_change(events.QuarantineLifted(C2))


def test_quarantine_can_be_lifted_before_copy_is_freed(world: NodeHarness) -> None:
    world.step(events.WriterUncertain(C1))
    world.step(events.QuarantineLifted(C1))
    world.send_order(orders.Free(C1))
    world.complete_all_io()
    assert world.used_slots() == 0


def test_fenced_node_refuses_requests_and_sends_nothing(world: NodeHarness) -> None:
    world.step(make_read(C1))
    world.expect_no_change(orders.FencedOff(0, 1, 7))
    world.sent.clear()
    world.step(orders.FencedOff(0, 1, 1))
    assert world.ready.alarm is None
    for request in (
        make_read(C1),
        make_write(C1, "a"),
        make_access_guard_request(),
        requests.Let(READER, "t", 1),
        requests.NodeStat(READER, "t"),
        requests.EndWrite(WRITER, "t", C1, b""),
        requests.AbortWrite(WRITER, "t", C1),
    ):
        world.expect_refusal(request, "Fenced")
    world.expect_no_change(orders.Order(0, 1, 1, 99, orders.Free(C1)))
    world.complete_all_io()
    assert world.replies[-1][1].refusal.reason == "Fenced"
    world.tick(100_000)
    assert world.sent == []


def test_guard_on_a_missing_instance_violates_an_invariant():
    ctx = make_context()
    with pytest.raises(InvariantViolation, match=r"^USE-1"):
        ctx.adjust_access_guard_count(add_copy(ctx, C1).id, SSD, 1)


@pytest.mark.parametrize(
    ("fields", "write", "reason", "check"),
    [
        ({"store": STORE}, False, "StaleCopy", "copy_known"),
        ({"store": STORE}, True, "StaleCopy", "copy_known"),
        ({"condition": Condition.FREEING}, False, "Freeing", "not_freeing"),
        ({"condition": Condition.FREEING}, True, "Freeing", "not_freeing"),
        ({**RESERVED, "failed": Reason.LOST}, False, "StaleCopy", "not_failed"),
        ({**RESERVED, "failed": Reason.LOST}, True, "StaleCopy", "not_failed"),
        (RESERVED, False, "NotVerified", "verified"),
        (RESERVED, True, "BadRequest", "is_the_writer"),
        ({"stages": {DRAM: RETIRING}}, False, "NotVerified", "verified"),
        ({}, True, "BadRequest", "write_not_ended"),
        ({**RESERVED, "writer": WRITER, "stages": {}}, True, "Overloaded", "has_space"),
    ],
)
def test_guard_refusal_names_the_failed_check(fields, write, reason, check):
    ctx = make_context()
    add_copy(ctx, C1, **fields)
    assert_refused(ctx, evolve(ACQUIRE, write=write), reason, check)


def test_guard_belongs_to_its_token_and_client():
    ctx = make_context(guards_max=1)
    add_copy(ctx, C1, {SSD: SPARE, DRAM: VERIFIED})
    granted = Reply(WRITER, Guarded("n1", "g", C1, 1, DRAM, ((0, 2),)))
    assert handle(ctx, ACQUIRE) == handle(ctx, ACQUIRE) == [granted]
    assert ctx.state.guards == {1: Guard(1, C1, DRAM, "process:1", WRITER, "g", False, False, NOW)}
    assert not ctx.state.copies[C1].mapped
    for change in ({"copy": C2}, {"owner": "process:2"}, {"write": True}):
        assert_refused(ctx, evolve(ACQUIRE, **change), "BadRequest", "token_unused")
    assert_refused(ctx, evolve(ACQUIRE, token="h", owner="x"), "BadRequest", "owner_is_known")
    assert_refused(ctx, evolve(ACQUIRE, token="h"), "Overloaded", "guards_max")
    for request in (Let(READER, "let", 1), Let(WRITER, "let", 2)):
        assert_refused(ctx, request, "UnknownGuard", "guard_known")
    assert handle(ctx, Let(WRITER, "let", 1)) == [Reply(WRITER, LetGo("n1", "let", 1))]


def test_peer_guards_are_listed_and_released_per_incarnation():
    ctx = make_context()
    other = CopyId(1, 1, 0)
    add_copy(ctx, C1)
    add_copy(ctx, other)
    owners = ["peer:n2/5", "peer:n2/6", "peer:n2/5", "peer:a:b/c/7", "peer:n2/x", "process:1/8"]
    for number, owner in enumerate(owners):
        handle(ctx, Acquire(READER, str(number), owner, C1))
    handle(ctx, Acquire(READER, "other", "peer:n2/5", other))
    assert guards.list_peers_reading_copies(ctx.state) == (("n2", 5), ("n2", 6), ("a:b/c", 7))
    assert not guards.is_copy_locked_in_its_tier(ctx.state, C1)
    assert guards.find_write_guard(ctx.state, C1) is None
    handle(ctx, orders.PeerGone(0, 2, N2, 5))
    assert (list(ctx.state.guards), ctx.no_op) == ([2, 4, 5, 6], False)
    assert_ignored(ctx, orders.PeerGone(0, 2, N2, 5))
    assert_ignored(ctx, events.ProcessExited("process:1"))


def test_guard_locks_only_its_own_copy():
    ctx = make_context()
    add_reservation(ctx, C1)
    handle(ctx, evolve(ACQUIRE, write=True, stay=True))
    assert [guards.is_copy_locked_in_its_tier(ctx.state, copy) for copy in (C1, C2)] == [
        True,
        False,
    ]
    assert [guards.find_write_guard(ctx.state, copy) for copy in (C1, C2)] == [
        ctx.state.guards[1],
        None,
    ]


@pytest.mark.parametrize("age_ms", [9, 10])
def test_overdue_work_is_described_with_its_age(age_ms):
    ctx = make_context()
    add_copy(ctx, C1)
    handle(ctx, ACQUIRE)
    ctx.begin_storage_op(OpKind.LOAD, C2, SSD)
    ctx.state.unreadable_since = {C1: NOW, SSD: NOW}
    ctx.state.release_retries[C3, SSD] = ReleaseRetry(0, 4)
    overdue = ["guard 1 on c0.1.0 by process:1 for 10 ms", "a read of c0.2.0 has run for 10 ms"]
    assert guards.describe_overdue_and_failing_operations(ctx.state, NOW + age_ms, 10, 9) == (
        f"reads of SSD fail, and none has succeeded for {age_ms} ms",
        *overdue * (age_ms == 10),
        "release of c0.3.0 in SSD failed 4 times",
    )
