"""An adapter's transfers that outlast their timeout, on a slow link and with a hung node."""

import os
from contextlib import closing
from unittest.mock import Mock

import pytest

from pinfold import Key, Layout
from pinfold.engines import batching
from pinfold.engines.chunks import Chunks
from pinfold.processes.cluster import LocalCluster
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.support.waiting import Stopwatch, wait_until

pytestmark = pytest.mark.processes
SHARD_BYTES = 128 << 10
TIMEOUT_S = 2


@pytest.fixture
def cluster(monkeypatch):
    for name in ("BATCH_BYTES_MAX", "STORE_BYTES_MIN", "STORE_BYTES_MAX"):
        monkeypatch.setattr(batching, name, 2 * SHARD_BYTES)
    values = {"node.dram": "64MiB", "node.ssd": "0B", "directory.node_lease": "600s"}
    with ChaosCluster(ClusterOptions(("n1", "n2"), values=values, stores=())) as running:
        yield running


@pytest.fixture
def engine(cluster):
    with closing(Chunks(cluster.endpoint, timeout=f"{TIMEOUT_S}s", threads=2)) as chunks:
        yield chunks


def make_prompt(chunks, ranks=4):
    """Return shards rank after rank, as LMCache passes them."""
    return {
        Key("t", "m", f"rank {rank}", Layout(), str(chunk), 1): [os.urandom(SHARD_BYTES)]
        for rank in range(ranks)
        for chunk in range(chunks)
    }


def make_targets(prompt):
    return {key: [bytearray(SHARD_BYTES)] for key in prompt}


@pytest.mark.slow
def test_transfers_may_take_longer_than_the_timeout(cluster, engine):
    prompt = make_prompt(12)
    targets = make_targets(prompt)
    bytes_per_s = len(prompt) * SHARD_BYTES / (2.5 * TIMEOUT_S)  # for each of the two links
    with cluster.limit_bandwidth("client", ["n1", "n2"], bytes_per_s=bytes_per_s):
        for transfer, shards in ((engine.store, prompt), (engine.load, targets)):
            stopwatch = Stopwatch()
            assert all(transfer(shards.items()))
            assert stopwatch.elapsed_s > TIMEOUT_S
    assert targets == prompt


def test_hung_node_leaves_the_prefix_after_one_timeout(cluster, engine):
    prompt = make_prompt(8)
    is_in_prefix = [int(key.prefix) < 3 for key in prompt]
    cache = cluster.connect()
    for (key, blocks), is_early in zip(prompt.items(), is_in_prefix, strict=True):
        cache.put_cache(key, blocks, node="n1" if is_early else "n2")
    assert all(engine.load(make_targets(prompt).items()))
    requests = [make_targets(prompt) for _ in range(6)]

    cluster.pause("n2")
    stopwatch = Stopwatch()
    loads = [engine.submit_load(engine.load, targets.items()) for targets in requests]
    assert [load.result() for load in loads] == [is_in_prefix] * len(loads)
    assert stopwatch.elapsed_s < 2 * TIMEOUT_S

    # The node now answers the reads that have timed out.
    cluster.resume("n2")
    wait_until(lambda: all(engine.load(make_targets(prompt).items())), "the node serves again")
    for targets in requests:
        for key, is_early in zip(prompt, is_in_prefix, strict=True):
            assert targets[key] == (prompt[key] if is_early else [bytes(SHARD_BYTES)])


@pytest.mark.parametrize(("block_bytes", "batches"), [(256 << 10, 1), (512 << 10, 4)])
def test_small_blocks_in_shared_memory_load_on_one_thread(block_bytes, batches):
    count = (16 << 20) // block_bytes
    prompt = {
        Key("t", "m", "r", Layout(), str(n), 1): [bytearray(block_bytes)] for n in range(count)
    }
    options = ClusterOptions(("n1",), values={"node.dram": "64MiB", "node.ssd": "0B"}, stores=())
    with LocalCluster(options) as local, closing(Chunks(local.endpoint)) as chunks:
        assert all(chunks.store(prompt.items()))
        assert all(chunks.use(list(prompt)))
        wait_until(chunks.has_local_node, "the memory is mapped")
        chunks.load_batch = Mock(wraps=chunks.load_batch)
        assert all(chunks.load(prompt.items()))
        assert chunks.load_batch.call_count == batches
