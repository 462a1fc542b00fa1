"""The Python expressions in a world file: calls, overrides and properties (specs/explorer.md)."""

from __future__ import annotations

from difflib import get_close_matches
from functools import cache
from types import CodeType
from typing import Any, Final

from attrs import define, fields_dict, has

from pinfold.core import answers, commands, effects, events, ids, reports, requests
from pinfold.core.client import calls, routes
from pinfold.core.client import state as client_state
from pinfold.core.directory.records import holds, transitions
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.node import flushing, local_moves, tier_space, tiering
from pinfold.verify.checker.world_file import WorldFile, WorldFileError, check_keys, format_choices
from pinfold.verify.promises.records import list_readable

TIER_MODULES: Final = (tiering, local_moves, flushing, tier_space)
MODULES: Final = (client_state, routes, holds, transitions, *TIER_MODULES, ids, effects, events)
MESSAGE_MODULES: Final = (answers, reports, requests, commands, calls)
"""Expressions see the names in these modules. A later module hides the names of an earlier one."""


@define
class Restart:
    """An operator's restart of the directory, which a script sends like a message."""

    source: str = "current"
    """The metadata to start from: "current", "blank", or the "backup" of the initial state."""
    restore: bool = False
    adopt: bool = True
    cluster: str = ""


@cache
def _compile(text: str) -> CodeType:
    return compile(text and f"({text})", "world", "eval")


class Expressions:
    """The evaluator of one world's expressions."""

    def __init__(self, file: WorldFile) -> None:
        self.file = file
        self.names: dict[str, Any] = {}
        for module in (*MODULES, *MESSAGE_MODULES):
            self.names |= vars(module)
        self.names |= {
            "Restart": Restart,
            "list_readable": list_readable,
            "ask": lambda kind, *args, **options: calls.Ask(kind("", "", *args, **options)),
            "ask_node": lambda node, kind, *args, **options: calls.AskNode(
                ids.Peer(f"node/{node}"), kind("", "", *args, **options)
            ),
        }

    def evaluate(self, place: str, text: str, /, **variables: Any) -> Any:
        """Return an expression's value, or raise `WorldFileError` with its `place` in the file."""
        try:
            return eval(_compile(text), self.names | variables)  # noqa: S307
        except Exception as error:  # noqa: BLE001
            problem = self._explain(error, list(variables))
            raise self.make_error(place, f"{text!r} raised {problem}") from None

    def make_error(self, place: str, problem: str) -> WorldFileError:
        return WorldFileError(f"world {self.file.name}: {place}: {problem}")

    def _explain(self, error: Exception, variables: list[str]) -> str:
        problem = f"{type(error).__name__}: {getattr(error, 'msg', error)}"
        declared = [group.name for group in self.file.groups]
        declared += [node.name for node in self.file.nodes]
        declared += [name for name, _ in self.file.stores]
        if isinstance(error, AttributeError) and error.name:
            if members := [name for name in dir(error.obj) if not name.startswith("_")]:
                return f"{problem}; {format_choices(error.name, members)}"
        if isinstance(error, NameError) and error.name:
            names = [*variables, *declared]
            names += get_close_matches(error.name, self.names.keys() - names, 1, 0.75)
            return f"{problem}; {format_choices(error.name, names)}, or the core's classes"
        if isinstance(error, KeyError):
            for name in declared:
                if error.args == (self.names.get(name),):
                    return f"KeyError: {name}, which can be absent; test `{name} in ...` first"
        return problem

    def override(self, name: str, value: Any, **variables: Any) -> Any:
        """Apply the world's override of `name`: a table of fields, or an expression of `it`."""
        change = self.file.overrides.get(name)
        if not change:
            return value
        place = f"the override of {name}"
        kind = type(value)
        if isinstance(change, dict):
            if has(kind):
                check_keys(self.file.name, place, change, sorted(fields_dict(kind)))
            change = f"evolve(it, **{change})"
        changed = self.evaluate(place, str(change), it=value, evolve=evolve, **variables)
        if name not in ("message", "io") and type(changed) is not kind:
            raise self.make_error(
                place, f"write a table of fields, or an expression that gives a {kind.__name__}"
            )
        return changed

    def check(self, scope: str, **variables: Any) -> None:
        """Raise `InvariantViolation` if one of the world's properties of `scope` is false."""
        for number, line in enumerate(self.file.properties.get(scope, ()), 1):
            invariant, _, text = line.partition(": ")
            if not self.evaluate(f"{scope} property {number}", text, **variables):
                raise InvariantViolation(invariant, f"expected {' '.join(text.split())}")
