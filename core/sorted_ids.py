"""Sorted lists of IDs, kept in short sublists so that no change moves many items."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final, TypeVar

SUBLIST_SIZE: Final = 512
"""The initial length of a sorted sublist. A sublist is split when it exceeds twice this length."""
_first: Final = itemgetter(0)
Id = TypeVar("Id", bound=tuple[Any, ...] | bytes)


def insert_sorted(sublists: list[list[Id]], item: Id) -> None:
    if not sublists:
        sublists.append([item])
        return
    position = len(sublists) - 1
    if sublists[position][0] > item:  # type: ignore[operator]
        position = max(0, bisect_right(sublists, item, key=_first) - 1)
    sublist = sublists[position]
    insort(sublist, item)
    if len(sublist) > 2 * SUBLIST_SIZE:
        sublists[position : position + 1] = [sublist[:SUBLIST_SIZE], sublist[SUBLIST_SIZE:]]


def remove_sorted(sublists: list[list[Id]], item: Id) -> None:
    position = bisect_right(sublists, item, key=_first) - 1
    sublist = sublists[position]
    del sublist[bisect_left(sublist, item)]
    if not sublist:
        del sublists[position]


def discard_sorted(sublists: list[list[Id]], item: Id) -> None:
    """Remove `item` if it is present."""
    position = bisect_right(sublists, item, key=_first) - 1
    if position >= 0 and sublists[position][bisect_right(sublists[position], item) - 1] == item:
        remove_sorted(sublists, item)


def iter_ids_greater_than(sublists: list[list[Id]], item: Id) -> Iterator[Id]:
    """Return an iterator over the IDs greater than `item`, in order."""
    position = max(0, bisect_right(sublists, item, key=_first) - 1)
    first = sublists[position] if sublists else []
    return chain(
        islice(first, bisect_right(first, item), None),
        chain.from_iterable(islice(sublists, position + 1, None)),
    )
