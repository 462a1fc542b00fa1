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
from pinfold.metrics.definitions import METRICS, Flat
from pinfold.metrics.latency import Step, hit_rate, prefix_hit_rate, since, slowest, steps

WINDOW_S: Final = 10.0

Pace = dict[str, float]


@define(frozen=True)
class Sight:
    """A cluster's current state and recent activity. Rates are per second."""

    hit_rate: float | None
    reads: float
    evictions: float
    moves: float
    moved_bytes: float
    nodes: tuple[NodeLine, ...]
    holds: int
    holders: tuple[Holder, ...]
    steps: tuple[Step, ...]
    slowest: Step | None
    refusals: Pace
    """Refusals per second by reason, most frequent first."""
    trouble: str
    prefix_hit_rate: float | None = None
    hottest: tuple[HotChain, ...] = ()


class Sights:
    """A sliding window of counter samples, from which cluster summaries are computed."""

    def __init__(self) -> None:
        self._looks: deque[tuple[float, Mapping[str, Flat]]] = deque()

    def look(self, report: StatusReport, seen: Mapping[str, Flat], now_s: float) -> Sight:
        looks = self._looks
        looks.append((now_s, seen))
        while len(looks) > 2 and looks[1][0] <= now_s - WINDOW_S:
            looks.popleft()
        passed_s = max(now_s - looks[0][0], 0.001)
        lately = since(seen, looks[0][1])
        gone = steps(lately)

        def pace(*names: str) -> Pace:
            found: Pace = {}
            for metric in METRICS:
                if metric.name.removeprefix("pinfold_").removesuffix("_total") in names:
                    for process, flat in lately.items():
                        for labels, key in (
                            metric.series(flat) if process.partition("/")[0] in metric.of else ()
                        ):
                            word = " ".join(labels)
                            found[word] = found.get(word, 0) + flat.get(key, 0) / passed_s
            return {
                word: each for word, each in sorted(found.items(), key=lambda one: -one[1]) if each
            }

        return Sight(
            hit_rate(lately),
            sum(pace("hits").values()),
            sum(pace("evictions").values()),
            pace("moves").get("done", 0),
            sum(pace("moved_bytes").values()),
            report.nodes,
            report.holds,
            report.holders,
            tuple(gone),
            slowest(gone),
            pace("refusals", "read_refusals"),
            report.trouble,
            prefix_hit_rate(lately),
            report.hottest,
        )


def standing_of(alive: bool, ready: bool, draining: bool, has_symptoms: bool = False) -> str:
    if has_symptoms and not (ready and draining):
        return "degraded"
    return "lapsed" if not alive else "coming" if not ready else "draining" if draining else "ready"
