"""Probes that record where a mutant's code is reached, and where it would compute another value.

If the changed expression has no side effect, its probe evaluates both versions. A run in which they
always agree cannot kill the mutant. Any other change counts as different whenever it is reached.
"""

from __future__ import annotations

import ast
import builtins
import re
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from attrs import frozen

PURE_CALL = re.compile(
    r"_?(is|has|can)_\w+|len|min|max|sum|any|all|abs|sorted|range|isinstance|type|bool|int|tuple"
    r"|list|set|frozenset|get|items|keys|values|startswith|isdisjoint"
)
DIFFERENCES_MAX = 50
"""A probe stops comparing after this many differences in one run."""
_NOT_VALUES = (
    ast.Starred | ast.Slice | ast.Lambda | ast.GeneratorExp | ast.FormattedValue | ast.JoinedStr
)

HITS: dict[str, list[float]] = {}
"""For each reached mutant: the number of differences, and the CPU time of the first."""


@frozen
class Change:
    """The place of a mutant's change. `function` is "" outside the body of a single function."""

    function: str
    node: ast.AST
    versions: tuple[str, ...] = ()
    """The original and the changed expression, if both can be evaluated without a side effect."""


@cache
def parse_file(path: Path) -> ast.Module:
    return ast.parse(path.read_bytes())


def locate_change(path: Path, source: str) -> Change:
    """Compare a file with its changed `source`."""
    pairs = [(parse_file(path), ast.parse(source))]
    while pair := _find_changed_child(*pairs[-1]):
        pairs.append(pair)
    nodes: list[Any] = [old for old, _ in pairs]
    depth = next((n for n, node in enumerate(nodes) if isinstance(node, ast.FunctionDef)), 0)
    if not depth or not any(isinstance(node, ast.stmt) for node in nodes[depth + 1 :]):
        return Change("", nodes[0])
    function = ".".join(node.name for node in nodes[1 : depth + 1] if hasattr(node, "name"))
    last = max(n for n, node in enumerate(nodes) if isinstance(node, ast.stmt))
    is_condition = False
    for parent, (old, new) in zip(nodes[last:], pairs[last + 1 :], strict=False):
        if isinstance(old, ast.pattern) or isinstance(parent, ast.JoinedStr):
            break
        is_condition = old in (getattr(parent, "test", None), *getattr(parent, "ifs", ())) or (
            is_condition and isinstance(parent, ast.BoolOp)
        )
        if _is_pure_value(old) and _is_pure_value(new):
            form = "not ({})" if is_condition else "({})"
            return Change(function, old, tuple(form.format(ast.unparse(n)) for n in (old, new)))
    return Change(function, nodes[last])


def _find_changed_child(old: Any, new: Any) -> tuple[Any, Any] | None:
    """Return the two versions of the child through which every run reaches the change, if any."""
    if type(old) is not type(new):
        return None
    changed = [name for name in old._fields if _differ(getattr(old, name), getattr(new, name))]
    if len(changed) != 1:
        return None
    before, after = getattr(old, changed[0]), getattr(new, changed[0])
    if not isinstance(before, list):
        return (before, after) if isinstance(before, ast.AST) and after is not None else None
    pairs = [pair for pair in zip(before, after, strict=False) if _differ(*pair)]
    if len(pairs) == 1 and len(before) == len(after):
        return pairs[0] if isinstance(pairs[0][0], ast.AST) else None
    is_block = pairs and isinstance(before[0], ast.stmt)
    if is_block and not isinstance(old, ast.Module | ast.ClassDef):
        return pairs[0][0], None
    return None


def _differ(old: Any, new: Any) -> bool:
    if type(old) is not type(new):
        return True
    if isinstance(old, list):
        return len(old) != len(new) or any(map(_differ, old, new))
    if isinstance(old, ast.AST):
        return any(_differ(getattr(old, name), getattr(new, name)) for name in old._fields)
    return bool(old != new)


def _is_pure_value(node: ast.AST) -> bool:
    if not isinstance(node, ast.expr) or isinstance(node, _NOT_VALUES):
        return False
    return isinstance(getattr(node, "ctx", ast.Load()), ast.Load) and not any(
        isinstance(part, ast.NamedExpr | ast.Yield | ast.YieldFrom | ast.Await)
        or (
            isinstance(part, ast.Call)
            and not PURE_CALL.fullmatch(ast.unparse(part.func).rpartition(".")[2])
        )
        for part in ast.walk(node)
    )


def add_probes(path: Path, changes: dict[str, Change]) -> str:
    """Return the file's source with a probe for each change, by key. Call it once per process."""
    vars(builtins)["_probe"] = _record_hit

    class Inserter(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> Any:
            calls = [
                f"_probe({key!r}, {', '.join(f'lambda: {each}' for each in change.versions)})"
                for key, change in changes.items()
                if change.node is node
            ]
            probes: list[Any] = [ast.parse(call).body[0] for call in calls]
            node = self.generic_visit(node)
            if probes and isinstance(node, ast.expr):
                return ast.BoolOp(ast.Or(), [*(probe.value for probe in probes), node])
            return [*probes, node] if probes else node

    return ast.unparse(Inserter().visit(parse_file(path)))


def _record_hit(key: str, *versions: Callable[[], Any]) -> None:
    hit = HITS.setdefault(key, [0, 0.0])
    if hit[0] < DIFFERENCES_MAX and not (versions and _agree(versions)):
        hit[:] = hit[0] + 1, hit[1] or time.process_time()


def _agree(versions: Sequence[Callable[[], Any]]) -> bool:
    try:
        cells = [cell for version in versions for cell in version.__closure__ or ()]
        if any(isinstance(cell.cell_contents, Iterator) for cell in cells):
            return False  # an evaluation could consume it
        old, new = (version() for version in versions)
        return type(old) is type(new) and bool(old == new)
    except Exception:  # noqa: BLE001  # a mutant may raise anything
        return False
