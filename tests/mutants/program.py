"""The body of `python -m tests.mutants`: pytest collects the tests, then the kill matrix runs."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
from attrs import define

from pinfold.verify.mutants.declaration import Mutant
from tests.mutants import fast, report
from tests.mutants.baseline import Baseline, profile_missing_inputs_without_mutants
from tests.mutants.checks import Check, build_mutant_detection_checks
from tests.mutants.forked import run_jobs_in_forked_processes
from tests.mutants.kills import ROOT, Kill, find_fastest_independent_kill_pair
from tests.mutants.matrix import MatrixEntry, build_matrix_entry, compute_verdict, make_matrix_jobs
from tests.mutants.registry import load_mutants
from tests.mutants.tests_run import CollectedTests

RESULTS_FOLDER = ROOT / "build" / "mutants"
PYTEST_OPTIONS = (
    "--slow",
    "-s",
    "-p",
    "no:terminal",
    "-p",
    "no:cacheprovider",
    "-o",
    "timeout=0",
    "-p",
    "no:xdist",
    "-m",
    "not nightly",
    "--rootdir",
    str(ROOT),
)


@define(frozen=True)
class Arguments:
    """The parsed command-line arguments."""

    deep: bool = False
    fresh: bool = False
    mutant: tuple[str, ...] = ()
    check: tuple[str, ...] = ()
    json: bool = False
    jobs: int = 2
    seconds: float = 6.0
    pairs: bool = False
    write: bool = False


class MatrixPlugin:
    """A pytest plugin that calls `body` with the collected tests instead of running them."""

    def __init__(self, body: Callable[[CollectedTests], int]) -> None:
        self.points = CollectedTests()
        self.body = body
        self.exit_code = 2

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        session.config.pluginmanager.register(self.points)

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            log_progress(f"{session.testsfailed} test modules could not be collected")
            return True
        self.points.add_tests(session.items)
        # Create pytest's base temporary folder before forking, so that all child processes share
        # it.
        session.config._tmp_path_factory.getbasetemp()  # type: ignore[attr-defined]
        self.exit_code = self.body(self.points)
        return True


def log_progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def run_mutant_kill_matrix(arguments: Arguments) -> int:
    """Run the kill matrix and return the exit code."""
    unknown = [name for name in arguments.mutant if name not in load_mutants()]
    if unknown:
        log_progress(f"unknown mutant {unknown[0]}; choose from: {', '.join(load_mutants())}")
        return 2
    chosen = [
        mutant
        for name, mutant in load_mutants().items()
        if not arguments.mutant or name in arguments.mutant
    ]
    if arguments.deep:
        plugin = MatrixPlugin(lambda tests: run_each_check_on_each_mutant(arguments, chosen, tests))
        files: Iterable[str] = ["tests"]
    else:
        commit = read_git_commit() if arguments.write and not arguments.mutant else ""
        plugin = MatrixPlugin(
            lambda tests: fast.run_mutants_on_recorded_inputs(
                chosen,
                build_mutant_detection_checks(tests),
                arguments.jobs,
                arguments.json,
                log_progress,
                commit,
            )
        )
        files = fast.list_test_files_that_kill_mutants(chosen)
    pytest_exit_code = pytest.main(
        [*PYTEST_OPTIONS, *(str(ROOT / file) for file in files)], plugins=[plugin]
    )
    if plugin.exit_code == 2:
        log_progress(f"pytest ended with {pytest_exit_code}")
    return plugin.exit_code


def run_each_check_on_each_mutant(
    arguments: Arguments, chosen: list[Mutant], tests: CollectedTests
) -> int:
    listed = [
        check
        for name, check in build_mutant_detection_checks(tests).items()
        if not arguments.check or name in arguments.check
    ]
    RESULTS_FOLDER.mkdir(parents=True, exist_ok=True)
    if arguments.fresh:
        for path in RESULTS_FOLDER.glob("*.json*"):
            path.unlink()
    started = time.monotonic()
    for check in listed:
        check.warm_up()
    baseline = _load_or_extend_unmutated_baseline(listed, arguments.jobs, not arguments.pairs)
    cells = _run_missing_matrix_entries(arguments, chosen, listed, baseline)
    names = {check.name for check in listed}
    cells = [cell for cell in cells if cell.check in names]
    verdict = compute_verdict(chosen, [check.name for check in listed], cells, baseline.failures)
    run_report = report.RunReport(
        chosen,
        listed,
        cells,
        verdict,
        baseline,
        time.monotonic() - started,
        read_git_commit(),
        arguments.seconds,
    )
    if arguments.write:
        fast.save_fastest_kills(verdict, load_mutants())
        if not (arguments.mutant or arguments.check or arguments.pairs):
            report.write_mutants_page(report.format_matrix_page(run_report))
    if arguments.json:
        print(json.dumps(report.build_json_report(run_report), indent=1))
    else:
        print("\n".join(report.format_report(run_report)))
    return 0 if verdict.passed else 1


def _load_or_extend_unmutated_baseline(
    checks: list[Check], parallel: int, extend: bool
) -> Baseline:
    path = RESULTS_FOLDER / "survey.json"
    baseline = Baseline.load(path) if path.exists() else Baseline()
    baseline.failures = [
        line
        for line in baseline.failures
        if not any(line.startswith(check.name) for check in checks)
    ]
    for check in checks:
        saved = baseline.points.get(check.name, {})
        baseline.points[check.name] = {
            point: profile for point, profile in saved.items() if point in set(check.points)
        }
    if not extend:
        return baseline
    return profile_missing_inputs_without_mutants(
        [check for check in checks if check.traced], parallel, log_progress, baseline, path
    )


def _run_missing_matrix_entries(
    arguments: Arguments, mutants: list[Mutant], checks: list[Check], baseline: Baseline
) -> list[MatrixEntry]:
    path = RESULTS_FOLDER / "cells.jsonl"
    cells = load_matrix_entries(path)
    names = {mutant.name for mutant in mutants}
    total = len(names) * len(checks)

    def is_matrix_entry_done(mutant: str, check: str) -> bool:
        if (
            arguments.pairs
            and find_fastest_independent_kill_pair(
                [
                    kill
                    for each in checks
                    for kill in list_kills_in_matrix_entry(cells.get((mutant, each.name)))
                ]
            )
            is not None
        ):
            return True
        return (mutant, check) in cells

    done_count = sum(
        1 for mutant, check in cells if mutant in names and check in {each.name for each in checks}
    )
    with path.open("a") as file:

        def save_matrix_entry(matrix_entry: MatrixEntry) -> None:
            nonlocal done_count
            cells[matrix_entry.mutant, matrix_entry.check] = matrix_entry
            file.write(json.dumps(matrix_entry.as_dict()) + "\n")
            file.flush()
            done_count += 1
            if matrix_entry.of:
                log_progress(
                    f"[{done_count}/{total}] {matrix_entry.mutant} x {matrix_entry.check}: "
                    f"{matrix_entry.label} "
                    f"{matrix_entry.deaths[0].said if matrix_entry.deaths else ''}"
                )

        for result in run_jobs_in_forked_processes(
            make_matrix_jobs(
                mutants,
                checks,
                baseline,
                is_matrix_entry_done,
                arguments.seconds,
                save_matrix_entry,
                fast.load_recorded_kills(),
            ),
            arguments.jobs,
        ):
            save_matrix_entry(build_matrix_entry(result))
    return [matrix_entry for (mutant, _), matrix_entry in cells.items() if mutant in names]


def list_kills_in_matrix_entry(matrix_entry: MatrixEntry | None) -> list[Kill]:
    return matrix_entry.deaths if matrix_entry is not None else []


def load_matrix_entries(path: Path) -> dict[tuple[str, str], MatrixEntry]:
    """Return the kill matrix entries that earlier runs saved. Skip a truncated line."""
    found: dict[tuple[str, str], MatrixEntry] = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        try:
            cell = MatrixEntry.from_dict(json.loads(line))
        except ValueError:
            continue
        found[cell.mutant, cell.check] = cell
    return found


def read_git_commit() -> str:
    result = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    return result.stdout.strip() or "none"
