"""Liveness under weak and strong fairness, on the complete state graph of a user's machine.

An execution ends within one strongly connected component. It can be fair there unless it neglects
an action: a weakly fair one that every state enables, or a strongly fair one that some state
enables, and whose steps all leave the component. In the second case, an execution may still avoid
the states that enable the action, so the rest of the component is searched again. A stop is the
same rule for a single state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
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
    fair_labels: set[str]
    """Those of the weakly fair steps, and of the strongly fair ones."""
    strong_labels: set[str]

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
    without_goal = {state for state, holds in enumerate(goal) if not holds}
    traps: dict[int, set[int]] = {}
    for component in _find_fair_components(graph, without_goal):
        traps.update(dict.fromkeys(component, component))
    return _find_lasso_into(graph, traps, premise, goal, goal)


def find_recurring_failure(graph: FairGraph, holds: Sequence[bool]) -> Lasso | None:
    """Return a fair execution in which `holds` is false again and again, or None."""
    traps: dict[int, set[int]] = {}
    for component in _find_fair_components(graph, set(range(len(holds)))):
        if not all(holds[state] for state in component):
            traps.update(dict.fromkeys(component, component))
    return _find_lasso_into(graph, traps, None, [False] * len(holds), holds)


def _find_lasso_into(
    graph: FairGraph,
    traps: dict[int, set[int]],
    premise: Sequence[bool] | None,
    goal: Sequence[bool],
    holds: Sequence[bool],
) -> Lasso | None:
    """Return the shortest way into a trap while `goal` is due, and a fair cycle there.

    `traps` maps a state to its component. The cycle has a state for which `holds` is false.
    """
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
            cycle = _build_fair_cycle(graph, traps[position.state], position.state, holds)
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


def _find_fair_components(graph: FairGraph, states: set[int]) -> Iterator[set[int]]:
    """Yield the largest subsets of `states` in which a fair execution can visit all forever."""
    pending = [states]
    while pending:
        for component in _find_components(graph, pending.pop()):
            if _neglects_lasting_action(graph, component):
                continue
            if avoided := _find_states_with_neglected_action(graph, component):
                pending.append(component - avoided)
            else:
                yield component


def _find_components(graph: FairGraph, states: set[int]) -> Iterator[set[int]]:
    """Yield the strongly connected components of `states`.

    This is Tarjan's algorithm with an explicit stack, because paths outgrow Python's.
    """
    remaining = set(states)
    stack: list[int] = []
    lowest: dict[int, int] = {}
    """For each visited state, the lowest place on `stack` that it is known to reach."""
    path: list[tuple[int, int, Iterator[int]]] = []

    def enter(state: int) -> None:
        lowest[state] = len(stack)
        path.append((state, len(stack), iter(graph.targets[state])))
        stack.append(state)

    for root in states:
        if root in remaining:
            enter(root)
        while path:
            state, place, targets = path[-1]
            for target in targets:
                if target not in remaining:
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
                remaining -= component
                yield component


def _neglects_lasting_action(graph: FairGraph, component: set[int]) -> bool:
    """Return whether a fair action is enabled all over a component, and never taken within it."""
    owed = graph.find_fair_actions(min(component))
    for state in component:
        steps = graph.list_steps(state)
        owed &= {label for label, _ in steps}
        owed -= {label for label, target in steps if target in component}
        if not owed:
            return False
    return True


def _find_states_with_neglected_action(graph: FairGraph, component: set[int]) -> set[int]:
    """Return the states that enable a strongly fair action whose steps all leave the component."""
    if not graph.strong_labels:
        return set()
    steps = [(state, step) for state in component for step in graph.list_steps(state)]
    taken = {step.label for _, step in steps if step.target in component}
    return {
        state
        for state, step in steps
        if step.label in graph.strong_labels and step.label not in taken
    }


def _build_fair_cycle(
    graph: FairGraph, component: set[int], entry: int, holds: Sequence[bool]
) -> list[Step]:
    """Return a fair cycle through `entry` and a state for which `holds` is false.

    The cycle is empty if `entry` is such a state, and an execution may stop there.
    """
    find_enabled = cache(graph.find_fair_actions)
    owed = graph.find_fair_actions(entry)
    taken: set[str] = set()
    cycle: list[Step] = []
    state = entry

    def settles_owed_action(step: Step) -> bool:
        disabled = owed - find_enabled(step.target)
        return step.label in owed or not disabled <= graph.strong_labels

    def walk_until(is_last: Callable[[Step], bool]) -> int:
        walk = _find_walk(graph, component, state, is_last)
        for label, target in walk:
            taken.add(label)
            enabled = find_enabled(target)
            # A weakly fair action is excused where it is disabled. A strongly fair one is owed as
            # soon as the cycle passes a state that enables it.
            owed.difference_update(owed - enabled - graph.strong_labels)
            owed.update(enabled & graph.strong_labels)
            owed.difference_update(taken)
        cycle.extend(walk)
        return walk[-1].target

    if holds[entry]:
        state = walk_until(lambda step: not holds[step.target])
    while owed or state != entry:
        state = walk_until(settles_owed_action if owed else lambda step: step.target == entry)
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
