"""The picture of the dashboard: a cluster under load, one of whose nodes is killed, as Prometheus answers the panels of
`deploy/dashboard.json`. Not Grafana draws them here, but `pinfold/job/plot.py`.

    python docs/dashboard.py 1 > build/dashboard.html          # ten minutes; the first section, by default all
    chromium --headless --hide-scrollbars --window-size=1300,1165 --screenshot=docs/dashboard.png build/dashboard.html

Needs Prometheus on the PATH (Debian: prometheus).
"""

from __future__ import annotations

import json
import random
import re
import shutil
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pinfold
from pinfold.job import plot
from pinfold.metrics.page import Page
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.processes.probe import free_port

DEPLOY = Path(__file__).resolve().parent.parent / "deploy"
SECONDS, KILLED, BACK = 600, 240, 420
STEP = 5
"""Prometheus looks so often, in seconds."""
VALUES = {"node.dram": "32MiB", "node.ssd": "64MiB", "directory.absent_limit": "1m"}
"""So small that it is full, and so hasty that groups are given up, in a few minutes."""
UNITS = {
    "percentunit": (1, ""), "s": (1_000, "ms"), "bytes": (2**-20, "MiB"), "Bps": (2**-20, "MiB/s"), "ops": (1, "per second"),
    "short": (1, ""),
}  # fmt: skip


def ask(endpoint: str, until: float) -> None:
    """An engine that looks for the K/V of its prompts, some of which are much more frequent than others, or else makes them."""
    layout, blocks = pinfold.Layout(), [bytes(64 << 10)] * 8
    with pinfold.connect(endpoint) as cache:
        while time.monotonic() < until:
            time.sleep(0.08)
            key = pinfold.Key("docs", "model", "1", layout, f"prompt {int(random.paretovariate(0.25)) % 10_000}", len(blocks))
            try:
                cache.get_cache(key)
            except pinfold.CallFailed:
                time.sleep(0.05)
                try:
                    cache.put_cache(key, blocks)
                except pinfold.CallFailed as refused:
                    print(refused, file=sys.stderr)


def run(watched: str) -> None:
    with LocalCluster(ClusterOptions(values=VALUES)) as cluster, Page(watched, cluster.figures), ThreadPoolExecutor(4) as engines:
        until = time.monotonic() + SECONDS
        asking = [engines.submit(ask, cluster.endpoint, until) for _ in range(4)]
        time.sleep(KILLED)
        cluster.kill("n2")
        time.sleep(BACK - KILLED)
        cluster.restart("n2")
        for each in asking:
            each.result()


@contextmanager
def prometheus(folder: Path, watched: str) -> Iterator[str]:
    """Its address, with the files of `deploy/`."""
    config = re.sub(r"targets: .*", f'targets: ["{watched}"]', (DEPLOY / "prometheus.yml").read_text())
    (folder / "prometheus.yml").write_text(config.replace("15s", f"{STEP}s"))
    shutil.copy(DEPLOY / "alerts.yml", folder)
    address = f"127.0.0.1:{free_port()}"
    files = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data"]
    with subprocess.Popen(["prometheus", *files, f"--web.listen-address={address}"], stderr=subprocess.DEVNULL) as process:
        try:
            yield f"http://{address}"
        finally:
            process.terminate()


def lines(url: str, target: dict[str, str], end: float, per: float) -> Iterator[plot.Series]:
    """What Prometheus answers to one expression, over minutes. Where it had nothing, a line has a gap."""
    expression = target["expr"].replace("$__rate_interval", f"{4 * STEP}s").replace("$process", ".*")
    asked = urllib.parse.urlencode({"query": expression, "start": end - SECONDS, "end": end, "step": STEP})
    with urllib.request.urlopen(f"{url}/api/v1/query_range?{asked}", timeout=30) as answer:
        found = json.load(answer)["data"]["result"]
    for each in found:
        values = {round(at - end + SECONDS): float(value) * per for at, value in each["values"]}
        name = re.sub(r"{{(\w+)}}", lambda label, of=each["metric"]: of.get(label[1], ""), target["legendFormat"])
        yield plot.Series(name, [(at / 60, values.get(at, float("nan"))) for at in range(0, SECONDS + 1, STEP)])


def panel(url: str, shown: dict[str, Any], end: float) -> str:
    kind = shown["fieldConfig"]["defaults"]["unit"]
    per, unit = UNITS[kind]
    series = [line for target in shown["targets"] for line in lines(url, target, end, per)]
    top = max((y for line in series for _, y in line.points if y == y), default=0) or 1
    marks = [plot.Mark(KILLED / 60, "n2 is killed"), plot.Mark(BACK / 60, "n2 is back")]
    title = f"{shown['title']}{unit and f', {unit}'}"
    return plot.line_chart(title, series, "minutes", top, percent=kind == "percentunit", marks=marks)


def draw(url: str, end: float, sections: int) -> str:
    """The first `sections` of the dashboard, as a page."""
    found: list[tuple[str, list[str]]] = []
    for shown in json.loads((DEPLOY / "dashboard.json").read_text())["panels"]:
        if shown["type"] == "row":
            found.append((shown["title"], []))
        elif len(found) <= sections:
            found[-1][1].append(panel(url, shown, end))
    parts = [part for title, figures in found[:sections] for part in (f"<h2>{title}</h2>", plot.charts(figures))]
    return plot.page("pinfold", "A cluster under load. One of its three nodes is killed, and is back three minutes later.", parts)


def main() -> None:
    watched = f"127.0.0.1:{free_port()}"
    with TemporaryDirectory() as folder, prometheus(Path(folder), watched) as url:
        run(watched)
        print(draw(url, time.time(), int(sys.argv[1]) if sys.argv[1:] else 1_000))


if __name__ == "__main__":
    main()
