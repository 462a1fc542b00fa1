"""A workload's report: mergeable statistics, with JSON and HTML output.

A `Tally` holds one client's statistics as plain data, which the client process sends as JSON and
the runner merges. A `Report` covers the whole run. `Report.to_json` has the same keys in the same
order for every run, and `Report.to_html` returns one self-contained page.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from attrs import asdict, define, field

from pinfold.core.answers import Route
from pinfold.workloads import plot
from pinfold.workloads.resource_usage import (
    ResourceUsageGrowth,
    Usage,
    compute_usage_growth,
)

_SUB_BITS: Final = 7
NS_MAX: Final = (1 << 62) - 1


class LatencyHistogram:
    """A latency histogram with logarithmic buckets.

    It is exact below 256 ns and accurate to 0.8% above, and never exceeds about 7,000 buckets.
    """

    __slots__ = ("_buckets", "count", "max_ns", "min_ns", "sum_ns")

    def __init__(self) -> None:
        self._buckets: Counter[int] = Counter()
        self.count = 0
        self.sum_ns = 0
        self.min_ns = NS_MAX
        self.max_ns = 0

    def record(self, ns: int) -> None:
        """Add one latency in ns. A negative value, caused by a clock adjustment, counts as 0."""
        ns = min(max(ns, 0), NS_MAX)
        shift = max(0, ns.bit_length() - _SUB_BITS - 1)
        self._buckets[(shift << _SUB_BITS) + (ns >> shift)] += 1
        self.count += 1
        self.sum_ns += ns
        self.min_ns = min(self.min_ns, ns)
        self.max_ns = max(self.max_ns, ns)

    def percentile_us(self, per_mille: int) -> float:
        """Return the nearest-rank quantile `per_mille` / 1000 in microseconds, or 0.0 if empty."""
        rank = max(1, -(-self.count * per_mille // 1000))
        for bucket in sorted(self._buckets):
            rank -= self._buckets[bucket]
            if rank <= 0:
                return round(min(max(_bucket_midpoint(bucket), self.min_ns), self.max_ns) / 1000, 1)
        return 0.0

    def summary(self) -> dict[str, float]:
        """Return `p50`, `p99`, `p999`, `mean` and `max` in microseconds, and `count`."""
        return {
            "p50": self.percentile_us(500),
            "p99": self.percentile_us(990),
            "p999": self.percentile_us(999),
            "mean": round(self.sum_ns / self.count / 1000, 1) if self.count else 0.0,
            "max": round(self.max_ns / 1000, 1),
            "count": self.count,
        }

    def merge(self, other: LatencyHistogram) -> None:
        self._buckets.update(other._buckets)
        self.count += other.count
        self.sum_ns += other.sum_ns
        self.min_ns = min(self.min_ns, other.min_ns)
        self.max_ns = max(self.max_ns, other.max_ns)

    def to_json_value(self) -> list[Any]:
        return [self.count, self.sum_ns, self.min_ns, self.max_ns, sorted(self._buckets.items())]

    @classmethod
    def from_json_value(cls, json_value: list[Any]) -> LatencyHistogram:
        histogram = cls()
        histogram.count, histogram.sum_ns, histogram.min_ns, histogram.max_ns, buckets = json_value
        histogram._buckets = Counter(dict(buckets))
        return histogram


def _bucket_midpoint(bucket: int) -> int:
    """Return the midpoint of a histogram bucket, in ns."""
    shift = max(0, (bucket >> _SUB_BITS) - 1)
    return ((bucket - (shift << _SUB_BITS)) << shift) + ((1 << shift) >> 1)


@define
class Tally:
    """One client's statistics.

    `hit_blocks_by_tier` is keyed by the serving tier, `refusals` by reason and `latency` by
    operation. `operations` counts finished calls, successful or not. `degraded` counts requests
    that continued without the cache.
    """

    requests: int = 0
    blocks: int = 0
    hit_blocks: int = 0
    operations: int = 0
    bytes_verified: int = 0
    wrong_bytes: int = 0
    retries: int = 0
    stale_routes: int = 0
    degraded: int = 0
    hit_blocks_by_tier: Counter[str] = field(factory=Counter)
    refusals: Counter[str] = field(factory=Counter)
    latency: dict[str, LatencyHistogram] = field(factory=lambda: defaultdict(LatencyHistogram))

    def record(self, operation: str, ns: int) -> None:
        """Count one call of `operation` that took `ns`."""
        self.latency[operation].record(ns)
        if operation == "pin":  # a pin also locates the prefix, so report it under both names
            self.latency["locate"].record(ns)
        self.operations += 1

    def record_hit(self, route: Route) -> None:
        self.hit_blocks += route.blocks
        self.hit_blocks_by_tier[route.tier.name.lower()] += route.blocks

    def record_refusal(self, reason: str) -> None:
        self.refusals[reason] += 1

    @property
    def hit_rate(self) -> float:
        """The fraction of requested blocks that were hits."""
        return _compute_hit_rate(self.hit_blocks, self.blocks)

    def merge(self, other: Tally) -> None:
        for name in _COUNTS:
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.hit_blocks_by_tier.update(other.hit_blocks_by_tier)
        self.refusals.update(other.refusals)
        for operation, latency in other.latency.items():
            self.latency[operation].merge(latency)

    def to_json_value(self) -> dict[str, Any]:
        return {
            **{name: getattr(self, name) for name in _COUNTS},
            "hit_blocks_by_tier": dict(self.hit_blocks_by_tier),
            "refusals": dict(self.refusals),
            "latency": {
                operation: latency.to_json_value() for operation, latency in self.latency.items()
            },
        }

    @classmethod
    def from_json_value(cls, json_value: Mapping[str, Any]) -> Tally:
        """Rebuild a tally from the output of `to_json_value`, also after a JSON round trip.

        Raises `KeyError`, `TypeError` or `ValueError` for any other input.
        """
        latency = {
            name: LatencyHistogram.from_json_value(histogram)
            for name, histogram in json_value["latency"].items()
        }
        counts = {name: int(json_value[name]) for name in _COUNTS}
        return cls(
            **counts,
            hit_blocks_by_tier=Counter(json_value["hit_blocks_by_tier"]),
            refusals=Counter(json_value["refusals"]),
            latency=defaultdict(LatencyHistogram, latency),
        )


_COUNTS: Final = [name for name, value in asdict(Tally()).items() if value == 0]


@define
class Sample:
    """A snapshot of a run's progress. A run takes a few hundred, evenly spaced.

    `requests`, `blocks` and `hit_blocks` are cumulative. `fill` is the used fraction of each tier,
    and `usage` is the resource usage of each process.
    """

    requests: int
    blocks: int
    hit_blocks: int
    fill: dict[str, float] = field(factory=dict)
    usage: dict[str, Usage] = field(factory=dict)


@define
class FaultRecord:
    """An injected fault, with the number of `requests` that had finished before it.

    `recovery_s` is the time until the cluster recovered, or None if it was not measured.
    """

    name: str
    requests: int
    recovery_s: float | None = None


@define
class Report:
    """The results of a whole run. Times are in seconds.

    `job` is the command's name, and `settings` its options in display order. `problems` has one
    message for each failed check.
    """

    job: str
    settings: dict[str, str | int | float | bool | None] = field(factory=dict)
    seed: int | None = None
    seconds: float = 0.0
    tally: Tally = field(factory=Tally)
    moves_committed: int = 0
    moves_aborted: int = 0
    evictions: int = 0
    demotions: int = 0
    kills: int = 0
    pauses: int = 0
    violations: int = 0
    leaked_holds: int = 0
    orphan_copies: int = 0
    losses: dict[str, int] = field(factory=dict)
    """The number of acknowledged puts whose data was lost, for each permitted cause of loss."""
    problems: list[str] = field(factory=list)
    faults: list[FaultRecord] = field(factory=list)
    samples: list[Sample] = field(factory=list)
    service: list[dict[str, Any]] = field(factory=list, kw_only=True)
    """The success count and slowdown that `soak --faults` measured during each fault."""

    @property
    def ok(self) -> bool:
        """Whether the run passed all checks."""
        bad = (self.violations, self.tally.wrong_bytes, self.leaked_holds, self.orphan_copies)
        return not any(bad) and not self.problems

    @property
    def recovery_s(self) -> dict[str, float]:
        """The longest recovery time of each fault in seconds, by fault name."""
        longest: dict[str, float] = {}
        for fault in self.faults:
            if fault.recovery_s is not None:
                longest[fault.name] = round(max(fault.recovery_s, longest.get(fault.name, 0.0)), 3)
        return longest

    @property
    def growth(self) -> dict[str, ResourceUsageGrowth]:
        """Each process's resource usage in the second and the last quarter of the run."""
        return compute_usage_growth([sample.usage for sample in self.samples])

    def copy_counters(self, counters: Mapping[str, int]) -> None:
        """Take the directory's counts of evictions, demotions and moves."""
        for name in ("evictions", "demotions", "moves_committed", "moves_aborted"):
            setattr(self, name, counters.get(name, 0))

    def to_json(self) -> dict[str, Any]:
        """Return the report as JSON-compatible data.

        The keys always have this order, and nested statistics are sorted by name.
        """
        tally = self.tally
        return {
            "job": self.job,
            "ok": self.ok,
            "seed": self.seed,
            "seconds": round(self.seconds, 3),
            "requests": tally.requests,
            "blocks": tally.blocks,
            "hit_blocks": tally.hit_blocks,
            "hit_rate": tally.hit_rate,
            "hit_rate_by_tier": {
                tier: _compute_hit_rate(count, tally.blocks)
                for tier, count in sorted(tally.hit_blocks_by_tier.items())
            },
            "operations": tally.operations,
            "ops_per_s": round(tally.operations / self.seconds, 1) if self.seconds > 0 else 0.0,
            "latency_us": {name: tally.latency[name].summary() for name in sorted(tally.latency)},
            "violations": self.violations,
            "wrong_bytes": tally.wrong_bytes,
            "leaked_holds": self.leaked_holds,
            "orphan_copies": self.orphan_copies,
            "losses": dict(self.losses),
            "bytes_verified": tally.bytes_verified,
            "moves_committed": self.moves_committed,
            "moves_aborted": self.moves_aborted,
            "evictions": self.evictions,
            "demotions": self.demotions,
            "retries": tally.retries,
            "stale_routes": tally.stale_routes,
            "degraded": tally.degraded,
            "refusals": dict(sorted(tally.refusals.items())),
            "faults": len(self.faults),
            **({"service": self.service} if self.service else {}),
            "kills": self.kills,
            "pauses": self.pauses,
            "recovery_s": dict(sorted(self.recovery_s.items())),
            "growth": {name: asdict(each) for name, each in self.growth.items()},
            "problems": list(self.problems),
            "settings": dict(self.settings),
        }

    def to_html(self) -> str:
        """Render a self-contained HTML page. Equal reports give identical pages."""
        stats = self.to_json()
        settings_text = ", ".join(f"{name} {value}" for name, value in self.settings.items())
        seed = "" if self.seed is None else f"seed {self.seed}; "
        parts = [
            plot.render_verdict(self.ok, self._format_summary(), self.problems),
            plot.render_headline_stats(self._headline_stats()),
            "<h2>Over the run</h2>",
            plot.render_chart_grid(self._render_progress_charts()),
            "<h2>By operation, refusal and fault</h2>",
            plot.render_chart_grid(
                [
                    _render_latency_chart(stats["latency_us"]),
                    plot.render_bar_chart(
                        "Refusals by reason", _sort_largest_first(self.tally.refusals)
                    ),
                    plot.render_bar_chart(
                        "Recovery by fault", _sort_largest_first(self.recovery_s), " s"
                    ),
                    plot.render_bar_chart(
                        "Hit blocks by tier",
                        _sort_largest_first(self.tally.hit_blocks_by_tier),
                        " blocks",
                    ),
                ]
            ),
            "<h2>Figures</h2>",
            (
                "<div "
                f'class="tables">{_render_latency_table(stats["latency_us"])}{self._render_fault_table()}</div>'
            ),
        ]
        return plot.render_page(
            f"pinfold {self.job}", f"{seed}{settings_text}", parts, json.dumps(stats, indent=2)
        )

    def write_html(self, path: str | Path) -> None:
        """Write the HTML page. Raises `OSError` if the file cannot be written."""
        Path(path).write_text(self.to_html(), encoding="utf-8", newline="\n")

    def _format_summary(self) -> str:
        return (
            f"Violations {self.violations}, wrong bytes {self.tally.wrong_bytes}, leaked holds "
            f"{self.leaked_holds}, orphan copies {self.orphan_copies}; "
            f"{plot.format_number(self.tally.bytes_verified)} bytes verified."
        )

    def _headline_stats(self) -> list[tuple[str, str]]:
        tally = self.tally
        rate = tally.operations / self.seconds if self.seconds > 0 else 0.0
        counts = (
            ("requests", tally.requests),
            ("blocks", tally.blocks),
            ("operations/s", rate),
            ("moves committed", self.moves_committed),
            ("moves aborted", self.moves_aborted),
            ("evictions", self.evictions),
            ("demotions", self.demotions),
            ("retries", tally.retries),
            ("stale routes", tally.stale_routes),
            ("kills", self.kills),
            ("pauses", self.pauses),
        )
        return [
            ("hit rate", f"{tally.hit_rate * 100:.2f} %"),
            *((name, plot.format_number(round(count))) for name, count in counts),
            ("time", f"{self.seconds:.1f} s"),
        ]

    def _render_progress_charts(self) -> list[str]:
        marks = [plot.EventLine(fault.requests, fault.name) for fault in self.faults]
        cumulative = [
            (sample.requests, _compute_hit_rate(sample.hit_blocks, sample.blocks))
            for sample in self.samples
        ]
        fractions = {
            "Hit rate over progress": [
                plot.Series("cumulative", cumulative),
                plot.Series("recent", self._recent_hit_rates()),
            ],
            "Tier usage over progress": self._collect_series(lambda sample: sample.fill),
        }
        amounts = {
            "Memory by process, MB": self._collect_series(
                lambda sample: {
                    name: each.memory_bytes / 1e6 for name, each in sample.usage.items()
                }
            ),
            "Open files by process": self._collect_series(
                lambda sample: {name: each.files for name, each in sample.usage.items()}
            ),
        }
        charts = [
            plot.render_line_chart(title, lines, "requests done", 1.0, percent=True, marks=marks)
            for title, lines in fractions.items()
        ]
        for title, lines in amounts.items():
            if lines:
                top = max(y for line in lines for _, y in line.points)
                charts.append(
                    plot.render_line_chart(title, lines, "requests done", top, marks=marks)
                )
        return charts

    def _collect_series(
        self, measure: Callable[[Sample], Mapping[str, float]]
    ) -> list[plot.Series]:
        """Return one series for each name that `measure` reports, sorted by name."""
        points: dict[str, list[plot.Point]] = defaultdict(list)
        for sample in self.samples:
            for name, value in measure(sample).items():
                points[name].append((sample.requests, value))
        return [plot.Series(name, points[name]) for name in sorted(points)]

    def _recent_hit_rates(self) -> list[plot.Point]:
        """Return the hit rate in a sliding window of 5% of the run, which shows the effect of each
        fault.
        """
        span = max(1, len(self.samples) // 20)
        return [
            (
                late.requests,
                _compute_hit_rate(late.hit_blocks - early.hit_blocks, late.blocks - early.blocks),
            )
            for early, late in zip(self.samples, self.samples[span:], strict=False)
        ]

    def _render_fault_table(self) -> str:
        rows = [
            (
                fault.name,
                f"{fault.requests:,}",
                "" if fault.recovery_s is None else f"{fault.recovery_s:.2f}",
            )
            for fault in self.faults
        ]
        return plot.render_table("Faults", ("fault", "after requests", "recovery, s"), rows)


def _compute_hit_rate(hits: int, blocks: int) -> float:
    return round(hits / blocks, 6) if blocks > 0 else 0.0


def _sort_largest_first(counts: Mapping[str, float]) -> list[tuple[str, float]]:
    return sorted(counts.items(), key=lambda item: (-item[1], item[0]))


def _render_latency_chart(latency_us: Mapping[str, Mapping[str, float]]) -> str:
    rows = [(name, stats["p50"], stats["p99"], stats["p999"]) for name, stats in latency_us.items()]
    return plot.render_percentile_chart("Latency by operation", rows)


def _render_latency_table(latency_us: Mapping[str, Mapping[str, float]]) -> str:
    columns = ("p50", "p99", "p999", "mean", "max")
    rows = [
        [name, f"{stats['count']:,.0f}", *(plot.format_micros(stats[column]) for column in columns)]
        for name, stats in latency_us.items()
    ]
    return plot.render_table("Latency", ("operation", "calls", *columns), rows)
