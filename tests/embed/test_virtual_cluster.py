"""The faults of `VirtualCluster`, and the endpoints' waits on its clock."""

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from pinfold import CallFailed, ConnectionEnded, MisuseError, WorldError
from pinfold.embed import BlockingClientEndpoint, DictStore, EndpointStopped, ServingThread
from pinfold.embed.servers import get_pool_guards
from pinfold.testing import Faults, VirtualCluster
from tests.support.embed_hosts import HookedStore, make_key, start_threads
from tests.support.waiting import wait_until

KEY = make_key("prompt")


@pytest.fixture
def store():
    return HookedStore()


@pytest.fixture
def cluster(store):
    with VirtualCluster(store=store) as cluster:
        for name in ("w1", "w2"):
            cluster.add_node(name, bytearray(1 << 16))
        cluster.run(cluster.add_client().wait_for_nodes("w1", "w2"))
        yield cluster


@pytest.fixture
def cache(cluster):
    return cluster.endpoint("client")


def list_reachable(cluster):
    """Return the nodes that respond to a new query of the client."""

    async def ask(name):
        try:
            return await cluster.endpoint("client").stat(name, timeout_ms=100)
        except CallFailed:
            return None

    return [name for name in ("w1", "w2") if cluster.run(ask(name))]


def count_messages(cluster, link):
    return sum(f" {link}: " in line for line in cluster.trace)


def test_overlapping_partitions_end_one_by_one(cluster):
    with cluster.partition("client", ["w1", "w2"]) as both:
        first = cluster.partition("w1")
        assert list_reachable(cluster) == []
    both.heal()
    assert list_reachable(cluster) == ["w2"]
    first.heal()
    assert list_reachable(cluster) == ["w1", "w2"]


def test_partition_from_all_others_spares_its_members_and_includes_later_endpoints(cluster):
    with cluster.partition(["client", "w1"]):
        assert list_reachable(cluster) == ["w1"]
        with pytest.raises(CallFailed):
            cluster.run(cluster.add_client("late").stat("w1", timeout_ms=100))


def test_one_way_partition_drops_only_the_responses(cluster):
    before = count_messages(cluster, "client -> w1")
    with cluster.partition("w1", "client", one_way=True):
        assert list_reachable(cluster) == ["w2"]
    assert count_messages(cluster, "client -> w1") == before + 1


def test_degraded_link_delays_loses_and_repeats(cluster, cache):
    with cluster.degrade("client", "w1", faults=Faults(delay_ms=(30, 30))):
        started_ms = cluster.now_ms
        cluster.run(cache.stat("w1"))
        assert cluster.now_ms - started_ms == 62
    with cluster.degrade("w1", faults=Faults(loss=1)):
        assert list_reachable(cluster) == ["w2"]
    before = count_messages(cluster, "client -> w1")
    with cluster.degrade("client", faults=Faults(duplicate=1)):
        assert list_reachable(cluster) == ["w1", "w2"]
    assert count_messages(cluster, "client -> w1") == before + 2


def test_heal_ends_all_faults_and_restarts_only_stopped_servers():
    with VirtualCluster(faults=Faults(loss=1)) as cluster:
        running = cluster.add_node("w1", bytearray(4096))
        cluster.add_node("w2", bytearray(4096))
        cache = cluster.add_client()
        crashed = cluster.add_client("crashed")
        assert list_reachable(cluster) == []
        for name in ("w2", "directory", "crashed"):
            cluster.kill(name)
        cluster.partition("client")
        cluster.fail_commit()
        cluster.heal()
        cluster.run(cache.wait_for_nodes("w1", "w2"))
        assert cluster.endpoint("w1") is running
        assert cluster.endpoint("crashed") is crashed


def test_restarted_node_is_empty(cluster, cache):
    cluster.run(cache.put_cache(KEY, [b"kv"], node="w1"))
    assert cluster.restart("w1") is cluster.endpoint("w1")
    cluster.run(cache.wait_for_nodes("w1"))
    assert cluster.run(cache.find_prefix([KEY])) == 0


def test_killed_client_fails_its_calls_and_loses_its_pins(cluster, cache):
    async def main():
        await cache.put_cache(KEY, [b"kv"], keep_pin=True)
        waiting = asyncio.create_task(cache.wait_for_nodes("w3"))
        await asyncio.sleep(0.01)
        successor = cluster.restart("client")
        with pytest.raises(ConnectionEnded):
            await asyncio.wait_for(waiting, 0.001)
        assert (await successor.status()).holds == 1
        await asyncio.sleep(30)
        assert (await successor.status()).holds == 0

    cluster.run(main())


@pytest.mark.parametrize(("store", "holds"), [(DictStore(), 1), (None, 0)])
def test_pin_survives_a_directory_restart_only_with_a_store(cluster, cache, holds):
    cluster.run(cache.put_cache(KEY, [b"kv"], keep_pin=True))
    cluster.restart("directory")
    cluster.run(cache.wait_for_nodes("w1", "w2"))
    assert cluster.run(cache.status()).holds == holds


@pytest.mark.parametrize("applied", [False, True])
def test_failed_commit_stops_the_directory_until_its_restart(cluster, cache, store, applied):
    cluster.run(cache.put_cache(KEY, [b"kv"]))
    before = dict(store)
    cluster.fail_commit(applied=applied)
    with pytest.raises(CallFailed):
        cluster.run(cache.pin_cache(KEY, timeout_ms=100))
    assert cluster.endpoint("directory").stopped
    assert (store != before) == applied
    cluster.restart("directory")
    cluster.run(cache.pin_cache(KEY))


def test_failure_of_the_applications_store_fails_the_run(cluster, cache, store):
    store.before_write = lambda: 1 / 0
    with pytest.raises(EndpointStopped):
        cluster.run(cache.put_cache(KEY, [b"kv"]))


def test_long_call_is_no_deadlock(cluster, cache):
    cluster.kill("directory")
    started_ms = cluster.now_ms
    with pytest.raises(TimeoutError, match="w1"):
        cluster.run(cache.wait_for_nodes("w1", timeout_ms=40_000))
    assert 40_000 <= cluster.now_ms - started_ms <= 40_002


def test_reservation_waits_for_its_node_on_virtual_time(cluster, cache):
    cluster.partition("directory", "w1", one_way=True)
    started_ms = cluster.now_ms
    with pytest.raises(CallFailed):
        cluster.run(cache.reserve(cluster.endpoint("w1"), KEY, 4096, timeout_ms=700))
    assert 700 <= cluster.now_ms - started_ms < 1_500


def test_abort_frees_the_key_even_if_it_is_cancelled(cluster, cache):
    async def main():
        reserved = await cache.reserve(cluster.endpoint("w1"), KEY, 4096, keep_pin=True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reserved.abort(), 0.001)
        async with await cache.reserve(cluster.endpoint("w1"), KEY, 4096, wait=False) as second:
            assert (await second.seal()).created
        assert (await cache.status()).holds == 0

    cluster.run(main())


@pytest.mark.parametrize(("timeout_ms", "limit_ms"), [(300, 300), (60_000, 5_000)])
def test_abort_waits_only_briefly_for_the_directory(cluster, cache, timeout_ms, limit_ms):
    writer = cluster.run(cache.begin(KEY, 4096, timeout_ms=timeout_ms))
    cluster.kill("directory")
    started_ms = cluster.now_ms
    cluster.run(writer.abort())
    assert limit_ms / 2 < cluster.now_ms - started_ms <= limit_ms + 2


def test_close_returns_when_the_pins_are_released(cluster, cache):
    cluster.run(cache.put_cache(KEY, [b"kv"], keep_pin=True))
    started_ms = cluster.now_ms
    cluster.run(cache.close())
    assert cluster.now_ms - started_ms < 10
    assert cache.stopped
    assert cluster.run(cluster.add_client("other").status()).holds == 0


def test_blocking_client_waits_on_its_own_clock():
    now_ms = [0]
    cache = BlockingClientEndpoint(clock_ms=lambda: now_ms[0])
    sent = []
    with ThreadPoolExecutor(1) as pool, ServingThread(cache, lambda *message: sent.append(message)):
        waiting = pool.submit(cache.wait_for_nodes, "w1", timeout_ms=3_600_000)
        wait_until(lambda: sent, "the client asks")

        def skip_ten_minutes():
            now_ms[0] += 600_000
            return waiting.done()

        wait_until(skip_ten_minutes, "the wait ends")
    assert isinstance(waiting.exception(), TimeoutError)
    assert now_ms[0] >= 3_600_000


def test_blocking_call_gives_up_on_an_unstepped_client_by_its_clock(monkeypatch):
    monkeypatch.setattr("pinfold.client.runner.GRACE_MS", 1)  # no step confirms the cancellation
    times_ms = itertools.count(0, 600_000)
    cache = BlockingClientEndpoint(clock_ms=lambda: next(times_ms))
    with ThreadPoolExecutor(1) as pool:
        pool.submit(cache.step).result()
    with pytest.raises(WorldError, match="not responding"):
        cache.status(timeout_ms=3_600_000)


def test_blocking_reservation_waits_for_the_nodes_late_order(monkeypatch):
    with start_threads(bytearray(1 << 16)) as (cache, node):
        held = []
        guards = get_pool_guards(node)
        when_reserved = guards.when_reserved

        def deliver_on_wait(*arguments):
            reserved = when_reserved(*arguments)

            def wait(timeout_s):
                monkeypatch.undo()
                while held:
                    node.receive(held.pop(0))
                return type(reserved).wait(reserved, timeout_s)

            reserved.wait = wait
            return reserved

        monkeypatch.setattr(node, "receive", held.append)
        monkeypatch.setattr(guards, "when_reserved", deliver_on_wait)
        with cache.reserve(node, KEY, 4096) as reservation:
            assert reservation.seal().created


def test_exception_gets_the_timeline():
    with pytest.raises(KeyError) as raised, VirtualCluster(5) as cluster:  # noqa: PT012
        cluster.run(asyncio.sleep(2))
        cluster.kill("directory")
        raise KeyError
    assert raised.value.__notes__ == [
        "Timeline of seed 5, until 2000 ms:\n  0 ms  started directory\n  2000 ms  killed directory"
    ]


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda cluster: cluster.kill("w3"), "unknown name 'w3'.*w1"),
        (lambda cluster: cluster.partition("w1", ["w3"]), "unknown name"),
        (lambda cluster: cluster.partition([]), "at least one"),
        (lambda cluster: cluster.partition("w1", "w1"), "itself"),
        (lambda cluster: cluster.add_client("w1"), "already exists"),
        (lambda cluster: cluster.add_client(""), "needs a name"),
        (lambda cluster: cluster.add_client(7), "needs a name"),
        (lambda cluster: cluster.degrade("w1", faults=0.1), "Faults"),
        (lambda _: VirtualCluster(None), "seed"),
        (lambda _: VirtualCluster(steps_max=0), "positive"),
        (lambda _: VirtualCluster(block_s=0), "positive"),
        (lambda _: VirtualCluster(store={}), "write"),
    ],
)
def test_bad_argument_is_refused(cluster, misuse, message):
    with pytest.raises((TypeError, ValueError), match=message):
        misuse(cluster)


def list_events(cluster):
    return [line.partition(" ms  ")[2] for line in cluster.format_report().splitlines()[1:]]


def test_timeline_and_trace_name_each_fault_once(cluster, cache):
    started = list_events(cluster)
    with cluster.partition("w1", ["w2", "client"], one_way=True) as fault:
        fault.heal()
    cluster.partition("w2")
    cluster.fail_commit()
    cluster.heal()
    cluster.fail_commit(applied=True)
    with pytest.raises(CallFailed):
        cluster.run(cache.put_cache(KEY, [b"kv"], timeout_ms=100))
    cluster.kill("directory")
    assert list_events(cluster) == [
        *started,
        "began partition: w1 -> client, w2",
        "ended partition: w1 -> client, w2",
        "began partition: w2 <-> *",
        "the next commit fails",
        "healed all faults",
        "the next commit fails after it is applied",
        "directory stopped after the failed commit",
    ]
    faults = [line.partition(" ms  ")[2] for line in cluster.trace if "CRC" not in line]
    assert faults == list_events(cluster)


def test_failed_commit_explains_only_the_directorys_stop(cluster, cache):
    cluster.fail_commit()
    with pytest.raises(CallFailed):
        cluster.run(cache.put_cache(KEY, [b"kv"], timeout_ms=100))
    cluster.run(cache.close())
    cluster.run(asyncio.sleep(0.01))
    assert list_events(cluster)[-1] == "client stopped"


def test_partition_of_a_list_from_itself_separates_its_members(cluster):
    cluster.partition(["client", "w1"], ["client", "w1"])
    assert list_reachable(cluster) == ["w2"]
    cluster.heal()
    assert list_reachable(cluster) == ["w1", "w2"]


@pytest.mark.parametrize("divisor", [1, 0])
def test_leaving_the_block_stops_all_endpoints_and_closes_the_loop(divisor):
    async def get_loop():
        return asyncio.get_running_loop()

    with suppress(ZeroDivisionError), VirtualCluster() as cluster:
        node = cluster.add_node("w1", bytearray(4096))
        loop = cluster.run(get_loop())
        divmod(1, divisor)
    assert node.stopped
    assert loop.is_closed()
    with pytest.raises(MisuseError, match="closed"):
        cluster.add_client()
