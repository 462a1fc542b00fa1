"""Multi-part holds: `PinPrefix` pins a run of groups with one record (HOLD-1).

Each part can be released, moved or lost separately (see Holds in protocol.md).
"""

from __future__ import annotations

import pytest

from pinfold.core import commands as c
from pinfold.core.answers import PrefixPinned, Released
from pinfold.core.ids import GroupId, HoldId, Role, SessionId, State
from tests.support.directory_harness import CLIENT, N2, World, id_of

NAMES = "ABCDE"


@pytest.fixture
def world() -> World:
    world = World()
    for name in NAMES:
        world.put(name)
    return world


def ids(names: str) -> tuple[GroupId, ...]:
    return tuple(map(id_of, names))


def pinned(
    world: World, names: str = NAMES, session: SessionId | None = None, **more: object
) -> PrefixPinned:
    answer = world.do(c.PinPrefix(ids(names), **more), session or world.session)  # type: ignore[arg-type]
    assert isinstance(answer, PrefixPinned)
    return answer


def held(world: World) -> str:
    """Return the names of the pinned groups, each repeated once per pin."""
    names = {id_of(name): name for name in "ABCDEF"}
    return "".join(
        sorted(
            names[world.state.group_of[copy]] * count for copy, count in world.state.pinned.items()
        )
    )


def test_a_run_is_one_record_and_one_write_at_its_beginning_and_at_its_end(world: World) -> None:
    run = pinned(world)
    assert [table for table, *_ in world.ready.persist].count("holds") == 1
    assert (len(world.state.holds), world.state.holding, held(world)) == (
        1,
        {world.session: 5},
        NAMES,
    )
    assert isinstance(world.do(c.Unpin(run.hold, 5)), Released)
    assert [table for table, *_ in world.ready.persist].count("holds") == 1
    assert (world.state.holds, world.state.holding, held(world)) == ({}, {}, "")
    for part in run.holds:
        world.refused(c.Unpin(part), "AlreadyDone")
    world.refused(c.Unpin(run.hold, 5), "AlreadyDone")


def test_each_part_can_be_given_back_alone_in_any_order_and_over_restarts(world: World) -> None:
    run = pinned(world)
    for at, left in ((2, "ABDE"), (0, "BDE"), (4, "BD")):
        assert world.do(c.Unpin(run.holds[at])) == Released(
            id_of(NAMES[at]), run.holds[at], world.state.meta.revision
        )
        assert held(world) == left
        world.refused(c.Unpin(run.holds[at]), "AlreadyDone")
        world.restart()
    assert isinstance(world.do(c.Unpin(run.holds[0], 5)), Released), (
        "the remaining parts are released"
    )
    assert world.state.holds == {}


def test_some_parts_in_a_row_end_with_one_word(world: World) -> None:
    run = pinned(world)
    world.do(c.Unpin(run.holds[1], 3))
    assert held(world) == "AE"


def test_a_part_that_is_lost_is_told_and_the_others_are_held_on(world: World) -> None:
    run = pinned(world)
    world.lost(world.state.copies[id_of("C")][0].id)
    assert held(world) == "ABDE"
    assert world.ask(c.KeepAlive(CLIENT, "k", world.session)).lost == (run.holds[2],)
    world.restart()
    world.refused(c.Unpin(run.holds[2]), "HoldLost")
    world.refused(c.Unpin(run.holds[2]), "AlreadyDone")
    assert held(world) == "ABDE"


def test_a_run_can_be_given_back_without_knowing_what_was_lost(world: World) -> None:
    """Lose the first part, then two middle parts, then all parts."""
    for lost in ("A", "CD", NAMES):
        run = pinned(world)
        for name in lost:
            world.lost(world.state.copies[id_of(name)][0].id)
        assert isinstance(world.do(c.Unpin(run.hold, 5)), Released)
        assert world.state.holds == world.state.lost == world.state.holding == {}
        for name in lost:
            world.put(name)


def test_a_part_stays_on_its_copy_when_its_group_moves(world: World) -> None:
    run = pinned(world)
    source = world.state.copies[id_of("B")][0].id
    world.moved("B", N2, allow_pinned=True)
    world.advance(2_000)
    assert world.role(source) is Role.RETIRING, "it is pinned"
    world.do(c.Unpin(run.holds[1]))
    world.tick()
    assert world.role(source) is Role.FREEING


def test_an_evict_waits_for_the_part_and_for_no_other(world: World) -> None:
    run = pinned(world)
    assert world.refused(c.Evict(id_of("D")), "Pinned").holder.startswith(str(run.holds[3]))
    assert world.do(c.Evict(id_of("D"), wait=True)).waiting
    world.do(c.Unpin(run.holds[0]))
    world.tick()
    assert world.is_in("D", State.LOCAL)
    world.do(c.Unpin(run.holds[3]))
    world.tick()
    assert world.is_in("D", State.EVICTING)


def test_the_same_group_twice_is_held_twice(world: World) -> None:
    run = pinned(world, "ABA")
    assert held(world) == "AAB"
    world.do(c.Unpin(run.holds[0]))
    assert held(world) == "AB"
    assert [line.hold for line in world.query(c.Describe(CLIENT, "d", id_of("A"))).holds] == [
        run.holds[2]
    ]
    world.do(c.Unpin(run.holds[2]))
    assert held(world) == "B"


def test_without_a_prefix_each_group_that_can_be_pinned_is(world: World) -> None:
    world.create("F")
    world.pin("B")
    world.do(c.Evict(id_of("B"), wait=True))
    run = pinned(world, "XABCF", prefix=False)
    assert [route.group for route in run.routes] == [id_of("A"), id_of("C")]
    reasons = {"X": "UnknownGroup", "B": "Leaving", "F": "Unreadable"}
    assert run.others == tuple([(id_of(name), reason) for name, reason in reasons.items()])
    assert [hold.ordinal for hold in run.holds] == [0, 1]
    world.do(c.Unpin(run.holds[1]))
    assert held(world) == "ABF", "B was held before, F by its writer"


def test_runs_of_a_batch_are_told_apart(world: World) -> None:
    answer = world.do(c.Batch((c.PinPrefix(ids("AXB")), c.Pin(id_of("E")), c.PinPrefix(ids("CD")))))
    first, single, second = answer.items
    assert (first.holds[0].ordinal, single.hold.ordinal, second.holds[0].ordinal) == (0, 3, 4)
    world.do(c.Unpin(second.holds[1]))
    assert held(world) == "ACE"
    world.do(c.Unpin(single.hold))
    world.do(c.Unpin(first.holds[0]))
    assert held(world) == "C"
    session, sequence, _ = first.hold
    for never in (1, 2, 9, -1, -5):
        world.refused(c.Unpin(HoldId(session, sequence, never)), "AlreadyDone")


def test_who_resumes_a_name_is_told_of_each_part_and_may_give_it_back(world: World) -> None:
    job = world.open("job")
    run = pinned(world, "ABC", job)
    world.do(c.Unpin(run.holds[1]), job)
    opened = world.ask(c.OpenSession(CLIENT, "again", "job", over=SessionId(10**9)))
    assert [(line.hold, line.group) for line in opened.holds] == [
        (run.holds[0], id_of("A")),
        (run.holds[2], id_of("C")),
    ]
    world.sequences[opened.session] = 0
    world.refused(c.Unpin(run.holds[0]), "UnknownHold")
    world.do(c.Unpin(run.holds[0]), opened.session)
    assert held(world) == "C"
