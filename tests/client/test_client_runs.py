"""Every call finds a chunk inside a run, in each kind of client."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from threading import Barrier, Thread

import pytest

import pinfold
from benchmarks.clusters import RemoteClientWire
from pinfold import CallFailed
from pinfold.core.ids import group_id
from pinfold.processes.cells import LocalCells
from pinfold.processes.cluster import ClusterOptions
from tests.support.embed_hosts import AsyncHost
from tests.support.prompts import BLOCK, list_run_lengths, load, make_blocks, make_chain, store
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes


@contextmanager
def make_blocking(open_client):
    """Yield an asyncio client whose calls block, with its event loop in another thread."""
    loop = asyncio.new_event_loop()
    (thread := Thread(target=loop.run_forever)).start()

    def wait(coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result()

    class Blocking:
        def __getattr__(self, name):
            return lambda *args, **options: wait(getattr(client, name)(*args, **options))

    try:
        client = wait((context := open_client()).__aenter__())
        yield Blocking()
        wait(context.__aexit__(None, None, None))
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@pytest.fixture(scope="module")
def cells():
    values = {"node.dram": "64MiB", "node.ssd": "0", "directory.node_lease": "15s"}
    with LocalCells(2, ClusterOptions(("n1", "n2"), values=values, stores=())) as running:
        yield running


@pytest.fixture(scope="module", params=["local", "host", "tcp", "asyncio", "cells", "embed"])
def cache(request):
    cells = request.param not in ("local", "embed") and request.getfixturevalue("cells")
    endpoint = cells and cells.cells["c1"].endpoint
    with {
        "local": lambda: pinfold.LocalCache(dram="32MiB"),
        "host": lambda: pinfold.connect(endpoint),
        "tcp": lambda: pinfold.connect(endpoint, make_wire=RemoteClientWire),
        "asyncio": lambda: make_blocking(lambda: pinfold.connect_async(endpoint)),
        "cells": lambda: pinfold.connect(cells.endpoint, cell_wait_ms=2_000),
        "embed": lambda: make_blocking(AsyncHost),
    }[request.param]() as client:
        yield client


@pytest.fixture
def chain(cache):
    keys = make_chain(9)
    assert all(store(cache, keys))
    assert list_run_lengths(cache, keys) == [4, 4, 1]
    return keys


def test_default_stores_single_chunks(cache):
    cache.store_chain(keys := make_chain(3), list(map(make_blocks, keys)))
    assert list_run_lengths(cache, keys) == [1, 1, 1]


def test_lookups_are_exact_and_later_turns_extend_the_chain(cache, chain):
    for shared in range(9, 0, -2):
        branch = make_chain(2, chain[:shared])
        assert cache.find_prefix(branch) == load(cache, branch) == shared
        assert all(store(cache, branch, shared))
        assert cache.find_prefix(branch) == load(cache, branch) == shared + 2
    assert load(cache, chain) == 9


def test_reads_return_only_their_chunk(cache, chain):
    key = chain[2]
    blocks = make_blocks(chain[2])
    buffer = bytearray(2 * BLOCK)
    assert cache.get_into(key, buffer).group == group_id(key)
    assert buffer == b"".join(blocks)
    got = cache.get_cache(key, blocks=[1])
    assert (got.blocks, list(map(bytes, got.data))) == ((1,), blocks[1:])
    with pytest.raises(CallFailed, match="BadRequest"):
        cache.get_cache(key, blocks=[2])
    [route] = cache.locate_many([key])
    assert (route.group, route.size_bytes) == (group_id(key), 2 * BLOCK)
    assert cache.prefetch(chain[1:3]) == 2
    assert cache.await_readable(key).outcome == "readable"


def test_batch_fills_each_kind_of_buffer_around_a_miss(cache, chain):
    keys = [*chain[1:3], *make_chain(1), *chain[3:7], chain[0], chain[0]]
    whole = [bytearray(2 * BLOCK + number % 2) for number in range(len(keys))]
    buffers = list(whole)
    buffers[4] = [memoryview(whole[4])[:BLOCK], memoryview(whole[4])[BLOCK:]]
    results = cache.get_into_many(zip(keys, buffers, strict=True))
    assert results.pop(2).refusal.reason == "UnknownGroup"
    del keys[2], whole[2]
    assert [got.group for got in results] == list(map(group_id, keys))
    assert [each[: 2 * BLOCK] for each in whole] == [b"".join(make_blocks(key)) for key in keys]


def test_list_of_one_cell_labels_results_and_refuses_other_labels(connection_type, cells):
    with connection_type.connect(f"main={cells.cells['c1'].endpoint}") as cache:
        store(cache, keys := make_chain(4), node="main/n2")
        pinned = cache.pin_prefix(keys)
        routes = [*pinned.routes, *[got.route for got in cache.load_prefix(keys)]]
        assert {(route.cell, route.node) for route in routes} == {("main", "main/n2")}
        for hold in pinned.holds:
            assert hold.cell == cache.unpin_cache(hold).hold.cell == "main"
        assert all("cell main: " in str(miss) for miss in cache.get_many(make_chain(2)))
        with pytest.raises(CallFailed, match="other is not in the cell list"):
            cache.put_cache(keys[0], make_blocks(keys[0]), node="other/n2")


def test_load_takes_each_run_from_the_cell_that_has_it(connection_type, cells):
    keys = make_chain(8)
    for name, start in (("c1", 0), ("c2", 4)):
        with connection_type.connect(cells.cells[name].endpoint) as cache:
            store(cache, keys[: start + 4], start)
    with connection_type.connect(cells.endpoint, cell_wait_ms=2_000) as cache:
        assert load(cache, make_chain(1, keys)) == 8
        assert [got.route.cell for got in cache.get_many(keys)] == ["c1"] * 4 + ["c2"] * 4


@pytest.mark.parametrize("request_id", ["", "r"])
def test_later_parts_of_a_long_chain_are_no_hits_after_a_miss(
    connection_type, monkeypatch, request_id
):
    monkeypatch.setattr("pinfold.client.chains.LOOKUP_MAX", 2)
    with connection_type.open_local_cache(dram="32MiB", attempt_ms=10_000) as cache:
        store(cache, keys := make_chain(8), run=1)
        cache.evict_cache(keys[3])
        assert cache.find_prefix(keys, request=request_id) == 3
        counters = dict(cache.status().counters)
    assert (counters["prefix_hits"], counters["prefix_chunks"]) == (3, 8)


def test_unknown_degradation_names_the_modes(connection_type):
    with pytest.raises(ValueError, match="one of error, recompute"):
        connection_type.connect("tcp://127.0.0.1:1", degradation="recomptue")


def test_holds_and_evictions_act_on_the_whole_run(cache, chain):
    assert load(cache, chain) == 9
    pinned = cache.pin_cache(chain[5])
    referred = cache.ref(chain[6])
    assert list(map(bytes, cache.read(pinned.route).data)) == make_blocks(chain[5])
    with pytest.raises(CallFailed, match="Pinned"):
        cache.evict_cache(chain[7])
    cache.unpin_cache(pinned.hold)
    with pytest.raises(CallFailed, match="Referenced"):
        cache.evict_cache(chain[7])
    cache.unref(referred.hold)
    assert cache.evict_cache(chain[7]).group == group_id(chain[7])
    assert load(cache, chain) == 4
    assert cache.await_gone(chain[5]).outcome == "gone"
    assert store(cache, chain) == [False] * 4 + [True] * 4 + [False]
    assert load(cache, chain) == 9


def test_each_put_keeps_its_own_pin(cache):
    keys = make_chain(3)
    results = cache.store_chain(keys, list(map(make_blocks, keys)), run=4, keep_pin=True)
    for done in results:
        assert done.created
        with pytest.raises(CallFailed, match="Pinned"):
            cache.evict_cache(keys[0])
        cache.unpin_cache(done.hold)
    assert not cache.evict_cache(keys[0]).waiting


def test_move_takes_the_whole_run(cache, chain):
    source = cache.locate_many(chain[:1])[0].node
    if source == "local":  # the only node
        with pytest.raises(CallFailed, match="AlreadyThere"):
            cache.move_cache(chain[2], source)
        return
    target = source[:-1] + str(3 - int(source[-1]))
    cache.await_settled(chain[1], cache.move_cache(chain[2], target).move)
    assert {route.node for route in cache.locate_many(chain[:4])} == {target}
    assert load(cache, chain) == 9


@pytest.mark.parametrize("first_run", [1, 4])
def test_chunk_with_other_bytes_fails_alone(cache, first_run):
    keys = make_chain(8)
    store(cache, keys[:5], 2, first_run)
    chunks = list(map(make_blocks, keys))
    chunks[3].reverse()
    results = cache.store_chain(keys, chunks, run=8)
    assert results.pop(3).refusal.reason == "ManifestMismatch"
    assert [done.created for done in results] == [True] * 2 + [False] * 2 + [True] * 3
    with pytest.raises(CallFailed, match="ManifestMismatch"):
        cache.put_cache(keys[6], chunks[3])
    assert not cache.put_cache(keys[6], chunks[6]).created
    assert load(cache, keys) == 8


def test_copied_head_outlives_its_run_and_is_evicted_with_it(cache, chain):
    run = cache.describe(chain[0]).spec.group
    assert cache.find_prefix(make_chain(1, chain[:2])) == 2
    wait_until(lambda: list_run_lengths(cache, chain[:2]) == [2], "the head is copied")
    assert cache.find_prefix(make_chain(1, chain[:5])) == 5
    wait_until(lambda: list_run_lengths(cache, chain[4:5]) == [1], "the head is copied")
    cache.evict_cache(chain[3])
    assert cache.await_gone(run).outcome == "gone"
    assert load(cache, chain) == 2
    cache.evict_cache(chain[4])
    assert not any(hasattr(each, "copy") for each in cache.locate_many(chain[4:8]))


def test_concurrent_writers_of_overlapping_runs_lose_no_chunk(connection_type, cells):
    endpoint = cells.cells["c2"].endpoint
    ways = [(0, 5), (2, 4), (3, 1), (1, 16)]
    with ExitStack() as stack, ThreadPoolExecutor(4) as pool:
        caches = [stack.enter_context(connection_type.connect(endpoint)) for _ in ways]
        barrier = Barrier(4)

        def write(cache, keys, way):
            barrier.wait()
            return sum(store(cache, keys, *way))

        for keys in [make_chain(12) for _ in range(10)]:
            assert sum(pool.map(write, caches, [keys] * 4, ways)) == 12
            assert load(caches[0], keys) == 12


@pytest.mark.parametrize(
    ("dram", "settings", "quota", "expected"),
    [
        ("32MiB", {}, 0, [8]),
        ("4MiB", {}, 0, [3, 3, 2]),
        ("32MiB", {"node.group": "400KiB"}, 0, [5, 3]),
        ("32MiB", {}, "900KiB", [2, 2, 2, 2]),
        ("1MiB", {"node.group": "80KiB"}, 0, [1] * 8),
    ],
)
def test_run_shrinks_to_fit(connection_type, dram, settings, quota, expected):
    with connection_type.open_local_cache(dram, settings=settings) as cache:
        cache.set_limits("t", quota_bytes=quota)
        assert all(store(cache, keys := make_chain(8), run=16))
        assert (list_run_lengths(cache, keys), load(cache, keys)) == (expected, 8)


def test_repeated_keys_do_not_prevent_runs(connection_type):
    with connection_type.open_local_cache("32MiB") as cache:
        assert store(cache, make_chain(2) * 2) == [True, True, False, False]
        store(cache, keys := make_chain(4))
        assert list_run_lengths(cache, keys) == [4]


def test_shorter_last_chunk_is_stored_alone(connection_type):
    with connection_type.open_local_cache("8MiB") as cache:
        cache.store_chain(keys := make_chain(3), [[b"ab"] * 2, [b"cd"] * 2, [b"e"] * 2], run=4)
        assert list_run_lengths(cache, keys) == [2, 1]
        assert [bytes(got.data[1]) for got in cache.load_prefix(keys)] == [b"ab", b"cd", b"e"]


@pytest.mark.parametrize("run", [0, -1, 2.5, "4", None])
def test_invalid_run_length_stores_nothing(connection_type, run):
    with connection_type.open_local_cache("8MiB") as cache:
        with pytest.raises(ValueError, match="run"):
            store(cache, make_chain(2), run=run)
        assert cache.status().groups == 0


@pytest.mark.parametrize("move", [False, True])
def test_bring_chain_takes_all_runs_and_can_be_repeated(cache, chain, move):
    source = cache.locate_many(chain[:1])[0].node
    target = source if source == "local" else source[:-1] + str(3 - int(source[-1]))
    first = cache.bring_chain(chain, target, move=move)
    assert {route.node for route in cache.locate_many(chain, near=target)} == {target}
    assert first[0].transferred == (source != target)
    again = cache.bring_chain(chain, target.rpartition("/")[2], move=move)
    assert [(each.copy, False) for each in first] == [
        (each.copy, each.transferred) for each in again
    ]
