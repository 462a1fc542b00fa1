"""The list of what has to be proved: each row of the table x each record-level invariant
(`python -m proofs.obligations`).

A contract is one function with a precondition and a postcondition. A row has two: `any` (every
copy) and `named` (what must exist). The postcondition is the conjunction of all invariants that the
view can show, so that one search over all paths settles them together; an obligation
`(row, invariant)` is confirmed if both contracts of its row are.
"""

from __future__ import annotations

import sys
from typing import Final

from attrs import define

from pinfold.core.directory.records.table import ROWS, Row
from pinfold.core.ids import State
from proofs.canaries import CANARIES, Canary
from proofs.properties import IDS

COVERED_ELSEWHERE: Final[dict[tuple[str, str], str]] = {}
"""`(row, invariant)` -> the explorer bound that covers it, for those that no proof settles. There
are none.
"""


@define(frozen=True)
class Obligation:
    """`invariant` holds after `row`, if all of them held before."""

    row: str
    invariant: str


@define(frozen=True)
class Contract:
    """One function of `proofs/contracts.py`.

    `breaks` is "" for a proof; for a canary the invariant that must be refuted.
    """

    function: str
    row: str
    view: str
    breaks: str = ""
    canary: int = -1
    """Its place in `CANARIES`."""


def applies(row: Row, invariant: str) -> bool:
    """LIVE-1 speaks of EVICTING alone; everything else of every row."""
    return invariant != "LIVE-1" or State.EVICTING in row.to


def obligations() -> tuple[Obligation, ...]:
    """All of them, in the table's order."""
    return tuple(
        Obligation(row.name, invariant)
        for row in ROWS
        for invariant in IDS
        if applies(row, invariant)
    )


def function_of(name: str, view: str) -> str:
    return f"{name.lower().replace('/', '_')}__{view.lower()}"


def contracts() -> tuple[Contract, ...]:
    """The proofs and the canaries."""
    proofs = [
        Contract(function_of(row.name, view), row.name, view)
        for row in ROWS
        for view in ("Any", "Named")
    ]
    return (*proofs, *(_canary_contract(at, canary) for at, canary in enumerate(CANARIES)))


def _canary_contract(at: int, canary: Canary) -> Contract:
    name = f"canary_{function_of(canary.row.name, canary.name)}"
    return Contract(name, canary.row.name, canary.view, canary.breaks, at)


def main(arguments: list[str]) -> int:
    if arguments:
        print(__doc__, file=sys.stderr)
        return 2
    for one in obligations():
        print(f"{one.row:40} {one.invariant}")
    print(
        f"{len(obligations())} obligations: {len(ROWS)} rows x {len(IDS)} invariants, where they "
        "apply"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
