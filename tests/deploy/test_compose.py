"""The Compose file. Its services run without a container engine, using the commands in the file."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.deploy.test_deploy import DEPLOY, asked, tool
from tests.support.processes import PINFOLD, below, network, until

COMPOSE = yaml.safe_load((DEPLOY / "compose.yml").read_text())
SERVICES: dict[str, dict[str, Any]] = COMPOSE["services"]


def mounts(service: str) -> dict[str, str]:
    """Return a service's volumes, as a map from container path to source."""
    split = (mount.split(":") for mount in SERVICES[service].get("volumes", ()))
    return {place: source for source, place, *_ in split}


class Machine:
    """Stands in for all containers, with one folder and one private loopback address."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.address = f"{network()}.1"
        for service in SERVICES:
            for place, source in mounts(service).items():
                here = Path(self.moved(place))
                if not source.startswith("./"):
                    here.mkdir(parents=True, exist_ok=True)
                    continue
                here.parent.mkdir(parents=True, exist_ok=True)
                patient = self.moved((DEPLOY / source).read_text())
                here.write_text(re.sub(r"for: \d+m", "for: 0s", patient).replace("15s", "1s"))

    def moved(self, text: str) -> str:
        """Rewrite the absolute paths and loopback addresses in `text` to this host's."""
        return below(self.folder, text).replace("127.0.0.1", self.address)

    def environment(self, service: str) -> dict[str, str]:
        return os.environ | {
            name: self.moved(value)
            for name, value in SERVICES[service].get("environment", {}).items()
        }

    @contextmanager
    def runs(self, service: str) -> Iterator[subprocess.Popen[bytes]]:
        program = PINFOLD if SERVICES[service]["image"] == "pinfold" else tool(service)
        command = [program, *shlex.split(self.moved(SERVICES[service]["command"]))]
        with (self.folder / f"{service}.log").open("w") as log:
            process = subprocess.Popen(
                command, stdout=log, stderr=log, env=self.environment(service)
            )
        try:
            yield process
        finally:
            process.kill()
            process.wait(30)

    @property
    def prometheus(self) -> str:
        (where,) = re.findall(
            r"listen-address=(\S+)", self.moved(SERVICES["prometheus"]["command"])
        )
        return f"http://{where}"

    def asked(self, expression: str) -> list[dict[str, Any]]:
        """Return the result of a Prometheus query, or [] while Prometheus is not up yet."""
        query = urllib.parse.urlencode({"query": expression})
        try:
            with urllib.request.urlopen(
                f"{self.prometheus}/api/v1/query?{query}", timeout=5
            ) as answer:
                found: list[dict[str, Any]] = json.load(answer)["data"]["result"]
                return found
        except OSError:
            return []

    def ringing(self) -> set[str]:
        return {each["metric"]["alertname"] for each in self.asked('ALERTS{alertstate="firing"}')}


def test_what_is_built_and_mounted_is_there() -> None:
    made = (DEPLOY / "Containerfile").read_text()
    assert f'ENTRYPOINT ["/opt/pinfold/bin/{PINFOLD.name}"]' in made
    for service in SERVICES:
        for place, source in mounts(service).items():
            if source.startswith("./"):
                assert (DEPLOY / source).is_file()
            else:
                assert source in COMPOSE["volumes"]
            if SERVICES[service]["image"] == "pinfold":
                assert place in made, "otherwise a new volume belongs to root"


def test_the_image_is_built_once_and_never_pulled():
    ours = {
        name: ("build" in each, each["pull_policy"])
        for name, each in SERVICES.items()
        if each["image"] == "pinfold"
    }
    assert ours.pop("keys") == (True, "build")
    assert set(ours.values()) == {(False, "never")}


def test_compose_takes_it() -> None:
    found = shutil.which("docker-compose")
    if found is None:
        pytest.skip("docker-compose is not installed")
    subprocess.run(
        [found, "--file", DEPLOY / "compose.yml", "config", "--quiet"], timeout=60, check=True
    )


def test_grafana_finds_prometheus_and_the_dashboard() -> None:
    """Grafana is not available here, so this checks the format that its documentation specifies."""
    there = {
        place: yaml.safe_load((DEPLOY / source).read_text())
        for place, source in mounts("grafana").items()
    }
    (source,) = there["/etc/grafana/provisioning/datasources/pinfold.yml"]["datasources"]
    assert source.keys() <= {"name", "type", "access", "url", "isDefault", "jsonData"}
    assert (
        f"--web.listen-address={source['url'].removeprefix('http://')}"
        in SERVICES["prometheus"]["command"]
    )
    (provider,) = there["/etc/grafana/provisioning/dashboards/pinfold.yml"]["providers"]
    assert provider.keys() <= {"name", "type", "options"}
    (shown,) = (
        page for place, page in there.items() if place.startswith(f"{provider['options']['path']}/")
    )
    chosen, _ = shown["templating"]["list"]
    assert (chosen["type"], chosen["query"]) == ("datasource", source["type"])


@pytest.mark.processes
def test_metrics_arrive_each_panel_is_answered_and_alarms_ring_when_a_node_is_killed(
    tmp_path: Path,
) -> None:
    """Uses the shipped files, with shorter alert delays and scrape intervals.

    Also checks that Prometheus accepts the query of every dashboard panel.
    """
    tool("prometheus")
    machine = Machine(tmp_path)
    with machine.runs("keys") as keys:
        assert keys.wait(60) == 0, (tmp_path / "keys.log").read_text()
    with (
        machine.runs("directory") as directory,
        machine.runs("n1") as n1,
        machine.runs("n2") as n2,
        machine.runs("prometheus"),
    ):
        until(
            lambda: len(machine.asked("pinfold_ready == 1")) == 3,
            "Prometheus sees all processes ready",
        )
        (tmp_path / "file").write_bytes(bytes(10_000))
        for words in (["put", tmp_path / "file"], ["ls"], ["status"]):
            subprocess.run(
                [PINFOLD, *words], env=machine.environment("directory"), timeout=60, check=True
            )
        until(lambda: machine.asked("pinfold_groups == 1"), "Prometheus sees the group")
        until(lambda: machine.ringing() == set(), "no alert fires")
        n2.kill()
        until(lambda: machine.ringing() == {"PinfoldDown", "PinfoldNodeAway"}, "both alerts fire")
        for expression in asked():
            query = urllib.parse.urlencode({"query": expression})
            with urllib.request.urlopen(
                f"{machine.prometheus}/api/v1/query?{query}", timeout=5
            ) as response:
                assert json.load(response)["status"] == "success", expression
        for process in (n1, directory):
            process.terminate()
            assert process.wait(60) == 0
