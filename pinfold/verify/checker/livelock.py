"""The cycle in which a world ends up from a state that cannot become quiescent (LIVE-1)."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from pinfold.verify.checker.state_view import list_steps
from pinfold.verify.checker.successors import State
from pinfold.verify.checker.world import World

_Graph = dict[State, list[State]]


class Livelock(NamedTuple):
    approach: list[State]
    """The states from the given one to the start of the cycle, including both."""
    cycle: list[State]
    """The states of the cycle. The first is also the last."""
    recurring: list[State]
    """All states that are reachable from the cycle. Each of them can lead back to it."""


def find_livelock(world: World, start: State, states_max: int) -> Livelock | None:
    """Return the livelock that follows `start` without further faults.

    Returns None if a quiescent state or a deadlock is reachable, or more than `states_max` states.
    Raises `InvariantViolation` if a step on the way violates an invariant.
    """
    graph: _Graph = {}
    stack = [start]  # depth first, which finds a quiescent state after few steps
    while stack:
        state = stack.pop()
        if state in graph:
            continue
        if not world.why_not_quiescent(state) or len(graph) >= states_max:
            return None
        graph[state] = list(_iter_fault_free_successors(world, state))
        if not graph[state]:
            return None
        stack += reversed(graph[state])
    entry = next(state for state in _find_parents(graph, start) if _is_recurring(graph, state))
    parents = _find_parents(graph, entry)
    last = next(state for state in parents if entry in graph[state])
    return Livelock(
        approach=_follow_parents(_find_parents(graph, start), entry),
        cycle=[*_follow_parents(parents, last), entry],
        recurring=list(parents),
    )


def _iter_fault_free_successors(world: World, state: State) -> Iterator[State]:
    for step in list_steps(world, state):
        if not step.is_fault and step.after != state:
            yield step.after


def _is_recurring(graph: _Graph, state: State) -> bool:
    # The farthest states are the most likely to have no way back.
    return all(state in _find_parents(graph, far) for far in reversed(_find_parents(graph, state)))


def _find_parents(graph: _Graph, start: State) -> dict[State, State | None]:
    """Map each reachable state, nearest first, to its predecessor on a shortest path."""
    parents: dict[State, State | None] = {start: None}
    queue = deque([start])
    while queue:
        state = queue.popleft()
        for after in graph[state]:
            if after not in parents:
                parents[after] = state
                queue.append(after)
    return parents


def _follow_parents(parents: dict[State, State | None], end: State) -> list[State]:
    path = [end]
    while (parent := parents[path[-1]]) is not None:
        path.append(parent)
    return path[::-1]
