"""The Kubernetes manifests. Their pods run as local processes, using the commands in the
manifests.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from pinfold.settings import NODE_DEFAULTS
from pinfold.settings.units import parse_duration_ms
from tests.deploy.test_deploy import DEPLOY
from tests.support.processes import PINFOLD, below, network, until

FILES = sorted((DEPLOY / "kubernetes").iterdir())
THINGS = [thing for file in FILES for thing in yaml.safe_load_all(file.read_text())]
PODS = {
    thing["metadata"]["name"]: thing["spec"]["template"]["spec"]
    for thing in THINGS
    if thing["kind"] == "StatefulSet"
}
NODES = ("pinfold-node-0", "pinfold-node-1")


def test_their_schemas_take_them() -> None:
    validate = pytest.importorskip(
        "kubernetes_validate", reason="not installed: pip install kubernetes-validate"
    )
    for thing in THINGS:
        validate.validate(thing, "1.34", strict=True)


def test_a_node_has_the_time_to_be_emptied_and_to_write_down_the_rest() -> None:
    pod = PODS["pinfold-node"]
    (flag,) = [
        word
        for word in pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
        if "timeout" in word
    ]
    assert (
        pod["terminationGracePeriodSeconds"] * 1_000
        > parse_duration_ms(flag.partition("=")[2]) + NODE_DEFAULTS.stop_ms
    )


@pytest.mark.parametrize("name", PODS)
def test_what_is_named_is_there(name: str) -> None:
    (container,) = PODS[name]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert {
        container[probe]["httpGet"]["port"] for probe in container if probe.endswith("Probe")
    } <= ports.keys()
    for flag in ("--bind", "--metrics"):
        assert any(
            word.startswith(flag) and word.endswith(f":{port}")
            for word in container["args"]
            for port in ports.values()
        )
    (service,) = (
        thing["spec"]
        for thing in THINGS
        if thing["kind"] == "Service" and thing["metadata"]["name"] == name
    )
    assert service["selector"] == {"app": name}
    assert [port["port"] for port in service["ports"]] == [ports["pinfold"]]
    assert {mount["name"] for mount in container["volumeMounts"]} == {"keys", "data"}


def test_prometheus_finds_the_metrics_of_each_pod() -> None:
    """Debian's promtool lacks Kubernetes support, so the test reads the configuration itself."""
    alone, here = (
        yaml.safe_load((DEPLOY / name).read_text())
        for name in ("prometheus.yml", "prometheus-kubernetes.yml")
    )
    (own,), (job,) = alone["scrape_configs"], here["scrape_configs"]
    assert (here["rule_files"], job["job_name"]) == (alone["rule_files"], own["job_name"]), (
        "the alerts refer to this job name"
    )
    of_pod, of_port = (re.compile(rule["regex"]) for rule in job["relabel_configs"])
    for name, pod in PODS.items():
        assert of_pod.fullmatch(name)
        assert [
            port["containerPort"]
            for port in pod["containers"][0]["ports"]
            if of_port.fullmatch(port["name"])
        ] == [9400]


class Pod:
    """A pod of a StatefulSet, with its own folder and loopback address.

    `names` maps the name of every pod to its address.
    """

    def __init__(self, name: str, of: str, folder: Path, names: dict[str, str]) -> None:
        (self.container,) = PODS[of]["containers"]
        self.name, self.folder, self.names = name, folder / name, names
        self.environment = os.environ | {"PATH": f"{PINFOLD.parent}:{os.environ['PATH']}"}
        for variable in self.container["env"]:
            fields = {"metadata.name": name, "status.podIP": names[name]}
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            self.environment[variable["name"]] = self.moved(value)
        secrets = {
            volume["name"]: volume["secret"] for volume in PODS[of]["volumes"] if "secret" in volume
        }
        for mount in self.container["volumeMounts"]:
            there, part = (
                Path(self.moved(mount["mountPath"])),
                mount.get("subPath", mount.get("subPathExpr")),
            )
            (there if part is None else there.parent).mkdir(parents=True, exist_ok=True)
            if part is not None:
                there.write_bytes((folder / "keys" / self.moved(part)).read_bytes())
            for item in secrets.get(mount["name"], {}).get("items", ()):
                (there / item["path"]).write_bytes((folder / "keys" / item["key"]).read_bytes())
        for key in self.folder.rglob("*.key"):
            key.chmod(0o440)  # the mode of a secret volume

    def moved(self, text: str) -> str:
        """Expand variables, paths and the directory's service name.

        Pod names do not resolve before postStart ends.
        """
        text = re.sub(r"\$\((\w+)\)", lambda found: self.environment[found[1]], text).replace(
            "0.0.0.0", self.names[self.name]
        )
        text = text.replace("//pinfold-directory:", f"//{self.names['pinfold-directory']}:")
        assert not re.search(r"tcp://(?!127\.)", text)
        return below(self.folder, text)

    @contextmanager
    def runs(self, *more: str) -> Iterator[subprocess.Popen[bytes]]:
        command = [PINFOLD, *map(self.moved, self.container["args"]), *more]
        with subprocess.Popen(command, env=self.environment) as process:
            try:
                yield process
            finally:
                process.kill()

    def does(self, *command: str) -> str:
        """Run a command as `kubectl exec` or a lifecycle hook would, and return its output."""
        return subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=60, check=True
        ).stdout

    def hook(self, name: str) -> str:
        return self.does(*self.container["lifecycle"][name]["exec"]["command"])


@pytest.mark.processes
def test_a_node_is_emptied_before_it_stops_and_is_used_again_when_it_is_back(
    tmp_path: Path,
) -> None:
    ours = network()
    names = {name: f"{ours}.{at}" for at, name in enumerate(("pinfold-directory", *NODES), 1)}
    address = f"tcp://{names['pinfold-directory']}:7400"
    cluster = (
        "keys",
        "cluster",
        str(tmp_path / "keys"),
        "--nodes",
        ",".join(NODES),
        "--endpoints",
        address,
    )
    subprocess.run([PINFOLD, *cluster], check=True, timeout=60)
    directory = Pod("pinfold-directory", "pinfold-directory", tmp_path, names)
    nodes = {name: Pod(name, "pinfold-node", tmp_path, names) for name in NODES}
    first = nodes[NODES[0]]

    def status() -> dict[str, Any]:
        return {
            line["node"]: line
            for line in json.loads(directory.does("pinfold", "status", "--json"))["nodes"]
        }

    with directory.runs(), ExitStack() as stack:
        one, _ = [
            stack.enter_context(node.runs("--dram=16MiB", "--ssd=64MiB")) for node in nodes.values()
        ]
        for node in nodes.values():
            assert "used again" in node.hook("postStart")
        (tmp_path / "file").write_bytes(bytes(range(256)) * 400)
        (group,) = json.loads(
            directory.does("pinfold", "put", str(tmp_path / "file"), "--node", first.name, "--json")
        )["groups"]
        assert "drained, 1 copies" in first.hook("preStop")
        one.terminate()
        assert one.wait(60) == 0
        directory.does("pinfold", "get", group["group"], "--output", str(tmp_path / "back"))
        assert (tmp_path / "back").read_bytes() == (tmp_path / "file").read_bytes()
        with first.runs("--dram=16MiB", "--ssd=64MiB"):
            first.hook("postStart")
            until(lambda: status()[first.name]["ready"], "the node accepts groups again")
            assert not status()[first.name]["draining"]
