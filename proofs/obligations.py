"""The proof obligations: each pair of a transition and a record-level invariant.

`python -m proofs.obligations` lists them.

A contract is a function with a precondition and a postcondition. Each transition has two: `any`
(properties of every copy) and `named` (copies that must exist). The postcondition is the
conjunction of all invariants that the view can express, so one search over all paths decides them
together. An obligation is confirmed if both contracts of its transition are.
"""

from __future__ import annotations

import sys
from typing import Final

from attrs import define

from pinfold.core.directory.records.table import TRANSITIONS, Transition
from pinfold.core.ids import State
from proofs.canaries import CANARIES, Canary
from proofs.properties import INVARIANT_IDS

COVERED_ELSEWHERE: Final[dict[tuple[str, str], str]] = {}
"""Obligations that CrossHair cannot prove, each with the bounded model check that covers it
instead. Currently empty.
"""


@define(frozen=True)
class Obligation:
    """The claim that `invariant` holds after `transition` if all invariants held before it."""

    transition: str
    invariant: str


@define(frozen=True)
class Contract:
    """The description of one generated function in `proofs/contracts.py`.

    `breaks` is "" for a real transition. For a deliberately faulty one, it is the ID of the
    invariant that the prover must find violated.
    """

    function: str
    transition: str
    view: str
    breaks: str = ""
    canary: int = -1
    """The index in `CANARIES` if the transition is deliberately faulty, and otherwise -1."""


def invariant_applies(transition: Transition, invariant: str) -> bool:
    """Return whether an invariant must be proved for a transition.

    LIVE-1 applies only to transitions that can end in EVICTING. All others always apply.
    """
    return invariant != "LIVE-1" or State.EVICTING in transition.next_states


def all_obligations() -> tuple[Obligation, ...]:
    """Return all obligations, in the order of the transition table."""
    return tuple(
        Obligation(transition.name, invariant)
        for transition in TRANSITIONS
        for invariant in INVARIANT_IDS
        if invariant_applies(transition, invariant)
    )


def make_contract_name(name: str, view: str) -> str:
    return f"{name.lower().replace('/', '_')}__{view.lower()}"


def all_contracts() -> tuple[Contract, ...]:
    """Return the contracts of all real transitions, then those of the deliberately faulty ones."""
    proofs = [
        Contract(make_contract_name(transition.name, view), transition.name, view)
        for transition in TRANSITIONS
        for view in ("Any", "Named")
    ]
    return (
        *proofs,
        *(_make_mutant_contract(index, canary) for index, canary in enumerate(CANARIES)),
    )


def _make_mutant_contract(index: int, mutant: Canary) -> Contract:
    name = f"canary_{make_contract_name(mutant.transition.name, mutant.name)}"
    return Contract(name, mutant.transition.name, mutant.view, mutant.breaks, index)


def main(arguments: list[str]) -> int:
    if arguments:
        print(__doc__, file=sys.stderr)
        return 2
    for obligation in all_obligations():
        print(f"{obligation.transition:40} {obligation.invariant}")
    print(
        f"{len(all_obligations())} obligations: {len(TRANSITIONS)} transitions x "
        f"{len(INVARIANT_IDS)} invariants, where they apply"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
