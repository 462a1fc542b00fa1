"""Detect mutants with pytest tests.

The parent process collects the tests once, and each forked child runs individual ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
from _pytest.runner import runtestprotocol

from pinfold.testing import StoreConformance, TierConformance
from pinfold.verify.mutants.declaration import Mutant
from tests.mutants.kills import Kill, format_failure, identify_oracle_that_raised

FILES_BY_CHECK: dict[str, tuple[str, ...]] = {
    "table": ("tests/core/directory/test_table.py", "tests/core/directory/test_transitions.py"),
    "transcripts": ("tests/core/test_scenarios.py",),
    "Hypothesis": (
        "tests/core/directory/test_directory_walk.py",
        "tests/core/directory/test_check_walk.py",
        "tests/model_based/test_node_model.py",
        "tests/model_based/test_client_model.py",
        "tests/model_based/test_cluster_model.py",
        "tests/model_based/test_store_model.py",
        "tests/model_based/test_tier_model.py",
    ),
}
"""The test files that make up each mutant-detecting check.

Three checks are not listed. Bug cases are recognized by their folder, conformance tests by their
class, and all remaining tests count as unit tests.
"""

EXCLUDED_FILES = (
    "tests/project/test_conventions.py",
    "tests/project/test_packaging.py",
    "tests/verify/test_mutants.py",
    "tests/verify/test_checker.py",
    "tests/verify/test_proofs.py",
    "tests/verify/test_proofs_view.py",
    "tests/verify/test_spec.py",
    "tests/workloads/test_demo.py",
    "tests/cli/test_cli.py",
    "tests/workloads/test_embedded_replay.py",
    "tests/project/test_examples.py",
    "tests/backends/test_store_kit.py",
    "tests/workloads/test_public_traces.py",
    "tests/workloads/test_generator.py",
    "tests/processes/test_cluster_zmq.py",
    "tests/verify/test_history.py",
    "tests/workloads/test_reference_cache.py",
    "tests/workloads/test_trace.py",
    "tests/workloads/test_report.py",
    "tests/loops/test_logs.py",
    "tests/verify/test_checker_output.py",
    "tests/verify/test_simulator.py",
    "tests/verify/test_machine_coverage.py",
    "tests/verify/test_mutation.py",
    "tests/verify/test_invariant_page.py",
    "tests/verify/test_profiles.py",
    "tests/core/test_symbolic.py",
    "tests/verify/test_history_recorder.py",
    "tests/model_based/test_mutants_die.py",
    "tests/cases/test_mutants_of_cases.py",
    "tests/metrics/test_tracing.py",  # its tracer provider can be set only once per process
    # This file needs `filterwarnings` markers, which the mutant runner does not apply.
    "tests/compatibility/test_first_release.py",
)
"""Test files that are never run against mutants.

They test the verification tools, the docs or the packaging, or run a whole cluster for seconds.
"""

EXCLUDED_TESTS = (
    "test_processes_use_shared_store_concurrently",
    "test_random_walk_is_independent_of_hash_seed",
    "test_inproc_wire_is_independent_of_hash_seed",
    "test_counterexample_fails_under_its_mutant",
    "test_every_mutant_has_a_counterexample",
    "test_model_checker_reproduces_stored_counterexample",
)
"""Individual tests that are never run against mutants.

They either run subprocesses, which do not have the mutant, or inject or list mutants themselves.
"""


def get_check_name_for_test(item: pytest.Item) -> str:
    """Return the name of the check that a test belongs to, or "" if there is none."""
    path, _, name = item.nodeid.partition("::")
    if name.partition("[")[0] in EXCLUDED_TESTS or is_counterexample_replay(item):
        return ""
    for check, files in FILES_BY_CHECK.items():
        if path in files:
            return check
    if path in EXCLUDED_FILES or not path.startswith("tests/"):
        return ""
    cls = getattr(item, "cls", None)
    if cls is not None and issubclass(cls, StoreConformance | TierConformance):
        if getattr(item, "originalname", "") in list_conformance_tests(cls):
            return "conformance"
    if path.startswith("tests/cases/"):
        return "cases"
    if item.get_closest_marker("processes") or path.startswith("tests/model_based/"):
        return ""
    return "unit"


def is_counterexample_replay(item: pytest.Item) -> bool:
    """Return whether a test replays a counterexample that the model checker found.

    Such a test injects a mutant itself, so it cannot be used to detect other mutants.
    """
    callspec = getattr(item, "callspec", None)
    path = callspec.params.get("path") if callspec is not None else None
    return isinstance(path, Path) and path.parent.name == "explorer"


def list_conformance_tests(cls: type) -> set[str]:
    """Return the names of the tests that a class inherits from a public conformance suite."""
    found: set[str] = set()
    for base in cls.__mro__:
        if base.__module__.startswith("pinfold."):
            found.update(name for name in vars(base) if name.startswith("test_"))
    return found


class CollectedTests:
    """A pytest plugin that groups the collected tests by check, and records a test's failure."""

    __test__ = False

    def __init__(self) -> None:
        self.items: dict[str, dict[str, pytest.Item]] = {}
        self.failure: BaseException | None = None

    def add_tests(self, items: Iterable[pytest.Item]) -> None:
        for item in items:
            check = get_check_name_for_test(item)
            if check:
                self.items.setdefault(check, {})[item.nodeid] = item

    def list_test_ids(self, name: str) -> list[str]:
        return list(self.items.get(name, {}))

    def make_test_selector(self, name: str) -> Callable[[Mutant], list[str]]:
        """Return a function that lists the tests of check `name` that target a mutant.

        These are the tests of the mutant's bug case, and those in `Mutant.tests`.
        """

        def list_tests_targeting_mutant(mutant: Mutant) -> list[str]:
            patterns = [*mutant.tests, *([f"::test_{mutant.case.lower()}_"] if mutant.case else [])]
            return [
                point
                for point in self.items.get(name, {})
                if any(pattern in point for pattern in patterns)
            ]

        return list_tests_targeting_mutant

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> Any:
        report: pytest.TestReport = yield
        if report.failed and call.excinfo is not None and self.failure is None:
            self.failure = call.excinfo.value
        return report

    def make_test_runner(self, name: str, driver: str) -> Callable[[str, Mutant], Kill | None]:
        def run_test(test_id: str, mutant: Mutant) -> Kill | None:
            self.failure = None
            runtestprotocol(self.items[name][test_id], log=False, nextitem=None)
            if self.failure is None:
                return None
            return Kill(
                name,
                driver,
                test_id,
                identify_oracle_that_raised(self.failure),
                format_failure(self.failure),
            )

        return run_test
