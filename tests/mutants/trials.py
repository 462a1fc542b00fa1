"""Run one edit against its killer, in a forked process.

Most edits change the body of one function, so a child of a process that has already collected the
tests only swaps that function's code. The others need a fresh import of pinfold.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import hypothesis  # noqa: F401  # saves half of each child's import time
import pytest

from tests.mutants.edits import ROOT, Edit
from tests.mutants.forked import Job, JobResult, SendMessage, run_jobs_in_forked_processes
from tests.mutation.differences import locate_change
from tests.mutation.fresh import PYTEST, import_again_with_sources
from tests.mutation.inputs import (
    CRASHED,
    KILLED,
    PASSED,
    import_checkers,
    list_inputs_of_killer,
    run_input,
)
from tests.mutation.mutants import Mutant
from tests.mutation.trial import find_function_objects, install_mutant
from tests.suites import is_within

BEGAN = "began"
NOT_RUN = "not run"
TEST_CPU_S = 12
"""The CPU time for one test, including a fresh import of pinfold."""
SEARCH_CPU_S = 120
"""The CPU time for all inputs of a killer that is not a test."""
SESSION_CPU_S = 3_600

Outcome = Sequence[str]
"""`(outcome, the last test or input, the invariant or error)`."""
_PLANTED = ExitStack()


class _Session:
    """A pytest plugin that calls `body` with itself instead of running the collected tests."""

    def __init__(self, body: Callable[[_Session], None]) -> None:
        self.body = body
        self.items = list[pytest.Item]()
        self.outcome: Outcome = ()

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        self.items = session.items
        self.body(self)
        return True

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and self.outcome[0] != KILLED:
            error = getattr(getattr(report.longrepr, "reprcrash", None), "message", report.longrepr)
            is_edit_broken = "NameError" in str(error)
            self.outcome = CRASHED if is_edit_broken else KILLED, report.nodeid, str(error)
        elif report.passed and report.when == "call":
            self.outcome = PASSED, report.nodeid, ""

    def run_test(self, test: str, send: SendMessage) -> None:
        self.outcome = NOT_RUN, test, "it is skipped or does not exist"
        for item in self.items:
            if is_within(item.nodeid, test) and self.outcome[0] in (NOT_RUN, PASSED):
                send((BEGAN, item.nodeid, ""))
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=None)
        send(self.outcome)


def _collect_tests(paths: Iterable[str], body: Callable[[_Session], None]) -> None:
    if paths := sorted(set(paths)):
        pytest.main([*PYTEST, "--slow", *paths], plugins=[_Session(body)])
    else:
        body(_Session(body))


_SITECUSTOMIZE = """
import os
from importlib.machinery import SourceFileLoader

def get_code(loader, name, get_cached=SourceFileLoader.get_code):
    source = SOURCES.get(os.path.realpath(loader.path))
    return get_cached(loader, name) if source is None else compile(source, loader.path, "exec")

SourceFileLoader.get_code = get_code
"""


@contextmanager
def _edit_subprocesses(edit: Edit) -> Iterator[None]:
    sources = {str((ROOT / file).resolve()): text for file, text in edit.make_sources().items()}
    with TemporaryDirectory() as folder:
        Path(folder, "sitecustomize.py").write_text(f"SOURCES = {sources!a}{_SITECUSTOMIZE}")
        os.environ["PYTHONPATH"] = folder
        yield


def _run_killer(edit: Edit, send: SendMessage, session: _Session) -> None:
    if edit.name and not edit.file:
        from pinfold.verify.mutants import planted

        _PLANTED.enter_context(planted(edit.name))
    if edit.is_killed_by_pytest:
        with _edit_subprocesses(edit) if edit.in_servers else nullcontext():
            session.run_test(edit.test, send)
        return
    for name in dict.fromkeys([*edit.hint, *list_inputs_of_killer(edit.test)]):
        outcome, detail = run_input(name)
        send((outcome, name, detail))
        if outcome == KILLED:
            return


def _swap_in(edit: Edit, functions: dict[str, Any]) -> None:
    """Apply an edit to the imported code. Raise `ValueError` if it needs a fresh import."""
    for file, source in edit.make_sources().items():
        path = (ROOT / file).resolve()
        function = locate_change(path, source).function
        objects = functions[str(path)]
        if not function or not objects:
            raise ValueError(f"{edit.name} does not change one imported function of {file}")
        install_mutant(objects, Mutant(file, function, source, edit.name))


def _read_outcome(done: JobResult) -> Outcome:
    last = done.messages[-1] if done.messages else (NOT_RUN, "", done.end_reason)
    began = [each for each in done.messages[-2:] if isinstance(each, list) and each[0] == BEGAN]
    if began and (isinstance(last, dict) or last[0] == BEGAN):
        # A test that hangs or ends its process has failed.
        return KILLED, began[-1][1], done.end_reason or "the process ended"
    return (CRASHED, "", last["error"]) if isinstance(last, dict) else last


def _run_jobs(edits: Sequence[Edit], work: Callable[..., None], jobs: int) -> list[Outcome]:
    listed: Iterator[Job] = (
        Job(index, partial(work, edit), TEST_CPU_S if edit.is_killed_by_pytest else SEARCH_CPU_S)
        for index, edit in enumerate(edits)
    )
    done = {each.key: _read_outcome(each) for each in run_jobs_in_forked_processes(listed, jobs)}
    return [done[index] for index in range(len(edits))]


def try_by_swapping(edits: Sequence[Edit], jobs: int) -> list[Outcome]:
    """Return each edit's outcome. An edit without a name stands for the unchanged code."""

    def run_all(send: SendMessage, session: _Session) -> None:
        import_checkers()
        files = {file for edit in edits for file in edit.make_sources()}
        functions = find_function_objects({str((ROOT / file).resolve()) for file in files})

        def swap_and_run(edit: Edit, send: SendMessage) -> None:
            _swap_in(edit, functions)
            _run_killer(edit, send, session)

        send(_run_jobs(edits, swap_and_run, jobs))

    def collect_and_run(send: SendMessage) -> None:
        files = [edit.test.partition("::")[0] for edit in edits if edit.is_killed_by_pytest]
        _collect_tests(files, partial(run_all, send))

    (done,) = run_jobs_in_forked_processes(iter([Job("", collect_and_run, SESSION_CPU_S)]), 1)
    if not done.messages or isinstance(done.messages[0], dict):
        raise ValueError(f"the tests cannot be collected: {done.messages or done.end_reason}")
    return list(done.messages[0])


def try_by_importing(edits: Sequence[Edit], jobs: int) -> list[Outcome]:
    """Return each edit's outcome after a fresh import of the edited code."""

    def import_and_run(edit: Edit, send: SendMessage) -> None:
        import_again_with_sources(edit.make_sources())
        _collect_tests([edit.test] * edit.is_killed_by_pytest, partial(_run_killer, edit, send))

    return _run_jobs(edits, import_and_run, jobs)
