"""Bug cases about atomicity: a partially applied state change must never be visible."""

import random

from pinfold.core import commands as commands
from pinfold.core import reports
from pinfold.core.answers import (
    CommandCancelled,
    EvictAccepted,
    MoveAccepted,
    MoveCancelled,
    Refused,
)
from pinfold.core.ids import NO_COPY, Reason, State
from tests.cases.helpers import confirm_all_pending_frees
from tests.support.directory_harness import MANIFEST, N1, N2, N3, DirectoryHarness, group_id_of


def current_epoch(world: DirectoryHarness) -> int:
    group = world.state.groups.get(group_id_of("G"))
    return 0 if group is None else group.epoch


def run_random_move_events(world: DirectoryHarness, seed: int) -> tuple[int, int]:
    """Apply 100 random moves, move results and cancellations to one group.

    Return the number of accepted decisions and the number of epoch changes.
    """
    rng = random.Random(seed)
    sessions = [world.open_session() for _ in range(4)]
    accepted = changed = 0
    for _ in range(100):
        session = rng.choice(sessions)
        target = (
            world.state.groups[group_id_of("G")].target
            if group_id_of("G") in world.state.groups
            else NO_COPY
        )
        before = current_epoch(world)
        group_before = world.state.groups.get(group_id_of("G"))
        action = rng.choice(("move", "move", "cancel", "done", "failed", "cancel stale"))
        if action == "move":
            response = world.execute(
                commands.Move(group_id_of("G"), rng.choice((N1, N2, N3))), session
            )
            accepted += isinstance(response, MoveAccepted)
        elif action in ("cancel", "cancel stale"):
            move = target if action == "cancel" else world.state.copies[group_id_of("G")][0].id
            accepted += isinstance(
                world.execute(commands.CancelMove(group_id_of("G"), move), session), MoveCancelled
            )
        elif target != NO_COPY:
            fact = (
                reports.CopyDone(target, MANIFEST)
                if action == "done"
                else reports.CopyFailed(target, Reason.FAILED)
            )
            for _ in range(2):  # each report is delivered twice
                world.send_node_report(
                    world.get_copy(target).node if target in world.state.group_of else N1, fact
                )
            accepted += 1
        changed += current_epoch(world) != before
        assert group_before is not None
        world.advance(rng.choice((0, 0, 500)))
        confirm_all_pending_frees(world)
    return accepted, changed


def test_c105_concurrent_moves_and_cancels_are_atomic() -> None:
    """transitions #640, #639.

    Several tasks could take one transition together, because callbacks were awaited between the
    check and the state change. Cancelling the running task left its queue blocked, so later
    triggers were stored but never run.

    In pinfold, the preconditions, the change and the response are one step. One of two moves is
    accepted, whether they come in one batch or from two sessions. A cancellation takes effect
    entirely before or after its command. Each accepted decision changes the epoch exactly once.

    Source: pytransitions/transitions issue #640, #639. Checks: MOVE-1, EPOCH-1, ONCE-1;
    Exactly-once, ordered commands; Migration.
    """
    world = DirectoryHarness(N1, N2, N3, backoff_ms=0)
    world.put("G")
    other = world.open_session()
    first = world.execute(commands.Move(group_id_of("G"), N2))
    second = world.execute(commands.Move(group_id_of("G"), N3), other)
    assert isinstance(first, MoveAccepted)
    assert isinstance(second, Refused)
    assert second.refusal.reason == "MoveInProgress"
    world.report_copy_done(first.move)
    confirm_all_pending_frees(world)
    batch = world.execute(
        commands.Batch(
            (
                commands.Move(group_id_of("G"), N3),
                commands.Move(group_id_of("G"), N1),
                commands.Evict(group_id_of("none")),
            )
        )
    )
    kinds = [type(item) for item in batch.items]
    assert kinds == [MoveAccepted, Refused, Refused]

    # A `Cancel` has the same sequence number as the command that it cancels. If the `Cancel`
    # arrives first, the command has no effect. If it arrives second, it gets the command's
    # response.
    before = current_epoch(world)
    early = world.next_command(commands.Cancel(), other)
    assert isinstance(world.send_command(early).answer, CommandCancelled)
    late = world.next_command(commands.Evict(group_id_of("G")), other, sequence=early.sequence)
    assert isinstance(world.send_command(late).answer, CommandCancelled)
    assert current_epoch(world) == before
    world.sequences[other] = early.sequence
    evict = world.next_command(commands.Evict(group_id_of("G")), other)
    answered = world.send_command(evict)
    assert isinstance(answered.answer, EvictAccepted)
    cancel = world.next_command(commands.Cancel(), other, sequence=evict.sequence)
    assert world.send_command(cancel) == answered
    assert not world.is_in_state("G", State.LOCAL)

    for seed in range(6):
        world = DirectoryHarness(N1, N2, N3, backoff_ms=0)
        world.put("G")
        accepted, changed = run_random_move_events(world, seed)
        assert accepted == changed > 10
