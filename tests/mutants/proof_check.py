"""Detect mutants with the CrossHair symbolic prover.

CrossHair checks whether the transitions that a mutant changes still satisfy their contracts.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from pinfold.core.directory.records import transitions
from pinfold.core.directory.records.table import TABLE, TRANSITIONS, Transition
from pinfold.verify.mutants.declaration import Mutant
from proofs import canaries
from proofs.obligations import Contract, all_contracts
from proofs.run import analyze_contract
from tests.mutants.kills import Kill

DRIVER = "symbols"
ORACLE = "proofs/properties.py"
MUTATED_TIMEOUT_S = 75.0
"""The time limit for analyzing one contract of a mutated transition.

The slowest known refutation takes a tenth of this time.
"""
BASELINE_TIMEOUT_S = 4.0
"""The time limit for one contract of an unmodified transition.

`make prove` analyzes these contracts completely. This run only confirms that none is refuted
immediately.
"""
CONTRACTS_MAX = 8
"""The most contracts to analyze per mutant.

A few suffice: if a mutant changes a function that many transitions share, any of them shows the
bug.
"""

SHIPPED = {name: value for name, value in vars(transitions).items() if inspect.isfunction(value)}
"""The transition functions as they were at import, before any mutant was injected."""


def look_up_current_version_of_transition(transition: Transition) -> Transition:
    """Return the table's current, possibly mutated, version of an original transition."""
    return TABLE[next(key for key in TABLE if _does_table_key_match_transition(key, transition))]


def _does_table_key_match_transition(key: tuple[int, int, int], transition: Transition) -> bool:
    return key[:2] == (transition.state, transition.event) and (
        transition.role is None or key[2] == transition.role
    )


def find_changed_transitions() -> list[Transition]:
    """Return the shipped transitions that were replaced, or that call a replaced function."""
    replaced = {
        name for name, function in SHIPPED.items() if vars(transitions).get(name) is not function
    }
    if not replaced:
        return [
            transition
            for transition in TRANSITIONS
            if look_up_current_version_of_transition(transition) is not transition
        ]
    return [
        transition
        for transition in TRANSITIONS
        if look_up_current_version_of_transition(transition) is not transition
        or replaced & list_identifiers_in_transition_code(transition)
    ]


def list_identifiers_in_transition_code(transition: Transition) -> set[str]:
    functions = [
        transition.body,
        *([transition.others] if transition.others else []),
        *(check.predicate for check in transition.checks),
    ]
    return {
        name for function in functions for name in (*function.__code__.co_names, function.__name__)
    }


def list_contracts_affected_by_mutant(mutant: Mutant) -> list[str]:
    """Return the contracts of the transitions that `mutant` changes.

    The mutant is injected temporarily to find those transitions.
    """
    with mutant.inject():
        names = {transition.name for transition in find_changed_transitions()}
    return [
        each.function for each in all_contracts() if each.transition in names and not each.breaks
    ][:CONTRACTS_MAX]


def preload_crosshair() -> None:
    """Import CrossHair and z3, which is slow, so that the forked children do not have to."""
    import crosshair.core_and_libs  # noqa: F401

    import proofs.contracts  # noqa: F401


@contextmanager
def use_mutated_transitions_in_contracts() -> Iterator[None]:
    """Make the contracts analyze the table's mutated transitions within a `with` block."""
    with pytest.MonkeyPatch.context() as patch:
        for transition in find_changed_transitions():
            patch.setitem(
                canaries.BY_NAME, transition.name, look_up_current_version_of_transition(transition)
            )
        yield


def run_crosshair(check_input: str, mutant: Mutant) -> Kill | None:
    contract: Contract = next(each for each in all_contracts() if each.function == check_input)
    with use_mutated_transitions_in_contracts(), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # CrossHair's own imports emit warnings
        analysis = analyze_contract(
            contract, "", MUTATED_TIMEOUT_S if find_changed_transitions() else BASELINE_TIMEOUT_S
        )
    if analysis.verdict != "refuted":
        return None
    return Kill(
        "CrossHair",
        DRIVER,
        check_input,
        ORACLE,
        f"refuted: {' '.join(analysis.message.split())}"[:160],
    )
