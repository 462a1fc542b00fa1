"""Tests of how a bucket is used: parallelism, expiry, throttling and options.

They run in process on obstore's memory store. `test_tier_bucket.py` uses a real S3 server.
"""

import threading

import pytest
from attrs import evolve

pytest.importorskip("obstore")

from obstore.store import MemoryStore

from pinfold.backends.tiers import objects
from pinfold.backends.tiers.bucket import BucketStore
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.core.effects import CloneInstance, Instance
from pinfold.core.events import InstanceCloned
from pinfold.core.ids import Tier
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance as Suite
from tests.support.processes import wait_until


@pytest.fixture
def memory(monkeypatch):
    memory = MemoryStore()
    monkeypatch.setattr(objects, "S3Store", lambda *_, **__: memory)
    return memory


def test_small_objects_load_in_parallel_with_one_request_each(memory):
    store, local, requests, done = BucketStore("s3://bucket"), MemoryTier(), [], []
    samples, barrier = [make_sample(n) for n in range(32)], threading.Barrier(32, timeout=5)
    for sample in samples:
        Suite.put(store, sample)

    class SlowBucket:
        def __getattr__(self, name):
            requests.append(name)
            barrier.wait()
            return getattr(memory, name)

    store._objects._s3 = SlowBucket()
    executor = ThreadedExecutor({Tier.DRAM: local}, {"cold": store})
    try:
        for job, sample in enumerate(samples):
            source = Instance(sample.copy, Tier.REMOTE_SSD, (), "cold")
            target = evolve(sample.instance, tier=Tier.DRAM, slots=())
            executor.submit(CloneInstance(job, source, target, sample.spec, sample.manifest))
        wait_until(lambda: done.extend(executor.poll()) or len(done) == 32, "all loads end")
    finally:
        executor.close()
    assert ({type(each) for each in done}, requests) == ({InstanceCloned}, ["get"] * 32)


@pytest.mark.parametrize("size", [0, 2 << 20, (2 << 20) + 1, 8 << 20, 64 << 20])
def test_parallel_transfers_fit_in_the_buffer_limit(memory, size):
    assert 0 <= BucketStore("s3://bucket").count_parallel_transfers(size) * size <= 64 << 20
