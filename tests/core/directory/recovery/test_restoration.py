"""The revisions that a restore derives from the clock, and the records that it rewrites."""

import pytest
from attrs import evolve

from pinfold.core import effects
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers.membership import NO_BOOT
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import SELF_KEY, GroupRecord, Restored
from pinfold.core.errors import WorldError
from pinfold.core.ids import State
from tests.support.bare_directory import add_group, add_node, make_context
from tests.support.directory_harness import N1, N2, STORE, DirectoryHarness, group_id_of


def test_clock_gives_2_to_the_19_revisions_per_second_until_2106():
    last = 2**32 - 1
    assert restoration.revision_upper_bound_for_time(last) == 2**51 - 2**19
    with pytest.raises(WorldError, match="clock"):
        restoration.revision_upper_bound_for_time(last + 1)
    assert restoration.starting_revision_for_time(last * 10**9 + 10**9 - 1) == 2**51 - 1
    assert restoration.starting_revision_for_time((last + 1) * 10**9) == 0
    assert [restoration.is_restored_term(2**40 + more) for more in (0, 1)] == [False, True]


def test_every_group_gets_its_own_new_epoch():
    ctx = make_context()
    state = ctx.state
    state.routes = dict.fromkeys([add_group(ctx, "A"), add_group(ctx, "B")])
    expected = {
        group.id: evolve(group, epoch=epoch, version=1)
        for epoch, group in enumerate(state.groups.values(), 51)
    }
    restoration.assign_new_epoch_to_every_group(ctx)
    assert (state.groups, state.routes) == (expected, {})
    assert ctx.persist == [
        (effects.GROUPS, key, GroupRecord(group, state.copies[key]))
        for key, group in expected.items()
    ]


def test_dead_nodes_are_fenced_and_no_longer_count_as_retired():
    ctx = make_context()
    for name in (N1, N2):
        add_node(ctx, name, alive=False, retired=True)
    expected = {
        node.name: evolve(node, boot=NO_BOOT, incarnation=incarnation, retired=False)
        for incarnation, node in enumerate(ctx.state.nodes.values(), 51)
    }
    restoration.fence_sessions_and_nodes(ctx)
    assert ctx.state.nodes == expected
    assert ctx.persist == [(effects.NODES, *item) for item in expected.items()]


def test_restore_keeps_only_the_finished_objects_in_shared_stores():
    world = DirectoryHarness(stores=10)
    for name in "ABC":
        world.put(name)
    world.add_replica("A")
    world.start_move("B", STORE)
    stored = world.move_and_commit("C", STORE)
    state = world.state
    ctx = StepContext(state, world.config, 0, revision=100)
    restoration.start_adopting_unrecorded_copies(ctx)
    assert state.group_of == {stored: group_id_of("C")}
    assert [group.state for group in state.groups.values()] == [State.REMOTE]
    assert state.restored == {SELF_KEY: Restored(ctx.revision)}
    assert ctx.persist[-1] == (effects.RESTORED, SELF_KEY, Restored(ctx.revision))
    restoration.fence_sessions_and_nodes(ctx)
    assert (state.sessions, [node.alive for node in state.nodes.values()]) == ({}, [False, False])


def test_adoption_is_turned_off_once():
    ctx = make_context()
    ctx.state.restored = {SELF_KEY: Restored(1), N1: Restored(1)}
    for _ in range(2):
        restoration.stop_adopting_unrecorded_copies(ctx)
        assert ctx.persist == [(effects.RESTORED, SELF_KEY, None)]
    assert ctx.state.restored == {N1: Restored(1)}
