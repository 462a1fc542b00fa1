"""Generate the second table of `specs/invariants.md`: each invariant's checkers and mutants.

A test compares the page with this module's output. To regenerate the table:

  python -m tests.support.invariant_page
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from pinfold.core.invariants import INVARIANTS
from tests.mutants.registry import load_mutants

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "specs" / "invariants.md"
KILLERS = ROOT / "tests" / "mutants" / "killers.json"
BEGIN: Final = (
    "<!-- from here to the end of the table: `python -m tests.support.invariant_page` -->"
)
END: Final = "<!-- end of the table -->"

CHECKER_FILES: Final[dict[str, tuple[str, ...]]] = {
    "proofs": ("proofs/properties.py",),
    "model checker": (
        "pinfold/verify/checker/properties.py",
        "pinfold/verify/checker/quiescence.py",
        "pinfold/verify/checker/search.py",
        "pinfold/verify/checker/world.py",
        "pinfold/verify/checker/real_client.py",
        "pinfold/verify/promises/*.py",
        "specs/worlds/*.toml",
    ),
    "simulator": ("pinfold/verify/simulator/*.py", "pinfold/verify/promises/*.py", "core/audit.py"),
    "histories": ("pinfold/verify/history/check.py",),
    "TLA+": ("specs/pinfold.tla", "specs/pinfold_live.tla"),
}
"""For each verification tool, the files in which it checks invariants by their IDs."""

ID: Final = re.compile(r"\b([A-Z]+)-?(\d)\b")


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


def count_mutant_kills() -> dict[str, tuple[int, int, list[str]]]:
    """Map each invariant to statistics of the mutants that violate it.

    Each value has the number of such mutants, the number that at least two checks detect, and the
    names of the detecting checks.
    """
    killers = json.loads(KILLERS.read_text(encoding="utf-8"))
    found: dict[str, tuple[int, int, list[str]]] = {}
    for invariant in INVARIANTS:
        breaking = [
            mutant.name
            for mutant in load_mutants().values()
            if invariant in find_invariant_ids(mutant.breaks)
        ]
        killed_twice = [name for name in breaking if len(killers.get(name, ())) >= 2]
        checks = {killer["check"] for name in killed_twice for killer in killers[name]}
        found[invariant] = len(breaking), len(killed_twice), sorted(checks, key=str.lower)
    return found


def format_table() -> Iterator[str]:
    checked_at_runtime = {invariant for invariant, listed in INVARIANTS.items() if listed.checks}
    checked_by = {"runtime": checked_at_runtime} | {
        tool: find_invariant_ids_in_files(files) for tool, files in CHECKER_FILES.items()
    }
    yield f"| id | {' | '.join(checked_by)} | mutants, killed twice | fastest killers |"
    yield "|---" * (len(checked_by) + 3) + "|"
    for invariant, (total, killed_twice, checks) in count_mutant_kills().items():
        marks = ["yes" if invariant in found else "" for found in checked_by.values()]
        yield (
            f"| {invariant} | {' | '.join(marks)} | {total}, {killed_twice} | {', '.join(checks)} |"
        )


def format_page() -> str:
    """Return the text of `specs/invariants.md` with an up-to-date table."""
    before, _, remainder = PAGE.read_text(encoding="utf-8").partition(BEGIN)
    after = remainder.partition(END)[2]
    return "\n".join([before + BEGIN, "", *format_table(), "", END]) + after


if __name__ == "__main__":
    PAGE.write_text(format_page(), encoding="utf-8")
    sys.exit(0)
