"""Print each invariant's checkers and mutants: `python -m tests.support.invariant_page`."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from pinfold.core.invariants import INVARIANTS
from pinfold.verify.mutants import MUTANTS
from proofs.canaries import CANARIES
from tests.mutants.edits import load_edits

ROOT = Path(__file__).resolve().parents[2]

CHECKER_FILES: Final[dict[str, tuple[str, ...]]] = {
    "proofs": ("proofs/properties.py",),
    "model checker": (
        "pinfold/verify/checker/properties.py",
        "pinfold/verify/checker/quiescence.py",
        "pinfold/verify/checker/search.py",
        "pinfold/verify/checker/world.py",
        "pinfold/verify/checker/real_client.py",
        "pinfold/verify/promises/*.py",
        "pinfold/verify/reference/*.py",
        "specs/worlds/*.toml",
    ),
    "simulator": (
        "pinfold/verify/simulator/**/*.py",
        "pinfold/verify/promises/*.py",
        "pinfold/verify/reference/*.py",
        "core/audit.py",
    ),
    "histories": ("pinfold/verify/history/check.py",),
    "TLA+": ("specs/pinfold.tla", "specs/pinfold_live.tla"),
}
"""For each verification tool, the files in which it checks invariants by their IDs."""

ID: Final = re.compile(r"\b([A-Z]+)-?(\d+)\b")


def find_invariant_ids(text: str) -> set[str]:
    """Return the invariant IDs that occur in `text`. TLA+ writes them without the hyphen."""
    return {f"{prefix}-{number}" for prefix, number in ID.findall(text)} & set(INVARIANTS)


def find_invariant_ids_in_files(files: tuple[str, ...]) -> set[str]:
    return {
        invariant
        for pattern in files
        for path in sorted(ROOT.glob(pattern))
        for invariant in find_invariant_ids(path.read_text(encoding="utf-8"))
    }


def list_what_mutants_break() -> list[list[str]]:
    """Return, for each mutant that says so, the rules and invariants that it breaks."""
    mutants = (*MUTANTS.values(), *CANARIES, *load_edits().values())
    return [mutant.breaks.split("; ") for mutant in mutants if mutant.breaks]


def format_table() -> Iterator[str]:
    checked_at_runtime = {invariant for invariant, listed in INVARIANTS.items() if listed.checks}
    checked_by = {"runtime": checked_at_runtime} | {
        tool: find_invariant_ids_in_files(files) for tool, files in CHECKER_FILES.items()
    }
    broken = list_what_mutants_break()
    yield f"| id | {' | '.join(checked_by)} | mutants |"
    yield "|---" * (len(checked_by) + 2) + "|"
    for invariant in INVARIANTS:
        marks = ["yes" if invariant in found else "" for found in checked_by.values()]
        yield f"| {invariant} | {' | '.join(marks)} | {sum(invariant in each for each in broken)} |"


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in format_table())
