"""The LMCache adapter's jobs, locks and accounting, with LMCache's real classes."""

from __future__ import annotations

import os
import select
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from typing import Any
from unittest.mock import Mock

import pytest

from pinfold.local import LocalCache
from tests.engines.helpers import needs
from tests.support.engine_cluster import share
from tests.support.processes import WAIT_S, until

pytestmark = needs("lmcache")
SIZE = 4_096
if find_spec("lmcache"):
    import torch
    from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
    from lmcache.v1.memory_management import (
        MemoryFormat,
        MemoryObj,
        MemoryObjMetadata,
        TensorMemoryObj,
    )

    KEYS = [ObjectKey(bytes([number]) * 32, "m", 0) for number in range(4)]


def layout_of(shape=(2, 4, 256), dtype="bfloat16"):
    return MemoryLayoutDesc([torch.Size(shape)], [getattr(torch, dtype)])


def memory_object(layout=None):
    """Return an LMCache memory object filled with random bytes."""
    layout = layout or layout_of()
    [shape], [dtype] = layout.shapes, layout.dtypes
    data = torch.frombuffer(
        bytearray(os.urandom(shape.numel() * dtype.itemsize)), dtype=torch.uint8
    )
    metadata = MemoryObjMetadata(
        shape, dtype, 0, len(data), 1, fmt=MemoryFormat.KV_2LTD, shapes=[shape], dtypes=[dtype]
    )
    return TensorMemoryObj(data, metadata, None)


def content(*objects):
    return [each.raw_data.numpy().tobytes() for each in objects]


def bits(bitmap, keys):
    return [bitmap.test(index) for index in range(len(keys))]


def notified(server):
    return [
        (name.removeprefix("on_l2_keys_"), args[0]) for name, args, _ in server.listener.mock_calls
    ]


@pytest.fixture
def adapter():
    return import_module("pinfold.engines.lmcache")


@pytest.fixture(name="cache")
def cache_fixture() -> Iterator[LocalCache]:
    with LocalCache("256MiB") as cache:
        yield cache


@pytest.fixture(name="server")
def server_fixture(
    adapter: Any, cache: LocalCache, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., Any]]:
    """A factory of adapters that share one cluster, each standing for an LMCache server."""
    share(cache, monkeypatch)
    made = []

    def make(**options: Any) -> Any:
        made.append(adapter.PinfoldL2Adapter({"endpoint": "tcp://127.0.0.1:1", **options}))
        made[-1].listener = Mock()
        made[-1].register_listener(made[-1].listener)
        return made[-1]

    yield make
    for each in made:
        each.close()


def heard(event: int) -> None:
    assert select.select([event], [], [], WAIT_S)[0], "the event fd was not signaled"
    os.eventfd_read(event)


def store(server: Any, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
    """Store the objects. Return the number of bytes new to this adapter, or -1 on failure."""
    number = server.submit_store_task(keys, objects)
    heard(server.get_store_event_fd())
    [(told, result)] = server.pop_completed_store_tasks().items()
    assert told == number
    assert server.pop_completed_store_tasks() == {}
    return int(result)


def find(server: Any, keys: list[ObjectKey], layout: Any = None) -> list[bool]:
    number = server.submit_lookup_and_lock_task(
        keys, dict.fromkeys(range(2), layout or layout_of())
    )
    heard(server.get_lookup_and_lock_event_fd())
    found: list[bool] = bits(server.query_lookup_and_lock_result(number), keys)
    assert server.query_lookup_and_lock_result(number) is None
    return found


def load(server: Any, keys: list[ObjectKey], objects: list[MemoryObj]) -> list[bool]:
    number = server.submit_load_task(keys, objects)
    heard(server.get_load_event_fd())
    landed: list[bool] = bits(server.query_load_result(number), keys)
    assert server.query_load_result(number) is None
    return landed


def random_objects(count: int) -> list[MemoryObj]:
    return [memory_object() for _ in range(count)]


def test_what_one_server_has_stored_another_finds_and_loads(server: Callable[..., Any]) -> None:
    first, second, objects = server(), server(), random_objects(3)
    assert store(first, KEYS[:3], objects) == 3 * SIZE
    assert find(second, KEYS) == [True, True, True, False]
    mine = [memory_object() for _ in KEYS]
    assert load(second, KEYS, mine) == [True, True, True, False]
    assert content(*mine[:3]) == content(*objects)
    assert (notified(first), notified(second)) == ([("stored", KEYS[:3])], [("accessed", KEYS[:3])])
    assert second.report_status()["chunks"] == {"hit": 3, "miss": 1, "loaded": 3, "UnknownGroup": 1}


@pytest.mark.parametrize(
    "change",
    [
        {"model_name": "n"},
        {"kv_rank": 1},
        {"object_group_id": 1},
        {"cache_salt": "s"},
        {"chunk_hash": b"h"},
    ],
    ids=str,
)
def test_another_name_is_another_chunk(server: Callable[..., Any], change: dict[str, Any]) -> None:
    store(server(), KEYS[:1], random_objects(1))
    assert find(server(), [replace(KEYS[0], **change), KEYS[0]]) == [False, True]


@pytest.mark.parametrize("change", [{"dtype": "float16"}, {"shape": (4, 2, 256)}], ids=str)
def test_different_servers_share_nothing(server, change):
    layout = layout_of(**change)
    store(server(), KEYS[:1], random_objects(1))
    other = server()
    assert find(other, KEYS[:1], layout) == [False]
    assert load(other, KEYS[:1], [memory_object(layout)]) == [False]
    assert find(server(tenant="other"), KEYS[:1]) == [False]
    assert find(server(revision="v2"), KEYS[:1]) == [False]
    assert find(other, KEYS[:1]) == [True]


def test_a_server_without_a_revision_warns(server, adapter, caplog, monkeypatch):
    monkeypatch.setattr(adapter.log, "handlers", [caplog.handler])
    server(revision="v1")
    assert "WARNING" not in caplog.text
    server()
    assert "cannot identify the weights" in caplog.text


def test_a_chunk_of_a_70b_model(server):
    layout = layout_of((2, 80, 256, 1_024))
    one, theirs, mine = server(), memory_object(layout), memory_object(layout)
    assert store(one, KEYS[:1], [theirs]) == 80 << 20
    assert find(one, KEYS[:1], layout) == load(one, KEYS[:1], [mine]) == [True]
    assert torch.equal(mine.raw_data, theirs.raw_data)


def test_the_accounting_is_bounded_and_follows_evictions(server, adapter, cache, monkeypatch):
    monkeypatch.setattr(adapter, "KNOWN_MAX", 3)
    one = server()
    store(one, KEYS, random_objects(4))
    assert (len(one._inventory), one.get_usage().total_bytes_used) == (3, 3 * SIZE)
    cache.purge("default")
    until(
        lambda: len(one._inventory) == one.get_usage().total_bytes_used == 0,
        "the evictions are noticed",
    )


def test_the_same_tokens_with_other_last_bits_are_stored_already(
    server: Callable[..., Any],
) -> None:
    """The same tokens may give KV that differs in the last bits."""
    assert [store(server(), KEYS, random_objects(4)) for _ in range(2)] == [4 * SIZE] * 2


def test_what_is_found_is_held_until_all_of_it_is_unlocked(
    server: Callable[..., Any], cache: LocalCache
) -> None:
    one = server()
    store(one, KEYS, random_objects(4))
    find(one, KEYS)
    find(one, KEYS[:1])
    assert cache.status().holds == 5
    one.submit_unlock(KEYS[:2])
    one.submit_unlock(KEYS[2:])
    until(lambda: cache.status().holds in (1, 4), "one of the two lookups has released its holds")
    one.delete(KEYS[:1])
    assert find(server(), KEYS[:1]) == [True]  # the second lookup still locks this chunk
    one.submit_unlock(KEYS)
    until(lambda: cache.status().holds == 1, "only the other server has a hold")


def test_a_chunk_that_is_gone_is_told_and_the_others_land(server: Callable[..., Any]) -> None:
    one, objects = server(), random_objects(3)
    store(one, KEYS[:3], objects)
    one.delete([KEYS[1], KEYS[3]])
    assert notified(one)[-1] == ("deleted", [KEYS[1]])
    mine = [memory_object() for _ in range(3)]
    assert load(one, KEYS[:3], mine) == [True, False, True]
    assert content(*mine[::2]) == content(*objects[::2])


def test_what_a_serde_has_made_may_be_smaller_than_the_room_for_it(
    server: Callable[..., Any], cache: LocalCache
) -> None:
    one, room = server(layout="zstd of bfloat16"), memory_object()
    small = memory_object(layout_of((101,), "uint8"))
    store(one, KEYS[:1], [small])
    assert find(one, KEYS[:1], MemoryLayoutDesc([], [])) == [True]
    assert load(one, KEYS[:1], [room]) == [True]
    assert content(room)[0][:101] == content(small)[0]
    one.submit_unlock(KEYS)
    until(
        lambda: cache.status().holds == 0, "the hold is released, although the lookup had no size"
    )


def test_a_job_that_raises_is_reported_as_failed(server: Callable[..., Any]) -> None:
    one = server()
    assert store(one, KEYS, random_objects(1)) == -1
    assert load(one, KEYS, random_objects(1)) == [False] * 4
    assert find(one, [replace(KEYS[0], object_group_id=7)]) == [False]


def test_nobody_waits_for_a_cluster_that_is_away_and_each_job_is_reported_once(
    adapter: Any, unreachable: str
) -> None:
    alone = adapter.PinfoldL2Adapter({"endpoint": unreachable, "timeout": "2s", "threads": 2})
    begun = time.monotonic()
    stored = alone.submit_store_task(KEYS, random_objects(4))
    found = alone.submit_lookup_and_lock_task(KEYS, {0: layout_of()})
    loaded = alone.submit_load_task(KEYS, random_objects(4))
    alone.submit_unlock(KEYS)
    assert alone.pop_completed_store_tasks() == {}  # the jobs are in flight: no submit call blocked
    assert (alone.query_lookup_and_lock_result(found), alone.query_load_result(loaded)) == (
        None,
        None,
    )
    for event in (
        alone.get_store_event_fd(),
        alone.get_lookup_and_lock_event_fd(),
        alone.get_load_event_fd(),
    ):
        heard(event)
    assert time.monotonic() - begun >= 1
    assert alone.pop_completed_store_tasks() == {stored: -1}
    assert (
        bits(alone.query_lookup_and_lock_result(found), KEYS)
        == bits(alone.query_load_result(loaded), KEYS)
        == [False] * 4
    )
    numbers = [alone.submit_store_task(KEYS, random_objects(4)) for _ in range(3)]
    alone.close()
    assert alone.pop_completed_store_tasks() == dict.fromkeys(numbers, -1)
