"""References that an error path fails to release."""

import sys
from collections.abc import Callable

from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.core import commands as commands
from pinfold.core import orders, reports
from pinfold.core.answers import EvictAccepted, MoveAccepted
from pinfold.core.effects import CloneInstance
from pinfold.core.ids import NO_COPY, CopyId, Reason, Role, State, Tier
from pinfold.core.node.allocator import count_slots
from pinfold.testing import make_sample
from tests.cases.helpers import (
    advance_and_complete_frees,
    confirm_all_pending_frees,
    count_freed_reports,
    pin_and_unpin,
    used_slots,
)
from tests.support.directory_harness import N1, N2, STORE, DirectoryHarness, group_id_of
from tests.support.node_harness import (
    NodeHarness,
    block_content,
    make_config,
    make_copy_id,
    make_spec,
    manifest_of,
)

C1, C5 = make_copy_id(1), make_copy_id(5)


def make_node_under_pressure(copies: int = 4) -> NodeHarness:
    """Return a node with `copies` copies of two blocks each in eight DRAM slots.

    Four copies fill DRAM, so the first copy's demotion to SSD is pending.
    """
    world = NodeHarness(make_config(local_moves_max=1, promote=False))
    world.register()
    for number in range(1, copies + 1):
        world.put(make_copy_id(number), str(number))
    return world


def count_access_guards_per_instance(world: NodeHarness, copy: CopyId) -> list[int]:
    """Return the number of guards on each of a copy's instances."""
    state = world.node.state
    return [
        state.guard_counts.get((copy, place.instance.tier), 0)
        for place in state.copies[copy].places
    ]


def test_c07_tier_move_leaks_no_reference_to_its_source() -> None:
    """LMCache #1756.

    A no-op codec returned the caller's buffer with an extra reference that was never released. Once
    memory was full, nothing counted as evictable.

    In pinfold, the running storage operation is the only reference. It guards source and target
    once each, until it succeeds or fails. A tier keeps no reference to the buffers passed to it.

    Source: LMCache/LMCache issue #1756. Checks: USE-1; Guards; Tiering within a node.
    """
    endings: list[Callable[[NodeHarness, CloneInstance], object]] = [
        NodeHarness.complete_io,
        lambda world, clone: world.fail_io(clone, Reason.FAILED),
        lambda world, clone: world.fail_io(clone, Reason.NO_SPACE),
    ]
    for end_clone in endings:
        world = make_node_under_pressure()
        clone = world.oldest_operation(CloneInstance)
        assert count_access_guards_per_instance(world, C1) == [1, 1]
        end_clone(world, clone)
        assert set(count_access_guards_per_instance(world, C1)) == {0}
        world.complete_all_io()
        assert len(count_access_guards_per_instance(world, C1)) == 1
        assert world.read(C1).data == (block_content("1", 0), block_content("1", 1))
        before = world.used_slots(Tier.DRAM) + world.used_slots(Tier.SSD)
        world.send_order(orders.Free(C1))
        world.complete_all_io()
        assert count_freed_reports(world, C1) == 1
        assert world.used_slots(Tier.DRAM) + world.used_slots(Tier.SSD) == before - 2

    spilled = make_node_under_pressure(1)
    spilled.send_order(orders.Spill(C5, make_spec("1"), manifest_of("1"), C1, STORE, 5_000))
    assert count_access_guards_per_instance(spilled, C1) == [1]
    spilled.fail_io(spilled.oldest_operation(CloneInstance))
    assert count_access_guards_per_instance(spilled, C1) == [0]

    sample = make_sample(1)
    tier = MemoryTier()
    buffers = [bytearray(block) for block in sample.data]
    before_refs = [sys.getrefcount(buffer) for buffer in buffers]
    tier.write(sample.instance, sample.spec, sample.blocks, sample.checksums, tuple(buffers))
    tier.verify(sample.instance, sample.spec, sample.manifest)
    tier.load(sample.instance, sample.spec, sample.blocks)
    assert [sys.getrefcount(buffer) for buffer in buffers] == before_refs


def test_c08_failed_demotion_or_spill_leaks_nothing() -> None:
    """LMCache #3554.

    The background writer released its reference, its pending flag and its space only after a
    successful write. After an I/O error, the memory leaked, the key could never be stored again,
    and the disk looked fuller than it was.

    In pinfold, a failed demotion leaves the copy in place, occupies no slots in the lower tier, and
    is retried later. A failed spill restores the shared store's usage once the partial object is
    deleted, and may be requested again.

    Source: LMCache/LMCache PR #3554. Checks: CAP-1, REFUSE-1; Capacity; Tiering within a node;
    Migration.
    """
    for reason in (Reason.FAILED, Reason.NO_SPACE):
        world = make_node_under_pressure()
        world.fail_io(world.oldest_operation(CloneInstance), reason)
        world.complete_all_io()
        assert world.used_slots(Tier.SSD) == 0
        assert world.node.state.moves == {}
        assert world.read(C1).tier is Tier.DRAM
        assert not world.pending_operations(CloneInstance)
        world.tick(world.node.config.move_retry_ms)
        world.complete_io(world.oldest_operation(CloneInstance))
        world.complete_all_io()
        assert any(
            isinstance(fact, reports.TierChanged) for fact in world.items_reported_to_directory()
        )
        places = [place for copy in world.node.state.copies.values() for place in copy.places]
        ssd = sum(count_slots(place.slots) for place in places if place.instance.tier is Tier.SSD)
        assert world.used_slots(Tier.SSD) == ssd > 0

    directory = DirectoryHarness(stores=10)
    directory.put("A")
    for attempt in (1, 2):
        spill = directory.start_move("A", STORE)
        assert used_slots(directory, STORE) == 1
        directory.report_copy_failed(spill)
        assert directory.is_in_state("A", State.LOCAL)
        confirm_all_pending_frees(directory)
        assert used_slots(directory, STORE) == 0
        pin_and_unpin(directory, "A")
        directory.expect_refusal(commands.Move(group_id_of("A"), STORE), "MoveTooSoon")
        directory.advance(1_000 * attempt)
    assert isinstance(directory.execute(commands.Move(group_id_of("A"), STORE)), MoveAccepted)


def expire_target_lease(world: DirectoryHarness, move: CopyId) -> None:
    world.expire_node_lease(N2)


def restart_target_without_its_data(world: DirectoryHarness, move: CopyId) -> None:
    world.register(N2, boot="b2")


def fail_move(world: DirectoryHarness, move: CopyId) -> None:
    world.report_copy_failed(move)


def cancel_move(world: DirectoryHarness, move: CopyId) -> None:
    world.execute(commands.CancelMove(group_id_of("A"), move))


def exceed_move_deadline(world: DirectoryHarness, move: CopyId) -> None:
    world.advance(world.config.move_ms + 500)


def test_c09_failed_move_leaves_no_hold_on_source() -> None:
    """Mooncake #3402 (fixed by #3443).

    Starting a move took a hold on the source. If the target disappeared, the error path erased the
    task and released the quota but not the hold, so the copy stayed busy forever.

    In pinfold, a move's claim on its source is part of the group's record. However the move ends,
    the same commit releases the source and starts freeing the target. Late messages about the move
    are refused, and no cleanup is left to a timer.

    Source: kvcache-ai/Mooncake issue #3402 (fix PR #3443). Checks: MOVE-1, HOLD-1, CAP-1;
    Migration; Node leases and rejoining.
    """
    for break_move in (
        expire_target_lease,
        restart_target_without_its_data,
        fail_move,
        cancel_move,
        exceed_move_deadline,
    ):
        world = DirectoryHarness()
        copy = world.put("A")
        epoch = world.get_group("A").epoch
        move = world.start_move("A")
        assert (used_slots(world, N1), used_slots(world, N2)) == (1, 1)
        incarnation = world.incarnation_of(N2)
        break_move(world, move)
        group = world.get_group("A")
        assert group.state is State.LOCAL, break_move
        assert group.epoch > epoch
        assert world.role_of(copy) is Role.AUTHORITATIVE
        assert group.target == group.source == NO_COPY
        assert world.state.timed.keys() <= {move}
        confirm_all_pending_frees(world)
        assert used_slots(world, N2) == 0

        world.expect_refusal(commands.CancelMove(group_id_of("A"), move), "StaleMove")
        world.send_node_report(N2, reports.CopyDone(move, b"m" * 16), incarnation=incarnation)
        assert world.role_of(copy) is Role.AUTHORITATIVE
        pin_and_unpin(world, "A")
        before = dict(world.state.copies)
        world.advance(2_000)
        assert world.state.copies == before
        assert isinstance(world.execute(commands.Evict(group_id_of("A"))), EvictAccepted)
        advance_and_complete_frees(world)
        assert world.state.groups == {}
        assert world.state.used == {}
