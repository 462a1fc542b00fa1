"""Show that each promise's check is needed: without it, a mutant passes the run that killed it."""

from __future__ import annotations

import ast
import re
from collections.abc import Sequence
from typing import Any

from attrs import evolve

from tests.mutants.edits import ROOT, Edit
from tests.mutants.trials import Outcome, try_by_importing
from tests.mutation.inputs import PASSED


def list_promise_ids() -> list[str]:
    section = (ROOT / "specs/invariants.md").read_text().partition("## Documented promises")[2]
    first_table = section.partition("\n\n|")[2].partition("\n\n")[0]
    return re.findall(r"^\| ([A-Z]+-\d) \|", first_table, re.MULTILINE)


def make_sources_without_check(invariant: str) -> dict[str, str]:
    """Return the files of `pinfold.verify`, changed to raise no violation with this ID."""

    class Silencer(ast.NodeTransformer):
        def visit_Raise(self, node: Any) -> ast.AST:
            if not ast.unparse(node).startswith("raise InvariantViolation("):
                return node
            is_other = ast.Compare(
                ast.Attribute(node.exc, "invariant"), [ast.NotEq()], [ast.Constant(invariant)]
            )
            return ast.If(is_other, [node], [])

    return {
        path.relative_to(ROOT).as_posix(): ast.unparse(Silencer().visit(ast.parse(source)))
        for path in (ROOT / "pinfold/verify").rglob("*.py")
        if "raise InvariantViolation(" in (source := path.read_text())
    }


def find_sole_kill(invariant: str, kills: Sequence[tuple[Edit, Outcome]]) -> str:
    """Describe a kill by this ID that no other check repeats, or return ""."""

    def change(edit: Edit) -> dict[str, str]:
        return edit.make_sources() | make_sources_without_check(invariant)

    for edit, (_, killer, detail) in kills:
        if detail == invariant and not edit.is_killed_by_pytest:
            (outcome,) = try_by_importing([evolve(edit, test=killer, hint=())], 1, change)
            if outcome[0] == PASSED:
                return f"{edit.name} on {killer}"
    return ""
