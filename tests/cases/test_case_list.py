"""Tests that each of the 72 bug cases has a test and a source."""

import re
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

HERE = Path(__file__).resolve().parent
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


def test_each_bug_case_has_test_and_docstring() -> None:
    expected = {f"C{number:02}" for number in CASES}
    assert len(expected) == 72
    tests = collect_tests_by_bug_case_id()
    assert set(tests) == expected
    assert [
        test.__name__
        for found in tests.values()
        for test in found
        if not (test.__doc__ or "").strip()
    ] == []


def test_each_bug_case_names_its_source() -> None:
    for case, tests in collect_tests_by_bug_case_id().items():
        assert any("Source: " in (test.__doc__ or "") for test in tests), case
