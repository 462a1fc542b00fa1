"""Each fault of `ChaosCluster` takes effect, leaves other processes unaffected, and can be undone.

Only lower bounds on time are asserted.
"""

import multiprocessing
import os
import re
import socket
import subprocess
import sys
from contextlib import contextmanager
from itertools import count
from multiprocessing import forkserver
from pathlib import Path

import pytest

import pinfold
from pinfold.core.ids import group_id
from pinfold.processes.cluster import ClusterError
from pinfold.processes.probe import find_free_port
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.support.waiting import Stopwatch

pytestmark = pytest.mark.processes
NUMBERS = count()
VALUES = {"node.dram": "16MiB", "node.ssd": "16MiB", "directory.node_lease": "60s"}


@pytest.fixture(name="cluster", scope="module")
def cluster_fixture():
    forkserver.ensure_running()  # as after an earlier test, so that it lacks the cluster's path
    with ChaosCluster(ClusterOptions(nodes=("n1", "n2"), values=VALUES)) as running:
        yield running


@pytest.fixture(name="cache")
def cache_fixture(cluster):
    cluster.wait_until(
        lambda: all(
            line.ready and all(symptom.subject for symptom in line.symptoms)
            for line in cluster.status().nodes
        )
    )
    with pinfold.connect(cluster.endpoint) as connection:
        yield connection


def put_group(cache, size=100, **options):
    key = pinfold.Key("t", "m", "1", pinfold.Layout(), str(next(NUMBERS)), 1)
    cache.put_cache(key, [b"x" * size], **options)
    return key


@contextmanager
def assert_takes_at_least(seconds):
    stopwatch = Stopwatch()
    yield
    assert stopwatch.elapsed_s >= seconds


@pytest.mark.parametrize(
    ("a", "b", "one_way"), [("n1", "client", False), ("client", "n1", True), ("n1", "client", True)]
)
def test_partition_also_blocks_shared_memory_reads(cluster, cache, a, b, one_way):
    blocked = put_group(cache, node="n1")
    spared = put_group(cache, node="n2")
    cache.get_many([blocked, blocked])
    with cluster.partition(a, b, one_way=one_way):
        with pytest.raises(pinfold.CallFailed):
            cache.get_cache(blocked, timeout_ms=200)
        assert cache.get_cache(spared).data
        assert cluster.connect("other").get_cache(blocked).data
    assert cache.get_cache(blocked).data


def test_latency_bandwidth_and_dns_faults_slow_reads(cluster, cache):
    key = put_group(cache, 300_000, node="n1")
    with cluster.latency("n1", ms=150), assert_takes_at_least(0.3):
        cache.get_cache(key)
    with cluster.limit_bandwidth("n1", bytes_per_s=1e6), assert_takes_at_least(0.3):
        cache.get_cache(key)
    with cluster.slow_dns("n1", ms=300), assert_takes_at_least(0.3):
        cluster.connect().get_cache(key)


def test_hung_dns_lookup_does_not_stall_other_nodes(cluster, cache):
    slow = put_group(cache, node="n1")
    spared = put_group(cache, node="n2")
    with cluster.slow_dns("n1", ms=600_000):
        fresh = cluster.connect()
        with pytest.raises(pinfold.CallFailed):
            fresh.get_cache(slow, timeout_ms=200)
        assert fresh.get_cache(spared).data


def test_disk_faults_delay_or_block_ssd_reads(cluster, cache):
    slow, hung = (put_group(cache, node="n1", tier=pinfold.Tier.SSD) for _ in range(2))
    with cluster.slow_disk("n1", ms=100), assert_takes_at_least(0.1):
        cache.get_cache(slow)
    with cluster.hang_disk("n1"):
        with pytest.raises(pinfold.CallFailed):
            cache.get_cache(hung, timeout_ms=200)
        assert cache.get_cache(put_group(cache, node="n1")).data
    assert cache.get_cache(hung).data


def test_hung_store_does_not_stall_the_ssd(cluster, cache):
    spared, *moved = (put_group(cache, node="n1", tier=pinfold.Tier.SSD) for _ in range(12))
    with cluster.hang_disk("shared"):
        for key in moved:
            cache.move_cache(key, "shared")
        assert cache.get_cache(spared).data
        assert not list((cluster.data / "stores").rglob("*.blocks"))
    cluster.wait_until(lambda: list((cluster.data / "stores").rglob("*.blocks")))


def test_full_disk_fault_fails_writes_until_healed(cluster, cache):
    key = put_group(cache, node="n2")
    with cluster.fill_disk("shared"):
        cache.move_cache(key, "shared")
        cluster.wait_until(lambda: "No space left" in cluster.member("n2").log_file.read_text())
    with cluster.fill_disk("directory"), pytest.raises(pinfold.CallFailed):
        put_group(cache, timeout_ms=300)
    again = [(pinfold.Key("t", "m", "1", pinfold.Layout(), "again", 1), [b"x"])]
    cluster.wait_until(lambda: not isinstance(cache.put_many(again)[0], Exception))


def test_put_to_a_full_disk_goes_to_another_node(cluster, cache):
    put_group(cache, node="n1")
    with cluster.fill_disk("n2"):
        assert (
            cache.get_cache(put_group(cache, node="n2", tier=pinfold.Tier.SSD)).route.node == "n1"
        )
        cluster.wait_until(
            lambda: (
                "disk is full"
                in [symptom.detail for line in cluster.status().nodes for symptom in line.symptoms]
            )
        )


def test_external_process_can_be_partitioned_and_restarted(cluster):
    port = find_free_port()
    server = (
        f"import socket\ns = socket.create_server(('127.0.0.1', {port}))\n"
        "while True: s.accept()[0].send(b'hi')"
    )
    first_pid = cluster.spawn("db", [sys.executable, "-I", "-c", server], port=port).pid
    address = tuple(cluster.address("db").split(":"))
    with (
        cluster.partition("db") as fault,
        socket.create_connection(address, timeout=0.2) as connection,
    ):
        with pytest.raises(TimeoutError):
            connection.recv(2)
        fault.heal()
        connection.settimeout(30)
        assert connection.recv(2) == b"hi"
    with pytest.raises(pinfold.WorldError, match="need a running Python process"):
        cluster.hang_disk("db")
    cluster.kill("db")
    cluster.heal()
    assert cluster.member("db").pid not in (0, first_pid)


def test_invalid_fault_arguments_are_rejected(cluster):
    for fault in (cluster.partition, cluster.kill, cluster.hang_disk):
        with pytest.raises(ValueError, match=r"unknown name 'n9'.*n1, n2"):
            fault("n9")
    with pytest.raises(ValueError, match="positive"):
        cluster.latency("n1", ms=-1)
    with pytest.raises(ValueError, match="invalid process name"):
        cluster.environment("../x")


READER = """
from pinfold import CallFailed, connect
with connect({endpoint!r}) as cache:
    cache.get_cache({spared!r})
    try:
        cache.get_cache({blocked!r}, timeout_ms=1_000)
    except CallFailed:
        raise SystemExit(7)
"""


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver", "subprocess"])
def test_partition_reaches_child_processes(cluster, cache, method):
    spared = group_id(put_group(cache, node="n2"))
    blocked = group_id(put_group(cache, node="n1"))
    source = READER.format(endpoint=cluster.endpoint, spared=spared, blocked=blocked)
    with cluster.partition("n1", "client"):
        if method == "subprocess":
            assert subprocess.call([sys.executable, "-c", source]) == 7
        else:
            child = multiprocessing.get_context(method).Process(target=exec, args=(source, {}))
            child.start()
            child.join()
            assert child.exitcode == 7


def test_client_without_the_agent_fails_a_network_fault(cluster, cache):
    group = group_id(put_group(cache, node="n1"))
    source = READER.format(endpoint=cluster.endpoint, spared=group, blocked=group)
    command = [sys.executable, "-E", "-c", source + "    input('connected')"]
    fault = cluster.partition("n1", "client")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout.read(9) == b"connected"
        with pytest.raises(ClusterError, match=f"cannot reach process {child.pid}"):
            fault.heal()
        with pytest.raises(ClusterError, match=f"cannot reach process {child.pid}"):
            cluster.partition("n1")
        child.communicate(b"\n")
    cluster.partition("n1", "client").heal()
    assert cache.get_cache(group).data


def test_process_and_disk_faults_run_with_shared_memory():
    path = os.environ.get("PYTHONPATH")
    options = ClusterOptions(nodes=("n1",), stores=(), values=VALUES)
    with ChaosCluster(options, shared_memory=True) as local:
        cache = local.connect()
        key = put_group(cache, 1 << 20)
        node = local.member("n1").pid
        local.wait_until(lambda: cache.get_cache(key) and list_memfds(node) & list_memfds("self"))
        with pytest.raises(ClusterError, match="shared memory bypasses"):
            local.partition("n1")
        with local.fill_disk("n1"), pytest.raises(pinfold.CallFailed):
            put_group(cache, tier=pinfold.Tier.SSD, timeout_ms=1_000)
        local.kill("n1")
        with pytest.raises(pinfold.CallFailed):
            put_group(cache, timeout_ms=300)
    assert os.environ.get("PYTHONPATH") == path


def list_memfds(pid):
    """Return the inodes of the shared memory that a process has mapped."""
    return set(re.findall(r"(\d+) +/memfd:", Path(f"/proc/{pid}/maps").read_text()))


def test_missing_extra_is_named():
    source = "import sys; sys.modules['zmq'] = None; from pinfold.testing import ChaosCluster"
    done = subprocess.run([sys.executable, "-E", "-c", source], capture_output=True, check=False)
    assert b"[server,testing]" in done.stderr.splitlines()[-1]
