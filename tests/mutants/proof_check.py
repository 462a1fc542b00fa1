"""CrossHair as a check of the kill matrix.

It analyzes the contracts of the transitions that a mutant changes, against the mutated transitions.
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
from tests.mutants.kills import Death

DRIVER = "symbols"
ORACLE = "proofs/properties.py"
SECONDS = 75.0
"""The time limit for one contract of a mutated transition.

The slowest known killer needs a tenth of it.
"""
WITHOUT_A_FAULT_S = 4.0
"""The time limit for one contract of an unmodified transition.

`make prove` analyzes these contracts completely. This run only confirms that none is refuted
immediately.
"""
MANY = 8
"""The most contracts to analyze per mutant.

If a mutant changes a function that many transitions share, each of them shows the bug.
"""

SHIPPED = {name: value for name, value in vars(transitions).items() if inspect.isfunction(value)}
"""The transition functions as they were at import, before any mutant was injected."""


def row_now(row: Transition) -> Transition:
    """Return the transition that currently takes the place of a shipped one in the table."""
    return TABLE[next(key for key in TABLE if _is_key_of(key, row))]


def _is_key_of(key: tuple[int, int, int], row: Transition) -> bool:
    return key[:2] == (row.state, row.event) and (row.role is None or key[2] == row.role)


def changed_rows() -> list[Transition]:
    """Return the shipped transitions that were replaced, or that call a replaced function."""
    replaced = {
        name for name, function in SHIPPED.items() if vars(transitions).get(name) is not function
    }
    if not replaced:
        return [row for row in TRANSITIONS if row_now(row) is not row]
    return [row for row in TRANSITIONS if row_now(row) is not row or replaced & called_by(row)]


def called_by(row: Transition) -> set[str]:
    functions = [
        row.body,
        *([row.others] if row.others else []),
        *(check.predicate for check in row.checks),
    ]
    return {
        name for function in functions for name in (*function.__code__.co_names, function.__name__)
    }


def contracts_of(mutant: Mutant) -> list[str]:
    """Return the contracts of the transitions that `mutant` changes, found by injecting it
    briefly.
    """
    with mutant.inject():
        names = {row.name for row in changed_rows()}
    return [one.function for one in all_contracts() if one.transition in names and not one.breaks][
        :MANY
    ]


def warm() -> None:
    """Import CrossHair and z3, which is slow, so that the forked children do not have to."""
    import crosshair.core_and_libs  # noqa: F401

    import proofs.contracts  # noqa: F401


@contextmanager
def rows_as_they_are() -> Iterator[None]:
    """Point the contracts at the table's current transitions for the duration of a `with` block."""
    with pytest.MonkeyPatch.context() as patch:
        for row in changed_rows():
            patch.setitem(canaries.BY_NAME, row.name, row_now(row))
        yield


def run(point: str, mutant: Mutant) -> Death | None:
    contract: Contract = next(one for one in all_contracts() if one.function == point)
    with rows_as_they_are(), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # CrossHair's own imports emit warnings
        settled = analyze_contract(contract, "", SECONDS if changed_rows() else WITHOUT_A_FAULT_S)
    if settled.verdict != "refuted":
        return None
    return Death(
        "CrossHair", DRIVER, point, ORACLE, f"refuted: {' '.join(settled.message.split())}"[:160]
    )
