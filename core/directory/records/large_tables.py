"""Keeps the resizes of the directory's tables short (see `core/split_tables.py`)."""

from __future__ import annotations

from functools import cache
from itertools import count
from typing import Any, Final

from pinfold.core.directory.state import PARTS, DirectoryState
from pinfold.core.split_tables import split_if_large
from pinfold.core.state_fields import Trait, list_fields

STAGGER_SIZE: Final = 20_000
"""Smaller tables resize quickly even all at once."""

_list_tables = cache(list_fields)


def split_large_tables(state: DirectoryState) -> None:
    """Replace each dict that has reached `SPLIT_SIZE` with a `SplitTable`, without copying it."""
    positions = count()
    for holder in (state, *[getattr(state, name) for name in PARTS]):
        kind: type = type(holder)
        for name in _list_tables(kind, Trait.LARGE):
            setattr(holder, name, _split_or_stagger(getattr(holder, name), next(positions)))
        for name in _list_tables(kind, Trait.LARGE_VALUES):
            outer = getattr(holder, name)
            position = next(positions)
            outer.update({key: _split_or_stagger(table, position) for key, table in outer.items()})


def _split_or_stagger(table: Any, position: int) -> Any:
    """Split a large table. Make a medium one resize `position` insertions earlier.

    Several tables get an entry for each group, and would otherwise all resize in the same step.
    """
    table = split_if_large(table)
    if type(table) is dict and len(table) >= STAGGER_SIZE:
        for _ in range(position):
            # This uses up one free entry of the dict, and keeps its contents and their order.
            key, value = table.popitem()
            table[key] = value
    return table
