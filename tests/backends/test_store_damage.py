"""Tests of damaged LMDB files: they give a clear error, never partial data or a crash."""

import os
from contextlib import suppress
from pathlib import Path

import pytest

from pinfold.backends.base import StoreDamaged, StoreError
from pinfold.backends.metadata.lmdb import TERM_KEY, LmdbStore
from pinfold.testing import KIT_SCHEMA
from pinfold.testing.records import Small


@pytest.fixture
def store_folder(tmp_path: Path) -> Path:
    """Return a closed store that has pages of every kind."""
    with LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
        for start in range(0, 400, 40):
            store.commit([("small", n, Small(n, "t" * (n % 90))) for n in range(start, start + 40)])
        store.commit([("small", n, None) for n in range(0, 400, 7)])
        store.commit([("small", -1, Small(0, "", bytes(20_000)))])
    return tmp_path / "s"


def test_truncated_store_is_refused_unless_data_is_intact(store_folder: Path) -> None:
    with LmdbStore(store_folder, KIT_SCHEMA) as store:
        expected = store.load()
    original = (store_folder / "data.mdb").read_bytes()
    intact = 0
    for size in range(len(original) - 1000, 8192, -4096 * 3):
        (store_folder / "data.mdb").write_bytes(original[:size])
        try:
            with LmdbStore(store_folder, KIT_SCHEMA, readonly=True) as store:
                assert store.load() == expected
                intact += 1
        except StoreDamaged:
            continue
    assert intact <= 3


def test_store_truncated_in_header_is_refused(store_folder: Path) -> None:
    os.truncate(store_folder / "data.mdb", 5000)
    with pytest.raises(StoreError):
        LmdbStore(store_folder, KIT_SCHEMA)
    assert (store_folder / "data.mdb").stat().st_size == 5000


def test_bit_flip_in_store_is_detected_or_harmless(store_folder: Path) -> None:
    """Wherever a bit is flipped, either the store raises an error or its contents are intact."""
    with LmdbStore(store_folder, KIT_SCHEMA) as store:
        expected = store.load()
        identity = store.identity
    original = (store_folder / "data.mdb").read_bytes()
    detected = 0
    for offset in range(3, len(original), len(original) // 150):
        (store_folder / "data.mdb").write_bytes(
            original[:offset] + bytes([original[offset] ^ 0x10]) + original[offset + 1 :]
        )
        try:
            with LmdbStore(store_folder, KIT_SCHEMA, readonly=True) as store:
                assert store.load() == expected
                assert store.identity == identity
        except StoreError:
            detected += 1
    assert detected > 20


@pytest.mark.parametrize("commits", [6, 9])
def test_bit_flip_in_meta_page_loses_no_commit(tmp_path: Path, commits: int) -> None:
    """Flip each bit of the flags, of a root page number and of the transaction ID.

    LMDB picks the newer meta page by that ID, so the test covers either page being the newer one.
    """
    writer = LmdbStore(tmp_path / "s", KIT_SCHEMA)
    for number in range(commits):
        writer.commit([("small", 0, Small(number, ""))])
    expected = writer.load()
    original = (tmp_path / "s" / "data.mdb").read_bytes()
    writer.close()
    for page in (0, 4096):
        for offset in (44, 45, 87, 92, 93, *range(144, 152)):
            for bit in range(8):
                damaged = bytearray(original)
                damaged[page + offset] ^= 1 << bit
                (tmp_path / "s" / "data.mdb").write_bytes(damaged)
                with suppress(StoreError), LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
                    assert store.load() == expected, (page, offset, bit)
                    store.commit([("small", 0, Small(-1, ""))])
                    assert store.load()["small"] == {0: Small(-1, "")}, (page, offset, bit)


def test_pages_are_verified_only_after_unclean_close(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A writer that was killed, perhaps by a damaged page, leaves no record of a clean close."""
    walks: list[str] = []
    monkeypatch.setattr("lmdb.verify.verify", lambda folder: walks.append(folder) or [])
    with LmdbStore(store_folder, KIT_SCHEMA, readonly=True):
        pass
    LmdbStore(store_folder, KIT_SCHEMA)._lock.release()  # type: ignore[union-attr]
    assert not walks
    with LmdbStore(store_folder, KIT_SCHEMA):
        assert len(walks) == 1


def test_corrupt_record_error_names_its_key(store_folder: Path) -> None:
    data = (store_folder / "data.mdb").read_bytes()
    offset = data.rfind(b"t" * 80)
    (store_folder / "data.mdb").write_bytes(data[:offset] + b"T" + data[offset + 1 :])
    with (
        LmdbStore(store_folder, KIT_SCHEMA) as store,
        pytest.raises(StoreDamaged, match="record of small under"),
    ):
        store.load()


def test_store_with_unreadable_term_is_refused_on_open(store_folder: Path) -> None:
    with LmdbStore(store_folder, KIT_SCHEMA) as store:
        store._database.write({TERM_KEY: b"no term"})
    with pytest.raises(StoreDamaged, match="its term cannot be read"):
        LmdbStore(store_folder, KIT_SCHEMA)


def test_backup_refuses_damaged_record(store_folder: Path) -> None:
    data = (store_folder / "data.mdb").read_bytes()
    offset = data.rfind(b"t" * 80)
    (store_folder / "data.mdb").write_bytes(data[:offset] + b"T" + data[offset + 1 :])
    with LmdbStore(store_folder, KIT_SCHEMA) as store, pytest.raises(StoreDamaged):
        store.backup(store_folder.parent / "copy")
    assert sorted(os.listdir(store_folder.parent)) == ["s"]
