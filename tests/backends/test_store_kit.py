"""Tests of the store conformance suite: each faulty store fails exactly its expected tests."""

import pytest

from pinfold.testing import BAD_STORES, BadStore, MemoryStoreKit, run_store_kit


def names_of_the_kit() -> set[str]:
    return {name for name in dir(MemoryStoreKit) if name.startswith("test_")}


@pytest.mark.parametrize("bad", BAD_STORES, ids=lambda bad: bad.__name__)
def test_a_bad_store_fails_the_tests_made_for_it_and_no_others(bad: type[BadStore]) -> None:
    failed = run_store_kit(MemoryStoreKit.over(bad))
    assert set(failed) == set(bad.seen_by), failed


def test_the_reference_store_fails_none() -> None:
    assert run_store_kit(MemoryStoreKit()) == {}


def test_each_test_of_the_kit_has_a_store_that_fails_it() -> None:
    failed_in_test_store_sqlite = {
        "test_a_commit_is_not_done_without_a_sync",
        "test_a_killed_writer_leaves_whole_commits",
    }
    assert (
        names_of_the_kit() - {name for bad in BAD_STORES for name in bad.seen_by}
        == failed_in_test_store_sqlite
    )
