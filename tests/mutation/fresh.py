"""Test mutants of import-time code: a child process imports the mutated package and runs tests."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from math import inf
from pathlib import Path
from types import CodeType

import pytest

from tests.mutants.edits import ROOT
from tests.mutants.forked import Job, SendMessage
from tests.mutation.mutants import Mutant
from tests.mutation.trial import ENDED, NOT_PYTHON

PYTEST = (
    "-q",
    "-p",
    "no:cacheprovider",
    "-p",
    "no:randomly",
    "-o",
    "timeout=0",
    "-W",
    "ignore:Module already imported",
)
FRESH_CPU_S_MAX = 600.0


class _MutantLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, text: str) -> None:
        super().__init__(name, path)
        self._text = text

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._text, self.path, "exec", dont_inherit=True)


class _MutantFinder(MetaPathFinder):
    """An import finder that substitutes the mutant's source for one module."""

    def __init__(self, name: str, path: Path, text: str) -> None:
        self._name = name
        self._path = str(path)
        self._text = text

    def find_spec(
        self, fullname: str, path: object = None, target: object = None
    ) -> ModuleSpec | None:
        if fullname != self._name:
            return None
        return spec_from_file_location(
            fullname, self._path, loader=_MutantLoader(fullname, self._path, self._text)
        )


class _TestReporter:
    """A pytest plugin that reports to the parent process when a test starts or fails."""

    def __init__(self, send: SendMessage, seconds: float) -> None:
        self._send = send
        self._seconds = seconds

    def pytest_runtest_setup(self) -> None:
        if time.process_time() > self._seconds:
            pytest.exit("the CPU budget is used", pytest.ExitCode.OK)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._send(("began", nodeid))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._send(("failed", report.nodeid))

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._send(("failed", report.nodeid or "collection"))


def import_name_of(module: str) -> str:
    """Return a file's import name, such as `pinfold.core.ids` for `core/ids.py`."""
    return "pinfold." + module.removeprefix("pinfold/").removesuffix(".py").removesuffix(
        "/__init__"
    ).replace("/", ".")


def import_again_with_sources(sources: dict[str, str]) -> None:
    """Make the next import of pinfold a fresh one, with these sources in place of their files."""
    for name in [name for name in sys.modules if name.partition(".")[0] == "pinfold"]:
        del sys.modules[name]
    for module, source in sources.items():
        sys.meta_path.insert(0, _MutantFinder(import_name_of(module), ROOT / module, source))


def make_fresh_import_job(
    mutant: Mutant,
    name: str,
    path: Path,
    tests: Sequence[str],
    cpu_s: float = FRESH_CPU_S_MAX,
    seconds: float = inf,
) -> Job:
    """Return a job that imports the mutant as module `name` and runs `tests` until one fails.

    `path` is the module's source file. After `seconds` of CPU time, the mutant has survived.
    """

    def run_tests_with_mutant(send: SendMessage) -> None:
        try:
            compile(mutant.source, str(path), "exec", dont_inherit=True)
        except SyntaxError:
            send((NOT_PYTHON, ""))
            return
        sys.meta_path.insert(0, _MutantFinder(name, path, mutant.source))
        code = pytest.main([*PYTEST, "-x", *tests], plugins=[_TestReporter(send, seconds)])
        if code == pytest.ExitCode.OK:
            send((ENDED, ""))

    return Job(mutant, run_tests_with_mutant, cpu_s)
