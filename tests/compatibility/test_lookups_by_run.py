"""Lookups and loads by run, seen on the wire, beside the real processes of release 0.5."""

import pickle

import pytest

import pinfold
from pinfold.core.requests import Read
from pinfold.processes.cluster import ClusterOptions
from pinfold.transport.zmq import ClientWire
from tests.compatibility.mixed import MixedCluster
from tests.compatibility.releases import COMMITS, extract_release, run_python
from tests.support import prompts
from tests.support.prompts import load, make_chain, store

pytestmark = [pytest.mark.processes, pytest.mark.slow]
OPTIONS = ClusterOptions(("n1",), values={"node.dram": "16MiB", "node.ssd": "0"}, stores=())
OLD_CLIENT = f"""
import pickle, sys, pinfold
exec(open({prompts.__file__!r}).read())
keys = pickle.loads(bytes.fromhex(sys.argv[2]))
with pinfold.connect(sys.argv[1]) as cache:
    print(cache.find_prefix(keys), len(cache.pin_prefix(keys).holds), load(cache, keys))
"""


class WatchedWire:
    """A transport without streams or shared memory, which notes reads and counts routes."""

    def __init__(self, identity, reads, route_counts):
        self.wire = ClientWire(identity)
        self.reads = reads
        self.route_counts = route_counts
        for name in ("unreachable", "take_problems", "wake", "close"):
            setattr(self, name, getattr(self.wire, name))

    def send(self, target, message):
        if type(message) is Read and message.blocks:
            self.reads.add((message.copy, message.blocks))
        self.wire.send(target, message)

    def poll(self, timeout_ms):
        received = self.wire.poll(timeout_ms)
        for _, message in received:
            if routes := getattr(getattr(message, "answer", None), "routes", ()):
                self.route_counts.add(len(routes))
        return received


@pytest.mark.parametrize(("old", "routes"), [("n1", 2), ("directory", 8)])
def test_both_releases_find_pin_and_load_every_chunk(tmp_path, old, routes):
    release = extract_release(COMMITS["0.5"], tmp_path)
    reads = set()
    route_counts = set()

    def make_wire(identity):
        return WatchedWire(identity, reads, route_counts)

    with MixedCluster(OPTIONS, release, {old}) as cluster:
        store(cluster.connect(), keys := make_chain(8))
        with pinfold.connect(cluster.endpoint, make_wire=make_wire) as cache:
            assert load(cache, keys) == cache.find_prefix(keys) == 8
            assert len(cache.pin_prefix(keys).holds) == 8
        assert [blocks for _, blocks in reads] == [tuple(range(8))] * 2
        assert route_counts == {routes}
        printed = run_python(release, "-c", OLD_CLIENT, cluster.endpoint, pickle.dumps(keys).hex())
        assert printed.split() == ["8"] * 3
