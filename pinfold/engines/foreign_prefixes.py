"""Decides which prefixes of other cells get a copy in an engine's home cell.

Without one, the cell that first stored a system prompt would work for every request of the fleet.

A prefix is known by its last chunk in another cell. That stays the same for a system prompt, and
for a conversation that has moved here. It changes with each turn that another cell serves, so
random routing does not copy conversations.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from threading import Lock
from typing import Final

from pinfold.core.answers import Route

RECENT_LOOKUPS: Final = 128
POPULAR_LOOKUPS: Final = 8
"""A prefix is copied once this many of the recent lookups have used it."""


class ForeignPrefixes:
    """The prefixes that an engine's recent lookups have found in other cells. Thread-safe."""

    def __init__(self, home: str) -> None:
        self._home_names = ("", home.strip().lower())  # without a cell list, a route has no cell
        self._lock = Lock()
        self._recent = deque[Hashable](maxlen=RECENT_LOOKUPS)

    def is_foreign(self, route: Route | None) -> bool:
        return route is not None and route.cell not in self._home_names

    def record_lookup(self, last_chunk: Hashable) -> None:
        """Count a chain lookup. `last_chunk` is None if it has used no other cell."""
        with self._lock:
            self._recent.append(last_chunk)

    def is_popular(self, last_chunk: Hashable) -> bool:
        with self._lock:
            return self._recent.count(last_chunk) >= POPULAR_LOOKUPS

    def forget(self, last_chunk: Hashable) -> None:
        with self._lock:
            others = [None if each == last_chunk else each for each in self._recent]
            self._recent = deque(others, maxlen=RECENT_LOOKUPS)
