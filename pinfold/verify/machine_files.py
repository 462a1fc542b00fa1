"""Refuses a module that states a property or an option which `pinfold check` would not read.

The command reads only `invariants` and `check_options`, and does not run the code under
`__main__`. Without these checks, it would pass a machine whose property stands anywhere else.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, ValuesView
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final

from pinfold.verify.machine_options import OPTION_NAMES
from pinfold.verify.machine_source import CheckCall, MachineSource
from pinfold.verify.machine_states import BadMachine

SIMILARITY_MIN: Final = 0.82
"""Makes `eventualy` and `goals` misspellings, but not `unfair` or `is_fair`."""
_ARGUMENTS: Final = ("invariants", *OPTION_NAMES)
_SPELLINGS: Final = {
    **{name: name for name in (*_ARGUMENTS, "check_options")},
    "fairness": "fair",
    "weakly_fair": "fair",
    "strong_fairness": "strongly_fair",
}
_OTHER_WORDS: Final = re.compile(r"variants?$|initial_?stat(e(?!s)|us)")
"""The starts of names that resemble an argument, and mean something else."""
_COLLECTIONS: Final = (list, tuple, set, frozenset, range)


def refuse_skipped_properties(names: dict[str, Any], checked_name: str) -> None:
    """Raise `BadMachine` if a check of the variable `checked_name` would skip a property."""
    file = Path(names.get("__file__") or "")
    if file.suffix != ".py" or not file.is_file():
        return
    module = _Module(names, MachineSource(file.read_bytes()))
    for name in module.source.list_unread_variables():
        if name in names and name != checked_name:
            module.refuse_misplaced_variable(name)
    for call in module.source.list_program_calls():
        module.refuse_skipped_arguments(call)


class _Module:
    """A loaded module, and the arguments that the command takes from it."""

    def __init__(self, names: dict[str, Any], source: MachineSource) -> None:
        self.source = source
        self._names = names
        self._given = {"invariants": names.get("invariants"), **names.get("check_options", {})}

    def refuse_misplaced_variable(self, name: str) -> None:
        """Raise `BadMachine` if a variable that nothing reads is meant as an argument."""
        value = self._names[name]
        meant = _find_meant_name(name)
        if isinstance(value, dict):
            # Beside `check_options`, a dictionary with another name is an alternative to it.
            is_meant = meant == "check_options" or "check_options" not in self._names
            if is_meant and self._find_skipped_key(value):
                raise BadMachine(f"`{name}` is not checked: name it `check_options`")
        elif meant in _ARGUMENTS and self._is_skipped(meant, value):
            # A function with an option's name may serve another, as in `"sometimes": [goal]`.
            is_passed = callable(value) and value in _list_functions(self._given.values())
            if not is_passed:
                raise BadMachine(f"`{name}` is not checked: {_advise(meant)}")

    def refuse_skipped_arguments(self, call: CheckCall) -> None:
        for argument, expression in call.arguments:
            if not self._is_covered(argument, expression):
                text = f"{argument}=" if argument else "**"
                raise BadMachine(
                    f"line {call.line} passes `{text}{ast.unparse(expression):.80}` to "
                    "`check_machine`, but this check would skip it: "
                    f"{_advise(argument)}, and not under `__main__`"
                )

    def _is_covered(self, argument: str, expression: ast.expr) -> bool:
        """Return whether the command checks all that an expression of the program passes."""
        if isinstance(expression, ast.Constant):
            return not self._is_skipped(argument, expression.value)
        if isinstance(expression, ast.Name) and expression.id in self._names:
            value = self._names[expression.id]
            if argument:
                return not self._is_skipped(argument, value)
            return not self._has_skipped_option(value)
        is_given = bool(self._given.get(argument) if argument else self._names.get("check_options"))
        if argument in ("deadlocks", "initial_states"):
            return is_given
        return is_given and self.source.is_evaluated_at_load(expression)

    def _has_skipped_option(self, value: Any) -> bool:
        """Search a dictionary of options, its items as pairs, or a list of either."""
        match value:
            case dict():
                return bool(self._find_skipped_key(value))
            case (str(key), option):
                return bool(self._find_skipped_key({key: option}))
            case list() | tuple():
                return any(map(self._has_skipped_option, value))
        return False

    def _find_skipped_key(self, options: dict[Any, Any]) -> str | None:
        for key, value in options.items():
            meant = _find_meant_name(key) if isinstance(key, str) else None
            if meant in _ARGUMENTS and self._is_skipped(meant, value):
                return meant
        return None

    def _is_skipped(self, argument: str, value: Any) -> bool:
        """Return whether `value` fits an argument, and the command does not pass it as that."""
        given = self._given.get(argument)
        if argument == "deadlocks":
            return value is True and not given
        if argument == "initial_states":
            return isinstance(value, _COLLECTIONS) and bool(value) and given is None
        if argument.endswith("fair") and isinstance(value, _COLLECTIONS):
            return bool(value) and given is None  # the labels, in place of a function
        functions = _list_functions([given])
        return any(each not in functions for each in _list_functions([value]))


def _find_meant_name(name: str) -> str:
    """Return the argument, or `check_options`, that `name` spells or misspells. Otherwise ""."""
    word = name.lower()
    if _OTHER_WORDS.match(word):
        return ""
    swapped = [each for each in _SPELLINGS if sorted(each) == sorted(word)]
    matches = swapped or get_close_matches(word, list(_SPELLINGS), 1, SIMILARITY_MIN)
    return _SPELLINGS[matches[0]] if matches else ""


def _advise(argument: str) -> str:
    if argument == "invariants":
        return "put it in the list `invariants`"
    key = f' as "{argument}"' if argument in OPTION_NAMES else ""
    return f"put it in `check_options`{key}"


def _list_functions(values: Iterable[Any]) -> list[Any]:
    return list(_iter_functions(values))


def _iter_functions(values: Iterable[Any]) -> Iterator[Any]:
    for value in values:
        if isinstance(value, list | tuple | set | frozenset | ValuesView):
            yield from _iter_functions(value)
        elif callable(value) and not isinstance(value, type):
            yield value
