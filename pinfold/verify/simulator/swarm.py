"""Swarm testing: each seed turns on a random subset of the features, operations and faults.

A run without some features takes the others to extremes that a run with all of them rarely reaches.
"""

from __future__ import annotations

from typing import Any, Final
from zlib import crc32

from attrs import evolve

from pinfold.core.client.pacing import BreakerLimits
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

RARE_SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "directory": {
        "session_lease_ms_min": 500,
        "session_lease_ms_max": 10_000,
        "window": 33,
        "batch_items": 9,
        "list_max": 2,
        "inventory_parts_max": 64,
        "scan_objects_max": 16,
        "name_chars_max": 40,
        "key_chars_max": 200,
        "group_blocks_max": 6,
        "drain_moves_max": 1,
        "backoff_ms_max": 50,
        "wait_ms_max": 400,
        "max_step_ms": 300,
        "high": [800, 1_000],
        "low": [400, 795],
        "checks": False,
        "learns_reuse": False,
        "weight_size": 0,
        "weight_coldness": 0,
        "weight_recompute": 0,
        "weight_priority": 0,
        "weight_replicas": 0,
    },
    "node": {
        "local_moves_max": 1,
        "local_moves_bytes": 8_192,
        "fetch_chunk": [1, 32],
        "fetch_bytes": 16,
        "fetch_tries_max": 2,
        "stuck_max": 1,
        "request_blocks_max": 6,
        "register_ms_max": 100,
        "release_retry_ms_max": 50,
        "unreadable_limit_ms": 100,
    },
    "client": {
        "calls_max": 12,
        "calls_burst": 5,
        "batch_blocks_max": 3,
        "locate_max": 2,
        "aborts_max": 1,
        "route_attempts": 2,
        "put_attempts": [1, 2],
        "node_attempts": 2,
        "retries_per_s": 20,
        "backoff_max_ms": 20,
        "breaker": BreakerLimits(2, pause_ms=20, pause_max_ms=100, spacing_ms=10, probe_ms=100),
        "write_chunk_bytes": [16, 1_024],
        "read_chunk_bytes": [16, 1_024],
        "write_window": 1,
        "read_window": 1,
        "chunk_blocks_max": 1,
        "flight_bytes_max": [16, 1_024],
    },
    "constants": {
        "client.lanes.INITIAL_WINDOW_BYTES": 1,
        "client.relocation.TRIES_MAX": 2,
        "client.rpc.FLIGHT_REQUESTS_MAX": 2,
        "client.runs.HEAD_BYTES_MAX": 1,
        "directory.context.HOLD_SAMPLE_MAX": 1,
        "directory.handlers.retirement.ABANDONED_MAX": 1,
        "directory.policy.balancing.GROUPS_MAX": 2,
        "directory.policy.balancing.TRANSFERS_MAX": 1,
        "directory.policy.prefetch.IN_FLIGHT_MAX": 1,
        "directory.policy.prefetch.QUEUE_MAX": 2,
        "directory.policy.read_rates.LISTED_CHAINS_MAX": 1,
        "directory.policy.reuse_model.HISTORY_MAX": 4,
        "directory.policy.tenants.TICKETS_MAX": 1,
        "directory.policy.usage.ANNOUNCED_MAX": 2,
        "directory.recovery.scans.LOOKUPS_MAX": 2,
        "node.relaying.RELAYS_MAX": 1,
        "node.tier_space.FLUSH_RETRIES_MAX": 1,
        "node.tiering.PROMOTIONS_MAX": 2,
    },
}
"""Settings that fewer seeds draw, because many low limits at once would let little succeed."""

SPLIT_TABLES: Final = {"directory.machine.SPLIT_INTERVAL_BITS": 2, "split_tables.SPLIT_SIZE": 3}
"""Constants that only together split the tables of a small cluster."""

DELETION_LIMITS: Final = {
    "node.freeing.RUNNING_DELETIONS_MAX": [1, 2],
    "node.freeing.RETRY_TIMERS_MAX": 1,
}
TIER_FEATURES: Final = {
    "tier_watermarks": [(98, 96), (100, 100), (50, 25)],
    "header_slots": 1,
    "overflow": False,
}
"""Further fields of `ClusterShape`, as in `FEATURES`."""


def has_runs(seed: int) -> bool:
    return seed % 4 == 3


def has_stalls(seed: int) -> bool:
    return seed % 3 == 1


def _choose_by_name(seed: int, options: dict[str, Any], percent: int) -> dict[str, Any]:
    """Draw each option from a stream of its own, so that a new one changes no other draw."""
    chosen = {}
    for name, value in options.items():
        rng = Rng(seed * 7919 + crc32(name.encode()))
        if rng.random_below(100) < percent:
            chosen[name] = rng.pick(value) if type(value) is list else value
    return chosen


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
    if has_stalls(shape.seed):
        shape = evolve(shape, bite=1)  # a node's few copies then take several batches
    if rng.random_below(100) < 10:
        shape.settings["constants"] |= SPLIT_TABLES
    for part, options in RARE_SETTINGS.items():
        shape.settings[part] |= _choose_by_name(shape.seed, options, 12)
    shape.settings["constants"] |= _choose_by_name(shape.seed, DELETION_LIMITS, 35)
    if shape.ssd:
        shape.settings["node"] |= _choose_by_name(shape.seed, {"write_behind": True}, 35)
    shape = evolve(shape, **_choose_by_name(shape.seed, TIER_FEATURES, 20))
    # Groups of more than one block are large enough for streams.
    shape.settings["constants"]["client.rpc.STREAMED_BYTES_MIN"] = 32
    return shape
