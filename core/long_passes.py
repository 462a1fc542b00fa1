"""Passes over all records, during which the host must still be able to show that it is alive."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from typing import Any, Final, TypeVar

T = TypeVar("T")
OnProgress = Callable[[], object]
REPORT_ITEMS: Final = 4_096
SORT_ITEMS: Final = 200_000
"""The most items of one sort, which stops all other threads, such as that of a leader's lease."""


def ignore_progress() -> None:
    pass


def track(items: Iterable[T], on_progress: OnProgress) -> Iterator[T]:
    """Yield the items. Call `on_progress` before the first, and after every `REPORT_ITEMS`."""
    on_progress()
    for count, item in enumerate(items, 1):
        yield item
        if not count % REPORT_ITEMS:
            on_progress()


def sort_in_pieces(
    items: list[Any],
    on_progress: OnProgress,
    sort: Callable[[list[Any]], list[Any]] = sorted,
) -> list[Any]:
    """Return `sorted(items)`. `sort` may be a faster way to the same order."""
    if len(items) <= SORT_ITEMS:
        return sort(items)
    pieces = []
    for start in range(0, len(items), SORT_ITEMS):
        pieces.append(sort(items[start : start + SORT_ITEMS]))
        on_progress()
    return list(track(merge(*pieces), on_progress))
