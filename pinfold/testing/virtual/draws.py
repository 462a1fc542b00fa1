"""The seeded choices of a schedule."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TypeVar

T = TypeVar("T")


class Draws:
    """A random stream for one `purpose`, so that the draws for others do not shift it.

    It uses only `random()`, because no other method is stable across Python versions.
    """

    def __init__(self, seed: int, purpose: str) -> None:
        self._random = random.Random(f"{seed} {purpose}")

    def draw_fraction(self) -> float:
        return self._random.random()

    def choose(self, options: Sequence[T]) -> T:
        return options[int(self.draw_fraction() * len(options))]

    def shuffle(self, items: list[T]) -> list[T]:
        """Return the items in a drawn order."""
        return sorted(items, key=lambda _: self.draw_fraction()) if len(items) > 1 else items
