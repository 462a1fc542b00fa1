"""A journal inside the LMDB file, which turns scattered writes into appends.

LMDB rewrites a page for every changed record, and group IDs are hashes that spread over all pages.
So a large commit is stored as one journal entry instead, in an ordinary synced transaction. A later
transaction folds all entries into their tables, by which time most records have been overwritten
several times. Readers overlay the journal of their snapshot on its tables.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain
from typing import Final

from pinfold.backends.base import StoreDamaged
from pinfold.backends.metadata.lmdb_database import Batch, Database
from pinfold.backends.metadata.records import Packer, add_checksum, verify_checksum

PREFIX: Final = b"\0journal"
WRITES_MIN: Final = 8
"""A commit with fewer writes goes directly to the tables if the journal is empty."""
WRITES_MAX: Final = 4_096
BYTES_MAX: Final = 1 << 20
"""The size limits of the journal. They also bound the time needed to merge it into the tables."""

KeyValue = tuple[bytes, bytes]
_ENTRY_PACKER: Final = Packer(tuple[tuple[bytes, bytes | None], ...])


def _entry_key(number: int) -> bytes:
    return PREFIX + number.to_bytes(4, "big")


def _decode_entry(number: int, value: bytes) -> Batch:
    body = verify_checksum(_entry_key(number), value)
    if body is None:
        raise StoreDamaged(
            f"entry {number} of the metadata journal is damaged or missing: checksum mismatch"
        )
    return dict(_ENTRY_PACKER.decode(body))


class Journal:
    """The writer's view of the journal."""

    def __init__(self, database: Database) -> None:
        self._changes: dict[bytes, bytes | None] = {}
        self._count = self._writes = self._bytes = 0
        while (value := database.get(_entry_key(self._count))) is not None:
            self._add_entry(_decode_entry(self._count, value), value)

    def iter_transactions_cheapest_first(self, batch: Batch) -> Iterator[Batch]:
        """Yield alternative transactions that each commit `batch`, the cheapest first.

        One appends to the journal, and the other merges the journal into the tables. On a nearly
        full disk, the second may fit although the first does not.
        """
        size = sum([len(key) + len(value or b"") for key, value in batch.items()])
        is_full = self._writes + len(batch) > WRITES_MAX or self._bytes + size > BYTES_MAX
        if not self._count and (is_full or len(batch) < WRITES_MIN):
            yield batch
            return
        if is_full:
            yield self.make_merge_transaction(batch)
        yield {
            _entry_key(self._count): add_checksum(
                _entry_key(self._count), _ENTRY_PACKER.encode(tuple(batch.items()))
            )
        }
        if not is_full:
            yield self.make_merge_transaction(batch)

    def make_merge_transaction(self, batch: Batch) -> Batch:
        """Return the transaction that applies the journal and then `batch` to the tables."""
        return {**self._changes, **batch} if self._count else batch

    def on_committed(self, batch: Batch, transaction: Batch) -> None:
        """Update the in-memory journal after `transaction` has committed `batch`."""
        if (entry := transaction.get(_entry_key(self._count))) is not None:
            self._add_entry(batch, entry)
        elif self._count:
            self._changes = {}
            self._count = 0
            self._writes = 0
            self._bytes = 0

    def _add_entry(self, batch: Batch, entry: bytes) -> None:
        self._changes.update(batch)
        self._changes[_entry_key(self._count)] = None
        self._count += 1
        self._writes += len(batch)
        self._bytes += len(entry)


def iter_entries_with_journal_applied(snapshot: Iterable[KeyValue]) -> Iterator[KeyValue]:
    """Yield the entries of all tables in key order, with the journal applied.

    The store's internal keys, which include the journal, sort first in `snapshot`.
    """
    entries = iter(snapshot)
    changes = dict[bytes, bytes | None]()
    count = 0
    for key, value in entries:
        if key[0]:
            entries = chain([(key, value)], entries)
            break
        if key.startswith(PREFIX):
            changes.update(_decode_entry(count, value))
            count += 1
    newer = sorted([(key, value) for key, value in changes.items() if value is not None])
    yield from (
        merge((entry for entry in entries if entry[0] not in changes), newer)
        if changes
        else entries
    )
