"""The course's Mermaid diagrams: parts of the transition table, and counterexamples."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from attrs import frozen

from pinfold.core.directory.records import table
from pinfold.core.directory.records.table import Rule
from pinfold.core.ids import State

WRITING, LOCAL, MIGRATING_OUT, REMOTE, MIGRATING_IN, EVICTING, EVICTED = State
LOOPS: Final = (table.PIN, table.REF)
STATES_IN_A_ROW_MAX: Final = 3
"""More are wider than the site's column."""
DIAGRAM: Final = re.compile(r"(?<=```mermaid\n).*?(?=```)", re.DOTALL)


@frozen
class TablePart:
    """The transitions that some rules make between some states, with some of their checks."""

    states: tuple[State, ...]
    rules: tuple[Rule, ...]
    checks: tuple[str, ...] = ()

    def format_mermaid(self) -> str:
        labels: dict[tuple[State, State], list[str]] = {}
        for state in self.states:
            for rule in filter(table.STATE_RULES[state].__contains__, self.rules):
                for target in table.STATE_RULES[state][rule] or (state,):
                    # A loop would only distract from the change that its rule makes elsewhere.
                    if target in self.states and (target is not state or rule in LOOPS):
                        labels.setdefault((state, target), []).append(self._format_label(rule))
        arrows = [f"    {a.name} --> {b.name}: {', '.join(on)}" for (a, b), on in labels.items()]
        direction = "LR" if len(self.states) <= STATES_IN_A_ROW_MAX else "TB"
        return "\n".join(["stateDiagram-v2", f"    direction {direction}", *arrows, ""])

    def _format_label(self, rule: Rule) -> str:
        checks = [check.name for check in rule.checks if check.name in self.checks]
        return rule.event.name + (f" if {' and '.join(checks)}" if checks else "")


TABLE_PARTS: Final = {
    "2_life": TablePart(
        (WRITING, LOCAL, EVICTING, EVICTED), (table.SEALED, table.EVICT, table.FREED, table.CREATE)
    ),
    "3_holds": TablePart(
        (LOCAL, EVICTING), (table.PIN, table.REF, table.EVICT), ("unpinned", "unreferenced")
    ),
    "4_moves": TablePart(
        (LOCAL, MIGRATING_OUT), (table.MOVE_OUT, table.MOVE_DONE, table.MOVE_ABORTED)
    ),
    "7_proof": TablePart((LOCAL, EVICTING), (table.REF, table.EVICT), ("unreferenced",)),
}
"""The lessons whose diagrams `make reference` generates."""


def update_page_diagram(lesson: str, page: str) -> str:
    """Return a lesson's page with its diagram as the transition table has it now."""
    return DIAGRAM.sub(TABLE_PARTS[lesson].format_mermaid(), page, count=1)


def format_steps_as_sequence(
    steps: Sequence[str], clients: Sequence[str], server: str, violation: str
) -> list[str]:
    """Draw a counterexample of one server. A step that starts with a client is its request."""
    lines = ["sequenceDiagram", *(f"    participant {name}" for name in (*clients, server))]
    for step in steps:
        actor, _, action = step.partition(" ")
        actor = actor.removesuffix("'s")
        is_request = actor in clients
        lines.append(
            f"    {actor}->>{server}: {action}" if is_request else f"    Note over {server}: {step}"
        )
    return [*lines, f"    Note over {server}: {violation.splitlines()[0].replace(';', ',')}"]
