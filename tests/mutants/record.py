"""What a mutant is to the kill matrix, wherever its fault is written down."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import pytest
from attrs import define

from pinfold.verify.mutants import planted

FAMILIES = (
    "fencing",
    "holds",
    "guards",
    "writing",
    "move",
    "capacity",
    "exactly-once",
    "durability order",
    "inventory",
    "lapse and return",
    "restore",
    "store",
    "loop",
    "tier",
    "wire",
    "client",
)

NULL = "nothing"
"""The mutant without a fault: every check must pass under it, or none of them proves anything by
failing.
"""


@define(frozen=True)
class Mutant:
    """One seeded fault.

    `breaks`: rules, lines of `specs/why.md` and invariants, by number. The shipped code has the
    fault while the context that `plant` makes is open. `case`: the case of the casebook that it
    comes from. `worlds`: worlds that name it. `tests`: what the names of tests contain that were
    made for it.
    """

    name: str
    family: str
    breaks: str
    what: str
    plant: Callable[[], AbstractContextManager[object]]
    case: str = ""
    worlds: tuple[str, ...] = ()
    tests: tuple[str, ...] = ()


NOTHING = Mutant(NULL, "", "", "no fault at all", nullcontext)


Switch = Callable[[pytest.MonkeyPatch], None] | str
"""A function that changes the shipped code through a `MonkeyPatch`, or the name of a fault of
`pinfold.verify.mutants`.
"""


def name_of(switch: Switch) -> str:
    return switch if isinstance(switch, str) else switch.__name__


@contextmanager
def switched(switch: Switch) -> Iterator[None]:
    """The code has the fault inside of the `with`."""
    if isinstance(switch, str):
        with planted(switch):
            yield
        return
    with pytest.MonkeyPatch.context() as patch:
        switch(patch)
        yield
