"""Print a Hypothesis state machine's steps as a transcript for tests/scenarios, and replay them.

  model node                         start the state machine with this name
  reserve_copy blocks=3 tier=DRAM    run one rule, then check the invariants
  rest                               release everything, then check the final state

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


class RecordingMachine(RuleBasedStateMachine):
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

    def check_final_state(self) -> None:
        """Release everything, and check the conditions that must hold at the end."""

    def teardown(self) -> None:
        note(f"REPRODUCE: {self.COMMAND}")
        note(self.format_transcript())
        self.check_final_state()

    def format_transcript(self) -> str:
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
    return lambda body: hypothesis_rule(**strategies)(_record_calls(body))


def initialize(**strategies: st.SearchStrategy[Any]) -> Callable[[Body], Any]:
    return lambda body: hypothesis_initialize(**strategies)(_record_calls(body))


def _record_calls(body: Body) -> Body:
    @functools.wraps(body)
    def record_and_run_rule(self: RecordingMachine, *args: Any, **kwargs: Any) -> None:
        if self.depth == 0:
            self.steps.append(
                " ".join(
                    [
                        body.__name__,
                        *(f"{key}={_format_argument(value)}" for key, value in kwargs.items()),
                    ]
                )
            )
        self.depth += 1
        try:
            body(self, *args, **kwargs)
        finally:
            self.depth -= 1

    return record_and_run_rule


def _format_argument(value: Any) -> str:
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple):
        return ",".join(map(_format_argument, value))
    return str(value)


def _parse_argument(hint: Any, text: str) -> Any:
    if get_origin(hint) in (list, tuple):
        return get_origin(hint)(
            _parse_argument(get_args(hint)[0], piece) for piece in text.split(",")
        )
    if hint is bool:
        return {"true": True, "false": False}[text]
    if isinstance(hint, type) and issubclass(hint, Enum):
        return hint[text]
    return hint(text)


def make_model_with_one_scripted_rule(
    machine: type[RuleBasedStateMachine], play: Callable[[Any], None]
) -> type[RuleBasedStateMachine]:
    """Return a deterministic subclass of `machine`, whose only rule calls `play` once.

    The output of a failure then does not depend on the examples that a Hypothesis release draws.
    """
    definition = machine.setup_state()
    plain = {
        each.function.__name__: each.function
        for each in (*definition.rules, *definition.initializers)
    }

    def run_script_once(self: Any) -> None:
        if not self.played:
            self.played = True
            play(self)

    return type(
        "Scripted",
        (machine,),
        {**plain, "played": False, "once": hypothesis_rule()(run_script_once)},
    )


class ModelReplay:
    """A replay of a state machine's transcript, line by line.

    `lines` buffers the output until the caller collects it.
    """

    def __init__(
        self, model: type[RecordingMachine], machine: RecordingMachine | None = None
    ) -> None:
        self.machine = machine or model()
        self.lines: list[str] = []
        self._definition = model.setup_state()
        self._rules = {
            each.function.__name__: each
            for each in (*self._definition.rules, *self._definition.initializers)
        }

    def execute_line(self, args: Sequence[str]) -> None:
        """Execute one line, which is a rule with its arguments or `rest`."""
        if list(args) == ["rest"]:
            self.machine.check_final_state()
            self.lines.append("at rest")
            return
        matching_rule = self._rules[args[0]]
        if all(allowed(self.machine) for allowed in matching_rule.preconditions):
            hints = get_type_hints(matching_rule.function)
            arguments = dict(word.split("=", 1) for word in args[1:])
            matching_rule.function(
                self.machine,
                **{key: _parse_argument(hints[key], text) for key, text in arguments.items()},
            )
        for each in self._definition.invariants:
            each.function(self.machine)
