"""Executions as the simulator's named actions, which it can shrink, print and replay."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest

from attrs import define

from pinfold.verify.simulator.calls import routine
from pinfold.verify.simulator.calls.execution import (
    DICE,
    STEPS,
    Execution,
    draw_execution,
    draw_routine_script,
    use_asyncio,
)
from pinfold.verify.simulator.config import Rng
from pinfold.verify.simulator.run import BadLine, Step, name_error_kind, shrink_failure


@define
class CallFailure:
    execution: Execution
    error: Exception

    @property
    def steps(self) -> list[Step]:
        return list_actions(self.execution)

    @property
    def kind(self) -> str:
        return name_error_kind(self.error)


def list_actions(execution: Execution) -> list[Step]:
    return [(step.__name__, (dice,)) for step, dice in execution.script]


def make_execution(seed: int, actions: Sequence[Step]) -> Execution:
    on_full_nodes = [name for name, _ in actions if STEPS[name] in routine.WEIGHTS]
    suitable = [*routine.WEIGHTS, use_asyncio]
    if on_full_nodes and any(STEPS[name] not in suitable for name, _ in actions):
        names = ", ".join(step.__name__ for step in suitable)
        raise BadLine(f"{on_full_nodes[0]} needs full nodes, so all steps must be among {names}")
    return Execution(seed, [(STEPS[name], dice) for name, (dice,) in actions])


def draw_profile_execution(seed: int, length: int) -> Execution:
    """Return a seed's execution in the profile `calls`.

    One seed in four has full nodes. Of the others, two in three have streams. Two in five of
    either kind use asyncio.
    """
    if seed % 4 == 3:
        script = draw_routine_script(Rng(seed), length)
    else:
        script = draw_execution(seed, length, has_streams=seed % 3 > 0).script
    if seed % 5 >= 3:
        script = [(use_asyncio, 0), *script][:length]
    return Execution(seed, script)


def find_failure(execution: Execution) -> CallFailure | None:
    try:
        execution.check()
    except Exception as error:  # noqa: BLE001  # reported with the command that reproduces it
        return CallFailure(execution, error)
    return None


def shrink_call_failure(failure: CallFailure, seconds: float) -> CallFailure:
    """Remove steps. Each has its own dice, so the others keep their arguments."""
    seed = failure.execution.seed
    return shrink_failure(failure, lambda steps: find_failure(make_execution(seed, steps)), seconds)


def describe_steps(execution: Execution) -> list[str]:
    """Return the name of each step, with its calls and their results on further lines."""
    names = [name.replace("_", " ") for name, _ in list_actions(execution)]
    steps = zip_longest(names, execution.log_by_step, fillvalue=())
    return ["\n       ".join([str(name), *calls]) for name, calls in steps]


def format_step(step: Step) -> str:
    """Format an action as a line of a scenario file."""
    name, (dice,) = step
    return f"{name} dice={dice}"


def _parse_step(tokens: Sequence[str]) -> Step:
    match " ".join(tokens).split(" dice="):
        case [name, dice] if name in STEPS and dice.isdecimal() and int(dice) in DICE:
            return name, (int(dice),)
    raise BadLine(
        f"a step of the profile calls must be `NAME dice=N` with N from 0 to {DICE[-1]} and a "
        f"name among {', '.join(STEPS)}; got `{' '.join(tokens)}`"
    )


def replay_lines(seed: int, lines: Sequence[Sequence[str]]) -> None:
    """Run the lines of a scenario. The final audit runs with or without a last line `rest`."""
    if lines and list(lines[-1]) == ["rest"]:
        lines = lines[:-1]
    make_execution(seed, [_parse_step(tokens) for tokens in lines]).check()
