"""Mutants that put the proofs' faulty transitions into the live transition table.

As canaries (`proofs/canaries.py`), these transitions show that a proof can fail. Here they are
ordinary mutants, which any check may detect.
"""

from __future__ import annotations

from functools import partial

from pinfold.core.directory.records.table import On
from pinfold.verify.mutants.declaration import Mutant
from pinfold.verify.mutants.patching import Planting
from proofs.canaries import BY_NAME, CANARIES, Canary
from tests.mutants.from_kits import line

FAMILY: dict[On, str] = {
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
RULE: dict[str, str] = {
    "writing": "Writes",
    "holds": "Holds",
    "move": "Migration",
    "lease expiry": "Node leases and rejoining",
    "restore": "Directory restart and restore",
}


def name_of(canary: Canary) -> str:
    return f"{canary.transition.name} {canary.name}"


def describe_canary(canary: Canary) -> str:
    """Describe how a canary differs from the shipped transition."""
    faulty, shipped = canary.transition, BY_NAME[canary.transition.name]
    if faulty.checks != shipped.checks:
        return f"omits the precondition `{canary.name.removeprefix('without_')}`"
    function = faulty.others if faulty.body is shipped.body else faulty.body
    if function is None:
        return "does not update the group's other copies"
    return f"is changed to {line(function)}"


def in_the_table(canary: Canary, patcher: Planting) -> None:
    shipped = BY_NAME[canary.transition.name]
    patcher.rows(lambda row: canary.transition if row is shipped else row)


def from_rows() -> list[Mutant]:
    made = []
    for canary in CANARIES:
        family = FAMILY[canary.transition.event]
        what = describe_canary(canary)
        breaks = f"{RULE[family]}; {canary.breaks}"
        made.append(Mutant(name_of(canary), family, breaks, what, partial(in_the_table, canary)))
    return made
