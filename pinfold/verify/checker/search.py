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
from array import array
from collections.abc import Callable
from enum import IntEnum
from itertools import islice, pairwise
from typing import Any, Final, Protocol, cast

from attrs import define, field

from pinfold.core.errors import InvariantViolation
from pinfold.system.clock import perf_counter

Key = Any
"""A hashable value that identifies a state of a world."""
Shown = tuple[int, ...]
"""A state as a tuple of integers, the form in which counterexamples present it."""
Label = tuple[tuple[Any, ...], Any]
"""`(description of a step, its outputs)`."""
NOTHING: Label = ((), ())

NUMBER_PATTERN: Final = r"(?<![a-zA-Z\d])\d+"
"""Matches a number in a step's text, except digits that are part of a name."""
LIVELOCK_REPEATS: Final = 4
"""How many consecutive repetitions of a step sequence count as a livelock.

Fewer repetitions could be the deliveries of similar messages, but this many messages of one kind
are rarely in flight at once.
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


class CheckOutcome(IntEnum):
    """The model checker's verdict. Each value is the exit code of `pinfold check`."""

    FINE = 0
    VACUOUS = 1
    INCOMPLETE = 3
    DEADLOCK = 11
    SAFETY = 12
    LIVENESS = 13


@define
class SearchResult:
    """The result of a search. `what` describes the violation or livelock, if there is one.

    `path` is the shortest counterexample. In a livelock, `loop` holds the steps that then repeat
    forever.
    """

    outcome: CheckOutcome = CheckOutcome.FINE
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
class _StateGraph:
    """The explored states in order of discovery, with each state's parent and fault-free steps.

    The steps from state `n` lead to `targets[starts[n]:starts[n + 1]]`.
    """

    numbers: dict[Key, int] = field(factory=dict)
    parents: array[int] = field(factory=lambda: array("I"))
    starts: array[int] = field(factory=lambda: array("I"))
    targets: array[int] = field(factory=lambda: array("I"))

    def get_state_by_number(self, number: int) -> Key:
        return next(islice(self.numbers, number, None))

    def find_path_to_state(self, index: int) -> list[Key]:
        """Return the states on the shortest path to the state numbered `index`, inclusive."""
        path = [index]
        while path[-1]:
            path.append(self.parents[path[-1]])
        wanted = set(path)
        return [
            state
            for number, state in enumerate(islice(self.numbers, index + 1))
            if number in wanted
        ]


def explore(
    world: Explorable,
    *,
    states_max: int = 1_000_000,
    seconds_max: float = 0.0,
    depth_max: int = 0,
    progress: Callable[[int, int, int], None] | None = None,
) -> SearchResult:
    """Search a world until every state is visited, a violation is found or a limit is reached.

    `progress` is called periodically with the number of states found, the number not yet expanded,
    and the depth. If `seconds_max` or `depth_max` is 0, there is no such limit.
    """
    result = SearchResult()
    graph = _StateGraph()
    started = perf_counter()
    deadline = started + seconds_max if seconds_max else 0.0
    gc_was_enabled = gc.isenabled()
    gc.disable()
    try:
        try:
            _search_breadth_first(world, graph, result, states_max, deadline, depth_max, progress)
        except InvariantViolation as error:
            # This is the only place that turns a violation into the model checker's verdict.
            _record_violation(world, graph, result, str(error), error.invariant)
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
            message = f"a state machine raised {type(error).__name__}: {error}"
            _record_violation(world, graph, result, message, "")
        result.states = len(graph.numbers)
        if result.outcome is CheckOutcome.FINE and result.complete:
            _check_liveness(world, graph, result)
        elif result.outcome is CheckOutcome.FINE:
            result.outcome = CheckOutcome.INCOMPLETE
            _detect_livelock(world, graph, result)
        result.seconds = perf_counter() - started
        return result
    finally:
        if gc_was_enabled:
            gc.enable()


def _check_state(world: Explorable, state: Key) -> None:
    if cast(Any, world).check(state) is False:
        raise InvariantViolation("check", "the world's `check` returned False")


def _search_breadth_first(
    world: Explorable,
    graph: _StateGraph,
    result: SearchResult,
    states_max: int,
    deadline: float,
    depth_max: int,
    progress: Callable[[int, int, int], None] | None,
) -> None:
    numbers = graph.numbers
    add_parent = graph.parents.append
    add_start = graph.starts.append
    add_target = graph.targets.append
    successors = world.successors
    level = [world.initial()]
    _check_state(world, level[0])
    numbers[level[0]] = 0
    add_parent(0)
    index = 0
    while level:
        if 0 < depth_max <= result.depth:
            result.limit = f"depth {depth_max}"
            return
        next_level: list[Key] = []
        for state in level:
            if len(numbers) > states_max or (
                deadline and not index & 255 and perf_counter() > deadline
            ):
                result.limit = f"{states_max} states" if len(numbers) > states_max else "time"
                return
            if progress is not None and not index & 1023:
                progress(len(numbers), len(numbers) - index, result.depth)
            result.at = index
            add_start(len(graph.targets))
            has_successor = False
            next_steps = successors(state)
            result.transitions += len(next_steps)
            for after, fault, label in next_steps:
                number = numbers.get(after)
                if number is None:
                    number = numbers[after] = len(numbers)
                    next_level.append(after)
                    add_parent(index)
                    world.trying = label
                    _check_state(world, after)
                if not fault and number != index:
                    has_successor = True
                    add_target(number)
            world.trying = NOTHING
            if not has_successor:
                reason = world.why_not_quiescent(state)
                if reason:
                    result.outcome = CheckOutcome.DEADLOCK
                    result.what = f"no step is enabled: {reason}"
                    result.invariant = "LIVE-1"
                    _record_path(world, graph, result, index)
                    return
            index += 1
        level = next_level
        if level:
            result.depth += 1
    add_start(len(graph.targets))
    result.complete = True


def _record_violation(
    world: Explorable, graph: _StateGraph, result: SearchResult, message: str, invariant: str
) -> None:
    result.outcome = CheckOutcome.SAFETY
    result.what = message
    result.invariant = invariant
    label = world.trying
    if graph.numbers:
        _record_path(world, graph, result, result.at)
        result.path.append((world.shown(graph.get_state_by_number(result.at)), label))
    else:
        result.path = [((), label)] if label[0] else []
    result.end = ()


def _record_path(world: Explorable, graph: _StateGraph, result: SearchResult, index: int) -> None:
    """Store the shortest path to a state in `result`, recomputing the labels of its steps."""
    states = graph.find_path_to_state(index)
    result.path = [
        (world.shown(source), _find_step_between(world, source, target)[0])
        for source, target in pairwise(states)
    ]
    result.end = world.shown(states[-1])


def _find_step_between(world: Explorable, source: Key, target: Key) -> tuple[Label, bool]:
    """Return `(label, whether it is a fault)` of the first step from `source` to `target`."""
    return next(
        (label, fault) for after, fault, label in world.successors(source) if after == target
    )


def _detect_livelock(world: Explorable, graph: _StateGraph, result: SearchResult) -> None:
    """Look for a livelock after the search has reached a limit.

    In a livelock, the path to the last state repeats fault-free steps that differ only in their
    numbers. The states are all distinct, so the search would never end.
    """
    states = graph.find_path_to_state(len(graph.numbers) - 1)
    steps = [_find_step_between(world, source, target) for source, target in pairwise(states)]
    masked = [
        "" if fault else re.sub(NUMBER_PATTERN, "N", world.told(label)) for label, fault in steps
    ]
    for length in range(1, len(masked) // LIVELOCK_REPEATS + 1):
        tail = masked[-length * LIVELOCK_REPEATS :]
        if all(tail) and tail == tail[:length] * LIVELOCK_REPEATS:
            result.loop = [label for label, _ in steps[-length:]]
            result.what = "a livelock in which only counters grow: " + "; ".join(tail[:length])
            return


def _check_liveness(world: Explorable, graph: _StateGraph, result: SearchResult) -> None:
    """LIVE-1: record a violation in `result` if some state cannot reach a quiescent state."""
    reaches = bytearray(len(graph.numbers))
    why_not_quiescent = world.why_not_quiescent
    for number, state in enumerate(graph.numbers):
        if not why_not_quiescent(state):
            reaches[number] = 1
    result.quiescent = sum(reaches)
    _propagate_reachability(graph, reaches)
    trapped = reaches.find(0)
    if trapped < 0:
        return
    result.outcome = CheckOutcome.LIVENESS
    result.invariant = "LIVE-1"
    result.what = (
        f"quiescence is unreachable: {why_not_quiescent(graph.get_state_by_number(trapped))}"
    )
    _record_path(world, graph, result, trapped)
    _record_cycle(world, graph, result, trapped)


def _propagate_reachability(graph: _StateGraph, reaches: bytearray) -> None:
    """Set `reaches[n]` for each state `n` that can reach a state whose flag is already set.

    This iterates to a fixed point, and each round visits the latest states first. Most steps lead
    to states that were found later, so few rounds are needed.
    """
    starts = graph.starts
    targets = graph.targets
    unmarked = array(
        "I", [number for number in range(len(reaches) - 1, -1, -1) if not reaches[number]]
    )
    while True:
        still_unmarked = array("I")
        for number in unmarked:
            for edge in range(starts[number], starts[number + 1]):
                if reaches[targets[edge]]:
                    reaches[number] = 1
                    break
            else:
                still_unmarked.append(number)
        if len(still_unmarked) in (0, len(unmarked)):
            return
        unmarked = still_unmarked


def _record_cycle(world: Explorable, graph: _StateGraph, result: SearchResult, index: int) -> None:
    """Follow fault-free steps from a state that cannot become quiescent, and store the cycle."""
    labels: list[Label] = []
    seen: dict[int, int] = {}
    while index not in seen:
        seen[index] = len(labels)
        next_steps = [
            (after, label)
            for after, fault, label in world.successors(graph.get_state_by_number(index))
            if not fault
        ]
        step = next((each for each in next_steps if graph.numbers[each[0]] != index), None)
        if step is None:
            return
        index = graph.numbers[step[0]]
        labels.append(step[1])
    result.loop = labels[seen[index] :]
