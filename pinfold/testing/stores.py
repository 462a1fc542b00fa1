"""The conformance test suite for `backends.base.MetadataStore`.

    class TestMyStore(StoreConformance):
        def make_store(self, schema): ...         # create an empty store
        def reopen(self, store): ...              # close and reopen it
        def crash(self, store): ...               # simulate a power failure and reopen it

pytest collects the subclass, or `run_store_kit` runs it directly. Tests that need the optional
hooks `usurp` and `inject` are skipped without them. A store in local files is also tested with
failing syncs and SIGKILL, regardless of its `crash` hook. For each other test,
`pinfold.testing.faulty_stores` has a store that fails it.

`StoreContents` tests round-tripping, ordering and isolation. `StoreConformance` adds crashes,
outcomes and terms.

The suite does not reorder or tear disk writes. If your store syncs in another thread or on a
server, override the three tests of failing syncs and SIGKILL.
"""

from __future__ import annotations

import tracemalloc
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final
from unittest import SkipTest

from pinfold.backends.base import (
    MetadataStore,
    ScanInterrupted,
    StoreClosed,
    StoreError,
    StoreFenced,
    StoreUncertain,
    StoreUnfit,
)
from pinfold.backends.metadata.memory import Fault
from pinfold.core.directory.state import RECORD_TYPES
from pinfold.core.driver import Outcome
from pinfold.core.ids import CopyId, Tier
from pinfold.testing import crashes
from pinfold.testing.directory_records import make_directory_tables
from pinfold.testing.records import (
    INTEGERS,
    KEYS,
    KIT_SCHEMA,
    ORDERED_KEYS,
    SAMPLES,
    TUPLE_RECORDS,
    Sample,
    Small,
)


def assert_true(condition: bool, message: str) -> None:
    """Raise AssertionError unless `condition` is true, even under `python -O`."""
    if not condition:
        raise AssertionError(message)


def assert_identical(actual: Any, expected: Any, label: str) -> None:
    """Assert that two values are equal and have the same types at every level.

    For example, 1, 1.0 and True are equal but not identical.
    """
    assert_true(
        actual == expected and describe_nested_types(actual) == describe_nested_types(expected),
        f"{label}: {str(actual)[:200]} instead of {str(expected)[:200]}",
    )


def describe_nested_types(value: Any) -> Any:
    """Return the structure of `value` with each leaf replaced by the name of its type.

    Named tuples and enums inside records keep their own type names.
    """
    if isinstance(value, dict):
        return {
            (describe_nested_types(key), key): describe_nested_types(item)
            for key, item in value.items()
        }
    if isinstance(value, tuple | list):
        return (type(value).__name__, tuple(describe_nested_types(item) for item in value))
    fields = getattr(type(value), "__attrs_attrs__", None)
    if fields is not None:
        return (
            type(value).__name__,
            tuple(describe_nested_types(getattr(value, field.name)) for field in fields),
        )
    return type(value).__name__


def assert_raises(call: Callable[[], Any], error_type: type[Exception], label: str) -> None:
    """Assert that `call` raises `error_type`."""
    try:
        result = call()
    except error_type:
        return
    raise AssertionError(f"{label}: returned {result!r} instead of raising {error_type.__name__}")


def _assert_has_records(store: MetadataStore, tables: Mapping[str, Mapping[Any, Any]]) -> None:
    loaded = store.load()
    for table, rows in tables.items():
        for key, record in rows.items():
            assert_identical(loaded.get(table, {}).get(key), record, f"{key!r} in {table}")


def run_store_kit(kit: StoreKit) -> dict[str, str]:
    """Run a store suite without pytest.

    Returns the failed tests by name, with their errors. Skipped tests are omitted.
    """
    failed = {}
    for name in sorted(name for name in dir(kit) if name.startswith("test_")):
        try:
            getattr(kit, name)()
        except SkipTest:
            continue
        # Any exception from the store under test is a test failure.
        except Exception as error:  # noqa: BLE001
            failed[name] = f"{type(error).__name__}: {error}"
    return failed


class StoreKit(ABC):
    """The three required and two optional hooks of the store suite.

    The subclass must close stores that a failed test leaves open.
    """

    @abstractmethod
    def make_store(self, schema: Mapping[str, Any]) -> MetadataStore:
        """Create a new, empty, independent store for `schema`."""

    @abstractmethod
    def reopen(self, store: MetadataStore) -> MetadataStore:
        """Close `store` cleanly and reopen it."""

    @abstractmethod
    def crash(self, store: MetadataStore) -> MetadataStore:
        """Simulate a power failure of `store` and reopen it."""

    def usurp(self, store: MetadataStore, term: int) -> None:
        """Simulate a new leader: fence the store with `term` through a second handle.

        `store` stays open, and any lock that it has is bypassed.
        """
        raise SkipTest("the `usurp` hook is not implemented")

    def inject(self, store: MetadataStore, fault: Fault) -> None:
        """Inject `fault` into the next commit of `store`."""
        raise SkipTest("the `inject` hook is not implemented")

    def new(self) -> MetadataStore:
        """Create an empty store with the suite's schema."""
        return self.make_store(KIT_SCHEMA)

    def put(self, store: MetadataStore, *writes: tuple[str, Any, Any]) -> None:
        """Commit `writes` and assert that the outcome is DONE.

        The commit runs in a separate thread, because a store must accept calls from any thread.
        """
        with ThreadPoolExecutor(1) as thread:
            outcome = thread.submit(store.commit, list(writes)).result()
        assert_true(
            outcome is Outcome.DONE,
            f"a commit on a healthy store returned {outcome!r} ({store.failure})",
        )

    def rows(self, store: MetadataStore, table: str) -> dict[Any, Any]:
        """Return the records of `table` by key."""
        return store.load().get(table, {})

    def holds(self, store: MetadataStore, table: str, wanted: Mapping[Any, Any], what: str) -> None:
        """Assert that `table` contains exactly the records `wanted`. `what` prefixes the error
        message.
        """
        assert_identical(self.rows(store, table), dict(wanted), what)


LARGE_COMMIT_WRITES: Final = 3000
SCAN_RECORDS: Final = 1500
SCAN_RECORD_BYTES: Final = 8192
SCAN_MEMORY_DIVISOR: Final = 3
"""A scan's peak memory must stay below the store's size divided by this."""


class StoreContents(StoreKit):
    """The tests of round-tripping, ordering and isolation."""

    def test_records_come_back_exactly(self) -> None:
        """Records round-trip with their exact values and types."""
        with self.new() as store:
            self.put(store, *(("samples", key, record) for key, record in SAMPLES.items()))
            self.holds(store, "samples", SAMPLES, "after a commit")

    def test_a_directorys_records_come_back_exactly(self) -> None:
        """The records that a directory writes, with runs and every optional field, round-trip."""
        tables = make_directory_tables()
        store = self.make_store(RECORD_TYPES)
        self.put(store, *((table, *row) for table, rows in tables.items() for row in rows.items()))
        _assert_has_records(store, tables)
        with self.reopen(store) as reopened:
            if set(reopened.tables) == set(KIT_SCHEMA):
                raise SkipTest("the `reopen` hook does not keep the schema of `make_store`")
            _assert_has_records(reopened, tables)

    def test_tuples_and_plain_types_come_back_exactly(self) -> None:
        """Tuples of plain values round-trip with their exact types."""
        with self.new() as store:
            self.put(store, *(("facts", key, record) for key, record in TUPLE_RECORDS.items()))
            self.holds(store, "facts", TUPLE_RECORDS, "after a commit")

    def test_integers_of_63_bits_come_back(self) -> None:
        """Integers of up to 63 bits round-trip without rounding."""
        with self.new() as store:
            self.put(store, *(("small", n, Small(number)) for n, number in enumerate(INTEGERS)))
            actual = [record.value for _, _, record in store.scan()]
            assert_true(actual == list(INTEGERS), f"{actual} instead of {list(INTEGERS)}")

    def test_everything_is_there_after_reopening(self) -> None:
        """The records of all tables survive a clean close and reopen."""
        store = self.new()
        self.put(store, ("small", 1, Small(1)), ("others", 1, Small(2)))
        with self.reopen(store) as reopened:
            self.holds(reopened, "small", {1: Small(1)}, "after reopening")
            self.holds(reopened, "others", {1: Small(2)}, "after reopening")

    def test_keys_of_every_kind_come_back_with_their_types(self) -> None:
        """Keys of type str, bytes, int and tuple keep their types."""
        with self.new() as store:
            keys: tuple[Any, ...] = ("a", b"a", 5, (5, 6))
            self.put(store, *(("small", key, Small(1)) for key in keys))
            actual = {describe_nested_types(key) for _, key, _ in store.scan()}
            assert_true(
                actual == {describe_nested_types(key) for key in keys},
                f"keys came back as {actual}",
            )

    def test_named_tuples_and_enums_as_keys_find_their_records(self) -> None:
        """A named tuple or enum key is stored as the equal tuple or int."""
        with self.new() as store:
            self.put(store, ("small", CopyId(1, 2, 3), Small(1)), ("small", Tier.SSD, Small(2)))
            self.holds(
                store,
                "small",
                {(1, 2, 3): Small(1), 2: Small(2)},
                "keys of an int's or tuple's subclass",
            )

    def test_keys_that_look_alike_stay_apart(self) -> None:
        """Distinct keys with similar encodings do not collide."""
        with self.new() as store:
            self.put(store, *(("small", key, Small(number)) for number, key in enumerate(KEYS)))
            actual = sorted(record.value for _, _, record in store.scan())
            assert_true(
                actual == list(range(len(KEYS))),
                f"{len(KEYS)} keys, and these records are left: {actual}",
            )

    def test_tables_stay_apart(self) -> None:
        """Deleting a key in one table leaves the same key in another table."""
        with self.new() as store:
            self.put(store, ("small", 1, Small(1)), ("others", 1, Small(2)))
            self.put(store, ("small", 1, None))
            self.holds(store, "small", {}, "deleted in this table")
            self.holds(store, "others", {1: Small(2)}, "the same key in another table")

    def test_a_load_has_every_table(self) -> None:
        """`load` returns every table of the schema, even an empty one."""
        with self.new() as store:
            assert_true(
                sorted(store.load()) == sorted(KIT_SCHEMA),
                f"tables of an empty store: {list(store.load())}",
            )

    def test_a_scan_is_in_the_stated_order(self) -> None:
        """A scan is ordered by table name and then by encoded key."""
        with self.new() as store:
            keys = [key for kind in ORDERED_KEYS for key in kind]
            shuffled = sorted(range(len(keys)), key=lambda n: (n * 7919) % len(keys))
            self.put(store, *(("others", keys[n], Small(n)) for n in shuffled))
            self.put(store, *(("small", keys[n], Small(n)) for n in reversed(shuffled)))
            actual = [(table, record.value) for table, _, record in store.scan()]
            wanted = [(table, n) for table in ("others", "small") for n in range(len(keys))]
            assert_true(actual == wanted, f"order of a scan: {actual}")

    def test_large_records_come_back(self) -> None:
        """A record of 1 MiB round-trips without truncation."""
        with self.new() as store:
            data = bytes(range(256)) * 4096
            self.put(store, ("small", 1, Small(1, "t" * 70_000, data)))
            self.holds(store, "small", {1: Small(1, "t" * 70_000, data)}, "a record of 1 MiB")

    def test_an_empty_commit_is_done(self) -> None:
        """An empty commit and the deletion of a missing key both return DONE."""
        with self.new() as store:
            self.put(store)
            self.put(store, ("small", 1, None))
            self.holds(store, "small", {}, "after deleting what was not there")

    def test_the_last_write_to_a_key_counts(self) -> None:
        """The last of several writes to one key in a commit wins."""
        with self.new() as store:
            self.put(
                store,
                ("small", 1, Small(9)),
                ("small", 2, Small(1)),
                ("small", 1, Small(3)),
                ("small", 1, Small(5)),
            )
            self.holds(store, "small", {1: Small(5), 2: Small(1)}, "several writes to one key")

    def test_deletes_and_puts_of_one_commit_keep_their_order(self) -> None:
        """If one commit deletes a key and then puts it, the put takes effect."""
        with self.new() as store:
            self.put(store, ("small", 1, Small(1)), ("small", 2, Small(2)))
            self.put(store, ("small", 1, None), ("small", 1, Small(3)))
            assert_true(
                self.rows(store, "small").get(1) == Small(3),
                "a put after a delete of the same key was lost",
            )

    def test_deleted_records_are_gone(self) -> None:
        """A deleted record is no longer returned by `load`."""
        with self.new() as store:
            self.put(store, ("others", 1, Small(1)), ("others", 2, Small(2)))
            self.put(store, ("others", 1, None))
            assert_true(1 not in self.rows(store, "others"), "a deleted record is still there")

    def test_deleted_records_stay_gone(self) -> None:
        """A deletion survives both a reopen and a crash."""
        store = self.new()
        self.put(store, ("samples", 1, SAMPLES["full"]))
        self.put(store, ("samples", 1, None))
        store = self.reopen(store)
        assert_true(
            1 not in self.rows(store, "samples"),
            "a deleted record came back when the store was opened again",
        )
        with self.crash(store) as store:
            assert_true(
                1 not in self.rows(store, "samples"), "a deleted record came back after a crash"
            )

    def test_a_large_commit_is_one_commit(self) -> None:
        """A commit of thousands of writes is atomic."""
        with self.new() as store:
            writes = [("small", n, Small(n)) for n in range(LARGE_COMMIT_WRITES)]
            with suppress(StoreError):
                store.commit([*writes, ("small", -1, "no record")])
            assert_true(
                self.rows(store, "small") == {}, "a refused large commit was partly applied"
            )
            self.put(store, *writes)
            assert_true(
                len(self.rows(store, "small")) == LARGE_COMMIT_WRITES,
                "a large commit was only partly applied",
            )

    def test_committed_records_are_not_kept(self) -> None:
        """Modifying a record after its commit does not change the store."""
        with self.new() as store:
            record = Small(1)
            self.put(store, ("small", 1, record))
            record.value = 2
            assert_true(
                self.rows(store, "small")[1].value == 1,
                "changing a record after its commit changed the store",
            )

    def test_loaded_records_belong_to_the_caller(self) -> None:
        """Modifying a loaded record does not change the store."""
        with self.new() as store:
            self.put(store, ("others", 1, Small(1)))
            self.rows(store, "others")[1].value = 2
            assert_true(
                self.rows(store, "others")[1].value == 1,
                "changing a loaded record changed the store",
            )

    def test_a_scan_is_one_snapshot(self) -> None:
        """A scan does not see a concurrent commit. It may raise ScanInterrupted instead."""
        with self.new() as store:
            self.put(store, *(("small", n, Small(n)) for n in range(1000)))
            scan = store.scan()
            actual = [next(scan)[1]]
            self.put(
                store, ("small", 999, None), ("small", 500, Small(-5)), ("small", 1001, Small(0))
            )
            with suppress(ScanInterrupted):
                remaining = [(key, record.value) for _, key, record in scan]
                actual += [key for key, _ in remaining]
                assert_true(
                    actual == list(range(1000)) and (500, 500) in remaining,
                    "a scan saw a concurrent commit",
                )

    def test_a_scan_holds_a_bounded_part(self) -> None:
        """A scan uses much less memory than the store's size."""
        with self.new() as store:
            for start in range(0, SCAN_RECORDS, 100):
                self.put(
                    store,
                    *(("small", n, self._make_large_record(n)) for n in range(start, start + 100)),
                )
            tracemalloc.start()
            try:
                count = sum(1 for _ in store.scan())
                peak = tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()
            assert_true(count == SCAN_RECORDS, f"{count} of {SCAN_RECORDS} records")
            limit = SCAN_RECORDS * SCAN_RECORD_BYTES // SCAN_MEMORY_DIVISOR
            assert_true(peak < limit, f"a scan took {peak} bytes at its peak, more than {limit}")

    def _make_large_record(self, number: int) -> Small:
        return Small(number, "", number.to_bytes(4, "big") * (SCAN_RECORD_BYTES // 4))

    def test_what_could_not_come_back_is_refused(self) -> None:
        """A write whose table, key or record would not round-trip raises StoreUnfit."""
        mutable: Any = bytearray()
        invalid_writes: Iterable[tuple[str, Any, Any]] = (
            ("nowhere", 1, Small(1)),
            ("small", True, Small(1)),
            ("small", 1.0, Small(1)),
            ("small", None, Small(1)),
            ("small", (1, "2"), Small(1)),
            ("small", 2**63, Small(1)),
            ("small", "k" * 600, Small(1)),
            ("small", 1, SAMPLES["full"]),
            ("small", 1, (1,)),
            ("small", 1, Small(2**63)),
            ("small", 1, Small("1")),  # type: ignore[arg-type]
            ("small", 1, Small(True)),
            ("facts", 1, ([1],)),
            ("facts", 1, (CopyId(1, 2, 3),)),
            ("facts", 1, "text"),
            ("samples", 1, Sample("", mutable, 0, 0.0, False, CopyId(0, 0, 0))),
            ("samples", 1, Sample("", b"", 0, 0.0, False, CopyId(0, 0, 0), [])),  # type: ignore[arg-type]
        )
        with self.new() as store:
            for write in invalid_writes:
                assert_raises(partial(store.commit, [write]), StoreUnfit, f"committing {write}")

    def test_a_write_that_does_not_fit_changes_nothing(self) -> None:
        """A commit with one invalid write applies none of its writes."""
        with self.new() as store:
            with suppress(StoreError):
                store.commit([("others", 1, Small(1)), ("others", 2, (1,))])
            assert_true(self.rows(store, "others") == {}, "a refused commit changed the store")


__all__ = ["StoreConformance", "run_store_kit"]

BATCH = [("small", n, Small(n)) for n in range(4)]
"""The writes of one test commit. There are several, so that a partly applied commit can be
detected.
"""
KILLS: Final = 16
KILLED_WRITES: Final = 50


class StoreConformance(StoreContents):
    """The conformance suite for metadata stores.

    Implement `make_store`, `reopen`, `crash`, and optionally `usurp`, `inject`.
    """

    def test_earlier_commits_survive_a_crash(self) -> None:
        """A crash does not lose the commits that preceded the most recent one."""
        store = self.new()
        for n in range(5):
            self.put(store, ("small", n, Small(n)))
        with self.crash(store) as store:
            missing = {0, 1, 2, 3} - set(self.rows(store, "small"))
            assert_true(not missing, f"commits {missing} of 5 returned DONE but were lost")

    def test_each_commit_is_durable_when_it_is_answered(self) -> None:
        """A commit that returned DONE survives an immediate crash."""
        store = self.new()
        for n in range(4):
            self.put(store, ("small", n, Small(n)))
            store = self.crash(store)
            assert_true(n in self.rows(store, "small"), f"commit {n} returned DONE but was lost")
        store.close()

    def test_a_commit_is_whole_after_a_crash(self) -> None:
        """After a crash, the last commit is either fully applied or not at all."""
        store = self.new()
        self.put(store, *BATCH)
        with self.crash(store) as store:
            self._assert_batch_atomic(store, "after a crash")

    def _make_local_store(self) -> tuple[MetadataStore, bool]:
        """Create a store, and return it together with whether all its files are open with O_DSYNC.

        Skips the test if the store writes no local file.
        """
        before = crashes.list_writable_files()
        store = self.new()
        written = crashes.bytes_written_to_disk()
        store.commit([("others", 0, Small(0))])
        files = [
            synchronous
            for file, synchronous in crashes.list_writable_files().items()
            if file not in before
        ]
        if not files and crashes.bytes_written_to_disk() == written:
            store.close()
            raise SkipTest(
                "the store writes no local files: only its `crash` hook tests durability"
            )
        return store, bool(files) and all(files)

    def test_a_commit_is_not_done_without_a_sync(self) -> None:
        """A commit does not return DONE if all syncs fail, unless its files use O_DSYNC."""
        store, synchronous = self._make_local_store()
        with store, ThreadPoolExecutor(1) as thread:
            thread.submit(crashes.fail_syncs_in_this_thread).result()
            commit = thread.submit(store.commit, BATCH)
            done = commit.exception() is None and commit.result() is Outcome.DONE
            assert_true(
                synchronous or not done, "a commit returned DONE although no sync succeeded"
            )

    def test_a_term_is_not_claimed_without_a_sync(self) -> None:
        """`fence` raises if all syncs fail, unless the store's files use O_DSYNC."""
        store, synchronous = self._make_local_store()
        with store, ThreadPoolExecutor(1) as thread:
            thread.submit(crashes.fail_syncs_in_this_thread).result()
            failed = thread.submit(store.fence, 7).exception() is not None
            assert_true(synchronous or failed, "`fence` returned although no sync succeeded")

    def test_a_killed_writer_leaves_whole_commits(self) -> None:
        """SIGKILL during a commit neither tears that commit nor loses an earlier one."""
        store, _ = self._make_local_store()

        def commit_forever() -> Iterator[None]:
            writer = self.reopen(store)
            for number in count(1):
                writes = [
                    (table, key, Small(number))
                    for table in ("small", "others")
                    for key in range(KILLED_WRITES)
                ]
                assert_true(
                    writer.commit(writes) is Outcome.DONE, f"a commit failed: {writer.failure}"
                )
                yield

        for kill in range(KILLS):
            store.close()
            done = crashes.kill_during_step(commit_forever, kill / KILLS)
            with self.reopen(store) as store:
                found = {record.value for _, _, record in store.scan()}
            assert_true(
                len(found) == 1,
                f"a commit was torn by SIGKILL: records of commits {sorted(found)} are mixed",
            )
            assert_true(min(found) >= done, f"commit {done} returned DONE but was lost to SIGKILL")

    def _assert_batch_atomic(self, store: MetadataStore, when: str) -> bool:
        """Assert that `BATCH` is applied fully or not at all, and return whether it is applied."""
        applied = len(self.rows(store, "small"))
        assert_true(
            applied in (0, len(BATCH)),
            f"{applied} of the {len(BATCH)} writes of one commit are there {when}",
        )
        return applied > 0

    def test_a_commit_that_did_not_happen_has_left_nothing(self) -> None:
        """A commit that returns NOT_DONE has no effect, even after a reopen."""
        store = self.new()
        self.inject(store, Fault.REFUSED)
        if store.commit(BATCH) is Outcome.NOT_DONE:
            assert_true(
                self.rows(store, "small") == {},
                "the commit returned NOT_DONE but was partly applied",
            )
            with self.reopen(store) as store:
                assert_true(
                    self.rows(store, "small") == {},
                    "the commit returned NOT_DONE but is partly visible after reopening",
                )

    def test_after_a_commit_that_did_not_happen_the_same_writes_may_be_tried_again(self) -> None:
        """A failed commit can be retried, and the successful retry clears `failure`."""
        with self.new() as store:
            self.inject(store, Fault.REFUSED)
            store.commit(BATCH)
            self.put(store, *BATCH)
            assert_true(store.failure is None, "`failure` was not cleared by a successful commit")

    def test_a_failure_is_not_answered_done(self) -> None:
        """A failed commit does not return DONE, and sets `failure`."""
        with self.new() as store:
            self.inject(store, Fault.REFUSED)
            outcome = store.commit(BATCH)
            assert_true(outcome is not Outcome.DONE, "a failed commit returned DONE")
            assert_true(
                isinstance(store.failure, StoreError), "a failed commit did not set `failure`"
            )

    def test_not_done_is_never_said_of_what_has_happened(self) -> None:
        """A commit that was applied never returns NOT_DONE."""
        store = self.new()
        self.inject(store, Fault.UNKNOWN_DONE)
        outcome = store.commit(BATCH)
        with self.reopen(store) as store:
            assert_true(
                outcome is not Outcome.NOT_DONE or not self.rows(store, "small"),
                "returned NOT_DONE but was applied",
            )

    def test_done_is_never_said_of_what_may_not_have_happened(self) -> None:
        """A commit that was lost never returns DONE."""
        store = self.new()
        self.inject(store, Fault.UNKNOWN_LOST)
        outcome = store.commit(BATCH)
        with self.reopen(store) as store:
            assert_true(
                outcome is not Outcome.DONE or bool(self.rows(store, "small")),
                "returned DONE but was not applied",
            )

    def test_a_commit_of_unknown_outcome_is_whole(self) -> None:
        """A commit with an unknown outcome is either fully applied or not at all."""
        for fault in (Fault.UNKNOWN_DONE, Fault.UNKNOWN_LOST):
            store = self.new()
            self.inject(store, fault)
            store.commit(BATCH)
            with self.reopen(store) as store:
                self._assert_batch_atomic(store, "after an unknown outcome")

    def test_after_an_unknown_outcome_nothing_is_served_until_the_store_is_opened_again(
        self,
    ) -> None:
        """After an UNKNOWN outcome, calls raise StoreUncertain until the store is reopened."""
        store = self.new()
        self.inject(store, Fault.UNKNOWN_LOST)
        if store.commit(BATCH) is Outcome.UNKNOWN:
            assert_raises(
                lambda: store.commit(BATCH), StoreUncertain, "a commit after an unknown outcome"
            )
            assert_raises(store.load, StoreUncertain, "a load after an unknown outcome")
            with self.reopen(store) as store:
                self.put(store, *BATCH)

    def test_terms_only_rise(self) -> None:
        """`fence` rejects a lower term, and a term that another handle has claimed."""
        store = self.new()
        assert_true(store.term == 0, f"a new store has term {store.term}")
        store.fence(5)
        store.fence(5)
        assert_true(store.term == 5, f"term {store.term} instead of 5")
        assert_raises(lambda: store.fence(4), StoreFenced, "claiming a lower term")
        with self.reopen(store) as store:
            assert_true(store.term >= 5, "the term decreased after reopening")
            assert_raises(
                lambda: store.fence(5),
                StoreFenced,
                "claiming a term that another handle has claimed",
            )
            store.fence(6)

    def test_a_term_survives_a_crash(self) -> None:
        """The term that was set with `fence` is still stored after a crash."""
        store = self.new()
        store.fence(7)
        with self.crash(store) as store:
            assert_true(store.term == 7, f"term {store.term} instead of 7 after a crash")

    def test_a_deposed_writer_cannot_commit(self) -> None:
        """After another handle has fenced the store with a higher term, a commit raises
        StoreFenced.
        """
        with self.new() as store:
            store.fence(1)
            self.put(store, ("others", 1, Small(1)))
            self.usurp(store, 2)
            assert_raises(
                lambda: store.commit([("others", 1, Small(2))]),
                StoreFenced,
                "a commit of an older term",
            )
            assert_true(
                self.rows(store, "others") == {1: Small(1)},
                "a refused commit of an older term has an effect",
            )

    def test_a_handle_without_a_term_cannot_commit_to_a_claimed_store(self) -> None:
        """Once a store has a term, a commit from a handle that has not called `fence` raises
        StoreFenced.
        """
        store = self.new()
        store.fence(1)
        with self.reopen(store) as store:
            assert_raises(
                lambda: store.commit([("others", 1, Small(1))]),
                StoreFenced,
                "a commit without a term",
            )
            with suppress(StoreFenced):
                store.fence(2)
                self.put(store, ("others", 1, Small(2)))

    def test_the_identity_stays(self) -> None:
        """The store's identity survives a reopen and a crash."""
        store = self.new()
        identity = store.identity
        store = self.reopen(store)
        assert_true(
            store.identity == identity,
            f"{store.identity} instead of {identity} after opening again",
        )
        with self.crash(store) as store:
            assert_true(
                store.identity == identity, f"{store.identity} instead of {identity} after a crash"
            )

    def test_no_two_stores_have_one_identity(self) -> None:
        """Two new stores have different store IDs."""
        with self.new() as first, self.new() as second:
            assert_true(
                first.identity.store_id != second.identity.store_id, "two stores have the same id"
            )

    def test_a_closed_store_refuses(self) -> None:
        """`close` is idempotent, and other calls then raise StoreClosed."""
        store = self.new()
        store.close()
        store.close()
        assert_raises(lambda: store.commit(BATCH), StoreClosed, "a commit after `close`")
        assert_raises(store.load, StoreClosed, "a load after `close`")
        assert_raises(lambda: store.fence(1), StoreClosed, "a claim after `close`")
