"""Detect mutants with the simulator.

Each input simulates a whole cluster from one seed, then checks the history of its clients' calls.
"""

from __future__ import annotations

from pinfold.verify.history import check as history_check
from pinfold.verify.mutants.declaration import Mutant
from pinfold.verify.simulator import make_plan
from pinfold.verify.simulator.model import Run
from pinfold.verify.simulator.run import PROFILES, Failure
from tests.model_based import test_mutants_die as model
from tests.mutants import workloads
from tests.mutants.kills import Kill, format_failure, identify_oracle_that_raised
from tests.mutants.promises import MUTANTS_BY_WORKLOAD
from tests.support.simulated_runs import generate_steps, run_steps

DRIVER = "seeds"
SEEDS = {"mixed": 12, "diet": 24, "memory": 29, "copies": 25}
"""The number of seeds per simulator profile. Unlisted profiles get 2.

"diet" is not a real profile. It selects the mutant's entry in `TARGETED_RUNS`, which has actions
chosen to trigger that mutant's bug.
"""
STEPS = 150
HISTORY_ORACLE = "pinfold/verify/history/check.py"


def list_profile_and_seed_pairs() -> list[str]:
    return [
        f"{profile} {seed}"
        for profile in [*PROFILES, "diet"]
        for seed in range(SEEDS.get(profile, 2))
    ] + list(workloads.WORKLOADS)


def list_targeted_seeds(mutant: Mutant) -> list[str]:
    """Return the seeds to try first for a mutant, or its workload."""
    if mutant.name in model.TARGETED_RUNS:
        return [f"diet {seed}" for seed in range(SEEDS["diet"])]
    return [name for name, mutants in MUTANTS_BY_WORKLOAD.items() if mutant in mutants]


def run_simulator(profile_and_seed: str, mutant: Mutant) -> Kill | None:
    profile, _, number = profile_and_seed.partition(" ")
    seed = int(number or 0)
    outcome: Run | Failure
    if not number:
        outcome = workloads.run_until_failure(profile)
    elif profile != "diet":
        outcome = make_plan(seed, profile=profile, steps=STEPS).execute()
    elif mutant.name in model.TARGETED_RUNS:
        action_table, changes = model.TARGETED_RUNS[mutant.name]
        outcome = run_steps(seed, generate_steps(seed, STEPS, action_table), **changes)
    else:
        return None
    if isinstance(outcome, Failure):
        return Kill(
            "simulator",
            DRIVER,
            profile_and_seed,
            identify_oracle_that_raised(outcome.error),
            format_failure(outcome.error),
        )
    verdict = history_check.check_history(outcome.world.recorder.history(complete=True))
    if verdict.status != "violated":
        return None
    return Kill(
        "simulator",
        DRIVER,
        profile_and_seed,
        HISTORY_ORACLE,
        " ".join(next(verdict.format_lines()).split())[:160],
    )
