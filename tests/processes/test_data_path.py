"""The write path of a real node: stalled peers, shared buffers, long batches and memory use."""

import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy
import pytest

import pinfold
from pinfold.client import calls
from pinfold.core.requests import Read
from pinfold.loops.streams.jobs import StreamJob
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.base import MIB
from pinfold.transport.zmq import ClientWire
from tests.support.measuring import trace_memory
from tests.support.processes import LONG_LEASE, read_counters
from tests.support.waiting import WAIT_S
from tests.support.zmq_harness import poll_until

pytestmark = pytest.mark.processes


def make_key(name):
    return pinfold.Key("team", "model", "1", pinfold.Layout(), str(name), 1)


def make_cluster(dram, ssd):
    values = {"node.dram": dram, "node.ssd": ssd, "node.group": "32MiB"}
    values["directory.node_lease"] = LONG_LEASE  # the tests pause the node
    return LocalCluster(ClusterOptions(("n1",), values=values, stores=()))


def connect(cluster):
    return pinfold.connect(cluster.endpoint, timeout_ms=60_000)


@pytest.fixture(name="cluster", scope="module")
def cluster_fixture():
    with make_cluster("128MiB", "0") as started:
        yield started


@pytest.mark.server_warns("storage I/O failed")
def test_shared_buffer_put_skips_the_socket_and_is_verified(cluster):
    buffer = pinfold.shared_buffer(MIB)
    content = os.urandom(MIB)
    buffer[:] = content
    with connect(cluster) as cache:
        before = dict(cache.stat(cluster.nodes["n1"].endpoint).counters)["wire.bytes_received"]
        cache.put_cache(make_key("shared"), [buffer])
        assert read_counters(cluster)["wire.bytes_received"] - before < MIB // 8
        changed = calls.make_put_request(make_key("changed"), [buffer]).op
        buffer[7] ^= 1
        with pytest.raises(pinfold.CallFailed, match="ManifestMismatch"):
            cache.run(changed)
        assert cache.get_cache(make_key("shared")).data[0] == content


def test_cancelled_put_releases_the_callers_buffer(cluster):
    block = bytearray(24 * MIB)
    with connect(cluster) as cache:
        cache.put_cache(make_key("first"), [bytes(MIB)])
        cluster.pause("n1")
        try:
            future = cache.submit_put(make_key("lent"), [block])
            poll_until(until=lambda _: cache._loop._streams._transfers)
            future.cancel()
            poll_until(until=lambda _: future.done())
            block.clear()  # raises while any view of it exists
            assert not block
        finally:
            cluster.resume("n1")


def test_cancelled_put_waits_for_a_slow_sender(cluster, monkeypatch):
    block = bytearray(24 * MIB)
    is_sending = threading.Event()
    is_awaited = threading.Event()

    class WatchedLock:
        def __init__(self, lock):
            self.lock = lock
            self.locked = lock.locked
            self.release = lock.release

        def acquire(self, timeout):
            is_awaited.set()
            return self.lock.acquire(timeout=timeout)

    def hold_view_until_awaited(job, *_):
        job._buffers_in_use = WatchedLock(job._buffers_in_use)
        with memoryview(block):
            is_sending.set()
            is_awaited.wait(WAIT_S)
        raise ConnectionAbortedError

    with connect(cluster) as cache:
        cache.put_cache(make_key("before slow"), [bytes(MIB)])
        monkeypatch.setattr(StreamJob, "_write", hold_view_until_awaited)
        try:
            future = cache.submit_put(make_key("slow sender"), [block])
            assert is_sending.wait(WAIT_S)
            future.cancel()
            assert future.wait(WAIT_S)
            block.clear()  # raises while any view of it exists
        finally:
            is_awaited.set()


def test_stalled_readers_do_not_block_other_readers(cluster):
    node = cluster.nodes["n1"].endpoint
    with (
        connect(cluster) as cache,
        ClientWire("client/a") as a,
        ClientWire("client/b") as b,
        ClientWire("client/c") as c,
    ):
        copy = cache.put_cache(make_key("read"), [bytes(32 * MIB)]).copy
        for wire in (a, b, c):
            wire.send(node, Read(wire.name, "t", copy, (0,)))
            poll_until(wire, until=lambda _, wire=wire: not wire._has_unsent_messages())
        assert len(cache.read(cache.locate([make_key("read")]).routes[0]).data[0]) == 32 * MIB


def test_node_memory_stays_bounded_under_eight_writers():
    def peak_rss_bytes():
        return (
            int(
                re.search(
                    r"VmHWM:\s+(\d+)", Path(f"/proc/{cluster.nodes['n1'].pid}/status").read_text()
                )[1]
            )
            << 10
        )

    def run_engine(number):
        keys = [make_key(f"{number}/{at}") for at in range(32)]
        with connect(cluster) as cache:
            done = cache.put_many([(each, [block]) for each in keys]) + cache.get_many(keys)
        return [each for each in done if isinstance(each, Exception)]

    block = os.urandom(2 * MIB)
    with make_cluster("0", "1GiB") as cluster, ThreadPoolExecutor(8) as pool:
        idle = peak_rss_bytes()
        assert list(pool.map(run_engine, range(8))) == [[]] * 8
        assert peak_rss_bytes() - idle < 160 * MIB


def test_batch_larger_than_the_pending_call_limit_is_fully_stored(cluster):
    with pinfold.connect(cluster.endpoint, timeout_ms=60_000, calls_max=600) as cache:
        done = cache.store_chain([make_key(f"long/{at}") for at in range(1_500)], [[b"x"]] * 1_500)
    assert [each for each in done if isinstance(each, Exception)] == []


def test_unsent_puts_of_a_timed_out_batch_fail_without_effect(cluster):
    with connect(cluster) as cache:
        done = cache.put_many(
            [(make_key(f"late/{at}"), [b"x"]) for at in range(2_000)], timeout_ms=1
        )
        assert (done[-1].refusal.reason, done[-1].definite) == ("DeadlineReached", True)
        assert cache.find_prefix([make_key("late/1999")]) == 0


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.own_process
def test_load_into_strided_arrays_keeps_no_second_copy(cluster, monkeypatch, is_shared):
    chain = [make_key(f"strided/{at}") for at in range(24)]
    pool = numpy.zeros((2, 24, MIB), numpy.uint8)
    with connect(cluster) as cache:
        cache.store_chain(chain, [[bytes([at]) * (2 * MIB)] for at in range(24)])
        if not is_shared:
            monkeypatch.setattr(type(cache._loop), "shared_memory", {})
        with trace_memory() as traced:
            loaded = cache.load_prefix(chain, [pool[:, at] for at in range(24)])
    assert traced.kept_bytes < 24 * MIB
    assert (pool == numpy.arange(24, dtype=numpy.uint8)[:, None]).all()
    assert [got.data == (bytes([at]) * (2 * MIB),) for at, got in enumerate(loaded)] == [True] * 24
