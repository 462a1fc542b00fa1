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
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import accumulate
from pathlib import Path
from types import CodeType, FunctionType

import pytest
from attrs import define, field

from tests.mutants.forked import Job, JobResult, SendMessage, run_jobs_in_forked_processes
from tests.mutation.mutants import Mutant
from tests.mutation.probes import ReachProbes

KILLED = "killed"
SURVIVED = "survived"
TIMED_OUT = "timed out"
NOT_REACHED = "not reached"
NOT_PYTHON = "not Python"
ENDED = "ended"
ONLY_BY_IMPORT = "only by import"
BASELINE_CPU_S = 1_800.0
TEST_CPU_S_MIN, TEST_CPU_FACTOR = 5.0, 20
"""A test times out after this multiple of its normal CPU time, but no earlier than the minimum."""
WALL_FACTOR = 12
"""The wall-time limit as a multiple of the CPU limit, because other processes may use the cores."""


@define
class SuiteProfile:
    """The collected tests, each with the mutated lines that it reaches, its CPU time and its kills.

    `at_import` has the lines that were reached while modules were imported.
    """

    items: list[pytest.Item]
    reached: dict[str, set[str]] = field(factory=dict)
    seconds: dict[str, float] = field(factory=dict)
    at_import: set[str] = field(factory=set)
    kills: Counter[tuple[str, str, str]] = field(factory=Counter)

    def record_kill(self, module: str, function: str, test: str) -> None:
        self.kills[module, function, test] += 1
        self.kills[module, "", test] += 1

    def select_tests(self, mutant: Mutant, seconds: float) -> list[pytest.Item]:
        """Return the tests that reach `mutant`, as many as fit in `seconds` but at least one.

        Tests that killed mutants of its function come first, then those that killed mutants of its
        module, then the fastest.
        """

        def rank_test(item: pytest.Item) -> tuple[int, int, float]:
            return (
                -self.kills[mutant.module, mutant.function, item.nodeid],
                -self.kills[mutant.module, "", item.nodeid],
                self.seconds[item.nodeid],
            )

        reaching = sorted(
            (item for item in self.items if mutant.site in self.reached.get(item.nodeid, ())),
            key=rank_test,
        )
        used = accumulate(self.seconds[item.nodeid] for item in reaching)
        return [
            item for item, total_s in zip(reaching, used, strict=True) if total_s <= seconds
        ] or reaching[:1]


def set_time_limits(cpu_s: float) -> None:
    """Make a signal kill this process if the next test exceeds its CPU or wall-time limit.

    Each call resets both timers.
    """
    for timer, signal_number, seconds in (
        (signal.ITIMER_PROF, signal.SIGPROF, cpu_s),
        (signal.ITIMER_REAL, signal.SIGALRM, cpu_s * WALL_FACTOR),
    ):
        signal.signal(signal_number, signal.SIG_DFL)
        signal.setitimer(timer, seconds)


def parse_mutant_outcome(job_result: JobResult) -> tuple[str, str]:
    """Return the outcome of testing one mutant, and the test that killed it ("" if none did)."""
    event, test = (
        job_result.messages[-1]
        if job_result.messages and isinstance(job_result.messages[-1], list)
        else ("", "")
    )
    if job_result.end_reason == "out of time" or job_result.end_reason in (
        f"signal {signal.SIGPROF}",
        f"signal {signal.SIGALRM}",
    ):
        return TIMED_OUT, test
    if event in (NOT_REACHED, NOT_PYTHON, ONLY_BY_IMPORT):
        return event, ""
    return (SURVIVED, "") if event == ENDED else (KILLED, test)


class Session:
    """A pytest plugin that collects the tests and passes them to `body` instead of running them."""

    def __init__(
        self, probes: ReachProbes, cache_file: Path, body: Callable[[SuiteProfile, Session], None]
    ) -> None:
        """`cache_file` stores the results of the tests without a mutant, until a source changes."""
        self.probes = probes
        self.cache_file = cache_file
        self.body = body
        self.functions: dict[str, list[FunctionType]] = {}
        self.failed = ""
        self.collection_error = ""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.failed = report.nodeid

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self.collection_error = str(report.longrepr)

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if self.collection_error:
            raise pytest.UsageError(self.collection_error)
        tests = SuiteProfile(list(session.items), at_import=self.probes.take_reached_sites())
        self.functions = find_function_objects(self.probes.by_path)
        self._measure_baseline(tests)
        self.body(tests, self)
        return True

    def run_tests(self, items: Sequence[pytest.Item]) -> Iterator[tuple[pytest.Item, bool]]:
        """Run the tests, and yield each with whether it failed."""
        for item, after in zip(items, [*items[1:], None], strict=True):
            self.failed = ""
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=after)
            yield item, bool(self.failed)

    def _measure_baseline(self, tests: SuiteProfile) -> None:
        """Record each test's reach and CPU time without a mutant, or load them from the cache."""

        def trace_tests(send: SendMessage) -> None:
            started = time.process_time()
            for item, failed in self.run_tests(tests.items):
                now = time.process_time()
                send((item.nodeid, failed, now - started, sorted(self.probes.take_reached_sites())))
                started = now

        if self.cache_file.exists():
            reports = json.loads(self.cache_file.read_text())
        else:
            (done,) = run_jobs_in_forked_processes(iter([Job("", trace_tests, BASELINE_CPU_S)]), 1)
            reports = done.messages
            failed = [nodeid for nodeid, has_failed, *_ in reports if has_failed]
            if failed or done.end_reason or len(reports) != len(tests.items):
                raise pytest.UsageError(
                    "without a mutant these tests fail: "
                    f"{', '.join(failed) or 'the run was aborted'}"
                )
            self.cache_file.write_text(json.dumps(reports))
        for nodeid, _, seconds, reached in reports:
            tests.seconds[nodeid] = seconds
            tests.reached[nodeid] = set(reached)

    def make_mutant_job(
        self, tests: SuiteProfile, mutant: Mutant, path: str, seconds: float = float("inf")
    ) -> Job:
        """Return a job that swaps in one mutated function and runs the tests that reach it."""
        items = tests.select_tests(mutant, seconds)

        def run_tests_with_mutant(send: SendMessage) -> None:
            try:
                install_mutant(self.functions[path], mutant)
            except SyntaxError:
                send((NOT_PYTHON, ""))
                return
            except ValueError:
                # The mutant has different closure variables, so its code cannot be swapped in.
                send((ONLY_BY_IMPORT, ""))
                return
            for item in items:
                send(("began", item.nodeid))
                set_time_limits(max(TEST_CPU_S_MIN, TEST_CPU_FACTOR * tests.seconds[item.nodeid]))
                if any(failed for _, failed in self.run_tests([item])):
                    send(("failed", item.nodeid))
                    return
            send((ENDED if items else NOT_REACHED, ""))

        return Job(mutant, run_tests_with_mutant, BASELINE_CPU_S)


def find_function_objects(paths: Iterable[str]) -> dict[str, list[FunctionType]]:
    """Return all function objects defined in these files, by file."""
    by_path: dict[str, list[FunctionType]] = {path: [] for path in paths}
    resolve = cache(os.path.realpath)
    gc.unfreeze()
    for candidate in gc.get_objects():
        if type(candidate) is FunctionType:
            functions = by_path.get(resolve(candidate.__code__.co_filename))
            if functions is not None:
                functions.append(candidate)
    return by_path


def install_mutant(functions: Sequence[FunctionType], mutant: Mutant) -> None:
    """Replace the code of the mutated function's objects, including its nested functions.

    Every existing reference to the function then runs the mutant.
    """
    module_code = compile(mutant.source, mutant.module, "exec", dont_inherit=True)
    # Raises `ValueError` if a name has several definitions, as a property with a setter has.
    (changed,) = (
        code for code in walk_code_objects(module_code) if code.co_qualname == mutant.function
    )
    # A decorator's inner function was created at import, so it needs its own replacement.
    inner = {
        code.co_qualname: code for code in walk_code_objects(changed) if code.co_name[0] != "<"
    }
    for function in functions:
        if code := inner.get(function.__code__.co_qualname):
            function.__code__ = code


def walk_code_objects(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code_objects(constant)
