"""A pytest plugin that records which state machine behavior the tests exercise.

  pytest -p tests.support.coverage_plugin --machine-coverage FILE

FILE gets one JSON line per test file, with the key `file` and the lists `taken`, `refused`, `given`
and `events` (see `Coverage`).
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import attrs
import pytest

from pinfold.verify.coverage import Coverage, record_coverage

COVERAGE_BY_FILE: dict[str, Coverage] = {}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--machine-coverage",
        type=Path,
        default=None,
        metavar="FILE",
        help="file to which state machine coverage is written",
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[Any]:
    with record_coverage() as coverage:
        outcome: Any = yield
    COVERAGE_BY_FILE.setdefault(item.nodeid.partition("::")[0], Coverage()).merge(coverage)
    return outcome


def pytest_sessionfinish(session: pytest.Session) -> None:
    target = session.config.getoption("--machine-coverage")
    if target is not None:
        lines = [
            {"file": name, **{key: sorted(value) for key, value in attrs.asdict(coverage).items()}}
            for name, coverage in COVERAGE_BY_FILE.items()
        ]
        target.write_text("".join(json.dumps(line) + "\n" for line in lines))
