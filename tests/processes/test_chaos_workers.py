"""The chaos kit keeps track of a spawned program's workers, and of faults that miss it."""

import os
import re
import signal
import subprocess
import sys
from contextlib import nullcontext

import pytest

from pinfold import CallFailed
from pinfold.processes.cluster import ClusterError
from pinfold.processes.probe import find_free_port
from pinfold.testing import ChaosCluster, ClusterOptions
from pinfold.testing.chaos import cluster as cluster_module
from pinfold.testing.chaos.reach import check_servers_were_reached
from pinfold.testing.chaos.workers import Program
from pinfold.transport.resolver import Resolver
from tests.support.embed_hosts import ROOT, make_key
from tests.support.processes import is_running, read_state
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes

ENGINE = """
trap 'exit 0' TERM
worker='trap "" TERM; touch "$0/$$.pid"; exec sleep 600'
env -i PATH="$PATH" sh -c "$worker" "$0" &  # only its group shows whose it is
setsid sh -c "$worker" "$0" &  # only its environment does
parent='setsid sh -c "$1" "$0" & wait'
env -i PATH="$PATH" sh -c "$parent" "$0" "$worker" &  # only its parent does
until rm "$0/crash" 2>/dev/null; do sleep 0.05; done
exit 1
"""
WORKERS = 3
SERVER = (
    "import socket, sys; s = socket.create_server(('127.0.0.1', int(sys.argv[1])))\n"
    "while True: s.accept()"
)


def list_running(pids):
    return [pid for pid in pids if is_running(pid)]


@pytest.fixture
def cluster():
    with ChaosCluster(ClusterOptions(nodes=(), stores=())) as cluster:
        yield cluster


def spawn_engine(cluster, name="engine"):
    """Return the process IDs of its workers."""
    folder = cluster.data / name
    cluster.spawn(name, ["sh", "-c", ENGINE, folder])
    wait_until(lambda: len(list(folder.glob("*.pid"))) == WORKERS, "the workers start")
    return [int(file.stem) for file in folder.glob("*.pid")]


def crash(cluster):
    (cluster.data / "engine" / "crash").touch()
    wait_until(lambda: not cluster.member("engine").alive, "the engine crashes")


@pytest.mark.parametrize(
    ("has_crashed", "call"),
    [
        (False, "kill"),
        (False, "terminate"),
        (False, "restart"),
        (True, "kill"),
        (True, "restart"),
    ],
)
def test_workers_end_with_their_program_and_no_others(cluster, monkeypatch, has_crashed, call):
    monkeypatch.setattr(cluster_module, "WORKER_GRACE_S", 0.1)
    workers = spawn_engine(cluster)
    others = spawn_engine(cluster, "other")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=cluster.environment("engine")) as own:
        if has_crashed:
            crash(cluster)
            assert list_running(workers) == workers
        getattr(cluster, call)("engine")
        assert list_running([*workers, *others, own.pid]) == [*others, own.pid]


@pytest.mark.parametrize("call", ["heal", "stop"])
def test_workers_of_a_crashed_program_do_not_outlast_it(cluster, call):
    workers = spawn_engine(cluster)
    crash(cluster)
    getattr(cluster, call)()
    assert list_running(workers) == []
    assert "killed the remaining workers of engine" in cluster.format_report()


def test_pause_suspends_all_workers(cluster):
    workers = spawn_engine(cluster)
    cluster.pause("engine")
    wait_until(lambda: set(map(read_state, workers)) == {"T"}, "the workers stop")
    cluster.resume("engine")
    wait_until(lambda: set(map(read_state, workers)) == {"S"}, "the workers continue")


def test_terminated_worker_may_finish_after_the_main_process(cluster, monkeypatch):
    monkeypatch.setattr(cluster_module, "WORKER_GRACE_S", 60)
    worker = "trap 'sleep 0.3; touch saved; exit' TERM; touch ready; while :; do sleep 0.05; done"
    folder = cluster.data / "engine"
    cluster.spawn("engine", ["sh", "-c", 'cd "$0"; sh -c "$1" & wait', folder, worker])
    wait_until((folder / "ready").exists, "the worker starts")
    cluster.terminate("engine")
    assert (folder / "saved").exists()


def test_group_id_of_an_exited_program_stays_reserved(cluster):
    job = cluster.spawn("job", ["true"])
    wait_until(lambda: not job.alive, "the job ends")
    os.killpg(job.process.pid, 0)
    with pytest.raises(ClusterError, match="not running"):
        cluster.kill("job")
    cluster.stop()
    with pytest.raises(ProcessLookupError):
        os.killpg(job.process.pid, 0)


@pytest.mark.parametrize("has_exited", [False, True])
def test_stop_leaves_nothing_of_a_program_without_workers(has_exited):
    resolver = Resolver.current
    with ChaosCluster(ClusterOptions(nodes=(), stores=())) as cluster:
        process = cluster.spawn("job", ["true"] if has_exited else ["sleep", "600"]).process
        if has_exited:
            process.wait()
        folder = cluster.data
    assert process.returncode == (0 if has_exited else -signal.SIGKILL)
    assert "remaining workers" not in cluster.format_report()
    assert not folder.exists()
    assert Resolver.current is resolver


def test_process_that_outlasts_sigkill_fails_the_stop_after_its_cleanup(monkeypatch):
    with ChaosCluster(ClusterOptions(nodes=(), stores=(), stop_ms=50)) as cluster:
        process = cluster.spawn("job", ["sleep", "600"]).process
        folder = cluster.data
        monkeypatch.setattr(Program, "send_signal", lambda *_: None)  # as if it hung in the kernel
        try:
            with pytest.raises(ClusterError, match="a process of job did not exit"):
                cluster.stop()
        finally:
            process.kill()
            process.wait()
    assert not folder.exists()


def spawn_server(cluster, name):
    port = find_free_port()
    cluster.spawn(name, [sys.executable, "-S", "-c", SERVER, port], port=port)


@pytest.mark.parametrize(
    "inject",
    [
        lambda cluster: cluster.partition("db"),
        lambda cluster: cluster.partition("client"),
        lambda cluster: cluster.latency("client", "db", ms=1),
        lambda cluster: cluster.limit_bandwidth("db", "client", bytes_per_s=1, one_way=True),
    ],
)
def test_network_fault_needs_an_address_by_its_end(cluster, inject):
    spawn_server(cluster, "db")
    with pytest.raises(ClusterError, match=r"no effect on db.*address\('db'\)"):
        inject(cluster).heal()
    with inject(cluster):
        cluster.address("db")


def test_fault_need_not_reach_a_server_that_it_does_not_name(cluster):
    spawn_server(cluster, "db")
    spawn_server(cluster, "helper")
    cluster.spawn("job", ["true"])
    cluster.address("db")
    cluster.partition("client").heal()
    cluster.partition("job", "client").heal()
    with pytest.raises(ClusterError, match="no effect on helper,"):
        cluster.partition("job").heal()
    cluster.partition(["db", "helper"])
    with pytest.raises(ClusterError, match="no effect on helper,"):
        cluster.stop()


def test_fault_that_had_no_effect_does_not_hide_a_failure():
    def fail():
        with ChaosCluster(ClusterOptions(nodes=(), stores=())) as cluster:
            spawn_server(cluster, "db")
            cluster.partition("db")
            raise KeyError

    with pytest.raises(KeyError):
        fail()


@pytest.mark.parametrize(
    ("named", "pair", "links", "missed"),
    [
        ("app *", ("app", "*"), [("app", "db")], ""),
        ("app *", ("*", "app"), [("app", "db")], ""),
        ("app *", ("app", "*"), [("job", "db")], "helper"),
        ("app *", ("*", "app"), [("job", "db")], "helper"),
        ("app job", ("app", "job"), [], ""),
        ("db helper", ("db", "helper"), [], "db, helper"),
    ],
)
def test_missed_servers_are_named_unless_a_fault_reaches_another(named, pair, links, missed):
    arguments = {"db", "helper"}, set(named.split()), {pair}, set(links)
    first, _, _ = missed.partition(",")
    refusal = pytest.raises(ClusterError, match=rf"on {missed}, whose.*address\('{first}'\)")
    with refusal if missed else nullcontext():
        check_servers_were_reached(*arguments)


def test_node_that_the_guide_adds_is_subject_to_faults():
    guide = (ROOT / "docs" / "chaos.md").read_text(encoding="utf-8")
    names = {}
    exec(re.search(r"# test_new_node\.py\n(.*?)```", guide, re.DOTALL)[1], names)  # noqa: S102
    options = ClusterOptions(nodes=("n1",), values={"node.dram": "64MiB", "node.ssd": "64MiB"})
    with ChaosCluster(options) as cluster:
        names["test_new_node"](cluster)
        cache = cluster.connect()
        cache.put_cache(make_key(1), [b"kv"], node="n4")
        with cluster.partition("n4", "client"), pytest.raises(CallFailed):
            cache.get_cache(make_key(1), timeout_ms=300)


KILLED_TEST = """
import os, pathlib, sys
from pinfold.testing import ChaosCluster, ClusterOptions
data = pathlib.Path(sys.argv[1], "data")
with ChaosCluster(ClusterOptions(nodes=(), stores=(), data=data)) as cluster:
    cluster.spawn("engine", ["sh", "-c", sys.argv[2], sys.argv[1]])
    if sys.argv[3] == "forks":
        os.fork()
    print("spawned", flush=True)
    sys.stdin.read()
    os._exit(0)
"""


@pytest.mark.parametrize(("kill", "forks"), [(os.killpg, ""), (os.kill, "forks")])
def test_workers_end_with_a_killed_test(tmp_path, kill, forks):
    """A fork of the test outlives it, and keeps its pipes open."""
    command = [sys.executable, "-c", KILLED_TEST, tmp_path, ENGINE, forks]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, start_new_session=True, **pipes) as test:
        assert test.stdout.readline().startswith(b"spawned")
        wait_until(lambda: len(list(tmp_path.glob("*.pid"))) == WORKERS, "the workers start")
        workers = [int(file.stem) for file in tmp_path.glob("*.pid")]
        kill(test.pid, signal.SIGKILL)
        wait_until(lambda: not list_running(workers), "the workers end")
