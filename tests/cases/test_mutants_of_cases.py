"""Tests that each of the 72 bug cases has a test, a mutant that fails it, and a row in cases.md."""

import inspect
import re
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from pinfold.core.errors import PinfoldError
from pinfold.verify.mutants.declaration import Mutant
from tests.cases import zmq_world
from tests.cases.mutants import MUTANTS

HERE = Path(__file__).resolve().parent
SPEC = HERE.parent.parent / "specs" / "cases.md"
CASE_TEST_NAME = re.compile(r"test_(c\d\d+)_\w+")

CASES = (
    1,
    3,
    5,
    7,
    8,
    9,
    12,
    13,
    16,
    17,
    19,
    21,
    22,
    24,
    25,
    26,
    29,
    31,
    32,
    35,
    36,
    37,
    38,
    40,
    41,
    42,
    43,
    44,
    45,
    47,
    48,
    49,
    50,
    52,
    54,
    55,
    56,
    57,
    59,
    60,
    61,
    62,
    63,
    65,
    66,
    67,
    68,
    69,
    71,
    73,
    74,
    77,
    79,
    81,
    82,
    83,
    86,
    87,
    88,
    89,
    90,
    92,
    94,
    96,
    97,
    98,
    99,
    100,
    102,
    103,
    105,
    108,
)

DETECTING_ERRORS = (AssertionError, PinfoldError, pytest.fail.Exception)
"""The exceptions with which a case's test can detect a mutant.

Any other exception means that the mutant's own patch is broken.
"""

Test = Callable[..., None]


def collect_tests_by_bug_case_id() -> dict[str, list[Test]]:
    found: dict[str, list[Test]] = {}
    for path in sorted(HERE.glob("test_*.py")):
        if path.name != Path(__file__).name:
            for name, test in vars(import_module(f"tests.cases.{path.stem}")).items():
                match = CASE_TEST_NAME.fullmatch(name)
                if match is not None:
                    found.setdefault(match[1].upper(), []).append(test)
    return found


def run_test_and_detect_failure(test: Test, request: pytest.FixtureRequest) -> bool:
    fixtures: dict[str, Any] = {
        name: request.getfixturevalue(name) for name in inspect.signature(test).parameters
    }
    try:
        test(**fixtures)
    except DETECTING_ERRORS:
        return True
    return False


def make_mutant_params() -> list[Any]:
    """Return the mutants as pytest parameters, with the slow ones marked `processes`."""
    marks = {True: [pytest.mark.processes], False: []}
    return [
        pytest.param(mutant, marks=marks[mutant.slow], id=f"{mutant.case}-{mutant.name}")
        for mutant in MUTANTS
    ]


@pytest.mark.parametrize("mutant", make_mutant_params())
def test_bug_case_detects_its_mutant(
    mutant: Mutant, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmq_world, "PATIENCE_S", 1.5)
    tests = collect_tests_by_bug_case_id()[mutant.case]
    with mutant.inject():
        assert any(run_test_and_detect_failure(test, request) for test in tests), (
            f"{mutant.case} does not detect its mutant: {mutant.what}"
        )


def test_each_bug_case_has_test_mutant_and_docstring() -> None:
    expected = {f"C{number:02}" for number in CASES}
    assert len(expected) == 72
    tests = collect_tests_by_bug_case_id()
    assert set(tests) == expected
    assert {mutant.case for mutant in MUTANTS} == expected
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
    assert [
        test.__name__
        for found in tests.values()
        for test in found
        if not (test.__doc__ or "").strip()
    ] == []


def test_cases_page_lists_all_tests_and_mutants() -> None:
    rows = [line for line in SPEC.read_text().splitlines() if re.match(r"\| C\d", line)]
    rows_by_case = {row.split("|")[1].strip(): row for row in rows}
    tests = collect_tests_by_bug_case_id()
    assert set(rows_by_case) == set(tests)
    for case, row in rows_by_case.items():
        for test in tests[case]:
            assert f"`{test.__name__}`" in row, case
        for mutant in MUTANTS:
            assert mutant.case != case or mutant.what in row, mutant.name
