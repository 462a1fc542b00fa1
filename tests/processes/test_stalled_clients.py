"""Client processes with access keys that stall or are killed in the middle of a transfer."""

import os
import sys
from itertools import count

import pytest

from pinfold.settings import keys
from pinfold.testing import ChaosCluster, ClusterOptions
from pinfold.transport.base import MIB
from tests.support import stalling_client
from tests.support.processes import LONG_LEASE, SHORT_INTERVALS, poll_purge
from tests.support.slabs import read_slab
from tests.support.stalling_client import FILLER, READ_BYTES, STORED, WRITE_BYTES, WRITTEN, make_key
from tests.support.streams import DirectWriteCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("path", ["local", "encrypted"])]
both_ends = pytest.mark.parametrize("end", ["resume", "kill"])
NUMBERS = count()
BLOCK = FILLER * (MIB // 2)


class Cluster(DirectWriteCluster, ChaosCluster):
    pass


@pytest.fixture(scope="module")
def cluster():
    values = SHORT_INTERVALS | {
        "node.dram": "64MiB",
        "node.ssd": "0",
        "node.group": "32MiB",
        "node.tenant": "a",
    }
    values["directory.node_lease"] = LONG_LEASE
    with Cluster(ClusterOptions(("n1",), values=values, keys=True, stores=())) as running:
        keys.make_key(running.keys_folder, "client:a")
        yield running


@pytest.fixture(scope="module")
def cache(cluster):
    return cluster.connect(timeout_ms=30_000)


def start_stalled_client(cluster, call, path, name):
    key_file = keys.key_file_path(cluster.keys_folder, "client:a")
    program = sys.executable, "-P", stalling_client.__file__
    client = cluster.spawn(name, [*program, cluster.endpoint, key_file, call, path, name])
    status = os.waitid(os.P_PID, client.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    assert status.si_code == os.CLD_STOPPED, client.log_file.read_text()
    return client


def resume_until_exit(cluster, client):
    cluster.resume(client.name)
    wait_until(lambda: not client.alive, wait_s=90)
    assert client.exit_code == 0, client.log_file.read_text()
    return client.log_file.read_text()


def wait_for_stalled_bytes(cluster, size):
    name = "process.streams.stalled_bytes"
    wait_until(lambda: (cluster.figures()["node/n1"] or {}).get(name) == size)


def overfill(cache):
    """Store more than the node's capacity, and return the newest keys."""
    added = [make_key("filler", str(next(NUMBERS))) for _ in range(20)]
    assert all(cache.put_cache(key, [BLOCK]).created for key in added)
    return added[-4:]


def assert_intact(cache, added):
    assert all(bytes(cache.get_cache(key).data[0]) == BLOCK for key in added)


def assert_can_store(cache, key):
    block = os.urandom(WRITE_BYTES)
    assert cache.put_cache(key, [block]).created
    assert bytes(cache.get_cache(key).data[0]) == block


@both_ends
def test_writer_stalls_beyond_its_deadline_and_a_purge(cluster, cache, path, end):
    key = make_key(name := f"writer-{path}-{end}")
    client = start_stalled_client(cluster, "put", path, name)
    overfill(cache)
    if path == "local":
        wait_for_stalled_bytes(cluster, WRITE_BYTES)
    else:
        assert cache.await_gone(key).outcome == "gone"
    assert_can_store(cache, key)
    purge = cache.purge("a", name).purge
    added = overfill(cache)
    if path == "local":  # the writer can still reach its slots
        assert poll_purge(cache, purge) == "timeout"
    else:
        assert cache.await_purged(purge).outcome == "purged"
    if end == "resume":
        assert "failed:" in resume_until_exit(cluster, client)
    else:
        cluster.kill(name)
    assert cache.await_purged(purge).outcome == "purged"
    wait_for_stalled_bytes(cluster, 0)
    assert read_slab(cluster).count(WRITTEN) == 0
    assert not cache.locate([key]).routes
    assert_intact(cache, added)
    assert_can_store(cache, key)


def test_writer_is_killed_before_its_deadline(cluster, cache, path):
    key = make_key(name := f"killed-{path}")
    start_stalled_client(cluster, "put", path, name)
    cluster.kill(name)
    assert not cache.locate([key]).routes
    assert_can_store(cache, key)
    wait_for_stalled_bytes(cluster, 0)
    assert_intact(cache, overfill(cache))


@both_ends
def test_reader_stalls_while_its_slots_are_reused(cluster, cache, path, end):
    key = make_key(name := f"reader-{path}-{end}")
    cache.put_cache(key, [STORED * (READ_BYTES // 8)])
    client = start_stalled_client(cluster, "get", path, name)
    if end == "kill":
        cluster.kill(name)
        assert bytes(cache.get_cache(key).data[0]).count(STORED) == READ_BYTES // 8
    assert cache.await_purged(cache.purge("a", name).purge).outcome == "purged"
    assert read_slab(cluster).count(STORED) == 0
    added = overfill(cache)
    if end == "resume":
        output = resume_until_exit(cluster, client)
        # Socket buffers may have had all the original bytes, which the client has compared.
        assert "failed:" in output or path == "encrypted"
    assert_intact(cache, added)
