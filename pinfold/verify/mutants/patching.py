"""Reversible patches with which a mutant replaces a function, transition or handler."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from pinfold.core.directory.records import table
from pinfold.core.directory.records.table import Precondition, Transition
from pinfold.core.evolve import evolve

PACKAGES = ("pinfold.core.", "pinfold.loops.", "pinfold.verify.")


class Planting:
    """A set of replacements in the production code, which `undo` reverts in reverse order."""

    def __init__(self) -> None:
        self._undo: list[Callable[[], None]] = []

    def undo(self) -> None:
        while self._undo:
            self._undo.pop()()

    def _set(self, holder: dict[Any, Any], key: Any, value: Any) -> None:
        before = holder[key]
        holder[key] = value
        self._undo.append(lambda: holder.update({key: before}))

    def function(self, old: Callable[..., Any], new: Callable[..., Any]) -> None:
        """Replace a function in every module and handler table that refers to it."""
        found = 0
        for name, module in sorted(sys.modules.items()):
            if not name.startswith(PACKAGES):
                continue
            names = vars(module)
            for key, value in list(names.items()):
                if value is old:
                    self._set(names, key, new)
                    found += 1
                elif type(value) is dict and not key.startswith("__"):
                    found += self._in_table(value, old, new)
        if not found:
            raise LookupError(f"cannot replace {old.__qualname__}: no reference found")

    def _in_table(
        self, handlers: dict[Any, Any], old: Callable[..., Any], new: Callable[..., Any]
    ) -> int:
        found = 0
        for key, value in list(handlers.items()):
            if value is old:
                self._set(handlers, key, new)
                found += 1
            elif type(value) is tuple and any(part is old for part in value):
                self._set(handlers, key, tuple(new if part is old else part for part in value))
                found += 1
        return found

    def method(self, owner: Any, name: str, new: Any) -> None:
        """Replace an attribute of a class or module."""
        before = getattr(owner, name)
        setattr(owner, name, new)
        self._undo.append(lambda: setattr(owner, name, before))

    def entry(self, handlers: dict[Any, Any], key: Any, new: Any) -> None:
        """Replace one entry of a handler table."""
        self._set(handlers, key, new)

    def rows(self, change: Callable[[Transition], Transition]) -> None:
        """Replace each transition with `change(transition)`. Raise `LookupError` if none
        changes.
        """
        changed = 0
        for key, row in list(table.TABLE.items()):
            after = change(row)
            if after is not row:
                self._set(table.TABLE, key, after)
                changed += 1
        if not changed:
            raise LookupError("no transition was changed")

    def says_yes(self, asked: Callable[..., bool]) -> None:
        """Make a precondition always pass, in every transition that has it."""

        def agreed(row: Transition) -> Transition:
            if not any(check.name == asked.__name__ for check in row.checks):
                return row
            checks = [
                Precondition(one.name, _yes, one.refusal) if one.name == asked.__name__ else one
                for one in row.checks
            ]
            return evolve(row, checks=tuple(checks))

        self.rows(agreed)

    def body(self, old: Callable[..., Any], new: Callable[..., Any]) -> None:
        """Replace a function in every transition that uses it as its `body` or `others`."""

        def changed(row: Transition) -> Transition:
            if row.body is old:
                return evolve(row, body=new)
            return evolve(row, others=new) if row.others is old else row

        self.rows(changed)


def _yes(*_arguments: object) -> bool:
    return True
