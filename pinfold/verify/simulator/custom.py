"""Custom faults, loaded from a Python file (`pinfold simulate --faults FILE`)."""

from __future__ import annotations

import runpy
from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps
from inspect import isfunction, signature
from pathlib import Path
from typing import Final

from pinfold.core.errors import PinfoldError
from pinfold.verify.input_files import check_python_file
from pinfold.verify.simulator.actions import POOLS, Action
from pinfold.verify.simulator.fault_actions import ACTIONS, FAULT_COUNTERS
from pinfold.verify.simulator.model import Run

WEIGHT_MAX: Final = 1_000


class BadFaults(PinfoldError):
    """A file of faults is invalid. Nothing was run."""

    exit_code = 2


@contextmanager
def register_custom_faults(path: Path | None) -> Iterator[dict[Action, int]]:
    """Register the file's faults as actions for the `with` block, and yield their weights."""
    faults = (
        {}
        if path is None
        else {_wrap_with_counter(fault): weight for fault, weight in _load_faults(path).items()}
    )
    for fault in faults:
        ACTIONS[fault.__name__] = fault
        FAULT_COUNTERS[fault] = (fault.__name__,)
    try:
        yield faults
    finally:
        for fault in faults:
            del ACTIONS[fault.__name__], FAULT_COUNTERS[fault]


def _load_faults(path: Path) -> dict[Action, int]:
    try:
        check_python_file(path)
        faults = runpy.run_path(str(path)).get("FAULTS")
    except Exception as error:
        raise BadFaults(f"cannot load {path}: {type(error).__name__}: {error}") from error
    if not isinstance(faults, dict) or not faults or not all(map(isfunction, faults)):
        raise BadFaults(f"{path} must define FAULTS = {{function: weight}}")
    names = [*ACTIONS, "rest", *[fault.__name__ for fault in faults]]
    for fault, weight in faults.items():
        name = fault.__name__
        parameters = list(signature(fault).parameters)
        if names.count(name) > 1 or not name.isidentifier():
            raise BadFaults(f"{path}: the name {name} is taken or invalid; rename the function")
        if type(weight) is not int or not 1 <= weight <= WEIGHT_MAX:
            raise BadFaults(
                f"{path}: the weight of {name} must be 1 to {WEIGHT_MAX}, not {weight!r}"
            )
        if not parameters or not set(parameters[1:]) <= POOLS.keys():
            raise BadFaults(
                f"{path}: {name} must take the run, then parameters among {', '.join(POOLS)}"
            )
    return faults


def _wrap_with_counter(fault: Action) -> Action:
    """Wrap a custom fault so that each call is counted under the fault's name."""

    @wraps(fault)
    def count_and_inject(run: Run, *numbers: int) -> None:
        run.world.counts.increment(fault.__name__)
        fault(run, *numbers)

    return count_and_inject
