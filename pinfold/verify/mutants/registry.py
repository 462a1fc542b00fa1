"""The shipped mutants by name. `directory.py`, `node.py` and `loops.py` declare them.

Each replaces one function, transition or precondition of the production code, and is classified by
the rule that it breaks. A world file lists the mutants that it must detect. The context manager
`planted(name)` injects one.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from pinfold.verify.mutants import directory, loops, node
from pinfold.verify.mutants.declaration import Mutant, find_mutants

MUTANTS: Final[dict[str, Mutant]] = {
    mutant.name: mutant for mutant in find_mutants(vars(directory), vars(node), vars(loops))
}


@contextmanager
def planted(name: str) -> Iterator[Mutant]:
    """Inject a mutant for the duration of a `with` block. Raise `KeyError` for an unknown name."""
    mutant = MUTANTS[name]
    with mutant.inject():
        yield mutant
