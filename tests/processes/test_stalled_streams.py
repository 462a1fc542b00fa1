"""A transfer that waits for a hung disk or store delays no transfer of DRAM."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from pinfold import Tier
from pinfold.loops.client.streams import JOBS_PER_NODE_MAX
from pinfold.processes.cluster import ClusterOptions
from pinfold.testing import ChaosCluster
from pinfold.transport.base import MIB
from tests.support.processes import LONG_LEASE
from tests.support.streams import DirectWriteCluster, make_key, read_metric
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
VALUES = {"node.dram": "64MiB", "directory.grace": "50ms", "directory.node_lease": LONG_LEASE}
HEALTH = "pinfold.loops.node.health"
BLOCKS = [os.urandom(MIB)]


def test_move_overtakes_a_move_from_a_hung_disk():
    options = ClusterOptions(("n1", "n2"), stores=(), values=VALUES | {"node.ssd": "64MiB"})
    with ChaosCluster(options, shared_memory=True) as cluster:
        cache = cluster.connect(timeout_ms=60_000)
        cache.put_cache(on_disk := make_key(), BLOCKS, node="n1", tier=Tier.SSD)
        cache.put_cache(in_dram := make_key(), BLOCKS, node="n1")
        streams = read_metric(cluster, "streams")
        with cluster.hang_disk("n1"):
            cache.move_cache(on_disk, "n2", deadline_ms=120_000)
            wait_until(lambda: read_metric(cluster, "streams") > streams, "n2 is fetching")
            cache.await_settled(in_dram, cache.move_cache(in_dram, "n2").move)
            assert cache.get_cache(in_dram).route.node == "n2"
            assert len(cache.describe(on_disk).copies) == 2, "the first move has ended"


class PatientCluster(DirectWriteCluster, ChaosCluster):
    """Its node never gives a store up, so reads from a hung one last as long as the fault."""

    node_constants = dict.fromkeys([f"{HEALTH}:PROBE_TIMEOUT_MS", f"{HEALTH}:HUNG_MS"], 600_000)


def find_blocked_jobs(cache):
    """An open stream is not enough: its read may yet be refused, and repeated in another job."""
    jobs = {job for job in list(cache._loop._streams.pool.jobs) if job.is_blocked}
    return jobs if len(jobs) == JOBS_PER_NODE_MAX else None


def test_put_overtakes_reads_from_a_hung_store():
    options = ClusterOptions(("n1",), values=VALUES | {"node.ssd": "0"})
    with PatientCluster(options, shared_memory=True) as cluster, ThreadPoolExecutor(32) as threads:
        cache = cluster.connect(timeout_ms=60_000, node_attempt_ms=60_000)
        keys = [make_key() for _ in range(32)]
        cache.store_chain(keys, [[os.urandom(100_000)] for _ in keys], run=32)
        cache.await_settled(keys[0], cache.move_cache(keys[0], "shared").move)
        wait_until(lambda: len(cache.describe(keys[0]).copies) == 1, "only the store has the run")
        with cluster.hang_disk("shared"):
            reads = [threads.submit(cache.get_many, [key]) for key in keys[: JOBS_PER_NODE_MAX + 1]]
            wait_until(lambda: read_metric(cluster, "streams") >= JOBS_PER_NODE_MAX, "all are busy")
            waiting = wait_until(lambda: find_blocked_jobs(cache), "all wait for the store")
            assert cache.put_cache(make_key(), BLOCKS).created
            waiting.intersection_update(cache._loop._streams.pool.jobs)
            assert len(waiting) == JOBS_PER_NODE_MAX
            assert not any(read.done() for read in reads)
