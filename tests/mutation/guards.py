"""Remove each safety check listed in `guards.toml`, and verify that its test then fails.

    python -m tests.mutation.guards [NAME ...]

`make mutants` also runs this. Each entry has a source edit that removes a safety check, and the
test that must detect the edit. That test runs alone, in a process that imports the edited package.
Exit code: 0 if every removal is detected, 1 if one is not, and 2 if an edit or a name is out of
date.
"""

from __future__ import annotations

import sys
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path

import hypothesis  # noqa: F401  # saves half of each child's import time
from attrs import frozen

from tests.mutants.forked import Job, JobResult, run_jobs_in_forked_processes
from tests.mutation.fresh import import_name_of, make_fresh_import_job
from tests.mutation.mutants import IMPORT_TIME, Mutant
from tests.mutation.trial import ENDED

ROOT = Path(__file__).resolve().parents[2]
LISTED = Path(__file__).with_name("guards.toml")
CPU_S_MAX = 8.0
"""The default CPU time limit of one test."""
PARALLEL = 3
"""The number of parallel jobs: one more than CI's cores, because some tests wait for timeouts."""


@frozen
class Guard:
    """A safety check, and the edit that removes it.

    `line` occurs once in `file` and is replaced by `without`. `test` must then fail. `loses`
    describes the consequence. A test with long imports needs a larger `cpu_s`.
    """

    name: str
    file: str
    line: str
    without: str
    test: str
    loses: str
    cpu_s: float = CPU_S_MAX

    def make_mutant(self) -> Mutant:
        """Return a mutant that lacks this safety check.

        Raise `ValueError` unless `line` occurs exactly once in the file.
        """
        source = (ROOT / self.file).read_text(encoding="utf-8")
        if source.count(self.line) != 1:
            times = f"{source.count(self.line)} times, not once"
            raise ValueError(
                f"{self.name}: {self.line!r} occurs {times}, in {self.file}: bring {LISTED.name} "
                "up to date"
            )
        return Mutant(
            self.file,
            IMPORT_TIME,
            0,
            self.loses,
            source.replace(self.line, self.without),
            self.name,
        )


def load_safety_checks(file: Path = LISTED) -> dict[str, Guard]:
    """Return the entries of `guards.toml` by name."""
    return {
        entry["name"]: Guard(**entry)
        for entry in tomllib.loads(file.read_text(encoding="utf-8"))["guard"]
    }


def make_safety_check_removal_jobs(safety_checks: Sequence[Guard]) -> list[Job]:
    """Return one job that runs all tests on the unedited code, then one job per safety check."""
    tests = sorted({guard.test for guard in safety_checks})
    file = safety_checks[0].file
    unedited = Mutant(file, IMPORT_TIME, 0, "", (ROOT / file).read_text(encoding="utf-8"), "")
    trials = [(unedited, tests), *((guard.make_mutant(), [guard.test]) for guard in safety_checks)]
    cpu_s = {guard.test: guard.cpu_s for guard in safety_checks}
    return [
        make_fresh_import_job(
            mutant,
            import_name_of(mutant.module),
            ROOT / mutant.module,
            ["--slow", *trial_tests],
            sum(cpu_s[test] for test in trial_tests),
        )
        for mutant, trial_tests in trials
    ]


def list_problems_in_job_result(
    job_result: JobResult, safety_checks: dict[str, Guard]
) -> list[str]:
    """Return the problems that a finished job revealed, one line each."""
    errors = [
        f"{job_result.key.key}: {message['error']}"
        for message in job_result.messages
        if isinstance(message, dict)
    ]
    events = {
        (message[0], message[1].partition("[")[0])
        for message in job_result.messages
        if not isinstance(message, dict)
    }
    if job_result.key.key and ("failed", safety_checks[job_result.key.key].test) in events:
        return []  # the test failed, so other errors do not matter
    if errors:
        return errors
    if job_result.key.key:
        guard = safety_checks[job_result.key.key]
        # A test that started but never finished has crashed or timed out. That also counts as
        # detecting the edit.
        is_detected = ("began", guard.test) in events and (ENDED, "") not in events
        return [] if is_detected else [f"{guard.name}: {guard.test} does not notice: {guard.loses}"]
    failed = [
        f"{test} fails without an edit" for event, test in sorted(events) if event == "failed"
    ]
    ran = {test for event, test in events if event == "began"}
    return failed or (
        []
        if ran == {guard.test for guard in safety_checks.values()}
        else ["a guard names a test that does not exist"]
    )


def main(names: Sequence[str]) -> int:
    started = time.monotonic()
    all_guards = load_safety_checks()
    try:
        chosen = {name: all_guards[name] for name in names or all_guards}
        trials = make_safety_check_removal_jobs(list(chosen.values()))
    except (KeyError, ValueError) as error:
        print(
            f"no guard is named {error}" if isinstance(error, KeyError) else error, file=sys.stderr
        )
        return 2
    lines = [
        line
        for done in run_jobs_in_forked_processes(iter(trials), PARALLEL)
        for line in list_problems_in_job_result(done, chosen)
    ]
    print(
        *lines,
        f"{len(chosen)} guards removed: {len(lines)} problems, {time.monotonic() - started:.0f} s",
        sep="\n",
    )
    return 1 if lines else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
