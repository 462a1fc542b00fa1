"""Cancellation and aborts in the middle of an operation."""

from typing import Any

from pinfold.core import commands as commands
from pinfold.core import events, orders, reports, requests
from pinfold.core.answers import Told
from pinfold.core.client.calls import CancelCall, Done, Failed, GetGroup
from pinfold.core.effects import ReleaseInstance, StoreBlocks, VerifyInstance
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import HoldId, Reason, State, Tier
from tests.cases.embedded_world import Cluster, group_id_of, make_put
from tests.cases.helpers import (
    advance_and_complete_frees,
    count_freed_reports,
    make_fetch_response,
    make_small_node,
    occupied_slots,
    used_slots,
)
from tests.support.directory_harness import CLIENT, N1, N2, OTHER_MANIFEST, DirectoryHarness
from tests.support.directory_harness import group_id_of as directory_group_id
from tests.support.node_harness import (
    C9,
    NodeHarness,
    block_content,
    make_copy_id,
    make_fetch,
    make_read,
)

C1 = make_copy_id(1)
C2 = make_copy_id(2)
C3 = make_copy_id(3)
STAGES = ("asked", "queued", "landed", "checking", "done")


def make_fetching_node(stage: str) -> tuple[NodeHarness, Any]:
    """Return a node that is fetching group G, stopped at `stage`, and a pending completion.

    G occupies half of the node's slots. The completion is that of a finished write, which the node
    has not received yet. It is None if there is no such write.
    """
    node = make_small_node(4)
    node.send_order(make_fetch("G", C1))
    completion = None
    if stage != "asked":
        node.step(make_fetch_response(node, "G"))
        store = node.oldest_operation(StoreBlocks)
        if stage == "landed":
            del node.operations[store.job]
            completion = node.perform_io(store)
        elif stage != "queued":
            node.complete_io(store)
    if stage == "done":
        node.complete_io(node.oldest_operation(VerifyInstance))
    return node, completion


def test_c21_aborted_fetch_neither_reuses_slots_early_nor_leaks_them() -> None:
    """vLLM #32255 (and sglang #24527, #32564).

    An abort freed blocks that a transfer was still writing, which overwrote their next owner's
    data. The fix waited for the transfer's completion, and leaked the blocks if the completion had
    arrived just before.

    In pinfold, the abort may come before the last write, or before or after the node receives the
    write's completion. The slots are never reused before the last write. They are released exactly
    once, without waiting for a completion that has already arrived.

    Source: vllm-project/vllm PR #32255 (same race in sgl-project/sglang issue #24527, PR #32564).
    Checks: USE-1, LIVE-1; Guards.
    """
    for stage in STAGES:
        node, completion = make_fetching_node(stage)
        original_slots = occupied_slots(node, C1)
        busy = bool(node.operations) or completion is not None
        node.send_order(orders.Free(C1))
        assert bool(node.pending_operations(ReleaseInstance)) is not busy, stage
        node.put(C2, "H")
        node.reserve(C3, "I")
        taken = occupied_slots(node, C2) | occupied_slots(node, C3)
        assert not original_slots & taken or not busy, stage
        assert (
            reports.CopyFailed(C3, Reason.NO_SPACE) in node.items_reported_to_directory()
            or not busy
        )
        if completion is not None:
            node.step(completion)
        node.complete_all_io()
        assert node.read(C2).data == (block_content("H", 0), block_content("H", 1)), stage
        assert count_freed_reports(node, C1) == 1, stage
        assert node.used_slots() == 2 + len(occupied_slots(node, C3)), stage
        assert node.node.state.jobs == node.node.state.ops == {}


def test_c22_fetch_without_response_fails_at_its_deadline() -> None:
    """vLLM #46283 (#46289).

    A safe, deferred free waited for one message, which never arrived if the sender had aborted too.
    The watchdog only stopped waiting.

    In pinfold, the copy job fails at its deadline. The copy keeps its slots until the directory
    frees it, so late data overwrites nothing. If a late writer cannot be ruled out, the slots are
    quarantined first. No slot leaks in 100 rounds.

    Source: vllm-project/vllm issue #46283 (PR #46289). Checks: MOVE-1, USE-1, LIVE-1; Migration;
    Guards; Bounded work.
    """
    node = make_small_node(4)
    for number in range(1, 101):
        copy = make_copy_id(number)
        node.send_order(make_fetch("G", copy, deadline_ms=1_000))
        late = make_fetch_response(node, "G")
        node.tick(1_000)
        assert reports.CopyFailed(copy, Reason.DEADLINE) in node.items_reported_to_directory()
        assert node.used_slots() == 2
        node.expect_no_change(late)
        if number % 3 == 0:
            node.step(events.WriterUncertain(copy))
        node.send_order(orders.Free(copy))
        node.complete_all_io()
        if number % 3 == 0:
            assert node.node.state.slots[Tier.DRAM].quarantined == 2
            node.step(events.QuarantineLifted(copy))
        node.expect_no_change(late)
        assert node.used_slots() == 0
        assert count_freed_reports(node, copy) == 1

    world = DirectoryHarness()
    copy = world.put("A")
    for _ in range(3):
        move = world.start_move("A", deadline_ms=1_000)
        world.advance(1_500)
        assert world.is_in_state("A", State.LOCAL)
        world.report_copy_done(move)  # the worker reports success after the deadline
        assert world.state.groups[directory_group_id("A")].target != move
        advance_and_complete_frees(world, 3_000)
        assert (used_slots(world, N1), used_slots(world, N2)) == (1, 0)
    assert world.get_counter("moves_aborted_deadline") == 3
    assert copy in world.state.group_of


def test_c41_failed_fetch_is_never_reported_as_done() -> None:
    """sglang #30233 (#34208).

    A producer rejected a request late, but its record still went through the transfer queue with a
    length of one. The consumer received "done" but no data, and responded with another request's
    data.

    In pinfold, a fetch reports `CopyFailed` unless its data is complete and verified. This covers a
    refusal by the source, truncated data, wrong data and no response.

    Source: sgl-project/sglang issue #30233 (PR #34208). Checks: COPY-1, ANSWER-1; Writes;
    Migration.
    """
    failures = {
        "refused": (Reason.FAILED, lambda node: node.step(make_fetch_refusal(node, "StaleCopy"))),
        "corrupt": (Reason.CORRUPT, lambda node: node.step(make_fetch_refusal(node, "Corrupt"))),
        "other bytes": (Reason.CORRUPT, lambda node: node.step(make_fetch_response(node, "X"))),
        "silence": (Reason.DEADLINE, lambda node: node.tick(5_000)),
        "half of it": (
            Reason.DEADLINE,
            lambda node: (
                node.step(make_fetch_response(node, "G", 0)),
                node.complete_all_io(),
                node.tick(5_000),
            ),
        ),
        "shorter": (
            Reason.DEADLINE,
            lambda node: (node.expect_no_change(make_truncated_response(node)), node.tick(5_000)),
        ),
    }
    for name, (reason, cause_failure) in failures.items():
        node = make_small_node(4)
        node.send_order(make_fetch("G", C1))
        cause_failure(node)
        node.complete_all_io()
        assert [
            fact
            for fact in node.items_reported_to_directory()
            if not isinstance(fact, reports.Freed)
        ] == [reports.CopyFailed(C1, reason)], name
        node.step(make_read(C1))
        assert isinstance(node.replies[-1][1], requests.NodeRefused)
        node.send_order(orders.Free(C1))
        node.complete_all_io()
        assert node.used_slots() == 0

    world = DirectoryHarness()
    created = world.create("A")
    waiting = commands.Await(CLIENT, "w", "readable", directory_group_id("A"), timeout_ms=5_000)
    world.step(waiting)
    replies = world.report_copy_failed(created.copy, Reason.CANCELLED).reply
    assert [
        reply.message.answer.outcome for reply in replies if isinstance(reply.message, Told)
    ] == ["gone"]
    world.report_write_verified(created.copy)
    assert not world.is_in_state("A", State.LOCAL)
    world.put("B")
    move = world.start_move("B")
    world.send_node_report(N2, reports.CopyDone(move, OTHER_MANIFEST))
    assert world.is_in_state("B", State.LOCAL)
    assert world.get_counter("moves_aborted_corrupt") == 1


def make_fetch_refusal(node: NodeHarness, reason: str) -> requests.NodeRefused:
    return requests.NodeRefused(
        N2, node.sent_messages(requests.Read)[-1].token, C9, Refusal(reason)
    )


def make_truncated_response(node: NodeHarness) -> requests.Blocks:
    """Build a response with fewer checksums and data buffers than blocks."""
    whole = make_fetch_response(node, "G")
    return evolve(whole, checksums=whole.checksums[:1], data=whole.data[:1])


def deliver_next_event(cluster: Cluster) -> bool:
    """Deliver the next message or storage completion. Return False if there is none."""
    delivery = cluster.wire.deliver_next(cluster.now)
    if delivery is not None:
        if delivery.target in cluster.members:
            cluster._step_state_machine(cluster.members[delivery.target], delivery.message)
        return True
    for member in cluster.members.values():
        if member.bytework is not None:
            for completion in member.bytework.poll():
                cluster._step_state_machine(member, completion)
                return True
    return False


PHASES = 30
"""An upper bound on the number of events that each tested put or get takes."""


def abandon_call_and_check_leaks(step_count: int, op: Any, abandon_method: str) -> None:
    """Start a call, then cancel it or kill its client after `phase` steps, and check for leaks."""
    cluster = Cluster("n1")
    cluster.put("old")
    cluster.connect_client("b", lease_ms=1_000)
    cluster.start_call("client/b", 1, op)
    for _ in range(step_count):
        deliver_next_event(cluster)
    if abandon_method == "dies":
        cluster.remove_client("client/b")
        cluster.advance(2_000)
    else:
        cluster.tell("client/b", CancelCall(1))
        reply = cluster.reply_to("client/b", 1)
        assert isinstance(reply, Done | Failed)
        hold = reply.value.hold if isinstance(reply, Done) else None
        if hold is not None:
            assert isinstance(hold, HoldId)
            # The call finished before the cancellation, so its pin lasts until the caller unpins
            # it.
            assert hold in cluster.state.holds
            cluster.advance(500)
            assert hold in cluster.state.holds
            cluster.run_command(commands.Unpin(hold), "client/b")
            assert cluster.run_command(commands.Unpin(hold), "client/b") == "AlreadyDone"
        cluster.settle()
        assert cluster.state.holds == {}, (step_count, abandon_method)
    cluster.run_to_quiescence_and_check_consistency()
    assert cluster.get("old") == ""


def test_c108_cancel_in_any_phase_releases_all_holds() -> None:
    """vLLM #19223, #25067 and #41269.

    Whether a producer released its held blocks depended on the phase in which the client left. One
    phase sent no release at all. In another, an abort freed blocks already promised to a consumer.

    This test leaves at every step of a put and of a get. After a cancellation, the holds end as
    soon as the messages are delivered. After a client's crash, they end with the session's lease. A
    pin already returned to the caller lasts until it is released, exactly once.

    Source: vllm-project/vllm PR #19223 and PR #25067 (front-door rejection: PR #41269). Checks:
    HOLD-1, HOLD-2, ANSWER-1; Exactly-once, ordered commands; Holds.
    """
    for op in (
        make_put("new", keep_pin=True),
        GetGroup(group_id_of("old"), keep_pin=True),
        GetGroup(group_id_of("old")),
    ):
        for phase in range(PHASES):
            abandon_call_and_check_leaks(phase, op, "cancels")
        for phase in range(0, PHASES, 3):
            abandon_call_and_check_leaks(phase, op, "dies")

    cluster = Cluster("n1")
    cluster.connect_client("b", calls_max=1)
    cluster.start_call("client/b", 1, make_put("one"))
    cluster.start_call("client/b", 2, make_put("two"))
    rejected = cluster.reply_to("client/b", 2)
    assert isinstance(rejected, Failed)
    assert rejected.definite
    cluster.run_to_quiescence_and_check_consistency()
