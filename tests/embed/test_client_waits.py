"""The waits of a client endpoint, which only its own steps and its stop can end."""

import asyncio
from concurrent.futures import Future

import pytest

from pinfold import CallFailed, ConnectionEnded
from pinfold.client.calls import make_put_request
from pinfold.embed import BlockingClientEndpoint, ClientEndpoint
from pinfold.embed.alarms import Alarms
from pinfold.embed.client import POLL_MS
from pinfold.embed.endpoint import take_controls
from pinfold.testing import VirtualCluster
from tests.support.embed_hosts import make_key, start_threads

KEY = make_key("a")


async def run_ready_tasks():
    for _ in range(5):
        await asyncio.sleep(0)


async def start(wait):
    task = asyncio.create_task(wait)
    await run_ready_tasks()
    return task


def test_alarms_ask_for_a_step_and_ring_in_order():
    async def main():
        wakes = []
        alarms = Alarms(lambda: wakes.append(alarms.next_ms))
        waits = [await start(alarms.wait(until_ms)) for until_ms in (20, 10, 30)]
        assert wakes == [20, 10, 10]
        alarms.ring_due(20)
        await run_ready_tasks()
        assert ([wait.done() for wait in waits], alarms.next_ms) == ([True, True, False], 30)

    asyncio.run(main())


@pytest.mark.parametrize("cause", ["event", "close", "cancellation"])
def test_alarm_that_ends_early_leaves_no_timer(cause):
    async def main():
        alarms = Alarms(lambda: None)
        event = Future()
        wait = await start(alarms.wait(10, event))
        ends = {
            "event": lambda: event.set_result(None),
            "close": alarms.close,
            "cancellation": wait.cancel,
        }
        ends[cause]()
        await run_ready_tasks()
        assert (wait.done(), alarms.next_ms) == (True, None)

    asyncio.run(main())


def test_step_may_ring_an_alarm_that_is_being_cancelled():
    async def main():
        alarms = Alarms(lambda: None)
        wait = await start(alarms.wait(10))
        wait.cancel()
        # The cancellation reaches the alarm in a callback, and the task resumes in the next one.
        (alarm,) = alarms._due_ms
        alarm.cancel()
        alarms.ring_due(10)
        await run_ready_tasks()
        assert wait.cancelled()

    asyncio.run(main())


def test_stopped_client_ends_its_waits_and_later_ones():
    async def main():
        client = ClientEndpoint(clock_ms=int)
        earlier = await start(client._loop.alarms.wait(10))
        take_controls(client).stop()
        later = await start(client._loop.alarms.wait(10))
        assert (earlier.done(), later.done()) == (True, True)
        with pytest.raises(ConnectionEnded):
            await client.status()

    asyncio.run(main())


def test_client_is_awaited_during_a_call_or_a_wait():
    async def main():
        client = ClientEndpoint(clock_ms=int)
        is_awaited = take_controls(client).is_awaited
        assert not is_awaited()
        wait = await start(client._loop.alarms.wait(10))
        assert is_awaited()
        wait.cancel()
        await run_ready_tasks()
        client.submit(make_put_request(KEY, [b"kv"]).op)
        assert is_awaited()

    asyncio.run(main())


def test_next_step_is_due_at_an_alarm_before_a_calls_timer():
    async def main():
        client = ClientEndpoint(clock_ms=int)
        client.submit(make_put_request(KEY, [b"kv"]).op)
        client.step()
        assert client.wait_ms > 1
        _wait = await start(client._loop.alarms.wait(1))
        assert client.wait_ms == 1

    asyncio.run(main())


def test_close_of_an_asyncio_client_returns_with_its_last_step():
    async def main():
        client = ClientEndpoint(clock_ms=int)
        client.step()
        with pytest.raises(ValueError, match="timeout_ms must be"):
            await client.close(timeout_ms=2**63)
        closing = await start(client.close(timeout_ms=0))
        assert not closing.done()
        client.step()
        await run_ready_tasks()
        assert (closing.done(), bool(client.stopped)) == (True, True)

    asyncio.run(main())


def test_close_of_a_blocking_client_returns_after_its_last_step():
    with start_threads(bytearray(4_096)) as (cache, _):
        cache.put_cache(KEY, [b"kv"], keep_pin=True)
        cache.close()
        assert cache.stopped


def test_blocking_wait_for_nodes_pauses_between_its_queries(monkeypatch):
    now_ms = [0]
    queried_ms = []
    cache = BlockingClientEndpoint(clock_ms=lambda: now_ms[0])

    def find_no_node(*_):
        queried_ms.append(now_ms[0])
        assert len(queried_ms) < 10
        return False

    def pass_time(timeout_s):
        now_ms[0] += round(1_000 * timeout_s)

    monkeypatch.setattr(cache, "_is_registered", find_no_node)
    monkeypatch.setattr(cache._loop.ended, "wait", pass_time)
    with pytest.raises(TimeoutError, match="w1"):
        cache.wait_for_nodes("w1", timeout_ms=2 * POLL_MS)
    assert queried_ms == [0, POLL_MS, 2 * POLL_MS]


@pytest.fixture
def cluster():
    with VirtualCluster() as cluster:
        cluster.add_node("w1", bytearray(1 << 16))
        cluster.run(cluster.add_client(timeout_ms=900).wait_for_nodes("w1"))
        yield cluster


def test_wait_for_nodes_ends_soon_after_a_late_registration(cluster):
    async def main():
        waiting = asyncio.create_task(cluster.endpoint("client").wait_for_nodes("w2"))
        await asyncio.sleep(0.1)
        cluster.add_node("w2", bytearray(4_096))
        await waiting

    started_ms = cluster.now_ms
    cluster.run(main())
    assert cluster.now_ms - started_ms < 1_000


@pytest.mark.parametrize(("timeout_ms", "limit_ms"), [(300, 300), (0, 900)])
def test_reservation_waits_for_its_own_timeout_or_the_clients(cluster, timeout_ms, limit_ms):
    cluster.partition("directory", "w1", one_way=True)
    node = cluster.endpoint("w1")
    started_ms = cluster.now_ms
    with pytest.raises(CallFailed):
        cluster.run(cluster.endpoint("client").reserve(node, KEY, 4_096, timeout_ms=timeout_ms))
    assert limit_ms <= cluster.now_ms - started_ms <= 2 * limit_ms + 20  # with the abort


def test_abort_that_the_node_does_not_answer_takes_one_timeout(cluster):
    writer = cluster.run(cluster.endpoint("client").begin(KEY, 4_096, timeout_ms=300))
    cluster.partition("client", "w1")
    started_ms = cluster.now_ms
    cluster.run(writer.abort())
    assert cluster.now_ms - started_ms <= 310
