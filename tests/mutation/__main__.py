"""Mutation testing: `make mutation`, or `python -m tests.mutation --module core/driver.py`.

Results are saved in `build/mutation/`, one file per module, and a run resumes where the last one
stopped. A mutant counts as new if its function has changed. `--again` retries the survivors after
tests were added. `accepted.toml` exempts survivors that are equivalent or change only a message.

Exit code: 0 if every survivor is exempt, 1 if one is not or an exemption is obsolete, and 3 if some
mutants were not tried.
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

from tests.mutants.forked import Job, run_all
from tests.mutation.fresh import PYTEST, fresh_job, module_name
from tests.mutation.mutants import IMPORT_TIME, Mutant, mutants_of
from tests.mutation.trial import (
    KILLED,
    NOT_PYTHON,
    NOT_REACHED,
    ONLY_BY_IMPORT,
    SURVIVED,
    TIMED_OUT,
    Calls,
    Session,
    Tests,
    outcome_of,
)

ROOT = Path(__file__).resolve().parents[2]
KEPT = ROOT / "build" / "mutation"
ACCEPTED = Path(__file__).with_name("accepted.toml")
LATE = KEPT / "at_import"
"""The keys of mutants that must be tried by a fresh import, although they are inside functions."""
OUTCOMES = (KILLED, TIMED_OUT, SURVIVED, NOT_REACHED, NOT_PYTHON)


@define
class Ledger:
    """The saved results of one module's mutants."""

    module: str
    mutants: list[Mutant]
    known: dict[str, dict[str, Any]]

    @property
    def path(self) -> Path:
        return KEPT / (self.module.replace("/", ".") + ".jsonl")

    def load(self) -> None:
        if self.path.exists():
            for line in self.path.read_text().splitlines():
                entry = json.loads(line)
                self.known[entry["key"]] = entry

    def note(self, mutant: Mutant, outcome: str, killer: str, seconds: float, how: str) -> None:
        line = {
            "key": mutant.key,
            "outcome": outcome,
            "by": killer,
            "seconds": round(seconds, 3),
            "how": how,
            "line": mutant.line,
            "function": mutant.function,
            "change": mutant.change,
        }
        self.known[mutant.key] = line
        with self.path.open("a") as file:
            print(json.dumps(line), file=file)

    def outcome(self, mutant: Mutant) -> str:
        return str(self.known.get(mutant.key, {}).get("outcome", ""))

    def counts(self) -> Counter[str]:
        return Counter(self.outcome(mutant) for mutant in self.mutants)


def ledger_of(module: str) -> Ledger:
    ledger = Ledger(module, mutants_of(module, (ROOT / module).read_text()), {})
    ledger.load()
    return ledger


def accepted() -> dict[tuple[str, str, str], dict[str, str]]:
    """Return the entries of `accepted.toml` by `(module, function, change)`."""
    entries = tomllib.loads(ACCEPTED.read_text()).get("accepted", [])
    return {
        (entry["module"], entry["function"], change): entry
        for entry in entries
        for change in entry["changes"]
    }


class Progress:
    def __init__(self, ledger: Ledger, quiet: bool) -> None:
        self.ledger, self.quiet, self.told = ledger, quiet, 0.0

    def show(self) -> None:
        if self.quiet or time.monotonic() - self.told < 5:
            return
        self.told = time.monotonic()
        counts = self.ledger.counts()
        done = sum(counts[outcome] for outcome in OUTCOMES)
        words = ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES)
        print(
            f"{self.ledger.module}: {done} of {len(self.ledger.mutants)}: {words}",
            file=sys.stderr,
            flush=True,
        )


Late = Callable[[Mutant, str, str], bool]


def state_of(part: dict[str, list[str]]) -> str:
    """Return a digest of the configuration and of all files that affect the tests' results."""
    digest = blake2b(repr(part).encode(), digest_size=8)
    folders = ("core", "backends", "transport", "pinfold", "tests", "specs/worlds")
    for path in sorted(path for folder in folders for path in (ROOT / folder).rglob("*")):
        if (
            path.is_file()
            and path.suffix in (".py", ".txt", ".toml")
            and path.parent != Path(__file__).parent
        ):
            digest.update(path.as_posix().encode() + path.read_bytes())
    return digest.hexdigest()


Wanted = list[tuple[Ledger, list[Mutant]]]
"""The mutants to try, by module."""


def try_all(
    ledger: Ledger,
    jobs: Iterator[Job],
    how: str,
    quiet: bool,
    until: float,
    late: Late | None = None,
) -> None:
    progress = Progress(ledger, quiet)
    for done in run_all(itertools.takewhile(lambda _: time.monotonic() < until, jobs), 2):
        outcome, killer = outcome_of(done)
        if late is None or not late(done.key, outcome, killer):
            ledger.note(done.key, outcome, killer, done.cpu_s, how)
        progress.show()


def in_functions(
    wanted: Wanted, part: dict[str, list[str]], seconds: float, until: float, quiet: bool
) -> None:
    """Try the mutants inside functions, all in one pytest session.

    Mutants that need a fresh import are left to `try_mutants_by_import`.
    """

    def body(known: Tests, session: Session) -> None:
        def late(mutant: Mutant, outcome: str, killer: str) -> bool:
            function = (mutant.module, mutant.function)
            if killer:
                known.killed(*function, killer)
            seen_by_import = outcome in (SURVIVED, NOT_REACHED) and function in known.at_import
            if outcome != ONLY_BY_IMPORT and not seen_by_import:
                return False
            with LATE.open("a") as file:
                print(mutant.key, file=file)
            return True

        for ledger, mutants in wanted:
            for entry in ledger.known.values():
                if entry["by"]:
                    known.killed(ledger.module, entry["function"], entry["by"])
            inside = [mutant for mutant in mutants if mutant.function != IMPORT_TIME]
            jobs = (
                session.job(known, mutant, str((ROOT / ledger.module).resolve()), seconds)
                for mutant in inside
            )
            try_all(ledger, jobs, "in place", quiet, until, late)

    LATE.unlink(missing_ok=True)
    child = os.fork()  # the parent must not import pinfold
    if child == 0:
        calls = Calls(ROOT, part["modules"])
        sys.settrace(calls)
        session = Session(calls, KEPT / f"calls-{state_of(part)}.json", body)
        code = pytest.main(
            [*PYTEST, "-m", "not nightly and not processes", *part["tests"]], plugins=[session]
        )
        os._exit(code)
    if os.waitpid(child, 0)[1]:
        sys.exit("the test session failed: run the tests without a mutant first")


def at_import(wanted: Wanted, tests: Sequence[str], until: float, quiet: bool) -> None:
    """Try each mutant of import-time code, and each deferred mutant, with a fresh import."""
    late = set(LATE.read_text().split()) if LATE.exists() else set()
    for ledger, mutants in wanted:
        chosen = [
            mutant for mutant in mutants if mutant.function == IMPORT_TIME or mutant.key in late
        ]
        jobs = (
            fresh_job(mutant, module_name(ledger.module), ROOT / ledger.module, tests)
            for mutant in chosen
        )
        try_all(ledger, jobs, "by import", quiet, until)


def pending(ledger: Ledger, again: bool, sample: int) -> list[Mutant]:
    open_ones = (SURVIVED, NOT_REACHED)
    return [
        mutant
        for mutant in ledger.mutants
        if (again and ledger.outcome(mutant) in open_ones)
        or (not ledger.outcome(mutant) and int(mutant.key, 16) % sample == 0)
    ]


def report(ledgers: Sequence[Ledger]) -> list[dict[str, Any]]:
    known = accepted()
    rows = []
    for ledger in ledgers:
        counts = ledger.counts()
        alive = [
            mutant for mutant in ledger.mutants if ledger.outcome(mutant) in (SURVIVED, NOT_REACHED)
        ]
        open_ones = [one for one in alive if (one.module, one.function, one.change) not in known]
        made = {(one.function, one.change) for one in ledger.mutants}
        stale = [
            key for module, *key in known if module == ledger.module and tuple(key) not in made
        ]
        rows.append(
            {
                "module": ledger.module,
                "made": len(ledger.mutants) - counts[NOT_PYTHON],
                "killed": counts[KILLED],
                "timed_out": counts[TIMED_OUT],
                "survived": len(alive),
                "accepted": len(alive) - len(open_ones),
                "not_tried": counts[""],
                "open": [one.name for one in open_ones],
                "stale": [
                    (f"{ACCEPTED.name} has an obsolete entry: {ledger.module} {': '.join(key)}")
                    for key in stale
                ],
            }
        )
    return rows


def main(argv: Sequence[str] | None = None) -> int:
    parts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pinfold"]["mutation"]
    modules = [module for part in parts for module in part["modules"]]
    parser = argparse.ArgumentParser(prog="make mutation", description=__doc__)
    parser.add_argument(
        "--module", action="append", choices=modules, help="mutate only this module; repeatable"
    )
    parser.add_argument("--again", action="store_true", help="try the survivors once more")
    parser.add_argument(
        "--sample",
        type=int,
        default=1,
        metavar="N",
        help="try one mutant in N, chosen by the digest of the change",
    )
    parser.add_argument(
        "--seconds", type=float, default=float("inf"), help="CPU seconds of tests to run per mutant"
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
    until = time.monotonic() + options.minutes * 60
    KEPT.mkdir(parents=True, exist_ok=True)
    ledgers = [ledger_of(module) for module in options.module or modules]
    wanted = (
        []
        if options.report
        else [(ledger, pending(ledger, options.again, options.sample)) for ledger in ledgers]
    )
    for part in parts:
        mine = [
            (ledger, mutants)
            for ledger, mutants in wanted
            if mutants and ledger.module in part["modules"]
        ]
        if mine:
            in_functions(mine, part, options.seconds, until, options.json)
            for ledger, _ in mine:
                ledger.load()  # a child process wrote the results
            at_import(mine, part.get("tests_at_import", part["tests"]), until, options.json)
    rows = report(ledgers)
    if options.json:
        print(json.dumps({"modules": rows}, indent=1))
    else:
        for row in rows:
            for name in (*row["open"], *row["stale"]):
                print(name)
        for row in rows:
            print(
                f"{row['module']}: {row['made']} mutants, {row['killed']} killed, "
                f"{row['timed_out']} timed out, {row['survived']} survived ({row['accepted']} "
                f"accepted, {len(row['open'])} open), {row['not_tried']} not tried"
            )
    if any(row["not_tried"] for row in rows):
        return 3
    return 1 if any(row["open"] or row["stale"] for row in rows) else 0


if __name__ == "__main__":
    sys.exit(main())
