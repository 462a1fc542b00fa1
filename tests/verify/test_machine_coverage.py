"""Tests reach every transition, precondition, refusal reason and event of the state machines.

tests/support/machine_coverage.py justifies each exception.
"""

from __future__ import annotations

from fnmatch import fnmatchcase

import pytest

from pinfold.core import commands as commands
from pinfold.core.directory.records import table
from pinfold.core.errors import Refusal
from pinfold.verify.coverage import list_precondition_names, record_coverage
from tests.support.directory_harness import CLIENT, DirectoryHarness, group_id_of
from tests.support.machine_coverage import (
    KINDS,
    UNREACHABLE,
    explain_unreachable_coverage_target,
    format_page,
    list_coverage_targets_of_kind,
    measure_test_coverage,
)


@pytest.fixture(scope="module")
def coverage_targets_reached_by_tests() -> dict[str, dict[str, list[str]]]:
    return measure_test_coverage()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow
def test_every_transition_and_refusal_is_covered_or_has_an_exemption(
    kind: str, coverage_targets_reached_by_tests: dict[str, dict[str, list[str]]]
) -> None:
    missed = [
        item
        for item in list_coverage_targets_of_kind(kind)
        if item not in coverage_targets_reached_by_tests[kind]
        and not explain_unreachable_coverage_target(item)
    ]
    assert missed == [], (
        "no test reaches these, and tests/support/machine_coverage.py gives no reason"
    )


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow
def test_coverage_targets_declared_unreachable_are_never_reached(
    kind: str, coverage_targets_reached_by_tests: dict[str, dict[str, list[str]]]
) -> None:
    wrong = [
        item
        for item in list_coverage_targets_of_kind(kind)
        if explain_unreachable_coverage_target(item)
        and item in coverage_targets_reached_by_tests[kind]
    ]
    assert wrong == [], "these are declared unreachable, but were reached"


def test_each_coverage_exemption_names_something_that_exists() -> None:
    everything = [item for kind in KINDS for item in list_coverage_targets_of_kind(kind)]
    assert [
        pattern
        for pattern in UNREACHABLE
        if not any(fnmatchcase(item, pattern) for item in everything)
    ] == []


def test_coverage_page_lists_covered_and_uncovered_targets() -> None:
    empty: dict[str, dict[str, str]] = {kind: {} for kind in KINDS}
    text = format_page(
        empty, {kind: {list_coverage_targets_of_kind(kind)[0]: ["shapes"]} for kind in KINDS}
    )
    assert text.count("\n| `") == sum(len(list_coverage_targets_of_kind(kind)) for kind in KINDS)
    assert f"| `{list_coverage_targets_of_kind('rows')[0]}` | - | shapes |" in text
    assert "| `NotStored` | - | *cannot occur*: the directory's event loop returns it" in text


def test_coverage_counts_real_refusals_but_not_dry_runs() -> None:
    check = "LOCAL/EVICT: unpinned"
    assert check in list_precondition_names()
    with record_coverage() as coverage:
        world = DirectoryHarness()
        world.put("A")
        world.pin("A")
        world.run_query(
            commands.Explain(CLIENT, "x", world.session, commands.Evict(group_id_of("A")))
        )
        assert check not in coverage.refused
        world.execute(commands.Evict(group_id_of("A")))
    assert check in coverage.refused
    assert "directory: Pinned" in coverage.given
    assert {
        "directory: Explain",
        "directory: Command Evict",
        "directory: Report Sealed",
    } <= coverage.events
    before = len(coverage.given)
    Refusal("Pinned")
    assert len(coverage.given) == before


def test_coverage_recording_restores_transition_table() -> None:
    before = dict(table.TABLE)
    with record_coverage():
        assert not any(table.TABLE[key] is transition for key, transition in before.items())
    assert all(table.TABLE[key] is transition for key, transition in before.items())
