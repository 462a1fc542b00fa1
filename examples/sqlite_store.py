"""An example metadata store on SQLite.

With this module installed, run `pinfold up --metadata sqlite_store:open_store`.
"""

from __future__ import annotations

import sqlite3
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from pinfold.backends.base import (
    MetadataStore,
    StoreClosed,
    StoreError,
    StoreFenced,
    StoreIdentity,
    StoreUncertain,
)
from pinfold.backends.metadata.records import RecordCodec
from pinfold.core.directory.state import FORMAT
from pinfold.core.driver import Outcome
from pinfold.core.effects import Write


def open_store(
    folder: Path, schema: Mapping[str, Any], store_id: str, file: str = "metadata.db"
) -> SqliteStore:
    return SqliteStore(folder / file, schema, store_id)


class SqliteStore(MetadataStore):
    def __init__(self, path: str | Path, schema: Mapping[str, Any], store_id: str = "") -> None:
        self.path = path
        self.schema = schema
        self._codec = RecordCodec(schema, versions=FORMAT)
        self._own_term = 0
        self._unusable: StoreError | None = None
        self.db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        self.db.execute("PRAGMA journal_mode = WAL")
        # With NORMAL, a power failure can lose the last commits.
        self.db.execute("PRAGMA synchronous = FULL")
        # Only a new store takes the write lock, because a backup opens it while a directory writes.
        if not self.db.execute("SELECT * FROM sqlite_master").fetchall():
            with self.transaction():
                self.db.execute("CREATE TABLE records (key BLOB PRIMARY KEY, value) WITHOUT ROWID")
                self.db.execute("CREATE TABLE store (id TEXT, term INTEGER)")
                self.db.execute("INSERT INTO store VALUES (?, 0)", (store_id or uuid.uuid4().hex,))
        self._identity = StoreIdentity(
            self.db.execute("SELECT id FROM store").fetchone()[0], medium="SQLite"
        )

    @property
    def identity(self) -> StoreIdentity:
        return self._identity

    @property
    def tables(self) -> tuple[str, ...]:
        return tuple(self.schema)

    @property
    def term(self) -> int:
        self._check_usable()
        return int(self.db.execute("SELECT term FROM store").fetchone()[0])

    def _check_usable(self) -> None:
        if self._unusable is not None:
            raise self._unusable

    @contextmanager
    def transaction(self) -> Iterator[None]:
        self.db.execute("BEGIN IMMEDIATE")
        with self.db:  # commits, or rolls back
            yield

    def commit(self, writes: Sequence[Write]) -> Outcome:
        self._check_usable()
        rows = self._codec.encode_writes(writes)
        outcome = Outcome.NOT_DONE
        try:
            with self.transaction():
                if self.term != self._own_term:
                    raise StoreFenced(f"term {self.term} has claimed the store")
                self.db.executemany(
                    "REPLACE INTO records VALUES (?, ?)", [row for row in rows.items() if row[1]]
                )
                self.db.executemany(
                    "DELETE FROM records WHERE key = ?", [(key,) for key in rows if not rows[key]]
                )
                outcome = Outcome.UNKNOWN  # a COMMIT that fails may still have reached the disk
        except sqlite3.Error as error:
            self.failure = StoreError(f"{self.path}: {error}")
            if outcome is Outcome.UNKNOWN:
                self._unusable = StoreUncertain(str(self.failure))
            return outcome
        self.failure = None
        return Outcome.DONE

    def scan(self) -> Iterator[tuple[str, Any, Any]]:
        self._check_usable()
        with closing(sqlite3.connect(self.path, check_same_thread=False)) as snapshot:
            yield from self._codec.decode(
                snapshot.execute("SELECT key, value FROM records ORDER BY key")
            )

    def fence(self, term: int) -> None:
        self._check_usable()
        with self.transaction():
            if term <= self.term and not term == self.term == self._own_term:
                raise StoreFenced(f"term {self.term} has claimed the store")
            self.db.execute("UPDATE store SET term = ?", (term,))
        self._own_term = term

    def close(self) -> None:
        self._unusable = StoreClosed(f"{self.path} is closed")
        self.db.close()
