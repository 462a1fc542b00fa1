"""A write succeeds directly after a cancelled or aborted one, wherever that was interrupted."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from itertools import count

import pytest

from pinfold import CallFailed
from pinfold.testing import VirtualCluster
from tests.support.embed_hosts import AsyncHost, make_key

BLOCK = b"b" * 4_096
TIMEOUT_MS = 60_000
LINK_TURNS = 4


class SlowHost(AsyncHost):
    """Each message takes some turns of the event loop, and reports to the directory take longer."""

    def send(self, address, data, turns=None):
        if turns is None:
            turns = LINK_TURNS * (20 if b"Report" in data else 1)
        if turns:
            asyncio.get_running_loop().call_soon(self.send, address, data, turns - 1)
            return
        with suppress(OSError):
            super().send(address, data)
        self.on_delivery()

    def on_delivery(self):
        return None


async def stream(host, cache, key):
    async with await cache.begin(key, len(BLOCK), timeout_ms=TIMEOUT_MS) as writer:
        await writer.write(0, BLOCK)
        await writer.seal()


async def reserve(host, cache, key):
    node = host.endpoints["w1"]
    try:
        group = await cache.reserve(node, key, len(BLOCK), wait=False, timeout_ms=TIMEOUT_MS)
    except CallFailed as error:
        if error.refusal.reason != "AlreadyThere":  # the cancellation came too late
            raise
        return
    async with group:
        group.blocks[0][:] = BLOCK
        await group.seal()


async def put(host, cache, key):
    await cache.put_cache(key, [BLOCK], timeout_ms=TIMEOUT_MS)


async def cancel_at_delivery(host, write, deliveries):
    """Return whether the write has ended before that many messages were delivered."""
    task = asyncio.create_task(write)
    delivered = count(1)
    host.on_delivery = lambda: next(delivered) == deliveries and task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    return not task.cancelled()


@pytest.mark.parametrize("first", [stream, reserve, put])
@pytest.mark.parametrize(("retry", "is_other"), [(stream, False), (reserve, False), (stream, True)])
def test_write_succeeds_after_a_cancellation_at_any_message(first, retry, is_other):
    async def main():
        async with (host := SlowHost()) as cache:
            second = await host.connect() if is_other else cache
            for deliveries in count(1):
                key = make_key(deliveries)
                has_ended = await cancel_at_delivery(host, first(host, cache, key), deliveries)
                await retry(host, second, key)
                assert list((await second.get_cache(key)).data) == [BLOCK]
                if has_ended:
                    break
            return deliveries

    assert asyncio.run(main()) > 3


def test_writer_stores_its_blocks_if_the_write_that_it_joined_is_aborted():
    async def main():
        async with (host := AsyncHost()) as cache:
            other = await host.connect()
            key = make_key("joined")
            first = await other.begin(key, len(BLOCK), node="w1", timeout_ms=TIMEOUT_MS)
            second = await cache.begin(key, len(BLOCK), node="w2", keep_pin=True)
            assert not second.created
            await second.write(0, BLOCK)
            await first.abort()
            done = await second.seal()
            got = await other.get_cache(key)
            assert (done.created, got.route.node, list(got.data)) == (True, "w2", [BLOCK])
            await cache.unpin_cache(done.hold)

    asyncio.run(main())


async def stream_and_pin(cluster, cache, key):
    async with await cache.begin(key, len(BLOCK), keep_pin=True) as writer:
        await writer.write(0, BLOCK)
        return await writer.seal()


async def reserve_and_pin(cluster, cache, key):
    async with await cache.reserve(cluster.endpoint("w1"), key, len(BLOCK), keep_pin=True) as group:
        group.blocks[0][:] = BLOCK
        return await group.seal()


async def put_and_pin(cluster, cache, key):
    return await cache.put_cache(key, [BLOCK], keep_pin=True)


async def store_and_pin(cluster, cache, key):
    (done,) = await cache.store_chain([key], [[BLOCK]], keep_pin=True)
    return done


async def read_and_pin(cluster, cache, key):
    await cache.put_cache(key, [BLOCK])
    return await cache.get_cache(key, keep_pin=True)


class CancelledAtWait(Coroutine):
    """Runs a coroutine, and cancels its task as one of its waits starts or ends."""

    def __init__(self, coroutine, wait, is_late):
        self.coroutine = coroutine
        self.waits_left = wait
        self.is_late = is_late

    def send(self, value):
        awaited = self.coroutine.send(value)
        self.waits_left -= 1
        if self.waits_left == 0:
            task = asyncio.current_task()
            if self.is_late and awaited is not None:
                awaited.add_done_callback(lambda _: task.cancel())
            else:
                task.get_loop().call_soon(task.cancel)
        return awaited

    def throw(self, *error):
        return self.coroutine.throw(*error)

    def __await__(self):
        return self.coroutine.__await__()


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    "call", [stream_and_pin, reserve_and_pin, put_and_pin, store_and_pin, read_and_pin]
)
def test_task_that_is_cancelled_at_any_wait_leaves_no_pin(call, is_late):
    async def main():
        await cache.wait_for_nodes("w1")
        for wait in count(1):
            work = call(cluster, cache, make_key(wait))
            task = asyncio.create_task(CancelledAtWait(work, wait, is_late))
            await asyncio.wait([task])
            await asyncio.sleep(1)  # virtual time, for the releases in the background
            holds = (await cache.status()).holds
            if not task.cancelled():
                break
            assert holds == 0, f"cancelled at wait {wait}"
        assert holds == 1
        await cache.unpin_cache(task.result().hold)
        return wait

    with VirtualCluster() as cluster:
        cluster.add_node("w1", bytearray(1 << 20))
        cache = cluster.add_client()
        assert cluster.run(main()) > 2
