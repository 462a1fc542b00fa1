"""The Helm chart: rendered, installed on a real API server, and run as local processes.

There is no kubelet, so no pod has ever run. The image, probes, scheduling, DNS, IPv6, volumes,
rolling updates and enforcement of the network policy are
untested. The Prometheus Operator's objects are not checked against its schemas.
"""

import json
import os
import re
import shutil
import signal
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import yaml

import pinfold
from deploy.generate import DEPLOY, MANIFESTS, render_manifest
from pinfold.settings.sources import load
from pinfold.settings.units import parse_duration_ms
from tests.support.certificates import issue_certificate, make_tls_etcd
from tests.support.kube import needs_programs, run_control_plane
from tests.support.processes import (
    PINFOLD,
    prepend_folder_to_absolute_paths,
    random_loopback_subnet,
    suspend,
)
from tests.support.seaweed import run_seaweed
from tests.support.waiting import wait_until

pytestmark = needs_programs("helm")
CHART = [
    "pinfold",
    str(DEPLOY / "helm"),
    f"--values={Path(__file__).with_name('chart_values.yml')}",
]
PER_HOST = [
    '--set-json=cells[1].nodes={"perHost": true, "tenant": "chat", "nodeSelector": {"gpu": "yes"}}',
    "--set=networkPolicy.hostCIDRs={10.0.0.0/16}",
]


def render(*flags):
    done = subprocess.run(
        ["helm", "template", *CHART, *flags], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise ValueError(done.stderr)
    return {
        (each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(done.stdout)
    }


@pytest.mark.parametrize(
    "flag",
    [
        "--set=etcd.tlsSecret=tls",
        "--set=etcd.user=pinfold,etcd.passwordSecret=login",
        '--set-json=settings={"etcd.allow_anonymous":true}',
    ],
)
def test_remote_etcd_is_accepted_with_credentials_or_consent(flag):
    assert render("--set=etcd.endpoints={https://etcd:2379},etcd.tlsSecret=", flag)


@pytest.mark.parametrize("name", MANIFESTS)
def test_plain_manifest_is_current(name):
    assert (DEPLOY / name).read_text() == render_manifest(name), "run `make manifests`"


@pytest.mark.parametrize(
    "flags", [["--set=nodes.persistent=true"], [*PER_HOST, "--set=cells[1].nodes.hostPath=/kv"]]
)
def test_node_that_keeps_its_disk_gets_time_for_a_long_flush(flags):
    *_, node = [
        each["spec"]["template"]["spec"]
        for (kind, name), each in sorted(render(*flags).items(), key=lambda item: item[0][1])
        if kind in ("StatefulSet", "DaemonSet") and name.endswith("-node")
    ]
    variables = {each["name"]: each.get("value") for each in node["containers"][0]["env"]}
    limit_ms = parse_duration_ms(variables["PINFOLD_NODE_STOP_LIMIT"])
    assert 20 * 60_000 <= limit_ms < 1_000 * node["terminationGracePeriodSeconds"]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--set-json=etcd.endpoints=[]"], "standbys need etcd"),
        (["--set=nodes.replica=4"], "replica"),
        (["--set=cells[1].name=a"], "lists a twice"),
        (["--set=etcd.user=pinfold"], "needs etcd.passwordSecret"),
        (["--set=etcd.endpoints={http://etcd:2379},etcd.tlsSecret="], "etcd.allow_anonymous"),
        (["--set=etcd.endpoints={https://e:1},etcd.clientCertificate=false"], "allow_anonymous"),
        (["--set=nodes.perHost=true"], "set nodes.tenant"),
        (["--set=nodes.ssd=1TiB,nodes.storage=55Gi"], "nodes.storage .* is smaller"),
        (["--set=nodes.dram=6GiB,nodes.resources.limits.memory=6Gi"], "limits.memory .* too small"),
        (["--set=nodes.resources.limits.ephemeral-storage=1M"], "ephemeral-storage .* too small"),
        (["--set=nodes.dram=much"], "nodes.dram must be a size"),
        (["--set=nodes.hostPath=/mnt/kv"], "needs nodes.perHost"),
        (["--set=nodes.podLabels.app=x"], "podLabels"),
        (["--set=nodes.shareWith=chat,nodes.tenant=search"], "different tenants"),
        (PER_HOST[:1], "set networkPolicy.hostCIDRs"),
        ([*PER_HOST, "--set=nodes.perHost=true,nodes.tenant=chat"], "its own nodes.nodeSelector"),
    ],
)
def test_unusable_values_are_refused(flags, message):
    with pytest.raises(ValueError, match=message):
        render(*flags)


def render_pods(*flags):
    objects = render(*flags).items()
    return {
        name[8:]: each["spec"]["template"] for (kind, name), each in objects if kind.endswith("Set")
    }


DIRECTORIES = {"a-directory", "b-directory"}
NODES = {"a-node", "b-node"}


@pytest.mark.parametrize(
    ("change", "restarted"),
    [
        (r"settings.directory\.quotas={chat=2GiB}", DIRECTORIES),
        (r"settings.etcd\.lease=5s,settings.client\.timeout=5s", DIRECTORIES),
        ("stores.cold.capacity=2GiB", DIRECTORIES),
        ("cells[2].name=c", DIRECTORIES),
        ("cells[1].directory.replicas=2", {*DIRECTORIES, "b-node"}),
        (r"settings.node\.workers=4", NODES),
        ("stores.cold.compression=zstd", NODES),
        ("cells[1].nodes.dram=1GiB", {"b-node"}),
        ("nodes.replicas=9", set()),
        (r"settings.logging\.level=debug", DIRECTORIES | NODES),
    ],
)
def test_change_restarts_only_the_pods_that_use_it(change, restarted):
    before, after = render_pods(), render_pods(f"--set={change}")
    assert {name for name in before if before[name] != after[name]} == restarted


@pytest.mark.parametrize(
    ("values", "request_", "limit", "disk"),
    [
        ("nodes.dram=4GiB,nodes.ssd=50GiB", "6Gi", "6Gi", "55Gi"),
        ("nodes.dram=64GiB,nodes.ssd=1TiB", "70Gi", "70Gi", "1127Gi"),
        (r"settings.node\.dram=1.5 gb,nodes.ssd=2147483648", "4Gi", "4Gi", "3Gi"),
        ("nodes.resources.requests.memory=9Gi,nodes.ssd=0", "9Gi", "9Gi", "1Gi"),
        ("nodes.resources.limits.memory=1Gi,nodes.storage=1e9", "1Gi", "1Gi", "1e9"),
        ("nodes.resources.limits=null", "3Gi", None, "1Gi"),
    ],
)
def test_limits_and_volumes_follow_the_tiers(values, request_, limit, disk):
    pod = render_pods(f"--set={values}")["a-node"]["spec"]
    resources = pod["containers"][0]["resources"]
    assert resources["requests"] == {"cpu": "2", "memory": request_, "ephemeral-storage": disk}
    assert resources.get("limits", {}).get("memory") == limit
    assert pod["volumes"][-1]["emptyDir"] == {"sizeLimit": disk}


def read_settings(pod):
    variables = pod["spec"]["containers"][0]["env"]
    plain = {each["name"]: each["value"] for each in variables if "$" not in each.get("value", "$")}
    return load(environment=plain).settings


def test_split_settings_stay_valid():
    flag = '--set-json=settings={"node.heartbeat": "1m", "directory.node_lease": "5m"}'
    pods = render_pods(flag, "--set=stores.cold.compression=zstd,stores.cold.capacity=2GiB")
    assert read_settings(pods["a-node"]).stores["cold"].compression == "zstd"
    assert read_settings(pods["a-directory"]).stores["cold"].capacity_bytes == 2**31


def test_per_host_node_can_use_the_hosts_disk_and_serve_all_tenants():
    flags = "--set=cells[1].nodes.hostPath=/mnt/kv", '--set-json=settings={"node.tenant": ""}'
    pod = render_pods(*PER_HOST, *flags)["b-node"]
    (container,) = pod["spec"]["containers"]
    assert pod["spec"]["volumes"][-1]["hostPath"] == {"path": "/mnt/kv", "type": "Directory"}
    assert list(container["lifecycle"]) == ["postStart"]
    assert "ephemeral-storage" not in container["resources"]["requests"]
    assert read_settings(pod).node.tenant == ""


def test_sharing_keeps_the_network_of_existing_per_host_nodes():
    pod = render_pods(*PER_HOST, "--set=cells[1].nodes.shareWith=chat")["b-node"]
    assert pod["spec"]["hostNetwork"]
    assert read_settings(pod).node.socket_folder
    assert read_settings(pod).node.stream_port == 0


def test_network_policy_can_allow_only_fixed_ports():
    objects = render("--set=cells[0].nodes.shareWith=chat,networkPolicy.ephemeralPorts=false")
    node = read_settings(objects["DaemonSet", "pinfold-a-node"]["spec"]["template"]).node
    ports = objects["NetworkPolicy", "pinfold"]["spec"]["ingress"][0]["ports"]
    assert ports == [{"port": 7400, "endPort": 7401}, {"port": node.stream_port}]


def test_scheduling_values_reach_the_pods():
    given = yaml.safe_load(Path(__file__).with_name("chart_values.yml").read_text())["nodes"]
    for name, pod in render_pods().items():
        spec = pod["spec"]
        assert pod["metadata"]["annotations"] == given["podAnnotations"]
        assert pod["metadata"]["labels"].items() > given["podLabels"].items()
        assert given["extraEnv"][0] in spec["containers"][0]["env"]
        assert bool(spec["affinity"].pop("podAntiAffinity", None)) == (name in DIRECTORIES)
        for field in ("affinity", "topologySpreadConstraints", "priorityClassName"):
            assert spec[field] == given[field]


def test_monitoring_and_network_policy_select_every_pod():
    objects = render(*PER_HOST)
    assert objects["PrometheusRule", "pinfold"]["spec"] == yaml.safe_load(
        (DEPLOY / "alerts.yml").read_text()
    )
    dashboard = objects["ConfigMap", "pinfold-dashboard"]["data"]["pinfold.json"]
    assert dashboard == (DEPLOY / "dashboard.json").read_text()
    pods = [each["spec"]["template"] for (kind, _), each in objects.items() if kind.endswith("Set")]
    assert len(pods) == 4
    for selector in (
        objects["PodMonitor", "pinfold"]["spec"]["selector"],
        objects["NetworkPolicy", "pinfold"]["spec"]["podSelector"],
    ):
        for pod in pods:
            assert selector["matchLabels"].items() <= pod["metadata"]["labels"].items()


def define_custom_resource(kind):
    """Return a definition without a schema, in place of the Prometheus Operator's."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{kind.lower()}s.monitoring.coreos.com"},
        "spec": {
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": f"{kind.lower()}s"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }


def define_object(kind, name, labels):
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": labels}}


@pytest.mark.slow
@pytest.mark.processes
@needs_programs("etcd", "openssl", "kubectl", "kube-apiserver", "kube-controller-manager")
def test_api_server_installs_and_upgrades_the_chart(tmp_path):
    enforce, warn = (f"pod-security.kubernetes.io/{mode}" for mode in ("enforce", "warn"))
    with run_control_plane(tmp_path) as run:

        def wait_for_pods(namespace, **counts):
            def count_pods():
                pods = json.loads(run("kubectl", "get", "pods", "-n", namespace, "-ojson").stdout)
                apps = [pod["metadata"]["labels"]["app"] for pod in pods["items"]]
                return {app[8:].replace("-", "_"): apps.count(app) for app in apps}

            wait_until(lambda: count_pods() == counts, f"the pods are {counts}", 60)

        objects = [
            *map(define_custom_resource, ("PodMonitor", "PrometheusRule")),
            *(
                define_object("Namespace", name, {enforce: "restricted"})
                for name in ("kv", "plain")
            ),
            define_object("Node", "gpu-host", {"gpu": "yes"}),
            define_object("Node", "other-host", {}),
        ]
        run("kubectl", "create", "-f-", objects=objects)
        run("kubectl", "create", "priorityclass", "cache", "--value=1000")
        run("helm", "install", *CHART[:2], "-n", "kv", "--set=cells[0].name=a")
        wait_for_pods("kv", a_directory=1, a_node=3)
        run("helm", "upgrade", *CHART, "-n", "kv", "--set=nodes.replicas=5,image=pinfold:2")
        wait_for_pods("kv", a_directory=2, a_node=5, b_directory=1, b_node=1)
        # Cell b's claim template is immutable, so it must not follow.
        run("helm", "upgrade", *CHART, "-n", "kv", "--set=nodes.replicas=5,nodes.ssd=1TiB")

        # Only the host's network keeps per-host nodes from meeting the standard.
        run("kubectl", "label", "namespace", "kv", f"{enforce}-", f"{warn}=restricted")
        output = run("helm", "upgrade", *CHART, "-n", "kv", "--set=nodes.replicas=5", *PER_HOST)
        (violations,) = re.findall(r"violate PodSecurity \S+ (.*)", output.stderr)
        assert re.findall(r"(?:^|, )([\w ]+) \(", violations) == ["host namespaces"]
        wait_until(
            lambda: (
                run(
                    "kubectl",
                    "get",
                    "daemonset",
                    "-n",
                    "kv",
                    "-ojsonpath={..currentNumberScheduled}",
                ).stdout
                == "1"
            ),
            "the selected host has a node",
        )

        run("helm", "install", "shared", CHART[1], "-n", "kv", "--set=nodes.shareWith=chat")

        for path, directories in (("kubernetes", 1), ("ha/directories.yml", 2)):
            run("kubectl", "apply", "--validate=strict", "-n", "plain", "-f", DEPLOY / path)
            wait_for_pods("plain", directory=directories, node=3)


@pytest.mark.slow
@pytest.mark.processes
@needs_programs("etcd", "openssl", "kubectl", "kube-apiserver", "kube-controller-manager")
def test_upgrade_that_omits_the_ssd_size_does_not_shrink_it(tmp_path):
    layouts = {
        "ephemeral": "nodes.persistent=false",
        "persistent": "nodes.persistent=true",
        "per-host": "nodes.shareWith=chat,nodes.hostPath=/mnt/kv",
    }
    with run_control_plane(tmp_path) as run:

        def deploy(release, *flags):
            """Return the size of the SSD tier and the memory limit."""
            layout = f"--set={layouts[release]}"
            run("helm", "upgrade", "--install", release, CHART[1], layout, *flags)
            kind = "daemonset" if release == "per-host" else "statefulset"
            workload = run("kubectl", "get", kind, f"{release}-pinfold-c1-node", "-ojson").stdout
            pod = json.loads(workload)["spec"]["template"]
            limits = pod["spec"]["containers"][0]["resources"]["limits"]
            return read_settings(pod).node.ssd_bytes, limits["memory"]

        for release in layouts:
            assert deploy(release, "--set=nodes.ssd=2TiB") == (2 * 2**40, "9Gi")
            assert deploy(release) == (2 * 2**40, "9Gi")
            assert deploy(release, "--set=nodes.ssd=10GiB") == (10 * 2**30, "6Gi")
            assert deploy(release) == (50 * 2**30, "6Gi")


class ChartPod:
    """A pod with its own folder and loopback address. `secrets` holds one folder per Secret."""

    def __init__(self, name, spec, folder, addresses, secrets):
        (self.container,) = spec["containers"]
        self.name = name
        self.folder = folder / name
        self.addresses = addresses
        self.variables = {}
        fields = {"metadata.namespace": "default", "status.podIP": addresses[name]}
        for source in self.container.get("envFrom", ()):
            files = (secrets / source["secretRef"]["name"]).iterdir()
            self.variables |= {file.name: file.read_text() for file in files}
        for variable in self.container["env"]:
            source = variable.get("valueFrom", {})
            if secret := source.get("secretKeyRef"):
                value = (secrets / secret["name"] / secret["key"]).read_text()
            elif source:
                value = fields.get(source["fieldRef"]["fieldPath"], name)
            else:
                value = self.localize(variable["value"])
            self.variables[variable["name"]] = value
        volumes = {volume["name"]: volume.get("secret") for volume in spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            (target := Path(self.localize(mount["mountPath"]))).mkdir(parents=True)
            if secret := volumes.get(mount["name"]):
                source = secrets / secret["secretName"]
                everything = [{"key": name, "path": name} for name in os.listdir(source)]
                for item in secret.get("items", everything):
                    shutil.copy(source / item["key"], target / item["path"])
                    (target / item["path"]).chmod(secret["defaultMode"])
        self.environment = self.variables | {"PATH": str(PINFOLD.parent)}
        self.environment["PYTHONPATH"] = os.environ.get("PYTHONPATH", "")
        self.environment["AWS_METADATA_ENDPOINT"] = os.environ["AWS_METADATA_ENDPOINT"]

    def localize(self, text):
        """Replace variables, paths and the DNS names of the directories with local values."""
        text = re.sub(r"\$\((\w+)\)", lambda found: self.variables[found[1]], text)
        text = re.sub(
            r"(([\w-]+)-\d+)\.\2\.default\.svc", lambda found: self.addresses[found[1]], text
        )
        text = text.replace("0.0.0.0", self.addresses[self.name])
        assert not re.search(r"tcp://(?!127\.)", text)
        return (
            text
            if text.startswith("/pinfold")
            else prepend_folder_to_absolute_paths(self.folder, text)
        )

    @contextmanager
    def run_container(self):
        command = [PINFOLD, *map(self.localize, self.container["args"])]
        with subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE) as process:
            try:
                yield process
            finally:
                process.kill()

    def exec_command(self, *command):
        done = subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def run_hook(self, name):
        return self.exec_command(*self.container["lifecycle"][name]["exec"]["command"])


@pytest.mark.slow
@pytest.mark.processes
@needs_programs("etcd", "openssl", "weed")
def test_rendered_pods_run_as_processes(tmp_path):
    secrets = tmp_path / "secrets"
    subnet = random_loopback_subnet()
    issue_certificate(tmp_path / "ca", secrets / "etcd-tls")
    subprocess.run([PINFOLD, "site", secrets / "pinfold", "--tenants", "chat"], check=True)
    for folder in (secrets / "s3", tmp_path / "weed"):
        folder.mkdir()
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        (secrets / "s3" / name).write_text("dummy")
    with ExitStack() as stack:
        etcd = stack.enter_context(make_tls_etcd(tmp_path, secrets / "etcd-tls"))
        stack.enter_context(run_seaweed(tmp_path / "weed"))
        servers = f"etcd.endpoints={{{etcd.urls[0]}}},s3.endpoint={os.environ['AWS_ENDPOINT_URL']}"
        specs = {
            f"{name}-{index}": each["spec"]["template"]["spec"]
            for (kind, name), each in render(*PER_HOST, f"--set={servers}", "-n", "default").items()
            if kind.endswith("Set")
            for index in range(each["spec"].get("replicas", 1))
        }
        addresses = {name: f"{subnet}.{at}" for at, name in enumerate(specs, 1)}
        pods = {name: ChartPod(name, specs[name], tmp_path, addresses, secrets) for name in specs}
        processes = {name: stack.enter_context(pods[name].run_container()) for name in pods}
        for process in processes.values():
            assert b'"ready"' in process.stdout.readline()
        admin = pods["pinfold-a-directory-0"]
        node = pods["pinfold-a-node-0"]
        assert "used again" in node.run_hook("postStart")

        endpoints = admin.variables["PINFOLD_CLIENT_ENDPOINTS"]
        client_key = secrets / "pinfold" / "client-chat.key"
        keys = {cell: pinfold.Key("chat", "m", "r", pinfold.Layout(), cell, 1) for cell in "ab"}
        with pinfold.connect(endpoints, key=client_key, home="a") as cache:
            cache.put_cache(keys["a"], [b"a" * 9_000], node=f"a/{node.name}")
            assert "drained, 1 copy " in node.run_hook("preStop")
            assert bytes(cache.get_cache(keys["a"]).data[0]) == b"a" * 9_000
        with pinfold.connect(endpoints, key=client_key, home="b") as cache:
            group = cache.put_cache(keys["b"], [b"b" * 9_000]).group.hex()
            cache.get_cache(keys["b"])
            suspend(processes["pinfold-b-node-0"])  # so only its memory can serve
            assert bytes(cache.get_cache(keys["b"]).data[0]) == b"b" * 9_000
            processes["pinfold-b-node-0"].send_signal(signal.SIGCONT)
            assert admin.exec_command("pinfold", "--cell=b", "move", group, "cold")
            assert bytes(cache.get_cache(keys["b"]).data[0]) == b"b" * 9_000
        admin.exec_command("pinfold", "keys", "remove", "client:chat")
        for cell in "ab":

            def is_rejected(cell=cell):
                with pinfold.connect(endpoints, key=client_key, home=cell) as cache:
                    try:
                        cache.put_cache(keys[cell], [cell.encode() * 9_000])
                    except pinfold.CallFailed as failed:
                        return failed.refusal.reason == "Forbidden"

            wait_until(is_rejected, f"cell {cell} rejects the key")
        assert "cell b removed" in admin.exec_command("pinfold", "remove-cell", "b")


@pytest.mark.parametrize("own", [[], [{"key": "team", "operator": "Exists"}]])
def test_nodes_per_host_tolerate_the_gpu_taint(own):
    objects = render(*PER_HOST, f"--set-json=nodes.tolerations={json.dumps(own)}")
    gpu = {"key": "nvidia.com/gpu", "operator": "Exists", "effect": "NoSchedule"}
    for (kind, name), each in objects.items():
        if kind in ("DaemonSet", "StatefulSet") and name.endswith("-node"):
            tolerations = each["spec"]["template"]["spec"].get("tolerations", [])
            assert tolerations == ([*own, gpu] if kind == "DaemonSet" else own)
    assert any(kind == "DaemonSet" for kind, _ in objects)
