"""The Python expressions in a world file: calls, overrides and properties (specs/explorer.md)."""

from __future__ import annotations

from functools import cache
from types import CodeType
from typing import Any, Final

from attrs import define

from pinfold.core import answers, commands, effects, events, ids, reports, requests
from pinfold.core.client import calls, routes
from pinfold.core.client import state as client_state
from pinfold.core.directory.records import holds, transitions
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.node import flushing, local_moves, tier_space, tiering
from pinfold.verify.checker.world_file import WorldFile, WorldFileError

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
            "ask": lambda kind, *args, **options: calls.Ask(kind("", "", *args, **options)),
            "ask_node": lambda node, kind, *args, **options: calls.AskNode(
                ids.Peer(f"node/{node}"), kind("", "", *args, **options)
            ),
        }

    def evaluate(self, text: str, **variables: Any) -> Any:
        try:
            return eval(_compile(text), self.names | variables)  # noqa: S307
        except Exception as error:  # noqa: BLE001
            raise WorldFileError(f"world {self.file.name}: {text!r} raised {error!r}") from None

    def override(self, name: str, value: Any, **variables: Any) -> Any:
        """Apply the world's override of `name`: a table of fields, or an expression of `it`."""
        change = self.file.overrides.get(name)
        if isinstance(change, dict):
            change = f"evolve(it, **{change})"
        changed = self.evaluate(change, it=value, evolve=evolve, **variables) if change else value
        if name not in ("message", "io") and type(changed) is not type(value):
            raise WorldFileError(f"the override of {name} must give a {type(value).__name__}")
        return changed

    def check(self, scope: str, **variables: Any) -> None:
        """Raise `InvariantViolation` if one of the world's properties of `scope` is false."""
        for line in self.file.properties.get(scope, ()):
            invariant, _, text = line.partition(": ")
            if not self.evaluate(text, **variables):
                raise InvariantViolation(invariant, f"expected {' '.join(text.split())}")
