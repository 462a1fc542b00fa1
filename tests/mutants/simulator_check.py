"""The simulator as a check of the kill matrix.

Each input simulates a whole cluster from one seed, then checks the history of its clients' calls.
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
"""The number of seeds per profile; unlisted profiles get 2.

"diet" stands for the mutant's entry in `TARGETED_RUNS`, whose actions lead to the bug.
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
    """Return the seeds of the mutant's targeted run, if it has one. They are tried first."""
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
