"""The plan of a lookup across cells: ask the groups' owners, probe the other cells, and merge.

A group's owner is the cell that receives its writes. A probe changes nothing, so another cell pins
a group, or counts it as used, only after a probe has found it there.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import takewhile

from pinfold.client.cells.hit_counts import compute_corrections, send_corrections
from pinfold.client.cells.merging import MultiCellPins
from pinfold.client.cells.routing import Cell, Router
from pinfold.client.cells.steps import (
    TRY_OTHER_CELL_REASONS,
    Candidates,
    CellOutcome,
    Plan,
    Probed,
    group_by_cell,
    make_failure,
    probe_cells,
)
from pinfold.core.answers import Located, Missing, PrefixPinned, Route
from pinfold.core.client.calls import Ask, Do, Done
from pinfold.core.commands import Locate, PinPrefix
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, HoldId, Reason
from pinfold.loops.client.future import CallFailed

CellOfGroup = Mapping[GroupId, Cell | None]


def plan_lookup(router: Router, body: Locate | PinPrefix, *, everywhere: bool) -> Plan[CellOutcome]:
    """Plan a lookup. With `everywhere`, it returns a group's route in each cell that has it."""
    owners = {group: router.assigned_cell_of(group) for group in body.groups}
    findings = _Findings(router, body)
    yield from findings.ask(_without_unresponsive_cells(owners), counted=True)
    for failed in findings.failures:
        if failed.refusal.reason not in TRY_OTHER_CELL_REASONS:
            return failed

    at_owner = set(findings.routes)
    sought = {group: cell for group, cell in owners.items() if everywhere or group not in at_owner}
    candidates = _list_other_cells(router, sought)
    probed = yield from probe_cells(candidates)
    hits = _list_hits(candidates, probed)
    if owners and not hits and not findings.counted_by:
        if findings.failures:
            return findings.failures[0]
        if not probed:
            return make_failure("Unreachable", "no cell is responding")
    if everywhere:
        return Done(Located((*findings.routes.values(), *[route for _, route in hits]), ()))

    sources: dict[GroupId, Cell] = {}
    for cell, route in hits:
        sources.setdefault(route.group, cell)
    yield from findings.ask(sources, counted=False)
    corrections = compute_corrections(body, findings.counted_by, at_owner, findings.routes.keys())
    yield from send_corrections(router, corrections)
    return Done(findings.merge_routes() if isinstance(body, Locate) else findings.merge_pins())


def _without_unresponsive_cells(owners: CellOfGroup) -> CellOfGroup:
    """Skip unresponsive cells, unless they own all groups of the lookup."""
    others = {group: cell for group, cell in owners.items() if not (cell and cell.unresponsive)}
    return others or owners


def _list_other_cells(router: Router, owners: CellOfGroup) -> Candidates:
    """The groups of one owner have the same other cells."""
    examples = {owner: group for group, owner in owners.items()}
    others = {owner: router.fallback_cells(group, owner) for owner, group in examples.items()}
    return {group: others[owner] for group, owner in owners.items()}


def _list_hits(candidates: Candidates, probed: Probed) -> list[tuple[Cell, Route]]:
    hits = []
    for group, cells in candidates.items():
        for cell in filter(probed.__contains__, cells):
            result = probed[cell][group]
            if isinstance(result, Route):
                hits.append((cell, result))
    return hits


class _Findings:
    """What the cells have responded to the parts of one lookup."""

    def __init__(self, router: Router, body: Locate | PinPrefix) -> None:
        self._router = router
        self._body = body
        self.routes: dict[GroupId, Route] = {}
        self.failures: list[CallFailed] = []
        self.counted_by: dict[Cell, Sequence[GroupId]] = {}
        """The cells that have responded, each with the groups that its hit rates have counted."""
        self._holds: dict[GroupId, HoldId] = {}
        self._missing: dict[GroupId, Missing] = {}
        self._pin_refusals: dict[GroupId, str] = {}

    def ask(self, cells: CellOfGroup, *, counted: bool) -> Plan[None]:
        parts = group_by_cell(cells.items())
        steps: dict[Cell, Ask | Do] = {}
        for cell, groups in parts.items():
            part = evolve(self._body, groups=groups, prefix=False, counted=counted)
            if isinstance(part, Locate) and (steps or not counted):
                part.correction = ()  # it applies once, in the first cell that counts the lookup
            steps[cell] = Ask(part) if isinstance(part, Locate) else Do(part)
        for cell, outcome in (yield steps).items():
            if isinstance(outcome, Done):
                self.counted_by.setdefault(cell, parts[cell] if counted else ())
                self._add_response(cell, outcome.value)
            else:
                self.failures.append(outcome)

    def _add_response(self, cell: Cell, response: Located | PrefixPinned) -> None:
        for route in response.routes:
            self.routes[route.group] = route
            self._router.remember_group_cell(route.group, cell)
        if isinstance(response, Located):
            self._missing.update({each.group: each for each in response.missing})
        else:
            groups = [route.group for route in response.routes]
            self._holds.update(zip(groups, response.holds, strict=True))
            self._pin_refusals.update(response.others)

    def _list_found(self, groups: Sequence[GroupId]) -> tuple[Route, ...]:
        select = takewhile if self._body.prefix else filter
        return tuple([self.routes[group] for group in select(self.routes.__contains__, groups)])

    def merge_routes(self) -> Located:
        groups = self._body.groups
        missing = tuple(
            self._missing.get(group) or Missing(group, -1, Reason.NODE_LOST)
            for group in groups
            if group not in self.routes
        )
        return Located(self._list_found(groups), missing[:1] if self._body.prefix else missing)

    def merge_pins(self) -> MultiCellPins:
        groups = tuple(dict.fromkeys(self._body.groups))
        routes = self._list_found(groups)
        holds = tuple([self._holds[route.group] for route in routes])
        pins = MultiCellPins(routes, holds[0] if holds else HoldId(0, 0, 0), 0, listed=holds)
        if not self._body.prefix:
            pins.others = tuple(
                (group, self._pin_refusals.get(group, "Unreachable"))
                for group in groups
                if group not in self.routes
            )
        return pins
