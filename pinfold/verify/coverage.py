"""Coverage of the state machines: transitions, failed preconditions, refusals and events."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import UnionType
from typing import Any, Final, get_args

from attrs import define, field

from pinfold.core import commands, events, orders, reports
from pinfold.core.client import Client, calls
from pinfold.core.directory import Directory
from pinfold.core.directory.records import table
from pinfold.core.directory.records.table import Precondition, Transition
from pinfold.core.directory.records.transitions import Facts
from pinfold.core.directory.state import Copy, Group
from pinfold.core.errors import REFUSALS, Refusal, RefusalReason
from pinfold.core.evolve import evolve
from pinfold.core.node import Node

MACHINES: Final[dict[str, tuple[Any, Any]]] = {
    "directory": (Directory, events.DirectoryEvent),
    "node": (Node, events.NodeEvent),
    "client": (Client, calls.ClientEvent),
}
"""For each state machine: its class, and the union of the event types that it accepts."""

PAYLOAD_TYPES: Final[dict[Any, Any]] = {
    commands.Command: commands.Body | commands.Batch,
    orders.Order: orders.Instruction,
    reports.Report: reports.Fact,
    calls.Call: calls.Op,
}
"""Events that wrap a payload, such as `Command`, each with the union of its payload types.

Coverage counts each payload type separately.
"""


def _flatten_union(union: Any) -> list[type]:
    return (
        [kind for member in get_args(union) for kind in _flatten_union(member)]
        if isinstance(union, UnionType)
        else [union]
    )


def list_event_names() -> list[str]:
    """Return every state machine input, as `machine: Event` or `machine: Event Payload`."""
    names = []
    for machine, (_, union) in MACHINES.items():
        for kind in _flatten_union(union):
            inner = _flatten_union(PAYLOAD_TYPES[kind]) if kind in PAYLOAD_TYPES else []
            names += [f"{machine}: {kind.__name__} {payload.__name__}" for payload in inner] or [
                f"{machine}: {kind.__name__}"
            ]
    return names


def list_precondition_names() -> list[str]:
    """Return every precondition of every transition, as `transition: precondition`."""
    return [
        f"{transition.name}: {check.name}"
        for transition in table.TRANSITIONS
        for check in transition.checks
    ]


@define
class Coverage:
    """The behavior of the state machines that a run exercised.

    - `taken`: transitions whose body ran. PIN, REF and DELETE also count as taken when their last
      precondition passes, because their body changes nothing.
    - `refused`: failed preconditions, as `transition: precondition`.
    - `given`: refusals that a state machine created during a step, as `machine: Reason`.
    - `events`: events received, in the format of `list_event_names`.
    """

    taken: set[str] = field(factory=set)
    refused: set[str] = field(factory=set)
    given: set[str] = field(factory=set)
    events: set[str] = field(factory=set)

    def list_uncovered_transitions(self) -> list[str]:
        return [
            transition.name for transition in table.TRANSITIONS if transition.name not in self.taken
        ]

    def list_uncovered_preconditions(self) -> list[str]:
        return [name for name in list_precondition_names() if name not in self.refused]

    def list_uncovered_refusals(self) -> list[str]:
        given = {name.partition(": ")[2] for name in self.given}
        return [reason for reason in REFUSALS if reason not in given]

    def list_uncovered_events(self) -> list[str]:
        return [name for name in list_event_names() if name not in self.events]

    def merge(self, other: Coverage) -> None:
        self.taken |= other.taken
        self.refused |= other.refused
        self.given |= other.given
        self.events |= other.events


@contextmanager
def record_coverage() -> Iterator[Coverage]:
    """Record the coverage of the transition table and the state machines within the block.

    Inject any mutant before entering the block.
    """
    coverage = Coverage()
    active_machines: list[str] = []
    original_steps = {machine: owner.step for machine, (owner, _) in MACHINES.items()}
    original_init = Refusal.__init__
    original_table = dict(table.TABLE)
    instrumented: dict[int, Transition] = {}
    for key, transition in original_table.items():
        table.TABLE[key] = instrumented.setdefault(
            id(transition), _instrument_transition(coverage, transition, active_machines)
        )
    for machine, (owner, _) in MACHINES.items():
        owner.step = _instrument_step(coverage, machine, owner.step, active_machines)

    def init_and_record_refusal(
        refusal: Refusal, reason: RefusalReason, *args: Any, **kwargs: Any
    ) -> None:
        original_init(refusal, reason, *args, **kwargs)
        if active_machines and active_machines[-1]:
            coverage.given.add(f"{active_machines[-1]}: {reason}")

    Refusal.__init__ = init_and_record_refusal  # type: ignore[method-assign,assignment]
    try:
        yield coverage
    finally:
        Refusal.__init__ = original_init  # type: ignore[method-assign]
        for machine, (owner, _) in MACHINES.items():
            owner.step = original_steps[machine]
        table.TABLE.clear()
        table.TABLE.update(original_table)


def _instrument_step(
    coverage: Coverage, machine: str, step: Callable[..., Any], active_machines: list[str]
) -> Callable[..., Any]:
    def step_and_record_event(self: Any, event: Any, now: int) -> Any:
        _record_event(coverage, machine, event)
        # An `Explain` query only evaluates preconditions as a dry run, so it does not count as
        # coverage.
        active_machines.append("" if type(event) is commands.Explain else machine)
        try:
            return step(self, event, now)
        finally:
            active_machines.pop()
            if getattr(self.state, "halted", ""):
                coverage.given.add(f"{machine}: {self.state.halted.partition(':')[0]}")

    return step_and_record_event


def _record_event(coverage: Coverage, machine: str, event: Any) -> None:
    kind = type(event)
    name = f"{machine}: {kind.__name__}"
    if kind not in PAYLOAD_TYPES:
        coverage.events.add(name)
    elif kind is reports.Report:
        coverage.events.update([f"{name} {type(fact).__name__}" for fact in event.facts])
    else:
        inner = event.op if kind is calls.Call else event.body
        coverage.events.add(f"{name} {type(inner).__name__}")


def _instrument_transition(
    coverage: Coverage, transition: Transition, active_machines: list[str]
) -> Transition:
    body = transition.body
    last = len(transition.checks) - 1

    def run_and_record_transition(group: Group, copy: Copy, facts: Facts) -> Any:
        if active_machines and active_machines[-1]:
            coverage.taken.add(transition.name)
        return body(group, copy, facts)

    def instrument_check(index: int, check: Precondition) -> Precondition:
        def evaluate_and_record(group: Group, copy: Copy, facts: Facts) -> bool:
            passed = check.predicate(group, copy, facts)
            if not active_machines or not active_machines[-1]:
                return passed
            if not passed:
                coverage.refused.add(f"{transition.name}: {check.name}")
            elif index == last and transition.event in (
                table.On.PIN,
                table.On.REF,
                table.On.DELETE,
            ):
                coverage.taken.add(transition.name)
            return passed

        return evolve(check, predicate=evaluate_and_record)

    return evolve(
        transition,
        body=run_and_record_transition,
        checks=tuple(
            instrument_check(index, check) for index, check in enumerate(transition.checks)
        ),
    )
