"""The split of the tests into the product suite and the extended suite."""

import subprocess
import sys
from itertools import chain
from pathlib import Path

import pytest

from tests.real_time import TESTS_BY_REASON
from tests.suites import EXTENDED_TESTS, PRODUCT_EXCEPTIONS

ROOT = Path(__file__).resolve().parents[2]
SAMPLE = (
    "tests/backends/test_slab.py",  # has an extended test
    "tests/embed/test_suite.py",  # has slow tests
    "tests/processes/test_node_senders.py",  # an exception in an extended folder
    "tests/processes/test_supervisor.py",
)


def collect_test_ids(*arguments: str) -> list[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider"]
    patterns = " ".join(SAMPLE)
    output = subprocess.check_output(
        [*command, "-o", f"python_files={patterns}", *arguments], cwd=ROOT, text=True
    )
    return sorted(line for line in output.splitlines() if "::" in line)


@pytest.mark.parametrize(
    "entry", [*EXTENDED_TESTS, *PRODUCT_EXCEPTIONS, *chain(*TESTS_BY_REASON.values())]
)
def test_suite_entry_exists(entry: str) -> None:
    path, _, function = entry.partition("::")
    assert (ROOT / path).exists()
    assert not function or f"def {function}(" in (ROOT / path).read_text(encoding="utf-8")


def test_each_test_is_in_one_suite_and_runs_if_named() -> None:
    product = collect_test_ids("--suite=product")
    extended = collect_test_ids("--suite=extended")
    assert {test.partition("::")[0] for test in product} == set(SAMPLE[:3])
    assert {test.partition("::")[0] for test in extended} == {*SAMPLE[:2], SAMPLE[3]}
    assert sorted(product + extended) == collect_test_ids("--suite=product", *SAMPLE)


@pytest.mark.parametrize(
    "line",
    [
        "import time; time.monotonic()",
        "from time import perf_counter",
        "from time import sleep",
        "from pinfold.system.clock import monotonic",
        "import threading; threading.enumerate()",
        "import tracemalloc",
        "import core",
    ],
)
def test_lint_forbids_a_tests_own_clock_and_measurements(line: str) -> None:
    ruff = Path(sys.executable).with_name("ruff")
    command = [ruff, "check", "--stdin-filename=tests/client/test_new.py"]
    done = subprocess.run(
        command, input=line, cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert "is banned" in done.stdout
