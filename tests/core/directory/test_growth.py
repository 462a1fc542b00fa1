"""The cost of a step does not grow with the number of groups; large tasks run in batches."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import pytest

from pinfold.core import commands as c
from pinfold.core.answers import Refused
from pinfold.core.directory.policy import ranking
from pinfold.core.directory.policy.policies import POLICIES
from pinfold.core.events import Tick
from pinfold.core.ids import Peer
from pinfold.core.reports import Heartbeat, Inventory, Register, Report, Sealed
from tests.support.directory_harness import CLIENT, MANIFEST, N1, N2, World, entry, id_of, spec_of

NAMES = "ABCDE"
FEW, MANY = 60, 240


class Full(World):
    """A world whose node n1 is full with `count` groups, each pinned if `held`.

    Invariant checks are off, as in production.
    """

    def __init__(self, count: int, *, held: bool = False, **config: Any) -> None:
        super().__init__(
            N1, N2, capacity=count, housekeeping_items=2, list_look_max=8, checks=False, **config
        )
        for number in range(count):
            self.bare(self.next(c.Create(spec_of(f"g{number}"), N1)))
            (copy,) = self.state.copies[id_of(f"g{number}")]
            self.bare(Report(N1, self.incarnation(N1), (Sealed(copy.id, MANIFEST),)))
        for hold in () if held else tuple(self.state.holds):
            self.bare(self.next(c.Unpin(hold)))

    def bare(self, event: Any) -> Any:
        return self.directory.step(event, self.now)

    def next(self, body: c.Body) -> c.Command:
        self.sequences[self.session] += 1
        return c.Command(
            CLIENT, self.session, self.sequences[self.session], self.sequences[self.session], body
        )


def lines(run: Callable[[], object]) -> int:
    """Count the Python lines that `run` executes, as a measure of cost that needs no clock."""
    count = 0

    def trace(frame: Any, event: str, _: Any) -> Any:
        nonlocal count
        count += event == "line"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        run()
    finally:
        sys.settrace(before)
    return count


STEPS: dict[str, tuple[bool, Callable[[Full], Any]]] = {
    # Case name -> (whether all groups are pinned, function that builds the event).
    "a refused evict": (True, lambda w: w.next(c.Evict(id_of("g3")))),
    "explain": (False, lambda w: c.Explain(CLIENT, "", w.session, c.Evict(id_of("g3")))),
    "describe": (True, lambda w: c.Describe(CLIENT, "", id_of("g3"))),
    "status": (True, lambda w: c.Status(CLIENT, "")),
    "a page": (False, lambda w: c.ListGroups(CLIENT, "", limit=3)),
    "a page of a node": (False, lambda w: c.ListGroups(CLIENT, "", limit=3, node=N1)),
    "a page of nobody": (False, lambda w: c.ListGroups(CLIENT, "", limit=3, tenant="nobody")),
    "the end of a session with many holds": (True, lambda w: c.CloseSession(CLIENT, "", w.session)),
    "the end of a node with many copies": (
        False,
        lambda w: Heartbeat(N1, w.incarnation(N1), 1, 0, last=True),
    ),
    "an empty inventory": (
        False,
        lambda w: Inventory(N1, w.incarnation(N1), 1, 10**6, 99, 0, 1, ()),
    ),
    "a drain": (False, lambda w: w.next(c.Drain(N1))),
    "a Tick at rest": (True, lambda w: Tick()),
}


@pytest.mark.parametrize("name", STEPS)
def test_a_step_among_many_groups_runs_as_many_lines_as_among_few(name: str) -> None:
    held, event = STEPS[name]
    spent = []
    for count in (FEW, MANY):
        world = Full(count, held=held, high=1000, low=1000)
        world.bare(Tick())
        step = event(world)
        spent.append(lines(lambda world=world, step=step: [world.bare(step), world.bare(Tick())]))  # type: ignore[misc]
    assert spent[1] <= 1.2 * spent[0], spent


@pytest.mark.parametrize("policy", POLICIES)
def test_relief_of_a_full_node_takes_equal_bites_whatever_its_size(policy: str) -> None:
    spent = []
    for count in (FEW, MANY):
        world = Full(count, high=500, low=100, eviction=policy)
        assert len(world.state.unranked) <= 8
        ranking.rebuild_ranks(world.state, world.config)  # the same backlog at both sizes
        spent.append(max(lines(lambda world=world: world.bare(Tick())) for _ in range(5)))  # type: ignore[misc]
        assert world.counter("evictions") == 10
    assert spent[1] <= 1.2 * spent[0], spent


def test_a_large_inventory_is_compared_in_bites_and_the_node_is_ready_after_the_last() -> None:
    """A node with many copies does not block the directory, and is ready after the last batch.

    The older inventory does not undo a change to a copy between two batches.
    """
    world = World(N1, N2, housekeeping_items=2)
    names = "ABCDEFGH"
    copies = {name: world.put(name, N1) for name in names}
    world.lapse(N1)
    while world.state.expiring_nodes:
        world.tick()
    world.step(Register(N1, "b1", Peer("node/n1"), 100))
    there = [entry(copies[name]) for name in names if name not in "CH"]
    world.inventory(N1, there, number=0)
    back = []
    while world.state.comparing:
        back.append(
            sum(
                not world.copy(copy).absent
                for copy in copies.values()
                if world.role(copy) is not None
            )
        )
        assert not world.state.links[N1].ready
        assert world.ready.alarm == world.now
        if len(back) == 2:
            world.lost(copies["G"])
        world.tick()
    assert back == [2, 3, 5]
    assert "".join(name for name in names if world.role(copies[name]) is not None) == "ABDEF"
    assert world.state.links[N1].ready


def test_a_node_that_is_still_lapsing_registers_when_that_is_done() -> None:
    world = World(N1, N2, housekeeping_items=2)
    copies = [world.put(name, N1) for name in "ABCDE"]
    world.lapse(N1)
    assert [world.copy(copy).absent for copy in copies] == [True, True, False, False, False]
    world.restart()
    world.step(Register(N1, "b1", Peer("node/n1"), 100))
    assert not world.state.nodes[N1].alive
    while world.state.expiring_nodes:
        world.tick()
    assert all(world.copy(copy).absent for copy in copies)
    world.step(Register(N1, "b1", Peer("node/n1"), 100))
    assert world.state.nodes[N1].alive


def test_the_holds_of_a_session_that_has_ended_go_in_bites() -> None:
    """The release continues after a directory restart."""
    world = World(N1, housekeeping_items=2)
    for name in NAMES:
        world.put(name)
    session = world.open()
    for name in NAMES:
        world.pin(name, session)
    assert world.ask(c.CloseSession(CLIENT, "end", session)).released == 5
    left = [len(world.state.holds)]
    world.restart()
    while world.state.orphaned_owners:
        world.tick()
        left.append(len(world.state.holds))
    assert left == [3, 1, 0]


def test_a_name_that_comes_back_has_none_of_the_holds_that_ended_with_it() -> None:
    world = World(N1, housekeeping_items=1)
    job = world.open("job")
    for name in NAMES:
        world.put(name)
        world.pin(name, job)
    world.ask(c.CloseSession(CLIENT, "end", job))
    assert world.state.orphaned_owners == {"job": None}
    opened = world.ask(c.OpenSession(CLIENT, "again", "job"))
    assert not isinstance(opened, Refused)
    assert (opened.holds, world.state.holds, world.state.orphaned_owners) == ((), {}, {})
