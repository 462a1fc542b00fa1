"""The mutants of the bug cases. `test_mutants_of_cases.py` requires the cases to detect them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from pinfold.verify.mutants import MUTANTS as SHIPPED
from pinfold.verify.mutants.declaration import Mutant, find_mutants
from tests.cases import (
    faults_capacity,
    faults_holds,
    faults_io,
    faults_leases,
    faults_moves,
    faults_node,
    faults_routes,
)

TEST_ONLY: list[Mutant] = find_mutants(
    vars(faults_capacity),
    vars(faults_holds),
    vars(faults_io),
    vars(faults_leases),
    vars(faults_moves),
    vars(faults_node),
    vars(faults_routes),
)

MUTANTS: list[Mutant] = sorted(
    [*(mutant for mutant in SHIPPED.values() if mutant.case), *TEST_ONLY],
    key=lambda mutant: int(mutant.case.removeprefix("C")),
)
"""All mutants that belong to a bug case, sorted by case number.

This includes those that ship in `pinfold.verify.mutants`.
"""


@contextmanager
def inject_mutant_in_child_process(name: str) -> Iterator[None]:
    """Inject the named mutant in a child process, for the duration of a `with` block."""
    with next(mutant for mutant in MUTANTS if mutant.name == name).inject():
        yield
