"""Servers at a resource limit refuse work, keep their data, and recover."""

import random

import pytest

import pinfold
from pinfold import Tier
from pinfold.testing import ChaosCluster, ClusterOptions
from pinfold.testing.chaos.resources import RESOURCES
from pinfold.transport.base import MIB
from pinfold.transport.zmq import ClientWire
from tests.support.processes import LONG_LEASE, SHORT_INTERVALS, read_counters
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
VALUES = SHORT_INTERVALS | {
    "node.dram": "256MiB",
    "node.ssd": "1GiB",
    "node.unreadable_limit": "1ms",
    "directory.node_lease": LONG_LEASE,
}
SIZES = {"new memory": 64 * MIB}  # more than any heap that malloc has reserved


def make_key(name):
    return pinfold.Key("t", "m", "1", pinfold.Layout(), name, 1)


def make_block(key):
    return random.Random(key.prefix).randbytes(1_024) * (SIZES.get(key.prefix, MIB) // 1_024)


@pytest.mark.parametrize("resource", RESOURCES)
def test_servers_keep_their_data_and_recover(resource):
    memory, disk, new = map(make_key, ["memory", "disk", f"new {resource}"])
    with ChaosCluster(ClusterOptions(("n1",), values=VALUES, stores=())) as cluster:
        cache = cluster.connect(timeout_ms=30_000)
        cache.put_cache(disk, [make_block(disk)], tier=Tier.SSD)
        cluster.terminate("n1")  # the next process has neither buffers nor threads for writes
        cluster.restart("n1")
        cluster.wait_ready(["n1"])
        cache.put_cache(memory, [make_block(memory)])
        with cluster.exhaust("n1", resource), cluster.exhaust("directory", resource):
            purge = cache.purge("t", "other").purge
            for client in cache, cluster.connect("late"):
                put = client.put_many([(new, [make_block(new)])], tier=Tier.SSD, timeout_ms=500)
                if not isinstance(put[0], pinfold.CallFailed):
                    # The tier is a preference, and DRAM needs no new file or thread.
                    assert resource != "memory"
                    assert cache.locate_many([new])[0].tier is Tier.DRAM
                    assert cache.get_cache(new).data[0] == make_block(new)
                got = client.get_many([disk], timeout_ms=500)[0]
                assert isinstance(got, pinfold.CallFailed) or got.data[0] == make_block(disk)
            assert cache.get_cache(memory).data[0] == make_block(memory)
        assert not cluster.ended()
        fresh = cluster.connect("fresh", timeout_ms=30_000)
        before = read_counters(cluster)
        assert before["process.disk_errors"] == 0
        assert before["process.resource_errors"] or resource == "memory"  # which refuses earlier
        fresh.put_cache(new, [make_block(new)])
        for key in memory, disk, new:
            assert fresh.get_cache(key).data[0] == make_block(key)
        assert fresh.await_purged(purge).outcome == "purged"
        sent = "process.streams.sent_bytes"
        wait_until(lambda: fresh.get_cache(new) and read_counters(cluster)[sent] > before[sent])


def test_first_large_zeromq_message_needs_no_descriptor():
    class ZeroMqOnly(ClientWire):
        def _switch_to_unix_or_tcp_socket(self, *_):
            pass

        def _list_better_sockets(self, link):
            return []

        def find_stream_address(self, node):
            return None

    key = make_key("first")
    with (
        ChaosCluster(ClusterOptions(("n1",), values=VALUES, stores=())) as cluster,
        pinfold.connect(cluster.endpoint, make_wire=ZeroMqOnly) as cache,
    ):
        cache.put_cache(key, [make_block(key)])
        with cluster.exhaust("n1", "files"):
            assert all(cache.get_cache(key).data[0] == make_block(key) for _ in range(8))
