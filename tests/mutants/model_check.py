"""The model checker as a check of the kill matrix. It explores small worlds up to a state limit."""

from __future__ import annotations

import sys
from functools import cache
from typing import Any

import pytest

from pinfold.verify.checker import search as explorer
from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.world_file import load_world, world_names
from pinfold.verify.mutants.declaration import Mutant
from tests.mutants.kills import Death, oracle_of

DRIVER = "every order"
STATES_MAX = 2_500
NAMED_MAX = 20_000
"""The state limit for a world that lists the mutant."""
SEARCH = "pinfold/verify/checker/search.py"
"""The oracle for deadlocks and livelocks, which the search itself detects."""


def points() -> list[str]:
    """Return the names of the fast worlds."""
    return [name for name in world_names() if load_world(name).tier == "fast"]


def first(mutant: Mutant) -> list[str]:
    """Return the worlds that list `mutant` among those that they must detect."""
    return [world for world, names in _load_expected_kills().items() if mutant.name in names]


@cache
def _load_expected_kills() -> dict[str, tuple[str, ...]]:
    return {name: tuple(load_world(name).kills) for name in world_names()}


def run(point: str, mutant: Mutant) -> Death | None:
    """Explore the world `point`. The caller has already injected the mutant."""
    oracles: list[str] = []

    def wrong(*given: Any) -> None:
        error = sys.exc_info()[1]
        if error is not None:
            oracles.append(oracle_of(error))
        whole(*given)

    whole = explorer._record_violation
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(explorer, "_record_violation", wrong)
        checked = check_world(
            load_world(point), states_max=NAMED_MAX if point in first(mutant) else STATES_MAX
        )
    if checked.outcome in ("FINE", "INCOMPLETE"):
        return None
    said = f"{checked.outcome} after {checked.steps} steps: {' '.join(checked.what.split())}"[:160]
    return Death("explorer", DRIVER, point, oracles[0] if oracles else SEARCH, said)
