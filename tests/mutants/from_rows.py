"""Mutants that put deliberately faulty transitions into the live transition table.

`proofs/canaries.py` defines these transitions, called canaries, to show that a proof can fail. Here
they are ordinary mutants, which any check may detect.
"""

from __future__ import annotations

from functools import partial

from pinfold.core.directory.records.table import On
from pinfold.verify.mutants.declaration import Mutant
from pinfold.verify.mutants.patching import Patcher
from proofs.canaries import BY_NAME, CANARIES, Canary
from tests.mutants.from_kits import describe_mutant_from_docstring

FAMILY_BY_EVENT: dict[On, str] = {
    On.CREATE: "writing",
    On.SEALED: "writing",
    On.PIN: "holds",
    On.REF: "holds",
    On.MOVE: "move",
    On.ADOPT: "move",
    On.COPY_DONE: "move",
    On.ENDED: "move",
    On.LEAVE: "holds",
    On.EVICT: "holds",
    On.DUE: "move",
    On.GONE: "lease expiry",
    On.LAPSE: "lease expiry",
    On.RETURN: "lease expiry",
    On.REPLICATE: "move",
    On.DROP_REPLICA: "holds",
    On.DELETE: "writing",
    On.FOUND: "restore",
}
RULE_BY_FAMILY: dict[str, str] = {
    "writing": "Writes",
    "holds": "Holds",
    "move": "Migration",
    "lease expiry": "Node leases and rejoining",
    "restore": "Directory restart and restore",
}


def format_faulty_transition_name(faulty_transition: Canary) -> str:
    return f"{faulty_transition.transition.name} {faulty_transition.name}"


def describe_faulty_transition(faulty_transition: Canary) -> str:
    """Describe how a deliberately faulty transition differs from the real one."""
    faulty, shipped = faulty_transition.transition, BY_NAME[faulty_transition.transition.name]
    if faulty.checks != shipped.checks:
        return f"omits the precondition `{faulty_transition.name.removeprefix('without_')}`"
    function = faulty.others if faulty.body is shipped.body else faulty.body
    if function is None:
        return "does not update the group's other copies"
    return f"is changed to {describe_mutant_from_docstring(function)}"


def install_faulty_transition(faulty_transition: Canary, patcher: Patcher) -> None:
    shipped = BY_NAME[faulty_transition.transition.name]
    patcher.replace_transitions(
        lambda transition: faulty_transition.transition if transition is shipped else transition
    )


def make_faulty_transition_mutants() -> list[Mutant]:
    mutants = []
    for faulty_transition in CANARIES:
        family = FAMILY_BY_EVENT[faulty_transition.transition.event]
        description = describe_faulty_transition(faulty_transition)
        breaks = f"{RULE_BY_FAMILY[family]}; {faulty_transition.breaks}"
        mutants.append(
            Mutant(
                format_faulty_transition_name(faulty_transition),
                family,
                breaks,
                description,
                partial(install_faulty_transition, faulty_transition),
            )
        )
    return mutants
