"""Run each mutant in its own process, against the tests that reach it, until one fails.

The parent process collects the tests once. For each mutant it forks a child, which swaps in the
mutated code objects and runs the tests, likely killers first. Import-time code needs a fresh import
instead (`fresh.py`).
"""

from __future__ import annotations

import gc
import json
import os
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from types import CodeType, FrameType, FunctionType

import pytest
from attrs import define, field

from tests.mutants.forked import Done, Job, Say, run_all
from tests.mutation.mutants import IMPORT_TIME, Mutant

KILLED, SURVIVED, TIMED_OUT, NOT_REACHED, NOT_PYTHON = (
    "killed",
    "survived",
    "timed out",
    "not reached",
    "not Python",
)
ENDED, ONLY_BY_IMPORT = "ended", "only by import"
BASELINE_CPU_S = 900.0
TEST_CPU_S_MIN, TEST_CPU_FACTOR = 5.0, 20
"""A test times out after this multiple of its normal CPU time, but no earlier than the minimum."""
WALL_FACTOR = 4
"""The wall-time limit as a multiple of the CPU limit, because other processes may use the cores."""

Function = tuple[str, str]
"""A module's path, and the name of an outermost function as `Class.name`."""


@define
class Tests:
    """The collected tests, with the functions that each calls, its CPU time and its past kills.

    `at_import` holds the functions that ran while modules were imported.
    """

    items: list[pytest.Item]
    calls: dict[str, set[Function]] = field(factory=dict)
    seconds: dict[str, float] = field(factory=dict)
    at_import: set[Function] = field(factory=set)
    kills: Counter[tuple[Function, str]] = field(factory=Counter)

    def killed(self, module: str, function: str, test: str) -> None:
        self.kills[(module, function), test] += 1
        self.kills[(module, ""), test] += 1

    def reaching(self, function: Function, seconds: float) -> list[pytest.Item]:
        """Return the tests that call `function`, as many as fit in `seconds` but at least one.

        Tests that killed mutants of this function come first, then those that killed mutants of its
        module, then the fastest.
        """
        module = function[0]

        def rank(item: pytest.Item) -> tuple[int, int, float]:
            return (
                -self.kills[function, item.nodeid],
                -self.kills[(module, ""), item.nodeid],
                self.seconds[item.nodeid],
            )

        reaching = sorted(
            (item for item in self.items if function in self.calls.get(item.nodeid, ())), key=rank
        )
        used = accumulate(self.seconds[item.nodeid] for item in reaching)
        return [
            item for item, until in zip(reaching, used, strict=True) if until <= seconds
        ] or reaching[:1]


def give_up_after(cpu_s: float) -> None:
    """Make a signal kill this process if the next test exceeds its CPU or wall-time limit.

    Each call resets both timers.
    """
    for timer, number, seconds in (
        (signal.ITIMER_PROF, signal.SIGPROF, cpu_s),
        (signal.ITIMER_REAL, signal.SIGALRM, cpu_s * WALL_FACTOR),
    ):
        signal.signal(number, signal.SIG_DFL)
        signal.setitimer(timer, seconds)


def outcome_of(done: Done) -> tuple[str, str]:
    """Return a trial's outcome and the test that killed the mutant ("" if none did)."""
    what, test = done.said[-1] if done.said and isinstance(done.said[-1], list) else ("", "")
    if done.ended == "out of time" or done.ended in (
        f"signal {signal.SIGPROF}",
        f"signal {signal.SIGALRM}",
    ):
        return TIMED_OUT, test
    if what in (NOT_REACHED, NOT_PYTHON, ONLY_BY_IMPORT):
        return what, ""
    return (SURVIVED, "") if what == ENDED else (KILLED, test)


class Calls:
    """A `sys.settrace` function that records which functions of the given modules are called."""

    def __init__(self, root: Path, modules: Sequence[str]) -> None:
        self.paths = {str((root / module).resolve()): module for module in modules}
        self.seen: set[Function] = set()
        self._known: dict[CodeType, Function | None] = {}

    def __call__(self, frame: FrameType, event: str, arg: object) -> None:
        code = frame.f_code
        if code not in self._known:
            module = self.paths.get(os.path.realpath(code.co_filename))
            self._known[code] = None if module is None else (module, outermost(code.co_qualname))
        function = self._known[code]
        if function is not None:
            self.seen.add(function)

    def taken(self) -> set[Function]:
        seen, self.seen = self.seen, set()
        return seen


def outermost(qualname: str) -> str:
    """Reduce `Class.method.<locals>.inner` to `Class.method`, as `Mutant.function` names it."""
    name = qualname.partition(".<locals>")[0]
    return IMPORT_TIME if "<" in name else name


class Session:
    """A pytest plugin that collects the tests and passes them to `body` instead of running them."""

    def __init__(self, calls: Calls, kept: Path, body: Callable[[Tests, Session], None]) -> None:
        """`cache_file` saves the run without a mutant, and is valid until a source changes."""
        self.calls = calls
        self.kept = kept
        self.body = body
        self.functions: dict[str, list[FunctionType]] = {}
        self.failed = ""
        self.broken = ""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.failed = report.nodeid

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self.broken = str(report.longrepr)

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        sys.settrace(None)
        if self.broken:
            raise pytest.UsageError(self.broken)
        tests = Tests(list(session.items), at_import=self.calls.taken())
        # Do this before forking, because `gc.freeze` then hides the objects from the collector.
        self.functions = functions_of(self.calls.paths)
        self._baseline(tests)
        self.body(tests, self)
        return True

    def run(self, items: Sequence[pytest.Item]) -> Iterator[tuple[pytest.Item, bool]]:
        """Run the tests, and yield each with whether it failed."""
        for item, after in zip(items, [*items[1:], None], strict=True):
            self.failed = ""
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=after)
            yield item, bool(self.failed)

    def _baseline(self, tests: Tests) -> None:
        """Record each test's calls and CPU time without a mutant, or load them from the cache."""

        def work(say: Say) -> None:
            begun = time.process_time()
            threading.settrace(self.calls)
            sys.settrace(self.calls)
            for item, failed in self.run(tests.items):
                now = time.process_time()
                say((item.nodeid, failed, now - begun, sorted(self.calls.taken())))
                begun = now

        if self.kept.exists():
            told = json.loads(self.kept.read_text())
        else:
            (done,) = run_all(iter([Job("", work, BASELINE_CPU_S)]), 1)
            told = done.said
            failed = [nodeid for nodeid, bad, *_ in told if bad]
            if failed or done.ended or len(told) != len(tests.items):
                raise pytest.UsageError(
                    "without a mutant these tests fail: "
                    f"{', '.join(failed) or 'the run was aborted'}"
                )
            self.kept.write_text(json.dumps(told))
        for nodeid, _, seconds, calls in told:
            tests.seconds[nodeid] = seconds
            tests.calls[nodeid] = {(module, function) for module, function in calls}

    def job(self, tests: Tests, mutant: Mutant, path: str, seconds: float = float("inf")) -> Job:
        """Return a job that tries one mutant inside a function."""
        items = tests.reaching((mutant.module, mutant.function), seconds)

        def work(say: Say) -> None:
            try:
                put_in_place(self.functions[path], mutant)
            except SyntaxError:
                say((NOT_PYTHON, ""))
                return
            except ValueError:
                # The mutant has different closure variables, so its code cannot be swapped in.
                say((ONLY_BY_IMPORT, ""))
                return
            for item in items:
                say(("began", item.nodeid))
                give_up_after(max(TEST_CPU_S_MIN, TEST_CPU_FACTOR * tests.seconds[item.nodeid]))
                if any(failed for _, failed in self.run([item])):
                    say(("failed", item.nodeid))
                    return
            say((ENDED if items else NOT_REACHED, ""))

        return Job(mutant, work, BASELINE_CPU_S)


def functions_of(paths: Iterable[str]) -> dict[str, list[FunctionType]]:
    """Return all function objects defined in these files, by file."""
    found: dict[str, list[FunctionType]] = {path: [] for path in paths}
    for one in gc.get_objects():
        if isinstance(one, FunctionType):
            mine = found.get(os.path.realpath(one.__code__.co_filename))
            if mine is not None:
                mine.append(one)
    return found


def put_in_place(functions: Sequence[FunctionType], mutant: Mutant) -> None:
    """Replace the code of the mutated function's objects, including its nested functions.

    Every existing reference to the function then runs the mutant.
    """
    whole = compile(mutant.source, mutant.module, "exec", dont_inherit=True)
    changed = next(code for code in codes_in(whole) if code.co_qualname == mutant.function)
    for one in functions:
        if one.__code__.co_qualname == mutant.function:
            one.__code__ = changed


def codes_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from codes_in(constant)
