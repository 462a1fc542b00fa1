"""Random walks of the directory with correct nodes.

Invariants are checked after every step, and each walk must reach quiescence (LIVE-1).
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from attrs import fields

from tests.support.directory_walk import DirectoryWalk

ROOT = Path(__file__).resolve().parents[3]

WORLDS: dict[str, dict[str, Any]] = {
    "plain": {},
    "one directory": {"restarts": False},
    "spilling": {"spill": True, "high": 700, "low": 400},
    "remote": {"remote": 0.6, "stores": 20, "spill": True},
    "restored": {"restores": True},
    "quotas": {"quotas": (("t", 7),), "high": 900},
    "hasty": {
        "grace_ms": 0,
        "housekeeping_items": 1,
        "drain_moves_max": 1,
        "eviction": "cost",
        "placement": "round_robin",
    },
}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("world", WORLDS)
def test_random_walk_keeps_invariants_and_quiesces(world: str, seed: int) -> None:
    walk = DirectoryWalk(seed, **WORLDS[world])
    walk.run(350)
    walk.settle()


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(1_000, 1_200))
def test_long_random_walk_keeps_invariants_and_quiesces(seed: int) -> None:
    walk = DirectoryWalk(seed, **list(WORLDS.values())[seed % len(WORLDS)])
    walk.run(3_000)
    walk.settle()


@pytest.mark.parametrize("backed_up", [True, False], ids=["backed up", "from nodes"])
# The last four seeds are regression cases: each exposed a bug.
@pytest.mark.parametrize("seed", [*range(6), 16, 41, 55, 128])
def test_readable_groups_survive_metadata_loss(seed: int, backed_up: bool) -> None:
    walk = DirectoryWalk(seed, high=1_000, low=1_000)
    walk.run(100)
    if backed_up:
        walk.back_up()
    walk.run(100)
    before = walk.readable_groups()
    walk.restore()
    walk.settle()
    assert {
        group: manifest
        for group, manifest in before.items()
        if walk.readable_groups().get(group) != manifest
    } == {}


def test_random_walks_cover_moves_losses_and_expiries() -> None:
    """The random walks prove little unless they include moves, lost copies and lease expiries."""
    totals: dict[str, int] = {}
    for seed in range(4):
        walk = DirectoryWalk(seed, restarts=False)
        walk.run(800)
        for name, count in walk.harness.state.counters.items():
            totals[name] = totals.get(name, 0) + count
    required = (
        "moves_committed",
        "moves_aborted",
        "authorities_lost",
        "holds_lost",
        "returns",
        "lapses",
        "sessions_ended",
    )
    assert {name: totals.get(name, 0) for name in required if not totals.get(name)} == {}


def hash_outputs_of_random_events(seed: int) -> str:
    """Return a hash of a random walk's messages, persisted records, trace and counters."""
    walk = DirectoryWalk(seed)
    walk.run(150)
    text = repr(
        (walk.harness.sent, walk.harness.store.frozen(), walk.trace, walk.harness.state.counters)
    )
    return hashlib.sha256(text.encode()).hexdigest()


def test_random_walk_is_independent_of_hash_seed() -> None:
    """The directory must be deterministic (DET-1)."""
    code = (
        "from tests.core.directory.test_directory_walk import hash_outputs_of_random_events as f; "
        "print(f(7))"
    )
    outputs = {
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            timeout=120,
            check=True,
        ).stdout
        for hash_seed in ("0", "4711")
    }
    assert outputs == {hash_outputs_of_random_events(7) + "\n"}


def test_state_copy_is_equal_and_shares_no_dict() -> None:
    walk = DirectoryWalk(3, stores=20, spill=True, remote=0.6)
    walk.run(200)
    state = walk.harness.state
    clone = state.copy()
    assert clone == state
    tables = [
        (name, getattr(state, name), getattr(clone, name))
        for name in (field.name for field in fields(type(state)))
    ]
    outer = [name for name, table, other in tables if type(table) is dict and table is not other]
    assert outer == [name for name, table, _ in tables if type(table) is dict]
    inner = [
        (table[key], other[key])
        for _, table, other in tables
        if type(table) is dict
        for key in table
    ]
    assert not [
        original for original, copied in inner if type(original) is dict and original is copied
    ]
    assert any(type(original) is dict for original, _ in inner)
