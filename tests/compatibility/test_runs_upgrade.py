"""Runs beside the real client, node, directory and standby of release 0.4."""

import os
import pickle
import subprocess
import sys

import pytest

from benchmarks.failover import await_standby, run_cli
from pinfold import CallFailed
from pinfold.processes.cluster import ClusterError, ClusterOptions
from tests.compatibility.mixed import MixedCluster
from tests.compatibility.releases import extract_release
from tests.support import prompts
from tests.support.etcd_server import NEEDS_ETCD
from tests.support.prompts import list_run_lengths, load, make_chain, store
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]
VALUES = {"node.dram": "16MiB", "node.ssd": "32MiB"}
OPTIONS = ClusterOptions(("n1", "n2"), values=VALUES)
OLD_CLIENT = f"""
import pickle, sys, pinfold
assert not hasattr(pinfold.core.commands.Spec, "members")
exec(open({prompts.__file__!r}).read())
endpoint, keys = pickle.load(sys.stdin.buffer)
cache = pinfold.connect(endpoint)
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return extract_release("584f20b", tmp_path_factory.mktemp("release"))


def run_old_client(cluster, keys, code):
    subprocess.run(
        [sys.executable, "-c", OLD_CLIENT + code],
        input=pickle.dumps((cluster.endpoint, keys)),
        cwd=cluster.tree,
        env=os.environ | {"PYTHONPATH": cluster.tree},
        check=True,
    )


def switch_release(cluster, name):
    cluster.terminate(name)
    cluster.old ^= {name}
    cluster.restart(name)
    cluster.wait_ready()


def store_new_chain(cluster):
    cache = cluster.connect(timeout_ms=30_000)
    keys = make_chain(4)
    assert all(store(cache, keys))
    assert load(cache, keys) == 4
    return list_run_lengths(cache, keys)


def test_old_client_reads_its_puts_and_removes_runs(release):
    with MixedCluster(OPTIONS, release, set()) as cluster:
        store(cache := cluster.connect(), keys := make_chain(12))
        code = """
assert cache.find_prefix(keys) == load(cache, keys) == 0
cache.store_chain(keys, list(map(make_blocks, keys[:2])))
assert cache.find_prefix(keys) == load(cache, keys) == 2
assert len(cache.list_groups().groups) == cache.status().groups == 5
cache.evict_cache(keys[9])
assert cache.await_gone(keys[9]).outcome == "gone"
"""
        run_old_client(cluster, keys, code)
        assert load(cache, keys) == 8
        run_old_client(cluster, keys, "cache.await_purged(cache.purge('t').purge)")
        assert not cache.locate(keys, prefix=False).routes


@pytest.mark.parametrize("order", [("directory", "n1", "n2"), ("n1", "n2", "directory")])
def test_runs_start_after_the_last_upgrade_and_extend_old_chains(release, order):
    with MixedCluster(OPTIONS, release, set(order)) as cluster:
        keys = make_chain(7)
        run_old_client(cluster, keys, "cache.store_chain(keys, list(map(make_blocks, keys[:3])))")
        for name in order:
            assert store_new_chain(cluster) == [1] * 4
            switch_release(cluster, name)
        cache = cluster.connect()
        assert all(store(cache, keys, cache.find_prefix(keys)))
        assert (list_run_lengths(cache, keys), load(cache, keys)) == ([1, 1, 1, 4], 7)


def test_run_stays_off_an_old_node(release):
    with MixedCluster(OPTIONS, release, {"n1"}) as cluster:
        store(cache := cluster.connect(), keys := make_chain(4), node="n2")
        with pytest.raises(CallFailed, match="upgrade it"):
            cache.move_cache(keys[1], "n1")
        cache.await_settled(keys[1], cache.move_cache(keys[1], "shared").move)
        # Only a read that keeps its pin waits for a replica. The others may be relayed.
        assert load(cache, keys) == 4
        assert cache.get_cache(keys[2], near="n1").route.node in ("shared", "n2")
        assert cache.get_cache(keys[2], near="n1", keep_pin=True).route.node == "n2"
        assert {copy.node for copy in cache.describe(keys[2]).copies} == {"shared", "n2"}


def test_old_directory_refuses_the_store_until_runs_are_drained(release):
    with MixedCluster(OPTIONS, release, set()) as cluster:
        store(cache := cluster.connect(), singles := make_chain(2), run=1)
        store(cache, keys := make_chain(8))
        cache.unpin_cache(cache.pin_cache(keys[1]).hold)
        with pytest.raises(ClusterError, match="newer"):
            switch_release(cluster, "directory")
        cluster.old.clear()
        cluster.restart("directory")
        cluster.wait_ready()
        assert load(cluster.connect(), keys) == 8
        assert run_cli("--config", cluster.config_file, "drain-runs").stdout == "runs drained\n"
        assert store_new_chain(cluster) == [1] * 4
        for name in "directory", "n1", "n2":
            switch_release(cluster, name)
        cache = cluster.connect()
        assert (load(cache, singles), load(cache, keys)) == (2, 0)


def test_old_directory_opens_the_store_after_nodes_stopped_around_a_drain(release):
    with MixedCluster(OPTIONS, release, set()) as cluster:
        store(cluster.connect(), singles := make_chain(2), run=1)
        cluster.terminate("n1")
        assert run_cli("--config", cluster.config_file, "drain-runs").stdout == "runs drained\n"
        cluster.terminate("n2")
        cluster.terminate("directory")
        for name in "directory", "n1", "n2":
            cluster.old.add(name)
            cluster.restart(name)
        cluster.wait_ready()
        assert load(cluster.connect(), singles) == 2


class TestStandby:
    pytestmark = NEEDS_ETCD

    def test_old_standby_takes_over_while_a_node_is_stopped(self, release):
        options = ClusterOptions(("n1",), values=VALUES, keys=True, directories=2, etcd_members=1)
        with MixedCluster(options, release, {"directory2"}) as cluster:
            await_standby(cluster)
            cluster.terminate("n1")
            cluster.terminate("directory")
            cluster.restart("n1")
            cluster.wait_ready()
            assert (cluster.leader(), store_new_chain(cluster)) == ("directory2", [1] * 4)

    def test_runs_wait_for_an_old_standby_which_can_return_after_a_drain(self, release):
        values = VALUES | {"etcd.lease": "2s"}
        options = ClusterOptions(("n1",), values=values, keys=True, directories=2, etcd_members=1)
        with MixedCluster(options, release, {"directory2"}) as cluster:
            await_standby(cluster)
            assert store_new_chain(cluster) == [1] * 4
            switch_release(cluster, "directory2")
            wait_until(lambda: store_new_chain(cluster) == [4])
            assert run_cli("--config", cluster.config_file, "drain-runs").returncode == 0
            switch_release(cluster, "directory2")
            cluster.terminate("directory")
            cluster.wait_ready()
            assert (cluster.leader(), store_new_chain(cluster)) == ("directory2", [1] * 4)
