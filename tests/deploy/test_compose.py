"""The Compose file. Its services run without a container engine, using the commands in the file."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from pinfold.settings.units import parse_duration_ms
from tests.deploy.test_deploy import DEPLOY, dashboard_queries, require_tool
from tests.support.processes import (
    PINFOLD,
    prepend_folder_to_absolute_paths,
    random_loopback_subnet,
)
from tests.support.waiting import wait_until

COMPOSE = yaml.safe_load((DEPLOY / "compose.yml").read_text())
SERVICES: dict[str, dict[str, Any]] = COMPOSE["services"]


def service_mounts(service: str) -> dict[str, str]:
    """Return a service's volumes, as a map from container path to source."""
    split = (mount.split(":") for mount in SERVICES[service].get("volumes", ()))
    return {mount_path: source for source, mount_path, *_ in split}


class ComposeHost:
    """A local stand-in for the containers: all services share one folder and one loopback
    address.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.address = f"{random_loopback_subnet()}.1"
        for service in SERVICES:
            for mount_path, source in service_mounts(service).items():
                local_path = Path(self.rewrite_paths_and_addresses(mount_path))
                if not source.startswith("./"):
                    local_path.mkdir(parents=True, exist_ok=True)
                    continue
                local_path.parent.mkdir(parents=True, exist_ok=True)
                config_text = self.rewrite_paths_and_addresses((DEPLOY / source).read_text())
                local_path.write_text(
                    re.sub(r"for: \d+m", "for: 0s", config_text).replace("15s", "1s")
                )

    def rewrite_paths_and_addresses(self, text: str) -> str:
        """Rewrite the absolute paths and loopback addresses in `text` to the test's folder and
        address.
        """
        return prepend_folder_to_absolute_paths(self.folder, text).replace(
            "127.0.0.1", self.address
        )

    def service_environment(self, service: str) -> dict[str, str]:
        return os.environ | {
            name: self.rewrite_paths_and_addresses(value)
            for name, value in SERVICES[service].get("environment", {}).items()
        }

    @contextmanager
    def run_service(self, service: str) -> Iterator[subprocess.Popen[bytes]]:
        program = PINFOLD if SERVICES[service]["image"] == "pinfold" else require_tool(service)
        command = [
            program,
            *shlex.split(self.rewrite_paths_and_addresses(SERVICES[service]["command"])),
        ]
        with (self.folder / f"{service}.log").open("w") as log:
            process = subprocess.Popen(
                command, stdout=log, stderr=log, env=self.service_environment(service)
            )
        try:
            yield process
        finally:
            process.kill()
            process.wait(30)

    @property
    def prometheus_url(self) -> str:
        (address,) = re.findall(
            r"listen-address=(\S+)",
            self.rewrite_paths_and_addresses(SERVICES["prometheus"]["command"]),
        )
        return f"http://{address}"

    def query_prometheus(self, expression: str) -> list[dict[str, Any]]:
        """Return the result of a Prometheus query, or [] while Prometheus is not up yet."""
        query = urllib.parse.urlencode({"query": expression})
        try:
            with urllib.request.urlopen(
                f"{self.prometheus_url}/api/v1/query?{query}", timeout=5
            ) as response:
                found: list[dict[str, Any]] = json.load(response)["data"]["result"]
                return found
        except urllib.error.HTTPError as error:
            error.close()
            return []
        except OSError:
            return []

    def firing_alerts(self) -> set[str]:
        """Leave out slow commits: without its delay, one slow sync of the host fires that alert."""
        query = 'ALERTS{alertstate="firing", alertname!="PinfoldSlowCommits"}'
        return {each["metric"]["alertname"] for each in self.query_prometheus(query)}


def test_compose_entrypoint_and_mounts_exist() -> None:
    containerfile = (DEPLOY / "Containerfile").read_text()
    assert f'ENTRYPOINT ["/opt/pinfold/bin/{PINFOLD.name}"]' in containerfile
    for service in SERVICES:
        for mount_path, source in service_mounts(service).items():
            if source.startswith("./"):
                assert (DEPLOY / source).is_file()
            else:
                assert source in COMPOSE["volumes"]
            if SERVICES[service]["image"] == "pinfold":
                assert mount_path in containerfile, "otherwise a new volume belongs to root"


@pytest.mark.parametrize("name", ["compose.yml", "compose.shared.yml"])
def test_node_ends_a_long_flush_before_compose_kills_it(name: str) -> None:
    services = yaml.safe_load((DEPLOY / name).read_text())["services"]
    for node in services["n1"], services["n2"]:
        limit_ms = parse_duration_ms(node["environment"]["PINFOLD_NODE_STOP_LIMIT"])
        assert 20 * 60_000 <= limit_ms < parse_duration_ms(node["stop_grace_period"])
        assert "directory" in node["depends_on"]


def test_compose_image_is_built_once_and_never_pulled():
    policies = {
        name: ("build" in each, each["pull_policy"])
        for name, each in SERVICES.items()
        if each["image"] == "pinfold"
    }
    assert policies.pop("keys") == (True, "build")
    assert set(policies.values()) == {(False, "never")}


@pytest.mark.parametrize("name", ["compose.yml", "compose.shared.yml"])
def test_docker_compose_accepts_the_file(name: str) -> None:
    found = shutil.which("docker-compose")
    if found is None:
        pytest.skip("docker-compose is not installed")
    subprocess.run([found, "--file", DEPLOY / name, "config", "--quiet"], timeout=60, check=True)


def test_grafana_provisioning_finds_prometheus_and_dashboard() -> None:
    """Grafana is not available here, so this checks the format that its documentation specifies."""
    files = {
        mount_path: yaml.safe_load((DEPLOY / source).read_text())
        for mount_path, source in service_mounts("grafana").items()
    }
    (source,) = files["/etc/grafana/provisioning/datasources/pinfold.yml"]["datasources"]
    assert source.keys() <= {"name", "type", "access", "url", "isDefault", "jsonData"}
    assert (
        f"--web.listen-address={source['url'].removeprefix('http://')}"
        in SERVICES["prometheus"]["command"]
    )
    (provider,) = files["/etc/grafana/provisioning/dashboards/pinfold.yml"]["providers"]
    assert provider.keys() <= {"name", "type", "options"}
    (dashboard,) = (
        page
        for mount_path, page in files.items()
        if mount_path.startswith(f"{provider['options']['path']}/")
    )
    variable, *_ = dashboard["templating"]["list"]
    assert (variable["type"], variable["query"]) == ("datasource", source["type"])


@pytest.mark.processes
def test_compose_stack_fires_alerts_when_a_node_is_killed(tmp_path: Path) -> None:
    """Uses the shipped files, with shorter alert delays and scrape intervals.

    Also checks that Prometheus accepts the query of every dashboard panel.
    """
    require_tool("prometheus")
    host = ComposeHost(tmp_path)
    with host.run_service("keys") as keys:
        assert keys.wait(60) == 0, (tmp_path / "keys.log").read_text()
    with (
        host.run_service("directory") as directory,
        host.run_service("n1") as n1,
        host.run_service("n2") as n2,
        host.run_service("prometheus"),
    ):
        wait_until(
            lambda: len(host.query_prometheus("pinfold_ready == 1")) == 3,
            "Prometheus sees all processes ready",
        )
        (tmp_path / "file").write_bytes(bytes(10_000))
        for args in (["put", tmp_path / "file"], ["ls"], ["status"]):
            subprocess.run(
                [PINFOLD, *args], env=host.service_environment("directory"), timeout=60, check=True
            )
        wait_until(
            lambda: host.query_prometheus("pinfold_groups == 1"), "Prometheus sees the group"
        )
        wait_until(lambda: host.firing_alerts() == set(), "no alert fires")
        n2.kill()
        wait_until(
            lambda: host.query_prometheus('pinfold:failing_node{part="lease"}'), "the lease ends"
        )
        wait_until(lambda: host.firing_alerts() == {"PinfoldDown"}, "only the cause's alert fires")
        for expression in dashboard_queries():
            query = urllib.parse.urlencode({"query": expression})
            with urllib.request.urlopen(
                f"{host.prometheus_url}/api/v1/query?{query}", timeout=5
            ) as response:
                assert json.load(response)["status"] == "success", expression
        for process in (n1, directory):
            process.terminate()
            assert process.wait(60) == 0
