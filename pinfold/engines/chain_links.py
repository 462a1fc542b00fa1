"""The order of chunks in their chains, which a lookup knows and the following store needs."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from threading import Lock
from typing import Final

from pinfold.core.ids import GroupId

PARENTS_MAX: Final = 131_072
"""The maximum number of parent links remembered between a lookup and the following store."""


class ChainLinks:
    """Each chunk's parent, and the ends of the chains that are not cached. Thread-safe."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._parents: OrderedDict[GroupId, GroupId] = OrderedDict()
        self._new_tails: dict[GroupId | None, None] = {}
        """The last chunks of the chains that `record_presence` has found missing."""

    def link(self, chain: Iterable[GroupId]) -> None:
        pairs = list(pairwise(chain))
        with self._lock:
            for parent, child in pairs:
                self._parents[child] = parent
                self._parents.move_to_end(child)
            while len(self._parents) > PARENTS_MAX:
                self._parents.popitem(last=False)

    def get_parent(self, group: GroupId) -> GroupId | None:
        return self._parents.get(group)

    def follow_missing_chunks(self, groups: Sequence[GroupId]) -> bool:
        """Return whether all these chunks continue chains that were found missing."""
        with self._lock:
            parents = set(map(self._parents.get, groups))
            return parents.difference(groups) <= self._new_tails.keys()

    def record_presence(self, groups: Sequence[GroupId], present: Iterable[bool]) -> None:
        with self._lock:
            if len(self._new_tails) > PARENTS_MAX:
                self._new_tails.clear()
            for group, found in zip(groups, present, strict=False):
                self._new_tails.pop(self._parents.get(group), None)
                if not found:
                    self._new_tails[group] = None

    def forget_missing_chunks(self) -> None:
        with self._lock:
            self._new_tails.clear()
