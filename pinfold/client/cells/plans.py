"""Plans that run each operation across cells.

A plan is a generator that does no I/O. It yields a dict with the request (step) to send to each
cell, and receives a dict with each cell's outcome.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from itertools import takewhile
from typing import Any, Final, NamedTuple, TypeVar

from pinfold.client.calls import CLIENT_PLACEHOLDER, AskEveryCell
from pinfold.client.cells import labels, merging
from pinfold.client.cells.hit_counts import Correction, compute_corrections
from pinfold.client.cells.routing import Cell, Router
from pinfold.client.loop import CallFailed
from pinfold.core import answers, commands
from pinfold.core.client.calls import Ask, AskNode, CloseSessionOp, Do, Done, Failed, GetGroup
from pinfold.core.client.routes import UNREACHABLE_REASONS, UNREADABLE_REASONS
from pinfold.core.command_table import COMMAND_TABLE, Routing
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, HoldId, Reason, State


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
TRY_OTHER_CELL_REASONS: Final = UNREACHABLE_REASONS | UNREADABLE_REASONS | {"Degraded"}
"""Refusal reasons after which the operation is retried in another cell, which may have the
group.
"""
EVERY_CELL_COMMANDS: Final = frozenset(
    kind
    for kind, entry in COMMAND_TABLE.items()
    if entry.routing in (Routing.EVICTION, Routing.RELEASE, Routing.BROADCAST)
)


def make_failure(reason: str, detail: str) -> CallFailed:
    return CallFailed(Failed(Refusal(reason, detail), definite=True))


def _list_items(body: Any) -> Sequence[Any]:
    if isinstance(body, commands.Batch):
        return body.items
    return [body.body if isinstance(body, commands.Explain) else body]


def plan_op_across_cells(router: Router, op: Any) -> Plan[CellOutcome]:
    body: Any = op.body if isinstance(op, Do) else op.query if isinstance(op, Ask) else op
    items = _list_items(body)
    named_cells = labels.strip_cell_name_from_ids(op)[1]
    routing = _find_routing(body)
    item_routings = set(map(_find_routing, items))
    if item_routings == {Routing.EVICTION} and routing is not Routing.DRY_RUN:
        return _plan_evict(router, op, items)
    if named_cells or isinstance(body, commands.Batch) or Routing.WRITE in item_routings:
        return _plan_single_cell_op(router, op, items, named_cells)
    if routing is Routing.LOOKUP:
        return _plan_lookup(router, op, body)
    if routing is Routing.RELEASE:
        return _plan_release(router, op, body.request)
    if routing is Routing.STATUS:
        return _plan_status_query(router)
    if isinstance(op, AskNode):
        return _plan_node_request(router, op)
    if item_routings <= {Routing.GROUP, Routing.EVICTION} and items[0].group:
        if getattr(body, "want", "") != "gone":
            return _plan_single_group_op(router, op, body, items[0].group)
    return _plan_broadcast_op(router, op, body)


def _find_routing(item: Any) -> Routing:
    """Return the routing of a request, or of a client operation that consists of several."""
    if entry := COMMAND_TABLE.get(type(item)):
        return entry.routing
    if hasattr(item, "spec"):
        return Routing.WRITE
    return Routing.GROUP if hasattr(item, "group") else Routing.BROADCAST


def _plan_single_cell_op(
    router: Router, op: Any, items: Sequence[Any], named_cells: set[str]
) -> Plan[CellOutcome]:
    """Plan an operation that must run in exactly one cell.

    This covers writes, batches, and operations whose hold, copy or node names a cell.
    """
    cells = router.cells
    written = [item.spec for item in items if hasattr(item, "spec")]
    if router.needs_cache_keys:
        for spec in written:
            router.remember_cache_key(spec.group, spec.key)
    if unknown := named_cells - cells.keys():
        return make_failure(
            "BadRequest",
            f"{min(unknown) or 'an ID without a cell'} is not in the cell list "
            f"({', '.join(cells)})",
        )
    chosen: set[Cell | None] = {cells[name] for name in named_cells}
    for item in items:
        if type(item) in EVERY_CELL_COMMANDS:
            chosen.update(cells.values())
        elif named_cells and (len(items) == 1 or labels.strip_cell_name_from_ids(item)[1]):
            continue
        elif hasattr(item, "spec"):
            chosen.add(router.assigned_cell_of(item.spec.group))
        else:
            chosen.update(
                map(
                    router.first_cell_to_try,
                    [item.group] if hasattr(item, "group") else getattr(item, "groups", ()),
                )
            )
    if len(chosen) != 1 or (cell := chosen.pop()) is None:
        return make_failure("BadRequest", "a command or batch must belong to exactly one cell")
    for spec in written:
        router.remember_group_cell(spec.group, cell)
    parent = op.spec.parent if hasattr(op, "spec") else None
    if parent and router.first_cell_to_try(parent) not in (None, cell):
        # The cell would take a parent in another cell for a gap, and not spill the group.
        op = evolve(op, spec=evolve(op.spec, parent=None))
    outcome: CellOutcome = (yield {cell: op})[cell]
    return outcome


def _find_cell_with_group(cells: Iterable[Cell], group: GroupId) -> Plan[Cell | None]:
    """Probe `cells` and return the first in which the group is readable.

    If there is none, return a cell in which the group is being written or has an unreachable copy,
    or else None.
    """
    probed = yield dict.fromkeys(cells, Probe([group]))
    results = {cell: found[group] for cell, found in probed.items() if isinstance(found, dict)}
    candidates = [
        cell
        for cell, result in results.items()
        if isinstance(result, answers.Route) or 0 <= result.state < State.EVICTING
    ]
    return min(
        candidates, key=lambda cell: isinstance(results[cell], answers.Missing), default=None
    )


def _plan_single_group_op(router: Router, op: Any, body: Any, group: GroupId) -> Plan[CellOutcome]:
    """Plan a single-group operation in the cell that has the group."""
    cell = router.first_cell_to_try(group)
    if cell is None or cell.unresponsive or isinstance(body, commands.Await | commands.Explain):
        candidates = router.fallback_cells(group, None)
        found = yield from _find_cell_with_group(candidates, group)
        cell = found or cell or min(router.cells.values(), key=lambda each: each.unresponsive)
    outcome: CellOutcome = (yield {cell: op})[cell]
    if isinstance(outcome, CallFailed) and outcome.refusal.reason in TRY_OTHER_CELL_REASONS:
        # A get, pin or ref may be retried in another cell even if its first attempt may have taken
        # effect. Any hold from the first attempt is released in the background.
        if outcome.definite or isinstance(body, GetGroup | commands.Pin | commands.Ref):
            if other := (
                yield from _find_cell_with_group(router.fallback_cells(group, cell), group)
            ):
                is_miss = outcome.refusal.reason in UNREADABLE_REASONS - {"NotSealed"}
                if is_miss and isinstance(body, GetGroup | commands.Pin):
                    yield from _send_corrections(router, {cell: (0, 0, -1)})
                cell = other
                outcome = (yield {other: op})[other]
    if isinstance(outcome, Done):
        router.remember_group_cell(group, cell)
    return outcome


def _send_corrections(router: Router, corrections: dict[Cell, Correction]) -> Plan[None]:
    if corrections:
        empty = commands.Locate(CLIENT_PLACEHOLDER, "", (), touch=False)
        yield {
            cell: TimedOp(Ask(evolve(empty, correction=each)), router.options.cell_wait_ms)
            for cell, each in corrections.items()
        }


def _group_by_cell(pairs: Iterable[tuple[Cell | None, GroupId]]) -> dict[Cell, tuple[GroupId, ...]]:
    parts: dict[Cell | None, list[GroupId]] = {}
    for cell, group in pairs:
        parts.setdefault(cell, []).append(group)
    return {cell: tuple(groups) for cell, groups in parts.items() if cell}


def _plan_lookup(
    router: Router, op: Any, body: commands.Locate | commands.PinPrefix
) -> Plan[CellOutcome]:
    """Plan a lookup: ask the cell to which each group is assigned, then probe the other cells for
    the groups that were not found.

    A probe changes nothing. In the other cells, a group is pinned or counted as accessed only after
    a probe has found it there.
    """
    routes: dict[GroupId, answers.Route] = {}
    holds: dict[GroupId, HoldId] = {}
    absent: dict[GroupId, Any] = {}
    outcomes: list[CellOutcome] = []
    counted_by: dict[Cell, Sequence[GroupId]] = {}

    def query_cells(
        pairs: Iterable[tuple[Cell | None, GroupId]], *, counted: bool = True
    ) -> Plan[None]:
        parts = {
            cell: evolve(body, groups=groups, prefix=False, counted=counted)
            for cell, groups in _group_by_cell(pairs).items()
        }
        responses = yield {
            cell: Ask(part) if isinstance(part, commands.Locate) else Do(part)
            for cell, part in parts.items()
        }
        for cell, outcome in responses.items():
            outcomes.append(outcome)
            if isinstance(outcome, Done):
                value = outcome.value
                counted_by.setdefault(cell, parts[cell].groups if counted else ())
                routes.update({route.group: route for route in value.routes})
                holds.update(
                    zip(
                        [route.group for route in value.routes],
                        getattr(value, "holds", ()),
                        strict=False,
                    )
                )
                absent.update(
                    {result.group: result for result in value.missing}
                    if isinstance(value, answers.Located)
                    else value.others
                )
                for route in value.routes:
                    router.remember_group_cell(route.group, cell)

    owners = {group: router.assigned_cell_of(group) for group in body.groups}
    everywhere = isinstance(op, AskEveryCell)
    skipped = {cell for cell in owners.values() if cell and cell.unresponsive}
    # Skip unresponsive cells, unless all groups of this lookup are assigned to such cells.
    if skipped == set(owners.values()):
        skipped.clear()
    yield from query_cells((cell, group) for group, cell in owners.items() if cell not in skipped)
    if refused := [
        result
        for result in outcomes
        if isinstance(result, CallFailed) and result.refusal.reason not in TRY_OTHER_CELL_REASONS
    ]:
        return refused[0]
    others = {
        cell: router.fallback_cells(groups[0], cell)
        for cell, groups in _group_by_cell((item, key) for key, item in owners.items()).items()
    }
    wanted = [(group, cell) for group, cell in owners.items() if everywhere or group not in routes]
    parts = _group_by_cell(
        (other, group)
        for group, cell in wanted
        for other in (others[cell] if cell else router.fallback_cells(group, None))
    )
    probed = {
        cell: found
        for cell, found in (yield {key: Probe(item) for key, item in parts.items()}).items()
        if isinstance(found, dict)
    }
    hits = [
        (cell, group)
        for cell, found in probed.items()
        for group in parts[cell]
        if isinstance(found[group], answers.Route)
    ]
    if (
        not (hits or any(isinstance(result, Done) for result in outcomes))
        and owners
        and (outcomes or not probed)
    ):
        return outcomes[0] if outcomes else make_failure("Unreachable", "no cell is responding")
    if everywhere:
        return Done(
            answers.Located((*routes.values(), *(probed[cell][group] for cell, group in hits)), ())
        )
    source = {group: cell for cell, group in reversed(hits)}
    at_owner = set(routes)
    yield from query_cells(((source.get(group), group) for group in owners), counted=False)
    corrections = compute_corrections(body, counted_by, at_owner, routes.keys())
    yield from _send_corrections(router, corrections)

    order = body.groups if isinstance(body, commands.Locate) else tuple(owners)
    kept = list((takewhile if body.prefix else filter)(routes.__contains__, order))
    found = tuple(routes[group] for group in kept)
    missing = [group for group in order if group not in routes]
    if isinstance(body, commands.Locate):
        lines = tuple(
            absent.get(group) or answers.Missing(group, -1, Reason.NODE_LOST) for group in missing
        )
        return Done(answers.Located(found, lines[:1] if body.prefix else lines))
    listed = tuple(holds[group] for group in kept)
    reasons = (
        () if body.prefix else tuple((group, absent.get(group, "Unreachable")) for group in missing)
    )
    return Done(
        merging.MultiCellPins(
            found, listed[0] if listed else HoldId(0, 0, 0), 0, reasons, listed=listed
        )
    )


def _find_responsive_cells(router: Router, needed: Iterable[Cell | None] = ()) -> Plan[list[Cell]]:
    """Return the cells that respond to a probe in time, plus the `needed` cells.

    If that list would be empty, return all cells.
    """
    cells = list(router.cells.values())
    required = set(needed)
    probed = yield {
        cell: Probe() for cell in cells if not cell.unresponsive and cell not in required
    }
    return [
        cell for cell in cells if cell in required or isinstance(probed.get(cell), dict)
    ] or cells


def _plan_evict(router: Router, op: Any, items: Sequence[Any]) -> Plan[CellOutcome]:
    """Plan an eviction in all responsive cells.

    An eviction with `expected_epoch` runs only in the cell that has the group, because epochs of
    different cells are unrelated.
    """
    if any(item.expected_epoch for item in items):
        is_single = isinstance(op.body, commands.Evict)
        return (
            yield from _plan_single_group_op(router, op, op.body, items[0].group)
            if is_single
            else _plan_single_cell_op(router, op, items, set())
        )
    cells = yield from _find_responsive_cells(
        router, [router.first_cell_to_try(item.group) for item in items]
    )
    outcomes: list[Any] = list((yield dict.fromkeys(cells, op)).values())
    skipped = [
        make_failure("Unreachable", f"cell {name} is not responding")
        for name, cell in router.cells.items()
        if cell not in cells
    ]
    if isinstance(op.body, commands.Evict):
        answer = merging.merge_evict_responses(
            [outcome.value if isinstance(outcome, Done) else outcome for outcome in outcomes]
        )
        return (
            Done(answer)
            if isinstance(answer, answers.EvictAccepted)
            else merging.merge_evict_responses([answer, *skipped])
        )
    if failed := [outcome for outcome in outcomes if isinstance(outcome, CallFailed)]:
        return failed[0]
    return Done(
        answers.BatchAnswer(
            tuple(
                map(
                    merging.merge_evict_responses,
                    zip(*(outcome.value.items for outcome in outcomes), strict=True),
                )
            ),
            0,
        )
    )


def _plan_release(router: Router, op: Any, request: str) -> Plan[CellOutcome]:
    """Plan a `ReleaseRequest` in every cell that may have the request's holds.

    A release that times out continues in the background, so the caller need not wait for an
    unresponsive cell.
    """
    steps: dict[Cell, Any] = {}
    for cell in router.cells.values():
        state = cell.loop.machine.state
        if cell.name == router.home or not request:
            steps[cell] = op
        elif cell.loop.config.session_name or any(
            held.request == request for held in list(state.holds.values())
        ):
            steps[cell] = TimedOp(op, 1 if cell.unresponsive else router.options.cell_wait_ms)
    released = 0
    for cell, outcome in (yield steps).items():
        if isinstance(outcome, CallFailed) and (
            steps[cell] is op or outcome.refusal.reason not in TRY_OTHER_CELL_REASONS
        ):
            return outcome
        released += outcome.value.released if isinstance(outcome, Done) else 0
    return Done(answers.RequestReleased(request, released, 0))


def _plan_status_query(router: Router) -> Plan[CellOutcome]:
    outcomes: dict[Cell, CellOutcome] = yield dict.fromkeys(
        (yield from _find_responsive_cells(router)), Ask(commands.Status(CLIENT_PLACEHOLDER, ""))
    )
    failed = [outcome for outcome in outcomes.values() if isinstance(outcome, CallFailed)]
    for outcome in failed:
        if len(failed) == len(outcomes) or outcome.refusal.reason not in TRY_OTHER_CELL_REASONS:
            return outcome
    reports = {
        cell.name: outcome.value for cell, outcome in outcomes.items() if isinstance(outcome, Done)
    }
    return Done(merging.merge_status(dict.fromkeys(router.cells) | reports))


def _plan_node_request(router: Router, op: AskNode) -> Plan[CellOutcome]:
    if not any(op.target in cell.addresses for cell in router.cells.values()):
        yield from _plan_status_query(router)
    for cell in router.cells.values():
        if op.target in cell.addresses:
            outcome: CellOutcome = (yield {cell: op})[cell]
            return outcome
    return make_failure("UnknownNode", f"no cell has a node at {op.target}")


def _plan_broadcast_op(router: Router, op: Any, body: Any) -> Plan[CellOutcome]:
    """Plan an operation that must succeed in every cell, such as a purge or a listing."""
    cells = list(router.cells.values())
    want = getattr(body, "want", "")
    routing = _find_routing(body)
    if (routing is Routing.NODE or want == "drained") and len(cells) > 1:
        return make_failure(
            "BadRequest", f"name the node with its cell, such as {cells[0].name}/{body.node}"
        )
    if want == "gone":
        cells = yield from _find_responsive_cells(
            router, [router.first_cell_to_try(op.query.group)]
        )
    outcomes = yield dict.fromkeys(cells, op)
    values = {
        cell.name: outcome.value for cell, outcome in outcomes.items() if isinstance(outcome, Done)
    }
    for outcome in outcomes.values():
        if isinstance(outcome, CallFailed):
            return CallFailed(
                Failed(
                    outcome.refusal,
                    outcome.definite and (isinstance(op, Ask) or not values),
                    outcome.action,
                )
            )
    if routing is Routing.LISTING:
        return Done(merging.merge_listing_pages(list(values.values()), body.limit))
    if isinstance(body, commands.DrainRuns):
        left = sum(value.copies for value in values.values())
        return Done(evolve(values[cells[0].name], copies=left))
    if isinstance(op, CloseSessionOp):
        return Done(
            evolve(
                values[cells[0].name], released=sum(outcome.released for outcome in values.values())
            )
        )
    return Done(merging.merge_await_responses(values) if want else values[cells[0].name])
