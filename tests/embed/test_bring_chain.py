"""`bring_chain` returns once a chain is on its node, with a result for each chunk."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from pinfold import Brought, CallFailed
from pinfold.core.ids import AUTHORITATIVE, group_id
from pinfold.verify.simulator.calls.cluster import VirtualCluster
from pinfold.verify.simulator.config import Rng
from tests.support.embed_hosts import AsyncHost, make_key, start_threads

CHAIN = [make_key(number) for number in range(8)]
CHUNKS = [[bytes([number]) * 100] for number in range(8)]


@pytest.fixture
def cluster():
    return VirtualCluster(Rng(1))


@pytest.fixture
def cache(connection_type, cluster):
    with connection_type.connect_virtual(cluster, "a") as cache:
        yield cache


def list_outcomes(results):
    return [
        each.transferred if isinstance(each, Brought) else each.refusal.reason for each in results
    ]


def find_owner(cache, key):
    return next(copy.node for copy in cache.describe(key).copies if copy.role is AUTHORITATIVE)


@pytest.mark.parametrize("move", [False, True])
@pytest.mark.parametrize("run", [1, 3, 32])
def test_chain_is_on_its_node_when_the_call_returns(cache, run, move):
    cache.store_chain(CHAIN, CHUNKS, run=run, node="n1")
    results = cache.bring_chain(CHAIN, "n2", move=move)
    assert list_outcomes(results) == [True] * 8
    routes = cache.locate_many(CHAIN, near="n2")
    assert [(each.group, each.copy, "n2") for each in results] == [
        (route.group, route.copy, route.node) for route in routes
    ]
    assert {find_owner(cache, key) for key in CHAIN} == {"n2" if move else "n1"}
    assert [list(got.data) for got in cache.load_prefix(CHAIN)] == CHUNKS
    assert list_outcomes(cache.bring_chain(CHAIN, "n2", move=move)) == [False] * 8


def test_move_back_waits_out_the_backoff_and_copy_back_the_old_copy(cache):
    cache.store_chain(CHAIN, CHUNKS, run=32, node="n1")
    for node, move in ("n2", True), ("n3", True), ("n2", True), ("n3", False):
        assert list_outcomes(cache.bring_chain(CHAIN, node, move=move)) == [True] * 8
        assert {route.node for route in cache.locate_many(CHAIN, near=node)} == {node}


def test_each_chunk_has_its_own_result(cache):
    cache.store_chain(CHAIN, CHUNKS[:3], node="n1")
    cache.pin_cache(CHAIN[1])
    chain = [*CHAIN[:4], group_id(CHAIN[0])]
    moved = cache.bring_chain(chain, "n2", move=True)
    assert list_outcomes(moved) == [True, "Pinned", True, "UnknownGroup", True]
    assert list_outcomes(cache.bring_chain(CHAIN[:2], "n2")) == [False, True]
    assert list_outcomes(cache.bring_chain(CHAIN[:1], "nowhere")) == ["UnknownNode"]
    assert cache.bring_chain([], "n2") == []


@pytest.mark.parametrize("is_pinned", [False, True])
def test_move_of_a_group_that_has_just_arrived_says_so(cache, is_pinned):
    cache.store_chain(CHAIN, CHUNKS, run=32, node="n1")
    cache.bring_chain(CHAIN[:1], "n2", move=True)
    if is_pinned:
        cache.pin_cache(CHAIN[0])
    with pytest.raises(CallFailed, match="AlreadyThere"):
        cache.move_cache(CHAIN[1], "n2")


def test_unfinished_transfer_times_out_at_the_deadline(cluster, cache):
    cache.store_chain(CHAIN, CHUNKS[:1], node="n1")
    cache.store_chain(CHAIN, CHUNKS[1:2], start=1, node="n3")
    cluster.wire.partition_peers("node/n1", "node/n2")
    started = cluster.now
    results = cache.bring_chain(CHAIN[:2], "n2", timeout_ms=700)
    assert list_outcomes(results) == ["DeadlineReached", True]
    assert not results[0].definite
    assert cluster.now - started == 700


@pytest.mark.parametrize(("node", "error"), [("", ValueError), (["n1"], TypeError)])
def test_bad_node_is_rejected(cache, node, error):
    with pytest.raises(error, match="name"):
        cache.bring_chain(CHAIN, node)


def test_single_key_is_rejected(cache):
    with pytest.raises(TypeError, match="a sequence of keys"):
        cache.bring_chain(CHAIN[0], "n1")


def test_full_node_evicts_for_the_chain_unless_it_is_pinned():
    with start_threads(bytearray(1 << 20), bytearray(8 * 4_096)) as (cache, *_):
        cache.store_chain(CHAIN[:2], CHUNKS[:2], node="w1")
        for number in range(8):
            cache.put_cache(make_key(f"old{number}"), [b"x"], node="w2", keep_pin=True, request="r")
        (refused,) = list_outcomes(cache.bring_chain(CHAIN[:1], "w2", timeout_ms=300))
        assert refused in ("NoSpace", "DeadlineReached")  # the latter on a stalled host
        cache.release_request("r")
        assert list_outcomes(cache.bring_chain(CHAIN[:2], "w2", timeout_ms=60_000)) == [True] * 2


def test_concurrent_callers_share_the_transfers():
    chain = [make_key(number) for number in range(40)]
    with start_threads(bytearray(1 << 20), bytearray(1 << 20)) as (cache, *_):
        cache.store_chain(chain, [[b"x"]] * 40, node="w1", timeout_ms=60_000)
        with ThreadPoolExecutor(3) as pool:
            options = {"move": True, "timeout_ms": 60_000}
            calls = [pool.submit(cache.bring_chain, chain, "w2", **options) for _ in range(3)]
        outcomes = [list_outcomes(call.result()) for call in calls]
        assert [sum(each) for each in zip(*outcomes, strict=True)] == [1] * 40


def test_asyncio_client_brings_a_chain():
    async def main():
        async with AsyncHost() as cache:
            await cache.store_chain(CHAIN, CHUNKS, run=3, node="w1")
            await cache.bring_chain(CHAIN, "w2", move=True, timeout_ms=60_000)
            return {route.node for route in await cache.locate_chain(CHAIN)}

    assert asyncio.run(main()) == {"w2"}
