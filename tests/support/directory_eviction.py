"""Builds a directory with a full node, and lists what it evicts."""

from __future__ import annotations

from typing import Any

from pinfold.core.ids import State
from tests.support.directory_harness import DirectoryHarness
from tests.support.staged_directory import StagedDirectory

TEN = "abcdefghij"


def list_evicted_group_names(world: DirectoryHarness, names: str) -> str:
    """Return those of the one-letter group `names` that are no longer LOCAL."""
    return "".join(name for name in names if not world.is_in_state(name, State.LOCAL))


def make_full(names: str = TEN, *, chain: bool = False, **config: Any) -> StagedDirectory:
    d = StagedDirectory(**{"capacity": 10, "high": 800, "low": 500, **config})
    d.fill(names, chain=chain)
    return d
