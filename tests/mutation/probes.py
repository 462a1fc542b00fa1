"""Finds the tests that reach each mutant, with a probe before the mutated statement."""

from __future__ import annotations

import ast
import builtins
import os
import sys
from collections.abc import Iterable, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType

from tests.mutation.mutants import IMPORT_TIME, Mutant


class ReachProbes(MetaPathFinder):
    """Adds the probes to the mutants' modules. Create it before those are imported."""

    def __init__(self, root: Path, mutants: Iterable[Mutant]) -> None:
        self.by_path: dict[str, list[Mutant]] = {}
        for mutant in mutants:
            if mutant.function != IMPORT_TIME:
                self.by_path.setdefault(str((root / mutant.module).resolve()), []).append(mutant)
        self._reached: set[str] = set()
        vars(builtins)["_record_reach"] = self._reached.add
        sys.meta_path.insert(0, self)

    def take_reached_sites(self) -> set[str]:
        reached = set(self._reached)
        self._reached.clear()
        return reached

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(fullname, path)
        mutants = spec and spec.origin and self.by_path.get(os.path.realpath(spec.origin))
        if not mutants:
            return None

        class Loader(SourceFileLoader):
            def get_code(self, fullname: str) -> CodeType:
                tree = insert_probes(ast.parse(self.get_data(self.path)), mutants)
                return compile(tree, self.path, "exec", dont_inherit=True)

        spec.loader = Loader(fullname, spec.origin)
        return spec


def insert_probes(tree: ast.Module, mutants: Iterable[Mutant]) -> ast.Module:
    blocks = [
        block
        for node in ast.walk(tree)
        for name in ("body", "orelse", "finalbody")
        if isinstance(block := getattr(node, name, None), list)
    ]
    statements = [(block, statement) for block in blocks for statement in block]
    for mutant in {mutant.site: mutant for mutant in mutants}.values():
        # `ast.walk` is breadth-first, so the last statement around the line is the innermost.
        block, statement = [
            pair for pair in statements if pair[1].lineno <= mutant.line <= pair[1].end_lineno
        ][-1]
        probe = ast.parse(f"_record_reach({mutant.site!r})").body[0]
        for node in ast.walk(probe):
            ast.copy_location(node, statement)
        block.insert(block.index(statement), probe)
    return tree
