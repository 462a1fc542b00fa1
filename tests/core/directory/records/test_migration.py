"""Atomicity of moves: the commit point, refusals and every cause of an abort.

See Migration and Reads in protocol.md.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from pinfold.core import commands as commands
from pinfold.core import orders, reports
from pinfold.core.answers import MoveAccepted, MoveCancelled
from pinfold.core.ids import NO_COPY, Cause, CopyId, MovePolicy, NodeName, Reason, Role, State
from tests.support.directory_harness import (
    MANIFEST,
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    STORE,
    DirectoryHarness,
    group_id_of,
)


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2, N3, stores=100)


def get_roles_by_copy(world: DirectoryHarness, name: str = "A") -> dict[CopyId, Role]:
    return {copy.id: copy.role for copy in world.state.copies[group_id_of(name)]}


def test_move_raises_epoch_reserves_space_and_orders_fetch(world: DirectoryHarness) -> None:
    copy = world.put("A")
    before = world.get_group("A").epoch
    accepted = world.execute(commands.Move(group_id_of("A"), N2, cause=Cause.BALANCE))
    assert isinstance(accepted, MoveAccepted)
    assert not accepted.done
    group = world.get_group("A")
    assert (group.state, group.source, group.target) == (State.MIGRATING_OUT, copy, accepted.move)
    assert group.epoch == accepted.epoch > before
    assert group.cause is Cause.BALANCE
    assert world.state.used == {N1: 1, N2: 1}
    (order,) = world.sent_orders(orders.Fetch, N2)
    assert (order.copy, order.source_copy, order.source, order.source_address) == (
        accepted.move,
        copy,
        N1,
        "node/n1",
    )
    assert order.manifest == MANIFEST
    assert {write[0] for write in world.ready.persist} == {"groups", "answers", "meta"}


def test_copy_done_commits_move_and_retires_source(world: DirectoryHarness) -> None:
    copy = world.put("A")
    move = world.start_move("A")
    begun = world.get_group("A").epoch
    world.report_copy_done(move)
    assert get_roles_by_copy(world) == {copy: Role.RETIRING, move: Role.AUTHORITATIVE}
    assert world.get_group("A").epoch > begun
    assert world.sent_orders(orders.Free) == [], "old routes stay valid during the grace period"
    world.advance(600)
    assert world.role_of(copy) is Role.FREEING
    assert world.sent_orders(orders.Free) == [orders.Free(copy)]
    assert world.state.used == {N1: 1, N2: 1}
    world.report_freed(copy)
    assert world.state.used == {N2: 1}


def test_unrelated_changes_to_group_do_not_abort_move(world: DirectoryHarness) -> None:
    """Add a replica, holds and a rejoining owner during the move (see "Lost source" in why.md)."""
    world.put("A")
    move = world.start_move("A", N2, expected_epoch=world.get_group("A").epoch)
    world.add_replica("A", N3)
    world.pin("A")
    world.ref("A")
    world.expire_node_lease(N1)
    world.register(N1)
    world.report_copy_done(move)
    assert world.role_of(move) is Role.AUTHORITATIVE


def test_source_node_uploads_group_moved_to_shared_store(world: DirectoryHarness) -> None:
    copy = world.put("A")
    move = world.start_move("A", STORE)
    (order,) = world.sent_orders(orders.Spill, N1)
    assert (order.copy, order.source_copy, order.store) == (move, copy, STORE)
    world.report_copy_done(move)
    assert world.is_in_state("A", State.REMOTE)
    hold = world.pin("A")
    assert world.state.holds[hold].copy == move


def test_move_from_shared_store_deletes_the_source_object(world: DirectoryHarness) -> None:
    world.put("A")
    stored = world.move_and_commit("A", STORE)
    world.advance(600)
    move = world.start_move("A", N2)
    assert world.is_in_state("A", State.MIGRATING_IN)
    (order,) = world.sent_orders(orders.Fetch, N2)
    assert (order.source, order.source_address) == (STORE, "")
    world.report_copy_done(move)
    assert world.is_in_state("A", State.LOCAL)
    world.advance(600)
    assert world.sent_orders(orders.FreeObject, N1)[-1] == orders.FreeObject(stored, STORE)
    world.send_node_report(N1, reports.Freed(stored))
    assert world.role_of(stored) is None
    assert STORE not in world.state.used


def test_pinned_group_moves_only_if_allowed_and_keeps_source(world: DirectoryHarness) -> None:
    copy = world.put("A")
    hold = world.pin("A")
    refusal = world.expect_refusal(commands.Move(group_id_of("A"), N2), "Pinned")
    assert (refusal.row, refusal.check, refusal.holder) == (
        "LOCAL/MOVE/INCOMING",
        "unpinned_or_allowed",
        f"{hold} on {copy}",
    )
    world.move_and_commit("A", N2, allow_pinned=True)
    world.advance(5_000)
    assert world.role_of(copy) is Role.RETIRING
    world.execute(commands.Unpin(hold))
    assert world.ready.alarm == world.now
    world.tick()
    assert world.role_of(copy) is Role.FREEING


def test_move_or_evict_with_stale_epoch_is_refused(world: DirectoryHarness) -> None:
    world.put("A")
    epoch = world.get_group("A").epoch
    world.expect_refusal(
        commands.Move(group_id_of("A"), N2, expected_epoch=epoch - 1), "StaleEpoch"
    )
    world.expect_refusal(commands.Evict(group_id_of("A"), expected_epoch=epoch - 1), "StaleEpoch")
    world.start_move("A", N2, expected_epoch=epoch)


def test_second_move_is_refused_with_id_of_move_in_progress(world: DirectoryHarness) -> None:
    world.put("A")
    move = world.start_move("A")
    assert (
        world.expect_refusal(commands.Move(group_id_of("A"), N3), "MoveInProgress").holder
        == f"move {move}"
    )


def test_move_to_owner_or_incoming_replica_is_refused(world: DirectoryHarness) -> None:
    world.put("A")
    world.expect_refusal(commands.Move(group_id_of("A"), N1), "AlreadyThere")
    world.execute(commands.Replicate(group_id_of("A"), N2))
    world.expect_refusal(commands.Move(group_id_of("A"), N2), "AlreadyThere")


def test_move_to_full_node_is_refused_and_starts_eviction() -> None:
    world = DirectoryHarness(N1, N2, capacity=1)
    world.put("A", N1)
    other = world.put("B", N2)
    world.expect_refusal(commands.Move(group_id_of("A"), N2), "NoSpace")
    world.tick()
    assert world.role_of(other) is Role.FREEING


def test_move_with_unusable_target_or_unknown_group_is_refused(world: DirectoryHarness) -> None:
    world.put("A")
    world.expect_refusal(commands.Move(group_id_of("A"), NodeName("n9")), "UnknownNode")
    world.expect_refusal(commands.Move(group_id_of("B"), N2), "UnknownGroup")
    world.execute(commands.Drain(N2))
    assert (
        world.expect_refusal(commands.Move(group_id_of("A"), N2), "NodeNotReady").detail
        == "n2 is being drained"
    )


@pytest.mark.parametrize("which", ["worker", "target", "replica"])
def test_node_without_store_access_cannot_spill_or_fetch(which: str) -> None:
    """No node would report or free the resulting object, so its space would be counted forever."""
    world = DirectoryHarness(N1, N2, stores=10)
    world.put("A")
    if which == "worker":
        world.register(N1, stores=())
        refusal = world.expect_refusal(commands.Move(group_id_of("A"), STORE), "UnknownNode")
    else:
        world.move_and_commit("A", STORE)
        world.advance(600)
        world.report_freed(world.state.copies[group_id_of("A")][0].id)
        world.register(N2, stores=())
        body = (
            commands.Move(group_id_of("A"), N2)
            if which == "target"
            else commands.Replicate(group_id_of("A"), N2)
        )
        refusal = world.expect_refusal(body, "UnknownNode")
    assert refusal.check == "reaches_store"


def test_failed_moves_back_off_exponentially(world: DirectoryHarness) -> None:
    world.put("A")
    waits = []
    for _ in range(3):
        world.report_copy_failed(world.start_move("A"))
        refusal = world.expect_refusal(commands.Move(group_id_of("A"), N2), "MoveTooSoon")
        waits.append(refusal.retry_after_ms)
        world.advance(refusal.retry_after_ms)
        for copy in world.state.copies[group_id_of("A")]:
            if copy.role is Role.FREEING:
                world.report_freed(copy.id)
    assert waits == [200, 400, 800]
    world.move_and_commit("A")
    assert world.get_group("A").failures == 0


ABORTS: dict[str, Callable[[DirectoryHarness, CopyId], object]] = {
    "failed": lambda world, move: world.report_copy_failed(move),
    "no space": lambda world, move: world.report_copy_failed(move, Reason.NO_SPACE),
    "other bytes": lambda world, move: world.report_copy_done(move, OTHER_MANIFEST),
    "cancel": lambda world, move: world.execute(commands.CancelMove(group_id_of("A"), move)),
    "reader cancels": lambda world, move: world.execute(
        commands.Pin(group_id_of("A"), policy=MovePolicy.CANCEL)
    ),
    "deadline": lambda world, move: world.advance(31_000),
    "target lost": lambda world, move: world.report_copy_lost(move),
    "target freed": lambda world, move: world.report_freed(move),
    "target lapses": lambda world, move: world.expire_node_lease(N2),
    "target reboots": lambda world, move: world.register(N2, "b2"),
    "target lacks it": lambda world, move: world.send_inventory(N2, []),
}


@pytest.mark.parametrize("cause", ABORTS)
def test_aborted_move_restores_state_at_higher_epoch(world: DirectoryHarness, cause: str) -> None:
    """Check MOVE-1 for a move whose source stays available."""
    copy = world.put("A")
    move = world.start_move("A")
    begun = world.get_group("A").epoch
    ABORTS[cause](world, move)
    group = world.get_group("A")
    assert (group.state, group.target, group.source) == (State.LOCAL, NO_COPY, NO_COPY)
    assert group.epoch > begun
    assert world.role_of(copy) is Role.AUTHORITATIVE
    assert world.role_of(move) in (Role.FREEING, None)
    assert world.get_counter("moves_aborted") == 1
    world.pin("A")


@pytest.mark.parametrize("cause", ["failed", "cancel", "deadline"])
def test_aborted_move_target_uses_space_until_freed(world: DirectoryHarness, cause: str) -> None:
    """If the abort released the space, the next copy would find no free slot.

    See "Aborted move" in why.md.
    """
    world.put("A")
    move = world.start_move("A")
    ABORTS[cause](world, move)
    assert world.state.used[N2] == 1
    assert orders.Free(move) in world.sent_orders(orders.Free, N2)
    world.report_freed(move)
    assert N2 not in world.state.used


@pytest.mark.parametrize("cause", ABORTS)
def test_aborted_move_from_store_leaves_group_remote(world: DirectoryHarness, cause: str) -> None:
    copy = world.put("A")
    stored = world.move_and_commit("A", STORE)
    world.advance(600)
    world.report_freed(copy)
    move = world.start_move("A", N2)
    ABORTS[cause](world, move)
    assert world.is_in_state("A", State.REMOTE)
    assert world.role_of(stored) is Role.AUTHORITATIVE


def test_spill_is_aborted_and_deleted_when_uploaders_lease_expires(world: DirectoryHarness) -> None:
    copy = world.put("A", N2)
    move = world.start_move("A", STORE)
    world.expire_node_lease(N2)
    assert world.is_in_state("A", State.LOCAL)
    assert world.get_copy(copy).absent
    assert world.sent_orders(orders.FreeObject, N1) == [orders.FreeObject(move, STORE)]


def test_late_reports_about_failed_move_do_not_affect_retry(world: DirectoryHarness) -> None:
    """A retry gets a new copy ID (see "Delayed failure" in why.md).

    A duplicate `CopyFailed` must not abort the retry, nor a late `CopyDone` revive the first move.
    """
    world.put("A")
    first = world.start_move("A")
    world.report_copy_failed(first)
    world.advance(500)
    second = world.start_move("A")
    assert second != first
    for fact in (
        reports.CopyFailed(first, Reason.FAILED),
        reports.CopyDone(first, MANIFEST),
        reports.Sealed(first, MANIFEST),
    ):
        world.send_node_report(N2, fact)
        assert world.get_group("A").target == second
        assert world.role_of(first) is Role.FREEING
    world.report_copy_done(second)
    assert world.role_of(second) is Role.AUTHORITATIVE


def test_late_reports_after_move_commit_change_nothing(world: DirectoryHarness) -> None:
    world.put("A")
    move = world.move_and_commit("A")
    before = world.state.copy()
    world.report_copy_done(move)
    world.report_copy_failed(move)
    world.send_node_report(N2, reports.CopyDone(move, OTHER_MANIFEST))
    world.assert_unchanged(before)


def test_canceling_unknown_or_ended_move_is_refused(world: DirectoryHarness) -> None:
    world.put("A")
    move = world.start_move("A")
    world.expect_refusal(commands.CancelMove(group_id_of("A"), CopyId(0, 1, 0)), "StaleMove")
    cancelled = world.execute(commands.CancelMove(group_id_of("A"), move))
    assert isinstance(cancelled, MoveCancelled)
    world.expect_refusal(commands.CancelMove(group_id_of("A"), move), "StaleMove")


def test_eviction_during_move_frees_source_and_target(world: DirectoryHarness) -> None:
    copy = world.put("A")
    move = world.start_move("A")
    world.execute(commands.Evict(group_id_of("A")))
    assert get_roles_by_copy(world) == {copy: Role.FREEING, move: Role.FREEING}
    world.report_copy_done(move)
    assert world.role_of(move) is Role.FREEING


@pytest.mark.parametrize("requested_ms", [50, 0, 10**9])
def test_caller_can_shorten_but_not_extend_move_deadline(
    world: DirectoryHarness, requested_ms: int
) -> None:
    """Both the INCOMING copy and its order carry the deadline. 0 selects the configured one."""
    world.put("A")
    expected_ms = min(requested_ms or world.config.move_ms, world.config.move_ms)
    move = world.start_move("A", deadline_ms=requested_ms)
    replica = world.execute(commands.Replicate(group_id_of("A"), N3, requested_ms)).copy
    assert (
        world.get_copy(move).due
        == world.get_copy(replica).due
        == world.state.meta.clock_ms + expected_ms
    )
    assert [order.deadline_ms for order in world.sent_orders(orders.Fetch)] == [
        expected_ms,
        expected_ms,
    ]


@pytest.mark.parametrize("uptime_ms", [0, 3_000])
def test_fetch_order_carries_remaining_time(world: DirectoryHarness, uptime_ms: int) -> None:
    """Nodes have their own clocks, so an order gives a duration, which is shorter when resent."""
    world.put("A")
    world.advance(uptime_ms)
    world.start_move("A", deadline_ms=800)
    world.advance(300)
    world.send_inventory(N2, entries=(), number=0)
    assert [order.deadline_ms for order in world.sent_orders(orders.Fetch, N2)] == [800, 500]


def test_move_and_replica_commands_refuse_unknown_group(world: DirectoryHarness) -> None:
    unknown = group_id_of("none")
    for body in (
        commands.Move(unknown, N2),
        commands.CancelMove(unknown, CopyId(0, 1, 0)),
        commands.Replicate(unknown, N2),
        commands.DropReplica(unknown, CopyId(0, 1, 0)),
    ):
        assert world.expect_refusal(body, "UnknownGroup").check == "known"


def test_incoming_copy_records_incarnation_of_its_node(world: DirectoryHarness) -> None:
    """The incarnation distinguishes reports from a later registration. For a shared store it is
    0.
    """
    world.put("A")
    world.put("B")
    move = world.start_move("A")
    assert world.get_copy(move).incarnation == world.incarnation_of(N2) > 0
    assert world.get_copy(world.start_move("B", STORE)).incarnation == 0


def test_replicate_to_full_node_is_refused_and_starts_eviction() -> None:
    """The next `Tick` evicts unheld groups at the target, as it does for a refused move."""
    world = DirectoryHarness(N1, N2, capacity=1)
    world.put("A", N1)
    world.put("B", N2)
    world.expect_refusal(commands.Replicate(group_id_of("A"), N2), "NoSpace")
    assert world.state.evictor.pressure == {(N2,): 1}
    world.tick()
    assert world.is_in_state("B", State.EVICTING)


def test_unreachable_store_is_not_scanned() -> None:
    """Recording a scan that no node received would delay the first scan after a node returns."""
    world = DirectoryHarness(N1, stores=10)
    world.expire_node_lease(N1)
    world.state.store_watch.scans.clear()
    world.advance(2 * world.config.scan_ms, alive=False)
    assert not world.state.store_watch.scans
