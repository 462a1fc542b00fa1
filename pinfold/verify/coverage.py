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
from pinfold.core.directory.records.table import Check, Row
from pinfold.core.directory.records.transitions import Known
from pinfold.core.directory.state import Copy, Group
from pinfold.core.errors import REFUSALS, Refusal
from pinfold.core.evolve import evolve
from pinfold.core.node import Node

MACHINES: Final[dict[str, tuple[Any, Any]]] = {
    "directory": (Directory, events.DirectoryEvent),
    "node": (Node, events.NodeEvent),
    "client": (Client, calls.ClientEvent),
}
"""For each state machine: its class, and the union of the event types that it accepts."""

INSIDE: Final[dict[Any, Any]] = {
    commands.Command: commands.Body | commands.Batch,
    orders.Order: orders.Instruction,
    reports.Report: reports.Fact,
    calls.Call: calls.Op,
}
"""Envelope events, each with its union of payload types. Coverage counts each payload type."""


def _kinds(union: Any) -> list[type]:
    return (
        [kind for one in get_args(union) for kind in _kinds(one)]
        if isinstance(union, UnionType)
        else [union]
    )


def all_events() -> list[str]:
    """Return every state machine input, as `machine: Event` or `machine: Event Payload`."""
    found = []
    for machine, (_, union) in MACHINES.items():
        for kind in _kinds(union):
            inner = _kinds(INSIDE[kind]) if kind in INSIDE else []
            found += [f"{machine}: {kind.__name__} {one.__name__}" for one in inner] or [
                f"{machine}: {kind.__name__}"
            ]
    return found


def all_checks() -> list[str]:
    """Return every precondition of every transition, as `transition: precondition`."""
    return [f"{row.name}: {check.name}" for row in table.ROWS for check in row.checks]


@define
class Coverage:
    """The behavior of the state machines that a run exercised.

    - `taken`: transitions whose body ran. PIN, REF and DELETE also count as taken when their last
      precondition passes, because their body changes nothing.
    - `refused`: failed preconditions, as `transition: precondition`.
    - `given`: refusals that a state machine created during a step, as `machine: Reason`.
    - `events`: events received, in the format of `all_events`.
    """

    taken: set[str] = field(factory=set)
    refused: set[str] = field(factory=set)
    given: set[str] = field(factory=set)
    events: set[str] = field(factory=set)

    def rows_never_taken(self) -> list[str]:
        return [row.name for row in table.ROWS if row.name not in self.taken]

    def checks_never_refused(self) -> list[str]:
        return [name for name in all_checks() if name not in self.refused]

    def reasons_never_given(self) -> list[str]:
        given = {name.partition(": ")[2] for name in self.given}
        return [reason for reason in REFUSALS if reason not in given]

    def events_never_taken(self) -> list[str]:
        return [name for name in all_events() if name not in self.events]

    def join(self, other: Coverage) -> None:
        self.taken |= other.taken
        self.refused |= other.refused
        self.given |= other.given
        self.events |= other.events


@contextmanager
def watched() -> Iterator[Coverage]:
    """Record the coverage of the transition table and the state machines within the block.

    Inject any mutant before entering the block.
    """
    coverage = Coverage()
    stepping: list[str] = []
    steps = {machine: owner.step for machine, (owner, _) in MACHINES.items()}
    made_before = Refusal.__init__
    before = dict(table.TABLE)
    made: dict[int, Row] = {}
    for key, row in before.items():
        table.TABLE[key] = made.setdefault(id(row), _watched(coverage, row, stepping))
    for machine, (owner, _) in MACHINES.items():
        owner.step = _stepping(coverage, machine, owner.step, stepping)

    def making(refusal: Refusal, reason: str, *arguments: Any, **named: Any) -> None:
        made_before(refusal, reason, *arguments, **named)
        if stepping and stepping[-1]:
            coverage.given.add(f"{stepping[-1]}: {reason}")

    Refusal.__init__ = making  # type: ignore[method-assign,assignment]
    try:
        yield coverage
    finally:
        Refusal.__init__ = made_before  # type: ignore[method-assign]
        for machine, (owner, _) in MACHINES.items():
            owner.step = steps[machine]
        table.TABLE.clear()
        table.TABLE.update(before)


def _stepping(
    coverage: Coverage, machine: str, step: Callable[..., Any], stepping: list[str]
) -> Callable[..., Any]:
    def stepped(self: Any, event: Any, now: int) -> Any:
        _note_event(coverage, machine, event)
        # Explain evaluates preconditions as a dry run, so they do not count as coverage.
        stepping.append("" if type(event) is commands.Explain else machine)
        try:
            return step(self, event, now)
        finally:
            stepping.pop()
            if getattr(self.state, "halted", ""):
                coverage.given.add(f"{machine}: {self.state.halted.partition(':')[0]}")

    return stepped


def _note_event(coverage: Coverage, machine: str, event: Any) -> None:
    kind = type(event)
    name = f"{machine}: {kind.__name__}"
    if kind not in INSIDE:
        coverage.events.add(name)
    elif kind is reports.Report:
        coverage.events.update([f"{name} {type(fact).__name__}" for fact in event.facts])
    else:
        inner = event.op if kind is calls.Call else event.body
        coverage.events.add(f"{name} {type(inner).__name__}")


def _watched(coverage: Coverage, row: Row, stepping: list[str]) -> Row:
    body = row.body
    last = len(row.checks) - 1

    def noted(g: Group, c: Copy, k: Known) -> Any:
        if stepping and stepping[-1]:
            coverage.taken.add(row.name)
        return body(g, c, k)

    def asked(at: int, check: Check) -> Check:
        def says(g: Group, c: Copy, k: Known) -> bool:
            said = check.says(g, c, k)
            if not stepping or not stepping[-1]:
                return said
            if not said:
                coverage.refused.add(f"{row.name}: {check.name}")
            elif at == last and row.on in (table.On.PIN, table.On.REF, table.On.DELETE):
                coverage.taken.add(row.name)
            return said

        return evolve(check, says=says)

    return evolve(
        row, body=noted, checks=tuple(asked(at, check) for at, check in enumerate(row.checks))
    )
