"""Tests of the store conformance suite: each faulty store fails exactly its expected tests."""

from unittest import SkipTest

import pytest

from pinfold.backends.checksums import CHECKSUM_NAMES
from pinfold.core import effects
from pinfold.testing import (
    BAD_STORES,
    KIT_SCHEMA,
    BadStore,
    MemoryStore,
    MemoryStoreKit,
    run_store_kit,
)
from pinfold.testing.directory_records import list_values, make_directory_tables


def list_suite_test_names() -> set[str]:
    return {name for name in dir(MemoryStoreKit) if name.startswith("test_")}


@pytest.mark.parametrize("bad", BAD_STORES, ids=lambda bad: bad.__name__)
def test_faulty_store_fails_exactly_its_expected_tests(bad: type[BadStore]) -> None:
    failed = run_store_kit(MemoryStoreKit.over(bad))
    assert set(failed) == set(bad.seen_by), failed


def test_reference_store_passes_conformance_suite() -> None:
    assert run_store_kit(MemoryStoreKit()) == {}


def test_every_store_suite_test_catches_a_faulty_store() -> None:
    failed_in_test_store_sqlite = {
        "test_a_commit_is_not_done_without_a_sync",
        "test_a_term_is_not_claimed_without_a_sync",
        "test_a_killed_writer_leaves_whole_commits",
    }
    assert (
        list_suite_test_names() - {name for bad in BAD_STORES for name in bad.seen_by}
        == failed_in_test_store_sqlite
    )


def test_directorys_records_are_checked_before_and_after_reopening() -> None:
    class LosesGroups(MemoryStore):
        def reopen(self):
            super().reopen()
            self.is_losing = not self.is_losing

        def load(self):
            return super().load() | ({effects.GROUPS: {}} if self.is_losing else {})

    for at_first in (False, True):
        LosesGroups.is_losing = at_first
        with pytest.raises(AssertionError, match=f"in {effects.GROUPS}"):
            MemoryStoreKit.over(LosesGroups).test_a_directorys_records_come_back_exactly()


def test_reopen_hook_with_a_fixed_schema_skips_the_directorys_records() -> None:
    suite = MemoryStoreKit()
    suite.reopen = lambda _: MemoryStore(KIT_SCHEMA)
    with pytest.raises(SkipTest, match="does not keep the schema"):
        suite.test_a_directorys_records_come_back_exactly()


def test_directorys_records_have_its_kinds_of_keys_and_long_runs() -> None:
    tables = make_directory_tables()
    keys = {table: next(iter(rows)) for table, rows in tables.items()}
    assert type(keys[effects.GROUPS]) is bytes
    assert list(map(type, keys[effects.HOLDS])) == [int] * 3
    assert list(map(type, keys[effects.ANSWERS])) == [int] * 2
    assert type(keys[effects.SESSIONS]) is type(keys[effects.SESSION_LEASES]) is int
    assert list(tables[effects.NODES])[:2] == ["", "name-1"]
    specs = [record.group.spec for record in tables[effects.GROUPS].values()]
    assert [spec.checksum for spec in specs if len(spec.members) == 32] == list(CHECKSUM_NAMES)


def test_values_of_a_record_cover_each_alternative() -> None:
    assert list_values(tuple[bool, float]) == [(True, 0.1), (False, 0.1)]
    assert list_values(tuple[bool | None, ...]) == [(True, False, None), ()]
