"""What a broken stream costs a call, on virtual time."""

import pytest
from attrs import evolve

import pinfold
from pinfold.loops.streams.pool import CHECK_MS, PING_MS, PONGS_MAX
from pinfold.verify.simulator.calls.cluster import VirtualCluster
from pinfold.verify.simulator.config import Rng

KEY = pinfold.Key("t", "m", "1", pinfold.Layout(), "chunk", 1)
SILENCE_MS_MAX = (PONGS_MAX + 1) * (PING_MS + CHECK_MS)


@pytest.mark.parametrize("call", ["get", "put"])
def test_broken_stream_costs_one_retry_without_a_stream(call):
    faults = set()
    for seed in range(8):
        cluster = VirtualCluster(Rng(seed))
        cache = cluster.connect("a", node_attempt_ms=4 * PING_MS)
        if call == "get":
            cache.put_cache(KEY, [b"kv"])
        cluster.use_streams(Rng(seed))
        cluster.hang_streams()
        for process in cluster._clients.values():
            process.sim_streams.jobs_per_fault = 1
        started_ms = cluster.now
        if call == "get":
            assert cache.get_cache(KEY).data[0] == b"kv"
        else:
            assert cache.put_cache(KEY, [b"kv"]).created
        (route,) = cache.locate([KEY]).routes
        cache.put_cache(evolve(KEY, prefix="next"), [b"kv"], node=route.node)
        counts = dict(cluster.counts.by_name)
        assert counts.pop("stream jobs") == 1
        (fault,) = counts
        faults.add(fault)
        assert cluster.now - started_ms <= (SILENCE_MS_MAX if fault == "streams hung" else 0)
        assert not cache._loop.machine.state.breakers
    assert faults == {"streams hung", "streams reset"}
