"""Print a Hypothesis state machine's steps as a transcript for tests/scenarios, and replay them.

  model node                    start the state machine with this name
  reserve blocks=3 tier=DRAM    run one rule, then check the invariants
  rest                          release everything, then check the final state

A rule whose precondition is false does nothing, so the transcript of a bug also replays on correct
code.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Any, get_args, get_origin, get_type_hints

from hypothesis import note
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine
from hypothesis.stateful import initialize as hypothesis_initialize
from hypothesis.stateful import rule as hypothesis_rule

Body = Callable[..., None]


class Told(RuleBasedStateMachine):
    """A state machine that records its steps, and prints them as a transcript on failure.

    Subclasses override `check_final_state` instead of `teardown`.
    """

    NAME = ""
    COMMAND = ""
    """The shell command that runs this model's tests."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[str] = []
        self.depth = 0

    def end(self) -> None:
        """Release everything, and check the conditions that must hold at the end."""

    def teardown(self) -> None:
        note(f"REPRODUCE: {self.COMMAND}")
        note(self.transcript())
        self.end()

    def transcript(self) -> str:
        lines = [
            f"# Found by the {self.NAME} model.",
            "",
            f"model {self.NAME}",
            "",
            *self.steps,
            "rest",
            "----",
            "at rest",
        ]
        return "\n".join(lines) + "\n"


def rule(**strategies: st.SearchStrategy[Any]) -> Callable[[Body], Any]:
    """Declare a Hypothesis rule whose calls are recorded."""
    return lambda body: hypothesis_rule(**strategies)(_told(body))


def initialize(**strategies: st.SearchStrategy[Any]) -> Callable[[Body], Any]:
    return lambda body: hypothesis_initialize(**strategies)(_told(body))


def _told(body: Body) -> Body:
    @functools.wraps(body)
    def step(self: Told, *args: Any, **given: Any) -> None:
        if self.depth == 0:
            self.steps.append(
                " ".join(
                    [body.__name__, *(f"{key}={_text(value)}" for key, value in given.items())]
                )
            )
        self.depth += 1
        try:
            body(self, *args, **given)
        finally:
            self.depth -= 1

    return step


def _text(value: Any) -> str:
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple):
        return ",".join(map(_text, value))
    return str(value)


def _value(hint: Any, text: str) -> Any:
    if get_origin(hint) in (list, tuple):
        return get_origin(hint)(_value(get_args(hint)[0], piece) for piece in text.split(","))
    if hint is bool:
        return {"true": True, "false": False}[text]
    if isinstance(hint, type) and issubclass(hint, Enum):
        return hint[text]
    return hint(text)


def scripted(
    machine: type[RuleBasedStateMachine], play: Callable[[Any], None]
) -> type[RuleBasedStateMachine]:
    """Return a deterministic subclass of `machine`, whose only rule calls `play` once.

    The output of a failure then does not depend on the examples that a Hypothesis release draws.
    """
    known = machine.setup_state()
    plain = {each.function.__name__: each.function for each in (*known.rules, *known.initializers)}

    def once(self: Any) -> None:
        if not self.played:
            self.played = True
            play(self)

    return type("Scripted", (machine,), {**plain, "played": False, "once": hypothesis_rule()(once)})


class ModelPlay:
    """A replay of a state machine's transcript, line by line.

    `lines` holds the output that has not been taken yet.
    """

    def __init__(self, model: type[Told], machine: Told | None = None) -> None:
        self.machine = machine or model()
        self.lines: list[str] = []
        self._known = model.setup_state()
        self._rules = {
            each.function.__name__: each for each in (*self._known.rules, *self._known.initializers)
        }

    def execute_line(self, args: Sequence[str]) -> None:
        """Execute one line, which is a rule with its arguments or `rest`."""
        if list(args) == ["rest"]:
            self.machine.end()
            self.lines.append("at rest")
            return
        found = self._rules[args[0]]
        if all(allowed(self.machine) for allowed in found.preconditions):
            hints = get_type_hints(found.function)
            given = dict(word.split("=", 1) for word in args[1:])
            found.function(
                self.machine, **{key: _value(hints[key], text) for key, text in given.items()}
            )
        for each in self._known.invariants:
            each.function(self.machine)
