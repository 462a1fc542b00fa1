"""Tests of the tier conformance suite: each faulty tier fails exactly its expected test."""

import subprocess
import sys
from pathlib import Path

import pytest

from pinfold.backends.tier import FolderTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.testing.faulty_tiers import BAD_TIERS, BadTier, MemoryTierKit, SsdTierKit
from pinfold.testing.tiers import FolderTierConformance, list_suite_tests, run_kit


class TestMemoryTier(MemoryTierKit):
    """The conformance suite on the tier that the faulty in-memory tiers derive from."""


class TestTierWithCustomLayout(FolderTierConformance):
    """The folder conformance suite makes no assumption about the files inside the folder."""

    exclusive = True

    def open_in(self, directory: Path) -> FolderTier:
        directory.mkdir(mode=0o700, exist_ok=True)
        return SsdTier(directory / "deeper")


@pytest.mark.parametrize("bad", BAD_TIERS, ids=lambda bad: bad.tier.__name__)
def test_faulty_tier_fails_exactly_its_expected_test(bad: BadTier) -> None:
    failed = run_kit(bad.conformance())
    assert set(failed) == {bad.test}, failed


@pytest.mark.parametrize("suite", [MemoryTierKit, SsdTierKit])
def test_every_tier_suite_test_catches_a_faulty_tier(
    suite: type[MemoryTierKit] | type[SsdTierKit],
) -> None:
    assert set(list_suite_tests(suite)) <= {bad.test for bad in BAD_TIERS}


def test_suite_failure_under_pytest_shows_the_values(tmp_path: Path) -> None:
    (tmp_path / "test_mine.py").write_text(
        "from pinfold.testing import MemoryTierKit\n"
        "from pinfold.backends.tiers.memory_tier import MemoryTier\n"
        "class Forgetful(MemoryTier):\n    def copies(self, sought=()): return ()\n"
        "class TestMine(MemoryTierKit):\n    make = Forgetful\n"
    )
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "-k",
        "test_copies_names_all",
        str(tmp_path),
    ]
    result = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert "assert [] == [1, 2, 3]" in result.stdout, result.stdout + result.stderr
