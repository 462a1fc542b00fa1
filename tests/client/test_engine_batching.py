"""Long loads and stores in batches, as SGLang, LMCache and vLLM's staging pool make them."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import compress
from threading import Barrier, Event, Semaphore

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pinfold import CallFailed, Key, Layout
from pinfold.core.client.calls import Failed
from pinfold.core.errors import Refusal
from pinfold.engines import batching
from pinfold.engines.batching import Batcher, ShardInfo
from pinfold.engines.chunks import Chunks
from tests.support import shard_faults
from tests.support.launcher import slow_clock
from tests.support.waiting import WAIT_S, wait_until

MIB = 1 << 20
TIMEOUT_S = 600


def make_batcher(threads):
    return closing(Batcher(threads, TIMEOUT_S * 1_000))


def make_prompt(chunks, ranks=8, size=10 * MIB, source="n1"):
    """Return shards rank after rank, as LMCache passes them."""
    return [ShardInfo(size, rank, source) for rank in range(ranks) for _ in range(chunks)]


def succeed(batch):
    return [None] * len(batch)


def fail(batch, reason):
    return [CallFailed(Failed(Refusal(reason), definite=True))] * len(batch)


def time_out(batch, reason="DeadlineReached"):
    slow_clock.skip(TIMEOUT_S)
    return fail(batch, reason)


def record(transfer, shards, move=succeed):
    batches = []
    results = transfer(shards, lambda batch: batches.append(batch) or move(batch))
    return batches, results


@pytest.mark.parametrize(("size", "longest"), [(1, 512), (10 * MIB, 3), (80 * MIB, 1)])
def test_load_goes_chunk_by_chunk_in_bounded_batches(size, longest):
    with make_batcher(1) as batcher:
        batches, results = record(batcher.load, make_prompt(305, size=size))
    assert results == [True] * 8 * 305
    assert sorted(index for batch in batches for index in batch) == list(range(8 * 305))
    assert max(map(len, batches)) == longest
    chunks = [chunk for batch in batches for chunk in sorted(index % 305 for index in batch)]
    assert chunks == sorted(chunks)


@pytest.mark.parametrize("loads", [1, 9])
def test_loads_use_exactly_the_threads(loads):
    barrier = Barrier(4, timeout=WAIT_S)
    slots = Semaphore(4)

    def move(batch):
        assert slots.acquire(blocking=False)
        barrier.wait()
        slots.release()
        return succeed(batch)

    shards = make_prompt(8, ranks=1, size=4 * MIB)
    with make_batcher(4) as batcher, ThreadPoolExecutor(loads) as callers:
        assert all(callers.map(lambda _: all(batcher.load(shards, move)), range(loads)))


def test_short_load_takes_its_turn_during_a_long_one():
    order = []

    def move_short(batch):
        order.append("short")
        return succeed(batch)

    def move_long(batch):
        if not order:
            caller.submit(batcher.load, make_prompt(1, ranks=1), move_short)
            wait_until(batcher._pool._work_queue.qsize, "the short load is queued")
        order.append("long")
        return succeed(batch)

    with make_batcher(1) as batcher, ThreadPoolExecutor(1) as caller:
        batcher.load(make_prompt(30), move_long)
    assert order[:3] == ["long", "short", "long"]


def test_hung_node_costs_all_queued_loads_one_timeout():
    with make_batcher(1) as batcher:
        shards = make_prompt(30, ranks=1)
        batches, results = record(
            batcher.load, shards, lambda batch: (time_out if 6 in batch else succeed)(batch)
        )
        assert len(batches) == 3
        assert results == [True] * 6 + [False] * 24
        healthy = make_prompt(4, ranks=1, source="n2")
        assert batcher.load(healthy + shards + healthy, succeed) == [True] * 4 + [False] * 34
        assert not any(batcher.load([ShardInfo(MIB)], succeed))
        slow_clock.skip(batching.SILENCE_S)
        assert all(batcher.load(shards, succeed))


def test_load_from_a_stalled_source_makes_no_call():
    shards = make_prompt(1, ranks=1)
    with make_batcher(1) as batcher:
        batcher.load(shards, time_out)
        assert record(batcher.load, shards) == ([], [False])


def test_timeouts_of_two_nodes_do_not_stall_one_that_responded_in_between():
    healthy = make_prompt(1, ranks=1, source="healthy")
    with make_batcher(1) as batcher:
        for source in "n1", "n2":
            batcher.load(make_prompt(1, ranks=1, source=source), time_out)
            assert batcher.load(healthy, succeed) == [True]


@pytest.mark.parametrize("kind", ["load", "store"])
def test_transfer_stops_at_a_timeout_and_not_at_a_refusal(kind):
    shards = make_prompt(64)
    with make_batcher(1) as batcher:
        transfer = getattr(batcher, kind)
        batches, _ = record(transfer, shards, lambda batch: fail(batch, "UnknownGroup"))
        assert sum(map(len, batches)) == len(shards)
        for move in (
            lambda batch: fail(batch, "Unreachable"),
            lambda batch: time_out(batch, "NoSpace"),
            time_out,
        ):
            batches, results = record(transfer, shards, move)
            assert len(batches) == 1
            assert not any(results)


def test_load_raises_only_after_its_other_batches(monkeypatch):
    is_awaited = Event()
    ended = []
    wait = batching.wait

    def wait_and_tell(futures, **options):
        if not options:
            is_awaited.set()
        return wait(futures, **options)

    def move(batch):
        if 0 in batch:
            raise ValueError("the buffer is too small")
        is_awaited.wait(WAIT_S)
        ended.append(batch)
        return succeed(batch)

    monkeypatch.setattr(batching, "wait", wait_and_tell)
    with make_batcher(2) as batcher:
        with pytest.raises(ValueError, match="too small"):
            batcher.load(make_prompt(30, ranks=1), move)
        assert ended == [[3, 4, 5]]


@pytest.mark.parametrize("kind", ["load", "store"])
def test_stop_ends_a_transfer_after_its_batch(kind):
    with make_batcher(1) as batcher:
        transfer = getattr(batcher, kind)
        batches, results = record(
            transfer, make_prompt(64), lambda batch: batcher.stop() or succeed(batch)
        )
    assert [list(compress(range(len(results)), results))] == batches


@pytest.mark.parametrize(("batch_s", "runs"), [(0, [1, 4, 4, 4, 3]), (TIMEOUT_S / 2, [1] * 16)])
def test_store_takes_as_many_whole_runs_as_the_link_allows(batch_s, runs):
    with make_batcher(4) as batcher:
        batches, results = record(
            batcher.store,
            make_prompt(64, size=2 * MIB),
            lambda batch: slow_clock.skip(batch_s) or succeed(batch),
        )
    assert all(results)
    assert [len(batch) / 32 for batch in batches] == runs
    halves = [half for batch in batches for half in sorted(index % 64 // 32 for index in batch)]
    assert halves == sorted(halves)


@pytest.mark.parametrize(("small_s", "lengths"), [(TIMEOUT_S / 10, [32]), (TIMEOUT_S / 2, [8] * 4)])
def test_only_a_late_batch_shortens_later_runs(small_s, lengths):
    """A small store's rate is low whenever the directory is busy, however fast the link is."""
    prompt = make_prompt(32, ranks=1, size=8 * MIB)
    with make_batcher(4) as batcher:
        batcher.store(prompt, succeed)
        batcher.store(prompt[:1], lambda batch: slow_clock.skip(small_s) or succeed(batch))
        batches, _ = record(
            batcher.store, prompt, lambda batch: slow_clock.skip(TIMEOUT_S / 4) or succeed(batch)
        )
    assert list(map(len, batches)) == lengths


def test_store_divides_a_run_of_large_chunks():
    with make_batcher(4) as batcher:
        batches, _ = record(batcher.store, make_prompt(32, ranks=1, size=32 * MIB))
    assert list(map(len, batches)) == [2, 8, 8, 8, 6]


def test_only_shards_that_arrived_are_reported():
    @settings(max_examples=25)
    @given(shard_faults.draw_faults(12), st.integers(1, 4))
    def check(faults, threads):
        keys = [Key("t", "m", "r", Layout(), os.urandom(8).hex(), 1) for _ in faults]
        stored = [os.urandom(4_096) for _ in faults]
        targets = [bytearray(4_096) for _ in faults]
        is_stored = [fault != shard_faults.MISSING for fault in faults]
        with closing(Chunks("the-endpoint", threads=threads)) as chunks:
            chunks.link(keys)
            sources = [(key, [content]) for key, content in zip(keys, stored, strict=True)]
            assert all(chunks.store(compress(sources, is_stored)))
            cache.inject(stored, faults)
            reported = chunks.load(zip(keys, targets, strict=True))
        shard_faults.check_load(faults, reported, stored, targets)

    with shard_faults.connect_engines_to_faulty_cache() as cache:
        check()
