"""Swarm testing: each seed turns on a random subset of the features, operations and faults.

A run without some features takes the others to extremes that a run with all of them rarely reaches.
"""

from __future__ import annotations

from typing import Any, Final

from attrs import evolve

from pinfold.core.client.state import Degradation
from pinfold.core.directory.policy.policies import score_by_learned_reuse
from pinfold.verify.simulator.config import ClusterShape, Rng

FEATURES: Final[dict[str, Any]] = {
    "nodes": 3,
    "with_store": True,
    "hbm": 6,
    "dram": [16, 32],
    "ssd": [0, 4, 24],
    "bite": [1, 2],
    "quota": [0, 6, 30],
    "balance_mib_per_s": [0, 1, 1, 1],
    "memory": [False, True],
    "drift": True,
    "tenant": ["", "t", "u"],
    "clock_floor": True,
    "eviction": "adaptive",
    "placement": "affinity",
    "batch_sent_max": 3,
}
"""Fields of `ClusterShape`, with the value that turns a feature on, or a list of choices."""

SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "directory": {
        "node_forget_ms": 500,
        "absent_limit_ms": 600,
        "unreadable_limit_ms": 500,
        "session_holds_max": 4,
        "locate_groups_max": 5,
        "list_look_max": 2,
        "waiters_max": 4,
        "purges_max": 1,
        "spill_moves_max": 1,
        "client_sessions_max": 4,
        "sessions_max": 8,
        "check_all_every": 50,
    },
    "node": {
        "promote": False,
        "tenant": "t",
        "host": "h0",
        "group_slots": [0, 2],
        "scrub_ms": 1_000,
        "inventory_part": 1,
        "jobs_max": 1,
        "reads_max": 2,
        "writes_max": 2,
        "guards_max": 2,
        "copies_max": 6,
        "fetches_bytes_max": 16,
        "unheard_max": 1,
        "reads_told_max": 1,
        "failed_spills_max": 1,
    },
    "client": {
        "degradation": list(Degradation)[1:],
        "near": "n1",
        "host": "h0",
        "keep_session": True,
        "wait_joined": False,
        "calls_per_s": 5,
        "routes_max": 2,
        "peers_max": 2,
        "retries_burst": 1,
        "queue_max": 6,
        "holds_max": 8,
        "background_ms": 700,
    },
    "constants": {
        "client.call_lifecycle.REPLICATING_MAX": 1,
        "client.slow_nodes.SAMPLE_BYTES_MIN": 1,
        "directory.policy.balancing.COOLING_INTERVALS": 0,
        "directory.policy.placement.SAMPLE_SIZE": [2, 8],
        "directory.policy.placement.SHARED_PREFIX_CHILDREN": [1, 2],
        "directory.policy.ranking.INDEXED_POLICIES": (score_by_learned_reuse,),
        "directory.policy.read_rates.READ_COST_MIN": [512, 4_096],
        "directory.policy.reuse_model.PERIOD_MIN": 1,
        "directory.policy.reuse_model.PRIOR_REQUESTS": 1,
        "directory.policy.shared_prefixes.COPIES_PER_TICK": 1,
        "directory.recovery.adoption.IDENTIFY_PAGE_MAX": 1,
        "node.freeing.SCAN_REPORT_OBJECTS_MAX": 2,
        "node.io.SCRUB_BATCH": 1,
    },
}
"""Settings and constants of the core, mostly limits that are low enough to be reached."""

SPLIT_TABLES: Final = {"directory.machine.SPLIT_INTERVAL_BITS": 2, "split_tables.SPLIT_SIZE": 3}
"""Constants that only together split the tables of a small cluster."""


def has_runs(seed: int) -> bool:
    return seed % 4 == 3


def turn_on_random_features(shape: ClusterShape) -> ClusterShape:
    rng = Rng(shape.seed * 7919 + 2)

    def choose(options: dict[str, Any], percent: int) -> dict[str, Any]:
        on = [(name, each) for name, each in options.items() if rng.random_below(100) < percent]
        return {name: rng.pick(each) if type(each) is list else each for name, each in on}

    shape = evolve(
        shape,
        groups=rng.pick((6, 16, 99, 99)),
        streams=shape.seed % 13 == 5,
        spread=rng.pick((12, 18, 30)),
        settings={
            part: choose(each, 70 if part == "constants" else 25) for part, each in SETTINGS.items()
        },
        **choose(FEATURES, 50),
    )
    if rng.random_below(100) < 10:
        shape.settings["constants"] |= SPLIT_TABLES
    # Groups of more than one block are large enough for streams.
    shape.settings["constants"]["client.rpc.STREAMED_BYTES_MIN"] = 32
    return shape
