"""The metadata store on a local disk, in LMDB.

Each commit is one transaction, which is synced before `commit` returns.

    with LmdbStore("state/directory-0", RECORD_TYPES, owner="directory/0") as store:
        records = store.load()
        store.fence(term)
        store.commit(writes)

This module implements `MetadataStore`, `lmdb_folder.py` manages the folder and its writer lock, and
`lmdb_database.py` accesses the file. All tables share LMDB's main database and are separated by key
prefix. Keys with a leading zero byte hold the store's own metadata.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, Final

from pinfold.backends.base import (
    LOAD_TRIES,
    MetadataStore,
    ScanInterrupted,
    StoreCopied,
    StoreDamaged,
    StoreError,
    StoreFenced,
    StoreForeign,
    StoreFull,
    StoreIdentity,
)
from pinfold.backends.locks import WriterLock
from pinfold.backends.metadata.lmdb_database import (
    Database,
    Overtaken,
    check_data_file,
    peek_entry,
)
from pinfold.backends.metadata.lmdb_folder import (
    DATA_NAME,
    check_identity,
    decode_identity,
    encode_identity,
    is_locked,
    lock_folder,
    prepare_folder,
    sync_folder,
    translate_os_error,
)
from pinfold.backends.metadata.lmdb_journal import Journal, iter_entries_with_journal_applied
from pinfold.backends.metadata.lmdb_pages import LMDB_FORMAT
from pinfold.backends.metadata.records import Migration, RecordCodec, add_checksum, verify_checksum
from pinfold.backends.metadata.validation import Schema
from pinfold.core.driver import Outcome
from pinfold.core.effects import Write

MAP_BYTES: Final = 256 * 1024 * 1024
"""The memory map size of a new store. It reserves address space, not memory or disk."""
MAP_BYTES_MAX: Final = 64 * 1024 * 1024 * 1024
"""The size up to which the memory map may double. A commit that needs more returns NOT_DONE."""

IDENTITY_KEY: Final = b"\0identity"
TERM_KEY: Final = b"\0term"
OPENS_KEY: Final = b"\0opens"
VERSIONS_KEY: Final = b"\0versions"
FILE_KEY: Final = b"\0file"
"""The key that records the data file's inode number, to detect that the file was copied.

A copied file has a different inode, and a backup records none.
"""


class LmdbStore(MetadataStore):
    """A metadata store in an LMDB file in the folder `path`.

    - `owner`: the owner that an existing store must have and a new store gets. None accepts any.
    - `shard`: the `StoreIdentity.shard` of a new store. An existing one keeps its own.
    - `create`: create the store if it does not exist.
    - `readonly`: open the store without writing or taking the writer lock, even while its writer
      runs.
    - `map_bytes`, `map_bytes_max`: the initial and the maximum size of the memory map.
    - `check`: verify that each written record round-trips (see `SchemaValidator`).
    - `verify`: check the whole file first (about 2 us per record). Without this, a corrupt file may
      crash the process.
    - `versions`, `migrations`: see `RecordCodec`.
    - `copied`: accept a copy of a store. The caller must ensure that no other directory has
      continued from the same state (`Directory.restore`).
    - `journal`: append large commits to a journal (`lmdb_journal.py`), which writes far fewer
      pages.

    Raises StoreMissing, StoreForeign, StoreCopied, StoreVersion, StoreDenied, StoreBusy, StoreFull
    or StoreDamaged. A failed open leaves existing data unchanged, and waits at most `LOCK_TRIES`
    short pauses for the lock.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        schema: Schema,
        *,
        owner: str | None = None,
        shard: int | None = None,
        create: bool = True,
        readonly: bool = False,
        map_bytes: int = MAP_BYTES,
        map_bytes_max: int = MAP_BYTES_MAX,
        store_id: str = "",
        check: bool = True,
        verify: bool = True,
        copied: bool = False,
        versions: int | Mapping[str, int] = 1,
        migrations: Mapping[tuple[str, int], Migration] | None = None,
        journal: bool = False,
    ) -> None:
        self._uses_journal = journal
        self._codec = RecordCodec(schema, check=check, versions=versions, migrations=migrations)
        self._path = Path(os.path.realpath(os.path.expanduser(path)))
        self._term = 0
        self._needs_opening_commit = False
        self._lock: WriterLock | None = None
        has_data = prepare_folder(self._path, create=create and not readonly)
        try:
            if not readonly:
                self._lock = lock_folder(self._path)
            stored_identity = self._read_identity(verify=verify) if has_data else None
            if stored_identity is not None:
                check_identity(stored_identity, self._path, owner=owner, shard=shard)
            new_identity = StoreIdentity(
                store_id or os.urandom(16).hex(),
                shard or 0,
                owner or "",
                medium=f"lmdb {LMDB_FORMAT}",
            )
            self._identity = stored_identity or new_identity
            self._database = Database(
                self._path, map_bytes=map_bytes, map_bytes_max=map_bytes_max, readonly=readonly
            )
        except BaseException:
            if self._lock is not None:
                self._lock.release_and_remove()
            raise
        try:
            if not readonly:
                self._make_initial_durable_commit(new=stored_identity is None, copied=copied)
            # Reject a store with an unreadable term now, instead of at its first commit.
            _ = self.term
        except BaseException:
            self.close()
            raise

    def _read_identity(self, *, verify: bool) -> StoreIdentity | None:
        """Read the identity of an existing store without writing to it.

        Return None if the store's creation was interrupted.
        """
        readonly = self._lock is None
        has_writer = readonly and is_locked(self._path)
        # An active writer would change pages during the check, which bypasses LMDB's locking.
        if not has_writer:
            try:
                check_data_file(self._path, all_pages=verify)
            except (StoreDamaged, StoreForeign):
                # A writer may have started meanwhile.
                has_writer = readonly and is_locked(self._path)
                if not has_writer:
                    raise
        value, entries = peek_entry(self._path, IDENTITY_KEY, has_writer=has_writer)
        if value is not None:
            return decode_identity(verify_checksum(IDENTITY_KEY, value), self._path)
        if entries == 0 and self._lock is not None and not self._lock.created_file:
            # The database is empty and pinfold's lock file already existed, so creation was
            # interrupted.
            return None
        raise StoreForeign(
            f"{self._path} holds an LMDB database that is not a pinfold store; use another folder"
        )

    def _make_initial_durable_commit(self, *, new: bool, copied: bool) -> None:
        """Make the durable commit that is required whenever the store is opened for writing.

        The previous process may have left a commit that is visible but not durable. This commit
        makes all visible data durable before the directory acts on it. If the disk is full, an
        existing store opens for reading, and `fence` makes this commit later.
        """
        inode = self._read_inode()
        if self.is_copy and not copied:
            problem = f"the store in {self._path} is a copy and may be out of date"
            raise StoreCopied(f"{problem}; run `pinfold restore` before using it")
        opens = verify_checksum(OPENS_KEY, self._database.get(OPENS_KEY) or b"") or b"0"
        batch: dict[bytes, bytes | None] = {
            OPENS_KEY: add_checksum(OPENS_KEY, b"%d" % (int(opens) + 1)),
            FILE_KEY: add_checksum(FILE_KEY, inode),
        }
        if new:
            batch[IDENTITY_KEY] = add_checksum(IDENTITY_KEY, encode_identity(self._identity))
            batch[TERM_KEY] = _encode_term(0)
        stamp = add_checksum(VERSIONS_KEY, self._codec.version_stamp)
        # Migrate in one transaction, so that a crash leaves all records old or all new.
        if self._database.get(VERSIONS_KEY) != stamp:
            batch[VERSIONS_KEY] = stamp
            batch = dict(Journal(self._database).make_merge_transaction(batch))
            batch.update(self._codec.migrated(self._scan_entries()))
        outcome, failure = self._database.write(batch)
        self._needs_opening_commit = outcome is not Outcome.DONE
        self.failure = failure
        if self._needs_opening_commit and (
            new or not isinstance(failure, StoreFull) or not self.term
        ):
            raise failure or StoreError(f"cannot write to the store in {self._path}")
        self._journal = Journal(self._database)
        if new:
            sync_folder(self._path)

    def _read_inode(self) -> bytes:
        return b"%d" % (self._path / DATA_NAME).stat().st_ino

    @property
    def identity(self) -> StoreIdentity:
        return self._identity

    @property
    def term(self) -> int:
        body = verify_checksum(TERM_KEY, self._database.get(TERM_KEY) or b"")
        if body is None or not body.isdigit():
            raise StoreDamaged(f"the store in {self._path} is damaged: its term cannot be read")
        return int(body)

    @property
    def tables(self) -> tuple[str, ...]:
        return self._codec.validator.tables

    def commit(self, writes: Sequence[Write]) -> Outcome:
        self._database.check(writing=True)
        batch = self._codec.encode_writes(writes)
        if not batch:
            return Outcome.DONE
        outcome = Outcome.NOT_DONE
        for transaction in (
            self._journal.iter_transactions_cheapest_first(batch)
            if self._uses_journal
            else [self._journal.make_merge_transaction(batch)]
        ):
            try:
                outcome, self.failure = self._database.write(
                    transaction, (TERM_KEY, _encode_term(self._term))
                )
            except Overtaken:
                problem = f"term {self.term} has claimed the store in {self._path}"
                raise StoreFenced(f"{problem}; this handle has term {self._term}") from None
            if outcome is Outcome.DONE:
                self._journal.on_committed(batch, transaction)
            if outcome is not Outcome.NOT_DONE:
                break
        return outcome

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        self._database.check()
        return self._codec.decode(self._scan_entries())

    def fence(self, term: int) -> None:
        self._database.check(writing=True)
        if self._needs_opening_commit:
            self._make_initial_durable_commit(new=False, copied=True)
            if self.failure is not None:
                raise self.failure
        stored = self.term
        if 0 < term == self._term == stored:
            return
        refusal = StoreFenced(
            f"term {term} is not later than term {stored}, which has claimed the store in "
            f"{self._path}"
        )
        if term <= stored:
            raise refusal
        try:
            outcome, self.failure = self._database.write(
                {TERM_KEY: _encode_term(term)}, (TERM_KEY, _encode_term(stored))
            )
        except Overtaken:
            raise refusal from None
        if outcome is not Outcome.DONE:
            raise self.failure or StoreError(f"cannot claim the store in {self._path}")
        self._term = term
        # Reload the journal, because the previous term's directory may have committed until now.
        self._journal = Journal(self._database)

    def close(self) -> None:
        self._database.close()
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    @property
    def is_copy(self) -> bool:
        """Whether the data file is a copy, whose original may have newer state."""
        return verify_checksum(FILE_KEY, self._database.get(FILE_KEY) or b"") not in (
            None,
            self._read_inode(),
        )

    def backup(self, path: str | os.PathLike[str]) -> None:
        """Write a consistent copy of the store to the new folder `path`, while commits continue.

        The copy has the same identity and term, and every checksum is verified while copying. It is
        built next to `path` and renamed once durable, so `path` never holds a partial backup.
        Raises StoreForeign if `path` exists, StoreFull or StoreDamaged.
        """
        self._database.check()
        target = Path(os.path.realpath(path))
        if target.exists():
            raise StoreForeign(f"{target} already exists; choose a new path for the backup")
        for attempt in range(1, LOAD_TRIES + 1):
            try:
                self._write_backup(target)
            except ScanInterrupted:
                if attempt == LOAD_TRIES:
                    raise
            except OSError as error:
                raise translate_os_error(error, target, "write") from error
            else:
                return

    def _write_backup(self, target: Path) -> None:
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = Path(tempfile.mkdtemp(prefix=f".{target.name}.", dir=target.parent))
        try:
            # Flag the file as a backup. The inode check alone would miss a backup that `cp` writes
            # over the original file, which keeps its inode.
            marked = {FILE_KEY: add_checksum(FILE_KEY, b"backup")}
            self._database.copy_to(
                partial, lambda key, value: verify_checksum(key, value) is not None, marked
            )
            partial.rename(target)
            sync_folder(target.parent)
        finally:
            shutil.rmtree(partial, ignore_errors=True)

    def _scan_entries(self) -> Iterator[tuple[bytes, bytes]]:
        return iter_entries_with_journal_applied(chain.from_iterable(self._database.batches()))


def _encode_term(term: int) -> bytes:
    return add_checksum(TERM_KEY, b"%d" % term)
