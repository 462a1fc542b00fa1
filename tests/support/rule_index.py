"""Print the rules of some invariants: `python -m tests.support.rule_index HOLD-4`.

Without an ID, print the table of their files for specs/invariants.md.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from attrs import frozen

from pinfold.core.invariants import INVARIANTS

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("reference", "promises")
ID = r"[A-Z]+-\d+"


@frozen
class Function:
    path: Path
    line: int
    name: str
    summary: str
    stated: frozenset[str]
    """The IDs with which its docstring starts."""
    reported: frozenset[str]
    """The IDs that its code can report."""


@cache
def list_functions() -> list[Function]:
    return [
        _describe(path.relative_to(ROOT), node)
        for package in PACKAGES
        for path in sorted((ROOT / "pinfold/verify" / package).glob("*.py"))
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.FunctionDef)
    ]


def _describe(path: Path, node: ast.FunctionDef) -> Function:
    summary, _, _ = (ast.get_docstring(node) or "").partition("\n\n")
    start = re.match(rf"({ID}(?:, {ID})*): ", summary)
    stated = frozenset(start[1].split(", ") if start else ())
    constants = [str(each.value) for each in ast.walk(node) if isinstance(each, ast.Constant)]
    reported = frozenset(text for text in constants if re.fullmatch(ID, text))
    return Function(path, node.lineno, node.name, " ".join(summary.split()), stated, reported)


def list_rules(invariant: str) -> list[Function]:
    return [function for function in list_functions() if invariant in function.stated]


def format_table() -> Iterator[str]:
    yield "| ID | Modules in `reference` | Modules in `promises` |"
    yield "|---|---|---|"
    for invariant in sorted(INVARIANTS):
        if paths := sorted({rule.path for rule in list_rules(invariant)}):
            cells = [
                ", ".join(f"`{path.stem}`" for path in paths if path.parent.name == package)
                for package in PACKAGES
            ]
            yield f"| {invariant} | {' | '.join(cells)} |"


def main(invariants: list[str]) -> None:
    if not invariants:
        print(*format_table(), sep="\n")
    for invariant in invariants:
        rules = list_rules(invariant)
        if not rules:
            sys.exit(f"{invariant} has no rule in pinfold/verify: see specs/invariants.md")
        for rule in rules:
            print(f"{rule.path}:{rule.line} {rule.name}\n    {rule.summary}")


if __name__ == "__main__":
    main(sys.argv[1:])
