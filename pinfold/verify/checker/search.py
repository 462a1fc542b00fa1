"""Breadth-first search of a world, for shortest counterexamples and for liveness.

`explore` is independent of pinfold's protocol: it accepts any `Explorable`, and visits each state
once. It stores the graph of fault-free steps in order to decide LIVE-1: once faults stop, a
quiescent state is reachable from every state.

One dictionary maps each state's key to its number. Flat arrays hold the numbers of each state's
parent and successors.
"""

from __future__ import annotations

import gc
import re
import time
from array import array
from collections.abc import Callable
from enum import IntEnum
from itertools import islice, pairwise
from typing import Any, Final, Protocol

from attrs import define, field

from pinfold.core.errors import InvariantViolation

Key = Any
"""A hashable value that identifies a state of a world."""
Shown = tuple[int, ...]
"""A state in the form that counterexamples show to people and tools."""
Label = tuple[tuple[Any, ...], Any]
"""`(description of a step, its outputs)`."""
NOTHING: Label = ((), ())

NUMBER: Final = r"(?<![a-zA-Z\d])\d+"
"""Matches a number in a step's text, except digits that are part of a name."""
TIMES: Final = 4
"""The number of consecutive repetitions of a step sequence that counts as a livelock.

So many messages of one kind are rarely in flight at once.
"""


class Explorable(Protocol):
    """The interface of a world that `explore` can search."""

    @property
    def trying(self) -> Label:
        """The label of the step that is being computed or checked."""
        ...

    @trying.setter
    def trying(self, label: Label) -> None: ...

    def initial(self) -> Key: ...

    def successors(self, state: Key, /) -> list[tuple[Key, bool, Label]]:
        """Return `(next state, whether the step is a fault, label)` for each enabled step."""
        ...

    def check(self, state: Key, /) -> None:
        """Raise `InvariantViolation` if the state violates an invariant."""
        ...

    def why_not_quiescent(self, state: Key, /) -> str:
        """Return the reason why the state is not quiescent, or "" if it is."""
        ...

    def shown(self, state: Key, /) -> Shown:
        """Return the state in the form that counterexamples show."""
        ...

    def told(self, label: Label, /) -> str:
        """Format a step's label as text."""
        ...


class Outcome(IntEnum):
    """The model checker's verdict. Each value is the exit code of `pinfold check`."""

    FINE = 0
    INCOMPLETE = 3
    DEADLOCK = 11
    SAFETY = 12
    LIVENESS = 13


@define
class Found:
    """The result of a search. `what` describes the violation or livelock, if there is one.

    `path` is the shortest counterexample. In a livelock, `loop` holds the steps that then repeat
    forever.
    """

    outcome: Outcome = Outcome.FINE
    what: str = ""
    invariant: str = ""
    states: int = 0
    transitions: int = 0
    depth: int = 0
    quiescent: int = 0
    seconds: float = 0.0
    complete: bool = False
    limit: str = ""
    path: list[tuple[Shown, Label]] = field(factory=list)
    """`(state, label of the step from that state)` for each step of the counterexample."""
    end: Shown = ()
    loop: list[Label] = field(factory=list)
    at: int = 0


@define
class _Graph:
    """The explored states in order of discovery, with each state's parent and fault-free steps.

    The steps from state `n` lead to `targets[starts[n]:starts[n + 1]]`.
    """

    numbers: dict[Key, int] = field(factory=dict)
    parents: array[int] = field(factory=lambda: array("I"))
    starts: array[int] = field(factory=lambda: array("I"))
    targets: array[int] = field(factory=lambda: array("I"))

    def state(self, number: int) -> Key:
        return next(islice(self.numbers, number, None))

    def way(self, at: int) -> list[Key]:
        """Return the states on the shortest path to the state numbered `index`, inclusive."""
        way = [at]
        while way[-1]:
            way.append(self.parents[way[-1]])
        wanted = set(way)
        return [
            state for number, state in enumerate(islice(self.numbers, at + 1)) if number in wanted
        ]


def explore(
    world: Explorable,
    *,
    states_max: int = 1_000_000,
    seconds_max: float = 0.0,
    progress: Callable[[int, int, int], None] | None = None,
) -> Found:
    """Search a world until every state is visited, a violation is found or a limit is reached.

    `progress` is called periodically with the number of states found, the number not yet expanded,
    and the depth. If `seconds_max` is 0, there is no time limit.
    """
    was_on = gc.isenabled()
    gc.disable()
    try:
        return _explore(world, states_max, seconds_max, progress)
    finally:
        if was_on:
            gc.enable()


def _explore(
    world: Explorable,
    states_max: int,
    seconds_max: float,
    progress: Callable[[int, int, int], None] | None,
) -> Found:
    found = Found()
    graph = _Graph()
    begun = time.perf_counter()
    try:
        first = world.initial()
        graph.numbers[first] = 0
        graph.parents.append(0)
        _search(
            world, graph, found, states_max, begun + seconds_max if seconds_max else 0.0, progress
        )
    except InvariantViolation as error:
        # This is the only place that turns a violation into the model checker's verdict.
        _wrong(world, graph, found, Outcome.SAFETY, str(error), error.invariant)
    except (
        ArithmeticError,
        AttributeError,
        LookupError,
        TypeError,
        ValueError,
        AssertionError,
    ) as error:
        if not world.trying[0]:
            raise
        _wrong(
            world,
            graph,
            found,
            Outcome.SAFETY,
            f"a state machine raised {type(error).__name__}: {error}",
            "",
        )
    found.states = len(graph.numbers)
    if found.outcome is Outcome.FINE and found.complete:
        _rest(world, graph, found)
    elif found.outcome is Outcome.FINE:
        found.outcome = Outcome.INCOMPLETE
        _growing(world, graph, found)
    found.seconds = time.perf_counter() - begun
    return found


def _search(
    world: Explorable,
    graph: _Graph,
    found: Found,
    states_max: int,
    until: float,
    progress: Callable[[int, int, int], None] | None,
) -> None:
    numbers, add_parent, add_start, add_target = (
        graph.numbers,
        graph.parents.append,
        graph.starts.append,
        graph.targets.append,
    )
    successors, check = world.successors, world.check
    level: list[Key] = list(numbers)
    at = 0
    while level:
        onward: list[Key] = []
        for state in level:
            if len(numbers) > states_max or (
                until and not at & 255 and time.perf_counter() > until
            ):
                found.limit = f"{states_max} states" if len(numbers) > states_max else "time"
                return
            if progress is not None and not at & 1023:
                progress(len(numbers), len(numbers) - at, found.depth)
            found.at = at
            add_start(len(graph.targets))
            way_on = False
            next_steps = successors(state)
            found.transitions += len(next_steps)
            for after, fault, label in next_steps:
                number = numbers.get(after)
                if number is None:
                    number = numbers[after] = len(numbers)
                    onward.append(after)
                    add_parent(at)
                    world.trying = label
                    check(after)
                if not fault and number != at:
                    way_on = True
                    add_target(number)
            world.trying = NOTHING
            if not way_on:
                why = world.why_not_quiescent(state)
                if why:
                    found.outcome, found.what, found.invariant = (
                        Outcome.DEADLOCK,
                        f"no step is enabled: {why}",
                        "LIVE-1",
                    )
                    _trace(world, graph, found, at)
                    return
            at += 1
        level = onward
        if level:
            found.depth += 1
    add_start(len(graph.targets))
    found.complete = True


def _wrong(
    world: Explorable, graph: _Graph, found: Found, outcome: Outcome, what: str, invariant: str
) -> None:
    found.outcome, found.what, found.invariant = outcome, what, invariant
    label = world.trying
    if graph.numbers:
        _trace(world, graph, found, found.at)
        found.path.append((world.shown(graph.state(found.at)), label))
    else:
        found.path = [((), label)]
    found.end = ()


def _trace(world: Explorable, graph: _Graph, found: Found, at: int) -> None:
    """Store the shortest path to a state in `result`, recomputing the labels of its steps."""
    states = graph.way(at)
    found.path = [
        (world.shown(one), _step(world, one, other)[0]) for one, other in pairwise(states)
    ]
    found.end = world.shown(states[-1])


def _step(world: Explorable, one: Key, other: Key) -> tuple[Label, bool]:
    """Return `(label, whether it is a fault)` of the first step from `source` to `target`."""
    return next((label, fault) for after, fault, label in world.successors(one) if after == other)


def _growing(world: Explorable, graph: _Graph, found: Found) -> None:
    """Look for a livelock after the search has reached a limit.

    In a livelock, the path to the last state repeats fault-free steps that differ only in their
    numbers. The states are all distinct, so the search would never end.
    """
    states = graph.way(len(graph.numbers) - 1)
    steps = [_step(world, one, other) for one, other in pairwise(states)]
    bare = ["" if fault else re.sub(NUMBER, "N", world.told(label)) for label, fault in steps]
    for length in range(1, len(bare) // TIMES + 1):
        tail = bare[-length * TIMES :]
        if all(tail) and tail == tail[:length] * TIMES:
            found.loop = [label for label, _ in steps[-length:]]
            found.what = "a livelock in which only counters grow: " + "; ".join(tail[:length])
            return


def _rest(world: Explorable, graph: _Graph, found: Found) -> None:
    """LIVE-1: record a violation in `result` if some state cannot reach a quiescent state."""
    reaches = bytearray(len(graph.numbers))
    why_not = world.why_not_quiescent
    for number, state in enumerate(graph.numbers):
        if not why_not(state):
            reaches[number] = 1
    found.quiescent = sum(reaches)
    _sweep(graph, reaches)
    trapped = reaches.find(0)
    if trapped < 0:
        return
    found.outcome, found.invariant = Outcome.LIVENESS, "LIVE-1"
    found.what = f"quiescence is unreachable: {why_not(graph.state(trapped))}"
    _trace(world, graph, found, trapped)
    _lasso(world, graph, found, trapped)


def _sweep(graph: _Graph, reaches: bytearray) -> None:
    """Mark each state that can reach a marked state, iterating to a fixed point.

    Each round visits the latest states first. Most steps lead to states that were found later, so
    few rounds are needed.
    """
    starts, targets = graph.starts, graph.targets
    left = array("I", [number for number in range(len(reaches) - 1, -1, -1) if not reaches[number]])
    while True:
        still = array("I")
        for number in left:
            for index in range(starts[number], starts[number + 1]):
                if reaches[targets[index]]:
                    reaches[number] = 1
                    break
            else:
                still.append(number)
        if len(still) in (0, len(left)):
            return
        left = still


def _lasso(world: Explorable, graph: _Graph, found: Found, at: int) -> None:
    """Follow fault-free steps from a state that cannot become quiescent, and store the cycle."""
    way: list[Label] = []
    seen: dict[int, int] = {}
    while at not in seen:
        seen[at] = len(way)
        onward = [
            (after, label) for after, fault, label in world.successors(graph.state(at)) if not fault
        ]
        step = next((one for one in onward if graph.numbers[one[0]] != at), None)
        if step is None:
            return
        at = graph.numbers[step[0]]
        way.append(step[1])
    found.loop = way[seen[at] :]
