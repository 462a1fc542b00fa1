"""The engine-independent part of the adapters. `tests/engines` tests them with the real engines."""

import os
import sys
from contextlib import ExitStack, closing

import pytest

from pinfold import Key, Layout
from pinfold.core.ids import group_id
from pinfold.engines.chunks import Chunks, block_count
from pinfold.engines.inventory import Entry, Inventory
from pinfold.local import LocalCache
from tests.support.engine_cluster import nobody_hears, share
from tests.support.processes import until

SIZE = 4_096
KEYS = [Key("t", "m", "r", Layout(), str(number), 1) for number in range(4)]


@pytest.fixture
def cache():
    with LocalCache("256MiB") as cache:
        yield cache


@pytest.fixture
def engine(cache, monkeypatch):
    share(cache, monkeypatch)
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(Chunks("the-endpoint", **options)))


def filled(keys=KEYS):
    """Pair each key with one block of random bytes."""
    return [(key, [os.urandom(SIZE)]) for key in keys]


def test_a_chunk_above_64_mib_round_trips(engine):
    data = os.urandom(2**20 + 1) * 65
    key, target, chunks = (
        Key("t", "m", "r", Layout(), "p", block_count(len(data))),
        bytearray(len(data)),
        engine(),
    )
    assert chunks.store([(key, [data])]) == chunks.load([(key, [target])]) == [True]
    assert (target == data) is True


def test_a_second_store_with_other_bytes_or_another_label_succeeds(engine):
    assert engine(label="a").store(filled(KEYS[::2])) == [True] * 2
    second = engine(label="b")
    assert (
        second.store_missing(filled())
        == second.store(filled())
        == second.store_missing(filled())
        == [True] * 4
    )
    assert second.take_counts() == {"stored": 2, "existed": 10}
    assert sys.getswitchinterval() <= 0.0005


def test_nodes_are_contacted_before_the_first_load(engine, cache, monkeypatch):
    contacted = []
    monkeypatch.setattr(cache, "stat", contacted.append)
    engine().store(filled())
    assert contacted == []
    for _ in range(2):
        assert engine().find(KEYS, 0) == [True] * 4
    until(lambda: len(contacted) == 2, "each engine has contacted the node once")


def test_hits_stay_pinned_within_the_limit_until_their_request_ends(engine, cache, monkeypatch):
    chunks = engine(keep=f"{5 * SIZE}B")
    chunks.store(filled())
    for request in ("r1", "r2"):
        chunks.begin(request)
        assert chunks.find(KEYS, 4 * SIZE, request) == [True] * 4
        assert cache.status().holds == 4
    with monkeypatch.context() as patch:
        patch.setattr(cache, "release_request", nobody_hears)
        chunks.end("r1")
        until(lambda: "DeadlineReached" in chunks.take_counts(), "the release has failed")
    assert chunks.find(KEYS, 4 * SIZE, "r2") == [True] * 4
    assert cache.status().holds == 8
    chunks.end("r2")
    until(lambda: cache.status().holds == 0, "both requests are released")


def test_misses_do_not_count_against_the_pin_limit(engine, cache):
    chunks = engine(keep=f"{5 * SIZE}B")
    for request in ("r1", "r2"):
        chunks.begin(request)
    assert chunks.find(KEYS, 4 * SIZE, "r1") == [False] * 4
    chunks.store(filled())
    assert chunks.find(KEYS, 4 * SIZE, "r2") == [True] * 4
    assert cache.status().holds == 4


def test_an_outage_logs_one_warning_and_one_recovery(engine, cache, monkeypatch, caplog):
    caplog.set_level("INFO", "pinfold.engines")
    chunks = engine()
    for _ in range(3):
        with monkeypatch.context() as patch:
            patch.setattr(cache, "locate_chain", nobody_hears)
            assert chunks.find(KEYS, 0) == chunks.find(KEYS, 0) == [False] * 4
        chunks.find(KEYS, 0)
    down, up = [line for line in caplog.messages if "the-endpoint" in line]
    assert "is unreachable" in down
    assert "reachable again" in up


def test_the_inventory_is_bounded_and_reports_removals(engine, cache, monkeypatch):
    chunks, stored, removed = engine(), [], []
    chunks.store(filled())
    entries = {number: Entry(group_id(key), SIZE) for number, key in enumerate(KEYS)}
    with closing(
        Inventory(
            chunks, 3, lambda names, _: stored.extend(names), lambda names, _: removed.extend(names)
        )
    ) as known:
        assert known.add(entries) == 4 * SIZE
        stale = known.select([1])
        assert known.add({1: entries[1]}) == 0
        known.remove(stale)
        with monkeypatch.context() as patch:
            patch.setattr(cache, "locate", nobody_hears)
            known.poll()
        assert (stored, removed, len(known)) == ([0, 1, 2, 3], [0], 3)
        cache.evict_cache(KEYS[3])
        known.poll()
        assert removed == [0, 3]
