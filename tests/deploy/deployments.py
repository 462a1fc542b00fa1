"""The chart and the Compose file, run in containers with the settings that they render."""

import re
import shlex
import subprocess
from pathlib import Path

import yaml
from attrs import define

from tests.deploy.containers import ROOT, Container, await_ready
from tests.deploy.engine import start_engine

SERVER_USER = 1000
ENGINE_USER = 2000
GUIDE = (ROOT / "docs/operations/deployment.md").read_text()


@define
class Deployment:
    """Running servers, and an engine's container with the mount that the user is told to add."""

    directory: Container
    admin_environment: dict[str, str]
    node: Container
    engine: Container
    socket_folder: str
    keys: Path
    endpoint: str

    def start_engine(self, container, user, tenant="chat"):
        key = f"/{tenant}.key"
        container.copy_in(self.keys / f"client-{tenant}.key", key, user)
        engine = start_engine(container, user=user)
        cell, _, _ = self.endpoint.partition("=")
        engine("connect", self.endpoint, cell, key, tenant)
        return engine

    def change_keys(self, *arguments, code=0):
        options = {"user": SERVER_USER, "environment": self.admin_environment}
        self.directory.run("pinfold", "keys", *arguments, code=code, **options)


def start_compose(network, dram):
    compose = yaml.safe_load((ROOT / "deploy/compose.shared.yml").read_text())
    containers = {}
    servers = []
    for name in ("keys", "directory", "n1"):
        service = compose["services"][name]
        assert "network_mode" not in service
        container = containers[name] = network.add(name)
        for mount in service["volumes"]:
            volume, path = mount.split(":")
            assert path in (ROOT / "deploy/Containerfile").read_text(), "or root would own it"
            volume = compose["volumes"][volume].get("name", volume)
            container.mount(network.make_volume(volume, SERVER_USER), path)
        command = ["pinfold", *shlex.split(service["command"])]
        environment = service["environment"] | {"PINFOLD_NODE_DRAM": dram}
        if name == "keys":
            container.run(*command, user=SERVER_USER, environment=environment)
        else:
            servers.append(container.start(*command, user=SERVER_USER, environment=environment))
    flags = re.search(r"docker run --network (\S+) --volume (\S+):(\S+):ro", GUIDE)
    bridge, volume, path = flags.groups()
    assert bridge == compose["networks"]["default"]["name"]
    engine = network.add("engine")
    engine.mount(network.make_volume(volume), path, read_only=True)
    await_ready(*servers)
    keys = network.make_volume("keys")
    endpoint = (keys / "cells").read_text().strip()
    return Deployment(
        containers["directory"], environment, containers["n1"], engine, path, keys, endpoint
    )


def start_chart(network, dram):
    switch = re.search(r"helm install .* --set (nodes\.\S+)", GUIDE)[1]
    command = ["helm", "install", "pinfold", ROOT / "deploy/helm", "--dry-run=client", "-oyaml"]
    command += ["--kubeconfig=/dev/null", "-n", "kv", f"--set={switch},nodes.dram={dram}"]
    release = yaml.safe_load(subprocess.check_output(command))
    pods = {
        each["kind"]: each["spec"]["template"]["spec"]
        for each in yaml.safe_load_all(release["manifest"])
        if each["kind"].endswith("Set")
    }
    keys = network.make_volume("secret", SERVER_USER)
    directory = network.add("pinfold-c1-directory-0.pinfold-c1-directory.kv.svc")
    directory.mount(keys, "/keys")
    directory.run("pinfold", "site", "/keys", "--tenants=chat", user=SERVER_USER)
    leader, environment = _start_pod(network, directory, pods["StatefulSet"], "directory-0")
    node = network.add("node")
    server, _ = _start_pod(network, node, pods["DaemonSet"], "node")
    printed = yaml.safe_load(re.search(r"(?m)^  volumes:.*(\n  .*)*", release["info"]["notes"])[0])
    engine = network.add("engine")
    (mount,) = printed["containers"][0]["volumeMounts"]
    _mount_volume(network, engine, printed, mount)
    await_ready(leader, server)
    endpoint = environment["PINFOLD_CLIENT_ENDPOINTS"]
    return Deployment(directory, environment, node, engine, mount["mountPath"], keys, endpoint)


def _mount_volume(network, container, pod, mount):
    volume = {each["name"]: each for each in pod["volumes"]}.get(mount["name"], {})
    if "hostPath" in volume:  # the kubelet creates it for root
        source = network.make_volume(volume["hostPath"]["path"])
    else:
        name = "secret" if "secret" in volume else f"{container.address}-{mount['name']}"
        source = network.make_volume(name, SERVER_USER)
    container.mount(source, mount["mountPath"], read_only=mount.get("readOnly", False))


def _start_pod(network, container, pod, name):
    """Start a pod's server after its init containers, and return it with its environment."""
    assert "hostNetwork" not in pod
    (server,) = pod["containers"]
    fields = {"metadata.namespace": "kv", "status.podIP": container.address}
    environment = {}

    def expand(text):
        return re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], text)

    for variable in server["env"]:
        source = variable.get("valueFrom", {})
        if secret := source.get("secretKeyRef"):
            value = (network.make_volume("secret") / secret["key"]).read_text()
        elif source:
            value = fields.get(source["fieldRef"]["fieldPath"], f"pinfold-c1-{name}")
        else:
            value = expand(variable["value"])
        environment[variable["name"]] = value
    for init in pod.get("initContainers", ()):
        for mount in init["volumeMounts"]:
            _mount_volume(network, container, pod, mount)
        context = init["securityContext"]
        capabilities = ",+".join(["-all", *context["capabilities"]["add"]]).lower()
        limit = "setpriv", f"--bounding-set={capabilities}"
        container.run(*limit, *init["command"], user=context["runAsUser"])
    for mount in server["volumeMounts"]:
        _mount_volume(network, container, pod, mount)
    user = pod["securityContext"]["runAsUser"]
    arguments = map(expand, server["args"])
    return container.start("pinfold", *arguments, user=user, environment=environment), environment
