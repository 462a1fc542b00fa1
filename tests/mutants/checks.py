"""The checks that try to detect mutants, such as the unit tests and the model checker.

A check has inputs, called points: tests, worlds, simulator seeds, proof contracts or TLA+
configurations. They are tried in order until one kills the mutant. Each runs in a forked process in
which the mutant is already injected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from attrs import define

from pinfold.verify.mutants.declaration import Mutant
from tests.mutants import model_check, proof_check, simulator_check, tla_check
from tests.mutants.kills import Kill
from tests.mutants.tests_run import CollectedTests

PointRunner = Callable[[str, Mutant], Kill | None]


@define
class Check:
    """One way to detect mutants, such as the model checker or the unit tests.

    - `driver` names the source of the inputs.
    - `points` lists all inputs, in the order in which they are tried.
    - `run` tries one input, and returns the kill, or None if the mutant survives.
    - `preferred_points` returns the inputs to try first for a mutant.
    - `applicable_points`, if set, returns the only inputs that apply to a mutant.
    """

    name: str
    driver: str
    description: str
    points: list[str]
    run: PointRunner
    preferred_points: Callable[[Mutant], Iterable[str]] = lambda mutant: ()
    applicable_points: Callable[[Mutant], Iterable[str]] | None = None
    warm_up: Callable[[], None] = lambda: None
    traced: bool = True
    seconds: float = 0.0
    """The CPU seconds that this check may spend per mutant. 0 means the value of `--seconds`."""

    def list_inputs_for_mutant(self, mutant: Mutant) -> list[str]:
        """Return the inputs to try for `mutant`, in order."""
        if self.applicable_points is not None:
            return list(self.applicable_points(mutant))
        all_points = dict.fromkeys(self.points)
        return list(
            dict.fromkeys(
                [
                    *[point for point in self.preferred_points(mutant) if point in all_points],
                    *self.points,
                ]
            )
        )


def build_mutant_detection_checks(tests: CollectedTests) -> dict[str, Check]:
    """Return all checks by name. `tests` holds the tests that pytest collected."""

    def make_pytest_check(name: str, driver: str, description: str) -> Check:
        return Check(
            name,
            driver,
            description,
            tests.list_test_ids(name),
            tests.make_test_runner(name, driver),
            tests.make_test_selector(name),
        )

    listed = [
        make_pytest_check(
            "table",
            "product",
            "each table cell, against a second state machine built from the table",
        ),
        make_pytest_check("transcripts", "stories", "the recorded transcripts in tests/scenarios"),
        make_pytest_check(
            "Hypothesis", "chance", "node, client and cluster models, random walks of the directory"
        ),
        Check(
            "explorer",
            "every order",
            "the worlds in specs/worlds, up to a state limit",
            model_check.list_fast_checker_config_names(),
            model_check.run_model_checker,
            model_check.list_checker_configs_that_detect_mutant,
        ),
        Check(
            "CrossHair",
            "symbols",
            "the contracts of the transitions that a mutant changes",
            [],
            proof_check.run_crosshair,
            proof_check.list_contracts_affected_by_mutant,
            proof_check.list_contracts_affected_by_mutant,
            warm_up=proof_check.preload_crosshair,
            traced=False,
            seconds=60,
        ),
        Check(
            "TLC",
            "slices",
            "the implementation's states against those of the TLA+ model",
            tla_check.list_tla_configs(),
            tla_check.compare_with_tla_model,
            warm_up=tla_check.cache_model_states,
        ),
        Check(
            "simulator",
            "seeds",
            "whole clusters on virtual time, from seeds",
            simulator_check.list_profile_and_seed_pairs(),
            simulator_check.run_simulator,
            simulator_check.list_targeted_seeds,
        ),
        make_pytest_check("conformance", "kits", "the conformance suites, on every store and tier"),
        make_pytest_check("cases", "casebook", "tests/cases: 72 bug reports from other systems"),
        make_pytest_check("unit", "examples", "the unit tests"),
    ]
    return {check.name: check for check in listed}
