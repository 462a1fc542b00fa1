"""What a local cluster passes to its children, and in which order it stops them."""

import fcntl
import json
import os
import select
import subprocess
import tomllib
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGTERM
from types import SimpleNamespace

import pytest

from pinfold.loops.node.stopping import StopResult
from pinfold.processes import cluster as cluster_module
from pinfold.processes import local_etcd, probe
from pinfold.processes.cells import LocalCells
from pinfold.processes.cluster import ClusterOptions, LocalCluster, ServiceCluster
from pinfold.processes.etcd_certificate import provide_certificate
from pinfold.processes.serving import NODES_FD_VARIABLE
from pinfold.processes.stopping import load_stop_result, save_stop_result
from tests.support.open_files import read_descriptors


class Child:
    """Stands for a process that is ready at once, and exits when its parent waits for that."""

    pid = -1
    returncode = None

    def __init__(self, events, command, pass_fds, env, **_):
        self.events = events
        self.command = command
        self.environment = env
        self.descriptors = {fd: os.dup(fd) for fd in pass_fds}
        self.name = "etcd"
        self.on_signal = lambda _number: None
        if "--ready-file" in command:
            ready_file = Path(command[command.index("--ready-file") + 1])
            ready_file.write_text(json.dumps({"endpoint": command[command.index("--bind") + 1]}))
            self.name = ready_file.stem

    def poll(self):
        return self.returncode

    def send_signal(self, number):
        self.events.append((self.name, number))
        self.on_signal(number)

    def wait(self, _timeout_s):
        if self.returncode is None:
            self.returncode = 0
            self.events.append((self.name, "exit"))
            for fd in self.descriptors.values():
                os.close(fd)

    def list_ends_of(self, pipe):
        return [
            fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE
            for fd in self.descriptors.values()
            if os.path.sameopenfile(fd, pipe)
        ]


@pytest.fixture(autouse=True)
def events(monkeypatch):
    """Replace all children, and list their signals and exits."""
    events = []
    double = SimpleNamespace(
        Popen=lambda command, **options: Child(events, command, **options),
        DEVNULL=subprocess.DEVNULL,
        TimeoutExpired=subprocess.TimeoutExpired,
    )
    monkeypatch.setattr(cluster_module, "subprocess", double)
    monkeypatch.setattr(LocalCluster, "wait_ready", lambda _: None)
    monkeypatch.setattr(local_etcd, "shutil", SimpleNamespace(which=str))
    monkeypatch.setattr(probe, "describe_connect_failure", lambda _: "")
    return events


def make_options(data, **options):
    return ClusterOptions(nodes=("n1",), stores=(), data=data, **options)


def poll_pipe(fd):
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    return dict(poller.poll(0)).get(fd, 0)


@pytest.mark.parametrize(("is_temporary", "stop_signal"), [(False, SIGTERM), (True, SIGKILL)])
def test_stop_wakes_each_process_and_begins_with_the_nodes(
    events, tmp_path, is_temporary, stop_signal
):
    with LocalCluster(make_options(None if is_temporary else tmp_path)):
        pass
    steps = SIGCONT, stop_signal, "exit"
    assert events == [(name, step) for name in ("n1", "directory") for step in steps]


def test_nodes_of_all_cells_are_signaled_before_one_is_awaited(events, tmp_path):
    with LocalCells(2, make_options(tmp_path)):
        pass
    assert events[: events.index(("n1", "exit"))].count(("n1", SIGTERM)) >= 2


def test_directory_of_up_follows_the_stop_of_the_nodes_through_a_pipe(tmp_path):
    pytest.importorskip("cryptography")
    with ServiceCluster(make_options(tmp_path, etcd_members=1)) as cluster:
        directory, node, etcd = (
            cluster.member(name).process for name in ("directory", "n1", "etcd1")
        )
        pipe = directory.descriptors[int(directory.environment[NODES_FD_VARIABLE])]
        pipe_name = Path(f"/proc/self/fd/{pipe}").readlink()
        ends = [child.list_ends_of(pipe) for child in (directory, node, etcd)]
        assert ends == [[os.O_RDONLY], [os.O_WRONLY], []]
        states = [poll_pipe(pipe)]

        def note_state(number):
            if number == SIGTERM:
                states.append(poll_pipe(pipe))

        node.on_signal = directory.on_signal = note_state
    assert states == [0, select.POLLIN, select.POLLIN | select.POLLHUP]
    assert pipe_name not in read_descriptors().values()


def test_restarted_node_has_no_stop_result_of_its_predecessor(tmp_path):
    with LocalCluster(make_options(tmp_path)) as cluster:
        ready_file = cluster.nodes["n1"].ready_file
        save_stop_result(ready_file, StopResult(0, 0, is_failure=False))
        cluster.restart("n1")
        assert load_stop_result(ready_file) is None


def start_with_etcd(kind, data, keys):
    """Return the cluster's etcd settings, and the flags of its etcd."""
    with kind(make_options(data, etcd_members=1, keys=keys)) as cluster:
        settings = tomllib.loads(cluster.config_file.read_text())["etcd"]
        return settings, cluster.member("etcd1").process.command


@pytest.mark.parametrize("keys", [True, False])
def test_open_etcd_gets_consent_only_in_a_cluster_with_keys(tmp_path, keys):
    settings, flags = start_with_etcd(LocalCluster, tmp_path, keys)
    (url,) = settings.pop("endpoints")
    assert f"--listen-client-urls={url}" in flags
    assert settings == ({"allow_anonymous": True} if keys else {})


def test_etcd_of_up_and_its_clients_share_one_certificate(tmp_path):
    pytest.importorskip("cryptography")
    settings, flags = start_with_etcd(ServiceCluster, tmp_path, keys=True)
    cert_file, key_file = map(str, provide_certificate(tmp_path))
    (url,) = settings.pop("endpoints")
    assert url.startswith("https://")
    assert settings == {"ca_file": cert_file, "cert_file": cert_file, "key_file": key_file}
    required = f"--listen-client-urls={url}", "--client-cert-auth", "--peer-client-cert-auth"
    assert set(required) <= set(flags)
