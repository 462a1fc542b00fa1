"""The Prometheus and Grafana files: all metric names exist, and each alert fires and is
documented.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from pinfold.metrics import METRICS
from pinfold.metrics.dashboard import render_dashboard

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
ALERT_TESTS = Path(__file__).with_name("alerts_test.yml")
ALERTS = (DEPLOY / "alerts.yml").read_text()
NAME = re.compile(r"(?<!vllm:)\bpinfold_[a-z_]+[a-z]\b")


def tool(name: str) -> str:
    """Return the path of a Prometheus program, or skip the test if it is not installed."""
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed (Debian: prometheus)")
    return found


def check(*arguments: str | Path) -> None:
    done = subprocess.run(
        [tool("promtool"), *arguments], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr


def asked() -> list[str]:
    """Return the dashboard's queries, expanded as Grafana does when all processes are selected."""
    found = [
        target["expr"]
        for panel in json.loads(render_dashboard())["panels"]
        for target in panel.get("targets", ())
    ]
    return [expr.replace("$__rate_interval", "1m").replace("$process", ".*") for expr in found]


def test_no_name_is_dead() -> None:
    alive, families = {"pinfold_up"}, {metric.name for metric in METRICS}
    for metric in METRICS:
        alive |= (
            {f"{metric.name}_{part}" for part in ("bucket", "count", "sum")}
            if metric.kind == "histogram"
            else {metric.name}
        )
    texts = [path.read_text() for path in (*DEPLOY.glob("*.yml"), ALERT_TESTS)]
    assert {
        name for text in (*texts, *asked()) for name in NAME.findall(text) if name not in alive
    } == set()
    told = {name for path in ROOT.glob("docs/**/*.md") for name in NAME.findall(path.read_text())}
    assert told - alive - families == set()


def test_the_dashboard_is_made_from_the_names() -> None:
    made = "run python -m pinfold.metrics.dashboard > deploy/dashboard.json"
    assert (DEPLOY / "dashboard.json").read_text() == render_dashboard(), made
    titles = {panel["title"] for panel in json.loads(render_dashboard())["panels"]}
    assert {metric.name for metric in METRICS} <= titles


def test_prometheus_understands_each_panel(tmp_path: Path) -> None:
    rules = [{"record": f"panel:{at}", "expr": expr} for at, expr in enumerate(asked())]
    (tmp_path / "panels.yml").write_text(
        json.dumps({"groups": [{"name": "panels", "rules": rules}]})
    )
    check("check", "rules", tmp_path / "panels.yml")


def test_each_alarm_rings_when_it_should_and_only_then(tmp_path: Path) -> None:
    check("check", "config", DEPLOY / "prometheus.yml")
    for file in (DEPLOY / "alerts.yml", ALERT_TESTS):
        shutil.copy(file, tmp_path)
    check("test", "rules", tmp_path / ALERT_TESTS.name)


def test_each_alarm_is_in_the_run_book_and_rings_in_the_test() -> None:
    alarms = re.findall(r"alert: (\w+)", ALERTS)
    book = (ROOT / "docs" / "operations" / "troubleshooting.md").read_text()
    assert re.findall(r"^\| `(Pinfold\w+)` \|", book, re.MULTILINE) == alarms
    assert set(re.findall(r'alertname="(\w+)"', ALERT_TESTS.read_text())) == set(alarms)
