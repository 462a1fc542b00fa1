"""The simulator as a check: whole clusters of the shipped machines, each from one seed, and what
their clients were told.
"""

from __future__ import annotations

from pinfold.verify.history import check as history_check
from pinfold.verify.mutants.declaration import Mutant
from pinfold.verify.simulator import make_plan
from pinfold.verify.simulator.model import Run
from pinfold.verify.simulator.run import PROFILES, Failure, generate_steps, run_steps
from tests.model_based import test_mutants_die as model
from tests.mutants.kills import Death, line_of, oracle_of

DRIVER = "seeds"
SEEDS = {"mixed": 12, "diet": 24, "memory": 4}
"""How many of each kind; 2 of each other profile. A diet is the mutant's own: actions that lead to
it.
"""
STEPS = 150
HISTORY = "pinfold/verify/history/check.py"


def points() -> list[str]:
    return [
        f"{profile} {seed}"
        for profile in [*PROFILES, "diet"]
        for seed in range(SEEDS.get(profile, 2))
    ]


def first(mutant: Mutant) -> list[str]:
    """Where a diet is known to get to the fault, it goes first."""
    return [f"diet {seed}" for seed in range(SEEDS["diet"])] if mutant.name in model.DIETS else []


def run(point: str, mutant: Mutant) -> Death | None:
    profile, _, number = point.partition(" ")
    seed = int(number)
    ended: Run | Failure
    if profile != "diet":
        ended = make_plan(seed, profile=profile, steps=STEPS).execute()
    elif mutant.name in model.DIETS:
        wheel, changes = model.DIETS[mutant.name]
        ended = run_steps(seed, generate_steps(seed, STEPS, wheel), **changes)
    else:
        return None
    if isinstance(ended, Failure):
        return Death("simulator", DRIVER, point, oracle_of(ended.error), line_of(ended.error))
    verdict = history_check.check_history(ended.world.recorder.history(complete=True))
    if verdict.status != "violated":
        return None
    return Death(
        "simulator", DRIVER, point, HISTORY, " ".join(verdict.format_lines()[0].split())[:160]
    )
