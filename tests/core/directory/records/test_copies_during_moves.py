"""A moving group's copies: source loss, moving back, reads, replicas and restarts.

See Migration and Reads in protocol.md.
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as commands
from pinfold.core import orders
from pinfold.core.answers import Awaited, Pinned, ReplicaAccepted, Told
from pinfold.core.ids import NO_COPY, CopyId, MovePolicy, NodeName, Reason, Role, State
from tests.core.directory.records.test_migration import ABORTS, get_roles_by_copy
from tests.support.directory_harness import (
    CLIENT,
    N1,
    N2,
    N3,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
)


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2, N3, stores=100)


def test_source_loss_promotes_replica_and_aborts_move(world: DirectoryHarness) -> None:
    copy = world.put("A")
    replica = world.add_replica("A", N3)
    move = world.start_move("A")
    world.report_copy_lost(copy)
    assert world.is_in_state("A", State.LOCAL)
    assert get_roles_by_copy(world) == {replica: Role.AUTHORITATIVE, move: Role.FREEING}


def test_move_commits_after_source_loss_without_replica(world: DirectoryHarness) -> None:
    copy = world.put("A")
    ref = world.ref("A")
    move = world.start_move("A")
    world.report_copy_lost(copy)
    group = world.get_group("A")
    assert (group.state, group.source, group.target) == (State.MIGRATING_OUT, NO_COPY, move)
    world.expect_refusal(commands.Pin(group_id_of("A")), "Unreadable")
    world.expect_refusal(commands.Ref(group_id_of("A")), "Unreadable")
    assert (
        world.expect_refusal(commands.CancelMove(group_id_of("A"), move), "Unreadable").check
        == "authority_present"
    )
    world.report_copy_done(move)
    assert get_roles_by_copy(world) == {move: Role.AUTHORITATIVE}
    assert not world.state.holds[ref].lost


@pytest.mark.parametrize("cause", ["failed", "deadline", "other bytes", "target lapses"])
def test_group_is_lost_if_move_fails_after_source_loss(world: DirectoryHarness, cause: str) -> None:
    copy = world.put("A")
    ref = world.ref("A")
    move = world.start_move("A")
    world.report_copy_lost(copy)
    ABORTS[cause](world, move)
    group = world.state.groups.get(group_id_of("A"))
    assert group is None or (
        group.state in (State.EVICTING, State.EVICTED) and group.reason is Reason.LOST
    )
    world.expect_refusal(commands.Unref(ref), "HoldLost")


def test_new_replica_is_promoted_if_move_fails_after_losing_source(world: DirectoryHarness) -> None:
    """A verified copy exists, so declaring the group LOST would discard good data."""
    copy = world.put("A")
    move = world.start_move("A")
    replica = world.execute(commands.Replicate(group_id_of("A"), N3)).copy
    world.report_copy_lost(copy)
    world.report_copy_done(replica)
    world.pin("A")
    world.report_copy_failed(move)
    assert world.is_in_state("A", State.LOCAL)
    assert get_roles_by_copy(world) == {replica: Role.AUTHORITATIVE, move: Role.FREEING}


def test_source_loss_after_move_commit_is_harmless(world: DirectoryHarness) -> None:
    copy = world.put("A")
    move = world.move_and_commit("A")
    epoch = world.get_group("A").epoch
    world.report_copy_lost(copy)
    assert get_roles_by_copy(world) == {move: Role.AUTHORITATIVE}
    assert world.get_group("A").epoch == epoch


def test_move_commits_after_source_lease_expires(world: DirectoryHarness) -> None:
    copy = world.put("A")
    move = world.start_move("A")
    world.expire_node_lease(N1)
    world.report_copy_done(move)
    assert get_roles_by_copy(world) == {copy: Role.RETIRING, move: Role.AUTHORITATIVE}
    world.register(N1)
    world.tick(1)
    assert world.role_of(copy) is Role.FREEING


def test_move_back_reuses_old_source_copy_without_transfer(world: DirectoryHarness) -> None:
    copy = world.put("A")
    move = world.move_and_commit("A")
    epoch = world.get_group("A").epoch
    world.advance(300)
    accepted = world.execute(commands.Move(group_id_of("A"), N1))
    assert (accepted.done, accepted.move) == (True, copy)
    assert get_roles_by_copy(world) == {copy: Role.AUTHORITATIVE, move: Role.RETIRING}
    assert world.get_group("A").epoch > epoch
    assert len(world.sent_orders(orders.Fetch)) == 1


def test_move_back_never_reuses_copy_being_deleted(world: DirectoryHarness) -> None:
    """The `Free` order may still be in flight (see "Free in flight" in why.md)."""
    copy = world.put("A")
    world.move_and_commit("A")
    world.advance(600)
    assert world.role_of(copy) is Role.FREEING
    back = world.start_move("A", N1)
    assert back != copy
    assert world.role_of(copy) is Role.FREEING
    world.send_inventory(N1)
    assert world.role_of(copy) is Role.FREEING


def test_move_to_replica_promotes_it(world: DirectoryHarness) -> None:
    copy = world.put("A")
    replica = world.add_replica("A")
    accepted = world.execute(commands.Move(group_id_of("A"), N2))
    assert (accepted.done, accepted.move) == (True, replica)
    assert get_roles_by_copy(world) == {copy: Role.RETIRING, replica: Role.AUTHORITATIVE}


def test_eviction_keeps_record_of_pinned_old_source_copy(world: DirectoryHarness) -> None:
    """If the record became EVICTED, the next inventory would free the pinned copy.

    See "Pinned old copy" in why.md.
    """
    copy = world.put("A")
    hold = world.pin("A")
    move = world.move_and_commit("A", N2, allow_pinned=True)
    world.execute(commands.Evict(group_id_of("A")))
    world.report_freed(move)
    assert world.is_in_state("A", State.EVICTING)
    world.send_inventory(N1)
    world.advance(2_000)
    assert world.role_of(copy) is Role.RETIRING
    world.execute(commands.Unpin(hold))
    world.tick()
    world.report_freed(copy)
    assert world.is_in_state("A", State.EVICTED)


@pytest.mark.parametrize(
    ("policy", "reason"),
    [
        (MovePolicy.WAIT, "MoveInProgress"),
        (MovePolicy.TARGET, "MoveInProgress"),
        (MovePolicy.RECOMPUTE, "Recompute"),
    ],
)
def test_pin_during_move_is_refused_under_wait_or_recompute_policy(
    world: DirectoryHarness, policy: MovePolicy, reason: str
) -> None:
    world.put("A")
    move = world.start_move("A")
    refusal = world.expect_refusal(commands.Pin(group_id_of("A"), policy=policy), reason)
    assert refusal.holder == ("" if reason == "Recompute" else f"move {move}")
    world.report_copy_done(move)
    assert world.execute(commands.Pin(group_id_of("A"), policy=policy)).route.copy == move


def test_pin_during_move_uses_source_copy_by_default(world: DirectoryHarness) -> None:
    copy = world.put("A")
    move = world.start_move("A")
    pinned = world.execute(commands.Pin(group_id_of("A")))
    assert isinstance(pinned, Pinned)
    assert (pinned.route.copy, pinned.route.moving) == (copy, True)
    world.report_copy_done(move)
    assert world.role_of(copy) is Role.RETIRING


def test_pin_with_cancel_policy_aborts_move_and_uses_source_copy(world: DirectoryHarness) -> None:
    copy = world.put("A")
    move = world.start_move("A")
    pinned = world.execute(commands.Pin(group_id_of("A"), policy=MovePolicy.CANCEL))
    assert (pinned.route.copy, pinned.route.moving) == (copy, False)
    assert world.role_of(move) is Role.FREEING


@pytest.mark.parametrize("case", ["the target", "nothing known", "a leaving group"])
def test_refused_pin_does_not_cancel_move(world: DirectoryHarness, case: str) -> None:
    """A refusal changes nothing (REFUSE-1), even for a `Pin` that would also cancel a move."""
    world.put("A")
    if case == "a leaving group":
        world.ref("A")
    move = world.start_move("A")
    if case == "a leaving group":
        world.execute(commands.Evict(group_id_of("A"), wait=True))
        world.expect_refusal(commands.Pin(group_id_of("A"), policy=MovePolicy.CANCEL), "Leaving")
    else:
        copy = move if case == "the target" else CopyId(0, 1, 7)
        world.expect_refusal(commands.Pin(group_id_of("A"), copy, MovePolicy.CANCEL), "StaleCopy")
    assert world.get_group("A").target == move


def test_waiting_reader_is_notified_when_move_ends(world: DirectoryHarness) -> None:
    world.put("A")
    move = world.start_move("A")
    assert (
        world.step(
            commands.Await(CLIENT, "w", "settled", group_id_of("A"), move, timeout_ms=10_000)
        ).reply
        == ()
    )
    world.report_copy_done(move)
    (response,) = [reply.message for reply in world.ready.reply]
    assert isinstance(response, Told)
    assert response.answer == Awaited(
        group_id_of("A"), "settled", int(State.LOCAL), world.get_group("A").epoch, Reason.NONE
    )


def test_corrupt_copies_are_counted(world: DirectoryHarness) -> None:
    world.report_copy_lost(world.put("A"), Reason.CORRUPT)
    world.report_copy_lost(world.put("B"))
    assert (world.get_counter("copies_rotten"), world.get_counter("authorities_lost")) == (1, 2)


def test_replica_becomes_readable_and_is_freed_after_drop(world: DirectoryHarness) -> None:
    copy = world.put("A")
    epoch = world.get_group("A").epoch
    accepted = world.execute(commands.Replicate(group_id_of("A"), N2))
    assert isinstance(accepted, ReplicaAccepted)
    assert world.execute(commands.Pin(group_id_of("A"), near=N2)).route.copy == copy
    world.report_copy_done(accepted.copy)
    assert world.get_group("A").epoch == epoch, "adding a replica must not raise the epoch"
    hold = world.execute(commands.Pin(group_id_of("A"), near=N2)).hold
    assert world.state.holds[hold].copy == accepted.copy
    world.execute(commands.DropReplica(group_id_of("A"), accepted.copy))
    world.advance(1_000)
    assert world.role_of(accepted.copy) is Role.RETIRING
    world.execute(commands.Unpin(hold))
    world.tick()
    assert world.role_of(accepted.copy) is Role.FREEING


def test_failed_replica_leaves_group_unchanged(world: DirectoryHarness) -> None:
    world.put("A")
    replica = world.execute(commands.Replicate(group_id_of("A"), N2)).copy
    epoch = world.get_group("A").epoch
    world.report_copy_failed(replica)
    assert (world.get_group("A").state, world.get_group("A").epoch) == (State.LOCAL, epoch)
    assert world.role_of(replica) is Role.FREEING


def test_invalid_replica_commands_are_refused(world: DirectoryHarness) -> None:
    world.put("A")
    world.expect_refusal(commands.Replicate(group_id_of("A"), N1), "AlreadyThere")
    world.expect_refusal(commands.Replicate(group_id_of("A"), STORE), "BadRequest")
    world.expect_refusal(commands.Replicate(group_id_of("B"), N2), "UnknownGroup")
    world.expect_refusal(
        commands.DropReplica(group_id_of("A"), world.state.copies[group_id_of("A")][0].id),
        "StaleCopy",
    )
    world.expect_refusal(commands.DropReplica(group_id_of("A"), CopyId(0, 1, 0)), "StaleCopy")


def test_replica_without_named_target_goes_to_node_with_store_access() -> None:
    world = DirectoryHarness(N1, N3, stores=10)
    world.register(N2, stores=())
    world.put("A", node=N1)
    world.report_copy_done(world.start_move("A", STORE))
    world.put("B", node=N1)
    accepted = world.execute(commands.Replicate(group_id_of("A"), NodeName("")))
    assert world.get_copy(accepted.copy).node == N3, "n2 is as empty, but can't reach the store"
    world.expect_refusal(commands.Replicate(group_id_of("A"), NodeName("")), "AlreadyThere")
    world.report_copy_done(accepted.copy)
    assert world.execute(commands.Pin(group_id_of("A"))).route.copy == accepted.copy
    world.execute(commands.Drain(N1))
    world.execute(commands.Drain(N2))
    world.execute(commands.Drain(N3))
    world.expect_refusal(commands.Replicate(group_id_of("B"), NodeName("")), "NodeNotReady")


def test_failed_replica_does_not_affect_concurrent_move(world: DirectoryHarness) -> None:
    world.put("A")
    move = world.start_move("A", N2)
    replica = world.execute(commands.Replicate(group_id_of("A"), N3)).copy
    world.report_copy_failed(replica)
    assert world.get_group("A").target == move
    world.report_copy_done(move)
    assert get_roles_by_copy(world)[move] is Role.AUTHORITATIVE


@pytest.mark.parametrize("phase", ["begun", "committed", "freeing", "aborted"])
@pytest.mark.parametrize("order_lost", [False, True])
def test_restart_in_any_move_phase_leaves_one_owner_and_no_leak(
    world: DirectoryHarness, phase: str, order_lost: bool
) -> None:
    copy = world.put("A")
    move = world.start_move("A")
    if phase in ("committed", "freeing"):
        world.report_copy_done(move)
    if phase == "freeing":
        world.advance(600)
    if phase == "aborted":
        world.report_copy_failed(move)
    inventories = {N1: world.expected_inventory(N1), N2: world.expected_inventory(N2), N3: []}
    if order_lost and phase == "begun":
        inventories[N2] = []
    if order_lost and phase == "freeing":
        inventories[N1] = [make_inventory_entry(copy)]
    world.restart(pause_ms=2_000)
    for name, entries in inventories.items():
        world.send_heartbeat(name, 0)
        world.send_inventory(name, entries)
    if phase == "begun" and not order_lost:
        world.report_copy_done(move)
    for _ in range(3):
        world.advance(600)
        for listed in list(world.state.copies[group_id_of("A")]):
            if listed.role is Role.FREEING:
                assert any(order.copy == listed.id for order in world.sent_orders(orders.Free))
                world.report_freed(listed.id)
    owner = (
        move if phase in ("committed", "freeing") or (phase == "begun" and not order_lost) else copy
    )
    assert get_roles_by_copy(world) == {owner: Role.AUTHORITATIVE}
    assert world.is_in_state("A", State.LOCAL)
