"""The inputs of the checkers, such as `world move`, `swarm 60` or `workload hot 2`.

pinfold is imported inside the functions, because a child process may import it again with a mutant.
"""

from __future__ import annotations

import re
import sys
import warnings
from importlib import import_module

from tests.mutants.edits import ROOT

PASSED = "passed"
KILLED = "killed"
CRASHED = "crashed"
TIMED_OUT = "timed out"
PARTIAL = "partial"
"""A world passed, but its search ended at the limit on states."""
CHECKERS = "checkers"
SEEDS = {"workload": 12, "mixed": 40, "calls": 200, "brief swarm": 1_000}
"""The number of seeds in each family of simulated runs."""
STEPS = {"mixed": 150, "calls": 30, "brief swarm": 40}
PROOF_CPU_S = 75.0


def import_checkers() -> None:
    sys.dont_write_bytecode = False  # children import pinfold many times
    for module in ("checker.world", "checker.search", "simulator"):
        import_module(f"pinfold.verify.{module}")


def list_checker_inputs() -> list[str]:
    """Return the worlds of `make explore` and the seeds of `make swarm`."""
    from pinfold.verify.checker.world_file import list_fast_worlds

    (ranges,) = re.findall(r"^SWARM_SEEDS *:= *(.+)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    seeds = [
        seed
        for first, last in re.findall(r"(\d+)(?:\.\.(\d+))?", ranges)
        for seed in range(int(first), int(last or first) + 1)
    ]
    return [*(f"world {name}" for name in list_fast_worlds()), *(f"swarm {n}" for n in seeds)]


def list_inputs_of_killer(killer: str) -> list[str]:
    """Return a family's seeds, or the single input that `killer` names. `CHECKERS` is searched."""
    family = "workload" if re.fullmatch(r"workload \w+", killer) else killer
    if family in SEEDS:
        return [f"{killer} {seed}" for seed in range(SEEDS[family])]
    return [] if killer == CHECKERS else [killer]


def is_world(name: str) -> bool:
    return name.startswith("world ")


def run_input(name: str, states_max: int = 0) -> tuple[str, str]:
    """Return the outcome, with the invariant's ID, the exception, or a fingerprint of the run.

    A `states_max` of 0 stands for the world's own limit.
    """
    from pinfold.core.errors import InvariantViolation

    kind, _, which = name.rpartition(" ")
    try:
        if kind == "world":
            return _run_world(which, states_max)
        if kind == "proof":
            return _run_proof(which)
        if kind.startswith("workload "):
            from tests.mutants.workloads import run_workload

            run_workload(kind.removeprefix("workload "), int(which))
            return PASSED, ""
        return _run_seed(kind, int(which))
    except InvariantViolation as error:
        return KILLED, error.invariant
    except Exception as error:  # noqa: BLE001  # a mutant may raise anything
        return CRASHED, f"{type(error).__name__}: {error}"


def _run_world(name: str, states_max: int) -> tuple[str, str]:
    from pinfold.verify.checker.search import CheckOutcome, explore
    from pinfold.verify.checker.world import World
    from pinfold.verify.checker.world_file import load_world

    file = load_world(name)
    result = explore(World(file).packed, states_max=states_max or file.states_max)
    if result.invariant or result.loop:
        return KILLED, result.invariant or "livelock"
    if result.outcome not in (CheckOutcome.FINE, CheckOutcome.INCOMPLETE):
        return CRASHED, result.what
    return PASSED if result.complete else PARTIAL, f"{result.states} {result.transitions}"


def _run_proof(function: str) -> tuple[str, str]:
    warnings.simplefilter("ignore")  # CrossHair's, which pytest's settings would raise
    from proofs.obligations import all_contracts
    from proofs.run import analyze_contract

    (contract,) = (each for each in all_contracts() if each.function == function)
    verdict = analyze_contract(contract, "", PROOF_CPU_S).verdict
    return KILLED if verdict == "refuted" else PASSED, verdict


def _run_seed(family: str, seed: int) -> tuple[str, str]:
    from pinfold.verify.simulator import DEFAULT_STEPS, simulate

    result = simulate(
        seed, profile=family.rsplit(maxsplit=1)[-1], steps=STEPS.get(family, DEFAULT_STEPS)
    )
    if result.verdict == "broken":
        return CRASHED, result.what.splitlines()[-1]
    return (KILLED, result.invariant) if result.has_failed else (PASSED, result.digest)
