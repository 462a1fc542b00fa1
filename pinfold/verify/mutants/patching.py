"""Reversible patches with which a mutant replaces a function, transition or handler."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from pinfold.core.directory.records import table
from pinfold.core.directory.records.table import Precondition, Transition
from pinfold.core.evolve import evolve

PATCHED_PACKAGES = ("pinfold.core.", "pinfold.loops.", "pinfold.verify.")


class Patcher:
    """A set of replacements in the production code, which `undo` reverts in reverse order."""

    def __init__(self) -> None:
        self._undo_steps: list[Callable[[], None]] = []

    def undo(self) -> None:
        while self._undo_steps:
            self._undo_steps.pop()()

    def _set_item(self, mapping: dict[Any, Any], key: Any, value: Any) -> None:
        original = mapping[key]
        mapping[key] = value
        self._undo_steps.append(lambda: mapping.update({key: original}))

    def replace_function(self, old: Callable[..., Any], new: Callable[..., Any]) -> None:
        """Replace a function in every module and handler table that refers to it."""
        count = 0
        for name, module in sorted(sys.modules.items()):
            if not name.startswith(PATCHED_PACKAGES):
                continue
            names = vars(module)
            for key, value in list(names.items()):
                if value is old:
                    self._set_item(names, key, new)
                    count += 1
                elif type(value) is dict and not key.startswith("__"):
                    count += self._replace_function_in_handler_table(value, old, new)
        if not count:
            raise LookupError(f"cannot replace {old.__qualname__}: no reference found")

    def wrap_function(self, old: Callable[..., Any], wrapper: Callable[..., Any]) -> None:
        """Replace a function with `wrapper`, which receives it as an extra first argument."""
        self.replace_function(old, partial(wrapper, old))

    def _replace_function_in_handler_table(
        self, handlers: dict[Any, Any], old: Callable[..., Any], new: Callable[..., Any]
    ) -> int:
        count = 0
        for key, value in list(handlers.items()):
            if value is old:
                self._set_item(handlers, key, new)
                count += 1
            elif type(value) is tuple and any(part is old for part in value):
                self._set_item(handlers, key, tuple(new if part is old else part for part in value))
                count += 1
        return count

    def replace_attribute(self, owner: Any, name: str, new: Any) -> None:
        """Replace an attribute of a class or module."""
        original = getattr(owner, name)
        setattr(owner, name, new)
        self._undo_steps.append(lambda: setattr(owner, name, original))

    def replace_handler(self, handlers: dict[Any, Any], key: Any, new: Any) -> None:
        """Replace one entry of a handler table."""
        self._set_item(handlers, key, new)

    def replace_transitions(self, change: Callable[[Transition], Transition]) -> None:
        """Replace each transition with `change(transition)`.

        Raises `LookupError` if no transition changes.
        """
        changed = 0
        for key, transition in list(table.TABLE.items()):
            after = change(transition)
            if after is not transition:
                self._set_item(table.TABLE, key, after)
                changed += 1
        if not changed:
            raise LookupError("no transition was changed")

    def disable_precondition(self, predicate: Callable[..., bool]) -> None:
        """Make a precondition always pass, in every transition that has it."""
        names = {
            check.name
            for transition in table.TRANSITIONS
            for check in transition.checks
            if check.predicate is predicate
        }

        def with_precondition_disabled(transition: Transition) -> Transition:
            if not any(check.name in names for check in transition.checks):
                return transition
            checks = [
                Precondition(each.name, _always_true, each.refusal) if each.name in names else each
                for each in transition.checks
            ]
            return evolve(transition, checks=tuple(checks))

        self.replace_transitions(with_precondition_disabled)

    def replace_transition_body(self, old: Callable[..., Any], new: Callable[..., Any]) -> None:
        """Replace a function in every transition that has it in the field "body" or "others"."""

        def with_new_body(transition: Transition) -> Transition:
            if transition.body is old:
                return evolve(transition, body=new)
            return evolve(transition, others=new) if transition.others is old else transition

        self.replace_transitions(with_new_body)

    def edit_transition_result(self, body: Callable[..., Any], edit: Callable[..., Any]) -> None:
        """Make a transition body return `edit(old group, new group, new copy)`."""
        self.replace_transition_body(body, lambda group, *args: edit(group, *body(group, *args)))


def _always_true(*_arguments: object) -> bool:
    return True
