"""After LMCache's real storage manager is cleared, the adapter returns no earlier KV."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from threading import Event
from unittest.mock import Mock

import pytest

from tests.engines.helpers import require_engine
from tests.engines.test_lmcache import open_storage_manager, prefetch_chunks
from tests.engines.test_lmcache_adapter import (  # noqa: F401  fixtures
    SIZE,
    adapter_fixture,
    bitmap_to_list,
    cache_fixture,
    list_listener_events,
    load_chunks,
    lookup_and_lock,
    make_layout,
    make_memory_object,
    make_prompt_keys,
    read_memory_object_bytes,
    server_fixture,
    store_chunks,
    wait_for_event_fd,
)
from tests.support.waiting import WAIT_S, wait_until

pytestmark = require_engine("lmcache")
ANY_CLEAR = pytest.mark.parametrize("force", [False, True], ids=["plain", "forced"])


@pytest.fixture
def manager(server):
    """A storage manager with its own adapter. Its clears reach all adapters of the process."""
    with open_storage_manager("tcp://127.0.0.1:1") as manager:
        yield manager


@pytest.fixture
def keys():
    return make_prompt_keys(1, ranks=1)


def get_adapter(manager):
    [(_, adapter)] = manager.l2_adapters()
    return adapter


def finish_write(manager, reserved):
    from lmcache.v1.distributed.storage_manager import l1_owners_of

    manager.finish_write(list(reserved), l1_owners_of(reserved))


@contextmanager
def hold_calls(adapter, method, monkeypatch):
    """Block a method of the adapter's connection. Yield the event of its first call."""
    entered = Event()
    released = Event()
    call = getattr(adapter._chunks, method)

    def call_once_released(*args, **options):
        entered.set()
        assert released.wait(WAIT_S)
        return call(*args, **options)

    monkeypatch.setattr(adapter._chunks, method, call_once_released)
    try:
        yield entered
    finally:
        released.set()


def start_clear(manager, adapter, *, force=False):
    """Return the future of a clear that has reached the adapter."""
    thread = ThreadPoolExecutor(1)
    clear = thread.submit(manager.clear, force=force)
    thread.shutdown(wait=False)
    wait_until(lambda: adapter._load_jobs._is_suspended, "the clear has begun")
    return clear


@ANY_CLEAR
def test_each_clear_starts_an_empty_private_cache(manager, server, keys, force):
    cleared = server()
    for _ in range(2):
        source = make_memory_object()
        target = make_memory_object()
        assert store_chunks(cleared, keys, [source]) == SIZE
        assert lookup_and_lock(cleared, keys) == load_chunks(cleared, keys, [target]) == [True]
        assert read_memory_object_bytes(target) == read_memory_object_bytes(source)
        manager.clear(force=force)
        assert lookup_and_lock(cleared, keys) == load_chunks(cleared, keys, [target]) == [False]


def test_clear_also_drops_the_chunks_of_another_connector(manager, server):
    from lmcache.v1.distributed.api import ObjectKey

    unchecked = [ObjectKey(bytes(32), "m", 0)]
    cleared = server()
    assert store_chunks(cleared, unchecked, [make_memory_object()]) == SIZE
    manager.clear()
    assert lookup_and_lock(cleared, unchecked) == [False]


def test_clear_leaves_the_shared_chunks_to_other_servers(manager, server, adapter, caplog):
    earlier, later = make_prompt_keys(2, ranks=1)
    cleared = server()
    store_chunks(cleared, [earlier], [make_memory_object()])
    adapter.log.addHandler(caplog.handler)
    manager.clear()
    adapter.log.removeHandler(caplog.handler)
    assert "LMCache was cleared, so the weights may have changed; to share" in caplog.text
    assert "pinfold: identity: revision=private-" in caplog.text
    store_chunks(cleared, [later], [make_memory_object()])
    cleared.delete([earlier])
    assert lookup_and_lock(server(), [earlier, later]) == [True, False]


def test_clear_ends_the_accounting_and_the_pins(manager, server, cache, keys):
    cleared = server()
    store_chunks(cleared, keys, [make_memory_object()])
    assert lookup_and_lock(cleared, keys) == [True]
    assert cache.status().holds == 1
    manager.clear()
    assert cleared.get_usage().total_bytes_used == 0
    assert list_listener_events(cleared) == [("stored", keys), ("deleted", keys)]
    wait_until(lambda: cache.status().holds == 0, "the pin is released")
    cleared.submit_unlock(keys)  # LMCache still counts that lock
    assert cleared._remaining_locks == cleared._lookups_by_chunk == {}


def test_results_that_are_fetched_after_a_clear_are_misses(manager, server, keys):
    cleared = server()
    store_chunks(cleared, keys, [make_memory_object()])
    lookup = cleared.submit_lookup_and_lock_task(keys, {0: make_layout()})
    load = cleared.submit_load_task(keys, [make_memory_object()])
    wait_for_event_fd(cleared.get_lookup_and_lock_event_fd())
    wait_for_event_fd(cleared.get_load_event_fd())
    manager.clear()
    assert bitmap_to_list(cleared.query_lookup_and_lock_result(lookup), keys) == [False]
    assert bitmap_to_list(cleared.query_load_result(load), keys) == [False]
    assert not any(jobs._jobs or jobs._discarded for jobs in cleared._all_jobs)


def test_running_and_queued_stores_end_with_the_clear(manager, server, monkeypatch):
    keys = running, queued, concurrent = make_prompt_keys(3, ranks=1)
    cleared = server(threads=1)
    with hold_calls(cleared, "store", monkeypatch) as entered:
        cleared.submit_store_task([running], [make_memory_object()])
        assert entered.wait(WAIT_S)
        cleared.submit_store_task([queued], [make_memory_object()])
        clear = start_clear(manager, cleared)
        cleared.submit_store_task([concurrent], [make_memory_object()])
    clear.result(WAIT_S)
    assert lookup_and_lock(cleared, keys) == [False] * 3
    assert cleared.get_usage().total_bytes_used == 0
    assert lookup_and_lock(server(), keys) == [True, False, False]


@pytest.mark.parametrize("method", ["find", "load"])
@ANY_CLEAR
def test_prefetch_in_flight_at_a_clear_misses(manager, cache, keys, monkeypatch, method, force):
    own = get_adapter(manager)
    own._store_chunks(keys, [make_memory_object()])  # so that only L2 has the chunk
    with ThreadPoolExecutor(1) as thread, hold_calls(own, method, monkeypatch) as entered:
        prefetch = thread.submit(prefetch_chunks, manager, keys, make_layout())
        assert entered.wait(WAIT_S)
        clear = start_clear(manager, own, force=force)
        assert not clear.done(), "the job may still write into LMCache's memory"
    clear.result(WAIT_S)
    assert prefetch.result() == prefetch_chunks(manager, keys, make_layout()) == 0
    wait_until(lambda: cache.status().holds == 0, "the pin is released")


@ANY_CLEAR
def test_store_in_flight_keeps_no_chunk_in_l1(manager, adapter, keys, monkeypatch, force):
    monkeypatch.setattr("pinfold.engines.lmcache.clears.UNLOCK_WAIT_S", WAIT_S)
    own = get_adapter(manager)
    with hold_calls(own, "store", monkeypatch) as entered:
        finish_write(manager, manager.reserve_write(keys, make_layout()))
        assert entered.wait(WAIT_S)
        clear = start_clear(manager, own, force=force)
    clear.result(WAIT_S)
    assert prefetch_chunks(manager, keys, make_layout()) == 0


def test_write_that_began_before_a_clear_is_not_stored(manager):
    earlier, later = make_prompt_keys(2, ranks=1)
    own = get_adapter(manager)
    reserved = manager.reserve_write([earlier], make_layout())
    manager.clear()
    finish_write(manager, reserved | manager.reserve_write([later], make_layout()))
    wait_until(lambda: own.get_usage().total_bytes_used, "the store has ended")
    assert own._inventory.get_tracked_entries([earlier, later]).keys() == {later}
    assert own.report_status()["chunks"]["stored"] == 1


@ANY_CLEAR
def test_chunk_that_was_locked_at_a_clear_is_not_stored(manager, server, keys, force):
    """A serde locks a chunk long before it passes the chunk to the adapter."""
    cleared = server()
    finish_write(manager, manager.reserve_write(keys, make_layout()))
    assert prefetch_chunks(manager, keys, make_layout()) == 1  # which locks it
    manager.clear(force=force)
    assert manager.l1_managers()[0].report_status()["total_object_count"] == (0 if force else 1)
    assert store_chunks(cleared, keys, [make_memory_object()]) == -1
    assert lookup_and_lock(cleared, keys) == [False]


def test_clear_does_not_reach_a_closed_adapter(manager, server):
    closed = server()
    closed.close()
    closed.suspend_jobs = Mock()
    manager.clear()
    closed.suspend_jobs.assert_not_called()


@pytest.mark.parametrize(("stores", "polls"), [(0, 0), (1, 4)])
def test_clear_waits_for_locked_stores_for_a_second_at_most(manager, monkeypatch, stores, polls):
    from pinfold.engines.lmcache import clears

    time = Mock()
    readings = count()
    monkeypatch.setattr(clears, "time", time)
    monkeypatch.setattr(clears, "monotonic", lambda: next(readings) / 5)
    with monkeypatch.context() as patch:
        patch.setattr(manager, "_store_controllers", {0: Mock(_status_in_flight_count=stores)})
        manager.clear()
    assert time.sleep.call_count == polls
