"""The plan of a load across cells: one `GetChunks` per cell, and another for what it lacks."""

from __future__ import annotations

from collections import Counter

from pinfold.client.cells.hit_counts import MISS_REASONS, Correction, send_corrections
from pinfold.client.cells.routing import Cell, Router
from pinfold.client.cells.steps import (
    TRY_OTHER_CELL_REASONS,
    CellOutcome,
    Plan,
    find_cells_with_groups,
    group_by_cell,
)
from pinfold.core.client.calls import Done, Failed, GetChunks, GotGroup
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId

Results = dict[int, GotGroup | Failed]
"""The results of chunks, by their positions in the load."""


def plan_load(router: Router, op: GetChunks) -> Plan[CellOutcome]:
    cells = yield from _choose_first_cells(router, op)
    results = yield from _load_from_cells(op, cells)
    reasons = {
        op.groups[position]: result.refusal.reason
        for position, result in results.items()
        if isinstance(result, Failed) and result.refusal.reason in TRY_OTHER_CELL_REASONS
    }
    candidates = {group: router.fallback_cells(group, cells[group]) for group in reasons}
    others = yield from find_cells_with_groups(candidates)
    false_misses = Counter([cells[group] for group in others if reasons[group] in MISS_REASONS])
    corrections = {cell: Correction(misses=-count) for cell, count in false_misses.items()}
    yield from send_corrections(router, corrections)
    results |= yield from _load_from_cells(op, others)
    cells |= others
    for result in results.values():
        if isinstance(result, GotGroup):
            router.remember_group_cell(result.group, cells[result.group])
    return Done(tuple([results[position] for position in range(len(op.groups))]))


def _choose_first_cells(router: Router, op: GetChunks) -> Plan[dict[GroupId, Cell]]:
    hinted = {hint.group: router.cells.get(hint.cell) for hint in op.hints}
    likely = {group: hinted.get(group) or router.first_cell_to_try(group) for group in op.groups}
    candidates = {
        group: router.fallback_cells(group, None)
        for group, cell in likely.items()
        if cell is None or (cell.unresponsive and not hinted.get(group))
    }
    found = yield from find_cells_with_groups(candidates)
    return {group: found.get(group) or cell or router.any_cell for group, cell in likely.items()}


def _load_from_cells(op: GetChunks, cells: dict[GroupId, Cell]) -> Plan[Results]:
    parts = group_by_cell(enumerate(map(cells.get, op.groups)))
    outcomes = yield {cell: _select_chunks(op, cell, part) for cell, part in parts.items()}
    results: Results = {}
    for cell, outcome in outcomes.items():
        if isinstance(outcome, Done):
            results.update(zip(parts[cell], outcome.value, strict=True))
        else:
            failed: Failed = outcome.as_result()
            results.update([(position, failed) for position in parts[cell]])
    return results


def _select_chunks(op: GetChunks, cell: Cell, positions: tuple[int, ...]) -> GetChunks:
    return evolve(
        op,
        groups=tuple([op.groups[position] for position in positions]),
        buffers=op.buffers and tuple([op.buffers[position] for position in positions]),
        hints=tuple([hint for hint in op.hints if hint.cell == cell.name]),
    )
