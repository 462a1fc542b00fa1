"""After a purge, a real node's memory and disk hold none of the tenant's bytes."""

import pytest

import pinfold
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support.live_folders import read_files
from tests.support.slabs import read_slab

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SECRET = b"purge-me"
OTHER = b"keep-me!"


def test_purge_leaves_no_bytes_in_memory_or_on_disk():
    def make_key(tenant, number):
        return pinfold.Key(tenant, "m", "r", pinfold.Layout(), str(number), 1)

    def read_memory_and_disk():
        return read_slab(cluster), b"".join(read_files(cluster.data / "n1" / "ssd").values())

    values = {"node.dram": "2MiB", "node.ssd": "16MiB"}
    options = ClusterOptions(nodes=("n1",), stores=(), values=values)
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        cache.put_many([(make_key("a", number), [SECRET * 8_192]) for number in range(64)])
        cache.put_many([(make_key("b", number), [OTHER * 600]) for number in range(8)])
        assert all(SECRET in each for each in read_memory_and_disk())
        assert cache.await_purged(cache.purge("a").purge).outcome == "purged"
        assert not any(SECRET in each for each in read_memory_and_disk())
        for number in range(8):
            assert bytes(cache.get_cache(make_key("b", number)).data[0]) == OTHER * 600
