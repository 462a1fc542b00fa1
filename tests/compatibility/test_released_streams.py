"""Streams between this release and the real clients and nodes of earlier ones."""

from collections import Counter

import pytest

from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.base import MIB
from tests.compatibility.releases import ROOT, for_releases_since, run_python
from tests.support.processes import LONG_LEASE
from tests.support.stalling_client import PUT_ATTEMPTS
from tests.support.streams import connect

pytestmark = [pytest.mark.processes, pytest.mark.slow]
CLIENT = """
import os, sys, pinfold, pinfold.gil
from pinfold.transport.resolver import Resolver
endpoint, access, node, other = sys.argv[1:]
pinfold.gil._Contention.until_s = float("inf")  # a new client then asks for large frames
for path in ("direct", "encrypted"):
    key = pinfold.Key("a", "m", "1", pinfold.Layout(), os.urandom(8).hex(), 1)
    block = os.urandom(4 << 20)
    with pinfold.connect(endpoint, key=access, timeout_ms=30_000, node_attempt_ms=9_000) as cache:
        cache.put_cache(key, [block], node=node)
        assert cache.get_cache(key).data[0] == block
        if path == "direct":
            cache.await_settled(key, cache.move_cache(key, other).move)
            got = cache.get_cache(key)
            assert (got.route.node, got.data[0]) == (other, block)
    Resolver.choose_direct_sockets = lambda self, address, name, port: ("", port)
"""


def count_streamed_bytes(cluster, node):
    counters = cluster.figures()[f"node/{node}"]
    kinds = "direct", "received", "sent"
    return Counter({kind: counters[f"process.streams.{kind}_bytes"] for kind in kinds})


@for_releases_since("0.5")
def test_stores_loads_and_moves_between_releases(old):
    class Mixed(LocalCluster):
        def environment(self, name):
            return super().environment(name) | ({"PYTHONPATH": str(old)} if name == "old" else {})

    values = {"node.dram": "64MiB", "node.ssd": "0", "directory.node_lease": LONG_LEASE}
    with Mixed(ClusterOptions(("old", "new"), values=values, keys=True, stores=())) as cluster:
        access = cluster.keys_folder / "admin.key"
        for tree, node, other, reads in ((ROOT, "old", "new", 2), (old, "new", "old", 1)):
            for _ in range(PUT_ATTEMPTS):
                before = count_streamed_bytes(cluster, node)
                run_python(tree, "-c", CLIENT, cluster.endpoint, access, node, other)
                added = count_streamed_bytes(cluster, node) - before
                # On a busy host, the node can learn of the reservation too late to offer its slots.
                if added["direct"]:
                    break
            assert added["direct"] == 4 * MIB
            assert added["received"] == 4 * MIB
            assert added["sent"] >= reads * 4 * MIB
        with connect(cluster, "admin") as cache:
            cache.stat(endpoint := cluster.nodes["old"].endpoint)
            assert not cache._loop.transport.find_stream_address(endpoint).offer.is_version_2
