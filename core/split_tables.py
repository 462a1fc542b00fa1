"""Tables that never rehash all their entries at once.

A `dict` does so whenever insertions have used up its free entries, even if its size is constant.
That takes over 100 ms for a million entries.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping
from itertools import chain
from typing import Any, Final, TypeVar, cast

SPLIT_SIZE: Final = 160_000
"""Each access to a split table is a Python call, so a table stays plain while a resize is short."""
PARTS: Final = 251
T = TypeVar("T", bound=MutableMapping[Any, Any])
_from_bytes: Final = int.from_bytes


def _hash_key(key: Any) -> int:
    """Return a key's part. Unlike `hash`, this is equal in all processes, and so is the order."""
    if isinstance(key, bytes):
        return _from_bytes(key) % PARTS
    if isinstance(key, tuple):
        if len(key) == 3 and isinstance(key[1], int):  # the counter in a copy or hold ID
            return key[1] % PARTS
        return sum(map(_hash_key, key)) % PARTS
    if isinstance(key, str):
        return _hash_key(key.encode(errors="replace"))
    return key % PARTS if isinstance(key, int) else 0


class SplitTable(MutableMapping[Any, Any]):
    """A table that takes over the dict `old`, and spreads new keys over small dicts by hash.

    `old` gets no new keys, so it is never resized.
    """

    def __init__(self, old: MutableMapping[Any, Any]) -> None:
        self._old = old
        self._size = len(old)
        self._parts: list[dict[Any, Any]] = [{} for _ in range(PARTS)]

    def __getitem__(self, key: Any) -> Any:
        # Most keys are group IDs, for which the call of `_hash_key` would be a third of the time.
        number = _from_bytes(key) % PARTS if type(key) is bytes else _hash_key(key)
        return (self._old if key in self._old else self._parts[number])[key]

    def get(self, key: Any, default: Any = None) -> Any:
        number = _from_bytes(key) % PARTS if type(key) is bytes else _hash_key(key)
        return (self._old if key in self._old else self._parts[number]).get(key, default)

    def __contains__(self, key: Any) -> bool:
        number = _from_bytes(key) % PARTS if type(key) is bytes else _hash_key(key)
        return key in self._old or key in self._parts[number]

    def __setitem__(self, key: Any, value: Any) -> None:
        part = self._old if key in self._old else self._parts[_hash_key(key)]
        self._size += key not in part
        part[key] = value

    def pop(self, key: Any, *default: Any) -> Any:
        part = self._old if key in self._old else self._parts[_hash_key(key)]
        self._size -= key in part
        return part.pop(key, *default)

    __delitem__ = pop

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(filter(None, (self._old, *self._parts)))

    def __len__(self) -> int:
        return self._size

    def copy(self) -> SplitTable:
        merged: dict[Any, Any] = {}
        for part in (self._old, *self._parts):
            merged |= part  # atomic, unlike an iteration
        return SplitTable(merged)


class _Link:
    """An entry of a circular list. A new link is a list of its own."""

    __slots__ = ("key", "next", "previous", "value")

    def __init__(self, key: Any, value: Any) -> None:
        self.key = key
        self.value = value
        self.previous = self
        self.next = self


class LinkedTable(MutableMapping[Any, Any]):
    """An `OrderedDict` that never rehashes. Keys leave `old` for a doubly linked list behind it."""

    def __init__(self, old: Any) -> None:
        self._old = old
        self._links = SplitTable({})
        self._root = _Link(None, None)

    def __getitem__(self, key: Any) -> Any:
        return self._old[key] if key in self._old else self._links[key].value

    def __contains__(self, key: Any) -> bool:
        return key in self._old or key in self._links

    def __setitem__(self, key: Any, value: Any) -> None:
        """Set a value, and move its key to the end."""
        self.pop(key, None)
        link = self._links[key] = _Link(key, value)
        link.previous = self._root.previous
        link.next = self._root
        link.previous.next = link
        self._root.previous = link

    def pop(self, key: Any, *default: Any) -> Any:
        if link := self._links.pop(key, None):
            link.previous.next = link.next
            link.next.previous = link.previous
            return link.value
        return self._old.pop(key, *default)

    __delitem__ = pop

    def move_to_end(self, key: Any) -> None:
        self[key] = self[key]

    def __iter__(self) -> Iterator[Any]:
        yield from self._old
        link = self._root
        while (link := link.next) is not self._root:
            yield link.key

    def __len__(self) -> int:
        return len(self._old) + len(self._links)

    def copy(self) -> LinkedTable:
        return LinkedTable(dict(self.items()))


def split_if_large(table: T) -> T:
    """Return `table`, or its replacement if it is a large `dict` whose order does not matter."""
    return cast(T, SplitTable(table)) if type(table) is dict and len(table) >= SPLIT_SIZE else table


def link_if_large(table: T) -> T:
    """Return `table`, or its replacement if it is large and must keep its order."""
    is_large = type(table) is not LinkedTable and len(table) >= SPLIT_SIZE
    return cast(T, LinkedTable(table)) if is_large else table
