"""Small random machines with a liveness property, and a brute-force judge of that property.

The judge shares no code or algorithm with `check_machine`: it tries every closed walk.
"""

import random
from dataclasses import dataclass
from functools import cache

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
    strong: frozenset[str] = frozenset()
    must_stay: bool = False
    """Whether the property is `eventually_always`."""

    def list_steps(self, state):
        return [(label, target) for source, label, target in self.edges if source == state]

    def is_enabled(self, action, state):
        return any(label == action and target != state for label, target in self.list_steps(state))

    def build_options(self, read_state):
        def goal(state):
            return read_state(state) in self.goal

        def premise(state):
            return read_state(state) in self.premise

        kind = "eventually_always" if self.must_stay else "eventually"
        return {
            kind: [goal if self.premise is None else (premise, goal)],
            "strongly_fair": self.strong.__contains__ if self.strong else None,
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


def draw_machine_with_strong_fairness(seed, is_deterministic=False):
    """Draw a machine whose cycles have a few exits to a last state, so that fairness decides."""
    rng = random.Random(seed)
    last = rng.randint(2, 6)
    states = range(last)
    edges = [(state, rng.choice(LABELS), (state + 1) % last) for state in states]
    edges += [(rng.choice(states), rng.choice(LABELS), rng.choice(states)) for _ in states]
    edges += [(rng.choice(states), label, last) for label in rng.sample(LABELS, rng.randint(1, 3))]
    if is_deterministic:
        edges = {(source, label): (source, label, target) for source, label, target in edges}
        edges = edges.values()
    must_stay = rng.random() < 0.5
    return DrawnMachine(
        size=last + 1,
        edges=tuple(edges),
        starts=(0,),
        fair=frozenset(label for label in LABELS if rng.random() < 0.7),
        premise=None if must_stay else rng.choice([None, frozenset([rng.choice(states)])]),
        goal=frozenset([last, *rng.sample(states, rng.randrange(last if must_stay else 2))]),
        strong=frozenset(rng.sample(LABELS, rng.randint(1, 3))),
        must_stay=must_stay,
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


def is_fair_violation(drawn, states, taken):
    """Return whether it is fair, and wrong, to repeat these states and labels forever."""
    for label in (drawn.fair | drawn.strong) - taken:
        quantifier = any if label in drawn.strong else all
        if quantifier(drawn.is_enabled(label, state) for state in states):
            return False
    return not drawn.goal.issuperset(states) if drawn.must_stay else drawn.goal.isdisjoint(states)


@cache
def can_avoid_goal_forever(drawn, anchor):
    """Return whether a violating walk leads from a state back to it, or stays there."""
    if not drawn.must_stay and anchor in drawn.goal:
        return False
    walks = [(anchor, frozenset([anchor]), frozenset())]  # a walk's end, its states and its labels
    seen = set(walks)
    for state, states, taken in walks:
        if state == anchor and is_fair_violation(drawn, states, taken):
            return True
        for label, target in drawn.list_steps(state):
            walk = target, states | {target}, taken | {label}
            may_recur = drawn.must_stay or target not in drawn.goal
            if target != state and may_recur and walk not in seen:
                seen.add(walk)
                walks.append(walk)
    return False


def is_goal_due(drawn, states):
    """Return whether the goal is still due after these states."""
    if drawn.must_stay:
        return True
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
