"""The asyncio client: parity with the blocking API, and task cancellation."""

import asyncio
import gc
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from pinfold import LocalCache
from pinfold.client import Connection, loop
from pinfold.client.aio import AsyncConnection, Connecting, connect_async
from pinfold.client.buffers import ReadTarget
from pinfold.client.loop import CallFailed
from pinfold.core import commands as c
from pinfold.core.evolve import evolve
from pinfold.transport.base import MisuseError
from tests.client.test_client_api import BLOCKS, KEY, MISSING, World, until
from tests.support.fake_cluster import FakeCluster
from tests.support.fake_transport import QueueWire


class AsyncWorld(World):
    def __init__(self) -> None:
        self.cluster = FakeCluster()
        self.wire = QueueWire(self.cluster)

    def connect(self) -> Connecting:
        return connect_async("tcp://nowhere:1", make_wire=lambda identity: self.wire)


def test_the_same_calls_for_asyncio() -> None:
    async def story() -> None:
        world = AsyncWorld()
        async with world.connect() as cache:
            assert (await cache.put_cache(KEY, BLOCKS)).created
            both = await asyncio.gather(cache.get_cache(KEY), cache.get_cache(KEY))
            assert [bytes(block) for block in both[1].data] == [bytes(block) for block in BLOCKS]
            pinned = await cache.pin_cache(KEY)
            await cache.unpin_cache(pinned.hold)
            with pytest.raises(CallFailed, match="UnknownGroup"):
                await cache.get_cache(MISSING)
        assert world.wire.closed
        assert not world.cluster.holds

    asyncio.run(story())


def test_a_task_that_is_cancelled_gives_back_what_it_may_have_taken() -> None:
    async def story() -> None:
        world = AsyncWorld()
        async with world.connect() as cache:
            await cache.put_cache(KEY, BLOCKS)
            # Cancel at varying times, from before the command is sent until after its response
            # arrives.
            for pause in range(12):
                task = asyncio.create_task(cache.pin_cache(KEY))
                await asyncio.sleep(pause * 0.0003)
                task.cancel()
                try:
                    pinned = await task
                except asyncio.CancelledError:
                    continue
                await cache.unpin_cache(pinned.hold)
            await asyncio.to_thread(until, lambda: not world.cluster.holds)

    asyncio.run(story())


def test_a_connection_that_comes_after_its_task_was_cancelled_ends() -> None:
    asked, go = threading.Event(), threading.Event()
    world = AsyncWorld()

    def slowly(_: str) -> QueueWire:
        asked.set()
        go.wait(5)
        return world.wire

    async def story() -> None:
        task = asyncio.ensure_future(connect_async("tcp://nowhere:1", make_wire=slowly))
        assert await asyncio.to_thread(asked.wait, 5)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        go.set()

    asyncio.run(story())
    until(lambda: gc.collect() is not None and world.wire.closed)


@pytest.mark.parametrize("at_hand", [True, False])
def test_a_task_that_is_cancelled_ends_when_nobody_writes_into_its_buffer(
    at_hand: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Covers a copy from shared memory and a copy from a node's response."""
    writes, go = threading.Event(), threading.Event()

    def slowly(*_: Any) -> None:
        writes.set()
        go.wait(5)

    async def story() -> None:
        world = AsyncWorld()
        async with world.connect() as cache:
            await cache.put_cache(KEY, BLOCKS)
            if at_hand:
                monkeypatch.setattr(loop.Loop, "shared_memory", {"node/n1": None})
                monkeypatch.setattr(cache._local_reader, "read", slowly)
            else:
                monkeypatch.setattr(ReadTarget, "copy_blocks", slowly)
            task = asyncio.create_task(cache.get_into(KEY, bytearray(11)))
            assert await asyncio.to_thread(writes.wait, 5)
            task.cancel()
            assert not (await asyncio.wait((task,), timeout=0.05))[0]
            go.set()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(story())


def test_what_a_cancelled_task_s_work_fails_with_is_nobody_s_and_is_not_told() -> None:
    reads, go, told = threading.Event(), threading.Event(), list[str]()

    def late() -> Iterator[bytes]:
        reads.set()
        go.wait(5)
        yield b"too few"

    async def story() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: told.append(context["message"])
        )
        async with AsyncWorld().connect() as cache:
            task = asyncio.create_task(cache.put_cache(KEY, late()))  # type: ignore[arg-type]
            assert await asyncio.to_thread(reads.wait, 5)
            task.cancel()
            go.set()
            with pytest.raises(asyncio.CancelledError):
                await task
            del task
            gc.collect()

    asyncio.run(story())
    assert told == []


def test_streaming_write_and_view():
    async def main(cache):
        async with await cache.begin(KEY, list(map(len, BLOCKS))) as writer:
            with pytest.raises(ValueError, match="were not written"):
                await writer.seal()
        await cache.await_gone(KEY)
        async with await cache.begin(KEY, list(map(len, BLOCKS))) as writer:
            assert writer.created, "the unsealed write was aborted"
            await asyncio.gather(
                *[writer.write(index, block) for index, block in enumerate(BLOCKS)]
            )
            assert (await writer.seal()).created
        async with cache.view(KEY) as got:
            assert list(map(bytes, got.data)) == list(BLOCKS)
            await cache.evict_cache(KEY)
            await cache.await_gone(KEY)

    with LocalCache("8MiB") as local, pytest.raises(CallFailed, match="while the view was open"):
        asyncio.run(main(AsyncConnection(local._loop)))


def test_both_connections_have_the_same_calls() -> None:
    def names(kind: type) -> set[str]:
        return {name for name in vars(kind) if not name.startswith("_")}

    # asyncio uses tasks instead of these methods.
    threads_only = {"fileno", "ended", "submit_put", "submit_get", "submit_get_into"}
    assert names(Connection) == names(AsyncConnection) | threads_only


@pytest.mark.parametrize("small", [True, False])
def test_many_end_together_when_nobody_writes_into_their_buffers(
    small: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Covers a batch in which one read fails, and a batch whose task is cancelled."""
    writes, go, land = threading.Event(), threading.Event(), ReadTarget.copy_blocks

    def slowly(target: ReadTarget, blocks: Any) -> Any:
        writes.set()
        go.wait(5)
        return land(target, blocks)

    async def story() -> None:
        async with AsyncWorld().connect() as cache:
            other = evolve(KEY, prefix="another")
            await cache.put_many([(KEY, BLOCKS), (other, BLOCKS)])
            monkeypatch.setattr(ReadTarget, "copy_blocks", slowly)
            into = [(KEY, bytearray(1 if small else 11)), (other, bytearray(11))]
            task = asyncio.create_task(cache.get_into_many(into))
            assert await asyncio.to_thread(writes.wait, 5)
            if not small:
                task.cancel()
            assert not (await asyncio.wait((task,), timeout=0.05))[0]
            go.set()
            with pytest.raises(ValueError if small else asyncio.CancelledError):
                await task

    asyncio.run(story())


def test_of_many_that_are_cancelled_those_that_have_come_are_given_back() -> None:
    async def story() -> None:
        world = AsyncWorld()
        async with world.connect() as cache:
            await cache.put_cache(KEY, BLOCKS)
            send = world.wire.send
            here = asyncio.get_running_loop()

            def apart(target: str, message: Any) -> None:
                """Drop the second pin, and cancel the task once the first pin has been answered."""
                if isinstance(getattr(message, "body", None), c.Batch):
                    raise MisuseError("one at a time")
                if getattr(message, "sequence", 0) < 4:
                    send(target, message)
                else:
                    here.call_soon_threadsafe(here.call_later, 0.05, task.cancel)

            world.wire.send = apart  # type: ignore[method-assign]
            task = asyncio.create_task(cache.pin_many([KEY, KEY]))
            with pytest.raises(asyncio.CancelledError):
                await task
            world.wire.send = send  # type: ignore[method-assign]
            await asyncio.to_thread(until, lambda: not world.cluster.holds)

    asyncio.run(story())
