"""Deliberately faulty metadata stores, which validate the conformance suite.

Each is the reference store with one realistic flaw, such as a cache, a batch limit, a text encoding
or a lost error code, and names the tests that must detect it. `BAD_STORES` lists them, and
`MemoryStoreKit` runs the suite on one of them.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, Self

from pinfold.backends.base import MetadataStore, StoreError
from pinfold.backends.metadata.memory import Batch, Fault, MemoryStore
from pinfold.backends.metadata.validation import decode_key
from pinfold.core.answers import BatchAnswer
from pinfold.core.directory.state import GroupRecord
from pinfold.core.driver import Outcome
from pinfold.core.effects import Write
from pinfold.core.ids import CopyId, Tier
from pinfold.testing.stores import StoreConformance


class BadStore(MemoryStore):
    """A deliberately faulty metadata store.

    `seen_by` lists all conformance tests that this store must fail. The first is the test that the
    store was written to validate.
    """

    seen_by: ClassVar[tuple[str, ...]] = ()


class MemoryStoreKit(StoreConformance):
    """The metadata store conformance suite, run on the class `kind` (`MemoryStore` or a
    subclass).
    """

    kind: type[MemoryStore] = MemoryStore

    @classmethod
    def over(cls, kind: type[MemoryStore]) -> Self:
        """Return an instance of the suite that tests stores of the class `kind`."""
        suite = cls()
        suite.kind = kind
        return suite

    def make_store(self, schema: Mapping[str, Any]) -> MetadataStore:
        return self.kind(schema)

    def reopen(self, store: MetadataStore) -> MetadataStore:
        assert isinstance(store, self.kind)
        store.reopen()
        return store

    def crash(self, store: MetadataStore) -> MetadataStore:
        assert isinstance(store, self.kind)
        store.crash()
        return store

    def usurp(self, store: Any, term: int) -> None:
        store.rival().fence(term)

    def inject(self, store: Any, fault: Fault) -> None:
        store.inject(fault)


class StoreReturningTuplesAsLists(BadStore):
    """Returns tuple records as lists, as a MessagePack or JSON decoder would."""

    seen_by = ("test_tuples_and_plain_types_come_back_exactly",)

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        for table, key, record in super().scan():
            yield table, key, list(record) if isinstance(record, tuple) else record


class StoreReplacingNoneWithBytes(BadStore):
    """Stores None as an empty value, so that a record's `parent=None` is read back as `b""`."""

    seen_by = ("test_records_come_back_exactly",)

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        for table, key, record in super().scan():
            if getattr(record, "parent", b"") is None:
                record.parent = b""
            yield table, key, record


class StoreDroppingRunMembers(BadStore):
    """Has columns for the fields of a spec, except for those of a run."""

    seen_by = ("test_a_directorys_records_come_back_exactly",)

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        for table, key, record in super().scan():
            if isinstance(record, GroupRecord):
                record.group.spec.members = ()
            yield table, key, record


class StoreDroppingBatchAnswers(BadStore):
    """Skips the records with one alternative of a union: the responses to batches."""

    seen_by = ("test_a_directorys_records_come_back_exactly",)

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        for table, key, record in super().scan():
            if not isinstance(getattr(record, "answer", None), BatchAnswer):
                yield table, key, record


class StoreRoundingLargeIntegers(BadStore):
    """Stores integers as 64-bit floats."""

    seen_by = ("test_integers_of_63_bits_come_back",)

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        for table, key, record in super().scan():
            if hasattr(record, "value"):
                record.value = int(float(record.value))
            yield table, key, record


class StoreTruncatingLargeRecords(BadStore):
    """Silently truncates text to 64 KiB, as a fixed-size column would."""

    seen_by = ("test_large_records_come_back",)

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        for table, key, record in super().scan():
            if hasattr(record, "text"):
                record.text = record.text[:65536]
            yield table, key, record


class StoreReturningKeysAsStrings(BadStore):
    """Returns bytes keys as strings."""

    seen_by = (
        "test_keys_of_every_kind_come_back_with_their_types",
        "test_a_directorys_records_come_back_exactly",
    )

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        for table, key, record in super().scan():
            yield table, key.decode("latin-1") if isinstance(key, bytes) else key, record


class StoreWithCollidingTupleKeys(BadStore):
    """Concatenates the numbers of a tuple key, so that (1, 23) and (12, 3) collide."""

    seen_by = ("test_keys_that_look_alike_stay_apart",)

    def _encode_writes(self, writes: Sequence[Write]) -> Batch:
        first: dict[Any, bytes] = {}
        batch = []
        for table, key, frozen in super()._encode_writes(writes):
            name = decode_key(key)
            joined = "".join(map(str, name)) if isinstance(name, tuple) and len(name) == 2 else key
            batch.append((table, first.setdefault((table, joined), key), frozen))
        return tuple(batch)


class StoreDeletingFromAllTables(BadStore):
    """Deletes a key from every table instead of only the given one."""

    seen_by = ("test_tables_stay_apart",)

    def _encode_writes(self, writes: Sequence[Write]) -> Batch:
        batch = super()._encode_writes(writes)
        return batch + tuple(
            (table, key, None) for key in self._deleted_keys(batch) for table in self.tables
        )

    def _deleted_keys(self, batch: Batch) -> set[bytes]:
        return {key for _, key, frozen in batch if frozen is None} - {
            key for _, key, frozen in batch if frozen is not None
        }


class StoreOmittingEmptyTables(BadStore):
    """Omits empty tables from `load`, as if a table were created with its first record."""

    seen_by = ("test_a_load_has_every_table",)

    def load(self) -> dict[str, dict[Any, Any]]:
        return {table: records for table, records in super().load().items() if records}


class StoreScanningInInsertionOrder(BadStore):
    """Scans records in insertion order instead of key order."""

    seen_by = ("test_a_scan_is_in_the_stated_order",)

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        self._check_usable()
        records = [(table, list(self._medium.tables[table].items())) for table in self.tables]
        return (
            (table, decode_key(key), self._validator.decode_record(table, frozen))
            for table, items in records
            for key, frozen in items
        )


class StoreLosingTableOnReopen(BadStore):
    """Loses one table when reopened, as if the table existed only in the handle's cache."""

    seen_by = ("test_everything_is_there_after_reopening",)

    def reopen(self) -> None:
        keys = self._medium.tables.get("others", ())
        self._medium.apply(tuple(("others", key, None) for key in keys))
        super().reopen()


class StoreRetainingCallerRecords(BadStore):
    """Caches the committed record objects and returns them from `load`."""

    seen_by = ("test_committed_records_are_not_kept", "test_loaded_records_belong_to_the_caller")

    def __init__(self, schema: Mapping[str, Any]) -> None:
        super().__init__(schema)
        self.cache: dict[Any, Any] = {}

    def commit(self, writes: Sequence[Write]) -> Outcome:
        outcome = super().commit(writes)
        self.cache.update(
            {(table, key): record for table, key, record in writes}
            if outcome is Outcome.DONE
            else {}
        )
        return outcome

    def load(self) -> dict[str, dict[Any, Any]]:
        found = super().load()
        return {
            table: {
                key: self.cache.get((table, key), record) for key, record in found[table].items()
            }
            for table in found
        }


class StoreReturningSharedRecords(BadStore):
    """Returns the same cached objects from every `load` until the next commit."""

    seen_by = ("test_loaded_records_belong_to_the_caller",)
    cache: dict[str, dict[Any, Any]] | None = None

    def _reset_handle(self) -> None:
        super()._reset_handle()
        self.cache = None

    def commit(self, writes: Sequence[Write]) -> Outcome:
        self.cache = None
        return super().commit(writes)

    def load(self) -> dict[str, dict[Any, Any]]:
        self._check_usable()
        if self.cache is None:
            self.cache = super().load()
        return self.cache


class StoreScanningWithoutSnapshot(BadStore):
    """Looks up each record lazily during a scan, so that the scan sees later commits."""

    seen_by = ("test_a_scan_is_one_snapshot",)

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        self._check_usable()
        return self._look_up_records(
            [(table, key) for table in self.tables for key in sorted(self._medium.tables[table])]
        )

    def _look_up_records(self, keys: list[tuple[str, bytes]]) -> Iterator[tuple[str, Any, Any]]:
        for table, key in keys:
            frozen = self._medium.tables[table].get(key)
            if frozen is not None:
                yield table, decode_key(key), self._validator.decode_record(table, frozen)


class StoreBufferingEntireScan(BadStore):
    """Reads the whole store into memory before a scan yields its first record."""

    seen_by = ("test_a_scan_holds_a_bounded_part",)

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        records = list(super().scan())
        for _, _, record in records:
            if getattr(record, "data", b""):
                # Allocate a new copy, as a read from disk would.
                record.data = bytes(bytearray(record.data))
        return iter(records)


class StoreSkippingValidation(BadStore):
    """Stores records without validating them."""

    seen_by = ("test_what_could_not_come_back_is_refused",)

    def __init__(self, schema: Mapping[str, Any]) -> None:
        super().__init__(schema, check=False)


class StoreDroppingNamedTupleKeys(BadStore):
    """Silently drops writes whose key is a named tuple or an enum."""

    seen_by = ("test_named_tuples_and_enums_as_keys_find_their_records",)

    def commit(self, writes: Sequence[Write]) -> Outcome:
        return super().commit(
            [write for write in writes if not isinstance(write[1], CopyId | Tier)]
        )


class StoreServingAfterClose(BadStore):
    """Keeps serving calls after `close`."""

    seen_by = ("test_a_closed_store_refuses",)

    def close(self) -> None:
        pass


class StoreChangingIdOnReopen(BadStore):
    """Generates a new store ID each time it is opened."""

    seen_by = ("test_the_identity_stays",)

    def _reset_handle(self) -> None:
        super()._reset_handle()
        self._medium.identity = MemoryStore({}).identity


class StoreWithConstantId(BadStore):
    """Gives every store the same store ID."""

    seen_by = ("test_no_two_stores_have_one_identity",)

    def __init__(self, schema: Mapping[str, Any]) -> None:
        super().__init__(schema, store_id="0" * 32)


class StoreKeepingFirstWritePerKey(BadStore):
    """Keeps the first write to each key in a commit instead of the last."""

    seen_by = (
        "test_the_last_write_to_a_key_counts",
        "test_deletes_and_puts_of_one_commit_keep_their_order",
    )

    def _encode_writes(self, writes: Sequence[Write]) -> Batch:
        first_writes: dict[tuple[str, bytes], Any] = {}
        for table, key, frozen in super()._encode_writes(writes):
            first_writes.setdefault((table, key), frozen)
        return tuple((table, key, frozen) for (table, key), frozen in first_writes.items())


class StoreApplyingDeletesAfterPuts(BadStore):
    """Applies all puts of a commit before its deletes."""

    seen_by = ("test_deletes_and_puts_of_one_commit_keep_their_order",)

    def _encode_writes(self, writes: Sequence[Write]) -> Batch:
        return tuple(sorted(super()._encode_writes(writes), key=lambda write: write[2] is None))


class StoreIgnoringDeletes(BadStore):
    """Ignores deletes."""

    seen_by = (
        "test_deleted_records_are_gone",
        "test_deleted_records_stay_gone",
        "test_tables_stay_apart",
    )

    def _encode_writes(self, writes: Sequence[Write]) -> Batch:
        return tuple(write for write in super()._encode_writes(writes) if write[2] is not None)


class StoreWithNonDurableDeletes(BadStore):
    """Deletes records only in memory, so that they return when the store is reopened."""

    seen_by = ("test_deleted_records_stay_gone",)
    deleted_records: Batch = ()

    def _reset_handle(self) -> None:
        super()._reset_handle()
        self._medium.apply(self.deleted_records)

    def _apply_batch(self, batch: Batch) -> None:
        tables = self._medium.tables
        self.deleted_records += tuple(
            (table, key, tables[table].get(key)) for table, key, frozen in batch if frozen is None
        )
        super()._apply_batch(batch)


class StoreRefusingEmptyCommits(BadStore):
    """Returns NOT_DONE for an empty commit."""

    seen_by = ("test_an_empty_commit_is_done",)

    def commit(self, writes: Sequence[Write]) -> Outcome:
        return super().commit(writes) if writes else Outcome.NOT_DONE


class StoreSplittingLargeCommits(BadStore):
    """Splits a commit into separate transactions of at most 128 writes."""

    seen_by = ("test_a_large_commit_is_one_commit",)

    def commit(self, writes: Sequence[Write]) -> Outcome:
        outcome = Outcome.DONE
        for start in range(0, len(writes) or 1, 128):
            outcome = super().commit(writes[start : start + 128])
        return outcome


class StorePartlyApplyingInvalidCommits(BadStore):
    """Applies writes one by one, so that an invalid write leaves the earlier ones applied."""

    seen_by = (
        "test_a_write_that_does_not_fit_changes_nothing",
        "test_a_large_commit_is_one_commit",
    )

    def _encode_writes(self, writes: Sequence[Write]) -> Batch:
        batch: list[Any] = []
        try:
            for write in writes:
                batch.extend(super()._encode_writes([write]))
        except StoreError:
            self._apply_batch(tuple(batch))
            raise
        return tuple(batch)


class _StoreWithUnsyncedCommits(BadStore):
    """Base class of the faulty stores that return DONE before a commit is durable.

    A crash can then lose an acknowledged commit.
    """

    def __init__(self, schema: Mapping[str, Any]) -> None:
        super().__init__(schema, sync=False)

    def reopen(self) -> None:
        self.sync()
        super().reopen()


class StoreSyncingOnlyOnClose(_StoreWithUnsyncedCommits):
    """Syncs only on a clean close."""

    seen_by = (
        "test_earlier_commits_survive_a_crash",
        "test_each_commit_is_durable_when_it_is_answered",
    )


class StoreAcknowledgingBeforeSync(_StoreWithUnsyncedCommits):
    """Syncs each commit only when the next commit starts."""

    seen_by = ("test_each_commit_is_durable_when_it_is_answered",)

    def commit(self, writes: Sequence[Write]) -> Outcome:
        self.sync()
        return super().commit(writes)


class StoreWithNonAtomicCommits(BadStore):
    """Writes records in place, so that a crash leaves the last commit half applied."""

    seen_by = ("test_a_commit_is_whole_after_a_crash",)
    last_batch: Batch = ()

    def _apply_batch(self, batch: Batch) -> None:
        self.last_batch = batch
        super()._apply_batch(batch)

    def crash(self, lost: int | None = None) -> None:
        self._medium.apply(
            tuple(
                (table, key, None)
                for table, key, _ in self.last_batch[1 : 1 + len(self.last_batch) // 2]
            )
        )
        super().crash(lost)


class StoreLosingTermOnCrash(BadStore):
    """Persists the term only on a clean close, so that a crash resets it."""

    seen_by = ("test_a_term_survives_a_crash",)

    def crash(self, lost: int | None = None) -> None:
        super().crash(lost)
        self._medium.term = 0


class StorePartlyApplyingFailedCommits(BadStore):
    """Leaves half of a failed commit applied instead of rolling it back."""

    seen_by = ("test_a_commit_that_did_not_happen_has_left_nothing",)

    def commit(self, writes: Sequence[Write]) -> Outcome:
        outcome = super().commit(writes)
        if outcome is Outcome.NOT_DONE:
            self._apply_batch(self._encode_writes(writes)[: len(writes) // 2])
        return outcome


class StoreReportingFailureAsSuccess(BadStore):
    """Returns DONE for a commit that failed."""

    seen_by = ("test_a_failure_is_not_answered_done",)

    def commit(self, writes: Sequence[Write]) -> Outcome:
        outcome = super().commit(writes)
        return Outcome.DONE if outcome is Outcome.NOT_DONE else outcome


class StoreKeepingStaleError(BadStore):
    """Does not clear `failure` after a successful commit."""

    seen_by = ("test_after_a_commit_that_did_not_happen_the_same_writes_may_be_tried_again",)
    first_failure: StoreError | None = None

    def commit(self, writes: Sequence[Write]) -> Outcome:
        outcome = super().commit(writes)
        self.failure = self.first_failure = self.first_failure or self.failure
        return outcome


class StoreReportingUnknownOutcomeAsFailure(BadStore):
    """Reports an unknown commit outcome as NOT_DONE."""

    seen_by = ("test_not_done_is_never_said_of_what_has_happened",)

    def commit(self, writes: Sequence[Write]) -> Outcome:
        outcome = super().commit(writes)
        return Outcome.NOT_DONE if outcome is Outcome.UNKNOWN else outcome


class StoreReportingUnknownOutcomeAsSuccess(BadStore):
    """Reports an unknown commit outcome as DONE."""

    seen_by = ("test_done_is_never_said_of_what_may_not_have_happened",)

    def commit(self, writes: Sequence[Write]) -> Outcome:
        outcome = super().commit(writes)
        return Outcome.DONE if outcome is Outcome.UNKNOWN else outcome


class StoreWithPartialCommitOnUnknownOutcome(BadStore):
    """Applies half of a commit whose outcome is unknown."""

    seen_by = ("test_a_commit_of_unknown_outcome_is_whole",)

    def commit(self, writes: Sequence[Write]) -> Outcome:
        torn = bool(self._faults) and self._faults[0] is Fault.UNKNOWN_LOST
        outcome = super().commit(writes)
        if torn and outcome is Outcome.UNKNOWN:
            self._apply_batch(self._encode_writes(writes)[: len(writes) // 2])
        return outcome


class StoreServingAfterUnknownOutcome(BadStore):
    """Keeps accepting calls after a commit with an unknown outcome."""

    seen_by = ("test_after_an_unknown_outcome_nothing_is_served_until_the_store_is_opened_again",)

    def commit(self, writes: Sequence[Write]) -> Outcome:
        outcome = super().commit(writes)
        self._uncertain = False
        return outcome


class StoreIgnoringFencing(BadStore):
    """Commits without checking whether a newer term has fenced this handle."""

    seen_by = (
        "test_a_deposed_writer_cannot_commit",
        "test_a_handle_without_a_term_cannot_commit_to_a_claimed_store",
    )

    def commit(self, writes: Sequence[Write]) -> Outcome:
        self._term = self._medium.term
        return super().commit(writes)


class StoreAcceptingStaleTerms(BadStore):
    """Lets `fence` claim any term, even one that is not higher than the current term."""

    seen_by = ("test_terms_only_rise",)

    def fence(self, term: int) -> None:
        self._check_usable()
        self._medium.term = self._term = term


BAD_STORES: Final[tuple[type[BadStore], ...]] = tuple(
    kind
    for kind in list(vars().values())
    if inspect.isclass(kind) and issubclass(kind, BadStore) and kind.seen_by
)
"""All deliberately faulty stores. `MemoryStore` itself passes the suite."""
