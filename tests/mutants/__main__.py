"""Apply each listed source edit, and verify that its killer detects it (specs/mutants.md).

Exit code: 0 if every mutant is killed, 1 if not, and 2 if an edit or a name is out of date.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # forking is unsafe in a process with threads

from tests.mutants.edits import FILES, Edit, load_edits
from tests.mutants.trials import SEARCH_CPU_S, Outcome, try_by_importing, try_by_swapping
from tests.mutation.checkers import TRACED_STATES, Campaign, make_mutant_of_edit
from tests.mutation.inputs import (
    CHECKERS,
    KILLED,
    PASSED,
    list_checker_inputs,
    list_inputs_of_killer,
)

SEEDS_PER_WORKLOAD = 4
"""The seeds of each workload that `--full` runs on the unchanged code."""


def kill_mutants(edits: Sequence[Edit], jobs: int) -> dict[str, Outcome]:
    outcomes = dict(zip([edit.name for edit in edits], try_by_swapping(edits, jobs), strict=True))
    left = [edit for edit in edits if outcomes[edit.name][0] != KILLED]
    outcomes |= zip([edit.name for edit in left], try_by_importing(left, jobs), strict=True)
    if left := [e for e in left if outcomes[e.name][0] != KILLED and e.test == CHECKERS]:
        mutants = [make_mutant_of_edit(edit) for edit in left]
        campaign = Campaign(list_checker_inputs(), SEARCH_CPU_S, TRACED_STATES, jobs)
        campaign.run(mutants, print)
        for edit, mutant in zip(left, mutants, strict=True):
            verdict = campaign.verdicts[mutant.key]
            outcomes[edit.name] = verdict.outcome, verdict.by, verdict.detail
    return outcomes


def list_problems(edits: Sequence[Edit], options: argparse.Namespace) -> Iterator[str]:
    outcomes = kill_mutants(edits, options.jobs)
    killers: set[str] = set()
    for edit in edits:
        outcome, killer, detail = outcomes[edit.name]
        evidence = f"{killer}: {' '.join(detail.split())[:120]}"
        if outcome != KILLED:
            yield f"{edit.name}: {edit.test} does not notice: {edit.loses} ({outcome}, {evidence})"
            continue
        if options.verbose:
            print(f"{edit.name}: killed by {evidence}")
        if (edit.hint or edit.test == CHECKERS) and killer not in edit.hint:
            print(f'{edit.name}: to save time, set hint = ["{killer}"]')
        if options.full or options.names or not edit.is_killed_by_pytest or detail == "out of time":
            killers.add(killer)
        if options.full and edit.test.startswith("workload "):
            killers.update(list_inputs_of_killer(edit.test)[:SEEDS_PER_WORKLOAD])
    unchanged = [Edit("", killer) for killer in sorted(killers)]
    for edit, outcome in zip(unchanged, try_by_swapping(unchanged, options.jobs), strict=True):
        if outcome[0] != PASSED:
            yield f"{edit.test} fails without an edit: {outcome[2]}"


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="run only these mutants")
    add("--file", action="append", type=Path, help="run only the mutants of this file")
    add("--full", action="store_true", help="also run all killers on the unchanged code")
    add("--jobs", type=int, default=3, help="parallel processes; some tests only wait")
    add("--verbose", "-v", action="store_true", help="print each kill")
    options = parser.parse_args(argv)
    started = time.monotonic()
    sys.dont_write_bytecode = False  # children import pinfold many times
    try:
        listed = load_edits(options.file or FILES)
        if unknown := set(options.names) - set(listed):
            raise ValueError(f"no mutant is named {', '.join(sorted(unknown))}")
        edits = [listed[name] for name in options.names or listed]
        for edit in edits:
            edit.make_sources()
        problems = list(list_problems(edits, options))
    except ValueError as error:
        print(error, file=sys.stderr)
        return 2
    summary = f"{len(edits)} mutants: {len(problems)} problems, {time.monotonic() - started:.0f} s"
    print(*problems, summary, sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
