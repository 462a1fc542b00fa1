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
from tests.mutants.registry import mutants

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "specs" / "invariants.md"
KILLERS = ROOT / "tests" / "mutants" / "killers.json"
BEGIN: Final = (
    "<!-- from here to the end of the table: `python -m tests.support.invariant_page` -->"
)
END: Final = "<!-- end of the table -->"

LOOKERS: Final[dict[str, tuple[str, ...]]] = {
    "proofs": ("proofs/properties.py",),
    "model checker": (
        "pinfold/verify/checker/properties.py",
        "pinfold/verify/checker/quiescence.py",
        "pinfold/verify/checker/search.py",
        "pinfold/verify/checker/world.py",
    ),
    "simulator": ("pinfold/verify/simulator/*.py", "core/audit.py"),
    "histories": ("pinfold/verify/history/check.py",),
    "TLA+": ("specs/pinfold.tla", "specs/pinfold_live.tla"),
}
"""For each verification tool, the files in which it checks invariants by their IDs."""

ID: Final = re.compile(r"\b([A-Z]+)-?(\d)\b")


def named(text: str) -> set[str]:
    """Return the invariant IDs that occur in `text`. TLA+ writes them without the hyphen."""
    return {f"{word}-{number}" for word, number in ID.findall(text)} & set(INVARIANTS)


def looked_for(files: tuple[str, ...]) -> set[str]:
    return {
        invariant
        for pattern in files
        for path in sorted(ROOT.glob(pattern))
        for invariant in named(path.read_text(encoding="utf-8"))
    }


def killed_by() -> dict[str, tuple[int, int, list[str]]]:
    """Map each invariant to statistics of the mutants that break it.

    The values are the number of mutants, the number with at least two known killers, and the names
    of the checks that kill those.
    """
    killers = json.loads(KILLERS.read_text(encoding="utf-8"))
    found: dict[str, tuple[int, int, list[str]]] = {}
    for invariant in INVARIANTS:
        mine = [one.name for one in mutants().values() if invariant in named(one.breaks)]
        dead = [name for name in mine if len(killers.get(name, ())) >= 2]
        checks = {death["check"] for name in dead for death in killers[name]}
        found[invariant] = len(mine), len(dead), sorted(checks, key=str.lower)
    return found


def table() -> Iterator[str]:
    machines = {invariant for invariant, listed in INVARIANTS.items() if listed.checks}
    lookers = {"runtime": machines} | {who: looked_for(files) for who, files in LOOKERS.items()}
    yield f"| id | {' | '.join(lookers)} | mutants, killed twice | fastest killers |"
    yield "|---" * (len(lookers) + 3) + "|"
    for invariant, (made, dead, checks) in killed_by().items():
        marks = ["yes" if invariant in found else "" for found in lookers.values()]
        yield f"| {invariant} | {' | '.join(marks)} | {made}, {dead} | {', '.join(checks)} |"


def page() -> str:
    """Return the text of `specs/invariants.md` with an up-to-date table."""
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(BEGIN)
    after = rest.partition(END)[2]
    return "\n".join([before + BEGIN, "", *table(), "", END]) + after


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
    sys.exit(0)
