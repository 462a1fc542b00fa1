"""Stretches a recorded fault to many minutes, and evaluates the shipped rules with promtool."""

import json
import re
import subprocess
import tempfile
from collections import defaultdict
from pathlib import Path

from pinfold.metrics.endpoint import MetricsEndpoint
from tests.alerts.recording import Sample

RULES = Path(__file__).parents[2] / "deploy" / "alerts.yml"
SCRAPE_S = 15
QUIET_SCRAPES = 40
AGES = ("pinfold_oldest_purge_seconds",)
"""Gauges that grow like counters while a fault lasts."""


def _scrape(samples: list[Sample]) -> tuple[list[dict[str, float]], set[str]]:
    """Return each sample's series, with one target per process, and which series are gauges."""
    scrapes = []
    gauges = set()
    rules = RULES.read_text()
    with MetricsEndpoint("127.0.0.1:0", lambda: samples[len(scrapes)][1]) as endpoint:
        for _ in samples:
            values = {}
            for family in endpoint.collect():
                for each in [each for each in family.samples if each.name in rules]:
                    labels = {"job": "pinfold", "instance": each.labels["process"], **each.labels}
                    text = ",".join(f"{key}={json.dumps(value)}" for key, value in labels.items())
                    values[name := f"{each.name}{{{text}}}"] = float(each.value)
                    if family.type == "gauge" and family.name not in AGES:
                        gauges.add(name)
            # A process that does not respond fails its scrape.
            for process, counters in samples[len(scrapes)][1].items():
                target = f'job="pinfold",instance="{process}"'
                values = {key: n for key, n in values.items() if counters or target not in key}
                values[name := f"up{{{target}}}"] = float(bool(counters))
                gauges.add(name)
            scrapes.append(values)
    return scrapes, gauges


def _stretch(samples: list[Sample], minutes: float) -> dict[str, list[object]]:
    """Repeat the fault's gauges and continue its counters' rates, between two quiet periods."""
    (before, *during), gauges = _scrape(samples)
    seconds = samples[-1][0] - samples[1][0]
    series = defaultdict(list)
    for name in set(before).union(*during):
        quiet = last = before.get(name, "stale")
        known = [each[name] for each in during if name in each]
        series[name] += [quiet] * QUIET_SCRAPES
        for at in range(int(minutes * 60 / SCRAPE_S)):
            value = during[at % len(during)].get(name, "stale")
            if name not in gauges and value != "stale":
                value = last = known[0] + (known[-1] - known[0]) / seconds * SCRAPE_S * at
            series[name].append(value)
        series[name] += [last] * QUIET_SCRAPES
    return series


def list_fired_alerts(samples: list[Sample], minutes: float) -> set[str]:
    """Return the alerts that fire during or after a fault, each with the part that it names."""
    inputs = [
        {"series": name, "values": " ".join(map(str, values))}
        for name, values in _stretch(samples, minutes).items()
    ]
    query = {
        "expr": 'max_over_time(ALERTS{alertstate="firing"}[2h])',
        "eval_time": f"{int(60 * minutes) + (2 * QUIET_SCRAPES - 1) * SCRAPE_S}s",
    }
    test = {"interval": f"{SCRAPE_S}s", "input_series": inputs, "promql_expr_test": [query]}
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump(
            {"rule_files": [str(RULES)], "evaluation_interval": f"{SCRAPE_S}s", "tests": [test]},
            file,
        )
        file.flush()
        command = ["promtool", "test", "rules", file.name]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    # promtool prints the samples that a test did not expect, and this one expects none.
    output = done.stdout + done.stderr
    fired = set()
    for text in re.findall(r"\{(alertname=.*?)\}", output):
        labels = dict(re.findall(r'(\w+)="(.*?)"', text))
        part = labels.get("link") or labels.get("name") or labels.get("process", "")
        part = re.sub(r"client \S+", "client", part)
        fired.add(f"{labels['alertname'].removeprefix('Pinfold')} {part}".strip())
    assert bool(fired) == bool(done.returncode), output
    return fired
