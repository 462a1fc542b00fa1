"""Compare `check_machine` with a plain breadth-first search of the same machine, in CPU time.

    python -m benchmarks.machine_rate

Exits with 1 if a median ratio is below `RATIO_MIN`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from itertools import pairwise
from statistics import median
from time import process_time
from typing import Any, NamedTuple

from transitions import Machine

from pinfold import check_machine

RATIO_MIN = 0.25
ROUNDS = 5
NAMES = "abcd"
VALUES = 13
Phase = Enum("Phase", "A B C D E F G H I J K L M")
NEXT_PHASE = dict(pairwise([*Phase, Phase.A]))


class CounterTuple(NamedTuple):
    a: int = 0
    b: int = 0
    c: int = 0
    d: int = 0


@dataclass(frozen=True)
class CounterRecord:
    a: int = 0
    b: int = 0
    c: int = 0
    d: int = 0


def step_tuple(state: Any) -> Iterator[tuple[str, Any]]:
    for n, name in enumerate(NAMES):
        yield name, (*state[:n], (state[n] + 1) % VALUES, *state[n + 1 :])


def step_enums(state: Any) -> Iterator[tuple[str, Any]]:
    for n, name in enumerate(NAMES):
        yield name, (*state[:n], NEXT_PHASE[state[n]], *state[n + 1 :])


def step_dictionary(state: Any) -> Iterator[tuple[str, Any]]:
    for name in NAMES:
        yield name, state | {name: (state[name] + 1) % VALUES}


def step_named_tuple(state: Any) -> Iterator[tuple[str, Any]]:
    for name in NAMES:
        yield name, state._replace(**{name: (getattr(state, name) + 1) % VALUES})


def step_dataclass(state: Any) -> Iterator[tuple[str, Any]]:
    for name in NAMES:
        yield name, replace(state, **{name: (getattr(state, name) + 1) % VALUES})


def step_network(state: Any) -> Iterator[tuple[str, Any]]:
    nodes, messages = state
    for n, (role, term) in enumerate(nodes):
        if term < 3:
            after = (*nodes[:n], ("candidate", term + 1), *nodes[n + 1 :])
            yield f"{role} {n} times out", (after, messages | {(n, term + 1)})
        for sender, newer in messages:
            if newer > term:
                after = (*nodes[:n], ("follower", newer), *nodes[n + 1 :])
                yield f"{n} follows {sender}", (after, messages - {(sender, newer)})


MACHINES: dict[str, tuple[Any, Any]] = {
    "tuple": ((0, 0, 0, 0), step_tuple),
    "tuple of enums": ((Phase.A,) * 4, step_enums),
    "dictionary": (dict.fromkeys(NAMES, 0), step_dictionary),
    "named tuple": (CounterTuple(), step_named_tuple),
    "dataclass": (CounterRecord(), step_dataclass),
    "nested tuples and a set": (((("follower", 0),) * 4, frozenset()), step_network),
}


def is_valid(state: Any) -> bool:
    return state is not None


def search_plainly(initial: Any, successors: Any) -> int:
    """Return the number of states. Like any checker, keep the step that led to each."""
    is_dictionary = type(initial) is dict
    parents: dict[Any, Any] = {frozenset(initial.items()) if is_dictionary else initial: None}
    states = [initial]
    for state in states:
        assert is_valid(state)
        for label, after in successors(state):
            key = frozenset(after.items()) if is_dictionary else after
            if key not in parents:
                parents[key] = state, label
                states.append(after)
    return len(states)


def measure_ratio(initial: Any, successors: Any) -> float:
    started = process_time()
    states = search_plainly(initial, successors)
    middle = process_time()
    result = check_machine(initial, successors, [is_valid])
    assert (result.passed, result.states) == (True, states)
    return (middle - started) / (process_time() - middle)


class Counters:
    """The machine of `step_tuple` in `transitions`, with fewer values."""

    def __init__(self) -> None:
        self.values = dict.fromkeys(NAMES, 0)
        self.machine = Machine(self, states=["counting"], initial="counting")
        for name in NAMES:
            self.machine.add_transition(name, "counting", "=", after=partial(self.count, name))

    def count(self, name: str) -> None:
        self.values[name] = (self.values[name] + 1) % 6


def measure_rate(initial: Any, successors: Any = None) -> float:
    started = process_time()
    result = check_machine(initial, successors, [is_valid])
    return result.states / (process_time() - started)


def main() -> int:
    print(f"successors: {measure_rate(*MACHINES['tuple']):,.0f} states per second")
    print(f"transitions: {measure_rate(Counters().machine):,.0f} states per second")
    ratios = []
    for name, machine in MACHINES.items():
        ratios.append(median(measure_ratio(*machine) for _ in range(ROUNDS)))
        print(f"{name}: {ratios[-1]:.2f} times the rate of a plain search", flush=True)
    return int(min(ratios) < RATIO_MIN)


if __name__ == "__main__":
    sys.exit(main())
