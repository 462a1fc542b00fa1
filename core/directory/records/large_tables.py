"""The directory's tables that are split once they are large (see `core/split_tables.py`)."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

from pinfold.core.directory.state import DirectoryState
from pinfold.core.split_tables import split_if_large
from pinfold.core.state_fields import Trait, list_fields

TABLES: Final = list_fields(DirectoryState, Trait.LARGE)
NESTED_TABLES: Final = attrgetter(*list_fields(DirectoryState, Trait.LARGE_VALUES))


def split_large_tables(state: DirectoryState) -> None:
    """Replace each dict that has reached `SPLIT_SIZE` with a `SplitTable`, without copying it."""
    for name in TABLES:
        setattr(state, name, split_if_large(getattr(state, name)))
    for outer in NESTED_TABLES(state):
        outer.update({key: split_if_large(table) for key, table in outer.items()})
