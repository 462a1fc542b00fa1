"""The endpoints on the asyncio driver."""

from __future__ import annotations

import asyncio
import io
import threading
from typing import Any

import numpy
import pytest

from pinfold import CallFailed, ConnectionEnded
from pinfold.embed import (
    ClientEndpoint,
    DirectoryEndpoint,
    EndpointStopped,
    Layout,
    NodeEndpoint,
    chain_keys,
    serve,
)
from pinfold.loops.logs import RATE_LIMIT_COUNT
from pinfold.transport.base import MisuseError
from tests.support.embed_hosts import AsyncHost, make_key
from tests.support.launcher import slow_clock


def test_chain_of_megabyte_chunks_is_stored_and_loaded() -> None:
    async def run() -> None:
        async with AsyncHost() as cache:
            chain = chain_keys(range(192), ("m", "1"), Layout("float32", (1 << 19,)), 2)
            chunks = numpy.random.default_rng(0).random((3, 2, 1 << 19), numpy.float32)
            assert all(done.created for done in await cache.store_chain(chain, chunks))
            loaded = numpy.zeros_like(chunks)
            assert (
                await cache.find_prefix(chain) == len(await cache.load_prefix(chain, loaded)) == 3
            )
            assert numpy.array_equal(loaded, chunks)

    asyncio.run(run())


def test_concurrent_callers_fill_the_pools_and_evict_unpinned_groups() -> None:
    async def run() -> None:
        host = AsyncHost()
        host.pool_bytes = 1 << 20
        async with host as cache:
            await cache.put_cache(make_key("pinned"), [b"p" * 100_000], keep_pin=True)

            async def put_and_get(number: int) -> None:
                for key in (make_key(f"{number}/{each}") for each in range(8)):
                    block = key.prefix.encode() * 30_000
                    done = await cache.put_cache(key, [block], keep_pin=True)
                    assert (await cache.get_cache(key)).data == (block,)
                    await cache.unpin_cache(done.hold)

            await asyncio.gather(*map(put_and_get, range(6)))
            assert (await cache.status()).groups < 30
            assert (await cache.get_cache(make_key("pinned"))).data == (b"p" * 100_000,)

    asyncio.run(run())


def test_stalled_commit_blocks_neither_the_loop_nor_cached_reads() -> None:
    """The store resumes only when the event loop tells it to, and cancellation waits for that."""
    entered = threading.Event()
    resume = threading.Event()

    async def run() -> None:
        host = AsyncHost()
        async with host as cache:
            await cache.put_cache(make_key("a"), [b"a"])
            await cache.get_cache(make_key("a"))
            host.store.before_write = lambda: (entered.set(), resume.wait(60))
            pin = asyncio.create_task(cache.pin_cache(make_key("a"), timeout_ms=60_000))
            await asyncio.to_thread(entered.wait, 60)
            assert (await cache.get_cache(make_key("a"))).data == (b"a",)
            kill = asyncio.create_task(host.kill("directory"))
            done, _ = await asyncio.wait([pin, kill], timeout=0.1)
            resume.set()
            assert not done
            await kill
            await host.start("directory")
            assert (await pin).hold

    asyncio.run(run())


def test_first_commit_runs_outside_the_event_loops_thread() -> None:
    threads = set()

    async def run() -> None:
        host = AsyncHost()
        host.store.before_write = lambda: threads.add(threading.current_thread())
        async with host:
            assert len(threads) == 1
            assert threading.current_thread() not in threads

    asyncio.run(run())


def test_serve_raises_after_a_failed_commit(caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        host = AsyncHost()
        host.store.before_write = lambda: 1 / 0
        await host.start("directory")
        with pytest.raises(EndpointStopped, match="ZeroDivisionError"):
            await host.tasks["directory"]
        assert "directory: stopped" in caplog.text  # even a host that never awaits the task

    asyncio.run(run())


def test_wait_for_nodes_ignores_the_registration_of_a_crashed_node() -> None:
    async def run() -> None:
        host = AsyncHost()
        async with host as cache:
            await host.kill("w1")
            await host.start("w1")
            waiting = asyncio.create_task(cache.wait_for_nodes("w1"))
            while not waiting.done():
                await asyncio.wait([waiting], timeout=0.05)
                slow_clock.skip(0.1)  # toward the end of the crashed node's lease
            await waiting
            assert host.endpoints["w1"].driver.machine.state.link.registered
            with pytest.raises(TimeoutError, match=r"w3.*did not all register"):
                await cache.wait_for_nodes("w1", "w3", timeout_ms=100)

    asyncio.run(run())


def test_closing_a_client_releases_its_pins_and_ends_serve() -> None:
    async def run() -> None:
        host = AsyncHost()
        async with host as observer:
            async with await host.connect() as cache:
                async with await cache.begin(make_key("a"), 1, keep_pin=True) as writer:
                    await writer.write(0, b"a")
                    await writer.seal()
                assert (await observer.status()).holds == 1
            await host.tasks[cache.address]
            assert (await observer.status()).holds == 0
            with pytest.raises(ConnectionEnded):
                await cache.status()

    asyncio.run(run())


def test_cancelling_serve_fails_the_waiting_calls() -> None:
    async def run() -> None:
        client = ClientEndpoint()
        sent = asyncio.Queue()
        task = asyncio.create_task(serve(client, lambda address, _: sent.put(address)))
        call = asyncio.create_task(client.status())
        assert await sent.get() == "directory"
        task.cancel()
        with pytest.raises(ConnectionEnded, match="create a new endpoint"):
            await call

    asyncio.run(run())


@pytest.mark.parametrize(
    "call",
    [
        lambda client, **options: client.status(**options),
        lambda client, **options: client.put_cache(make_key("a"), [b"a"], **options),
        lambda client, **options: client.put_many([(make_key("a"), [b"a"])], **options),
    ],
)
def test_call_without_serve_fails_and_can_be_cancelled(call: Any) -> None:
    async def run() -> None:
        async with ClientEndpoint() as client:
            with pytest.raises(MisuseError, match="serve"):
                await call(client, timeout_ms=30)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(call(client), 0.03)
            assert client.wait_ms > 0  # no call was left in the queue

    asyncio.run(run())


def test_call_made_before_serve_starts_is_answered() -> None:
    async def run() -> None:
        host = AsyncHost()
        client = ClientEndpoint()
        async with host:
            asyncio.get_running_loop().call_later(0.05, host.launch, client)
            assert len((await client.status()).nodes) == 2

    asyncio.run(run())


def test_send_errors_are_logged_at_a_limited_rate(caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        client = AsyncHost().launch(ClientEndpoint())
        calls = [client.stat(f"w{number}", timeout_ms=200) for number in range(50)]
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert isinstance(error, CallFailed)

    asyncio.run(run())
    assert 0 < caplog.text.count("ConnectionRefusedError") <= RATE_LIMIT_COUNT


def test_callers_see_the_exception_that_ended_serve() -> None:
    async def run() -> None:
        client = ClientEndpoint()
        task = asyncio.create_task(serve(client, lambda address, _: {}[address]))
        for _ in range(2):
            with pytest.raises(ConnectionEnded, match="KeyError"):
                await client.status()
        with pytest.raises(KeyError):
            await task

    asyncio.run(run())


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda: DirectoryEndpoint({}), "store needs"),
        (lambda: DirectoryEndpoint(io.BytesIO()), "store needs"),
        (lambda: ClientEndpoint("directory"), "cannot be named"),
        (lambda: NodeEndpoint("w1", numpy.zeros(4_096, object)), "Python objects"),
        (lambda: asyncio.run(ClientEndpoint().wait_for_nodes(["w1"])), "separate string"),
        (lambda: asyncio.run(ClientEndpoint().put_cache(make_key("a"), b"x")), "list of blocks"),
    ],
)
def test_bad_argument_gets_a_clear_error(misuse: Any, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        misuse()
