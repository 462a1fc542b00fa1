"""Tests of the in-memory reference store: the conformance suite and its simulated disk faults."""

import pytest

from pinfold.backends.base import StoreClosed, StoreFull, StoreUncertain
from pinfold.backends.metadata.memory import Fault, MemoryStore
from pinfold.core.driver import Outcome
from pinfold.testing import KIT_SCHEMA, MemoryStoreKit
from pinfold.testing.records import Small


class TestMemoryStore(MemoryStoreKit):
    """The conformance suite on the store that the faulty stores derive from."""


def make_writes(*numbers: int) -> list[tuple[str, int, Small]]:
    return [("small", number, Small(number)) for number in numbers]


def load_keys(store: MemoryStore) -> list[int]:
    return list(store.load()["small"])


@pytest.mark.parametrize("lost", range(5))
def test_crash_loses_latest_unsynced_commits_but_never_part_of_one(lost: int) -> None:
    store = MemoryStore(KIT_SCHEMA, sync=False)
    store.commit(make_writes(0))
    store.sync()
    for n in range(4):
        store.commit(make_writes(10 * n + 1, 10 * n + 2))
    assert store.unsynced == 4
    store.crash(lost)
    assert load_keys(store) == [0, *(10 * n + d for n in range(4 - lost) for d in (1, 2))]
    assert store.unsynced == 0


def test_crash_loses_all_unsynced_commits_by_default() -> None:
    store = MemoryStore(KIT_SCHEMA, sync=False)
    store.commit(make_writes(1))
    store.sync()
    store.commit([("small", 1, None), *make_writes(2)])
    store.crash()
    assert load_keys(store) == [1]
    store.crash()
    assert load_keys(store) == [1]


def test_crash_cannot_lose_durable_commits() -> None:
    store = MemoryStore(KIT_SCHEMA)
    store.commit(make_writes(1))
    with pytest.raises(ValueError, match="0 are not durable"):
        store.crash(1)
    store.crash()
    assert load_keys(store) == [1]


def test_full_memory_store_accepts_retry_after_space_frees() -> None:
    store = MemoryStore(KIT_SCHEMA)
    store.full = True
    assert store.commit(make_writes(1)) is Outcome.NOT_DONE
    assert isinstance(store.failure, StoreFull)
    assert load_keys(store) == []
    store.full = False
    assert store.commit(make_writes(1)) is Outcome.DONE
    assert store.failure is None


@pytest.mark.parametrize(
    ("fault", "expected_keys"), [(Fault.UNKNOWN_DONE, [1]), (Fault.UNKNOWN_LOST, [])]
)
def test_unknown_outcome_is_resolved_by_reopening(fault: Fault, expected_keys: list[int]) -> None:
    store = MemoryStore(KIT_SCHEMA)
    store.inject(fault)
    assert store.commit(make_writes(1)) is Outcome.UNKNOWN
    with pytest.raises(StoreUncertain) as refusal:
        store.load()
    assert not refusal.value.definite
    assert refusal.value.exit_code == 3
    store.reopen()
    assert load_keys(store) == expected_keys


def test_injected_faults_apply_to_one_commit_each() -> None:
    store = MemoryStore(KIT_SCHEMA)
    store.inject(Fault.REFUSED, Fault.REFUSED)
    assert [store.commit(make_writes(1)) for _ in range(3)] == [
        Outcome.NOT_DONE,
        Outcome.NOT_DONE,
        Outcome.DONE,
    ]


def test_cloned_memory_store_is_independent_of_the_original() -> None:
    store = MemoryStore(KIT_SCHEMA)
    store.fence(3)
    store.commit(make_writes(1, 2))
    twin = store.copy()
    assert twin.frozen() == store.frozen()
    assert hash(twin.frozen()) == hash(store.frozen())
    store.commit([("small", 1, None)])
    twin.commit(make_writes(5))
    third = twin.copy()
    third.commit([("small", 2, None), ("others", 1, Small(1))])
    assert (load_keys(store), load_keys(twin), load_keys(third)) == ([2], [1, 2, 5], [1, 5])
    assert twin.term == 3
    assert twin.commit(make_writes(6)) is Outcome.DONE


def test_cloned_store_has_its_own_unsynced_commits() -> None:
    store = MemoryStore(KIT_SCHEMA, sync=False)
    store.commit(make_writes(1))
    store.sync()
    store.commit(make_writes(2))
    twin = store.copy()
    twin.commit(make_writes(3))
    twin.crash(1)
    store.crash()
    assert (load_keys(store), load_keys(twin)) == ([1], [1, 2])


def test_cloned_store_keeps_injected_faults_and_closed_state() -> None:
    store = MemoryStore(KIT_SCHEMA)
    store.inject(Fault.REFUSED)
    twin = store.copy()
    assert twin.commit(make_writes(1)) is store.commit(make_writes(1)) is Outcome.NOT_DONE
    store.close()
    with pytest.raises(StoreClosed):
        store.copy().load()
