"""Hits on parts of runs on SSD and in a folder store. `test_tier_bucket.py` has those in S3."""

import pytest

from pinfold import CallFailed, Tier, connect
from pinfold.metrics.latency import compute_hit_rate
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.testing import ChaosCluster
from tests.support import partial_hits, prompts
from tests.support.partial_hits import load, make_blocks, store_run
from tests.support.prompts import make_chain
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    values = partial_hits.VALUES | {
        "node.ssd": "160MiB",
        "stores.packed.path": str(tmp_path_factory.mktemp("packed")),
        "stores.packed.compression": "zstd",
    }
    with LocalCluster(ClusterOptions(("n1",), values=values)) as running:
        yield running


@pytest.fixture
def cache(cluster):
    with connect(cluster.endpoint, timeout_ms=30_000) as connection:
        yield connection


@pytest.mark.parametrize("location", ["ssd", "shared", "packed"])
def test_hit_costs_its_own_bytes(cluster, cache, location):
    node = cluster.nodes["n1"]
    partial_hits.check_hits_cost_their_bytes(
        cache, location, lambda: partial_hits.count_file_bytes(node)
    )


@pytest.mark.server_warns("storage I/O failed")
def test_corrupt_chunk_fails_alone_and_deleted_run_is_dropped(cluster, cache):
    keys = store_run(cache, "shared")
    (route,) = cache.locate(keys[:1], touch=False).routes
    file = cluster.data / "stores" / "shared" / f"{route.copy}.blocks"
    block = make_blocks(keys[5])[1]
    file.write_bytes(file.read_bytes().replace(block, bytes(len(block))))
    failed = [isinstance(each, CallFailed) for each in cache.get_many(keys[4:7])]
    assert failed == [False, True, False]
    file.unlink()
    assert not cache.load_prefix(keys[:2])
    wait_until(lambda: not cache.locate(keys, touch=False).routes, "the directory drops the run")


def test_hung_store_fails_its_reads_and_delays_no_other():
    values = partial_hits.VALUES | {"node.ssd": "160MiB", "node.heartbeat": "200ms"}
    with ChaosCluster(ClusterOptions(("n1",), values=values)) as cluster:
        cache = cluster.connect(timeout_ms=600_000)
        stored = [key for _ in range(5) for key in store_run(cache, "shared")]
        local = store_run(cache, "ssd")
        with cluster.hang_disk("shared"):
            assert not cache.load_prefix(stored)  # more bytes than a client's read buffers
            assert load(cache, local[:2]) == {Tier.SSD}

        def load_all():
            loaded = cache.load_prefix(stored)
            return len(loaded) == len(stored) and [list(map(bytes, got.data)) for got in loaded]

        # On a busy host, the node may take the store for hung once more.
        assert wait_until(load_all, "the store is readable") == list(map(make_blocks, stored))


@pytest.mark.parametrize("tenant", ["t", "other"], ids=["shared memory", "transport"])
def test_hits_inside_a_run_count_as_chunks(tenant):
    values = partial_hits.VALUES | {
        "node.tenant": tenant,
        "node.ssd": "160MiB",
        "node.heartbeat": "100ms",
    }
    with (
        LocalCluster(ClusterOptions(("n1",), values=values)) as cluster,
        connect(cluster.endpoint) as cache,
    ):
        keys = make_chain(8)
        assert cache.find_prefix(keys) == 0
        prompts.store(cache, keys, run=8)
        for _ in range(4):
            assert prompts.load(cache, keys[2:]) == 6
        wait_until(lambda: compute_hit_rate(cluster.figures()) == 0.75, "24 hits follow 8 misses")
