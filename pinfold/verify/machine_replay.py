"""Replays the paths of a finished search from their initial states, to confirm its verdict."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final

from pinfold.verify.checker.search import CheckOutcome
from pinfold.verify.machine_heap import Heap, is_library
from pinfold.verify.machine_liveness import Step
from pinfold.verify.machine_search import NONDETERMINISTIC, MachineSearch, SearchStopped
from pinfold.verify.machine_states import BadMachine

SAMPLED_PATHS: Final = 16
_CLOCKS: Final = (
    "time.time",
    "time.monotonic",
    "time.perf_counter",
    "datetime.now",
    "datetime.utcnow",
)
_OUTSIDE_STORES: Final = {
    **dict.fromkeys(("open", "mkdir", "unlink", "remove", "rename", "replace"), "a file"),
    **dict.fromkeys(("putenv", "unsetenv"), "the environment"),
}
"""What the built-in functions of `os` and `io` access."""


def confirm_verdict(search: MachineSearch, stop: SearchStopped | None) -> None:
    """Raise `BadMachine` unless the counterexample and a sample of other paths repeat."""
    problem = search.problem
    if problem.models:
        problem.models.refuse_cached_objects()
    # A cache is full by now, so outside data that still changes is state.
    outside = Heap([problem.successors])
    if not problem.models:
        outside.track(problem.successors, "successors")
    expanded = range(len(search.targets))
    sample = {*expanded[:: -(len(expanded) // SAMPLED_PATHS + 1)]}
    sample.update([*search.fired.values()][: None if problem.models else SAMPLED_PATHS])
    for number in sorted(each for each in sample if each in expanded):
        state = replay_path(search, *search.find_path(number))
        with _refuse_outside_inputs():
            failure = _find_failure(search, number, state)
        if failure and not stop:
            raise BadMachine(NONDETERMINISTIC)
        if not stop:
            for saved in outside.list_changes():
                raise BadMachine(f"successors changes {saved.name!r}: make it part of the state")
    if (
        not stop
        and problem.outside.list_changes()
        and any(_find_failure(search, *each) for each in enumerate(search.states))
    ):
        raise BadMachine(NONDETERMINISTIC)
    if stop and stop.outcome is not CheckOutcome.INCOMPLETE:
        state = replay_path(search, *search.find_path(stop.number))
        failure = _find_failure(search, stop.number, state)
        if bool(failure) != (stop.outcome is CheckOutcome.SAFETY):
            raise BadMachine(NONDETERMINISTIC)


def replay_path(search: MachineSearch, start: int, path: list[Step]) -> Any:
    """Take steps one after another, without any saved state but the first. Return the last."""
    models = search.problem.models
    state = search.states[start]
    if models:
        models.restore(state)
    for label, target in path:
        try:
            steps = [(label, models.fire(label))] if models else search.problem.successors(state)
            state = next(
                after
                for text, after in steps
                if text == label and search.find_number(after) == target
            )
        except Exception as error:
            raise BadMachine(f"step {label!r} does not replay; {NONDETERMINISTIC}") from error
    return state


def _find_failure(search: MachineSearch, number: int, state: Any) -> SearchStopped | None:
    """Check and expand a replayed state, and return its violation, if any."""
    try:
        has_known_truths = search.has_known_truths(number, state)
        has_known_steps = search.has_known_steps(number, state)
        search.is_goal(number, state)
    except SearchStopped as failure:
        return failure
    if not (has_known_truths and has_known_steps):
        raise BadMachine(NONDETERMINISTIC)
    return None


@contextmanager
def _refuse_outside_inputs() -> Iterator[None]:
    """Refuse clocks, random numbers, threads and files, which may be the same in every replay."""
    used = list[str]()
    stores = list[str]()
    generator = getattr(sys.modules.get("random"), "_inst", used)

    def note_call(frame: FrameType, event: str, function: Any) -> None:
        if event == "c_call" and function.__module__ != "builtins":
            name = f"{function.__module__ or ''}.{function.__qualname__}".lstrip(".")
            if function.__self__ is generator:
                used.append("random")
            elif name.startswith("_thread.start"):
                used.append("a thread")
            elif name.startswith(_CLOCKS) and not is_library(frame.f_globals):
                used.append(name)
            elif function.__module__ in ("io", "_io", os.name) and (
                frame.f_globals.get("__name__") in ("os", "pathlib", "pathlib._local", "dbm.dumb")
                or not is_library(frame.f_globals)
            ):
                stores.extend(filter(None, [_OUTSIDE_STORES.get(function.__name__)]))

    if sys.getprofile():  # a profiler cannot be reinstalled
        yield
        return
    sys.setprofile(note_call)
    try:
        yield
    finally:
        sys.setprofile(None)
    if stores:
        raise BadMachine(f"the machine uses {stores[0]}: keep that data in its state")
    if used:
        raise BadMachine(f"the machine uses {used[0]}: give each possible outcome its own step")
