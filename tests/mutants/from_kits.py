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
from tests.cases.switches import replace_everywhere

SUITES: dict[type, tuple[type, str]] = {
    MemoryStore: (MemoryStoreKit, "kind"),
    MemoryTier: (MemoryTierKit, "make"),
    SsdTier: (SsdTierKit, "make"),
}
"""Each correct class's conformance suite, and the suite's attribute that constructs the class."""


def substitute_class(good: type, bad: type, patch: pytest.MonkeyPatch) -> None:
    """Replace the class `good` with `bad` in every module and in its conformance suite.

    The module that defines `bad` keeps `good`, because `bad` is built from it.
    """
    defining_module = sys.modules[bad.__module__]
    replace_everywhere(patch, good, bad)
    patch.setattr(defining_module, good.__name__, good, raising=False)
    patch.setattr(*SUITES[good], bad)


def describe_mutant_from_docstring(documented: object) -> str:
    """Turn a docstring's first line into a mutant description: lowercase start, no final period."""
    summary = (inspect.getdoc(documented) or "").splitlines()[0].rstrip(".:")
    return summary[0].lower() + summary[1:]


def make_store_mutants() -> list[Mutant]:
    return [
        Mutant(
            f"store {bad.__name__}",
            "store",
            "Directory restart and restore; DUR-1",
            describe_mutant_from_docstring(bad),
            partial(substitute_class, MemoryStore, bad),
            pytest.MonkeyPatch,
            tests=(
                f"TestMemoryStore::{bad.seen_by[0]}",
                "test_memory_store_matches_dictionary_model",
                "test_store_scan_uses_bounded_memory",
            ),
        )
        for bad in BAD_STORES
    ]


def make_tier_mutants() -> list[Mutant]:
    return [make_tier_mutant(bad) for bad in BAD_TIERS]


def make_tier_mutant(faulty_class: BadTier) -> Mutant:
    in_memory = faulty_class.kit is MemoryTierKit
    good: type = MemoryTier if in_memory else SsdTier
    model_tests = (
        ("test_tier_matches_dictionary_model", "test_full_tier_does_not_leak_capacity")
        if in_memory
        else ("SsdTierKit]",)
    )
    tests = (
        f"{'TestMemoryTier' if in_memory else 'TestSsdTier'}::{faulty_class.test}",
        *model_tests,
        "test_ssd_tier_keeps_sealed_copies_after_power_loss",
        *(() if in_memory else ("test_node_process.py",)),
    )
    breaks = "Migration; BYTES-1" if in_memory else "Node leases and rejoining; BYTES-1; DUR-1"
    return Mutant(
        f"tier {faulty_class.tier.__name__}",
        "tier",
        breaks,
        describe_mutant_from_docstring(faulty_class.tier),
        partial(substitute_class, good, faulty_class.tier),
        pytest.MonkeyPatch,
        tests=tests,
    )
