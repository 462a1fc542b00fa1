"""CrossHair as a check: the contracts of the rows that a mutant changes, on the rows as they are
then.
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
"""How long a contract of a row that has a fault is looked at; the slowest one that is a known
killer is refuted in a tenth.
"""
WITHOUT_A_FAULT_S = 4.0
"""`make prove` settles the contracts of the shipped rows to their end; here it is only seen that
none is refuted at once.
"""
MANY = 8
"""So many contracts at most, where a function is changed that many rows share: the fault shows in
each.
"""

SHIPPED = {name: value for name, value in vars(transitions).items() if inspect.isfunction(value)}
"""The row functions as they were when nothing was planted."""


def row_now(row: Transition) -> Transition:
    """The row that is in the table now in the place of a shipped one."""
    return TABLE[next(key for key in TABLE if _is_key_of(key, row))]


def _is_key_of(key: tuple[int, int, int], row: Transition) -> bool:
    return key[:2] == (row.state, row.event) and (row.role is None or key[2] == row.role)


def changed_rows() -> list[Transition]:
    """The shipped rows that are another row now, or that call a function that is another one
    now.
    """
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
    """Planted for a moment to see which rows change."""
    with mutant.inject():
        names = {row.name for row in changed_rows()}
    return [one.function for one in all_contracts() if one.transition in names and not one.breaks][
        :MANY
    ]


def warm() -> None:
    """CrossHair and z3 take a while to come."""
    import crosshair.core_and_libs  # noqa: F401

    import proofs.contracts  # noqa: F401


@contextmanager
def rows_as_they_are() -> Iterator[None]:
    """The contracts look at the rows of the table as it is now."""
    with pytest.MonkeyPatch.context() as patch:
        for row in changed_rows():
            patch.setitem(canaries.BY_NAME, row.name, row_now(row))
        yield


def run(point: str, mutant: Mutant) -> Death | None:
    contract: Contract = next(one for one in all_contracts() if one.function == point)
    with rows_as_they_are(), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of CrossHair's own imports
        settled = analyze_contract(contract, "", SECONDS if changed_rows() else WITHOUT_A_FAULT_S)
    if settled.verdict != "refuted":
        return None
    return Death(
        "CrossHair", DRIVER, point, ORACLE, f"refuted: {' '.join(settled.message.split())}"[:160]
    )
