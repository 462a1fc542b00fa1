"""Tests that the example SQLite store passes the conformance suite.

Without syncs or transactions the store must fail, although its `crash` hook only reopens it.
"""

import sqlite3
from contextlib import contextmanager, nullcontext

import pytest

from examples.sqlite_store import SqliteStore
from pinfold.backends.metadata.memory import Fault
from pinfold.testing import StoreConformance


class TestSqliteStore(StoreConformance):
    @pytest.fixture(autouse=True)
    def _use_temp_folder(self, tmp_path):
        self.folder = tmp_path
        self.opened = []
        self.inject_defect = lambda store: None
        yield
        for store in self.opened:
            store.close()

    def open_store(self, path, schema):
        self.opened.append(SqliteStore(path, schema))
        self.inject_defect(self.opened[-1])
        return self.opened[-1]

    def make_store(self, schema):
        return self.open_store(self.folder / f"{len(self.opened)}.db", schema)

    def reopen(self, store):
        store.close()
        return self.open_store(store.path, store.schema)

    crash = reopen

    def usurp(self, store, term):
        self.open_store(store.path, store.schema).fence(term)

    def inject(self, store, fault):
        @contextmanager
        def failing_transaction():
            del store.transaction
            if fault is not Fault.REFUSED:
                with store.transaction():
                    yield
                    if fault is Fault.UNKNOWN_LOST:
                        store.db.rollback()
            raise sqlite3.OperationalError("disk I/O error")

        store.transaction = failing_transaction

    @pytest.mark.parametrize("level", ["OFF", "NORMAL"])
    def test_suite_rejects_sqlite_store_without_syncs(self, level):
        self.inject_defect = lambda store: store.db.execute(f"PRAGMA synchronous = {level}")
        with pytest.raises(AssertionError, match="although no sync succeeded"):
            self.test_a_commit_is_not_done_without_a_sync()

    def test_suite_rejects_sqlite_store_with_unsynced_fence(self, monkeypatch):
        def fence(store, term):
            store.db.execute("PRAGMA synchronous = OFF")
            store.db.execute("UPDATE store SET term = ?", (term,))
            store.db.execute("PRAGMA synchronous = FULL")

        monkeypatch.setattr(SqliteStore, "fence", fence)
        with pytest.raises(AssertionError, match="although no sync succeeded"):
            self.test_a_term_is_not_claimed_without_a_sync()

    def test_suite_rejects_sqlite_store_without_transactions(self):
        self.inject_defect = lambda store: setattr(store, "transaction", nullcontext)
        with pytest.raises(AssertionError, match="was torn"):
            self.test_a_killed_writer_leaves_whole_commits()
