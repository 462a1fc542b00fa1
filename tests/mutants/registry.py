"""All mutants of the kill matrix, collected from the modules that declare them."""

from __future__ import annotations

from functools import cache

from attrs import evolve

from pinfold.verify.mutants import MUTANTS as SHIPPED
from pinfold.verify.mutants.declaration import Mutant, find_mutants
from pinfold.verify.mutants.patching import Patcher
from tests.cases import mutants as case_mutants
from tests.model_based import test_mutants_die as model
from tests.mutants import more
from tests.mutants.from_kits import make_store_mutants, make_tier_mutants
from tests.mutants.from_rows import make_faulty_transition_mutants
from tests.mutants.promises import MUTANTS_BY_WORKLOAD

# The bug "send before commit" needs two patches: one for the driver, and one for the model checker,
# which steps the state machines without the driver.
CHECKER_HALF = SHIPPED["speaks_before_the_commit"]
DRIVER_HALF = model.inject_bug_driver_sends_before_commit


def apply_send_before_commit_patches(patcher: Patcher) -> None:
    """Make both the model checker and the driver send outputs before their commit."""
    CHECKER_HALF.apply(patcher)
    DRIVER_HALF.apply(patcher)


@cache
def load_mutants() -> dict[str, Mutant]:
    """Return all mutants by name. Raise `ValueError` if two have the same name."""
    listed = [
        *(
            evolve(mutant, apply=apply_send_before_commit_patches)
            if mutant is CHECKER_HALF
            else mutant
            for mutant in SHIPPED.values()
        ),
        *(mutant for mutant in model.TEST_ONLY if mutant is not DRIVER_HALF),
        *case_mutants.TEST_ONLY,
        *make_faulty_transition_mutants(),
        *make_store_mutants(),
        *make_tier_mutants(),
        *find_mutants(vars(more)),
        *(mutant for listed in MUTANTS_BY_WORKLOAD.values() for mutant in listed),
    ]
    by_name = {mutant.name: mutant for mutant in listed}
    if len(by_name) != len(listed):
        raise ValueError("two mutants have the same name")
    return by_name
