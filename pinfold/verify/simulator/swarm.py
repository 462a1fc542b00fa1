"""Swarm testing: each seed turns on a random subset of the features, operations and faults.

A run without some features takes the others to extremes that a run with all of them rarely reaches.
"""

from __future__ import annotations

from typing import Any, Final

from attrs import evolve

from pinfold.core.client.state import Degradation
from pinfold.verify.simulator.config import ClusterShape, Rng

FEATURES: Final[dict[str, tuple[Any, ...]]] = {
    "hbm": (6,),
    "dram": (16, 32),
    "ssd": (0, 24),
    "bite": (1, 2),
    "quota": (6, 30),
    "balance_mib_per_s": (0, 1, 1),
    "memory": (True,),
    "drift": (True,),
    "tenant": ("t", "u"),
    "clock_floor": (True,),
    "eviction": ("adaptive",),
}
"""Fields of `ClusterShape`, with the values that turn a feature on."""

SETTINGS: Final[dict[str, dict[str, tuple[Any, ...]]]] = {
    "directory": {
        "node_forget_ms": (500,),
        "absent_limit_ms": (600,),
        "unreadable_limit_ms": (500,),
        "session_holds_max": (4,),
        "locate_groups_max": (5,),
        "list_look_max": (2,),
        "waiters_max": (4,),
        "purges_max": (4,),
        "spill_moves_max": (1,),
    },
    "node": {
        "promote": (False,),
        "tenant": ("t",),
        "host": ("h0",),
        "scrub_ms": (1_000,),
        "inventory_part": (1,),
        "jobs_max": (1, 2),
        "reads_max": (2,),
        "writes_max": (2,),
        "guards_max": (4,),
        "copies_max": (6,),
        "fetches_bytes_max": (16,),
    },
    "client": {
        "degradation": tuple(Degradation),
        "near": ("n1",),
        "host": ("h0",),
        "keep_session": (True,),
        "wait_joined": (False,),
        "calls_per_s": (5,),
        "routes_max": (2,),
        "peers_max": (2,),
        "retries_burst": (1,),
    },
}
"""Settings of the state machines, mostly limits that are low enough to be reached."""


def turn_on_random_features(shape: ClusterShape) -> ClusterShape:
    rng = Rng(shape.seed * 7919 + 2)

    def choose(options: dict[str, tuple[Any, ...]], one_in: int) -> dict[str, Any]:
        return {
            name: rng.pick(each) for name, each in options.items() if not rng.random_below(one_in)
        }

    return evolve(
        shape,
        groups=rng.pick((6, 16, 99, 99)),
        spread=rng.pick((12, 18, 30)),
        settings={machine: choose(options, 5) for machine, options in SETTINGS.items()},
        **choose(FEATURES, 3),
    )
