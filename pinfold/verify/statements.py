"""Statement coverage of the three state machines, for `--coverage`. Needs coverage.py."""

from __future__ import annotations

import ast
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, TypeVar
from uuid import uuid4

import coverage
from attrs import frozen

import pinfold.core

T = TypeVar("T")
CORE: Final = Path(pinfold.core.__file__).resolve().parent
MACHINES: Final = ("client", "directory", "node")
SCORING_MODULES: Final = ("policies", "read_rates", "reuse_model", "usage")
"""Modules that only score groups. They decide nothing that an invariant depends on."""
TRACED_STATES_MAX: Final = 15_000
"""Tracing is slow, and a search runs new statements early. So only its start is traced."""


def run_and_save_lines(folder: Path, run: Callable[..., T], *args: Any, **options: Any) -> T:
    """Call `run`, in any process, and save the lines that it executes in a new file in `folder`."""
    include = [f"{CORE}/{machine}/*" for machine in MACHINES]
    tracer = coverage.Coverage(data_file=None, config_file=False, include=include)
    if "states_max" in options:
        options["progress"] = lambda states, *_: (
            tracer.stop() if states > TRACED_STATES_MAX else None
        )
    with tracer.collect():
        result = run(*args, **options)
    data = tracer.get_data()
    lines = {file: data.lines(file) for file in data.measured_files()}
    (folder / uuid4().hex).write_text(json.dumps(lines))
    return result


@frozen
class StatementCoverage:
    statements: int
    never_run: dict[str, list[int]]
    """The first line of each statement that never ran, by file."""

    @property
    def percent(self) -> float:
        return 100 - 100 * sum(map(len, self.never_run.values())) / self.statements

    def format_lines(self) -> list[str]:
        files = [f"{file}: {', '.join(map(str, lines))}" for file, lines in self.never_run.items()]
        total = f"{self.percent:.1f}% of {self.statements:,} statements ran"
        return ["statements that never ran:", *files, total]


def summarize_saved_lines(folder: Path, *, with_scoring: bool) -> StatementCoverage:
    """Compare the lines in `folder` with the statements in the state machines' functions."""
    executed: dict[str, set[int]] = {}
    for saved in folder.iterdir():
        for file, lines in json.loads(saved.read_text()).items():
            executed.setdefault(file, set()).update(lines)
    count = 0
    never_run = {}
    for path in sorted(path for machine in MACHINES for path in (CORE / machine).rglob("*.py")):
        if with_scoring or path.stem not in SCORING_MODULES:
            statements = list(_list_statements(ast.parse(path.read_bytes()), False))
            count += len(statements)
            ran = executed.get(str(path), set())
            if missed := [lines.start for lines in statements if ran.isdisjoint(lines)]:
                never_run[path.relative_to(CORE.parent).as_posix()] = missed
    return StatementCoverage(count, never_run)


def _list_statements(parent: ast.AST, is_in_function: bool) -> Iterator[range]:
    """Yield the lines of each executable statement. For a compound one, those of its header."""
    for node in ast.iter_child_nodes(parent):
        is_inert = (
            isinstance(node, ast.Nonlocal)
            or (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant))
            or (isinstance(node, ast.AnnAssign) and node.value is None)
        )
        if is_in_function and isinstance(node, ast.stmt) and not is_inert:
            body = getattr(node, "body", None)
            end = body[0].lineno if body else (node.end_lineno or 0) + 1
            yield range(node.lineno, max(end, node.lineno + 1))
        yield from _list_statements(node, is_in_function or isinstance(node, ast.FunctionDef))
