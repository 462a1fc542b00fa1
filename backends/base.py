"""The metadata store interface: durable records with atomic commits.

A commit can fail in two ways. A failure that a retry, more space or a restart may fix is returned
as an `Outcome`, with the cause in `failure`. Any other failure (an invalid write, a fenced or
closed handle) raises a `StoreError`, and nothing is applied. docs/reference/errors.md lists the
exceptions and their exit codes.

`RecordCodec` (`backends/metadata/records.py`) serializes records, and encodes keys in scan order.
Pass `versions=FORMAT` (`core/directory/state/records.py`), so that another record format is
reported as a version mismatch instead of corruption. A store with its own encoding must also keep
each record's `unknown_fields`, as `pack` and `unpack` in `core/plain.py` do.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any, Final, Self

from attrs import define

from pinfold.core.driver import Outcome
from pinfold.core.effects import Write
from pinfold.core.errors import WorldError
from pinfold.core.long_passes import track
from pinfold.system.progress import report_progress

STORE_FORMAT: Final = 1
"""Version of the layout of tables, keys and records. A store with a higher version is rejected."""

LOAD_TRIES: Final = 3
"""Maximum attempts of `load` when its scan is interrupted."""


class StoreError(WorldError):
    """Base class of metadata store failures. Each subclass identifies one cause."""


class StoreMissing(StoreError):
    """No metadata store exists at the path, and creating one was not requested."""

    exit_code = 6


class StoreForeign(StoreError):
    """The path holds unrelated files, another program's database, or the metadata store of another
    directory. Nothing was written.
    """

    exit_code = 2


class StoreCopied(StoreError):
    """The metadata store's files were copied from another store, which may have newer state.

    Run `pinfold restore`. Nothing was changed.
    """

    exit_code = 5


class StoreVersion(StoreError):
    """This version of pinfold cannot read the format of the store or of a record.

    Nothing was changed.
    """

    exit_code = 2


class StoreDenied(StoreError):
    """The operating system or etcd denied access to the metadata store."""

    exit_code = 2


class StoreLibraryMissing(StoreError, ImportError):
    """The store's library is not installed. The message names the extra to install."""

    exit_code = 2


class StoreBusy(StoreError):
    """Another writer, in this or another process, has the store open. Opening does not wait for
    it.
    """


class StoreUnreachable(StoreError):
    """No etcd member responded in time.

    Check `etcd.endpoints`, the TLS settings, and that a majority of members is running.
    """

    exit_code = 4


class StoreFull(StoreError):
    """The store or its disk is full.

    The commit was not applied and can be retried. Also reported through `failure`.
    """


class StoreDamaged(StoreError):
    """The stored metadata is corrupt.

    The message names the table and key if known. A corrupt store is never served in part: restore a
    backup.
    """


class StoreUnfit(StoreError):
    """A write has an unknown table, or a key or record that would not round-trip.

    This is a caller bug. Nothing was committed.
    """


class StoreClosed(StoreError):
    """A store handle was used after `close`, in a forked child, or for writing when it is
    read-only.
    """


class ScanInterrupted(StoreError):
    """A scan lost its snapshot, for example because the database was resized.

    Restart the scan.
    """


class StoreFenced(StoreError):
    """A later term has claimed the store, or the claimed term is not the highest.

    This handle can no longer commit.
    """

    exit_code = 5


class StoreUncertain(StoreError):
    """The outcome of an earlier commit is unknown. Every call fails until the store is reopened."""

    exit_code = 3

    def __init__(self, message: str) -> None:
        super().__init__(message, definite=False)


@define(frozen=True)
class StoreIdentity:
    """Identifies a metadata store.

    `store_id` is given or generated once (32 hex digits) and is preserved by backups. `owner` is
    the peer name of the owning state machine, or "". `medium` names the storage engine and its file
    format.
    """

    store_id: str
    shard: int = 0
    owner: str = ""
    format: int = STORE_FORMAT
    medium: str = ""

    def is_owned_by(self, owner: str, shard: int | None) -> bool:
        """Compare the owners without the shard's number, with which a directory's name ends."""
        return self.owner.removesuffix(f"/{self.shard}") == owner.removesuffix(f"/{shard or 0}")


class MetadataStore(ABC):
    """Durable records in named tables, with one writer per handle.

    Keys are str, bytes, 64-bit int, or tuples of such ints. A record is an attrs object of its
    table's class, or a tuple of plain values if the schema specifies `tuple`. Methods may be called
    from any thread, one call at a time. `pinfold.testing.StoreConformance` tests this contract.
    """

    @property
    @abstractmethod
    def identity(self) -> StoreIdentity:
        """The store's identity, which must be the same every time it is opened."""

    @property
    @abstractmethod
    def term(self) -> int:
        """The highest term ever claimed, or 0. Must never decrease (EPOCH-1)."""

    @property
    @abstractmethod
    def tables(self) -> tuple[str, ...]:
        """The names of the schema's tables."""

    shared = False
    """Whether several directories can have the store open at once."""

    failure: StoreError | None = None
    """The reason that the last commit was not DONE, or None if it was."""

    @abstractmethod
    def commit(self, writes: Sequence[Write]) -> Outcome:
        """Put and delete records atomically and in order: the last write to a key wins.

        An implementation must:

        - be atomic across any crash;
        - return DONE only if the commit is durable (DUR-1), NOT_DONE only if it can never take
          effect, and UNKNOWN otherwise;
        - reject all calls after UNKNOWN, and keep no reference to a record;
        - check in the same transaction that no other handle has claimed a later term (FENCE-1).

        An empty commit is DONE. Deleting a missing key is not an error. A commit should support
        10,000 writes. Raises StoreUnfit, StoreFenced, StoreClosed or StoreUncertain, in which case
        nothing was applied.
        """

    @abstractmethod
    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        """Yield each `(table, key, record)` of one snapshot.

        The order is by table name and then by `validation.encode_key`. Must return exactly what was
        committed, as new objects of the same types (named tuples and enums in keys become tuples
        and ints), and must fail rather than omit a record. Should use bounded memory.

        Raises StoreDamaged, StoreVersion, StoreClosed, StoreUncertain or ScanInterrupted.
        """

    @abstractmethod
    def fence(self, term: int) -> None:
        """Durably claim `term`, after which only this handle may commit.

        Must raise StoreFenced unless the term is higher than all claimed terms: two processes that
        start from the same state choose the same term, and only one may win. Claiming the handle's
        own term again has no effect. A handle without a term may commit only while no term has been
        claimed.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the store. Must be idempotent, and must not be required for durability."""

    def load(self) -> dict[str, dict[Any, Any]]:
        """Return all records by table and key, with a dictionary for each table of the schema.

        Raises the same errors as `scan`.
        """
        attempt = 1
        while True:
            records: dict[str, dict[Any, Any]] = {table: {} for table in self.tables}
            try:
                for table, key, record in track(self.scan(), report_progress):
                    records[table][key] = record
                return records
            except ScanInterrupted:
                if attempt == LOAD_TRIES:
                    raise
            attempt += 1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
