"""Promotion of a RETIRING copy after the loss of the owner (C38 in tests/cases).

A RETIRING copy of the current content is kept while no other copy is readable.
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as commands
from pinfold.core import orders
from pinfold.core.answers import Created, EvictAccepted
from pinfold.core.ids import CopyId, Reason, Role, State
from tests.core.directory.records.test_migration import get_roles_by_copy
from tests.support.directory_harness import (
    MANIFEST,
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)

GRACE_MS = 5_000
"""A grace period longer than a node lease, so that the old copy still exists when a crash is
detected.

With a shorter one, the old copy would help only if a node reported the loss or restarted in time.
"""


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness(N1, N2, N3, stores=100, absent_limit_ms=10_000, grace_ms=GRACE_MS)


def put_and_move(world: DirectoryHarness) -> tuple[CopyId, CopyId]:
    """Put A on n1 and move it to n2. Return the RETIRING copy and the authoritative one."""
    return world.put("A"), world.move_and_commit("A")


def test_retiring_copy_is_promoted_if_new_owner_loses_group(world: DirectoryHarness) -> None:
    old, new = put_and_move(world)
    hold = world.ref("A")
    epoch = world.get_group("A").epoch
    world.report_copy_lost(new)
    assert world.is_in_state("A", State.LOCAL)
    assert get_roles_by_copy(world) == {old: Role.AUTHORITATIVE}
    assert world.get_copy(old).due == 0
    assert world.get_group("A").epoch > epoch
    assert not world.state.holds[hold].lost
    world.advance(2 * GRACE_MS)
    assert world.execute(commands.Pin(group_id_of("A"))).route.copy == old


def test_old_copy_becomes_authoritative_after_long_owner_outage(
    world: DirectoryHarness,
) -> None:
    old, new = put_and_move(world)
    ref = world.ref("A")
    world.expire_node_lease(N2)
    world.advance(5_000)
    assert get_roles_by_copy(world) == {old: Role.RETIRING, new: Role.AUTHORITATIVE}
    world.expect_refusal(commands.Pin(group_id_of("A")), "Unreadable")
    world.advance(6_000)
    assert get_roles_by_copy(world) == {old: Role.AUTHORITATIVE}
    assert not world.state.holds[ref].lost
    world.pin("A")


def test_old_copy_is_kept_while_owners_lease_expiry_is_in_progress() -> None:
    world = DirectoryHarness(N1, N2, N3, housekeeping_items=4)
    for number in range(12):
        world.put(f"other {number}", N2)
    old, new = put_and_move(world)
    world.send_heartbeat(N2, last=True)
    world.advance(2_000)
    assert world.get_copy(new).absent
    assert get_roles_by_copy(world) == {old: Role.RETIRING, new: Role.AUTHORITATIVE}
    world.register(N2, "b2", ready=False)
    world.send_inventory(N2, [])
    world.advance(4_000)
    assert get_roles_by_copy(world) == {old: Role.AUTHORITATIVE}


def test_old_copy_can_become_authoritative_after_restart(world: DirectoryHarness) -> None:
    old, _ = put_and_move(world)
    world.expire_node_lease(N2)
    world.restart()
    for name in (N1, N3):
        world.send_heartbeat(name)
        world.send_inventory(name)
    world.advance(11_000)
    assert get_roles_by_copy(world) == {old: Role.AUTHORITATIVE}


def test_retiring_copy_is_freed_when_owner_returns(world: DirectoryHarness) -> None:
    """The directory does not poll while it waits for the owner."""
    old, new = put_and_move(world)
    world.expire_node_lease(N2)
    world.advance(GRACE_MS)
    assert world.ready.alarm is not None
    assert world.ready.alarm > world.now + 100
    world.register(N2)
    assert world.ready.alarm == world.now
    world.tick()
    assert get_roles_by_copy(world) == {old: Role.FREEING, new: Role.AUTHORITATIVE}


def test_old_copy_takes_over_if_its_node_rejoins_before_deadline(world: DirectoryHarness) -> None:
    """Both nodes become unreachable. In a second outage no copy returns, and the group is lost."""
    old, _ = put_and_move(world)
    ref = world.ref("A")
    world.expire_node_lease(N1)
    world.expire_node_lease(N2)
    world.advance(3_000)
    world.register(N1)
    assert world.role_of(old) is Role.RETIRING
    world.advance(8_000)
    assert get_roles_by_copy(world) == {old: Role.AUTHORITATIVE}
    world.expire_node_lease(N1)
    world.advance(11_000)
    world.expect_refusal(commands.Unref(ref), "HoldLost")
    assert group_id_of("A") not in world.state.groups


def test_recreating_group_frees_old_copy_kept_as_fallback(world: DirectoryHarness) -> None:
    old, new = put_and_move(world)
    world.expire_node_lease(N2)
    created = world.execute(commands.Create(make_spec("A"), N3))
    assert isinstance(created, Created)
    world.advance(GRACE_MS)
    assert world.role_of(old) is Role.FREEING
    world.report_write_verified(created.copy, OTHER_MANIFEST)
    world.report_copy_lost(created.copy)
    assert world.role_of(new) is Role.RETIRING
    assert world.role_of(old) is Role.FREEING
    assert world.is_in_state("A", State.EVICTING)


def test_pinned_copy_with_outdated_data_is_not_promoted(world: DirectoryHarness) -> None:
    old, _ = put_and_move(world)
    pin = world.execute(commands.Pin(group_id_of("A"))).hold
    assert world.state.holds[pin].copy != old
    world.expire_node_lease(N2)
    created = world.execute(commands.Create(make_spec("A"), N3))
    world.report_write_verified(created.copy, OTHER_MANIFEST)
    world.register(N2)
    world.report_copy_lost(created.copy)
    assert world.is_in_state("A", State.EVICTING)
    assert Role.AUTHORITATIVE not in get_roles_by_copy(world).values()


def test_eviction_frees_old_copy_kept_as_fallback(world: DirectoryHarness) -> None:
    old, _ = put_and_move(world)
    world.expire_node_lease(N2)
    assert isinstance(world.execute(commands.Evict(group_id_of("A"))), EvictAccepted)
    assert get_roles_by_copy(world) == {old: Role.FREEING}


def test_pinned_copy_of_evicted_group_is_not_promoted(world: DirectoryHarness) -> None:
    old = world.put("A")
    world.pin("A")
    world.execute(commands.Move(group_id_of("A"), N2, allow_pinned=True))
    new = world.get_group("A").target
    world.report_copy_done(new)
    assert isinstance(world.execute(commands.Evict(group_id_of("A"))), EvictAccepted)
    assert get_roles_by_copy(world) == {old: Role.RETIRING, new: Role.FREEING}
    world.report_freed(new)
    assert get_roles_by_copy(world) == {old: Role.RETIRING}
    assert world.is_in_state("A", State.EVICTING)


def test_replica_is_promoted_before_retiring_copy(world: DirectoryHarness) -> None:
    old, new = put_and_move(world)
    replica = world.add_replica("A", N3)
    world.report_copy_lost(new)
    assert get_roles_by_copy(world) == {old: Role.RETIRING, replica: Role.AUTHORITATIVE}
    world.advance(GRACE_MS)
    assert world.role_of(old) is Role.FREEING


def test_old_shared_store_copy_takes_over_when_node_copy_is_lost(world: DirectoryHarness) -> None:
    world.put("A")
    stored = world.move_and_commit("A", STORE)
    world.advance(GRACE_MS)
    back = world.move_and_commit("A", N2)
    assert world.is_in_state("A", State.LOCAL)
    world.report_copy_lost(back)
    assert world.is_in_state("A", State.REMOTE)
    assert get_roles_by_copy(world)[stored] is Role.AUTHORITATIVE


def test_promoting_retiring_copy_aborts_current_move(world: DirectoryHarness) -> None:
    old, new = put_and_move(world)
    world.advance(300)
    third = world.start_move("A", N3)
    world.report_copy_lost(new)
    assert world.is_in_state("A", State.LOCAL)
    assert get_roles_by_copy(world) == {old: Role.AUTHORITATIVE, third: Role.FREEING}


def test_copy_on_rejoined_node_takes_over_after_failed_move(
    world: DirectoryHarness,
) -> None:
    """The RETIRING copy is absent when the source is lost, and returns before the move fails."""
    old, new = put_and_move(world)
    world.expire_node_lease(N1)
    move = world.start_move("A", N3)
    world.report_copy_lost(new)
    assert world.is_in_state("A", State.MIGRATING_OUT)
    world.register(N1)
    world.advance(2_000)
    assert world.role_of(old) is Role.RETIRING
    world.report_copy_failed(move)
    assert world.is_in_state("A", State.LOCAL)
    assert get_roles_by_copy(world) == {old: Role.AUTHORITATIVE, move: Role.FREEING}


def test_move_that_commits_after_losing_source_frees_retiring_copy(world: DirectoryHarness) -> None:
    old, new = put_and_move(world)
    world.expire_node_lease(N1)
    move = world.start_move("A", N3)
    world.report_copy_lost(new)
    world.register(N1)
    world.report_copy_done(move)
    world.tick()
    assert get_roles_by_copy(world) == {old: Role.FREEING, move: Role.AUTHORITATIVE}


def test_replica_removal_is_deferred_while_owner_is_unreachable(world: DirectoryHarness) -> None:
    owner = world.put("A", N2)
    replica = world.add_replica("A", N1)
    world.expire_node_lease(N2)
    world.execute(commands.DropReplica(group_id_of("A"), replica))
    world.advance(2_000)
    assert get_roles_by_copy(world) == {owner: Role.AUTHORITATIVE, replica: Role.RETIRING}
    world.advance(10_000)
    assert get_roles_by_copy(world)[replica] is not Role.FREEING
    assert owner not in get_roles_by_copy(world)
    assert world.get_group("A").state in (State.LOCAL, State.MIGRATING_OUT)


def test_retiring_copy_with_wrong_manifest_is_not_promoted(world: DirectoryHarness) -> None:
    old, new = put_and_move(world)
    world.expire_node_lease(N1)
    world.register(N1, ready=False)
    world.send_inventory(N1, [make_inventory_entry(old, manifest=OTHER_MANIFEST)])
    assert world.role_of(old) is None
    world.report_copy_lost(new)
    assert group_id_of("A") not in world.state.groups or world.get_group("A").reason is Reason.LOST


def test_pinned_outdated_copy_is_not_treated_as_corrupt_on_rejoin(
    world: DirectoryHarness,
) -> None:
    """The manifest differs because the group was rewritten, not because the copy is corrupt."""
    old = world.put("A")
    world.pin("A")
    world.expire_node_lease(N1)
    created = world.execute(commands.Create(make_spec("A"), N2))
    world.report_write_verified(created.copy, OTHER_MANIFEST)
    world.register(N1, ready=False)
    world.send_inventory(N1, [make_inventory_entry(old, manifest=MANIFEST)])
    assert get_roles_by_copy(world) == {old: Role.RETIRING, created.copy: Role.AUTHORITATIVE}


def test_eviction_does_not_treat_fallback_copy_as_free_space() -> None:
    """The RETIRING copy is kept while the owner is unreachable, so a create evicts another
    group.
    """
    world = DirectoryHarness(N1, N2, capacity=2, high=1000, low=1000, grace_ms=GRACE_MS)
    old, _ = put_and_move(world)
    other = world.put("B", N1)
    world.expire_node_lease(N2)
    world.advance(GRACE_MS)
    world.expect_refusal(commands.Create(make_spec("C"), N1), "NoSpace")
    world.tick()
    assert world.role_of(old) is Role.RETIRING
    assert world.role_of(other) is Role.FREEING


def test_promoted_copy_never_gets_free_order() -> None:
    world = DirectoryHarness(N1, N2)
    old, new = put_and_move(world)
    world.register(N2, boot="b2", ready=False)
    world.send_inventory(N2, ())
    world.advance(3_000)
    assert new not in get_roles_by_copy(world)
    assert orders.Free(old) not in world.sent_orders(orders.Free)
