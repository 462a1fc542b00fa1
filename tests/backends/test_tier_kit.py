"""Tests of the tier conformance suite: each faulty tier fails exactly its expected test."""

import subprocess
import sys
from contextlib import suppress
from copy import deepcopy
from pathlib import Path

import pytest
from attrs import NOTHING, fields_dict

from pinfold.backends.tier import FolderTier, TierRefused
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core.commands import Spec
from pinfold.core.ids import Key, Layout
from pinfold.core.plain import list_known_fields
from pinfold.testing import MemoryTier, samples
from pinfold.testing.faulty_tiers import (
    BAD_TIERS,
    BadTier,
    MemoryTierKit,
    SsdTierKit,
    TierSavingPartOfTheSpec,
)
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
    # These suites skip the tests of stores, whose faulty ones are in that file.
    stores = Path(__file__).with_name("test_blob_contract.py").read_text()
    tests = {name for name in list_suite_tests(suite) if f'"{name}"' not in stores}
    assert tests <= {bad.test for bad in BAD_TIERS}


def list_optional_fields(kind):
    return [name for name in list_known_fields(kind) if fields_dict(kind)[name].default != NOTHING]


@pytest.mark.parametrize(
    ("kind", "name"),
    [(kind, name) for kind in (Spec, Key, Layout) for name in list_optional_fields(kind)],
)
def test_suite_catches_a_tier_that_loses_any_optional_field(kind, name) -> None:
    class Forgetful(TierSavingPartOfTheSpec):
        def forget_fields(self, spec):
            spec = deepcopy(spec)
            owner = {Spec: spec, Key: spec.key, Layout: spec.key.layout}[kind]
            object.__setattr__(owner, name, fields_dict(kind)[name].default)
            return spec

    suite = type("Suite", (SsdTierKit,), {"make": Forgetful})()
    suite.setup_method()
    try:
        with pytest.raises(AssertionError):
            suite.test_sealed_copies_survive_reopening()
    finally:
        suite.teardown_method()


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


def test_suite_uses_only_the_installed_checksums(monkeypatch) -> None:
    def get_only_crc32(name):
        if name != "crc32":
            raise TierRefused(f"{name} is not installed")

    monkeypatch.setattr(samples, "get_checksum_function", get_only_crc32)
    assert samples.list_installed_checksums() == ["crc32"]


def test_suite_reads_each_run_back() -> None:
    class LosesBlocks(MemoryTier):
        def load(self, *arguments, **options):
            checksums, blocks = super().load(*arguments, **options)
            return checksums, blocks[:-1]

    assert_test_fails(LosesBlocks, "test_runs_keep_their_whole_spec_with_every_checksum")


def assert_test_fails(tier, name) -> None:
    suite = type("Suite", (MemoryTierKit,), {"make": tier})()
    suite.setup_method()
    try:
        with pytest.raises(AssertionError):
            getattr(suite, name)()
    finally:
        suite.teardown_method()


def test_suite_catches_a_tier_that_verifies_only_single_blocks() -> None:
    class TrustsWholeCopies(MemoryTier):
        def load(self, instance, spec, blocks):
            if len(blocks) == 1:
                return super().load(instance, spec, blocks)
            return (), ()

    assert_test_fails(TrustsWholeCopies, "test_a_turned_bit_is_never_returned")


@pytest.mark.parametrize("method", ["write", "load", "verify", "release", "scan", "copies"])
def test_suite_catches_any_call_that_a_closed_tier_accepts(method) -> None:
    def ignore_refusal(tier, *arguments):
        with suppress(TierRefused):
            return getattr(MemoryTier, method)(tier, *arguments)

    tier = type("StaysOpen", (MemoryTier,), {method: ignore_refusal})
    assert_test_fails(tier, "test_a_closed_tier_refuses_and_closes_twice")
