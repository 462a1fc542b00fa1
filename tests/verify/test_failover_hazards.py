"""Simulator faults, each scheduled to hit one failover hazard (specs/failure_model.md)."""

import pytest

from pinfold.core.commands import Locate
from pinfold.verify.simulator import actions, fault_actions
from pinfold.verify.simulator.config import DIRECTORY, ClusterShape
from pinfold.verify.simulator.model import CLIENTS, SPECS, Run
from pinfold.verify.simulator.quiescence import quiesce_and_check

GROUP = SPECS[0].group
LONG = len(actions.FAULT_DURATIONS_MS) - 1


def start_simulation_with_group(**shape):
    run = Run(ClusterShape(**shape))
    run.start()
    actions.put_group(run, client=0, group=0, place=1, flag=0, timeout=3)
    actions.advance_time_by_long_pause(run, 300)
    return run, run.world


def test_leader_deposed_after_failed_commit_claims_no_term():
    run, world = start_simulation_with_group()
    old = world.members[DIRECTORY]
    fault_actions.fill_metadata_store(run, 3)
    actions.put_group(run, client=0, group=1, place=1, flag=0, timeout=3)
    actions.advance_time_by_long_pause(run, 300)
    assert not old.loop.has_term
    fault_actions.start_second_directory(run, LONG)
    world.pause(old)
    actions.advance_time_by_long_pause(run, 1_000)
    world.resume(old)
    actions.advance_time_by_long_pause(run, 100)
    assert world.store.term == world.directory.state.meta.term
    assert not world.is_alive(old)
    quiesce_and_check(run)


def test_deposed_leader_answers_no_query():
    run, world = start_simulation_with_group()
    fault_actions.start_second_directory(run, LONG)
    responses = []
    world.wire.port("reader")
    world.on_message["reader"] = responses.append
    for member in (world.deposed, world.members[DIRECTORY]):
        member.inbox.append(("reader", Locate("reader", "token", (GROUP,))))
    actions.advance_time_by_long_pause(run, 100)
    assert [response.term for response in responses] == [2]
    quiesce_and_check(run)


def test_deposed_leader_cannot_end_newer_session():
    """The deposed leader still believes that its lease is valid."""
    run, world = start_simulation_with_group()
    world.store.leased_term = world.store.term
    fault_actions.start_second_directory(run, LONG)
    old, world.deposed = world.deposed, None  # unreachable while the session opens
    actions.take_ref(run, client=1, group=0)
    actions.advance_time_briefly(run, 10)
    world.deposed = old
    for _ in range(12):
        actions.take_ref(run, client=1, group=0)
        actions.advance_time_briefly(run, 1)
    assert world.is_alive(old)
    assert world.counts.by_name["words of a deposed directory"]
    actions.advance_time_by_long_pause(run, 1_000)
    client = world.members[CLIENTS[1]].machine.state
    assert (len(client.holds), client.lost_holds) == (13, ())
    quiesce_and_check(run)


@pytest.mark.parametrize("kind", [1, 2], ids=["from nodes", "from a backup"])
def test_restored_metadata_never_reuses_a_term(kind):
    run, world = start_simulation_with_group()
    fault_actions.back_up_or_restore_metadata(run, 0, 0)
    for _ in range(2):
        fault_actions.start_second_directory(run, 0)
        actions.advance_time_by_long_pause(run, 300)
    term = world.store.term
    fault_actions.back_up_or_restore_metadata(run, kind, 0)
    actions.advance_time_by_long_pause(run, 300)
    assert world.store.term > term
    quiesce_and_check(run)


def test_deletion_ordered_before_restart_does_not_delete_adopted_object():
    run, world = start_simulation_with_group(memory=True)
    actions.move_group(run, client=0, group=0, goal=2, flag=0)
    actions.advance_time_by_long_pause(run, 500)
    [copy] = world.directory.state.copies[GROUP]
    world.pause(actions.select_node_process(run, 0))
    actions.evict_group(run, client=0, group=0, flag=0)
    actions.advance_time_by_long_pause(run, 150)
    fault_actions.crash_directory(run, which=2, length=0)
    actions.advance_time_by_long_pause(run, 2_000)
    assert copy.id in world.directory.state.group_of
    world.resume(actions.select_node_process(run, 0))
    actions.advance_time_by_long_pause(run, 300)
    assert world.remote.stored_blocks_of_copy(copy.id)
    assert world.counts.by_name["late deletions fenced"]
    quiesce_and_check(run)
