"""Tests of the journal that large commits use inside the LMDB file.

The journal must be invisible to readers, backups and recovery.
"""

import random
import shutil

import pytest

from pinfold.backends.base import StoreDamaged
from pinfold.backends.metadata import lmdb_journal
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core.driver import Outcome

SCHEMA = {"rows": tuple}


def test_journaled_commits_reach_scans_and_backups(tmp_path, monkeypatch):
    """A copy of the open file, as a crash would leave it, must also have every commit."""
    monkeypatch.setattr(lmdb_journal, "WRITES_MAX", 60)
    rng = random.Random(1)
    expected = {}
    journaled = set()
    with LmdbStore(tmp_path / "store", SCHEMA, journal=True) as store:
        for step in range(30):
            changes = {
                rng.randrange(50): rng.choice([None, (step,)])
                for _ in range(rng.choice([1, 3, 20]))
            }
            assert (
                store.commit([("rows", key, record) for key, record in changes.items()])
                is Outcome.DONE
            )
            expected = {key: record for key, record in (expected | changes).items() if record}
            journaled.add(store._database.get(lmdb_journal._entry_key(0)) is not None)
            assert [record[1:] for record in store.scan()] == sorted(expected.items())
            image = tmp_path / str(step)
            store.backup(image) if step % 2 else shutil.copytree(tmp_path / "store", image)
            with LmdbStore(image, SCHEMA, copied=True, journal=step % 3 == 0) as recovered:
                recovered.commit([("rows", 0, ("later",))])
                assert recovered.load()["rows"] == expected | {0: ("later",)}
    assert journaled == {False, True}


def test_full_journaled_store_keeps_confirmed_commits(tmp_path):
    limits = {"map_bytes": 3 << 19, "map_bytes_max": 3 << 19, "journal": True}
    confirmed = 0
    with LmdbStore(tmp_path, SCHEMA, **limits) as store:
        while (
            store.commit([("rows", confirmed + at, (bytes(1_000),)) for at in range(100)])
            is Outcome.DONE
        ):
            confirmed += 100
    # Commits continued after the journal could not be merged for lack of space.
    assert confirmed > 1_000
    with LmdbStore(tmp_path, SCHEMA, **limits) as store:
        assert len(store.load()["rows"]) == confirmed


def test_damaged_journal_entry_is_reported(tmp_path):
    with LmdbStore(tmp_path, SCHEMA, journal=True) as store:
        store.commit([("rows", key, (key,)) for key in range(20)])
        key = lmdb_journal._entry_key(0)
        store._database.write({key: store._database.get(key)[:-1]})
        with pytest.raises(StoreDamaged, match="journal"):
            store.load()
