"""A streaming write gathers its blocks into requests of a put's size."""

import asyncio
import random
import threading
import weakref
from array import array
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from pinfold import Key, Layout, LocalCache
from pinfold.client import writer as writer_module
from pinfold.client.writer import RequestLimits, choose_request_limits
from pinfold.core.client.calls import WriteBlocks
from pinfold.loops.client.loop import ClientLoop
from tests.support.embed_hosts import AsyncHost


def make_key(blocks):
    return Key("t", "m", "1", Layout(), "p", blocks)


@pytest.fixture
def requests(monkeypatch):
    """Record the blocks of each request."""
    sent = []

    def record(begun, blocks, *rest):
        sent.append(blocks)
        return WriteBlocks(begun, blocks, *rest)

    monkeypatch.setattr(writer_module, "WriteBlocks", record)
    return sent


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ([25] * 9, [(0, 1, 2, 3), (4, 5, 6, 7), (8,)]),
        ([10, 90, 10, 91, 1], [(0, 1), (2,), (3,), (4,)]),
        ([500, 1, 1], [(0,), (1, 2)]),
        ([1] * 6, [(0, 1, 2, 3, 4), (5,)]),
    ],
)
def test_requests_are_full_and_within_the_limits(requests, sizes, expected):
    blocks = list(map(random.Random(1).randbytes, sizes))
    key = make_key(len(sizes))
    with LocalCache("1MiB") as cache, cache.begin(key, sizes) as writer:
        writer._limits = RequestLimits(size_bytes=100, blocks=5)
        for index, block in enumerate(blocks):
            writer.write(index, block)
        assert requests == expected, "the last block does not wait for `seal`"
        writer.seal()
        assert list(map(bytes, cache.get_cache(key).data)) == blocks


def test_large_block_does_not_wait_for_the_next_layer(requests):
    with LocalCache("4MiB") as cache, cache.begin(make_key(2), 600_000) as writer:
        writer.write(0, bytes(600_000))
        assert requests == [(0,)]


def test_limits_are_those_of_a_put():
    with LocalCache("1MiB") as cache, cache.begin(make_key(1), 1) as writer:
        assert writer._limits == (1 << 20, 256)
        state = cache._loop.machine.state
        state.streamed = (writer._begun.address,)
        limits = choose_request_limits(cache._loop, writer._begun)
        state.streamed = ()
    assert limits == (8 << 20, 256)


def test_limits_are_those_of_a_stream_in_any_cell():
    with LocalCache("1MiB") as cache, cache.begin(make_key(1), 1) as writer:
        cells = [SimpleNamespace(streamed=nodes) for nodes in ((), (writer._begun.address,))]
        runner = SimpleNamespace(
            config=cache.config, collect_from_client_states=lambda read: sum(map(read, cells), ())
        )
        assert choose_request_limits(runner, writer._begun).size_bytes == 8 << 20


@pytest.fixture
def timeouts_ms(monkeypatch):
    """Record the timeout of each call that a writer submits."""
    timeouts_ms = []
    submit = ClientLoop.submit

    def record(loop, op, timeout_ms=0, **options):
        timeouts_ms.append(timeout_ms)
        return submit(loop, op, timeout_ms, **options)

    monkeypatch.setattr(ClientLoop, "submit", record)
    return timeouts_ms


def test_abort_waits_for_the_directory_within_the_timeout_and_5_s(connection_type, timeouts_ms):
    with connection_type.open_local_cache("1MiB", timeout_ms=60_000) as cache:
        for timeout_ms, limit_ms in (4_000, 4_000), (9_000, 5_000), (0, 5_000):
            cache.begin(make_key(1), 1, timeout_ms=timeout_ms).abort()
            assert timeouts_ms[-1] == limit_ms


@pytest.mark.parametrize("ending", ["seal", "abort"])
def test_abort_of_an_ended_write_sends_nothing(connection_type, timeouts_ms, ending):
    with connection_type.open_local_cache("1MiB") as cache:
        writer = cache.begin(make_key(1), 1)
        writer.write(0, b"k")
        getattr(writer, ending)()
        timeouts_ms.clear()
        writer.abort()
        assert timeouts_ms == []


def test_aborted_writer_keeps_no_gathered_block():
    with LocalCache("1MiB") as cache:
        with cache.begin(make_key(2), 1) as writer:
            writer.write(0, memoryview(block := array("B", b"k")))
            reference = weakref.ref(block)
            del block
            assert reference() is not None
        assert reference() is None


def test_threads_may_write_and_rewrite_blocks_in_any_order():
    rng = random.Random(2)
    blocks = [rng.randbytes(rng.choice([1, 9, 70_000, 600_000])) for _ in range(40)]
    order = rng.sample(range(40), 40)
    key = make_key(40)
    with LocalCache("32MiB") as cache, cache.begin(key, list(map(len, blocks))) as writer:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(lambda index: writer.write(index, blocks[index]), order + order[:9]))
        writer.seal()
        assert list(map(bytes, cache.get_cache(key).data)) == blocks


def test_async_writer_hashes_only_small_blocks_in_the_event_loop(monkeypatch):
    numpy = pytest.importorskip("numpy")
    small = [b"k", numpy.zeros(256 << 10, "uint8")]
    large = [bytes((256 << 10) + 1), (numpy.zeros(1, "uint8"),) * 2]
    is_in_loop = []
    prepare = writer_module.prepare_payload

    def record_thread(*arguments):
        is_in_loop.append(threading.current_thread() is threading.main_thread())
        return prepare(*arguments)

    async def write():
        sizes = [1, 256 << 10, (256 << 10) + 1, 2]
        async with AsyncHost() as cache, await cache.begin(make_key(4), sizes) as writer:
            for index, block in enumerate(small + large):
                await writer.write(index, block)
            assert (await writer.seal()).created

    monkeypatch.setattr(writer_module, "prepare_payload", record_thread)
    asyncio.run(write())
    assert is_in_loop == [True, True, False, False]
