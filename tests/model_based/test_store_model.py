"""Test metadata stores against a dictionary, in seeded random walks.

The walks include commits, deletes, faults, crashes, new terms and rival writers. A commit with an
unknown outcome may or may not have been applied, so the contents are checked after the store is
reopened. Records passed to or returned by the store are mutated afterward, to detect a store that
keeps references to them.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

from pinfold.backends.base import (
    MetadataStore,
    StoreClosed,
    StoreError,
    StoreFenced,
    StoreUncertain,
    StoreUnfit,
)
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.backends.metadata.memory import Fault
from pinfold.core.driver import Outcome
from pinfold.core.ids import CopyId, Tier
from pinfold.testing import MemoryStoreKit
from pinfold.testing.records import (
    INTEGERS,
    KEYS,
    KIT_SCHEMA,
    ORDERED_KEYS,
    SAMPLES,
    TUPLE_RECORDS,
    Small,
)
from pinfold.testing.stores import StoreKit, describe_nested_types
from pinfold.verify.simulator.config import Rng
from tests.support.measuring import trace_memory

STEPS = 120
SUBCLASS_KEYS = (CopyId(1, 2, 3), Tier.SSD)
SORTABLE_KEYS = [key for kind in ORDERED_KEYS for key in kind]
ALL_KEYS = (*KEYS, *SORTABLE_KEYS, *SUBCLASS_KEYS, *range(8), *range(8))
INVALID_WRITES: tuple[Any, ...] = (
    ("small", 1, Small(2**70)),
    ("nowhere", 1, Small(1)),
    ("small", 1.5, Small(1)),
    ("facts", 1, [1]),
)


class LmdbStoreFixture(StoreKit):
    """A minimal LMDB fixture for the walks. A crash is just a close, and no faults are injected."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.stores_made = 0

    def make_store(self, schema: Any) -> MetadataStore:
        self.stores_made += 1
        return LmdbStore(self.folder / str(self.stores_made), schema)

    def reopen(self, store: Any) -> MetadataStore:
        store.close()
        return LmdbStore(self.folder / "1", KIT_SCHEMA)

    crash = reopen


class StoreWalk:
    """A random walk over one store, with the contents that the store must have.

    `with_faults` means that `kit` can inject faults and simulate a rival writer.
    """

    def __init__(self, seed: int, kit: StoreKit, with_faults: bool) -> None:
        self.rng = Rng(seed)
        self.kit = kit
        self.store = kit.new()
        self.identity = self.store.identity
        self.with_faults = with_faults
        self.term = 0
        self.tables: dict[str, dict[Any, Any]] = {table: {} for table in KIT_SCHEMA}

    def make_random_record(self, table: str) -> Any:
        pick = self.rng.pick
        if table == "facts":
            return pick(list(TUPLE_RECORDS.values()))
        if table == "samples":
            return deepcopy(pick(list(SAMPLES.values())))
        size = 70_000 if self.rng.random_below(40) == 0 else self.rng.random_below(5)
        return Small(pick(INTEGERS) // (1 + self.rng.random_below(2)), "t" * size, b"\xff" * size)

    def make_random_writes(self, count: int) -> list[Any]:
        writes = []
        for _ in range(count):
            table = self.rng.pick(list(KIT_SCHEMA))
            is_delete = self.rng.random_below(4) == 0
            writes.append(
                (
                    table,
                    self.rng.pick(ALL_KEYS),
                    None if is_delete else self.make_random_record(table),
                )
            )
        return writes

    def expected_tables_after(self, writes: list[Any]) -> dict[str, dict[Any, Any]]:
        after = {table: dict(found) for table, found in self.tables.items()}
        for table, key, record in writes:
            if record is None:
                after[table].pop(normalize_key(key), None)
            else:
                after[table][normalize_key(key)] = deepcopy(record)
        return after

    def commit(self) -> None:
        writes = self.make_random_writes(
            300 if self.rng.random_below(15) == 0 else self.rng.random_below(7)
        )
        after = self.expected_tables_after(writes)
        assert self.store.commit(writes) is Outcome.DONE
        assert self.store.failure is None
        self.tables = after
        mutate_records(record for _, _, record in writes)

    def check_invalid_write_rejected(self) -> None:
        with pytest.raises(StoreUnfit):
            self.store.commit(
                [
                    *self.make_random_writes(3),
                    self.rng.pick(INVALID_WRITES),
                    *self.make_random_writes(2),
                ]
            )

    def check_loaded_tables_match_model(self) -> None:
        loaded = self.store.load()
        assert sorted(loaded) == sorted(self.tables), "load must return exactly the schema's tables"
        for table, expected in self.tables.items():
            found = {normalize_key(key): record for key, record in loaded[table].items()}
            assert found == expected, table
            assert describe_nested_types(tuple(found.values())) == describe_nested_types(
                tuple(expected[key] for key in found)
            ), table
            mutate_records(loaded[table].values())
            loaded[table].clear()

    def check_scan(self) -> None:
        """Check that a scan is a sorted snapshot, unaffected by concurrent commits."""
        expected = self.tables
        scan = self.store.scan()
        if self.with_faults and self.rng.random_below(2):
            self.commit()
        found: dict[str, list[Any]] = {table: [] for table in expected}
        tables = []
        for table, key, record in scan:
            tables.append(table)
            found[table].append(key)
            assert expected[table][normalize_key(key)] == record
        assert tables == sorted(tables)
        for table, keys in found.items():
            assert len(keys) == len(expected[table])
            for kind in (str, bytes, int, tuple):
                keys_of_kind = [key for key in keys if type(key) is kind]
                assert keys_of_kind == sorted(
                    keys_of_kind, key=lambda key: key.encode() if isinstance(key, str) else key
                ), table

    def reopen_and_check(self, reopen: Callable[[MetadataStore], MetadataStore]) -> None:
        self.store = reopen(self.store)
        assert self.store.identity == self.identity
        assert self.store.term == self.term
        self.check_loaded_tables_match_model()
        if self.term:
            with pytest.raises(StoreFenced):
                self.store.commit(self.make_random_writes(2))
            self.claim_next_term()

    def claim_next_term(self) -> None:
        with pytest.raises(StoreFenced):
            self.store.fence(self.term - 1 if self.term > 1 else 0)
        self.term += 1 + self.rng.random_below(3)
        self.store.fence(self.term)
        self.store.fence(self.term)
        assert self.store.term == self.term

    def check_closed_store(self) -> None:
        self.store.close()
        for call in (
            self.store.load,
            lambda: self.store.commit(self.make_random_writes(1)),
            lambda: self.store.fence(self.term + 1),
        ):
            with pytest.raises(StoreClosed):
                call()
        self.reopen_and_check(self.kit.reopen)

    def check_fenced_by_newer_writer(self) -> None:
        if not self.term:
            self.claim_next_term()
        self.term += 1
        self.kit.usurp(self.store, self.term)
        with pytest.raises(StoreFenced):
            self.store.commit(self.make_random_writes(3))
        self.reopen_and_check(self.kit.reopen)

    def commit_with_fault(self) -> None:
        fault = self.rng.pick(list(Fault))
        self.kit.inject(self.store, fault)
        writes = [
            *self.make_random_writes(self.rng.pick((0, 4, 4, 300))),
            ("small", "always", Small(self.rng.random_below(1 << 40))),
        ]
        after = self.expected_tables_after(writes)
        outcome = self.store.commit(writes)
        assert isinstance(self.store.failure, StoreError)
        if fault is Fault.REFUSED:
            assert outcome is Outcome.NOT_DONE
            self.check_loaded_tables_match_model()
            assert self.store.commit(writes) is Outcome.DONE
            assert self.store.failure is None
            self.tables = after
            return
        assert outcome is Outcome.UNKNOWN
        for call in (self.store.load, lambda: self.store.commit(self.make_random_writes(1))):
            with pytest.raises(StoreUncertain):
                call()
        if fault is Fault.UNKNOWN_DONE:
            self.tables = after
        self.reopen_and_check(self.kit.reopen)

    def step(self) -> None:
        steps: list[Callable[[], None]] = [self.commit] * 6 + [
            self.check_loaded_tables_match_model,
            self.check_scan,
            self.check_invalid_write_rejected,
        ]
        steps += [
            lambda: self.reopen_and_check(self.kit.reopen),
            lambda: self.reopen_and_check(self.kit.crash),
            self.claim_next_term,
            self.check_closed_store,
        ]
        if self.with_faults:
            steps += [
                self.check_fenced_by_newer_writer,
                self.commit_with_fault,
                self.commit_with_fault,
            ]
        try:
            self.rng.pick(steps)()
        except StoreError as error:
            raise AssertionError(f"the store failed a valid operation: {error}") from error


def normalize_key(key: Any) -> tuple[str, Any]:
    """Normalize a key as a store must: a subclass of str, bytes, int or tuple becomes its base."""
    kind = next(kind for kind in (str, bytes, int, tuple) if isinstance(key, kind))
    return kind.__name__, kind(key)


def mutate_records(records: Any) -> None:
    for record in records:
        if isinstance(record, Small):
            record.value = 4711
            record.text = "spoilt"


@pytest.mark.parametrize("seed", range(6))
def test_memory_store_matches_dictionary_model(seed: int) -> None:
    walk = StoreWalk(seed, MemoryStoreKit(), with_faults=True)
    for _ in range(STEPS):
        walk.step()
    walk.check_loaded_tables_match_model()
    walk.check_scan()
    with walk.kit.new() as other:
        assert other.identity.store_id != walk.identity.store_id


@pytest.mark.parametrize("seed", range(3))
def test_lmdb_store_matches_dictionary_model(seed: int, tmp_path: Path) -> None:
    walk = StoreWalk(seed, LmdbStoreFixture(tmp_path), with_faults=False)
    for _ in range(STEPS // 2):
        walk.step()
    walk.check_loaded_tables_match_model()
    walk.store.close()


@pytest.mark.own_process
def test_store_scan_uses_bounded_memory() -> None:
    """A scan yields its first record without materializing the rest."""
    store = MemoryStoreKit().new()
    store.commit([("small", number, Small(number, "", bytes(10_000))) for number in range(400)])
    with trace_memory() as traced:
        scan = store.scan()
        next(scan)
    assert traced.peak_bytes < 400 * 10_000 / 3
