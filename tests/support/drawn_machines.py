"""Small random machines with a liveness property, and a brute-force judge of that property.

The judge shares no code or algorithm with `check_machine`: it tries every closed walk.
"""

import random
from dataclasses import dataclass

from transitions import Machine

from pinfold import check_machine

LABELS = ("a", "b", "send 1", "send 2")


@dataclass(frozen=True)
class DrawnMachine:
    size: int
    edges: tuple[tuple[int, str, int], ...]
    starts: tuple[int, ...]
    fair: frozenset[str]
    premise: frozenset[int] | None
    goal: frozenset[int]

    def list_steps(self, state):
        return [(label, target) for source, label, target in self.edges if source == state]

    def is_enabled(self, action, state):
        return any(label == action and target != state for label, target in self.list_steps(state))

    def build_options(self, read_state):
        def goal(state):
            return read_state(state) in self.goal

        def premise(state):
            return read_state(state) in self.premise

        return {
            "eventually": [goal if self.premise is None else (premise, goal)],
            "fair": None if self.fair == set(LABELS) else self.fair.__contains__,
        }


def draw_machine(seed, is_deterministic=False):
    """Draw a machine. A deterministic one has at most one step per state and label."""
    rng = random.Random(seed)
    size = rng.randint(2, 8)
    states = range(size)
    labels = LABELS[: rng.randint(1, len(LABELS))]
    edges = [(0, labels[0], rng.choice(states))]  # a machine without any step is refused
    count = rng.randint(size, 4 * size)
    edges += [(rng.choice(states), rng.choice(labels), rng.choice(states)) for _ in range(count)]
    if is_deterministic:
        edges = {(source, label): (source, label, target) for source, label, target in edges}
        edges = edges.values()
    return DrawnMachine(
        size=size,
        edges=tuple(edges),
        starts=(*rng.choices(states, k=rng.randint(0, 2)), 0),
        fair=frozenset(label for label in LABELS if rng.random() < 0.8),
        premise=rng.choice([None, frozenset(rng.choices(states, k=2))]),
        goal=frozenset(rng.choices(states, k=rng.randint(1, 3))),
    )


def check_as_successors(drawn):
    """Return the result of `check_machine`, and the states of its trace."""
    result = check_machine(
        initial_states=drawn.starts, successors=drawn.list_steps, **drawn.build_options(int)
    )
    return result, result.trace


def check_as_transitions(drawn):
    machine = Machine(states=[*map(str, range(drawn.size))], initial="0", auto_transitions=False)
    for source, label, target in drawn.edges:
        machine.add_transition(label, str(source), str(target))
    options = drawn.build_options(lambda model: int(model.state))
    result = check_machine(machine, initial_states=map(str, drawn.starts), **options)
    return result, [int(fields["state"]) for fields in result.trace]


def can_avoid_goal_forever(drawn, anchor):
    """Return whether a fair walk without the goal leads from a state back to it, or stays there."""

    def list_disabled(state):
        return frozenset(label for label in drawn.fair if not drawn.is_enabled(label, state))

    walks = [(anchor, list_disabled(anchor))]  # where a walk ends, and the actions that it excuses
    for state, excused in walks:
        for label, target in drawn.list_steps(state):
            walk = target, excused | list_disabled(target) | ({label} & drawn.fair)
            if target != state and target not in drawn.goal and walk not in walks:
                walks.append(walk)
    return (anchor, drawn.fair) in walks


def is_goal_due(drawn, states):
    """Return whether the goal is still due after these states."""
    if drawn.premise is None:
        return drawn.goal.isdisjoint(states)
    return any(
        state in drawn.premise and drawn.goal.isdisjoint(states[index:])
        for index, state in enumerate(states)
    )


def find_shortest_prefix(drawn):
    """Return the fewest steps to a cycle or stop that violates the property, or None."""
    paths = [[start] for start in drawn.starts]
    for length in range(2 * drawn.size):
        ends = {(path[-1], is_goal_due(drawn, path)): path for path in paths}
        if any(is_due and can_avoid_goal_forever(drawn, state) for state, is_due in ends):
            return length
        paths = [[*path, to] for path in ends.values() for _, to in drawn.list_steps(path[-1])]
    return None
