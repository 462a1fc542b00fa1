"""Combines the responses of several cells into one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import attrs
from attrs import define

from pinfold.core import answers
from pinfold.core.evolve import evolve
from pinfold.core.ids import NOT_COUNTED, HoldId


@define
class MultiCellPins(answers.PrefixPinned):
    """The result of pinning a prefix that spans several cells.

    The hold IDs are listed explicitly, because they are not consecutive as in a single cell.
    """

    listed: tuple[HoldId, ...] = ()

    @property
    def holds(self) -> tuple[HoldId, ...]:
        return self.listed


@define
class FleetStatus(answers.StatusReport):
    """The status totals of all cells.

    `cells` has each cell's own report, or None if the cell is not responding.
    """

    cells: Mapping[str, answers.StatusReport | None] = attrs.Factory(dict)
    causes: Mapping[str, str] = attrs.Factory(dict)
    """Why cells gave no report, such as a rejected key. `pinfold status` fills this in."""


def merge_status(cells: Mapping[str, answers.StatusReport | None]) -> FleetStatus:
    reports = {name: report for name, report in cells.items() if report}
    totals: dict[str, Any] = {}
    for field in attrs.fields_dict(answers.StatusReport):
        values = [getattr(report, field) for report in reports.values()]
        totals[field] = (
            ",".join(dict.fromkeys(values))
            if isinstance(values[0], str)
            else sum(values[1:], values[0])
        )
    counters: dict[str, int] = {}
    for name, value in totals["counters"]:
        counters[name] = (
            max(counters.get(name, 0), value) if "oldest" in name else counters.get(name, 0) + value
        )
    troubles = {
        name: report.trouble if report else "not responding" for name, report in cells.items()
    }
    totals["trouble"] = "; ".join(
        f"cell {name}: {trouble}" for name, trouble in troubles.items() if trouble
    )
    totals["counters"] = tuple(sorted(counters.items()))
    totals["clock_ms"] = max(item.clock_ms for item in reports.values())
    totals["holders"] = tuple(sorted(totals["holders"], key=lambda holder: -holder.oldest_ms))
    totals["hottest"] = tuple(sorted(totals["hottest"], key=lambda chain: -chain.bytes_per_s)[:10])
    totals["limits"] = tuple(
        item for at, item in enumerate(totals["limits"]) if item not in totals["limits"][:at]
    )
    return FleetStatus(**totals, cells=cells)


def merge_listing_pages(pages: Sequence[answers.Listed], limit: int) -> answers.Listed:
    """Merge one page of `list_groups` from each cell into a single page.

    If a cell has more pages, the merged page ends no later than that cell's last group, so that
    paging skips no group. The page exceeds `limit` only to include all entries of its last group.
    """
    lines = sorted((line for each in pages for line in each.groups), key=lambda line: line.group)
    ends = [each.last for each in pages if each.more] + (
        [lines[limit - 1].group] if len(lines) > limit else []
    )
    last = min(ends, default=max(each.last for each in pages))
    return answers.Listed(tuple(line for line in lines if line.group <= last), bool(ends), last)


def merge_evict_responses(responses: Sequence[Any]) -> Any:
    """Choose which of the cells' responses to an `Evict` is returned to the caller.

    Prefer a cell that still keeps the group, then a cell that evicts it, and last a cell that does
    not have it.
    """

    def rank_evict_response(answer: Any) -> int:
        if isinstance(answer, answers.EvictAccepted):
            return 2 + answer.waiting
        return {"UnknownGroup": 0, "AlreadyEvicting": 1}.get(answer.refusal.reason, 4)

    return max(responses, key=rank_evict_response)


def merge_await_responses(responses: Mapping[str, answers.Awaited]) -> answers.Awaited:
    name, answer = max(responses.items(), key=lambda item: item[1].outcome == "timeout")
    counts = [count.groups for each in responses.values() if (count := each.eviction_count)]
    return evolve(
        answer,
        evicted_groups=sum(counts) if counts else NOT_COUNTED,
        is_count_complete=all(each.is_count_complete for each in responses.values()),
        waiting_for=answer.waiting_for and f"{answer.waiting_for} in cell {name}",
        missing_nodes=tuple(node for each in responses.values() for node in each.missing_nodes),
        wait_causes=tuple(cause for each in responses.values() for cause in each.wait_causes),
        skipped_disks=tuple(node for each in responses.values() for node in each.skipped_disks),
        leftovers=tuple(leftover for each in responses.values() for leftover in each.leftovers),
    )
