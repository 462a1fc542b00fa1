"""The LMCache adapter's jobs, locks and accounting, with LMCache's real classes."""

from __future__ import annotations

import os
import select
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from itertools import compress
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given, settings

from pinfold.core.ids import group_id
from pinfold.embed.local import LocalCache
from pinfold.engines import batching
from pinfold.engines.chunks import LOADS_MAX
from pinfold.engines.foreign_prefixes import POPULAR_LOOKUPS
from tests.engines.helpers import require_engine
from tests.support import shard_faults
from tests.support.engine_cluster import make_engines_connect_to_cache
from tests.support.waiting import WAIT_S, Stopwatch, wait_until

pytestmark = require_engine("lmcache")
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

    KEYS = [ObjectKey(bytes([number]) * 32, "m+pinfold", 0) for number in range(4)]


def make_layout(shape=(2, 4, 256), dtype="bfloat16"):
    return MemoryLayoutDesc([torch.Size(shape)], [getattr(torch, dtype)])


def make_memory_object(layout=None):
    """Return an LMCache memory object filled with random bytes."""
    layout = layout or make_layout()
    [shape] = layout.shapes
    [dtype] = layout.dtypes
    data = torch.frombuffer(
        bytearray(os.urandom(shape.numel() * dtype.itemsize)), dtype=torch.uint8
    )
    metadata = MemoryObjMetadata(
        shape, dtype, 0, len(data), 1, fmt=MemoryFormat.KV_2LTD, shapes=[shape], dtypes=[dtype]
    )
    return TensorMemoryObj(data, metadata, None)


def read_memory_object_bytes(*objects):
    return [each.raw_data.numpy().tobytes() for each in objects]


def bitmap_to_list(bitmap, keys):
    return [bitmap.test(index) for index in range(len(keys))]


def list_listener_events(server):
    return [
        (name.removeprefix("on_l2_keys_"), args[0]) for name, args, _ in server.listener.mock_calls
    ]


@pytest.fixture(name="adapter")
def adapter_fixture():
    return import_module("pinfold.engines.lmcache.adapter")


@pytest.fixture(name="cache")
def cache_fixture() -> Iterator[LocalCache]:
    with LocalCache("256MiB") as cache:
        yield cache


@pytest.fixture(name="server")
def server_fixture(
    adapter: Any, cache: LocalCache, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., Any]]:
    """A factory of adapters that share one cluster, each standing for an LMCache server."""
    make_engines_connect_to_cache(cache, monkeypatch)
    adapters = []

    def make_adapter(**options: Any) -> Any:
        defaults = {"endpoint": "tcp://127.0.0.1:1", "revision": "v1"}
        adapters.append(adapter.PinfoldL2Adapter(defaults | options))
        adapters[-1].listener = Mock()
        adapters[-1].register_listener(adapters[-1].listener)
        return adapters[-1]

    yield make_adapter
    for each in adapters:
        each.close()


def wait_for_event_fd(event: int) -> None:
    assert select.select([event], [], [], WAIT_S)[0], "the event fd was not signaled"
    os.eventfd_read(event)


def store_chunks(server: Any, keys: list[ObjectKey], objects: list[MemoryObj]) -> int:
    """Store the objects. Return the number of bytes new to this adapter, or -1 on failure."""
    task_id = server.submit_store_task(keys, objects)
    wait_for_event_fd(server.get_store_event_fd())
    [(completed_id, result)] = server.pop_completed_store_tasks().items()
    assert completed_id == task_id
    assert server.pop_completed_store_tasks() == {}
    return int(result)


def lookup_and_lock(server: Any, keys: list[ObjectKey], layout: Any = None) -> list[bool]:
    task_id = server.submit_lookup_and_lock_task(
        keys, dict.fromkeys(range(2), layout or make_layout())
    )
    wait_for_event_fd(server.get_lookup_and_lock_event_fd())
    found: list[bool] = bitmap_to_list(server.query_lookup_and_lock_result(task_id), keys)
    assert server.query_lookup_and_lock_result(task_id) is None
    return found


def load_chunks(server: Any, keys: list[ObjectKey], objects: list[MemoryObj]) -> list[bool]:
    task_id = server.submit_load_task(keys, objects)
    wait_for_event_fd(server.get_load_event_fd())
    loaded: list[bool] = bitmap_to_list(server.query_load_result(task_id), keys)
    assert server.query_load_result(task_id) is None
    return loaded


def make_random_lmcache_memory_objects(count: int) -> list[MemoryObj]:
    return [make_memory_object() for _ in range(count)]


def test_lmcache_server_loads_chunks_stored_by_another(server: Callable[..., Any]) -> None:
    first = server()
    second = server()
    objects = make_random_lmcache_memory_objects(3)
    assert store_chunks(first, KEYS[:3], objects) == 3 * SIZE
    assert lookup_and_lock(second, KEYS) == [True, True, True, False]
    target = [make_memory_object() for _ in KEYS]
    assert load_chunks(second, KEYS, target) == [True, True, True, False]
    assert read_memory_object_bytes(*target[:3]) == read_memory_object_bytes(*objects)
    assert (list_listener_events(first), list_listener_events(second)) == (
        [("stored", KEYS[:3])],
        [("accessed", KEYS[:3])],
    )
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
def test_different_lmcache_key_is_a_different_chunk(
    server: Callable[..., Any], change: dict[str, Any]
) -> None:
    store_chunks(server(), KEYS[:1], make_random_lmcache_memory_objects(1))
    assert lookup_and_lock(server(), [replace(KEYS[0], **change), KEYS[0]]) == [False, True]


@pytest.mark.parametrize("change", [{"dtype": "float16"}, {"shape": (4, 2, 256)}], ids=str)
def test_lmcache_servers_with_different_configs_share_no_chunks(server, change):
    layout = make_layout(**change)
    store_chunks(server(), KEYS[:1], make_random_lmcache_memory_objects(1))
    other = server()
    assert lookup_and_lock(other, KEYS[:1], layout) == [False]
    assert load_chunks(other, KEYS[:1], [make_memory_object(layout)]) == [False]
    assert lookup_and_lock(server(tenant="other"), KEYS[:1]) == [False]
    assert lookup_and_lock(server(revision="v2"), KEYS[:1]) == [False]
    assert lookup_and_lock(other, KEYS[:1]) == [True]


def test_chunks_of_another_connector_are_private(server, adapter, caplog, monkeypatch):
    monkeypatch.setattr(adapter.log, "handlers", [caplog.handler])
    unchecked = [ObjectKey(bytes(32), "m", 0)]
    first = server(revision="v1")
    store_chunks(first, KEYS[:1], make_random_lmcache_memory_objects(1))
    assert lookup_and_lock(first, unchecked) == [False]
    store_chunks(first, unchecked, make_random_lmcache_memory_objects(1))
    assert lookup_and_lock(first, unchecked) == [True]
    [warning] = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert "to share, start vLLM with the kv_connector PinfoldLMCacheConnector" in warning
    assert lookup_and_lock(server(revision="v1"), unchecked) == [False]


def test_server_without_a_revision_is_private(server, adapter, caplog, monkeypatch):
    monkeypatch.setattr(adapter.log, "handlers", [caplog.handler])
    first = server(revision="")
    assert "cannot identify the weights; to share, set the option revision" in caplog.text
    store_chunks(first, KEYS[:1], make_random_lmcache_memory_objects(1))
    assert lookup_and_lock(first, KEYS[:1]) == [True]
    assert lookup_and_lock(server(revision=""), KEYS[:1]) == [False]


def test_lmcache_chunk_of_70b_model_round_trips(server):
    layout = make_layout((2, 80, 256, 1_024))
    instance = server()
    source = make_memory_object(layout)
    target = make_memory_object(layout)
    assert store_chunks(instance, KEYS[:1], [source]) == 80 << 20
    assert (
        lookup_and_lock(instance, KEYS[:1], layout)
        == load_chunks(instance, KEYS[:1], [target])
        == [True]
    )
    assert torch.equal(target.raw_data, source.raw_data)


def test_lmcache_accounting_is_bounded_and_tracks_eviction(server, adapter, cache, monkeypatch):
    monkeypatch.setattr(adapter, "KNOWN_MAX", 3)
    instance = server()
    store_chunks(instance, KEYS, make_random_lmcache_memory_objects(4))
    assert (len(instance._inventory), instance.get_usage().total_bytes_used) == (3, 3 * SIZE)
    cache.purge("default")
    wait_until(
        lambda: len(instance._inventory) == instance.get_usage().total_bytes_used == 0,
        "the evictions are noticed",
    )


def test_storing_existing_key_with_other_bytes_succeeds(server: Callable[..., Any]) -> None:
    """The same tokens may give KV that differs in the last bits."""
    assert [
        store_chunks(server(), KEYS, make_random_lmcache_memory_objects(4)) for _ in range(2)
    ] == [4 * SIZE] * 2


def test_lookup_pins_chunks_until_lmcache_unlocks_them_all(
    server: Callable[..., Any], cache: LocalCache
) -> None:
    instance = server()
    store_chunks(instance, KEYS, make_random_lmcache_memory_objects(4))
    lookup_and_lock(instance, KEYS)
    lookup_and_lock(instance, KEYS[:1])
    assert cache.status().holds == 5
    instance.submit_unlock(KEYS[:2])
    instance.submit_unlock(KEYS[2:])
    wait_until(
        lambda: cache.status().holds in (1, 4), "one of the two lookups has released its holds"
    )
    instance.delete(KEYS[:1])
    assert lookup_and_lock(server(), KEYS[:1]) == [True]  # the second lookup still locks this chunk
    instance.submit_unlock(KEYS)
    wait_until(lambda: cache.status().holds == 1, "only the other server has a hold")


def test_missing_chunk_is_reported_and_others_load(server: Callable[..., Any]) -> None:
    instance = server()
    objects = make_random_lmcache_memory_objects(3)
    store_chunks(instance, KEYS[:3], objects)
    instance.delete([KEYS[1], KEYS[3]])
    assert list_listener_events(instance)[-1] == ("deleted", [KEYS[1]])
    target = [make_memory_object() for _ in range(3)]
    assert load_chunks(instance, KEYS[:3], target) == [True, False, True]
    assert read_memory_object_bytes(*target[::2]) == read_memory_object_bytes(*objects[::2])


def test_serialized_chunk_may_be_smaller_than_its_buffer(
    server: Callable[..., Any], cache: LocalCache
) -> None:
    instance = server(layout="zstd of bfloat16")
    buffer = make_memory_object()
    small = make_memory_object(make_layout((101,), "uint8"))
    store_chunks(instance, KEYS[:1], [small])
    assert lookup_and_lock(instance, KEYS[:1], MemoryLayoutDesc([], [])) == [True]
    assert load_chunks(instance, KEYS[:1], [buffer]) == [True]
    assert read_memory_object_bytes(buffer)[0][:101] == read_memory_object_bytes(small)[0]
    instance.submit_unlock(KEYS)
    wait_until(
        lambda: cache.status().holds == 0, "the hold is released, although the lookup had no size"
    )


def test_lmcache_job_that_raises_is_reported_as_failed(server, adapter, caplog, monkeypatch):
    monkeypatch.setattr(adapter.log, "handlers", [caplog.handler])
    instance = server()
    assert store_chunks(instance, KEYS, make_random_lmcache_memory_objects(1)) == -1
    assert load_chunks(instance, KEYS, make_random_lmcache_memory_objects(1)) == [False] * 4
    assert lookup_and_lock(instance, [replace(KEYS[0], object_group_id=7)]) == [False]
    errors = [record.exc_info[0] for record in caplog.records if "a job failed" in record.msg]
    assert errors == [ValueError, ValueError, KeyError]


def test_lmcache_jobs_fail_without_blocking_if_unreachable(
    adapter: Any, unreachable_endpoint: str
) -> None:
    isolated = adapter.PinfoldL2Adapter(
        {"endpoint": unreachable_endpoint, "timeout": "2s", "threads": 2}
    )
    stopwatch = Stopwatch()
    stored = isolated.submit_store_task(KEYS, make_random_lmcache_memory_objects(4))
    found = isolated.submit_lookup_and_lock_task(KEYS, {0: make_layout()})
    loaded = isolated.submit_load_task(KEYS, make_random_lmcache_memory_objects(4))
    isolated.submit_unlock(KEYS)
    # The jobs are in flight: no submit call blocked.
    assert isolated.pop_completed_store_tasks() == {}
    assert (isolated.query_lookup_and_lock_result(found), isolated.query_load_result(loaded)) == (
        None,
        None,
    )
    for event in (
        isolated.get_store_event_fd(),
        isolated.get_lookup_and_lock_event_fd(),
        isolated.get_load_event_fd(),
    ):
        wait_for_event_fd(event)
    assert stopwatch.elapsed_s >= 1
    assert isolated.pop_completed_store_tasks() == {stored: -1}
    assert (
        bitmap_to_list(isolated.query_lookup_and_lock_result(found), KEYS)
        == bitmap_to_list(isolated.query_load_result(loaded), KEYS)
        == [False] * 4
    )
    task_ids = [
        isolated.submit_store_task(KEYS, make_random_lmcache_memory_objects(4)) for _ in range(3)
    ]
    isolated.close()
    assert isolated.pop_completed_store_tasks() == dict.fromkeys(task_ids, -1)


def test_lmcache_logs_its_data_path(server, adapter, caplog, monkeypatch):
    monkeypatch.setattr(adapter.log, "handlers", [caplog.handler])
    server(revision="v1")
    wait_until(lambda: "loads from it use shared memory" in caplog.text, "the path is logged")


def make_prompt_keys(chunks, ranks):
    """Return a new prompt's keys rank after rank, as LMCache passes them to a load."""
    hashes = [os.urandom(32) for _ in range(chunks)]
    return [ObjectKey(chunk, "m+pinfold", rank) for rank in range(ranks) for chunk in hashes]


@pytest.mark.parametrize("layout", ["", "serialized"])
def test_lmcache_is_told_only_of_shards_that_arrived(adapter, layout):
    chunks = 4
    ranks = 3

    def sort_by_chunk(values):
        return [values[rank * chunks + chunk] for chunk in range(chunks) for rank in range(ranks)]

    @settings(max_examples=25)
    @given(shard_faults.draw_faults(chunks * ranks))
    def check(faults):
        keys = make_prompt_keys(chunks, ranks)
        sources = [make_memory_object() for _ in keys]
        targets = [make_memory_object() for _ in keys]
        present = [fault != shard_faults.MISSING for fault in faults]
        store_chunks(server, list(compress(keys, present)), list(compress(sources, present)))
        stored = read_memory_object_bytes(*sources)
        cache.inject(stored, faults)
        reported = load_chunks(server, keys, targets)
        arrived = read_memory_object_bytes(*targets)
        shard_faults.check_load(*map(sort_by_chunk, (faults, reported, stored, arrived)))

    options = {"endpoint": "tcp://127.0.0.1:1", "layout": layout, "threads": 1}
    with (
        shard_faults.connect_engines_to_faulty_cache() as cache,
        closing(adapter.PinfoldL2Adapter(options)) as server,
    ):
        check()


def test_more_loads_than_threads_all_finish(server, monkeypatch):
    monkeypatch.setattr(batching, "BATCH_BYTES_MAX", SIZE)
    engine = server(threads=2)
    keys = make_prompt_keys(2, ranks=2)
    sources = [make_memory_object() for _ in keys]
    store_chunks(engine, keys, sources)
    loads = [[make_memory_object() for _ in keys] for _ in range(LOADS_MAX + 6)]
    tasks = [engine.submit_load_task(keys, targets) for targets in loads]
    wait_until(lambda: len(engine._load_jobs.list_finished()) == len(tasks), "all loads have ended")
    for task, targets in zip(tasks, loads, strict=True):
        assert all(bitmap_to_list(engine.query_load_result(task), keys))
        assert read_memory_object_bytes(*targets) == read_memory_object_bytes(*sources)


def test_popular_prefix_of_another_cell_is_copied_home(adapter, two_cells):
    def start(endpoint, **options):
        return closing(adapter.PinfoldL2Adapter({"endpoint": endpoint, "revision": "v1"} | options))

    keys = make_prompt_keys(4, ranks=2)
    stored, loaded = (make_random_lmcache_memory_objects(len(keys)) for _ in range(2))
    with (
        start(two_cells.endpoint, cell="c1") as first,
        start(two_cells.endpoint, cell="c2") as second,
        start("c2=" + two_cells.cells["c2"].endpoint, cell="c2") as only_home,
    ):
        store_chunks(first, keys, stored)
        for _ in range(POPULAR_LOOKUPS):
            assert not any(lookup_and_lock(only_home, keys))
            assert all(lookup_and_lock(second, keys))
        wait_until(lambda: all(load_chunks(only_home, keys, loaded)), "the prefix is copied")
    assert read_memory_object_bytes(*loaded) == read_memory_object_bytes(*stored)


@pytest.mark.parametrize(("layout", "logged"), [("", "per chunk"), ("zstd", "zstd")])
def test_lmcache_logs_its_identity(server, adapter, caplog, monkeypatch, layout, logged):
    monkeypatch.setattr(adapter.log, "handlers", [caplog.handler])
    server(layout=layout)
    [line] = [line for line in caplog.messages if "identity: revision=v1 " in line]
    assert f" layout={logged} " in line


def test_misses_and_unlocked_hits_leave_no_record(server):
    instance = server()
    assert lookup_and_lock(instance, KEYS) == [False] * 4
    store_chunks(instance, KEYS, make_random_lmcache_memory_objects(4))
    assert lookup_and_lock(instance, KEYS) == [True] * 4
    instance.submit_unlock(KEYS)
    assert instance._chunks._pins._pinned_bytes == {}
    assert instance._remaining_locks == instance._lookups_by_chunk == {}


@pytest.mark.parametrize(("field", "is_chain"), [("kv_rank", True), ("object_group_id", False)])
def test_lookup_chains_each_ranks_chunks_unless_it_has_several_groups(server, field, is_chain):
    instance = server()
    keys = [replace(key, **{field: number}) for key in KEYS[:2] for number in range(2)]
    lookup_and_lock(instance, keys)
    layout = make_layout()
    ids = [group_id(instance._make_key(key, layout.shapes, layout.dtypes)) for key in keys]
    parents = [instance._chunks._links.get_parent(each) for each in ids[2:]]
    assert parents == (ids[:2] if is_chain else [None, None])


def test_close_leaves_no_thread_and_no_event(server):
    instance = server()
    lookup_and_lock(instance, KEYS)
    store_chunks(instance, KEYS, make_random_lmcache_memory_objects(4))
    event = instance.get_store_event_fd()
    instance.close()
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(event)
    [lookups] = instance._lookup_executor._threads
    threads = lookups, instance._inventory._thread, *instance._chunks._threads._threads
    assert not any(thread.is_alive() for thread in threads)
