"""The list of mutants (specs/mutants.md) and its runner."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from pinfold.core.invariants import INVARIANTS as INVARIANT_IDS
from pinfold.verify.mutants import MUTANTS as SHIPPED
from tests.mutants.edits import ROOT, load_edits
from tests.mutants.forked import Job, SendMessage, run_jobs_in_forked_processes
from tests.support.invariant_page import list_what_mutants_break
from tests.support.launcher import slow_clock
from tests.support.waiting import Stopwatch

INVARIANTS_WITHOUT_MUTANT = {"LIN-1", "DET-1", "QUIET-1", *[f"CALL-{n}" for n in range(1, 7)]}
"""Tests cover these with faulty histories, repeated runs, and faulty servers and connections."""


def read_protocol_rule_names() -> list[str]:
    section = (ROOT / "specs/protocol.md").read_text().partition("\n## Rules\n")[2]
    return re.findall(r"^### (.+)$", section, re.MULTILINE)


def read_design_rationale_titles() -> list[str]:
    _header, *names = re.findall(r"^\| (.+?) \|", (ROOT / "specs/why.md").read_text(), re.MULTILINE)
    return names


def collect_rules_broken_by_mutants() -> set[str]:
    """Return the rules, rationale rows and invariants that at least one mutant breaks."""
    return {name for names in list_what_mutants_break() for name in names}


def test_mutants_cover_the_invariants() -> None:
    assert set(INVARIANT_IDS) - collect_rules_broken_by_mutants() == INVARIANTS_WITHOUT_MUTANT


def test_mutants_cite_only_names_in_the_specs() -> None:
    """`TABLE` is the proofs' property that a transition ends in one of its listed states."""
    assert collect_rules_broken_by_mutants() - {
        *read_protocol_rule_names(),
        *read_design_rationale_titles(),
        *INVARIANT_IDS,
    } <= {"TABLE"}


def test_edits_match_source_and_name_existing_tests() -> None:
    """Detect quickly when an edited line has changed. The mutants run in `make mutants`."""
    suite_sources = "".join(path.read_text() for path in (ROOT / "pinfold/testing").glob("*.py"))
    for edit in load_edits().values():
        assert edit.loses if edit.file else edit.name in SHIPPED, edit.name
        for file, source in edit.make_sources().items():
            compile(source, file, "exec")
        if edit.is_killed_by_pytest:
            file, *_, name = edit.test.partition("[")[0].split("::")
            assert f"def {name}(" in (ROOT / file).read_text() + suite_sources, edit.name


def test_shipped_mutants_without_a_world_name_a_killer() -> None:
    assert {name for name, each in SHIPPED.items() if each.family == "loop"} <= set(load_edits())


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # as pytest's workers are
def test_forked_jobs_report_results_errors_and_timeouts() -> None:
    def spin_forever(send: SendMessage) -> None:
        send("begun")
        while True:
            pass

    def raise_lookup_error(send: SendMessage) -> None:
        raise LookupError("nothing there")

    jobs = [
        Job("good", lambda send: send(7), 5),
        Job("endless", spin_forever, 1),
        Job("broken", raise_lookup_error, 5),
    ]
    stopwatch = Stopwatch()
    done = {each.key: each for each in run_jobs_in_forked_processes(iter(jobs), 2)}
    assert (done["good"].messages, done["good"].end_reason) == ([7], "")
    assert (done["endless"].messages, done["endless"].end_reason) == (["begun"], "out of time")
    assert done["broken"].messages == [{"error": "LookupError: nothing there"}]
    assert stopwatch.elapsed_s < 30 / slow_clock.SLOWDOWN


ENTRY = """
[[guard]]
name = "{}"
file = "core/driver.py"
line = "{}"
without = "{}"
test = "tests/core/test_driver.py::{}"
loses = "commits"
"""
RETRY_TEST = "test_driver_retries_commit_that_is_known_to_have_failed"
ORDER_TEST = "test_driver_emits_outputs_in_step_order"
DONE = "if outcome is Outcome.DONE:"


def run_mutants(file: Path, *entries: tuple[str, ...]) -> tuple[int, list[str]]:
    """Return the exit code, and the names of the mutants that have a problem."""
    file.write_text("".join(ENTRY.format(*entry) for entry in entries))
    command = [sys.executable, "-m", "tests.mutants", "--full", "--file", str(file)]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    return done.returncode, [line.partition(":")[0] for line in done.stdout.splitlines()[:-1]]


@pytest.mark.slow
def test_runner_reports_survivors_and_broken_edits(tmp_path: Path) -> None:
    assert run_mutants(
        tmp_path / "edits.toml",
        ("at_import", "COMMIT_TRIES = 3", "COMMIT_TRIES = 1", RETRY_TEST),
        ("in_function", DONE, "if True:", RETRY_TEST),
        ("unnoticed", DONE, "if True:", ORDER_TEST),
        ("misspelled", DONE, "if outcom:", RETRY_TEST),
        ("without_test", DONE, "if True:", "test_nothing"),
    ) == (1, ["unnoticed", "misspelled", "without_test"])


def test_runner_refuses_an_outdated_edit(tmp_path: Path) -> None:
    moved = ("moved", "COMMIT_TRIES = 7", "COMMIT_TRIES = 1", RETRY_TEST)
    assert run_mutants(tmp_path / "edits.toml", moved) == (2, [])
