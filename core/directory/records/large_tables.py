"""Tables that never rehash all their entries at once.

A `dict` does so whenever insertions have used up its free entries, even if its size is constant.
That takes over 100 ms for a million entries.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping
from itertools import chain
from operator import attrgetter
from typing import Any, Final

from pinfold.core.directory.state import DirectoryState

SPLIT_SIZE: Final = 20_000
PARTS: Final = 251
TABLES: Final = (
    "groups copies holds group_of routes charged children offloaded last_used by_request by_block "
    "pinned referred holders requested unsettled ordered hints access ranks "
    "first_child other_children unreachable"
)
"""The tables that can grow with the number of groups. No step depends on their order."""
NESTED_TABLES: Final = attrgetter("copies_at", "held", "timed")


class SplitTable(MutableMapping[Any, Any]):
    """A table that takes over the dict `old`, and spreads new keys over small dicts by hash.

    `old` gets no new keys, so it is never resized.
    """

    def __init__(self, old: dict[Any, Any]) -> None:
        self._old, self._size = old, len(old)
        self._parts: list[dict[Any, Any]] = [{} for _ in range(PARTS)]

    def __getitem__(self, key: Any) -> Any:
        return (self._old if key in self._old else self._parts[hash(key) % PARTS])[key]

    def get(self, key: Any, default: Any = None) -> Any:
        return (self._old if key in self._old else self._parts[hash(key) % PARTS]).get(key, default)

    def __contains__(self, key: Any) -> bool:
        return key in self._old or key in self._parts[hash(key) % PARTS]

    def __setitem__(self, key: Any, value: Any) -> None:
        part = self._old if key in self._old else self._parts[hash(key) % PARTS]
        self._size += key not in part
        part[key] = value

    def pop(self, key: Any, *default: Any) -> Any:  # type: ignore[override]
        part = self._old if key in self._old else self._parts[hash(key) % PARTS]
        self._size -= key in part
        return part.pop(key, *default)

    __delitem__ = pop

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(filter(None, (self._old, *self._parts)))

    def __len__(self) -> int:
        return self._size

    def copy(self) -> SplitTable:
        return SplitTable(dict(self))


def split_large_tables(state: DirectoryState) -> None:
    """Replace each dict that has reached `SPLIT_SIZE` with a `SplitTable`, without copying it."""
    for name in TABLES.split():
        if _is_large(table := getattr(state, name)):
            setattr(state, name, SplitTable(table))
    for outer in NESTED_TABLES(state):
        outer.update({key: SplitTable(table) for key, table in outer.items() if _is_large(table)})


def _is_large(table: Any) -> bool:
    return type(table) is dict and len(table) >= SPLIT_SIZE
