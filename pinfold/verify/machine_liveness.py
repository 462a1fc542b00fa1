"""Liveness under weak fairness, on the complete state graph of a user's machine.

An execution that avoids a goal forever ends within one strongly connected component of the states
without that goal. It can be fair there unless some fair action is enabled in every state of the
component, and always leaves it. A stop is the same rule for a single state.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from functools import cache
from typing import NamedTuple

from attrs import define


class Step(NamedTuple):
    """An edge of the state graph."""

    label: str
    target: int


class Lasso(NamedTuple):
    """A fair execution: `prefix` from the state `start`, and then `cycle` forever, or a stop."""

    start: int
    prefix: list[Step]
    cycle: list[Step]
    premise_step: int
    """The number of steps after which the goal is due, and never reached."""


class _Position(NamedTuple):
    state: int
    is_waiting: bool
    """Whether the premise has held, and the goal has not held since."""


@define(frozen=True)
class FairGraph:
    """Numbered states and their steps. The first `initial_count` states are the initial ones."""

    labels: Sequence[Sequence[str]]
    targets: Sequence[Sequence[int]]
    initial_count: int
    fair_labels: Container[str]

    def list_steps(self, state: int) -> list[Step]:
        """Return a state's steps, except those that change nothing."""
        pairs = zip(self.labels[state], self.targets[state], strict=True)
        return [Step(label, target) for label, target in pairs if target != state]

    def find_fair_actions(self, state: int) -> set[str]:
        """Return the labels of the fair steps that a state enables."""
        return {label for label, _ in self.list_steps(state) if label in self.fair_labels}


def find_lasso(
    graph: FairGraph, premise: Sequence[bool] | None, goal: Sequence[bool]
) -> Lasso | None:
    """Return a fair execution in which `goal` does not follow `premise`, or None.

    Both have a value for each state. Without a premise, the goal is due from the start. The prefix
    is as short as possible; the cycle need not be.
    """
    traps: dict[int, set[int]] = {}
    for component in _find_components(graph, goal):
        if _has_fair_execution(graph, component):
            traps.update(dict.fromkeys(component, component))
    if not traps:
        return None
    starts = [
        _Position(state, (premise is None or premise[state]) and not goal[state])
        for state in range(graph.initial_count)
    ]
    arrivals: dict[_Position, tuple[_Position, Step] | None] = dict.fromkeys(starts)
    queue = list(starts)
    for position in queue:
        if position.is_waiting and position.state in traps:
            cycle = _build_fair_cycle(graph, traps[position.state], position.state)
            return _build_lasso(arrivals, position, cycle)
        for step in graph.list_steps(position.state):
            is_due = position.is_waiting or (premise is not None and premise[step.target])
            after = _Position(step.target, is_due and not goal[step.target])
            if after not in arrivals:
                arrivals[after] = position, step
                queue.append(after)
    return None


def _build_lasso(
    arrivals: dict[_Position, tuple[_Position, Step] | None], position: _Position, cycle: list[Step]
) -> Lasso:
    prefix = []
    premise_step = 0
    while arrival := arrivals[position]:
        position, step = arrival
        prefix.append(step)
        # Going backwards, every step counts from the first position that does not wait.
        if premise_step or not position.is_waiting:
            premise_step += 1
    return Lasso(position.state, prefix[::-1], cycle, premise_step)


def _find_components(graph: FairGraph, goal: Sequence[bool]) -> Iterator[set[int]]:
    """Yield the strongly connected components of the states that do not satisfy `goal`.

    This is Tarjan's algorithm with an explicit stack, because paths outgrow Python's.
    """
    is_done = list(goal)
    stack: list[int] = []
    lowest: dict[int, int] = {}
    """For each visited state, the lowest place on `stack` that it is known to reach."""
    path: list[tuple[int, int, Iterator[int]]] = []

    def enter(state: int) -> None:
        lowest[state] = len(stack)
        path.append((state, len(stack), iter(graph.targets[state])))
        stack.append(state)

    for root in range(len(goal)):
        if not is_done[root]:
            enter(root)
        while path:
            state, place, targets = path[-1]
            for target in targets:
                if is_done[target]:
                    continue
                if target not in lowest:
                    enter(target)
                    break
                lowest[state] = min(lowest[state], lowest[target])
            else:
                path.pop()
                if lowest[state] < place:
                    parent, _, _ = path[-1]
                    lowest[parent] = min(lowest[parent], lowest[state])
                    continue
                component = set(stack[place:])
                del stack[place:]
                for member in component:
                    is_done[member] = True
                yield component


def _has_fair_execution(graph: FairGraph, component: set[int]) -> bool:
    """Return whether each fair action is disabled somewhere in a component, or taken within it."""
    owed = graph.find_fair_actions(min(component))
    for state in component:
        steps = graph.list_steps(state)
        owed &= {label for label, _ in steps}
        owed -= {label for label, target in steps if target in component}
        if not owed:
            return True
    return False


def _build_fair_cycle(graph: FairGraph, component: set[int], entry: int) -> list[Step]:
    """Return a fair cycle through `entry`, which is empty if an execution may stop there."""
    find_enabled = cache(graph.find_fair_actions)
    owed = graph.find_fair_actions(entry)
    cycle: list[Step] = []
    state = entry

    def takes_or_disables_owed_action(step: Step) -> bool:
        return step.label in owed or not owed <= find_enabled(step.target)

    while owed:
        cycle += _find_walk(graph, component, state, takes_or_disables_owed_action)
        label, state = cycle[-1]
        owed.discard(label)
        owed &= find_enabled(state)
    if state != entry:
        cycle += _find_walk(graph, component, state, lambda step: step.target == entry)
    return cycle


def _find_walk(
    graph: FairGraph, component: set[int], start: int, is_last: Callable[[Step], bool]
) -> list[Step]:
    """Return the shortest walk within a component whose last step satisfies `is_last`."""
    arrivals: dict[int, tuple[int, Step] | None] = {start: None}
    queue = [start]
    for state in queue:
        for step in graph.list_steps(state):
            if step.target not in component:
                continue
            if is_last(step):
                walk = [step]
                source = state
                while arrival := arrivals[source]:
                    source, earlier = arrival
                    walk.append(earlier)
                return walk[::-1]
            if step.target not in arrivals:
                arrivals[step.target] = state, step
                queue.append(step.target)
    raise AssertionError("the component is not strongly connected, or has no fair execution")
