"""The engine-independent part of the adapters. `tests/engines` tests them with the real engines."""

import os
import socket
import sys
from contextlib import ExitStack, closing, contextmanager
from unittest.mock import Mock

import pytest

from pinfold import CallFailed, Key, Layout
from pinfold.core.ids import group_id
from pinfold.embed.local import LocalCache
from pinfold.engines.chunks import Chunks, count_chunk_blocks
from pinfold.engines.inventory import Entry, Inventory
from tests.support.engine_cluster import make_engines_connect_to_cache, raise_deadline_reached
from tests.support.waiting import wait_until

SIZE = 4_096
KEYS = [Key("t", "m", "r", Layout(), str(number), 1) for number in range(4)]
IDS = list(map(group_id, KEYS))


@pytest.fixture(name="cache")
def cache_fixture():
    with LocalCache("256MiB") as cache:
        yield cache


@pytest.fixture
def make_engine(cache, monkeypatch):
    make_engines_connect_to_cache(cache, monkeypatch)
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(Chunks("the-endpoint", **options)))


def make_random_chunks(keys=KEYS):
    """Pair each key with one block of random bytes."""
    return [(key, [os.urandom(SIZE)]) for key in keys]


def test_chunk_above_64_mib_round_trips(make_engine):
    data = os.urandom(2**20 + 1) * 65
    key = Key("t", "m", "r", Layout(), "p", count_chunk_blocks(len(data)))
    target = bytearray(len(data))
    chunks = make_engine()
    assert chunks.store([(key, [data])]) == chunks.load([(key, [target])]) == [True]
    assert (target == data) is True


def test_lookup_counts_as_progress_for_those_behind_it(make_engine):
    chunks = make_engine()
    chunks.locate([list(map(group_id, KEYS))], chain=True)
    assert chunks.answered_keys == len(KEYS)


def test_each_operation_adds_its_time(make_engine):
    chunks = make_engine()
    chunks.store(make_random_chunks())
    assert chunks.take_times_us()["store"] > 0
    assert not chunks.take_times_us()


def test_new_prompt_needs_one_lookup_until_a_store_finds_a_chunk(make_engine, cache, monkeypatch):
    worker = make_engine()
    locate = cache.locate
    asked = []
    monkeypatch.setattr(
        cache, "locate", lambda ids, **more: asked.extend(ids) or locate(ids, **more)
    )
    make_engine().store(make_random_chunks(KEYS[2:]))
    worker.link(KEYS)
    assert all(worker.store_missing([chunk]) == [True] for chunk in make_random_chunks())
    assert asked == [group_id(KEYS[0]), group_id(KEYS[3])]
    assert (worker.take_counts(), cache.find_prefix(KEYS)) == ({"stored": 2, "existed": 2}, 4)


def test_storing_a_chunk_again_with_other_bytes_succeeds(make_engine):
    assert make_engine(label="a").store(make_random_chunks(KEYS[::2])) == [True] * 2
    second = make_engine(label="b")
    assert (
        second.store_missing(make_random_chunks())
        == second.store(make_random_chunks())
        == second.store_missing(make_random_chunks())
        == [True] * 4
    )
    assert second.take_counts() == {"stored": 2, "existed": 10}
    assert sys.getswitchinterval() <= 0.0005


def test_nodes_are_contacted_before_the_first_load(make_engine, cache, monkeypatch):
    contacted = []
    monkeypatch.setattr(cache, "stat", contacted.append)
    make_engine().store(make_random_chunks())
    assert contacted == []
    for _ in range(2):
        assert make_engine().find(KEYS, 0) == [True] * 4
    wait_until(lambda: len(contacted) == 2, "each engine has contacted the node once")


def test_hits_stay_pinned_up_to_the_limit_until_request_end(make_engine, cache, monkeypatch):
    chunks = make_engine(keep=f"{5 * SIZE}B")
    chunks.store(make_random_chunks())
    for request, holds in (("r1", 4), ("r2", 5)):  # only the first chunk of r2 still fits
        chunks.begin(request)
        assert chunks.find(KEYS, 4 * SIZE, request) == [True] * 4
        assert cache.status().holds == holds
    with monkeypatch.context() as patch:
        patch.setattr(cache, "release_request", raise_deadline_reached)
        chunks.end("r1")
        wait_until(
            lambda: "DeadlineReached" in chunks.take_counts(),
            "the release has failed",
        )
    assert chunks.find(KEYS, 4 * SIZE, "r2") == [True] * 4
    assert cache.status().holds == 9
    chunks.end("r2")
    wait_until(lambda: cache.status().holds == 0, "both requests are released")


def test_pins_of_a_lookup_that_timed_out_are_released(make_engine, cache, monkeypatch):
    chunks = make_engine()
    locate_chain = cache.locate_chain

    def pin_and_time_out(*args, **kwargs):
        locate_chain(*args, **kwargs)
        raise_deadline_reached()

    chunks.store(make_random_chunks())
    chunks.begin("r")
    monkeypatch.setattr(cache, "locate_chain", pin_and_time_out)
    assert (chunks.find(KEYS, 4 * SIZE, "r"), cache.status().holds) == ([False] * 4, 4)
    chunks.end("r")
    wait_until(lambda: cache.status().holds == 0, "the pins are released")


def test_misses_do_not_count_against_the_pin_limit(make_engine, cache):
    chunks = make_engine(keep=f"{5 * SIZE}B")
    for request in ("r1", "r2"):
        chunks.begin(request)
    assert chunks.find(KEYS, 4 * SIZE, "r1") == [False] * 4
    chunks.store(make_random_chunks())
    assert chunks.find(KEYS, 4 * SIZE, "r2") == [True] * 4
    assert cache.status().holds == 4


def test_outage_logs_one_warning_and_one_recovery(make_engine, cache, monkeypatch, caplog):
    caplog.set_level("INFO", "pinfold.engines")
    chunks = make_engine()
    for _ in range(3):
        with monkeypatch.context() as patch:
            patch.setattr(cache, "locate_chain", raise_deadline_reached)
            assert chunks.find(KEYS, 0) == chunks.find(KEYS, 0) == [False] * 4
        chunks.find(KEYS, 0)
    down, up = [line for line in caplog.messages if "the-endpoint" in line]
    assert "is unreachable" in down
    assert "reachable again" in up


def test_open_circuit_breaker_does_not_end_an_outage(caplog):
    caplog.set_level("INFO", "pinfold.engines")
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        endpoint = f"tcp://127.0.0.1:{closed_port.getsockname()[1]}"
        with closing(Chunks(endpoint)) as chunks:
            reasons = []
            lookup = chunks._cache.locate_chain

            def record_reason(*arguments, **options):
                try:
                    return lookup(*arguments, **options)
                except CallFailed as failed:
                    reasons.append(failed.refusal.reason)
                    raise

            chunks._cache.locate_chain = record_reason
            wait_until(lambda: chunks.find(KEYS, 0) and "BreakerOpen" in reasons, "it opens")
    (warning,) = [line for line in caplog.messages if f"cluster at {endpoint}" in line]
    assert "is unreachable" in warning


def test_engine_chunk_list_is_bounded_and_reports_dropped_chunks(make_engine, cache, monkeypatch):
    chunks = make_engine()
    stored = []
    removed = []
    chunks.store(make_random_chunks())
    entries = {number: Entry(group_id(key), SIZE) for number, key in enumerate(KEYS)}
    with closing(
        Inventory(
            chunks, 3, lambda names, _: stored.extend(names), lambda names, _: removed.extend(names)
        )
    ) as inventory:
        assert inventory.add_stored_chunks(entries) == 4 * SIZE
        stale = inventory.get_tracked_entries([1])
        assert inventory.add_stored_chunks({1: entries[1]}) == 0
        inventory.remove_entries(stale)
        with monkeypatch.context() as patch:
            patch.setattr(cache, "locate", raise_deadline_reached)
            inventory.drop_missing_chunks()
        assert (stored, removed, len(inventory)) == ([0, 1, 2, 3], [0], 3)
        cache.evict_cache(KEYS[3])
        inventory.drop_missing_chunks()
        assert removed == [0, 3]


@contextmanager
def make_lookups_time_out(cache, chunks):
    with pytest.MonkeyPatch.context() as patch:
        for method in "locate", "locate_chain":
            patch.setattr(cache, method, raise_deadline_reached)
        yield
    wait_until(lambda: not chunks.is_directory_down, "the outage has ended")


def wait_for_releases(chunks):
    """The engine must have one thread."""
    chunks.submit(bool).result()


def test_only_lookups_that_may_have_pinned_cost_a_release(make_engine, cache, monkeypatch):
    monkeypatch.setattr(cache, "release_request", release := Mock(wraps=cache.release_request))
    chunks = make_engine(threads=1)
    chunks.store(make_random_chunks(KEYS[:2]))

    def serve(request, groups):
        chunks.begin(request)
        chunks.locate([groups], request, chain=True)
        chunks.end(request)

    chunks.locate([IDS], chain=True)
    serve("miss", IDS[2:])
    serve("partial hit", IDS)
    with make_lookups_time_out(cache, chunks):
        serve("timeout", IDS)
        serve("known routes", IDS)
    wait_for_releases(chunks)
    assert [each.args for each in release.call_args_list] == [("partial hit",), ("timeout",)]
    assert chunks.take_counts() == {"stored": 2, "DeadlineReached": 1}


def test_request_can_pin_again_after_a_release(make_engine, cache):
    chunks = make_engine(threads=1)
    chunks.store(make_random_chunks())
    chunks.begin("r")
    for _ in range(2):
        chunks.find(KEYS, 4 * SIZE, "r")
        assert cache.status().holds == 4
        chunks.release("r")
        wait_for_releases(chunks)
        assert cache.status().holds == 0


def test_pins_count_as_progress(make_engine, cache):
    chunks = make_engine()
    chunks.store(make_random_chunks())
    chunks.begin("r")
    chunks.pin(cache.locate_chain(KEYS), "r")
    assert chunks.answered_keys == len(KEYS)


def test_no_chunk_is_assumed_to_be_missing_during_an_outage(make_engine, cache):
    """The engine would copy the chunk for a store that cannot succeed."""
    chunks = make_engine()
    chunks.link(KEYS)
    assert chunks.peek_before_store(IDS[:1]) == [False]
    with make_lookups_time_out(cache, chunks):
        assert chunks.peek(IDS) is None
        assert chunks.peek_before_store(IDS[1:2]) is None
