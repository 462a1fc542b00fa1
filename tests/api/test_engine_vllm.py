"""The tier for vLLM, against what is recorded of vLLM. `make engines` runs it in the real one."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from pinfold.local import LocalCache
from tests.engine_world import beside, nobody_hears, share
from tests.engines.recorded_vllm import PLACES, LookupResult, spec
from tests.running import until

CHUNKS, SIZE = 8, 4_096
KEYS = [bytes([number]) * 36 for number in range(4)]
REQUEST = SimpleNamespace(req_id="r1")


@pytest.fixture(name="adapter")
def adapter_fixture(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    yield from beside(PLACES, "vllm", monkeypatch)


@pytest.fixture(name="cache")
def cache_fixture() -> Iterator[LocalCache]:
    with LocalCache("1MiB") as cache:
        yield cache


@pytest.fixture(name="engine")
def engine_fixture(adapter: Any, cache: LocalCache, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    """Engines on one cluster; each has memory of its own, `engine.memory`."""
    share(cache, monkeypatch)
    made = []

    def make(content: bytes = bytes(CHUNKS * SIZE), **changes: Any) -> Any:
        options = {name: changes.pop(name) for name in ("keep", "enable_kv_events") if name in changes}
        memory = bytearray(content)
        view = memoryview(memory).cast("B", (CHUNKS, SIZE))
        tier = adapter.PinfoldTier(spec(**changes), view, "PinfoldTier", endpoint="tcp://127.0.0.1:1", **options)
        tier.memory = memory
        made.append(tier)
        return tier

    yield make
    for tier in made:
        tier.shutdown()


def job(number: int, keys: list[bytes], first: int = 0) -> Any:
    return SimpleNamespace(job_id=number, keys=keys, chunk_ids=range(first, first + len(keys)))


def done(tier: Any) -> Any:
    """The one result that there is."""
    tier.drain_jobs()
    [result] = tier.get_finished_jobs()
    assert tier.get_finished_jobs() == []
    return result


def found(tier: Any, request: Any = REQUEST) -> list[LookupResult]:
    for key in KEYS:
        tier.lookup(key, request)
    tier._finder.answer()
    return [tier.lookup(key, request) for key in KEYS]


def test_what_one_engine_has_stored_another_finds_and_loads(engine: Callable[..., Any]) -> None:
    content = os.urandom(CHUNKS * SIZE)
    first, second = engine(content), engine()
    assert found(first) == [LookupResult.MISS] * 4
    first.submit_store(job(1, KEYS))
    assert done(first).success
    assert found(second) == [LookupResult.HIT] * 4
    second.submit_load(job(7, KEYS, first=4))
    result = done(second)
    assert (result.job_id, result.success, result.transfer_bytes) == (7, True, 4 * SIZE)
    assert second.memory[4 * SIZE :] == content[: 4 * SIZE]
    stats = second.get_stats()
    assert stats.counted == {("hit",): 4, ("loaded",): 4}
    assert stats.timed.keys() == {("lookup",), ("load",)}
    assert min(stats.timed.values()) > 0


@pytest.mark.parametrize(
    "change", [{"name": "n"}, {"dtype": "bfloat16"}, {"rank": 1}, {"layout": "HND"}, {"blocks_per_chunk": 2}], ids=str
)
def test_engines_that_mean_other_things_share_nothing(engine: Callable[..., Any], change: dict[str, Any]) -> None:
    first = engine()
    first.submit_store(job(1, KEYS))
    assert done(first).success
    assert found(engine(**change)) == [LookupResult.MISS] * 4
    assert found(engine()) == [LookupResult.HIT] * 4


def test_nodes_are_greeted_before_something_is_loaded_from_them(
    engine: Callable[..., Any], cache: LocalCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or the first load comes by messages, while the node's memory is being handed over."""
    greeted: list[str] = []
    monkeypatch.setattr(cache, "stat", greeted.append)
    first = engine(os.urandom(CHUNKS * SIZE))
    first.submit_store(job(1, KEYS))
    assert done(first).success
    assert greeted == []
    for _ in range(2):
        assert found(engine()) == [LookupResult.HIT] * 4
    until(lambda: len(greeted) == 2, "each engine has greeted the node, once")


def test_a_load_that_fails_is_told_and_its_lookup_becomes_a_miss(engine: Callable[..., Any], cache: LocalCache) -> None:
    tier = engine(enable_kv_events=True, events=True)
    tier.submit_store(job(1, KEYS[:3]))
    assert done(tier).success
    assert [event.keys for event in tier.take_events()] == [KEYS[:3]]
    assert found(tier)[:3] == [LookupResult.HIT] * 3
    cache.evict_cache(tier._key(KEYS[1]))
    cache.await_gone(tier._key(KEYS[1]))
    tier.submit_load(job(2, KEYS[:3]))
    result = done(tier)
    assert (result.success, result.successful_keys) == (False, (KEYS[0], KEYS[2]))
    assert tier.lookup(KEYS[1], REQUEST) is LookupResult.MISS
    assert tier.get_stats().counted[("UnknownGroup",)] == 1


def test_the_same_tokens_with_other_last_bits_are_stored_already(engine: Callable[..., Any]) -> None:
    for content in (b"a", b"b"):
        tier = engine(content * CHUNKS * SIZE)
        tier.submit_store(job(1, KEYS))
        assert done(tier).success


def test_what_is_found_is_held_until_its_request_ends_as_far_as_there_is_room_for_that(
    engine: Callable[..., Any], cache: LocalCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    tier = engine(keep=f"{5 * SIZE}B")
    tier.submit_store(job(1, KEYS))
    done(tier)
    for name in ("r1", "r2"):
        tier.on_new_request(SimpleNamespace(req_id=name))
    assert found(tier) == [LookupResult.HIT] * 4
    assert cache.status().holds == 4
    tier._finder.found.clear()
    assert found(tier, SimpleNamespace(req_id="r2")) == [LookupResult.HIT] * 4
    assert cache.status().holds == 4
    with monkeypatch.context() as patch:
        patch.setattr(cache, "release_request", nobody_hears)
        tier.on_request_finished(REQUEST)
        until(lambda: ("DeadlineReached",) in tier.get_stats().counted, "it was tried")
    assert cache.status().holds == 4
    tier._finder.found.clear()
    other = SimpleNamespace(req_id="r2")
    assert found(tier, other) == [LookupResult.HIT] * 4
    assert cache.status().holds == 8
    tier.on_request_finished(other)  # and with it goes what is left of the first
    until(lambda: cache.status().holds == 0, "both requests have ended")


def test_what_is_not_there_takes_no_room_from_what_is(engine: Callable[..., Any], cache: LocalCache) -> None:
    tier = engine(keep=f"{5 * SIZE}B")
    for name in ("r1", "r2"):
        tier.on_new_request(SimpleNamespace(req_id=name))
    assert found(tier) == [LookupResult.MISS] * 4
    tier.submit_store(job(1, KEYS))
    done(tier)
    tier._finder.found.clear()
    assert found(tier, SimpleNamespace(req_id="r2")) == [LookupResult.HIT] * 4
    assert cache.status().holds == 4


def test_the_scheduler_waits_for_nobody_and_each_job_is_reported_once(adapter: Any) -> None:
    memory = bytearray(CHUNKS * SIZE)
    view = memoryview(memory).cast("B", (CHUNKS, SIZE))
    tier = adapter.PinfoldTier(spec(), view, "PinfoldTier", endpoint="tcp://127.0.0.1:1", timeout="2s")
    assert sys.getswitchinterval() <= 0.0005  # nor it for us: it would be 5 ms for each message
    begun = time.monotonic()
    tier.on_new_request(REQUEST)
    assert tier.lookup(KEYS[0], REQUEST) is LookupResult.RETRY
    tier.on_schedule_end(None)
    tier.submit_store(job(1, KEYS))
    tier.submit_load(job(2, KEYS))
    assert tier.get_finished_jobs() == []  # they are under way: nobody has waited for them
    assert tier.has_pending_work()
    tier.on_request_finished(REQUEST)
    tier.drain_jobs()
    assert time.monotonic() - begun >= 2
    assert [(result.job_id, result.success) for result in tier.get_finished_jobs()] == [(1, False), (2, False)]
    assert not tier.has_pending_work()
    tier.shutdown()
    view.release()
    memory.clear()  # or somebody still looks at the engine's memory
