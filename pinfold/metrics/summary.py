"""The cluster summary that `pinfold top` displays or writes as JSON.

window = SummaryWindow()
window.summarize(report, samples, now_s)  # covers up to the last `WINDOW_S` seconds
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Final

from attrs import define

from pinfold.core.answers import Holder, HotChain, NodeLine, StatusReport
from pinfold.metrics.definitions import METRICS, ProcessCounters
from pinfold.metrics.latency import (
    StageLatency,
    compute_counter_increases,
    compute_hit_rate,
    compute_prefix_hit_rate,
    compute_stage_latencies,
    find_slowest_stage,
)

WINDOW_S: Final = 10.0

Rates = dict[str, float]


@define(frozen=True)
class ClusterSummary:
    """A cluster's current state and recent activity. Rates are per second."""

    hit_rate: float | None
    reads: float
    evictions: float
    moves: float
    moved_bytes: float
    nodes: tuple[NodeLine, ...]
    holds: int
    holders: tuple[Holder, ...]
    steps: tuple[StageLatency, ...]
    slowest: StageLatency | None
    refusals: Rates
    """Refusals per second by reason, most frequent first."""
    trouble: str
    prefix_hit_rate: float | None = None
    hottest: tuple[HotChain, ...] = ()
    unhealthy: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    """The first lines of `pinfold status`. `pinfold top` fills in these two fields."""


class SummaryWindow:
    """A sliding window of counter samples, from which cluster summaries are computed."""

    def __init__(self) -> None:
        self._history: deque[tuple[float, Mapping[str, ProcessCounters]]] = deque()

    def summarize(
        self, report: StatusReport, samples: Mapping[str, ProcessCounters], now_s: float
    ) -> ClusterSummary:
        history = self._history
        history.append((now_s, samples))
        while len(history) > 2 and history[1][0] <= now_s - WINDOW_S:
            history.popleft()
        elapsed_s = max(now_s - history[0][0], 0.001)
        deltas = compute_counter_increases(samples, history[0][1])
        stages = compute_stage_latencies(deltas)

        def compute_rates(*names: str) -> Rates:
            rates: Rates = {}
            for metric in METRICS:
                if metric.name.removeprefix("pinfold_").removesuffix("_total") in names:
                    for process, counters in deltas.items():
                        if process.partition("/")[0] not in metric.roles:
                            continue
                        for labels, key in metric.list_series(counters):
                            label = " ".join(labels)
                            rates[label] = rates.get(label, 0) + counters.get(key, 0) / elapsed_s
            return {
                label: rate
                for label, rate in sorted(rates.items(), key=lambda item: -item[1])
                if rate
            }

        return ClusterSummary(
            compute_hit_rate(deltas),
            sum(compute_rates("hits").values()),
            sum(compute_rates("evictions").values()),
            compute_rates("moves").get("done", 0),
            sum(compute_rates("moved_bytes").values()),
            report.nodes,
            report.holds,
            report.holders,
            tuple(stages),
            find_slowest_stage(stages),
            compute_rates("refusals", "read_refusals"),
            report.trouble,
            compute_prefix_hit_rate(deltas),
            report.hottest,
        )


def format_node_status(line: NodeLine) -> str:
    if line.store:
        return "store" if line.alive else "removed"
    if line.is_retired:
        return "drained"
    if not line.alive:
        return "stopped" if line.stopped else "lapsed"
    if line.ready and line.draining:
        return "draining"
    if line.symptoms:
        return "degraded"
    return "ready" if line.ready else "coming"
