"""Views, reservations and the blocking client, in a threaded host.

`PINFOLD_DEVICE=cuda` puts the torch pools on a GPU.
"""

import asyncio
import os
import random
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from threading import current_thread

import pytest

from pinfold import MisuseError
from pinfold.embed import (
    BlockingClientEndpoint,
    CallFailed,
    DirectoryEndpoint,
    EndpointStopped,
    Key,
    Layout,
    NodeEndpoint,
    ServingThread,
)
from tests.support.embed_hosts import ROOT, AsyncHost, make_key, read_guide_programs, start_threads
from tests.support.waiting import wait_until

PAGE = 4_096
KEY = make_key("a")
DEVICE = os.environ.get("PINFOLD_DEVICE", "cpu")


@pytest.fixture
def start():
    with ExitStack() as stack:
        yield lambda *pools, **clock: stack.enter_context(start_threads(*pools, **clock))


@pytest.fixture
def torch():
    return pytest.importorskip("torch", reason="needs PyTorch")


def fill(cache, node, key, data, **options):
    with cache.reserve(node, key, len(data), **options) as group:
        for block in group.blocks:
            block[:] = data
        return group.seal()


@pytest.mark.parametrize("is_inference", [False, True])
def test_view_shares_the_memory_of_a_torch_pool(start, torch, is_inference):
    kv = torch.rand(3, 2, 16, 192).bfloat16()
    sent, filled = (Key("t", "m", "1", Layout(kv.dtype, kv.shape[1:]), name, 3) for name in "ab")
    with torch.inference_mode(is_inference):
        pool = torch.empty(16, *kv.shape[1:], dtype=kv.dtype, device=DEVICE)
        cache, node = start(pool)
        cache.put_cache(sent, list(kv))
        with cache.reserve(node, filled, kv[0].nbytes) as group:
            for block, source in zip(group.blocks, -kv, strict=True):
                block.copy_(source)
            group.seal()
        cache.get_into(filled, got := torch.empty_like(kv))
        assert torch.equal(got, -kv)
        with node.view(cache.pin_prefix([sent, filled])) as view:
            for block, page, source in zip(view.blocks, view.pages, [*kv, *-kv], strict=True):
                assert torch.equal(block.cpu(), source)
                assert block.data_ptr() == pool[page].data_ptr()
                pool[page].copy_(source + 1)
                assert torch.equal(block.cpu(), source + 1)


def test_torch_pool_must_be_contiguous_memory(torch):
    for pool in torch.zeros(64, 64).T, torch.zeros(PAGE, device="meta"), torch.zeros(0):
        with pytest.raises(ValueError, match="the pool must"):
            NodeEndpoint("w1", pool)


def test_view_of_a_chunk_in_a_run_has_only_its_blocks(start):
    cache, node = start(bytearray(1_024 * PAGE))
    chain = [make_key(n, 2) for n in range(4)]
    chunks = [[bytes([n, block]) * PAGE for block in range(2)] for n in range(4)]
    cache.store_chain(chain, chunks, run=4)
    pinned = cache.pin_cache(chain[2])
    assert pinned.route.run
    with node.view(pinned, cache.pin_prefix(chain[:2])) as view:
        assert list(view.blocks) == chunks[2] + chunks[0] + chunks[1]


@pytest.mark.parametrize("size", [1_024, 3 * PAGE])
def test_blocks_of_one_size_stay_pages_under_eviction(start, size):
    cache, node = start(pool := bytearray(50 * PAGE + 7))
    rng = random.Random(1)
    for number in range(40):
        blocks = [rng.randbytes(size) for _ in range(rng.randint(1, 4))]
        cache.put_cache(key := make_key(number, len(blocks)), blocks, keep_pin=True, request="r")
        with node.view(cache.pin_cache(key, request="r" if number % 15 else "")) as view:
            assert [pool[page * size :][:size] for page in view.pages] == blocks
        cache.release_request("r")


def test_split_block_has_extents_but_is_no_page(start):
    cache, node = start(pool := bytearray(16 * PAGE))
    cache.put_cache(make_key(0), [b"x"])
    cache.put_cache(make_key(1), [b"x"])
    cache.evict_cache(make_key(0))
    cache.await_gone(make_key(0))
    cache.put_cache(KEY, [data := random.Random(1).randbytes(2 * PAGE)])
    with node.view(cache.pin_cache(KEY)) as view:
        assert b"".join(pool[a:b] for a, b in view.extents[0]) == data
        for name in "blocks", "pages":
            with pytest.raises(ValueError, match="use `extents`"):
                getattr(view, name)


def test_refused_view_keeps_no_guard(start):
    cache, node, _ = start(bytearray(8 * PAGE), bytearray(8 * PAGE))
    for name in "w1", "w2":
        cache.put_cache(make_key(name), [b"x"], node=name)
    with pytest.raises(CallFailed, match="move the group to w1"):
        node.view(cache.pin_prefix([make_key("w1"), make_key("w2")]))
    with pytest.raises(TypeError, match="pin_cache"):
        node.view(KEY)
    assert cache.stat("w1").guards == ()


def test_pool_with_an_open_view_gets_no_new_node():
    with start_threads(pool := bytearray(8 * PAGE)) as (cache, node):
        fill(cache, node, KEY, b"kept")
        view = node.view(pinned := cache.pin_cache(KEY))
    with pytest.raises(EndpointStopped):
        node.view(pinned)
    with pytest.raises(MisuseError, match="open views"):
        NodeEndpoint("w1", pool)
    assert view.blocks == (b"kept",)
    view.release()
    NodeEndpoint("w1", pool)
    with pytest.raises(MisuseError, match="released"):
        _ = view.blocks


def test_view_of_an_evicted_group_does_not_block_puts(start):
    cache, node = start(bytearray(100 * PAGE))
    fill(cache, node, KEY, data := b"v" * 45 * PAGE)
    with node.view(pinned := cache.pin_cache(KEY)) as view:
        cache.unpin_cache(pinned.hold)
        cache.evict_cache(KEY)
        for number in range(3):
            cache.put_cache(make_key(number), [b"o" * 30 * PAGE])
        assert view.blocks == (data,)


def test_eviction_skips_viewed_groups_until_the_view_ends(start):
    cache, node = start(bytearray(100 * PAGE))
    viewed = [make_key(f"viewed {n}") for n in range(60)]
    cache.put_many([(key, [b"v" * PAGE]) for key in viewed])

    def replace_cache_and_count_survivors(name):
        for number in range(120):
            cache.put_cache(make_key(f"{name} {number}"), [bytes(PAGE)])
        return len(cache.locate(viewed, prefix=False, touch=False).routes)

    with node.view(cache.pin_prefix(viewed, request="r")) as view:
        cache.release_request("r")
        assert replace_cache_and_count_survivors("first") == 60
        assert set(b"".join(view.blocks)) == set(b"v")
    assert replace_cache_and_count_survivors("second") == 0


@pytest.mark.parametrize("other_pools", [0, 1])
def test_reservation_that_may_not_wait_evicts_or_is_refused(start, other_pools):
    pools = [bytearray(10 * PAGE), *[bytearray(100 * PAGE)] * other_pools]
    cache, node, *_ = start(*pools, clock_ms=lambda: 1)  # no timer ever ends a wait
    at_once = {"wait": False}
    for number in range(6):
        fill(cache, node, make_key(number), bytes(4 * PAGE), **at_once)
    cache.pin_prefix([make_key(4), make_key(5)], request="r")
    for _ in range(3):
        with pytest.raises(CallFailed, match="NoSpace") as refused:
            cache.reserve(node, KEY, 4 * PAGE, keep_pin=True, **at_once)
        assert refused.value.definite
    cache.release_request("r")
    for _ in range(20):
        cache.reserve(node, KEY, 4 * PAGE, **at_once).abort()
    with cache.reserve(node, KEY, 4 * PAGE, **at_once) as first:
        with pytest.raises(CallFailed, match="NotSealed"):
            cache.reserve(node, KEY, 4 * PAGE, **at_once)
        first.blocks[0][:] = b"x" * 4 * PAGE
        assert first.seal().created
    wait_until(lambda: not cache.status().holds, "no pin is left")


@pytest.mark.parametrize("call", ["begin", "reserve"])
def test_key_is_free_after_an_abort_that_the_node_reports_late(start, monkeypatch, call):
    cache, node = start(bytearray(10 * PAGE), clock_ms=lambda: 1)
    begin = {"begin": cache.begin, "reserve": partial(cache.reserve, node, wait=False)}[call]
    first = begin(KEY, PAGE)
    receive = DirectoryEndpoint.receive
    reports = []

    def receive_reports_after_the_clients_next_message(directory, data):
        if current_thread().name.endswith(node.address):
            reports.append(data)
            return
        receive(directory, data)
        if reports:
            monkeypatch.undo()
        while reports:
            receive(directory, reports.pop(0))

    monkeypatch.setattr(
        DirectoryEndpoint, "receive", receive_reports_after_the_clients_next_message
    )
    first.abort()
    with begin(KEY, PAGE) as second:
        if call == "begin":
            second.write(0, bytes(PAGE))
        assert second.seal().created


def test_group_can_be_reserved_after_an_abort_but_not_a_seal(start):
    cache, node = start(bytearray(8 * PAGE))
    with cache.reserve(node, KEY, 6 * PAGE, keep_pin=True) as group, pytest.raises(CallFailed):
        cache.reserve(node, KEY, 6 * PAGE, timeout_ms=100)
    with pytest.raises(MisuseError, match="released"):
        group.seal()
    assert fill(cache, node, KEY, b"x" * 6 * PAGE).created
    with pytest.raises(CallFailed, match=r"AlreadyThere.*pin it instead"):
        fill(cache, node, KEY, b"x" * 6 * PAGE, keep_pin=True)
    with pytest.raises(CallFailed, match="TooLarge"):
        cache.reserve(node, make_key("large"), 9 * PAGE)
    cache.evict_cache(KEY)  # no pin has leaked


def test_reservation_on_a_full_node_never_goes_to_another(start):
    cache, node, _ = start(bytearray(10 * PAGE), bytearray(100 * PAGE))
    for n in range(5):
        fill(cache, node, make_key(n), bytes([n]) * 4 * PAGE, keep_pin=n in (0, 4))
    with pytest.raises(CallFailed, match=r"NoSpace|DeadlineReached"):
        cache.reserve(node, KEY, 4 * PAGE, timeout_ms=500)
    with node.view(cache.pin_prefix([make_key(0), make_key(4)])) as view:
        assert view.blocks == (b"\0" * 4 * PAGE, b"\4" * 4 * PAGE)
    assert not cache.locate([KEY]).routes


def test_threads_share_a_client_and_a_full_pool(start):
    cache, node = start(bytearray(32 * PAGE))

    def store_and_read(number):
        key = make_key(number, 2)
        request = str(number)
        fill(cache, node, key, bytes([number]) * PAGE, keep_pin=True, request=request)
        with node.view(cache.pin_cache(key, request=request)) as view:
            cache.release_request(request)
            return set(b"".join(view.blocks))

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(store_and_read, range(80))) == [{n} for n in range(80)]


def test_asyncio_client_fills_in_place_and_survives_cancellation():
    async def main():
        async with (host := AsyncHost()) as cache:
            node = host.endpoints["w2"]
            task = asyncio.create_task(cache.reserve(node, KEY, 2))
            await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            assert (await cache.stat("w2")).guards == ()
            async with await cache.reserve(node, KEY, 2) as group:
                group.blocks[0][:] = b"kv"
                await group.seal()
            with node.view(await cache.pin_cache(KEY)) as view:
                assert view.blocks == (b"kv",)

    asyncio.run(main())


def test_one_of_many_tasks_fills_a_group():
    async def fill_once(cache, node):
        try:
            async with await cache.reserve(node, KEY, 2) as group:
                group.blocks[0][:] = b"kv"
                return (await group.seal()).created
        except CallFailed as failed:
            return failed.refusal.reason

    async def main():
        async with (host := AsyncHost()) as cache:
            return await asyncio.gather(
                *[fill_once(cache, host.endpoints["w1"]) for _ in range(40)]
            )

    assert sorted(asyncio.run(main()), key=str) == ["AlreadyThere"] * 39 + [True]


def test_blocking_client_reports_a_host_that_does_not_serve_it():
    cache = BlockingClientEndpoint()
    with pytest.raises(MisuseError, match="ServingThread"):
        cache.status(timeout_ms=10)
    cache.step()
    with pytest.raises(MisuseError, match="submit"):
        cache.status()
    with (
        ServingThread(cache := BlockingClientEndpoint(), lambda *_: None),
        pytest.raises(TimeoutError, match="w1"),
    ):
        cache.wait_for_nodes("w1", timeout_ms=500)


def test_serving_thread_reports_misuse_and_a_failed_send():
    with (
        ServingThread(directory := DirectoryEndpoint(), print),
        pytest.raises(MisuseError, match="already"),
    ):
        ServingThread(directory, print)
    with ServingThread(node := NodeEndpoint("w1", bytearray(PAGE)), lambda *_: 1 / 0):
        wait_until(lambda: "ZeroDivisionError" in node.stopped, "the node stops")


def test_guides_threaded_host_has_at_most_40_lines():
    assert len(read_guide_programs()["in_place.py"].splitlines()) <= 40


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("torch")
def test_attention_example_decodes_as_without_a_cache():
    command = [sys.executable, ROOT / "examples/paged_attention.py"]
    output = subprocess.check_output(command, text=True, timeout=250)
    assert "share 10 pages" in output
    assert re.search(r" [1-9]\d* other groups were moved and [1-9]\d* evicted", output)
    assert len(set(re.findall(r"as without a cache: (.*)", output))) == 2


def test_reservation_names_a_wrong_size_and_its_expiry(start):
    cache, node = start(bytearray(8 * PAGE))
    with pytest.raises(ValueError, match="has 8192 bytes, not 4096"):
        cache.reserve(node, Key("t", "m", "1", Layout("bfloat16", (2, 2_048)), "p", 1), PAGE)
    with cache.reserve(node, KEY, PAGE, timeout_ms=1_500) as group:
        cache.purge(KEY.tenant)
        (copy,) = node._loop.machine.state.copies.values()
        wait_until(lambda: node._loop.machine.state.copies[copy.id].free_ordered, "it is freed")
        with pytest.raises(CallFailed, match="expired or was purged"):
            group.seal()
