"""Detect mutants with the model checker, by exploring small worlds up to a state limit."""

from __future__ import annotations

import sys
from functools import cache
from typing import Any

import pytest

from pinfold.verify.checker import search as search
from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.world_file import load_world, world_names
from pinfold.verify.mutants.declaration import Mutant
from tests.mutants.kills import Kill, identify_oracle_that_raised

DRIVER = "every order"
STATES_MAX = 2_500
LISTED_STATES_MAX = 20_000
"""The state limit for a world whose definition says that it must detect the mutant."""
SEARCH_ORACLE = "pinfold/verify/checker/search.py"
"""The oracle name for deadlocks and livelocks, which the model checker's search itself detects."""


def list_fast_checker_config_names() -> list[str]:
    """Return the names of the model checker's worlds that are tagged "fast"."""
    return [name for name in world_names() if load_world(name).tier == "fast"]


def list_checker_configs_that_detect_mutant(mutant: Mutant) -> list[str]:
    """Return the worlds that list `mutant` among those that they must detect."""
    return [world for world, names in _load_expected_kills().items() if mutant.name in names]


@cache
def _load_expected_kills() -> dict[str, tuple[str, ...]]:
    return {name: tuple(load_world(name).kills) for name in world_names()}


def run_model_checker(check_input: str, mutant: Mutant) -> Kill | None:
    """Explore the world `check_input`. The caller has already injected the mutant."""
    oracles: list[str] = []

    def record_oracle_that_raised(*args: Any) -> None:
        error = sys.exc_info()[1]
        if error is not None:
            oracles.append(identify_oracle_that_raised(error))
        original(*args)

    original = search._record_violation
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(search, "_record_violation", record_oracle_that_raised)
        result = check_world(
            load_world(check_input),
            states_max=LISTED_STATES_MAX
            if check_input in list_checker_configs_that_detect_mutant(mutant)
            else STATES_MAX,
        )
    if result.outcome in ("FINE", "INCOMPLETE"):
        return None
    message = f"{result.outcome} after {result.steps} steps: {' '.join(result.what.split())}"[:160]
    return Kill("explorer", DRIVER, check_input, oracles[0] if oracles else SEARCH_ORACLE, message)
