"""The baseline run, which executes every input of every check on the unmodified code.

It records how long each input takes and which functions it calls.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from attrs import define, field

from tests.mutants.checks import Check
from tests.mutants.forked import Job, JobResult, SendMessage, run_jobs_in_forked_processes
from tests.mutants.reach import list_called_function_names, trace_calls
from tests.mutants.record import NULL_MUTANT

POINTS_PER_JOB = 12
JOB_CPU_S = 600.0


@define
class PointProfile:
    """The CPU time of one input of a check, and the IDs of the functions that it calls.

    `called_ids` is empty if calls were not traced.
    """

    seconds: float
    called_ids: frozenset[int] = frozenset()


@define
class Baseline:
    """The results of the baseline run.

    `points[check][point]` has each input's measurements, and `function_ids` maps function names to
    IDs. `failures` lists the failures on the unmodified code, each of which is an error.
    """

    points: dict[str, dict[str, PointProfile]] = field(factory=dict)
    function_ids: dict[str, int] = field(factory=dict)
    failures: list[str] = field(factory=list)

    def record_runtime_and_called_functions(
        self, check: str, check_input: str, seconds: float, function_names: list[str]
    ) -> None:
        ids = frozenset(
            [self.function_ids.setdefault(name, len(self.function_ids)) for name in function_names]
        )
        self.points.setdefault(check, {})[check_input] = PointProfile(seconds, ids)

    def lookup_function_ids(self, function_names: set[str]) -> frozenset[int]:
        return frozenset(
            [self.function_ids[name] for name in function_names if name in self.function_ids]
        )

    def save(self, path: Path) -> None:
        points = {
            check: {
                point: [round(profile.seconds, 4), sorted(profile.called_ids)]
                for point, profile in profiles.items()
            }
            for check, profiles in self.points.items()
        }
        path.write_text(
            json.dumps({"codes": self.function_ids, "points": points, "died": self.failures})
        )

    @classmethod
    def load(cls, path: Path) -> Baseline:
        data = json.loads(path.read_text())
        points = {
            check: {
                point: PointProfile(seconds, frozenset(function_names))
                for point, (seconds, function_names) in profiles.items()
            }
            for check, profiles in data["points"].items()
        }
        return cls(points, data["codes"], data["died"])


def profile_missing_inputs_without_mutants(
    checks: list[Check], parallel: int, log: Callable[[str], None], baseline: Baseline, path: Path
) -> Baseline:
    """Run the inputs that `baseline` lacks, add their results to it, and save it in `path`."""
    jobs = list(_make_baseline_jobs(checks, baseline))
    for index, result in enumerate(run_jobs_in_forked_processes(iter(jobs), parallel), 1):
        _record_job_result(baseline, result)
        if index % 5 == 0 or index == len(jobs):
            log(f"baseline: {index} of {len(jobs)} jobs")
            baseline.save(path)
    return baseline


def _make_baseline_jobs(checks: list[Check], baseline: Baseline) -> Iterator[Job]:
    for check in checks:
        missing = [
            point for point in check.points if point not in baseline.points.get(check.name, {})
        ]
        for index in range(0, len(missing), POINTS_PER_JOB):
            yield Job(
                (check.name, index),
                _make_baseline_task(check, missing[index : index + POINTS_PER_JOB]),
                JOB_CPU_S,
            )


def _make_baseline_task(check: Check, check_inputs: list[str]) -> Callable[[SendMessage], None]:
    def measure_runtime_and_called_functions(send: SendMessage) -> None:
        for point in check_inputs:
            started = time.process_time()
            with trace_calls() as seen:
                kill = check.run(point, NULL_MUTANT)
            message: dict[str, Any] = {
                "point": point,
                "seconds": time.process_time() - started,
                "runs": list_called_function_names(seen),
            }
            send({**message, "died": kill.said} if kill is not None else message)

    return measure_runtime_and_called_functions


def _record_job_result(baseline: Baseline, result: JobResult) -> None:
    check, index = result.key
    for message in result.messages:
        if "point" not in message:
            baseline.failures.append(f"{check}: {message['error']}")
            continue
        baseline.record_runtime_and_called_functions(
            check, message["point"], message["seconds"], message["runs"]
        )
        if "died" in message:
            baseline.failures.append(f"{check} {message['point']}: {message['died']}")
    if result.end_reason:
        baseline.failures.append(
            f"{check}: the job that starts at input {index} ended early: {result.end_reason}"
        )
