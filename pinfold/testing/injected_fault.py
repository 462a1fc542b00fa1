"""The handle of a fault in a `ChaosCluster` or a `VirtualCluster`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Self


class InjectedFault:
    """An active fault. It ends at `heal()`, or at the end of a `with` block."""

    def __init__(self, heal: Callable[[], None]) -> None:
        self._heal = heal

    def heal(self) -> None:
        """End this fault and leave the others. Does not wait for the cluster to recover."""
        self._heal()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.heal()
