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

import pinfold
from pinfold.cli.calls import CliConnection
from pinfold.core import commands
from pinfold.settings.units import parse_duration_ms
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.deploy.test_deploy import DEPLOY
from tests.support.processes import (
    FAST,
    PINFOLD,
    make_cli_runner,
    prepend_folder_to_absolute_paths,
    random_loopback_subnet,
)
from tests.support.waiting import wait_until

FILES = sorted((DEPLOY / "kubernetes").iterdir())
MANIFESTS = [manifest for file in FILES for manifest in yaml.safe_load_all(file.read_text())]
PODS = {
    manifest["metadata"]["name"]: manifest["spec"]["template"]["spec"]
    for manifest in MANIFESTS
    if manifest["kind"] == "StatefulSet"
}
NODES = ("pinfold-node-0", "pinfold-node-1")


def test_manifests_match_the_kubernetes_schemas() -> None:
    validate = pytest.importorskip(
        "kubernetes_validate", reason="not installed: pip install kubernetes-validate"
    )
    for manifest in MANIFESTS:
        validate.validate(manifest, "1.34", strict=True)


def read_stop_limit_ms() -> int:
    (container,) = PODS["pinfold-node"]["containers"]
    variables = {each["name"]: each.get("value") for each in container["env"]}
    return parse_duration_ms(variables["PINFOLD_NODE_STOP_LIMIT"])


def test_node_grace_period_covers_drain_and_flush() -> None:
    pod = PODS["pinfold-node"]
    (flag,) = [
        arg
        for arg in pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
        if "timeout" in arg
    ]
    assert (
        pod["terminationGracePeriodSeconds"] * 1_000
        > parse_duration_ms(flag.partition("=")[2]) + read_stop_limit_ms()
    )


@pytest.mark.parametrize("name", PODS)
def test_pod_ports_services_and_mounts_are_consistent(name: str) -> None:
    (container,) = PODS[name]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert {
        container[probe]["httpGet"]["port"] for probe in container if probe.endswith("Probe")
    } <= ports.keys()
    for flag in ("--bind", "--metrics"):
        assert any(
            arg.startswith(flag) and arg.endswith(f":{port}")
            for arg in container["args"]
            for port in ports.values()
        )
    (service,) = (
        manifest["spec"]
        for manifest in MANIFESTS
        if manifest["kind"] == "Service" and manifest["metadata"]["name"] == name
    )
    assert service["selector"] == {"app": name}
    assert [port["port"] for port in service["ports"]] == [ports["pinfold"]]
    assert {mount["name"] for mount in container["volumeMounts"]} == {"keys", "data"}


def test_prometheus_scrapes_the_metrics_port_of_each_pod() -> None:
    """Debian's promtool lacks Kubernetes support, so the test reads the configuration itself."""
    standalone, kubernetes = (
        yaml.safe_load((DEPLOY / name).read_text())
        for name in ("prometheus.yml", "prometheus-kubernetes.yml")
    )
    (standalone_job,) = standalone["scrape_configs"]
    (job,) = kubernetes["scrape_configs"]
    assert (kubernetes["rule_files"], job["job_name"]) == (
        standalone["rule_files"],
        standalone_job["job_name"],
    ), "the alerts refer to this job name"
    pod_pattern, port_pattern = (re.compile(rule["regex"]) for rule in job["relabel_configs"])
    for name, pod in PODS.items():
        assert pod_pattern.fullmatch(name)
        assert [
            port["containerPort"]
            for port in pod["containers"][0]["ports"]
            if port_pattern.fullmatch(port["name"])
        ] == [9400]


class Pod:
    """A pod of a StatefulSet, with its own folder and loopback address.

    `names` maps the name of every pod to its address.
    """

    def __init__(self, name: str, stateful_set: str, folder: Path, names: dict[str, str]) -> None:
        (self.container,) = PODS[stateful_set]["containers"]
        self.name = name
        self.folder = folder / name
        self.names = names
        self.environment = os.environ | {"PATH": f"{PINFOLD.parent}:{os.environ['PATH']}"}
        for variable in self.container["env"]:
            fields = {"metadata.name": name, "status.podIP": names[name]}
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            self.environment[variable["name"]] = self.substitute_local_values(value)
        secrets = {
            volume["name"]: volume["secret"]
            for volume in PODS[stateful_set]["volumes"]
            if "secret" in volume
        }
        for mount in self.container["volumeMounts"]:
            mount_path = Path(self.substitute_local_values(mount["mountPath"]))
            sub_path = mount.get("subPath", mount.get("subPathExpr"))
            (mount_path if sub_path is None else mount_path.parent).mkdir(
                parents=True, exist_ok=True
            )
            if sub_path is not None:
                mount_path.write_bytes(
                    (folder / "keys" / self.substitute_local_values(sub_path)).read_bytes()
                )
            for item in secrets.get(mount["name"], {}).get("items", ()):
                (mount_path / item["path"]).write_bytes(
                    (folder / "keys" / item["key"]).read_bytes()
                )
        for key in self.folder.rglob("*.key"):
            key.chmod(0o440)  # the mode of a secret volume

    def substitute_local_values(self, text: str) -> str:
        """Replace variables, paths and the directory's service name in `text` with local values.

        Pod names are not replaced, because in Kubernetes they do not resolve until postStart ends.
        """
        text = re.sub(r"\$\((\w+)\)", lambda found: self.environment[found[1]], text).replace(
            "0.0.0.0", self.names[self.name]
        )
        text = text.replace("//pinfold-directory:", f"//{self.names['pinfold-directory']}:")
        assert not re.search(r"tcp://(?!127\.)", text)
        return prepend_folder_to_absolute_paths(self.folder, text)

    @contextmanager
    def run_container(self, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
        command = [PINFOLD, *map(self.substitute_local_values, self.container["args"]), *flags]
        with subprocess.Popen(command, env=self.environment) as process:
            try:
                yield process
            finally:
                process.kill()

    def exec_command(self, *command: str) -> str:
        """Run a command as `kubectl exec` or a lifecycle hook would, and return its output."""
        return subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=60, check=True
        ).stdout

    def run_hook(self, name: str) -> str:
        return self.exec_command(*self.container["lifecycle"][name]["exec"]["command"])


@pytest.mark.processes
def test_pod_hooks_drain_a_node_and_restore_it_on_restart(tmp_path: Path) -> None:
    subnet = random_loopback_subnet()
    names = {name: f"{subnet}.{at}" for at, name in enumerate(("pinfold-directory", *NODES), 1)}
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

    def node_statuses() -> dict[str, Any]:
        return {
            line["node"]: line
            for line in json.loads(directory.exec_command("pinfold", "status", "--json"))["nodes"]
        }

    with directory.run_container(), ExitStack() as stack:
        first_process, _ = [
            stack.enter_context(node.run_container("--dram=16MiB", "--ssd=64MiB"))
            for node in nodes.values()
        ]
        for node in nodes.values():
            assert "used again" in node.run_hook("postStart")
        (tmp_path / "file").write_bytes(bytes(range(256)) * 400)
        (group,) = json.loads(
            directory.exec_command(
                "pinfold", "put", str(tmp_path / "file"), "--node", first.name, "--json"
            )
        )["groups"]
        assert "drained, 1 copy " in first.run_hook("preStop")
        first_process.terminate()
        assert first_process.wait(60) == 0
        directory.exec_command("pinfold", "get", group["group"], "--output", str(tmp_path / "back"))
        assert (tmp_path / "back").read_bytes() == (tmp_path / "file").read_bytes()
        with first.run_container("--dram=16MiB", "--ssd=64MiB"):
            first.run_hook("postStart")
            wait_until(
                lambda: node_statuses()[first.name]["ready"], "the node accepts groups again"
            )
            assert not node_statuses()[first.name]["draining"]


def test_stop_hook_knows_that_the_disk_ends_with_the_pod() -> None:
    (container,) = PODS["pinfold-node"]["containers"]
    assert {"name": "PINFOLD_NODE_EPHEMERAL", "value": "true"} in container["env"]


def test_stop_that_cannot_drain_is_limited_to_a_minute() -> None:
    (container,) = PODS["pinfold-node"]["containers"]
    (stall,) = re.findall(r"--stall=(\w+)", str(container["lifecycle"]["preStop"]))
    assert parse_duration_ms(stall) + read_stop_limit_ms() <= 50_000
    for probe in ("livenessProbe", "startupProbe"):
        assert container[probe]["terminationGracePeriodSeconds"] <= 60


@pytest.mark.processes
@pytest.mark.server_warns("not permitted for the key's role")
def test_drain_waits_only_while_it_advances(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        ChaosCluster(ClusterOptions(nodes=("n1",), stores=(), keys=True, values=FAST)) as cluster,
        pinfold.connect(cluster.endpoint, key=cluster.keys_folder / "admin.key") as cache,
    ):
        keys = [pinfold.Key("t", "m", "r", pinfold.Layout(), str(n), 1) for n in range(4)]
        holds = [cache.put_cache(key, [b"kv"], keep_pin=True).hold for key in keys]
        polls = []
        send_query = CliConnection.send_query

        def release_one_and_poll(conn: CliConnection, query: Any, *args: Any) -> Any:
            """Each poll takes 20 s of the command's clock. The last pin is never released."""
            if isinstance(query, commands.Await):
                polls.append(20_000)
                if len(holds) > 1:
                    cache.unpin_cache(holds.pop())
                    wait_until(
                        lambda: cache.status().nodes[0].copies == len(holds), "it is evicted"
                    )
            return send_query(conn, query, *args)

        drain = make_cli_runner(
            capfd,
            [
                "--endpoints",
                cluster.endpoint,
                f"--key={cluster.keys_folder}/node-n1.key",
                "drain",
                "n1",
                "--wait",
                "--set=node.ephemeral=true",
            ],
        )
        with monkeypatch.context() as patch:
            patch.setattr(CliConnection, "send_query", release_one_and_poll)
            patch.setattr("pinfold.cli.drain.monotonic_ms", lambda: sum(polls))
            patch.setattr("pinfold.cli.waits.monotonic_ms", lambda: sum(polls))
            patch.setattr("pinfold.cli.drain.STALL_POLL_MS", 300)
            assert "1 copy is left" in drain("--timeout=9m", "--stall=30s", code=None).err
        assert len(polls) == 5
        assert "still draining" in drain("--timeout=2s", code=None).err
        cache.close()
        cluster.kill("directory")
        assert drain("--timeout=9m", "--stall=300ms", code=None).code
