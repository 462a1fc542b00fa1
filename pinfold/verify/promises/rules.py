"""How a rule is declared, when it runs, and how it fails."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

from pinfold.core.errors import InvariantViolation


def require(condition: object, invariant: str, message: str, *values: object) -> None:
    """Raise unless `condition` holds. Only then do the `values` fill each `{}` of the message."""
    if not condition:
        raise InvariantViolation(invariant, message.format(*values) if values else message)


class Checked(Protocol):
    @property
    def kinds(self) -> tuple[type, ...]:
        """The types of the messages that select the rules for this step."""
        ...


StepT = TypeVar("StepT", bound=Checked)
Rule = Callable[[StepT], None]


class RuleSet(Generic[StepT]):
    """The rules that are checked at one point, in the order of their definitions.

    `@rules(A, B)` adds a rule for the steps with a message of type A or B, and `@rules()` one for
    all steps.
    """

    def __init__(self) -> None:
        self.rules: dict[Rule[StepT], set[type]] = {}
        self._selected: dict[tuple[type, ...], list[Rule[StepT]]] = {}

    def __call__(self, *kinds: type) -> Callable[[Rule[StepT]], Rule[StepT]]:
        def add(rule: Rule[StepT]) -> Rule[StepT]:
            self.rules[rule] = set(kinds)
            self._selected.clear()
            return rule

        return add

    def check(self, step: StepT) -> None:
        kinds = step.kinds
        if kinds not in self._selected:
            self._selected[kinds] = [
                rule for rule, wanted in self.rules.items() if not wanted or wanted & set(kinds)
            ]
        for rule in self._selected[kinds]:
            rule(step)
