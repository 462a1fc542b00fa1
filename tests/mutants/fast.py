"""The fast mutation run, which tries each mutant only on the two inputs that detect it fastest.

These inputs, the mutant's killers, are saved in `killers.json`. Each also runs on the unmodified
code, where it must pass.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from attrs import define, evolve, field

from pinfold.core.invariants import INVARIANTS
from pinfold.verify.mutants.declaration import Mutant
from tests.mutants import report
from tests.mutants.checks import Check
from tests.mutants.forked import Job, SendMessage, run_jobs_in_forked_processes
from tests.mutants.kills import PROMISES, ROOT, Kill, do_kills_differ_in_driver_and_oracle
from tests.mutants.matrix import MatrixEntry, Verdict
from tests.mutants.record import NULL_MUTANT
from tests.mutants.without_invariants import disable_invariants, disable_promises

KILLERS_FILE = ROOT / "tests" / "mutants" / "killers.json"
CPU_S = 120.0
TIME_MARGIN = 10.0
"""A job may use `CPU_S` CPU seconds, or this multiple of its recorded time if that is longer.

The margin allows for slower hosts.
"""
POINTS_PER_JOB = 16

Killers = dict[str, list[Kill]]


def load_recorded_kills() -> Killers:
    """Return the two fastest recorded kills of each mutant, as saved by `--deep --write`."""
    data = json.loads(KILLERS_FILE.read_text())
    return {name: [Kill(**kill) for kill in kills] for name, kills in data.items()}


def save_fastest_kills(verdict: Verdict, names: Iterable[str]) -> None:
    """Save each mutant's two fastest kills from `verdict` in `killers.json`.

    Earlier entries for other mutants are kept only if those mutants are in `names`.
    """
    pairs = {**load_recorded_kills(), **{name: list(pair) for name, pair in verdict.pairs.items()}}
    data = {
        name: [kill.as_dict() for kill in pairs[name]] for name in sorted(set(names) & set(pairs))
    }
    lines = [f"{json.dumps(name)}: {json.dumps(kills)}" for name, kills in data.items()]
    KILLERS_FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def list_test_files_that_kill_mutants(mutants: list[Mutant]) -> list[str]:
    """Return the test files with the tests that are known to detect the chosen mutants."""
    points = [
        kill.point for mutant in mutants for kill in load_recorded_kills().get(mutant.name, [])
    ]
    return sorted({point.partition("::")[0] for point in points if "::" in point}) or [
        "tests/core/directory/test_table.py"
    ]


@define
class FastResult:
    """The result of a fast run: one line per problem, and each mutant's kills."""

    problems: list[str] = field(factory=list)
    kills: Killers = field(factory=dict)

    def tabulate_kills_by_mutant_and_check(self) -> report.Table:
        """Return the kills as a table keyed by mutant name and check name."""
        return {
            (name, kill.check): MatrixEntry(name, kill.check, [kill], 1, 1, "", kill.seconds)
            for name, kills in self.kills.items()
            for kill in kills
        }


def run_mutants_on_recorded_inputs(
    mutants: list[Mutant],
    checks: dict[str, Check],
    parallel: int,
    as_json: bool,
    log: Callable[[str], None],
    commit: str = "",
) -> int:
    """Run each chosen mutant on the inputs known to detect it, and return the exit code.

    Print the result. If `commit` is not empty, also write `specs/mutants.md`, citing that Git
    commit.
    """
    started = time.monotonic()
    result = replay_recorded_kills(mutants, checks, load_recorded_kills(), parallel, log)
    seconds = round(time.monotonic() - started, 1)
    line = (
        f"{len(mutants)} mutants, each against its two fastest killers: "
        f"{len(result.problems)} problems, {seconds} s"
    )
    table = result.tabulate_kills_by_mutant_and_check()
    if commit:
        report.write_mutants_page(report.format_fastest_kills_page(mutants, table, line, commit))
    if as_json:
        cells = [cell.as_dict() for cell in table.values()]
        data = {
            "ok": not result.problems,
            "mutants": len(mutants),
            "seconds": seconds,
            "wrong": result.problems,
            "cells": cells,
        }
        print(json.dumps(data, indent=1))
    else:
        print(
            "\n".join(
                [*report.format_matrix(mutants, checks.values(), table), *result.problems, line]
            )
        )
    return 1 if result.problems else 0


def replay_recorded_kills(
    mutants: list[Mutant],
    checks: dict[str, Check],
    killers: Killers,
    parallel: int,
    log: Callable[[str], None],
) -> FastResult:
    """Run the inputs known to detect each mutant, both with the mutant and without it."""
    result = FastResult()
    problems, kills = result.problems, result.kills
    used = {kill.check for mutant in mutants for kill in killers.get(mutant.name, [])}
    absent = sorted(
        name
        for name in used & set(checks)
        if not checks[name].points and checks[name].applicable_points is None
    )
    for name in sorted((used & set(checks)) - set(absent)):
        checks[name].warm_up()
    with_absent_check = {
        name for name, kills in killers.items() if any(kill.check in absent for kill in kills)
    }
    killers = {
        name: [kill for kill in kills if kill.check not in absent]
        for name, kills in killers.items()
    }
    if absent:
        names = sorted(with_absent_check & {mutant.name for mutant in mutants})
        log(
            f"{', '.join(absent)}: unavailable, so these mutants have at most one killer: "
            f"{', '.join(names)}"
        )
    jobs = [
        *_make_mutant_jobs(mutants, checks, killers, problems),
        *_make_baseline_jobs(mutants, checks, killers),
    ]
    for index, job_result in enumerate(run_jobs_in_forked_processes(iter(jobs), parallel), 1):
        name = job_result.key
        for message in job_result.messages:
            if "error" in message:
                problems.append(f"{name}: {message['error']}")
            elif name == NULL_MUTANT.name:
                problems.append(
                    f"{message['check']} fails on the unmodified code: {message['point']}: "
                    f"{message['said']}"
                )
            else:
                kills.setdefault(name, []).append(Kill(**message))
        if job_result.end_reason:
            problems.append(f"{name}: {job_result.end_reason}")
        if index % 50 == 0:
            log(f"{index} of {len(jobs)}")
    for mutant in mutants:
        mutant_kills = kills.get(mutant.name, [])
        counted = (
            mutant_kills
            if mutant.name in with_absent_check
            else [
                each
                for each in mutant_kills
                if any(do_kills_differ_in_driver_and_oracle(each, other) for other in mutant_kills)
            ]
        )
        if killers.get(mutant.name) and not counted:
            killing_points = {(each.check, each.point) for each in mutant_kills}
            survived = [
                kill
                for kill in killers[mutant.name]
                if (kill.check, kill.point) not in killing_points
            ]
            details = (
                "; ".join(f"{kill.check} {kill.point}" for kill in survived)
                or "the same oracle twice"
            )
            problems.append(f"{mutant.name} is not killed by two independent checks: {details}")
    return result


def _make_mutant_jobs(
    mutants: list[Mutant], checks: dict[str, Check], killers: Killers, problems: list[str]
) -> Iterator[Job]:
    for mutant in mutants:
        if mutant.name not in killers:
            problems.append(f"{mutant.name} has no two known killers: run with --deep --write")
        for kill in killers.get(mutant.name, []):
            if kill.check not in checks:
                problems.append(f"{mutant.name}: there is no check {kill.check}")
            else:
                yield Job(
                    mutant.name,
                    _make_kill_replay_task(mutant, checks[kill.check], kill),
                    max(CPU_S, TIME_MARGIN * kill.seconds),
                )


def _make_kill_replay_task(
    mutant: Mutant, check: Check, recorded: Kill
) -> Callable[[SendMessage], None]:
    def run_with_mutant(send: SendMessage) -> None:
        started = time.process_time()
        with mutant.inject(), disable_invariants(recorded.blind):
            kill = None
            if recorded.oracle != PROMISES:
                # The simulator and the model checker share the promises, which often fail first.
                with disable_promises(INVARIANTS):
                    kill = check.run(recorded.point, mutant)
            kill = kill or check.run(recorded.point, mutant)
            if kill is not None:
                send(evolve(kill, seconds=round(time.process_time() - started, 3)).as_dict())

    return run_with_mutant


def _make_baseline_jobs(
    mutants: list[Mutant], checks: dict[str, Check], killers: Killers
) -> Iterator[Job]:
    """Yield jobs that run the mutant-detecting inputs on the unmodified code, in batches per
    check.
    """
    points: dict[str, dict[str, Any]] = {}
    for mutant in mutants:
        for kill in killers.get(mutant.name, []):
            if kill.check in checks:
                points.setdefault(kill.check, {})[kill.point] = mutant
    for name, found in points.items():
        listed = list(found.items())
        for index in range(0, len(listed), POINTS_PER_JOB):
            yield Job(
                NULL_MUTANT.name,
                _make_baseline_task(checks[name], listed[index : index + POINTS_PER_JOB]),
                CPU_S * POINTS_PER_JOB,
            )


def _make_baseline_task(
    check: Check, check_inputs: list[tuple[str, Mutant]]
) -> Callable[[SendMessage], None]:
    def run_without_mutant(send: SendMessage) -> None:
        for point, mutant in check_inputs:
            kill = check.run(point, mutant)
            if kill is not None:
                send(kill.as_dict())

    return run_without_mutant
