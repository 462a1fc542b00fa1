"""The directory's tables that are split once they are large (see `core/split_tables.py`)."""

from __future__ import annotations

from functools import cache

from pinfold.core.directory.state import PARTS, DirectoryState
from pinfold.core.split_tables import split_if_large
from pinfold.core.state_fields import Trait, list_fields

_list_tables = cache(list_fields)


def split_large_tables(state: DirectoryState) -> None:
    """Replace each dict that has reached `SPLIT_SIZE` with a `SplitTable`, without copying it."""
    for holder in (state, *[getattr(state, name) for name in PARTS]):
        kind: type = type(holder)
        for name in _list_tables(kind, Trait.LARGE):
            setattr(holder, name, split_if_large(getattr(holder, name)))
        for name in _list_tables(kind, Trait.LARGE_VALUES):
            outer = getattr(holder, name)
            outer.update({key: split_if_large(table) for key, table in outer.items()})
