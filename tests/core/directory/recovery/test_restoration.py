"""The revisions that a restore derives from the clock, and the records that it rewrites."""

import pytest
from attrs import evolve

from pinfold.core import commands, effects
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers.membership import NO_BOOT
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import SELF_KEY, GroupRecord, Purged, Restored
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


def purge_model(world, model=""):
    name = world.execute(commands.Purge("t", model)).purge
    world.advance(1_000)
    return name


@pytest.mark.parametrize("adopt", [True, False])
def test_restore_drops_what_a_later_purge_has_deleted(adopt):
    world = DirectoryHarness(N1, N2, stores=10)
    purge_model(world)
    for name in "AB":
        world.put(name)
    world.move_and_commit("B", STORE)
    world.pin("B")
    backup = world.store.load()
    name = purge_model(world)
    purged = world.state.purges[name]
    world.restore(backup, adopt=adopt, inherit=True)
    assert (world.state.purges, dict(world.state.groups)) == ({name: purged}, {})


def test_restore_spares_what_is_newer_than_a_purge():
    world = DirectoryHarness(N1)
    name = purge_model(world)
    older = world.store.load()
    purge_model(world)
    purged = world.state.purges[name]
    world.put("A")
    newer = world.store.load()
    world.restore(newer, adopt=False, inherit=True)
    assert list(world.state.groups) == [group_id_of("A")]
    world.restore(older)
    world.restore(newer, adopt=False, inherit=True)
    assert (world.state.purges[name].last, len(world.state.groups)) == (purged.last, 1)


def test_purge_in_its_first_pass_reaches_as_far_as_its_metadata():
    def inherit(own, replaced):
        states = [make_context().state for _ in range(2)]
        for state, (revision, last) in zip(states, (own, replaced), strict=True):
            state.meta = evolve(state.meta, revision=revision)
            state.purges["p"] = Purged("t", "", last)
        restoration.inherit_purges(*states, purges_max=1)
        return states[0].purges["p"].last

    assert inherit(own=(10, 0), replaced=(30, 20)) == 20
    assert inherit(own=(10, 5), replaced=(30, 0)) == 0
    assert inherit(own=(30, 0), replaced=(10, 5)) == 0
    assert inherit(own=(30, 20), replaced=(10, 0)) == 20
    assert inherit(own=(30, 10), replaced=(25, 20)) == 20
    assert inherit(own=(25, 20), replaced=(30, 10)) == 20


def test_restore_keeps_the_latest_purges_within_their_limit():
    world = DirectoryHarness(N1, purges_max=2)
    names = []
    for model in "abc":
        backup = world.store.load()
        names.append(purge_model(world, model))
        world.advance(3_000)
    world.restore(backup, inherit=True)
    assert sorted(world.state.purges) == sorted(names[1:])


def set_limits(world, **rates):
    for tenant, value in rates.items():
        world.execute(commands.SetLimits(tenant, requests_per_s=value))


def list_limits(world):
    return {tenant: limits.requests_per_s for tenant, limits in world.state.tenants.items()}


def test_restore_keeps_added_changed_and_removed_limits():
    world = DirectoryHarness(N1)
    set_limits(world, changed=1, removed=1)
    backup = world.store.load()
    set_limits(world, added=2, changed=2, removed=0)
    world.restore(backup, inherit=True)
    assert list_limits(world) == {"added": 2, "changed": 2}
    world.restore({}, inherit=True)
    assert list_limits(world) == {"added": 2, "changed": 2}


def test_backup_brings_back_the_limits_that_a_rebuild_has_lost():
    world = DirectoryHarness(N1)
    set_limits(world, lost=1, changed=1)
    backup = world.store.load()
    world.restore({})
    set_limits(world, changed=2)
    world.restore(backup, inherit=True)
    assert list_limits(world) == {"lost": 1, "changed": 2}


def test_backup_that_is_newer_than_the_metadata_keeps_its_limits():
    world = DirectoryHarness(N1)
    set_limits(world, changed=1, removed=1)
    replaced = world.state.copy()
    set_limits(world, changed=2, removed=0)
    assert restoration.inherit_limits(world.state, replaced) == []
    assert list_limits(world) == {"changed": 2}
