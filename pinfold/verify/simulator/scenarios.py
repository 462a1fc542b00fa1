"""Readable descriptions of a failed run's steps, and the replay of scenario files."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import MovePolicy
from pinfold.verify.input_files import read_input
from pinfold.verify.mutants import planted
from pinfold.verify.simulator.actions import FAULT_DURATIONS_MS, TIMEOUTS_MS, argument_ranges
from pinfold.verify.simulator.config import STORE, ClusterShape
from pinfold.verify.simulator.custom import register_custom_faults
from pinfold.verify.simulator.fault_actions import ACTIONS
from pinfold.verify.simulator.model import CLIENTS
from pinfold.verify.simulator.run import CALLS_PROFILE, BadLine, ScenarioRunner, Step

FAULTS_COMMENT_PREFIX: Final = "faults: "
"""The prefix of a scenario comment that gives the custom faults file, relative to the scenario."""
DIAGNOSIS_ADVICE: Final = (
    "This may be a bug in pinfold, or the check itself may be wrong: compare the run with the "
    "documented rule before you change either."
)


def describe_step(step: Step, shape: ClusterShape) -> str:
    """Describe an action with names and durations in place of its numbers."""
    meanings: dict[str, Sequence[str]] = {
        "client": CLIENTS,
        "place": [*shape.node_names, "any", STORE],
        "goal": [*shape.node_names, STORE],
        "policy": [policy.name for policy in MovePolicy],
        "timeout": [f"{shape.scale_duration_ms(ms)}ms" for ms in TIMEOUTS_MS],
        "length": [f"{shape.scale_duration_ms(ms)}ms" for ms in FAULT_DURATIONS_MS],
    }
    name, numbers = step
    parts = [name.replace("_", " ")]
    for key, number in zip(argument_ranges(ACTIONS[name]), numbers, strict=True):
        values = meanings.get(key, [f"g{number}" if key in ("group", "other") else str(number)])
        parts.append(f"{key}={values[number % len(values)]}")
    return " ".join(parts)


def replay(path: str | Path, *, mutant: str = "") -> None:
    """Replay a file written by `pinfold simulate --scenario`.

    Raises the run's failure if it still occurs.
    """
    file = Path(path)
    lines = read_input(file).partition("\n----")[0].splitlines()
    faults = next(
        (
            file.parent / line.split(FAULTS_COMMENT_PREFIX, 1)[1]
            for line in lines
            if line.startswith(f"# {FAULTS_COMMENT_PREFIX}")
        ),
        None,
    )
    match [tokens for line in lines if (tokens := line.partition("#")[0].split())]:
        case [["simulate", seed, profile], *steps] if seed.isdecimal():
            with register_custom_faults(faults), planted(mutant) if mutant else nullcontext():
                try:
                    _replay_lines(int(seed), profile, steps)
                except InvariantViolation as violation:
                    violation.add_note(DIAGNOSIS_ADVICE)
                    raise
        case _:
            raise BadLine(f"{file} must start with `simulate SEED PROFILE`")


def _replay_lines(seed: int, profile: str, lines: Sequence[Sequence[str]]) -> None:
    if profile == CALLS_PROFILE.name:
        from pinfold.verify.simulator.calls import actions  # which needs the client library

        actions.replay_lines(seed, lines)
        return
    runner = ScenarioRunner(seed, profile)
    for tokens in lines:
        runner.execute_line(tokens)
