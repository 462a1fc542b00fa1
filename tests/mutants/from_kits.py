"""Mutants that replace a store or tier with a faulty one from the conformance suites."""

from __future__ import annotations

import inspect
import sys
from functools import partial

import pytest

from pinfold.backends.metadata.memory import MemoryStore
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.testing import BAD_STORES, MemoryStoreKit
from pinfold.testing.faulty_tiers import BAD_TIERS, BadTier, MemoryTierKit, SsdTierKit
from pinfold.verify.mutants.declaration import Mutant
from tests.cases.switches import everywhere

KITS: dict[type, tuple[type, str]] = {
    MemoryStore: (MemoryStoreKit, "kind"),
    MemoryTier: (MemoryTierKit, "make"),
    SsdTier: (SsdTierKit, "make"),
}
"""Each correct class's conformance suite, and the suite's attribute that constructs the class."""


def instead(good: type, bad: type, patch: pytest.MonkeyPatch) -> None:
    """Replace the class `good` with `bad` in every module and in its conformance suite.

    The module that defines `bad` keeps `good`, because `bad` is built from it.
    """
    home = sys.modules[bad.__module__]
    everywhere(patch, good, bad)
    patch.setattr(home, good.__name__, good, raising=False)
    patch.setattr(*KITS[good], bad)


def line(kind: object) -> str:
    """Return the first line of a docstring as a mutant description: no capital and no final
    period.
    """
    said = (inspect.getdoc(kind) or "").splitlines()[0].rstrip(".:")
    return said[0].lower() + said[1:]


def from_stores() -> list[Mutant]:
    return [
        Mutant(
            f"store {bad.__name__}",
            "store",
            "Directory restart and restore; DUR-1",
            line(bad),
            partial(instead, MemoryStore, bad),
            pytest.MonkeyPatch,
            tests=(
                f"TestMemoryStore::{bad.seen_by[0]}",
                "test_the_store_in_memory_does_what_a_dictionary_does",
                "test_whoever_scans_holds_little_of_what_is_there",
            ),
        )
        for bad in BAD_STORES
    ]


def from_tiers() -> list[Mutant]:
    return [made_of(bad) for bad in BAD_TIERS]


def made_of(bad: BadTier) -> Mutant:
    in_memory = bad.kit is MemoryTierKit
    good: type = MemoryTier if in_memory else SsdTier
    model_tests = (
        (
            "test_a_tier_does_what_a_dictionary_does",
            "test_a_tier_that_is_full_has_room_for_as_much_as_before",
        )
        if in_memory
        else ("SsdTierKit]",)
    )
    tests = (
        f"{'TestMemoryTier' if in_memory else 'TestSsdTier'}::{bad.test}",
        *model_tests,
        "test_after_a_power_loss_what_was_sealed_is_there_and_nothing_else",
        *(() if in_memory else ("test_node_process.py",)),
    )
    breaks = "Migration; BYTES-1" if in_memory else "Node leases and rejoining; BYTES-1; DUR-1"
    return Mutant(
        f"tier {bad.tier.__name__}",
        "tier",
        breaks,
        line(bad.tier),
        partial(instead, good, bad.tier),
        pytest.MonkeyPatch,
        tests=tests,
    )
