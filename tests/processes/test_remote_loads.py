"""Loads over a socket from a real node: in place, verified once, and safe under stalls."""

import os
import sys
from concurrent.futures import wait
from itertools import count

import numpy as np
import pytest
import xxhash

import pinfold
from pinfold.backends import checksums
from pinfold.backends.tier import TierRefused
from pinfold.core.evolve import evolve
from pinfold.core.requests import Blocks
from pinfold.engines.chunks import view_memory_at_address
from pinfold.loops.streams.pool import StreamPool
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.testing import ChaosCluster
from pinfold.transport.base import KIB, MIB
from pinfold.transport.buffers import BUFFER_POOL, buffer_address
from tests.support.measuring import trace_memory
from tests.support.slabs import flip_bit_in_memory, read_slab
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes

NUMBERS = count()


def make_key(blocks=1):
    return pinfold.Key("team", "model", "1", pinfold.Layout(), str(next(NUMBERS)), blocks)


def make_options(dram, nodes=("n1",)):
    values = {"node.dram": dram, "node.ssd": "0", "node.group": "32MiB", "node.share": "false"}
    return ClusterOptions(nodes, values=values, stores=())


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(make_options("256MiB", ("n1", "n2"))) as started:
        yield started


@pytest.fixture
def cache(connection_type, cluster):
    with connection_type.connect(cluster.endpoint, timeout_ms=60_000) as connection:
        yield connection


@pytest.fixture(scope="module")
def small_cluster():
    with ChaosCluster(make_options("48MiB")) as started:
        yield started


@pytest.fixture
def hashed(monkeypatch):
    """The sizes of the inputs that reach xxhash in this process, by whichever path."""
    sizes = []
    make_hasher = xxhash.xxh3_64
    hash_whole = xxhash.xxh3_64_intdigest

    def record(data):
        sizes.append(len(data))
        return data

    class RecordingHasher:
        def __init__(self):
            self.hasher = make_hasher()
            self.intdigest = self.hasher.intdigest

        def update(self, data):
            self.hasher.update(record(data))

    monkeypatch.setattr(xxhash, "xxh3_64", RecordingHasher)
    monkeypatch.setattr(xxhash, "xxh3_64_intdigest", lambda data: hash_whole(record(data)))
    monkeypatch.setattr(checksums, "_functions", {})  # they are bound to the real library
    return sizes


@pytest.mark.parametrize("is_list", [False, True])
@pytest.mark.parametrize(
    "sizes",
    [(100,), (5 * MIB,), (3 * MIB, 1, 70 * KIB, 5, MIB), (40 * KIB,) * 100],
    ids=["inline", "one large block", "uneven blocks", "many requests"],
)
def test_every_call_fills_the_buffer_and_hashes_it_once(cache, hashed, sizes, is_list):
    key = make_key(len(sizes))
    blocks = list(map(os.urandom, sizes))
    cache.put_cache(key, blocks)
    for load in (
        lambda buffer: cache.get_into(key, buffer),
        lambda buffer: cache.load_prefix([key], [buffer])[0],
        lambda buffer: cache.submit_get_into(key, buffer).result(),
    ):
        hashed.clear()
        buffers = list(map(bytearray, sizes if is_list else [sum(sizes) + 7]))
        got = load(buffers if is_list else buffers[0])
        assert b"".join(buffers) == b"".join(blocks) + bytes(0 if is_list else 7)
        assert list(got.data) == blocks
        assert sum(hashed) == sum(sizes)


@pytest.mark.parametrize(("is_strided", "limit"), [(False, MIB), (True, 64 * MIB)])
@pytest.mark.own_process
def test_memory_of_a_load_does_not_grow_with_the_prompt(cache, is_strided, limit):
    chain = [make_key() for _ in range(16)]
    block = os.urandom(8 * MIB)
    if is_strided:
        torch = pytest.importorskip("torch", reason="needs torch: make torch")
        buffers = [torch.zeros(len(block), 2, dtype=torch.uint8)[:, 0] for _ in chain]
    else:
        buffers = [bytearray(len(block)) for _ in chain]
    cache.store_chain(chain, [[block]] * len(chain))
    BUFFER_POOL.__init__(BUFFER_POOL._bytes_max)  # spare buffers would hide an allocation
    with trace_memory() as traced:
        assert len(cache.load_prefix(chain, buffers)) == len(chain)
    assert traced.peak_bytes < limit
    assert all(np.asarray(buffer).tobytes() == block for buffer in buffers)


@pytest.mark.parametrize("size", [100, 200 * KIB])
def test_load_fills_a_view_of_a_raw_address(cache, size):
    key = make_key()
    block = os.urandom(size)
    memory = bytearray(size)
    cache.put_cache(key, [block])
    cache.get_into(key, view_memory_at_address(buffer_address(memory), size))
    assert memory == block


def test_two_zeroed_responses_to_one_request_do_not_fail_the_read(cache, monkeypatch):
    key = make_key()
    block = os.urandom(KIB)
    wire = cache._loop._wire
    cache.put_cache(key, [block])
    poll = wire.poll
    zeroed = []

    def zero_and_duplicate_first_response(timeout_ms):
        received = []
        for source, message in poll(timeout_ms):
            if type(message) is Blocks and not zeroed:
                zeroed.extend([(source, evolve(message, data=(bytes(KIB),))) for _ in range(2)])
                received += zeroed
            else:
                received.append((source, message))
        return received

    monkeypatch.setattr(wire, "poll", zero_and_duplicate_first_response)
    assert (cache.get_into(key, bytearray(KIB)).data, len(zeroed)) == ((block,), 2)


@pytest.mark.parametrize("size", [4 * KIB, 4 * MIB])
@pytest.mark.server_warns("storage I/O failed")
def test_corrupt_memory_is_discarded_and_another_copy_is_read(cluster, cache, size):
    key = make_key()
    block = os.urandom(size)
    buffer = bytearray(size)
    cache.put_cache(key, [block], node="n1")
    cache.replicate(key, "n2")  # not `copies=2`, whose repair would race with the second flip
    wait_until(lambda: cache.locate([key], near="n2").routes[0].node == "n2", "n2 has a copy")
    flip_bit_in_memory(cluster, "n1", block[:64])
    assert cache.get_into(key, buffer, near="n1").route.node == "n2"
    assert buffer == block
    flip_bit_in_memory(cluster, "n2", block[:64])
    with pytest.raises(pinfold.CallFailed, match="Corrupt"):
        cache.get_into(key, buffer, near="n2")


def start_stalled_load(cluster, key, buffer):
    """Return a connection, a load that has begun to fill `buffer`, and the fault that stalls it."""
    reader = cluster.connect(f"reader{next(NUMBERS)}", timeout_ms=60_000)
    with cluster.limit_bandwidth("n1", bytes_per_s=4 * MIB, one_way=True):
        load = reader.submit_get_into(key, buffer)
        wait_until(lambda: buffer[0])
        return reader, load, cluster.limit_bandwidth("n1", bytes_per_s=MIB, one_way=True)


def test_ended_load_never_writes_to_the_buffer(small_cluster):
    key = make_key()
    buffer = bytearray(16 * MIB)
    small_cluster.connect().put_cache(key, [b"a" * len(buffer)])
    reader, load, stall = start_stalled_load(small_cluster, key, buffer)
    with stall:
        assert load.cancel()
        wait([load])
        buffer[:] = bytes(len(buffer))
    reader.get_cache(key)  # takes longer than the rest of the load would
    assert buffer.count(0) == len(buffer)


@pytest.mark.parametrize(("checksum", "is_copied"), [("crc32", True), ("xxh3", False)])
def test_slow_reader_of_an_evicted_group_gets_a_miss(small_cluster, checksum, is_copied):
    key = make_key()
    buffer = bytearray(32 * MIB)
    cache = small_cluster.connect(timeout_ms=60_000)
    cache.put_cache(key, [b"a" * len(buffer)], checksum=checksum)
    _, load, stall = start_stalled_load(small_cluster, key, buffer)
    with stall:
        cache.evict_cache(key)
        cache.put_cache(make_key(), [b"b" * len(buffer)])
        assert not load.done(), "the slow reader delayed neither the eviction nor the put"
    with pytest.raises(pinfold.CallFailed, match="UnknownGroup"):
        load.result()
    if is_copied:  # pages that were sent by reference may hold the next group by now
        assert buffer.count(b"b") == 0


def test_slow_writer_never_overwrites_the_next_group(small_cluster):
    key = make_key()
    after = make_key()
    size = 32 * MIB
    writer = small_cluster.connect("writer")
    cache = small_cluster.connect(timeout_ms=60_000)

    with small_cluster.limit_bandwidth("writer", "n1", bytes_per_s=MIB, one_way=True):
        writer.submit_put(key, [b"w" * size])
        wait_until(lambda: b"w" * 4_096 in read_slab(small_cluster))
        writer.close(timeout_ms=100)
        cache.put_cache(after, [b"n" * size])
    # The relay still delivers what it has buffered, and then closes the connection.
    wait_until(lambda: not cache.stat(small_cluster.nodes["n1"].endpoint).guards)
    assert bytes(cache.get_cache(after).data[0]).count(b"n") == size


def test_missing_checksum_library_breaks_no_stream(cluster, monkeypatch):
    """Unread bytes of the refused blocks would be taken for the node's next message."""
    failures = []
    monkeypatch.setattr(StreamPool, "_record_failure", lambda *args, **_: failures.append(args))
    blocks = [os.urandom(size) for size in (MIB, KIB, KIB, KIB)]  # several pieces in one response
    key = make_key(len(blocks))
    with pinfold.connect(cluster.endpoint, timeout_ms=60_000) as cache:
        cache.put_cache(key, blocks, checksum=checksums.DEVICE_CHECKSUM)
        with monkeypatch.context() as patch:
            patch.setattr(checksums, "_functions", {})
            patch.setitem(sys.modules, "numpy", None)
            with pytest.raises(TierRefused, match="needs the package numpy"):
                cache.get_cache(key)
        assert list(cache.get_cache(key).data) == blocks
    assert failures == []
