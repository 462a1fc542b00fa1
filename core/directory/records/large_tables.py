"""The directory's tables that are split once they are large (see `core/split_tables.py`)."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

from pinfold.core.directory.state import DirectoryState
from pinfold.core.split_tables import split_if_large

TABLES: Final = (
    "groups copies holds group_of routes charged children offloaded last_used by_request by_block "
    "pinned referred holders requested unsettled ordered hints access ranks "
    "first_child other_children unreachable"
)
"""The tables that can grow with the number of groups. No step depends on their order."""
NESTED_TABLES: Final = attrgetter("copies_at", "held", "timed")


def split_large_tables(state: DirectoryState) -> None:
    """Replace each dict that has reached `SPLIT_SIZE` with a `SplitTable`, without copying it."""
    for name in TABLES.split():
        setattr(state, name, split_if_large(getattr(state, name)))
    for outer in NESTED_TABLES(state):
        outer.update({key: split_if_large(table) for key, table in outer.items()})
