"""Tests of the store conformance suite: each faulty store fails exactly its expected tests."""

import pytest

from pinfold.testing import BAD_STORES, BadStore, MemoryStoreKit, run_store_kit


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
