"""`PinPrefix` pins several consecutive groups with one hold record (HOLD-1).

Each group's pin can be released, moved or lost separately (see Holds in protocol.md).
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as commands
from pinfold.core.answers import PrefixPinned, Released
from pinfold.core.ids import GroupId, HoldId, Role, SessionId, State
from tests.support.directory_harness import CLIENT, N2, DirectoryHarness, group_id_of

NAMES = "ABCDE"


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    world = DirectoryHarness()
    for name in NAMES:
        world.put(name)
    return world


def group_ids_of(names: str) -> tuple[GroupId, ...]:
    return tuple(map(group_id_of, names))


def pin_prefix(
    world: DirectoryHarness, names: str = NAMES, session: SessionId | None = None, **more: object
) -> PrefixPinned:
    answer = world.execute(
        commands.PinPrefix(group_ids_of(names), **more), session or world.session
    )  # type: ignore[arg-type]
    assert isinstance(answer, PrefixPinned)
    return answer


def list_pinned_names(world: DirectoryHarness) -> str:
    """Return the names of the pinned groups, each repeated once per pin."""
    names = {group_id_of(name): name for name in "ABCDEF"}
    return "".join(
        sorted(
            names[world.state.group_of[copy]] * count for copy, count in world.state.pinned.items()
        )
    )


def test_prefix_pin_takes_one_write_to_acquire_and_release(world: DirectoryHarness) -> None:
    run = pin_prefix(world)
    assert [table for table, *_ in world.ready.persist].count("holds") == 1
    assert (len(world.state.holds), world.state.holding, list_pinned_names(world)) == (
        1,
        {world.session: 5},
        NAMES,
    )
    assert isinstance(world.execute(commands.Unpin(run.hold, 5)), Released)
    assert [table for table, *_ in world.ready.persist].count("holds") == 1
    assert (world.state.holds, world.state.holding, list_pinned_names(world)) == ({}, {}, "")
    for part in run.holds:
        world.expect_refusal(commands.Unpin(part), "AlreadyDone")
    world.expect_refusal(commands.Unpin(run.hold, 5), "AlreadyDone")


def test_pins_of_prefix_can_be_released_one_by_one_across_restarts(world: DirectoryHarness) -> None:
    run = pin_prefix(world)
    for index, remaining in ((2, "ABDE"), (0, "BDE"), (4, "BD")):
        assert world.execute(commands.Unpin(run.holds[index])) == Released(
            group_id_of(NAMES[index]), run.holds[index], world.state.meta.revision
        )
        assert list_pinned_names(world) == remaining
        world.expect_refusal(commands.Unpin(run.holds[index]), "AlreadyDone")
        world.restart()
    assert isinstance(world.execute(commands.Unpin(run.holds[0], 5)), Released), (
        "the remaining parts are released"
    )
    assert world.state.holds == {}


def test_one_unpin_releases_several_consecutive_pins_of_prefix(world: DirectoryHarness) -> None:
    run = pin_prefix(world)
    world.execute(commands.Unpin(run.holds[1], 3))
    assert list_pinned_names(world) == "AE"


def test_losing_one_group_of_pinned_prefix_leaves_others_pinned(world: DirectoryHarness) -> None:
    run = pin_prefix(world)
    world.report_copy_lost(world.state.copies[group_id_of("C")][0].id)
    assert list_pinned_names(world) == "ABDE"
    assert world.send_request(commands.KeepAlive(CLIENT, "k", world.session)).lost == (
        run.holds[2],
    )
    world.restart()
    world.expect_refusal(commands.Unpin(run.holds[2]), "HoldLost")
    world.expect_refusal(commands.Unpin(run.holds[2]), "AlreadyDone")
    assert list_pinned_names(world) == "ABDE"


def test_pinned_prefix_with_lost_groups_can_be_released(world: DirectoryHarness) -> None:
    """Lose the first pinned group, then two in the middle, then all of them."""
    for lost in ("A", "CD", NAMES):
        run = pin_prefix(world)
        for name in lost:
            world.report_copy_lost(world.state.copies[group_id_of(name)][0].id)
        assert isinstance(world.execute(commands.Unpin(run.hold, 5)), Released)
        assert world.state.holds == world.state.lost == world.state.holding == {}
        for name in lost:
            world.put(name)


def test_range_acknowledges_losses_after_its_first_pin_ended(world: DirectoryHarness) -> None:
    run = pin_prefix(world)
    for name in NAMES:
        world.report_copy_lost(world.state.copies[group_id_of(name)][0].id)
    world.expect_refusal(commands.Unpin(run.hold), "HoldLost")
    assert isinstance(world.execute(commands.Unpin(run.hold, 5)), Released)
    assert world.state.holds == world.state.lost == world.state.holding == {}


def test_prefix_pin_stays_on_source_copy_after_move(world: DirectoryHarness) -> None:
    run = pin_prefix(world)
    source = world.state.copies[group_id_of("B")][0].id
    world.move_and_commit("B", N2, allow_pinned=True)
    world.advance(2_000)
    assert world.role_of(source) is Role.RETIRING, "it is pinned"
    world.execute(commands.Unpin(run.holds[1]))
    world.tick()
    assert world.role_of(source) is Role.FREEING


def test_eviction_of_group_in_pinned_prefix_waits_only_for_its_own_pin(
    world: DirectoryHarness,
) -> None:
    run = pin_prefix(world)
    assert world.expect_refusal(commands.Evict(group_id_of("D")), "Pinned").holder.startswith(
        str(run.holds[3])
    )
    assert world.execute(commands.Evict(group_id_of("D"), wait=True)).waiting
    world.execute(commands.Unpin(run.holds[0]))
    world.tick()
    assert world.is_in_state("D", State.LOCAL)
    world.execute(commands.Unpin(run.holds[3]))
    world.tick()
    assert world.is_in_state("D", State.EVICTING)


def test_group_listed_twice_is_pinned_twice(world: DirectoryHarness) -> None:
    run = pin_prefix(world, "ABA")
    assert list_pinned_names(world) == "AAB"
    world.execute(commands.Unpin(run.holds[0]))
    assert list_pinned_names(world) == "AB"
    assert [
        line.hold
        for line in world.run_query(commands.Describe(CLIENT, "d", group_id_of("A"))).holds
    ] == [run.holds[2]]
    world.execute(commands.Unpin(run.holds[2]))
    assert list_pinned_names(world) == "B"


def test_pin_with_prefix_option_off_skips_unavailable_groups(world: DirectoryHarness) -> None:
    world.create("F")
    world.pin("B")
    world.execute(commands.Evict(group_id_of("B"), wait=True))
    run = pin_prefix(world, "XABCF", prefix=False)
    assert [route.group for route in run.routes] == [group_id_of("A"), group_id_of("C")]
    reasons = {"X": "UnknownGroup", "B": "Leaving", "F": "Unreadable"}
    assert run.others == tuple([(group_id_of(name), reason) for name, reason in reasons.items()])
    assert [hold.ordinal for hold in run.holds] == [0, 1]
    world.execute(commands.Unpin(run.holds[1]))
    assert list_pinned_names(world) == "ABF", "B was held before, F by its writer"


def test_prefix_pins_in_one_batch_have_distinct_hold_ids(world: DirectoryHarness) -> None:
    answer = world.execute(
        commands.Batch(
            (
                commands.PinPrefix(group_ids_of("AXB")),
                commands.Pin(group_id_of("E")),
                commands.PinPrefix(group_ids_of("CD")),
            )
        )
    )
    first, single, second = answer.items
    assert (first.holds[0].ordinal, single.hold.ordinal, second.holds[0].ordinal) == (0, 3, 4)
    world.execute(commands.Unpin(second.holds[1]))
    assert list_pinned_names(world) == "ACE"
    world.execute(commands.Unpin(single.hold))
    world.execute(commands.Unpin(first.holds[0]))
    assert list_pinned_names(world) == "C"
    session, sequence, _ = first.hold
    for ordinal in (1, 2, 9, -1, -5):
        world.expect_refusal(commands.Unpin(HoldId(session, sequence, ordinal)), "AlreadyDone")


def test_resumed_session_can_release_single_pins_of_prefix(world: DirectoryHarness) -> None:
    job = world.open_session("job")
    run = pin_prefix(world, "ABC", job)
    world.execute(commands.Unpin(run.holds[1]), job)
    opened = world.send_request(commands.OpenSession(CLIENT, "again", "job", over=SessionId(10**9)))
    assert [(line.hold, line.group) for line in opened.holds] == [
        (run.holds[0], group_id_of("A")),
        (run.holds[2], group_id_of("C")),
    ]
    world.sequences[opened.session] = 0
    world.expect_refusal(commands.Unpin(run.holds[0]), "UnknownHold")
    world.execute(commands.Unpin(run.holds[0]), opened.session)
    assert list_pinned_names(world) == "C"
