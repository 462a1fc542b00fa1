"""The verdict of `check_machine`, and its transcript and diagram."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from attrs import define, field

from pinfold.verify.checker.search import CheckOutcome
from pinfold.verify.machine_states import describe_change

LISTED_LABELS_MAX: Final = 40
"""The labels of one kind of fairness that a transcript names."""


@define(frozen=True)
class MachineExample:
    """The shortest way to a state that satisfies a function of `sometimes`."""

    name: str
    steps: list[str]
    """The labels of the steps."""
    trace: list[Any]
    """The initial state, and the state after each step."""

    def __str__(self) -> str:
        return "\n".join([f"example of {self.name}:", *_format_steps(self.steps, self.trace)])


@define(frozen=True)
class MachineResult:
    """The verdict of `check_machine`. It is true only if `passed`, and prints as a transcript."""

    outcome: str
    """FINE, SAFETY (an invariant failed or the code raised), DEADLOCK, VACUOUS (no state
    satisfies a function of `sometimes`), LIVENESS (`eventually` or `eventually_always` is violated,
    or the goal is unreachable) or INCOMPLETE (a limit was reached)."""
    what: str
    states: int
    steps: list[str]
    """The labels of the steps of the shortest counterexample, followed by those of its cycle."""
    trace: list[Any]
    """The counterexample's initial state, and the state after each step that did not raise."""
    unfired: list[str] = field(factory=list)
    """The triggers of a `transitions.Machine` that no state enables. Empty unless the search is
    complete and has no counterexample."""
    cycle_start: int | None = None
    """The index in `trace` of the state to which the last step returns, so that
    `steps[cycle_start:]` repeat forever. None if the counterexample has no cycle."""
    examples: list[MachineExample] = field(factory=list)
    """An example for each function of `sometimes`, in order. Empty unless `passed`."""
    checked: dict[str, list[str]] = field(factory=dict)
    """The names of the properties, by the argument that states them. Empty unless `passed`."""
    weakly_fair: list[str] = field(factory=list)
    """The labels that a pass of `eventually` or `eventually_always` took to be only weakly fair."""
    strongly_fair: list[str] = field(factory=list)
    """Those that it took to be strongly fair."""
    unfair: list[str] = field(factory=list)
    """The other labels that it has seen."""

    @property
    def passed(self) -> bool:
        """Whether all reachable states were checked, and every property holds."""
        return self.outcome == CheckOutcome.FINE.name

    @property
    def diagram(self) -> str:
        """The counterexample as a Mermaid state diagram, or "" if there is none."""
        lines = []
        source = "[*]"
        for number, (step, change) in enumerate(_list_changes(self.steps, self.trace)):
            if self.cycle_start is not None and number == len(self.steps):
                target = f"s{self.cycle_start}"
            else:
                target = f"s{number}"
                lines.append(f"    {target}: {_escape(change)}")
            lines.append(f"    {source} --> {target}: {_escape(step)}")
            source = target
        return "\n".join(["stateDiagram-v2", *lines]) if lines else ""

    def __bool__(self) -> bool:
        return self.passed

    def __str__(self) -> str:
        lines = _format_steps(self.steps, self.trace)
        if self.cycle_start is not None:
            lines.insert(self.cycle_start + 1, "cycle:")
        lines += map(str, self.examples)
        lines += [f"checked {kind}: {', '.join(names)}" for kind, names in self.checked.items()]
        lines += _format_labels("weakly fair", self.weakly_fair)
        lines += _format_labels("strongly fair", self.strongly_fair)
        lines += _format_labels("not fair", self.unfair)
        if self.unfired:
            lines.append(f"never fired: {', '.join(self.unfired)}")
        return "\n".join([*lines, f"{self.outcome}: {self.what}"])


def _format_labels(title: str, labels: list[str]) -> list[str]:
    listed = labels[:LISTED_LABELS_MAX]
    if omitted := len(labels) - len(listed):
        listed.append(f"and {omitted:,} more")
    return [f"{title}: {', '.join(listed)}"] if labels else []


def _escape(text: str) -> str:
    return re.sub(r"[^\w ,.=()']", lambda match: f"#{ord(match[0])};", text)


def _list_changes(steps: list[str], trace: list[Any]) -> Iterator[tuple[str, str]]:
    changes = [*map(describe_change, [{}, *trace], trace), "exception"]
    return zip(["start", *steps] if trace else [], changes, strict=False)


def _format_steps(steps: list[str], trace: list[Any]) -> list[str]:
    changes = _list_changes(steps, trace)
    return [f"{number:3}  {step}: {change}" for number, (step, change) in enumerate(changes)]
