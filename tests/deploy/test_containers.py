"""The shipped deployments and the four-host guide, in namespaces. A client stands in for vLLM."""

import json
import re
import shlex

import pytest

from tests.deploy.containers import (
    REQUIREMENTS,
    ROOT,
    ContainerNetwork,
    await_ready,
    can_run_containers,
)
from tests.deploy.deployments import ENGINE_USER, start_chart, start_compose
from tests.deploy.engine import CHUNK_BYTES, start_engine
from tests.support.kube import needs_programs
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
FULL_ACCESS = ["mapped", "writable"]


@pytest.fixture
def network(tmp_path):
    if not can_run_containers():
        pytest.skip(REQUIREMENTS)
    with ContainerNetwork(tmp_path) as network:
        yield network


@pytest.mark.parametrize(
    "start", [start_compose, pytest.param(start_chart, marks=needs_programs("helm"))]
)
def test_only_the_tenants_container_gets_shared_memory(network, start, capfd):
    site = start(network, "128MiB")
    engine = site.start_engine(site.engine, ENGINE_USER)
    engine("store", "prompt")
    engine("load", "prompt")
    assert engine("list_slab_access") == FULL_ACCESS

    site.change_keys("new", "/etc/pinfold", "--role=client:other")
    other = site.start_engine(site.engine, ENGINE_USER, "other")
    other("store", "prompt")
    other("load", "prompt")
    assert engine("count_network_bytes") < CHUNK_BYTES, "both have used the socket file"
    assert other("greet_without_key", site.socket_folder) == [0, 0]
    assert other("list_slab_access") == []

    (node,) = engine("list_nodes")
    assert engine("is_admitted", node, "/chat.key")
    site.change_keys("remove", "client:other")
    site.change_keys("remove", "client:chat", code=1)
    assert "has given its shared memory to the key" in capfd.readouterr().err
    wait_until(lambda: not engine("is_admitted", node, "/chat.key"), "the node rejects the key")


def allow_only(host, ports):
    """Drop incoming connections to all other ports."""
    accepted = "iif lo", "ct state established", f"tcp dport {{ {', '.join(ports)} }}"
    rules = "".join(f"{each} accept; " for each in accepted)
    chain = f"chain input {{ type filter hook input priority 0; policy drop; {rules}}}"
    host.configure("nft", f"flush ruleset; table ip firewall {{ {chain}; }}")


def set_boot_id(container, host):
    """Make a container look as if it ran on the kernel of `host`."""
    target = container.locate("/proc/sys/kernel/random/boot_id")
    container.configure("mount", "--bind", container.write("/boot_id", host * 8), target)


@needs_programs("nft")
def test_four_host_guide_runs_as_printed(network):
    page = (ROOT / "docs/engines/vllm.md").read_text()
    guide = page.partition("## Setup on several hosts")[2].partition("\n## ")[0]
    commands = re.findall(r"(?m)^\$ (.*(?:\n    .*)*)", guide)
    create_site, run_directory, run_node, export, serve = commands
    prose = " ".join(guide.split())
    ports = re.findall(r"\d+", re.search(r"Allow TCP ports (.*?) between", prose)[1])
    files = re.findall(r"`(.*?)`", re.search(r"Copy (.*?) to `/etc/pinfold`", prose)[1])
    hosts = {name: network.add(name) for name in ("h1", "h2", "h3", "h4")}
    pod = network.add("pod")
    first = hosts["h1"]
    first.run("sh", "-c", create_site)
    for name, host in hosts.items():
        allow_only(host, ports)
        names = host.locate("/etc/hosts").read_text()
        host.write("/etc/hosts", names.replace(host.address, "127.0.1.1"))  # as on Debian
        for file in files:
            path = f"/etc/pinfold/{file.replace('NAME', name)}"
            if host is not first:
                host.copy_in(first.locate(path), path)
    servers = [first.start("sh", "-c", run_directory)]
    sizes = {"PINFOLD_NODE_DRAM": "128MiB", "PINFOLD_NODE_SSD": "128MiB"}
    options = json.loads(shlex.split(serve)[-1])["kv_connector_extra_config"]
    variable, key = export.removeprefix("export ").split("=")
    for name, host in hosts.items():
        set_boot_id(host, name)
        servers.append(host.start("sh", "-c", run_node.replace("h2", name), environment=sizes))
    # The last engine has a container of its own.
    set_boot_id(pod, "h4")
    pod.mount(hosts["h4"].locate("/etc/pinfold"), "/etc/pinfold", read_only=True)
    places = hosts | {"h4": pod}
    engines = {name: start_engine(places[name], environment={variable: key}) for name in places}
    await_ready(*servers)

    for name, engine in engines.items():
        engine("connect", options["endpoint"], options["cell"], None, options["tenant"])
        assert engine("store", name) == [f"main/{name}"]
        assert engine("list_slab_access") == FULL_ACCESS
    for engine in engines.values():
        for prompt in hosts:
            engine("load", prompt)
    for host in hosts.values():
        assert host.run("ss", "-Htn", "state", "established", f"sport = {ports[-1]}"), "no stream"

    doctor = "pinfold", "--config=/etc/pinfold/pinfold.toml", "--timeout=5s", "doctor"
    allow_only(hosts["h3"], ports[:-1])
    (failure,) = re.findall(r"(?m)^fail.*", first.run(*doctor, environment=sizes, code=1))
    assert re.search(f"no streams to h3.* port {ports[-1]}", failure)


@needs_programs("nft")
def test_streams_work_through_a_port_mapping(network, capfd):
    first = network.add("h1")
    second = network.add("h2")
    rules = "tcp dport 8401 redirect to 7401; tcp dport 8402 redirect to 7402; tcp dport 7402 drop"
    chain = f"chain mapping {{ type nat hook prerouting priority -100; {rules}; }}"
    second.configure("nft", f"table ip nat {{ {chain}; }}")
    pinfold = "pinfold", "--set=keys.allow_unauthenticated=true"
    directory = first.start(*pinfold, "directory", "--bind=:7400", "--advertise=h1:7400")
    node = [*pinfold, "node", "--name=n1", "--endpoints=h1:7400", "--dram=128MiB", "--ssd=0"]
    second.run(*node, code=2)
    assert "other hosts cannot reach this node at tcp://127.0.0.1" in capfd.readouterr().err
    node += ["--bind=:7401", "--advertise=h2:8401", "--set=node.advertise_stream_port=8402"]
    second.run(*node, "--set=node.stream_port=7401", code=1)
    assert "cannot listen on stream port 7401" in capfd.readouterr().err
    await_ready(directory, second.start(*node, "--set=node.stream_port=7402"))
    engine = start_engine(first)
    engine("connect", "main=h1:7400", "main")
    engine("store", "prompt")
    engine("load", "prompt")
    sockets = first.run("ss", "-Htni", "dport = 8402")
    assert sum(map(int, re.findall(r"bytes_received:(\d+)", sockets))) > 2 * CHUNK_BYTES
    findings = first.run("pinfold", "--endpoints=h1:7400", "--timeout=20s", "doctor")
    assert "no streams" not in findings
