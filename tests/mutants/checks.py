"""The checks of the kill matrix.

A check has inputs, called points: tests, worlds, seeds, contracts or TLA+ slices. They are tried in
order until one kills the mutant. Each runs in a forked process in which the mutant is already
injected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from attrs import define

from pinfold.verify.mutants.declaration import Mutant
from tests.mutants import model_check, proof_check, simulator_check, tla_check
from tests.mutants.kills import Death
from tests.mutants.tests_run import TestPoints

Judge = Callable[[str, Mutant], Death | None]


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
    about: str
    points: list[str]
    run: Judge
    first: Callable[[Mutant], Iterable[str]] = lambda mutant: ()
    only: Callable[[Mutant], Iterable[str]] | None = None
    warm: Callable[[], None] = lambda: None
    traced: bool = True
    seconds: float = 0.0
    """The CPU seconds allowed per mutant. 0 means the matrix's default limit."""

    def of(self, mutant: Mutant) -> list[str]:
        """Return the inputs to try for `mutant`, in order."""
        if self.only is not None:
            return list(self.only(mutant))
        known = dict.fromkeys(self.points)
        return list(
            dict.fromkeys(
                [*[point for point in self.first(mutant) if point in known], *self.points]
            )
        )


def checks(tests: TestPoints) -> dict[str, Check]:
    """Return all checks by name. `tests` holds the tests that pytest collected."""

    def tested(name: str, driver: str, about: str) -> Check:
        return Check(
            name, driver, about, tests.of_check(name), tests.judge(name, driver), tests.first(name)
        )

    listed = [
        tested(
            "table",
            "product",
            "each table cell, against a second state machine built from the table",
        ),
        tested("transcripts", "stories", "the recorded transcripts in tests/scenarios"),
        tested(
            "Hypothesis", "chance", "node, client and cluster models, random walks of the directory"
        ),
        Check(
            "explorer",
            "every order",
            "the worlds in specs/worlds, up to a state limit",
            model_check.points(),
            model_check.run,
            model_check.first,
        ),
        Check(
            "CrossHair",
            "symbols",
            "the contracts of the transitions that a mutant changes",
            [],
            proof_check.run,
            proof_check.contracts_of,
            proof_check.contracts_of,
            warm=proof_check.warm,
            traced=False,
            seconds=60,
        ),
        Check(
            "TLC",
            "slices",
            "the implementation's states against those of the TLA+ model",
            tla_check.points(),
            tla_check.run,
            warm=tla_check.warm,
        ),
        Check(
            "simulator",
            "seeds",
            "whole clusters on virtual time, from seeds",
            simulator_check.points(),
            simulator_check.run,
            simulator_check.first,
        ),
        tested("conformance", "kits", "the conformance suites, on every store and tier"),
        tested("cases", "casebook", "tests/cases: 72 bug reports from other systems"),
        tested("unit", "examples", "the unit tests"),
    ]
    return {check.name: check for check in listed}
