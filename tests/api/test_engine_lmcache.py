"""The adapter for LMCache, against what is recorded of LMCache. `make engines` runs it in the real one."""

from __future__ import annotations

import os
import select
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from attrs import evolve

from pinfold.local import LocalCache
from tests.engine_world import beside, share
from tests.engines.recorded_lmcache import PLACES, Dtype, MemoryLayoutDesc, MemoryObj, ObjectKey
from tests.running import WAIT_S, until

BFLOAT16 = Dtype("bfloat16", 2)
LAYOUT = MemoryLayoutDesc([(2, 4, 256)], [BFLOAT16])
SIZE = 4_096
KEYS = [ObjectKey(bytes([number]) * 32) for number in range(4)]


@pytest.fixture(name="adapter")
def adapter_fixture(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    yield from beside(PLACES, "lmcache", monkeypatch)


@pytest.fixture(name="cache")
def cache_fixture() -> Iterator[LocalCache]:
    with LocalCache("1MiB") as cache:
        yield cache


@pytest.fixture(name="server")
def server_fixture(adapter: Any, cache: LocalCache, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    """LMCache's servers on one cluster."""
    share(cache, monkeypatch)
    made = []

    def make(**options: Any) -> Any:
        made.append(adapter.PinfoldL2Adapter({"endpoint": "tcp://127.0.0.1:1", **options}))
        return made[-1]

    yield make
    for each in made:
        each.close()


def heard(event: int) -> None:
    assert select.select([event], [], [], WAIT_S)[0], "nothing was told"
    os.eventfd_read(event)


def store(server: Any, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
    """Bytes that are new, or -1."""
    number = server.submit_store_task(keys, objects)
    heard(server.get_store_event_fd())
    [(told, result)] = server.pop_completed_store_tasks().items()
    assert told == number
    assert server.pop_completed_store_tasks() == {}
    return int(result)


def find(server: Any, keys: list[ObjectKey], layout: MemoryLayoutDesc = LAYOUT) -> list[bool]:
    number = server.submit_lookup_and_lock_task(keys, dict.fromkeys(range(2), layout))
    heard(server.get_lookup_and_lock_event_fd())
    found: list[bool] = server.query_lookup_and_lock_result(number).bits
    assert server.query_lookup_and_lock_result(number) is None
    return found


def load(server: Any, keys: list[ObjectKey], objects: list[MemoryObj]) -> list[bool]:
    number = server.submit_load_task(keys, objects)
    heard(server.get_load_event_fd())
    landed: list[bool] = server.query_load_result(number).bits
    assert server.query_load_result(number) is None
    return landed


def random_objects(count: int) -> list[MemoryObj]:
    return [MemoryObj(LAYOUT, os.urandom(SIZE)) for _ in range(count)]


def test_what_one_server_has_stored_another_finds_and_loads(server: Callable[..., Any]) -> None:
    first, second, objects = server(), server(), random_objects(3)
    assert store(first, KEYS[:3], objects) == 3 * SIZE
    assert find(second, KEYS) == [True, True, True, False]
    mine = [MemoryObj(LAYOUT) for _ in KEYS]
    assert load(second, KEYS, mine) == [True, True, True, False]
    assert [each.memory for each in mine[:3]] == [each.memory for each in objects]
    assert (first.told, second.told) == ([("stored", KEYS[:3])], [("accessed", KEYS[:3])])
    assert second.report_status()["chunks"] == {"hit": 3, "miss": 1, "loaded": 3, "UnknownGroup": 1}


@pytest.mark.parametrize(
    "change", [{"model_name": "n"}, {"kv_rank": 1}, {"object_group_id": 1}, {"cache_salt": "s"}, {"chunk_hash": b"h"}], ids=str
)
def test_another_name_is_another_chunk(server: Callable[..., Any], change: dict[str, Any]) -> None:
    store(server(), KEYS[:1], random_objects(1))
    assert find(server(), [evolve(KEYS[0], **change), KEYS[0]]) == [False, True]


@pytest.mark.parametrize(
    "layout", [MemoryLayoutDesc([(2, 4, 256)], [Dtype("float16", 2)]), MemoryLayoutDesc([(4, 2, 256)], [BFLOAT16])], ids=str
)
def test_servers_whose_bytes_mean_other_things_share_nothing(server: Callable[..., Any], layout: MemoryLayoutDesc) -> None:
    store(server(), KEYS[:1], random_objects(1))
    other = server()
    assert find(other, KEYS[:1], layout) == [False]
    assert load(other, KEYS[:1], [MemoryObj(layout)]) == [False]
    assert find(server(tenant="other"), KEYS[:1]) == [False]
    assert find(other, KEYS[:1]) == [True]


def test_the_same_tokens_with_other_last_bits_are_stored_already(server: Callable[..., Any]) -> None:
    assert [store(server(), KEYS, random_objects(4)) for _ in range(2)] == [4 * SIZE] * 2


def test_what_is_found_is_held_until_all_of_it_is_unlocked(server: Callable[..., Any], cache: LocalCache) -> None:
    one = server()
    store(one, KEYS, random_objects(4))
    find(one, KEYS)
    find(one, KEYS[:1])
    assert cache.status().holds == 5
    one.submit_unlock(KEYS[:2])
    one.submit_unlock(KEYS[2:])
    until(lambda: cache.status().holds in (1, 4), "one of the two lookups has let go")
    one.delete(KEYS[:1])
    assert find(server(), KEYS[:1]) == [True]  # LMCache has locked it once more
    one.submit_unlock(KEYS)
    until(lambda: cache.status().holds == 1, "only the other server still holds")


def test_a_chunk_that_is_gone_is_told_and_the_others_land(server: Callable[..., Any]) -> None:
    one, objects = server(), random_objects(3)
    store(one, KEYS[:3], objects)
    one.delete([KEYS[1], KEYS[3]])
    assert one.told[-1] == ("deleted", [KEYS[1]])
    mine = [MemoryObj(LAYOUT) for _ in range(3)]
    assert load(one, KEYS[:3], mine) == [True, False, True]
    assert [mine[0].memory, mine[2].memory] == [objects[0].memory, objects[2].memory]


def test_what_a_serde_has_made_may_be_smaller_than_the_room_for_it(server: Callable[..., Any], cache: LocalCache) -> None:
    one, room = server(layout="zstd of bfloat16"), MemoryObj(LAYOUT)
    store(one, KEYS[:1], [MemoryObj(LAYOUT, b"small")])
    assert find(one, KEYS[:1], MemoryLayoutDesc([], [])) == [True]
    assert load(one, KEYS[:1], [room]) == [True]
    assert room.memory[:5] == b"small"
    one.submit_unlock(KEYS)
    until(lambda: cache.status().holds == 0, "it has let go, though it knew no size")


def test_a_job_that_raises_is_reported_as_failed(server: Callable[..., Any]) -> None:
    one = server()
    assert store(one, KEYS, random_objects(1)) == -1
    assert load(one, KEYS, random_objects(1)) == [False] * 4
    assert find(one, [evolve(KEYS[0], object_group_id=7)]) == [False]


def test_nobody_waits_for_a_cluster_that_is_away_and_each_job_is_reported_once(adapter: Any) -> None:
    alone = adapter.PinfoldL2Adapter({"endpoint": "tcp://127.0.0.1:1", "timeout": "2s", "threads": 2})
    begun = time.monotonic()
    stored = alone.submit_store_task(KEYS, random_objects(4))
    found = alone.submit_lookup_and_lock_task(KEYS, {0: LAYOUT})
    loaded = alone.submit_load_task(KEYS, random_objects(4))
    alone.submit_unlock(KEYS)
    assert alone.pop_completed_store_tasks() == {}  # they are under way: nobody has waited for them
    assert (alone.query_lookup_and_lock_result(found), alone.query_load_result(loaded)) == (None, None)
    for event in (alone.get_store_event_fd(), alone.get_lookup_and_lock_event_fd(), alone.get_load_event_fd()):
        heard(event)
    assert time.monotonic() - begun >= 1
    assert alone.pop_completed_store_tasks() == {stored: -1}
    assert alone.query_lookup_and_lock_result(found).bits == alone.query_load_result(loaded).bits == [False] * 4
    numbers = [alone.submit_store_task(KEYS, random_objects(4)) for _ in range(3)]
    alone.close()
    assert alone.pop_completed_store_tasks() == dict.fromkeys(numbers, -1)
