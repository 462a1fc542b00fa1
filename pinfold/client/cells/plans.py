"""Plans that run each operation across cells.

A plan is a generator that does no I/O: it yields one step per cell, and receives each step's
outcome.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from itertools import takewhile
from typing import Any, Final, NamedTuple, TypeVar

from pinfold.client.calls import NOBODY, AskEveryCell
from pinfold.client.cells import labels, merging
from pinfold.client.cells.routing import Cell, Router
from pinfold.client.loop import CallFailed
from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client.calls import Ask, AskNode, CloseSessionOp, Do, Done, Failed, GetGroup
from pinfold.core.client.routes import UNREACHED, UNREADABLE
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, HoldId, Reason, State


class Probe(NamedTuple):
    """A read-only lookup that waits at most `cell_wait_ms`.

    Its outcome maps each group to a `Route` or `Missing`, or is a `CallFailed`.
    """

    groups: Sequence[GroupId] = ()


class Brief(NamedTuple):
    """An operation with its own timeout."""

    op: Any
    timeout_ms: int


T = TypeVar("T")
Plan = Generator[dict[Cell, Any], dict[Cell, Any], T]
Outcome = Done | CallFailed
ELSEWHERE: Final = UNREACHED | UNREADABLE | {"Degraded"}
"""Refusals after which another cell may have the group."""


def failure(reason: str, detail: str) -> CallFailed:
    return CallFailed(Failed(Refusal(reason, detail), definite=True))


def plan(router: Router, op: Any) -> Plan[Outcome]:
    body = op.body if isinstance(op, Do) else op.query if isinstance(op, Ask) else op
    items: Sequence[Any] = (
        body.items
        if isinstance(body, c.Batch)
        else [body.body if isinstance(body, c.Explain) else body]
    )
    named = labels.strip(op)[1]
    if items and not isinstance(op, Ask) and all(isinstance(item, c.Evict) for item in items):
        return _evict(router, op, items)
    if named or isinstance(body, c.Batch) or hasattr(items[0], "spec"):
        return _in_one_cell(router, op, items, named)
    if isinstance(body, c.Locate | c.PinPrefix):
        return _look_up(router, op, body)
    if isinstance(body, c.ReleaseRequest):
        return _release(router, op, body.request)
    if isinstance(body, c.Status | AskNode):
        return _ask_node(router, op) if isinstance(op, AskNode) else _status(router)
    if (group := getattr(items[0], "group", None)) and getattr(body, "want", "") != "gone":
        return _follow(router, op, body, group)
    return _everywhere(router, op, body)


def _in_one_cell(router: Router, op: Any, items: Sequence[Any], named: set[str]) -> Plan[Outcome]:
    """Plan an operation that must run in exactly one cell.

    This covers writes, batches, and operations whose hold, copy or node names a cell.
    """
    cells, written = router.cells, [item.spec for item in items if hasattr(item, "spec")]
    for spec in written if router.needs_keys else ():
        router.note_key(spec.group, spec.key)
    if unknown := named - cells.keys():
        return failure(
            "BadRequest",
            f"{min(unknown) or 'an ID without a cell'} is not in the cell list "
            f"({', '.join(cells)})",
        )
    chosen: set[Cell | None] = {cells[name] for name in named}
    for item in items:
        if isinstance(item, c.Evict | c.Purge | c.ReleaseRequest | c.SetLimits):
            chosen.update(cells.values())
        elif named and (len(items) == 1 or labels.strip(item)[1]):
            continue
        elif hasattr(item, "spec"):
            chosen.add(router.owner(item.spec.group))
        else:
            chosen.update(
                map(
                    router.first,
                    [item.group] if hasattr(item, "group") else getattr(item, "groups", ()),
                )
            )
    if len(chosen) != 1 or (cell := chosen.pop()) is None:
        return failure("BadRequest", "a command or batch must belong to exactly one cell")
    outcome: Outcome = (yield {cell: op})[cell]
    for spec in written if isinstance(outcome, Done) else ():
        router.note_found(spec.group, cell)
    return outcome


def _search(cells: Iterable[Cell], group: GroupId) -> Plan[Cell | None]:
    """Probe `cells` and return the first that can read the group.

    Failing that, return one that is writing the group or has an unreachable copy, or else None.
    """
    probed = yield dict.fromkeys(cells, Probe([group]))
    seen = {cell: found[group] for cell, found in probed.items() if isinstance(found, dict)}
    known = [
        cell
        for cell, one in seen.items()
        if isinstance(one, a.Route) or 0 <= one.state < State.EVICTING
    ]
    return min(known, key=lambda cell: isinstance(seen[cell], a.Missing), default=None)


def _follow(router: Router, op: Any, body: Any, group: GroupId) -> Plan[Outcome]:
    """Plan a single-group operation in the cell that has the group."""
    cell = router.first(group)
    if cell is None or cell.silent or isinstance(body, c.Await | c.Explain):
        candidates = router.others(group, None)
        found = yield from _search(candidates, group)
        cell = found or cell or min(router.cells.values(), key=lambda each: each.silent)
    outcome: Outcome = (yield {cell: op})[cell]
    if isinstance(outcome, CallFailed) and outcome.refusal.reason in ELSEWHERE:
        # These are safe to retry after an unknown outcome: an abandoned hold is released in the
        # background.
        if outcome.definite or isinstance(body, GetGroup | c.Pin | c.Ref):
            if other := (yield from _search(router.others(group, cell), group)):
                cell, outcome = other, (yield {other: op})[other]
    if isinstance(outcome, Done):
        router.note_found(group, cell)
    return outcome


def _by_cell(pairs: Iterable[tuple[Cell | None, GroupId]]) -> dict[Cell, tuple[GroupId, ...]]:
    parts: dict[Cell | None, list[GroupId]] = {}
    for cell, group in pairs:
        parts.setdefault(cell, []).append(group)
    return {cell: tuple(groups) for cell, groups in parts.items() if cell}


def _look_up(router: Router, op: Any, body: c.Locate | c.PinPrefix) -> Plan[Outcome]:
    """Plan a lookup: ask each group's owner cell, then probe the other cells for the misses.

    In those other cells, a group is pinned or refreshed only where the probe found it.
    """
    routes: dict[GroupId, a.Route] = {}
    holds: dict[GroupId, HoldId] = {}
    absent: dict[GroupId, Any] = {}
    outcomes: list[Outcome] = []

    def ask(pairs: Iterable[tuple[Cell | None, GroupId]]) -> Plan[None]:
        parts = {
            cell: evolve(body, groups=groups, prefix=False)
            for cell, groups in _by_cell(pairs).items()
        }
        answers = yield {
            cell: Ask(part) if isinstance(part, c.Locate) else Do(part)
            for cell, part in parts.items()
        }
        for cell, outcome in answers.items():
            outcomes.append(outcome)
            if isinstance(outcome, Done):
                value = outcome.value
                routes.update({route.group: route for route in value.routes})
                holds.update(
                    zip(
                        [route.group for route in value.routes],
                        getattr(value, "holds", ()),
                        strict=False,
                    )
                )
                absent.update(
                    {one.group: one for one in value.missing}
                    if isinstance(value, a.Located)
                    else value.others
                )
                for route in value.routes:
                    router.note_found(route.group, cell)

    owners, everywhere = (
        {group: router.owner(group) for group in body.groups},
        isinstance(op, AskEveryCell),
    )
    spare = {cell for cell in owners.values() if cell and cell.silent}
    # Wait for an unresponsive owner only if the lookup has no other owner.
    if spare == set(owners.values()):
        spare.clear()
    yield from ask((cell, group) for group, cell in owners.items() if cell not in spare)
    if refused := [
        one
        for one in outcomes
        if isinstance(one, CallFailed) and one.refusal.reason not in ELSEWHERE
    ]:
        return refused[0]
    others = {
        cell: router.others(groups[0], cell)
        for cell, groups in _by_cell((v, k) for k, v in owners.items()).items()
    }
    wanted = [(group, cell) for group, cell in owners.items() if everywhere or group not in routes]
    parts = _by_cell(
        (other, group)
        for group, cell in wanted
        for other in (others[cell] if cell else router.others(group, None))
    )
    probed = {
        cell: found
        for cell, found in (yield {k: Probe(v) for k, v in parts.items()}).items()
        if isinstance(found, dict)
    }
    hits = [
        (cell, group)
        for cell, found in probed.items()
        for group in parts[cell]
        if isinstance(found[group], a.Route)
    ]
    if (
        not (hits or any(isinstance(one, Done) for one in outcomes))
        and owners
        and (outcomes or not probed)
    ):
        return outcomes[0] if outcomes else failure("Unreachable", "no cell is responding")
    if everywhere:
        return Done(
            a.Located((*routes.values(), *(probed[cell][group] for cell, group in hits)), ())
        )
    source = {group: cell for cell, group in reversed(hits)}
    yield from ask((source.get(group), group) for group in owners)

    order = body.groups if isinstance(body, c.Locate) else tuple(owners)
    kept = list((takewhile if body.prefix else filter)(routes.__contains__, order))
    found, missing = (
        tuple(routes[group] for group in kept),
        [group for group in order if group not in routes],
    )
    if isinstance(body, c.Locate):
        lines = tuple(
            absent.get(group) or a.Missing(group, -1, Reason.NODE_LOST) for group in missing
        )
        return Done(a.Located(found, lines[:1] if body.prefix else lines))
    listed = tuple(holds[group] for group in kept)
    reasons = (
        () if body.prefix else tuple((group, absent.get(group, "Unreachable")) for group in missing)
    )
    return Done(
        merging.SpanningPins(found, listed[0] if listed else HoldId(0, 0, 0), 0, reasons, listed)
    )


def _responding(router: Router, needed: Iterable[Cell | None] = ()) -> Plan[list[Cell]]:
    """Return the cells that respond promptly plus the `needed` ones, or all cells if that is
    none.
    """
    cells, sure = list(router.cells.values()), set(needed)
    probed = yield {cell: Probe() for cell in cells if not cell.silent and cell not in sure}
    return [cell for cell in cells if cell in sure or isinstance(probed.get(cell), dict)] or cells


def _evict(router: Router, op: Any, items: Sequence[Any]) -> Plan[Outcome]:
    """Plan an eviction in all responsive cells.

    An epoch is meaningful in one cell only, so a conditional eviction runs only in the group's
    cell.
    """
    if any(item.expected_epoch for item in items):
        alone = isinstance(op.body, c.Evict)
        return (
            yield from _follow(router, op, op.body, items[0].group)
            if alone
            else _in_one_cell(router, op, items, set())
        )
    cells = yield from _responding(router, [router.first(item.group) for item in items])
    outcomes: list[Any] = list((yield dict.fromkeys(cells, op)).values())
    skipped = [
        failure("Unreachable", f"cell {name} is not responding")
        for name, k in router.cells.items()
        if k not in cells
    ]
    if isinstance(op.body, c.Evict):
        answer = merging.eviction([one.value if isinstance(one, Done) else one for one in outcomes])
        return (
            Done(answer)
            if isinstance(answer, a.EvictAccepted)
            else merging.eviction([answer, *skipped])
        )
    if failed := [one for one in outcomes if isinstance(one, CallFailed)]:
        return failed[0]
    return Done(
        a.BatchAnswer(
            tuple(map(merging.eviction, zip(*(one.value.items for one in outcomes), strict=True))),
            0,
        )
    )


def _release(router: Router, op: Any, request: str) -> Plan[Outcome]:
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
            steps[cell] = Brief(op, 1 if cell.silent else router.options.cell_wait_ms)
    released = 0
    for cell, outcome in (yield steps).items():
        if isinstance(outcome, CallFailed) and (
            steps[cell] is op or outcome.refusal.reason not in ELSEWHERE
        ):
            return outcome
        released += outcome.value.released if isinstance(outcome, Done) else 0
    return Done(a.RequestReleased(request, released, 0))


def _status(router: Router) -> Plan[Outcome]:
    outcomes: dict[Cell, Outcome] = yield dict.fromkeys(
        (yield from _responding(router)), Ask(c.Status(NOBODY, ""))
    )
    failed = [one for one in outcomes.values() if isinstance(one, CallFailed)]
    for one in failed:
        if len(failed) == len(outcomes) or one.refusal.reason not in ELSEWHERE:
            return one
    reports = {cell.name: one.value for cell, one in outcomes.items() if isinstance(one, Done)}
    return Done(merging.status(dict.fromkeys(router.cells) | reports))


def _ask_node(router: Router, op: AskNode) -> Plan[Outcome]:
    if not any(op.target in cell.addresses for cell in router.cells.values()):
        yield from _status(router)
    for cell in router.cells.values():
        if op.target in cell.addresses:
            outcome: Outcome = (yield {cell: op})[cell]
            return outcome
    return failure("UnknownNode", f"no cell has a node at {op.target}")


def _everywhere(router: Router, op: Any, body: Any) -> Plan[Outcome]:
    """Plan an operation that must succeed in every cell, such as a purge or a listing."""
    cells, want = list(router.cells.values()), getattr(body, "want", "")
    if (isinstance(body, c.Drain) or want == "drained") and len(cells) > 1:
        return failure(
            "BadRequest", f"name the node with its cell, such as {cells[0].name}/{body.node}"
        )
    if want == "gone":
        cells = yield from _responding(router, [router.first(op.query.group)])
    outcomes = yield dict.fromkeys(cells, op)
    values = {cell.name: one.value for cell, one in outcomes.items() if isinstance(one, Done)}
    for one in outcomes.values():
        if isinstance(one, CallFailed):
            return CallFailed(
                Failed(
                    one.refusal, one.definite and (isinstance(op, Ask) or not values), one.action
                )
            )
    if isinstance(body, c.ListGroups):
        return Done(merging.page(list(values.values()), body.limit))
    if isinstance(op, CloseSessionOp):
        return Done(
            evolve(values[cells[0].name], released=sum(one.released for one in values.values()))
        )
    return Done(merging.awaited(values) if want else values[cells[0].name])
