"""Generates the Grafana dashboard from the metric definitions.

    python -m pinfold.metrics.dashboard > deploy/dashboard.json

The dashboard has an overview, followed by one panel per metric in that metric's section. No metric
can therefore be missing, and no panel can refer to a removed one.
"""

from __future__ import annotations

import json
import sys
from typing import Any, Final

from pinfold.metrics.definitions import NODE, SUBJECTS, Metric

WIDTH: Final = 24
HEIGHT: Final = 7
ACROSS: Final = 3
"""Number of panels side by side."""

Targets = dict[str, str]
"""The PromQL expressions of a panel, by legend."""


def _sum(series: str, *labels: str, of: str = "rate") -> str:
    by = f" by ({', '.join(labels)})" if labels else ""
    return f"sum{by} ({of}({series}[$__rate_interval]))"


def _share(name: str, share: float, *labels: str, chosen: str = "") -> str:
    return f"histogram_quantile({share}, {_sum(f'{name}_bucket{chosen}', 'le', *labels)})"


HITS: Final = _sum("pinfold_hits_total")
PREFIX_HIT_RATE: Final = (
    _sum("pinfold_prefix_hits_total") + " / " + _sum("pinfold_prefix_chunks_total")
)
MISSES: Final = _sum("pinfold_misses_total")
WAITS: Final = {"route": "answer", "queue": "queue", "storage": "storage", "network": "heartbeat"}
"""The histogram behind each latency stage, by the stage's name in `pinfold status`."""

FIRST: Final[dict[str, tuple[str, Targets]]] = {
    "Firing alerts": (
        "short",
        {
            "{{alertname}}": (
                'count by (alertname) (ALERTS{alertname=~"Pinfold.*", alertstate="firing"})'
            )
        },
    ),
    "Nodes": ("short", {"{{standing}}": "pinfold_nodes"}),
    "Hit rate": (
        "percentunit",
        {"hits": f"{HITS} / ({HITS} + {MISSES})", "usable prefix": PREFIX_HIT_RATE},
    ),
    "p99 latency by stage": (
        "s",
        {word: _share(f"pinfold_{name}_seconds", 0.99) for word, name in WAITS.items()},
    ),
    "Evicted and lost groups": (
        "ops",
        {"evicted": _sum("pinfold_evictions_total"), "lost": _sum("pinfold_groups_lost_total")},
    ),
    "Tier utilization": (
        "percentunit",
        {"{{process}} {{tier}}": "pinfold_tier_used_bytes / pinfold_tier_size_bytes"},
    ),
}

EVENTS: Final = SUBJECTS["Health"]
"""Metrics of rare events, whose panels show counts instead of rates."""


def _of(metric: Metric) -> tuple[str, Targets]:
    """Return the unit and the PromQL expressions of one metric's panel.

    Node metrics are filtered by a dashboard variable, because there may be many nodes.
    """
    name, labels = metric.name, ("process", *metric.labels)
    chosen = '{process=~"$process"}' if NODE in metric.of else ""
    unit = "s" if "_seconds" in name else "bytes" if "_bytes" in name else "short"
    if metric.kind == "histogram":
        shares = (0.5, 0.99) if len(metric.labels) < 2 else (0.99,)
        return unit, {
            " ".join((f"P{share * 100:g}", *map(_legend, metric.labels))): _share(
                name, share, *metric.labels, chosen=chosen
            )
            for share in shares
        }
    legend = " ".join(map(_legend, labels))
    if metric.kind == "gauge":
        return unit, {legend: name + chosen}
    if metric in EVENTS:
        return unit, {legend: _sum(name + chosen, *labels, of="increase")}
    return "Bps" if unit == "bytes" else "ops", {legend: _sum(name + chosen, *labels)}


def _legend(label: str) -> str:
    return f"{{{{{label}}}}}"


def _panel(
    number: int, title: str, about: str, unit: str, targets: Targets, top: int, at: int
) -> dict[str, Any]:
    width = WIDTH // ACROSS
    asked = [
        {"refId": chr(65 + place), "expr": targets[legend], "legendFormat": legend}
        for place, legend in enumerate(targets)
    ]
    return {
        "id": number,
        "type": "timeseries",
        "title": title,
        "description": about,
        "datasource": {"type": "prometheus", "uid": "${source}"},
        "gridPos": {
            "x": at % ACROSS * width,
            "y": top + at // ACROSS * HEIGHT,
            "w": width,
            "h": HEIGHT,
        },
        "fieldConfig": {"defaults": {"unit": unit, "min": 0}, "overrides": []},
        "targets": asked,
    }


def dashboard() -> str:
    """Return the dashboard as JSON text."""
    subjects = {"Overview": [(title, "", *shown) for title, shown in FIRST.items()]}
    subjects |= {
        title: [(each.name, each.help, *_of(each)) for each in metrics]
        for title, metrics in SUBJECTS.items()
    }
    panels: list[dict[str, Any]] = []
    top = 0
    for title, shown in subjects.items():
        panels.append(
            {
                "id": len(panels) + 1,
                "type": "row",
                "title": title,
                "gridPos": {"x": 0, "y": top, "w": WIDTH, "h": 1},
            }
        )
        for at, (name, about, unit, targets) in enumerate(shown):
            panels.append(_panel(len(panels) + 1, name, about, unit, targets, top + 1, at))
        top += 1 + -(-len(shown) // ACROSS) * HEIGHT
    source = {"name": "source", "type": "datasource", "query": "prometheus", "label": "Prometheus"}
    process = {
        "name": "process",
        "type": "query",
        "datasource": {"type": "prometheus", "uid": "${source}"},
        "query": "label_values(pinfold_up, process)",
        "refresh": 2,
        "sort": 1,
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": ["All"], "value": ["$__all"]},
    }
    page = {
        "uid": "pinfold",
        "title": "pinfold",
        "tags": ["pinfold"],
        "schemaVersion": 39,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [source, process]},
        "panels": panels,
    }
    return json.dumps(page, indent=1) + "\n"


if __name__ == "__main__":
    sys.stdout.write(dashboard())
