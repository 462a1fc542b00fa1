"""Mutation testing: `make mutation`, or `python -m tests.mutation --module core/driver.py`.

Without `--module`, it tries a random sample of 300 mutants of `core/`, which `--seed` determines.
With `--checkers`, the model checker and the swarm replace the tests: see `--checkers --help`.

Results are saved in `build/mutation/`, one file per module, and a run resumes where the last one
stopped. A mutant counts as new if its function has changed. `--again` retries the survivors after
tests were added. `accepted.toml` exempts survivors that are equivalent or change only a message.

Exit code: 0 if every survivor is exempt, 1 if one is not or an exemption is obsolete, and 3 if some
mutants were not tried.

mutmut's runner is not used, because it cannot mutate tables built at import time and `pinfold/core`
is a symbolic link.

pytest collects once, and a probe before each mutated statement finds the tests that reach it. For
each mutant, a forked process swaps in the mutated code and runs those tests, previous killers
first. Import-time code is reimported. A test that exceeds 20 times its normal CPU time (at least 5
s) counts as a kill. Finally, mypy checks each survivor's module, as CI does. The report counts the
mutants that it rejects separately.

`tests/mutation/accepted.toml` exempts individual survivors:

- `same`: The mutant is equivalent.
- `text`: Only a message changes.
- `unheard`: It changes a refusal that is never sent.
- `unreached`: An invariant makes the branch unreachable.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import sys
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Any

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # forking is unsafe in a process with threads

import pytest
from attrs import define

from tests.mutants.forked import Job, run_jobs_in_forked_processes
from tests.mutation import share
from tests.mutation.fresh import PYTEST, import_name_of, make_fresh_import_job
from tests.mutation.mutants import (
    IMPORT_TIME,
    Mutant,
    generate_mutants,
    load_exemptions,
    rank_in_sample,
)
from tests.mutation.probes import ReachProbes
from tests.mutation.trial import (
    KILLED,
    NOT_PYTHON,
    NOT_REACHED,
    ONLY_BY_IMPORT,
    SURVIVED,
    TIMED_OUT,
    Session,
    SuiteProfile,
    parse_mutant_outcome,
)
from tests.mutation.typecheck import REJECTED, find_type_error

ROOT = Path(__file__).resolve().parents[2]
RESULTS_FOLDER = ROOT / "build" / "mutation"
ACCEPTED = Path(__file__).with_name("accepted.toml")
DEFERRED_FILE = RESULTS_FOLDER / "at_import"
"""The file that lists the mutants inside functions that still need a fresh import of pinfold.

Swapping the function's code in a running process is not enough for these.
"""
SAMPLE_SIZE = 300
SELECTION = ("--slow", "-m", "not nightly and not processes")
COUNTS = ("made", "killed", "timed_out", "rejected_by_mypy", "survived", "accepted", "not_tried")
OUTCOMES = (KILLED, TIMED_OUT, REJECTED, SURVIVED, NOT_REACHED, NOT_PYTHON)


@define
class ModuleResults:
    """The saved results of one module's mutants."""

    module: str
    mutants: list[Mutant]
    by_key: dict[str, dict[str, Any]]
    changes: set[tuple[str, str]]
    """The function and change of every mutant, including those outside the sample."""

    @property
    def path(self) -> Path:
        return RESULTS_FOLDER / (self.module.replace("/", ".") + ".jsonl")

    def load(self) -> None:
        if self.path.exists():
            for line in self.path.read_text().splitlines():
                entry = json.loads(line)
                self.by_key[entry["key"]] = entry

    def record_outcome(
        self, mutant: Mutant, outcome: str, killer: str, seconds: float, method: str
    ) -> None:
        line = {
            "key": mutant.key,
            "outcome": outcome,
            "by": killer,
            "seconds": round(seconds, 3),
            "how": method,
            "line": mutant.line,
            "function": mutant.function,
            "change": mutant.change,
        }
        self.by_key[mutant.key] = line
        with self.path.open("a") as file:
            print(json.dumps(line), file=file)

    def outcome_of_mutant(self, mutant: Mutant) -> str:
        return str(self.by_key.get(mutant.key, {}).get("outcome", ""))

    def count_outcomes(self) -> Counter[str]:
        return Counter(self.outcome_of_mutant(mutant) for mutant in self.mutants)


def load_module_results(module: str) -> ModuleResults:
    mutants = generate_mutants(module, (ROOT / module).read_text())
    results = ModuleResults(module, mutants, {}, {(each.function, each.change) for each in mutants})
    results.load()
    return results


def load_sample(modules: Sequence[str], seed: int, size: int) -> list[ModuleResults]:
    """Load the mutants whose keys have the lowest seeded hashes, so edits change few of them."""
    sample = list[Mutant]()
    all_results = []
    for module in modules:
        all_results.append(results := load_module_results(module))
        sample = sorted(sample + results.mutants, key=lambda m: rank_in_sample(m, seed))[:size]
        results.mutants = []
    for results in all_results:
        results.mutants = [mutant for mutant in sample if mutant.module == results.module]
    return all_results


class Progress:
    def __init__(self, results: ModuleResults, quiet: bool) -> None:
        self.results = results
        self.quiet = quiet
        self.printed_at = 0.0

    def print_progress(self) -> None:
        if self.quiet or time.monotonic() - self.printed_at < 5:
            return
        self.printed_at = time.monotonic()
        counts = self.results.count_outcomes()
        done = sum(counts[outcome] for outcome in OUTCOMES)
        summary = ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES)
        print(
            f"{self.results.module}: {done} of {len(self.results.mutants)}: {summary}",
            file=sys.stderr,
            flush=True,
        )


Defer = Callable[[Mutant, str, str], bool]


def hash_config_and_source_files(*config: object) -> str:
    """Return a digest of the configuration and of all files that affect the tests' results."""
    digest = blake2b(repr(config).encode(), digest_size=8)
    folders = ("core", "backends", "transport", "pinfold", "tests", "specs/worlds")
    for path in sorted(path for folder in folders for path in (ROOT / folder).rglob("*")):
        if (
            path.is_file()
            and path.suffix in (".py", ".txt", ".toml")
            and path.parent != Path(__file__).parent
        ):
            digest.update(path.as_posix().encode() + path.read_bytes())
    return digest.hexdigest()


Worklist = list[tuple[ModuleResults, list[Mutant]]]
"""The mutants to try, by module."""


def run_and_record_jobs(
    results: ModuleResults,
    jobs: Iterator[Job],
    method: str,
    quiet: bool,
    deadline: float,
    defer: Defer | None = None,
) -> None:
    progress = Progress(results, quiet)
    for done in run_jobs_in_forked_processes(
        itertools.takewhile(lambda _: time.monotonic() < deadline, jobs), 2
    ):
        outcome, killer = parse_mutant_outcome(done)
        if defer is None or not defer(done.key, outcome, killer):
            results.record_outcome(done.key, outcome, killer, done.cpu_s, method)
        progress.print_progress()


def run_mutants_by_swapping_code(
    worklist: Worklist,
    config_section: dict[str, list[str]],
    seconds: float,
    deadline: float,
    quiet: bool,
) -> None:
    """Try the mutants inside functions by swapping their code in, all in one pytest session.

    Mutants that need a fresh import are left to `run_mutants_with_fresh_import`.
    """

    def run_tests_on_each_mutant(profile: SuiteProfile, session: Session) -> None:
        def defer_mutant_to_fresh_import(mutant: Mutant, outcome: str, killer: str) -> bool:
            if killer:
                profile.record_kill(mutant.module, mutant.function, killer)
            runs_at_import = outcome in (SURVIVED, NOT_REACHED) and mutant.site in profile.at_import
            if outcome != ONLY_BY_IMPORT and not runs_at_import:
                return False
            with DEFERRED_FILE.open("a") as file:
                print(mutant.key, file=file)
            return True

        for results, mutants in worklist:
            for entry in results.by_key.values():
                if entry["by"]:
                    profile.record_kill(results.module, entry["function"], entry["by"])
            inside = [mutant for mutant in mutants if mutant.function != IMPORT_TIME]
            jobs = (
                session.make_mutant_job(
                    profile, mutant, str((ROOT / results.module).resolve()), seconds
                )
                for mutant in inside
            )
            run_and_record_jobs(
                results, jobs, "in place", quiet, deadline, defer_mutant_to_fresh_import
            )

    DEFERRED_FILE.unlink(missing_ok=True)
    child = os.fork()  # fork, so that the parent process never imports pinfold
    if child == 0:
        mutants = [mutant for _, chosen in worklist for mutant in chosen]
        digest = hash_config_and_source_files(config_section, [mutant.key for mutant in mutants])
        session = Session(
            ReachProbes(ROOT, mutants),
            RESULTS_FOLDER / f"reach-{digest}.json",
            run_tests_on_each_mutant,
        )
        code = pytest.main(
            [*PYTEST, *SELECTION, *config_section["tests"]],
            plugins=[session],
        )
        os._exit(code)
    if os.waitpid(child, 0)[1]:
        sys.exit("the test session failed: run the tests without a mutant first")


def run_mutants_with_fresh_import(
    worklist: Worklist, tests: Sequence[str], seconds: float, deadline: float, quiet: bool
) -> None:
    """Try the mutants that need a fresh import of pinfold, each in its own process.

    These are the mutants of import-time code, and those listed in `DEFERRED_FILE`.
    """
    deferred = set(DEFERRED_FILE.read_text().split()) if DEFERRED_FILE.exists() else set()
    for results, mutants in worklist:
        chosen = [
            mutant for mutant in mutants if mutant.function == IMPORT_TIME or mutant.key in deferred
        ]
        # After the first test, which is quick, those in the module's own folder kill most.
        own = "tests/" + "/".join(results.module.split("/")[:2])
        arguments = [*SELECTION, *sorted(tests, key=lambda test: test not in (tests[0], own))]
        name = import_name_of(results.module)
        path = ROOT / results.module
        jobs = (
            make_fresh_import_job(mutant, name, path, arguments, seconds=2 * seconds)
            for mutant in chosen
        )
        run_and_record_jobs(results, jobs, "by import", quiet, deadline)


def type_check_survivors(worklist: Worklist) -> None:
    for results, mutants in worklist:
        for mutant in mutants:
            if results.outcome_of_mutant(mutant) in (SURVIVED, NOT_REACHED):
                if error := find_type_error(mutant, ROOT, RESULTS_FOLDER):
                    results.record_outcome(mutant, REJECTED, "", 0, error)


def select_pending_mutants(results: ModuleResults, again: bool, sample: int) -> list[Mutant]:
    surviving_outcomes = (SURVIVED, NOT_REACHED)
    return [
        mutant
        for mutant in results.mutants
        if (again and results.outcome_of_mutant(mutant) in surviving_outcomes)
        or (not results.outcome_of_mutant(mutant) and int(mutant.key, 16) % sample == 0)
    ]


def summarize_results(all_results: Sequence[ModuleResults]) -> list[dict[str, Any]]:
    exemptions = load_exemptions(ACCEPTED)
    rows = []
    for results in all_results:
        counts = results.count_outcomes()
        survivors = [
            mutant
            for mutant in results.mutants
            if results.outcome_of_mutant(mutant) in (SURVIVED, NOT_REACHED)
        ]
        unexplained = [
            each
            for each in survivors
            if (each.module, each.function, each.change) not in exemptions
        ]
        stale = [
            key
            for module, *key in exemptions
            if module == results.module and tuple(key) not in results.changes
        ]
        rows.append(
            {
                "module": results.module,
                "made": len(results.mutants) - counts[NOT_PYTHON],
                "killed": counts[KILLED],
                "timed_out": counts[TIMED_OUT],
                "rejected_by_mypy": counts[REJECTED],
                "survived": len(survivors),
                "accepted": len(survivors) - len(unexplained),
                "not_tried": counts[""],
                "open": [each.name for each in unexplained],
                "stale": [
                    (f"{ACCEPTED.name} has an obsolete entry: {results.module} {': '.join(key)}")
                    for key in stale
                ],
            }
        )
    return rows


def main(argv: Sequence[str] | None = None) -> int:
    parts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pinfold"]["mutation"]
    for part in parts:
        paths = [path for pattern in part["modules"] for path in sorted(ROOT.glob(pattern))]
        part["modules"] = [path.relative_to(ROOT).as_posix() for path in paths]
    modules = [module for part in parts for module in part["modules"]]
    parser = argparse.ArgumentParser(prog="make mutation", description=__doc__)
    parser.add_argument(
        "--module",
        action="append",
        choices=modules,
        metavar="FILE",
        help="try all mutants of this module; repeatable",
    )
    parser.add_argument("--seed", type=int, default=3, help="selects the sample of core/")
    parser.add_argument("--size", type=int, default=SAMPLE_SIZE, help="mutants in the sample")
    parser.add_argument("--again", action="store_true", help="try the survivors once more")
    parser.add_argument(
        "--sample",
        type=int,
        default=1,
        metavar="N",
        help="try one mutant in N, chosen by the digest of the change",
    )
    parser.add_argument(
        "--seconds", type=float, default=30, help="CPU seconds of tests to run per mutant"
    )
    parser.add_argument(
        "--minutes",
        type=float,
        default=float("inf"),
        help="stop after this many minutes; the next run resumes",
    )
    parser.add_argument("--report", action="store_true", help="only print the saved results")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(argv)
    deadline = time.monotonic() + options.minutes * 60
    RESULTS_FOLDER.mkdir(parents=True, exist_ok=True)
    all_results = (
        [load_module_results(module) for module in options.module]
        if options.module
        else load_sample([m for m in modules if m.startswith("core/")], options.seed, options.size)
    )
    worklist = (
        []
        if options.report
        else [
            (results, select_pending_mutants(results, options.again, options.sample))
            for results in all_results
        ]
    )
    for part in parts:
        selected = [
            (results, mutants)
            for results, mutants in worklist
            if mutants and results.module in part["modules"]
        ]
        if selected:
            run_mutants_by_swapping_code(selected, part, options.seconds, deadline, options.json)
            for results, _ in selected:
                results.load()  # a child process wrote the results
            run_mutants_with_fresh_import(
                selected,
                part.get("tests_at_import", part["tests"]),
                options.seconds,
                deadline,
                options.json,
            )
            type_check_survivors(selected)
    rows = summarize_results(all_results)
    if options.json:
        print(json.dumps({"modules": rows}, indent=1))
    else:
        for row in rows:
            for name in (*row["open"], *row["stale"]):
                print(name)
        total = {name: sum(row[name] for row in rows) for name in COUNTS}
        killed = total["killed"] + total["timed_out"]
        counted = total["made"] - total["accepted"]
        print(", ".join(f"{count} {name.replace('_', ' ')}" for name, count in total.items()))
        print(
            f"{(killed + total['rejected_by_mypy']) / max(1, counted):.1%} killed "
            f"({killed / max(1, counted):.1%} by tests), not counting the accepted survivors"
        )
    if any(row["not_tried"] for row in rows):
        return 3
    return 1 if any(row["open"] or row["stale"] for row in rows) else 0


if __name__ == "__main__":
    sys.exit(share.main() if "--checkers" in sys.argv else main())
