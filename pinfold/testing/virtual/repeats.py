"""Runs a test twice, and reports where its two schedules part."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from itertools import zip_longest
from typing import Final, ParamSpec

from pinfold.testing.virtual.guards import VirtualTimeError
from pinfold.transport.base import MisuseError

P = ParamSpec("P")
CONTEXT_LINES: Final = 8
SCHEDULE: Final = ContextVar[list[str] | None]("schedule", default=None)
"""Receives the trace of each new cluster, and a line for each step of a task."""


def check_repeatable(test: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> None:
    """Call `test` twice with these arguments, and compare the runs of its `VirtualCluster`.

    Raises `VirtualTimeError` with the first message, fault or step of a task that differs. If the
    runs are equal and fail, it raises their exception.
    """
    first, failure = _record_run(lambda: test(*args, **kwargs))
    second, _ = _record_run(lambda: test(*args, **kwargs))
    for index, (one, other) in enumerate(zip_longest(first, second, fillvalue="(the end)")):
        if one != other:
            common = first[max(0, index - CONTEXT_LINES) : index]
            lines = [
                (
                    "two runs of one seed differ: look for unseeded random numbers, a real clock, "
                    "a set of objects, or state that the first run has left"
                ),
                *(f"  both:   {line}" for line in common),
                f"  first:  {one}",
                f"  second: {other}",
            ]
            raise VirtualTimeError("\n".join(lines)) from failure
    if failure is not None:
        raise failure
    if not first:
        raise MisuseError("the test has created no `VirtualCluster`, so nothing was compared")


def _record_run(test: Callable[[], object]) -> tuple[list[str], Exception | None]:
    schedule: list[str] = []
    token = SCHEDULE.set(schedule)
    try:
        test()
    except Exception as error:  # noqa: BLE001  # a failure that does not repeat is what is sought
        return [*schedule, f"the test raises {type(error).__name__}"], error
    finally:
        SCHEDULE.reset(token)
    return schedule, None
