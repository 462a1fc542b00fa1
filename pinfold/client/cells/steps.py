"""The steps from which plans are built.

A plan is a generator that does no I/O. It yields a dict with the request (step) to send to each
cell, and receives a dict with each cell's outcome.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from pinfold.client.cells.routing import Cell
from pinfold.core.answers import Missing, Route
from pinfold.core.client.calls import Done, Failed
from pinfold.core.client.routes import UNREACHABLE_REASONS, UNREADABLE_REASONS
from pinfold.core.errors import Refusal, RefusalReason
from pinfold.core.ids import GroupId, State
from pinfold.loops.client.future import CallFailed


class Probe(NamedTuple):
    """A read-only lookup that waits at most `cell_wait_ms`.

    Its outcome maps each group to a `Route` or `Missing`, or is a `CallFailed`.
    """

    groups: Sequence[GroupId] = ()


class TimedOp(NamedTuple):
    """An operation with its own timeout."""

    op: Any
    timeout_ms: int


T = TypeVar("T")
Plan = Generator[dict[Cell, Any], dict[Cell, Any], T]
CellOutcome = Done | CallFailed
Candidates = Mapping[GroupId, Sequence[Cell]]
"""The cells that may have each group, in order of preference."""
Probed = dict[Cell, dict[GroupId, Route | Missing]]
"""The responses of the cells that have responded to a probe."""
TRY_OTHER_CELL_REASONS: Final = UNREACHABLE_REASONS | UNREADABLE_REASONS | {"Degraded"}
"""Refusal reasons after which the operation is retried in another cell, which may have the
group.
"""


def make_failure(reason: RefusalReason, detail: str) -> CallFailed:
    return CallFailed(Failed(Refusal(reason, detail), definite=True))


def group_by_cell(pairs: Iterable[tuple[T, Cell | None]]) -> dict[Cell, tuple[T, ...]]:
    parts: dict[Cell | None, list[T]] = {}
    for item, cell in pairs:
        parts.setdefault(cell, []).append(item)
    return {cell: tuple(items) for cell, items in parts.items() if cell}


def probe_cells(candidates: Candidates) -> Plan[Probed]:
    parts = group_by_cell((group, cell) for group, cells in candidates.items() for cell in cells)
    outcomes = yield {cell: Probe(groups) for cell, groups in parts.items()}
    return {cell: found for cell, found in outcomes.items() if isinstance(found, dict)}


def find_cells_with_groups(candidates: Candidates) -> Plan[dict[GroupId, Cell]]:
    """Return the first candidate in which each group is readable.

    If there is none, return one in which the group is being written or has an unreachable copy.
    """
    probed = yield from probe_cells(candidates)
    found: dict[GroupId, Cell] = {}
    for group, cells in candidates.items():
        for cell in filter(probed.__contains__, cells):
            result = probed[cell][group]
            if isinstance(result, Route):
                found[group] = cell
                break
            if 0 <= result.state < State.EVICTING:
                found.setdefault(group, cell)
    return found
