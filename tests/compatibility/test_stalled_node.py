"""A stalled node's early return, with a node or a later directory of release 0.8."""

import pytest

from benchmarks.failover import make_cache_key
from pinfold.core.ids import group_id
from pinfold.processes.cluster import ClusterOptions
from tests.compatibility.mixed import MixedCluster
from tests.compatibility.releases import extract_release
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]
VALUES = {"node.dram": "32MiB", "node.ssd": "0", "directory.housekeeping_items": "1"}
KEYS = [make_cache_key(number) for number in range(4_000)]
BATCH = 200
OLD_PASS_S = 180
"""The old directory commits once for each group before it lets the node return."""


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return extract_release("5c4f2cc", tmp_path_factory.mktemp("release"))


@pytest.mark.parametrize("old_directory_starts", ["never", "during the pass", "after the return"])
def test_old_node_returns_with_all_its_groups(release, old_directory_starts):
    def get_node():
        (line,) = cluster.status(60_000).nodes
        return line

    def hand_over_if(moment):
        if moment == old_directory_starts:
            cluster.kill("directory")
            cluster.old.add("directory")
            cluster.start_again("directory")

    options = ClusterOptions(("n1",), values=VALUES, stores=())
    with MixedCluster(options, release, {"n1"}) as cluster:
        cache = cluster.connect(timeout_ms=60_000)
        batches = [KEYS[start : start + BATCH] for start in range(0, len(KEYS), BATCH)]
        for keys in batches:
            cache.put_many([(key, [group_id(key)]) for key in keys])
        cluster.pause("n1")
        wait_until(lambda: not get_node().alive)
        hand_over_if("during the pass")
        cluster.resume("n1")
        wait_until(lambda: get_node().alive, "the node has registered", OLD_PASS_S)
        if old_directory_starts != "during the pass":
            assert "registrations_put_off" not in dict(cluster.status(60_000).counters)
        hand_over_if("after the return")
        wait_until(lambda: get_node().ready, "its groups are present", OLD_PASS_S)
        for keys in batches:
            assert cache.find_prefix(keys) == BATCH
            assert [bytes(got.data[0]) for got in cache.load_prefix(keys)] == [*map(group_id, keys)]
