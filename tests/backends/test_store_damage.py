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
def full(tmp_path: Path) -> Path:
    """Return a closed store that has pages of every kind."""
    with LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
        for start in range(0, 400, 40):
            store.commit([("small", n, Small(n, "t" * (n % 90))) for n in range(start, start + 40)])
        store.commit([("small", n, None) for n in range(0, 400, 7)])
        store.commit([("small", -1, Small(0, "", bytes(20_000)))])
    return tmp_path / "s"


def test_a_truncated_file_is_damaged_unless_only_free_pages_are_gone(full: Path) -> None:
    with LmdbStore(full, KIT_SCHEMA) as store:
        wanted = store.load()
    good = (full / "data.mdb").read_bytes()
    intact = 0
    for size in range(len(good) - 1000, 8192, -4096 * 3):
        (full / "data.mdb").write_bytes(good[:size])
        try:
            with LmdbStore(full, KIT_SCHEMA, readonly=True) as store:
                assert store.load() == wanted
                intact += 1
        except StoreDamaged:
            continue
    assert intact <= 3


def test_a_file_cut_inside_its_header_is_refused(full: Path) -> None:
    os.truncate(full / "data.mdb", 5000)
    with pytest.raises(StoreError):
        LmdbStore(full, KIT_SCHEMA)
    assert (full / "data.mdb").stat().st_size == 5000


def test_flipped_bits_are_found_or_lie_where_nothing_is(full: Path) -> None:
    """Wherever a bit is flipped, either the store raises an error or its contents are intact."""
    with LmdbStore(full, KIT_SCHEMA) as store:
        wanted, identity = store.load(), store.identity
    good = (full / "data.mdb").read_bytes()
    found = 0
    for offset in range(3, len(good), len(good) // 150):
        (full / "data.mdb").write_bytes(
            good[:offset] + bytes([good[offset] ^ 0x10]) + good[offset + 1 :]
        )
        try:
            with LmdbStore(full, KIT_SCHEMA, readonly=True) as store:
                assert store.load() == wanted
                assert store.identity == identity
        except StoreError:
            found += 1
    assert found > 20


@pytest.mark.parametrize("commits", [6, 9])
def test_a_flipped_bit_in_a_meta_page_loses_no_commit(tmp_path: Path, commits: int) -> None:
    """Flip each bit of the flags, of a root page number and of the transaction ID.

    LMDB picks the newer meta page by that ID, so the test covers either page being the newer one.
    """
    writer = LmdbStore(tmp_path / "s", KIT_SCHEMA)
    for number in range(commits):
        writer.commit([("small", 0, Small(number, ""))])
    wanted = writer.load()
    good = (tmp_path / "s" / "data.mdb").read_bytes()
    writer.close()
    for page in (0, 4096):
        for offset in (44, 45, 87, 92, 93, *range(144, 152)):
            for bit in range(8):
                damaged = bytearray(good)
                damaged[page + offset] ^= 1 << bit
                (tmp_path / "s" / "data.mdb").write_bytes(damaged)
                with suppress(StoreError), LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
                    assert store.load() == wanted, (page, offset, bit)
                    store.commit([("small", 0, Small(-1, ""))])
                    assert store.load()["small"] == {0: Small(-1, "")}, (page, offset, bit)


def test_only_a_store_that_was_closed_is_opened_without_a_look_at_all_pages(
    full: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A writer that was killed, perhaps by a damaged page, leaves no record of a clean close."""
    walks: list[str] = []
    monkeypatch.setattr("lmdb.verify.verify", lambda folder: walks.append(folder) or [])
    with LmdbStore(full, KIT_SCHEMA, readonly=True):
        pass
    LmdbStore(full, KIT_SCHEMA)._lock.release()  # type: ignore[union-attr]
    assert not walks
    with LmdbStore(full, KIT_SCHEMA):
        assert len(walks) == 1


def test_a_flipped_bit_in_a_record_names_its_key(full: Path) -> None:
    data = (full / "data.mdb").read_bytes()
    place = data.rfind(b"t" * 80)
    (full / "data.mdb").write_bytes(data[:place] + b"T" + data[place + 1 :])
    with (
        LmdbStore(full, KIT_SCHEMA) as store,
        pytest.raises(StoreDamaged, match="record of small under"),
    ):
        store.load()


def test_a_store_whose_term_cannot_be_read_is_refused_before_anything_is_read_from_it(
    full: Path,
) -> None:
    with LmdbStore(full, KIT_SCHEMA) as store:
        store._database.write({TERM_KEY: b"no term"})
    with pytest.raises(StoreDamaged, match="its term cannot be read"):
        LmdbStore(full, KIT_SCHEMA)


def test_a_damaged_record_is_not_backed_up(full: Path) -> None:
    data = (full / "data.mdb").read_bytes()
    place = data.rfind(b"t" * 80)
    (full / "data.mdb").write_bytes(data[:place] + b"T" + data[place + 1 :])
    with LmdbStore(full, KIT_SCHEMA) as store, pytest.raises(StoreDamaged):
        store.backup(full.parent / "copy")
    assert sorted(os.listdir(full.parent)) == ["s"]
