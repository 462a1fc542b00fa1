"""The in-memory reference implementation of `MetadataStore`, which can simulate disk faults.

    store = MemoryStore(schema)              # every commit is durable when it returns
    store = MemoryStore(schema, sync=False)  # `crash` may lose the commits since `sync()`
    store.inject(Fault.UNKNOWN_DONE)         # the next commit is applied but returns UNKNOWN
    store.full = True                        # commits fail until this is False again
    store.crash()                            # simulate a power failure and reopen the handle

A `MemoryStore` is one handle on a `MemoryMedium`. `rival()` opens a second handle, which the lock
of a real store would prevent. Records are kept as plain values and keys as encoded bytes, so the
store shares no mutable object with its callers. Copies of a store are copy-on-write: a table's
dictionary is duplicated when either side writes to it. The only dependency is attrs.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import Any, Self

from pinfold.backends.base import (
    MetadataStore,
    StoreClosed,
    StoreError,
    StoreFenced,
    StoreFull,
    StoreIdentity,
    StoreUncertain,
)
from pinfold.backends.metadata.validation import Schema, SchemaValidator, decode_key
from pinfold.core.driver import Outcome
from pinfold.core.effects import Write
from pinfold.core.plain import Plain

Batch = tuple[tuple[str, bytes, Plain], ...]
"""The writes of one commit, each as (table, key bytes without the table, plain record or None)."""

Tables = dict[str, dict[bytes, Plain]]


class Fault(Enum):
    """A fault to inject into the next commit."""

    REFUSED = "nothing happens and the answer is NOT_DONE"
    UNKNOWN_DONE = "it happens and the answer is UNKNOWN"
    UNKNOWN_LOST = "nothing happens and the answer is UNKNOWN"


class MemoryMedium:
    """The simulated disk behind a `MemoryStore`.

    `tables` is the state that readers see. It equals `durable` with the `unsynced` batches applied.
    """

    def __init__(self, identity: StoreIdentity, tables: Sequence[str]) -> None:
        self.identity = identity
        self.term = 0
        self.tables: Tables = {table: {} for table in tables}
        self.durable: Tables = self.tables
        self.unsynced: deque[Batch] = deque()
        # The tables that can be modified in place, because neither a copy of this simulated disk
        # nor `durable` shares their dictionary.
        self._owned: set[str] = set(tables)

    def apply(self, batch: Batch) -> None:
        """Apply `batch` to the visible tables, first copying any table that is shared."""
        for table, key, frozen in batch:
            if table not in self._owned:
                self.tables[table] = dict(self.tables[table])
                self._owned.add(table)
            if frozen is None:
                self.tables[table].pop(key, None)
            else:
                self.tables[table][key] = frozen

    def mark_durable(self) -> None:
        self.unsynced.clear()
        self.durable = dict(self.tables)
        self._owned.clear()

    def apply_unsynced(self, batch: Batch) -> None:
        if self.durable is self.tables:
            self.mark_durable()
        self.unsynced.append(batch)
        self.apply(batch)

    def lose(self, count: int) -> None:
        """Discard the last `count` unsynced batches, and make the remaining state durable."""
        surviving = list(self.unsynced)[: len(self.unsynced) - count]
        self.tables = dict(self.durable)
        self._owned.clear()
        for batch in surviving:
            self.apply(batch)
        self.mark_durable()

    def copy(self) -> MemoryMedium:
        clone = MemoryMedium(self.identity, ())
        clone.term = self.term
        clone.tables = dict(self.tables)
        clone.durable = clone.tables if self.durable is self.tables else self.durable
        clone.unsynced = self.unsynced.copy()
        self._owned.clear()
        return clone


class MemoryStore(MetadataStore):
    """The in-memory reference metadata store, with fault injection.

    With `sync=False`, commits become durable only at `sync()`. Set `full` to simulate a full disk.
    `check=False` skips record validation.
    """

    def __init__(
        self,
        schema: Schema,
        *,
        owner: str = "",
        shard: int = 0,
        store_id: str = "",
        sync: bool = True,
        check: bool = True,
    ) -> None:
        self._validator = SchemaValidator(schema, check=check)
        identity = StoreIdentity(store_id or os.urandom(16).hex(), shard, owner, medium="memory")
        self._medium = MemoryMedium(identity, self._validator.tables)
        self._sync = sync
        self.full = False
        self._faults: deque[Fault] = deque()
        self._reset_handle()

    def _reset_handle(self) -> None:
        self._term = 0
        self._closed = False
        self._uncertain = False
        self.failure = None

    @property
    def identity(self) -> StoreIdentity:
        return self._medium.identity

    @property
    def term(self) -> int:
        return self._medium.term

    @property
    def tables(self) -> tuple[str, ...]:
        return self._validator.tables

    def commit(self, writes: Sequence[Write]) -> Outcome:
        self._check_usable()
        if self._medium.term != self._term:
            raise StoreFenced(
                f"term {self._medium.term} has claimed this store; this handle has term "
                f"{self._term}"
            )
        batch = self._encode_writes(writes)
        if not batch:
            return Outcome.DONE
        if self.full:
            return self._record_failure(Outcome.NOT_DONE, StoreFull("this store is full"))
        fault = self._faults.popleft() if self._faults else None
        if fault is Fault.REFUSED:
            return self._record_failure(
                Outcome.NOT_DONE, StoreError("the store refused this commit (injected fault)")
            )
        if fault is not Fault.UNKNOWN_LOST:
            self._apply_batch(batch)
        if fault is not None:
            self._uncertain = True
            return self._record_failure(
                Outcome.UNKNOWN,
                StoreUncertain("the outcome of this commit is unknown (injected fault)"),
            )
        self.failure = None
        return Outcome.DONE

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        self._check_usable()
        snapshot = [(table, sorted(self._medium.tables[table].items())) for table in self.tables]
        return (
            (table, decode_key(key), self._validator.decode_record(table, frozen))
            for table, items in snapshot
            for key, frozen in items
        )

    def fence(self, term: int) -> None:
        self._check_usable()
        if term == self._term == self._medium.term and term > 0:
            return
        if term <= self._medium.term:
            raise StoreFenced(
                f"term {term} is not later than term {self._medium.term}, which has claimed this "
                "store"
            )
        self._medium.term = self._term = term

    def close(self) -> None:
        self._closed = True

    def inject(self, *faults: Fault) -> None:
        """Inject these faults into the next commits, one each, in order."""
        self._faults.extend(faults)

    def sync(self) -> None:
        """Make all commits durable (`sync=False`)."""
        self._medium.mark_durable()

    @property
    def unsynced(self) -> int:
        """The number of commits that a crash may lose."""
        return len(self._medium.unsynced)

    def crash(self, lost: int | None = None) -> None:
        """Simulate a power failure that loses the last `lost` unsynced commits (all if None).

        Each commit is lost atomically. The handle is reopened without a term, and pending injected
        faults are cleared.
        """
        count = self.unsynced if lost is None else lost
        if not 0 <= count <= self.unsynced:
            raise ValueError(f"cannot lose {lost} commits: {self.unsynced} are not durable")
        if self.unsynced:
            self._medium.lose(count)
        self._faults.clear()
        self._reset_handle()

    def reopen(self) -> None:
        """Close and reopen the store. All data is kept, and the handle has no term."""
        self._reset_handle()

    def rival(self) -> Self:
        """Open a second handle on the same simulated disk, as if this handle had lost its lock."""
        return self._make_handle(self._medium)

    def copy(self) -> Self:
        """Return an independent store with the same data and the same handle state.

        The handle state includes the term, injected faults and an unknown commit outcome.
        """
        clone = self._make_handle(self._medium.copy())
        clone._term = self._term
        clone._closed = self._closed
        clone._uncertain = self._uncertain
        clone.full = self.full
        clone.failure = self.failure
        clone._faults = self._faults.copy()
        return clone

    def frozen(self) -> tuple[Any, ...]:
        """Return the visible state as one hashable value.

        Its form is `(term, ((table, ((key bytes, plain record), ...)), ...))`.
        """
        tables = self._medium.tables
        return self.term, tuple(
            (table, tuple(sorted(tables[table].items()))) for table in self.tables
        )

    def _make_handle(self, medium: MemoryMedium) -> Self:
        clone = self.__class__.__new__(self.__class__)
        clone._validator = self._validator
        clone._medium = medium
        clone._sync = self._sync
        clone.full = False
        clone._faults = deque()
        clone._reset_handle()
        return clone

    def _check_usable(self) -> None:
        if self._closed:
            raise StoreClosed("this store has been closed")
        if self._uncertain:
            raise StoreUncertain("the outcome of an earlier commit is unknown: reopen the store")

    def _encode_writes(self, writes: Sequence[Write]) -> Batch:
        validator = self._validator
        batch = []
        for table, key, record in writes:
            data = validator.encode_full_key(table, key)[len(validator.table_prefix(table)) :]
            batch.append(
                (table, data, None if record is None else validator.encode_record(table, record))
            )
        return tuple(batch)

    def _apply_batch(self, batch: Batch) -> None:
        if self._sync:
            self._medium.apply(batch)
        else:
            self._medium.apply_unsynced(batch)

    def _record_failure(self, outcome: Outcome, error: StoreError) -> Outcome:
        self.failure = error
        return outcome
