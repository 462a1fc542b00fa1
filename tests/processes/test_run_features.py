"""Runs with tiers, copies, purges and restores, on real processes with access keys."""

import pytest

from benchmarks.failover import run_cli
from pinfold.core.ids import Tier
from pinfold.processes.cluster import ClusterOptions
from pinfold.testing import ChaosCluster
from tests.support.live_folders import read_files
from tests.support.processes import SHORT_INTERVALS
from tests.support.prompts import list_run_lengths, load, make_blocks, make_chain, store
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
VALUES = SHORT_INTERVALS | {
    "node.dram": "6MiB",
    "node.ssd": "16MiB",
    "directory.store": "memory",
}


@pytest.fixture
def cluster():
    with ChaosCluster(ClusterOptions(("n1", "n2"), values=VALUES, keys=True)) as running:
        yield running


def store_in_every_tier(cluster, cache):
    """Return a chain of three runs: in the shared store, on SSD and in memory."""
    keys = make_chain(12)
    store(cache, keys[:8], node="n1")
    cache.await_settled(keys[1], cache.move_cache(keys[1], "shared").move)
    store(cache, make_chain(100, tenant="filler"), node="n1")
    wait_until(lambda: cache.describe(keys[4]).copies[0].tier is Tier.SSD)
    store(cache, keys, 8, node="n2")
    assert list_run_lengths(cache, keys) == [4, 4, 4]
    return keys


def test_restored_runs_are_read_in_part_from_every_tier(cluster):
    keys = store_in_every_tier(cluster, cluster.connect())
    cluster.terminate("n1")
    cluster.kill("directory")
    cluster.restart("directory")
    cluster.restart("n1")
    cache = cluster.connect()
    wait_until(lambda: len(cache.locate(keys, touch=False).routes) == 12)
    for key in keys[2::4]:
        assert list(map(bytes, cache.get_cache(key).data)) == make_blocks(key)
    assert (list_run_lengths(cache, keys), load(cache, keys)) == ([4, 4, 4], 12)


def test_purge_leaves_no_byte_of_a_run_in_any_file(cluster):
    keys = store_in_every_tier(cluster, cache := cluster.connect())
    marks = [make_blocks(key)[1][:64] for key in keys]

    def count_chunks_in_files():
        content = b"".join(read_files(cluster.config_file.parent).values())
        return sum(mark in content for mark in marks)

    assert count_chunks_in_files() >= 8
    assert cache.await_purged(cache.purge("t").purge, timeout_ms=60_000).outcome == "purged"
    assert count_chunks_in_files() == 0
    assert all(isinstance(each, Exception) for each in cache.get_many(keys))


def test_run_with_two_copies_survives_a_node(cluster):
    store(cache := cluster.connect(), keys := make_chain(8), copies=2)
    assert list_run_lengths(cache, keys) == [4, 4]
    cluster.kill(cache.locate_many(keys)[0].node)
    assert load(cluster.connect(timeout_ms=30_000), keys) == 8


def test_runs_hit_while_the_directory_is_frozen(cluster):
    store(cache := cluster.connect(), keys := make_chain(8))
    cluster.pause("directory")
    assert load(cache, keys[:6]) == 6


def test_watch_shows_the_run_of_a_chunk(cluster):
    store(cache := cluster.connect(), keys := make_chain(4))
    [route] = cache.locate_many(keys[2:3])
    arguments = "watch", route.group.hex(), "--changes", 1, "--for", "20s"
    assert route.run.hex() in run_cli("--config", cluster.config_file, *arguments).stdout
