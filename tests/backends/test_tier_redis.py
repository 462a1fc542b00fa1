"""Tests of `examples/redis_tier.py` on a real Redis, alone and as a cluster's shared store."""

import os
import shutil
import signal
import tomllib
from contextlib import suppress

import pytest

pytest.importorskip("redis", reason="needs redis-py: pip install '.[bench]'")

import pinfold
from examples.redis_tier import open_tier
from pinfold.backends.tier import TierFull
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.testing import FolderTierConformance as Suite
from pinfold.testing import make_sample
from tests.support.blob_stores import RedisServer
from tests.support.guides import ROOT, list_blocks
from tests.support.processes import make_cli_runner, suspend
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="needs `redis-server` on PATH"),
]
CHAIN = pinfold.chain_keys(range(8), ("model", "r1"), pinfold.Layout(), 2, chunk_tokens=1)
CHUNKS = [[os.urandom(100_000), os.urandom(100_000)] for _ in CHAIN]


@pytest.fixture
def server(tmp_path_factory):
    with RedisServer(tmp_path_factory.mktemp("redis")) as server:
        yield server


class TestRedisTier(Suite):
    @pytest.fixture(autouse=True)
    def use_server(self, server):
        self.url = server.url

    def open_in(self, directory):
        return open_tier(directory, self.url)


def test_redis_at_its_memory_limit_is_full(server, tmp_path):
    tier = open_tier(tmp_path, server.url)
    server.client.config_set("maxmemory", 1)
    with pytest.raises(TierFull):
        Suite.put(tier, make_sample(1))
    tier.close()


@pytest.fixture
def options(server, tmp_path, monkeypatch):
    """Return a cluster with the guide's settings, whose nodes have no disk."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "examples"), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    (text,) = [each for each in list_blocks("docs/backends.md", "toml") if "redis" in each]
    store = tomllib.loads(text)["stores"]["shared"] | {"options": f"url={server.url}"}
    values = {f"stores.shared.{name}": value for name, value in store.items()}
    values |= {"node.dram": "32MiB", "node.ssd": "0", "directory.scan": "300ms"}
    return ClusterOptions(nodes=("n1", "n2"), data=tmp_path / "data", values=values, stores=())


def store_in_redis(cache):
    def is_only_in_redis():
        return [copy.node for copy in cache.describe(CHAIN[0]).copies] == ["shared"]

    assert all(done.created for done in cache.store_chain(CHAIN, CHUNKS, run=8))
    cache.move_cache(CHAIN[0], "shared")
    wait_until(is_only_in_redis, "the run is only in Redis")


def count_hits(cache, timeout_ms=0):
    """Load the prompt, and check the bytes of the chunks that hit."""
    with suppress(pinfold.CallFailed):
        hits = [
            list(map(bytes, got.data)) for got in cache.load_prefix(CHAIN, timeout_ms=timeout_ms)
        ]
        assert hits == CHUNKS[: len(hits)]
        return len(hits)
    return 0


def list_data_keys(server):
    return server.client.keys("c[0-9]*")


@pytest.mark.server_warns("storage I/O failed")
def test_cluster_survives_a_restart_of_itself_and_of_redis_and_purges(server, options, capfd):
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        store_in_redis(cache)
        assert len(list_data_keys(server)) == 3, "the run has a head and two parts"
        server.kill()
        assert count_hits(cache, timeout_ms=300) == 0
        server.start()
        wait_until(lambda: count_hits(cache) == len(CHAIN), "the prompt hits again")
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        wait_until(lambda: count_hits(cache) == len(CHAIN), "the new processes serve the prompt")
        cli = make_cli_runner(capfd, ["--endpoints", cluster.endpoint])
        cli("evict", "--tenant", CHAIN[0].tenant)
        assert list_data_keys(server) == []
        server.kill()
        server.start()
        assert (list_data_keys(server), count_hits(cache)) == ([], 0)


@pytest.mark.server_warns("storage I/O failed", "storage I/O did not finish")
def test_hung_redis_stops_neither_a_node_nor_its_restart(server, options):
    key = pinfold.Key("team", "model", "r1", pinfold.Layout(), "in memory", 1)
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        store_in_redis(cache)
        suspend(server.process)
        assert count_hits(cache, timeout_ms=300) == 0
        assert cluster.terminate("n1") == 0
        cluster.restart("n1")
        cache.put_cache(key, [b"kv"], node="n1")
        assert bytes(cache.get_cache(key).data[0]) == b"kv"
        server.process.send_signal(signal.SIGCONT)
        wait_until(lambda: count_hits(cache) == len(CHAIN), "the prompt hits again")
