"""Dense simulator workloads, each of which crosses a few features with a few faults.

The shipped profiles spread their actions over everything, and so need many seeds to reach one rare
combination. These reach it within a few seeds.
"""

from __future__ import annotations

from typing import Any

from pinfold.core import commands
from pinfold.core.client import calls
from pinfold.transport.inproc import Faults
from pinfold.verify.simulator import actions, fault_actions
from pinfold.verify.simulator.drawing import OPERATIONS, call
from pinfold.verify.simulator.run import Failure, build_action_table
from tests.support.simulated_runs import generate_steps, run_steps

STEPS = 300
SHAPE: dict[str, Any] = {
    "nodes": 3,
    "with_store": True,
    "groups": 99,
    "quota": 0,
    "dram": 16,
    "ssd": 16,
    "commit_ms": 0,
    "wire": Faults(delay_ms=(0, 2)),
}
BASE: dict[Any, int] = {
    calls.PutGroup: 10,
    actions.release_hold: 10,
    actions.advance_time_briefly: 12,
}
HOLDS: dict[Any, int] = {
    commands.Pin: 3,
    commands.PinPrefix: 4,
    commands.Ref: 2,
    actions.release_request: 2,
}
OUTAGES: dict[Any, int] = {fault_actions.crash_node: 1, actions.advance_time_by_long_pause: 1}

WORKLOADS: dict[str, tuple[dict[Any, int], dict[str, Any]]] = {
    "commands": (
        HOLDS
        | {commands.Pin: 10, commands.Await: 8, actions.send_command_batch: 3, commands.Locate: 3}
        | {actions.move_group: 14, actions.replicate_group: 4, actions.evict_group: 3}
        | {actions.put_group: 6, actions.get_group: 8, calls.PutGroup: 2}
        | {actions.put_copies: 5},
        {"work_ms": 30, "spread": 6},
    ),
    "outages": (
        HOLDS
        | OUTAGES
        | {actions.put_copies: 8, actions.evict_group: 3, actions.drain_node: 2, commands.Await: 6}
        | {actions.retire_node: 1, actions.move_group: 4, actions.replicate_group: 4}
        | {fault_actions.start_client_with_same_session_name: 1, actions.get_group: 4},
        {"spread": 6},
    ),
    "drains": (
        {
            actions.drain_node: 4,
            actions.put_copies: 6,
            actions.replicate_group: 10,
            commands.Await: 10,
        }
        | {actions.evict_group: 4, calls.PutGroup: 0, actions.put_group: 6, actions.take_ref: 4}
        | {fault_actions.crash_node: 1, actions.advance_time_by_long_pause: 2},
        {"spread": 6, "work_ms": 30, "with_store": False},
    ),
    "replicas": (
        {
            actions.put_group: 6,
            actions.replicate_group: 16,
            actions.drain_node: 4,
            calls.PutGroup: 0,
        }
        | {fault_actions.partition_node: 2, actions.advance_time_by_long_pause: 3},
        {"spread": 6},
    ),
    "returns": (
        {actions.drain_node: 2, actions.put_copies: 10, actions.evict_group: 4, calls.PutGroup: 0}
        | {fault_actions.partition_node: 1, actions.advance_time_by_long_pause: 8},
        {"spread": 6},
    ),
    "reads": (
        {calls.GetGroup: 20, actions.move_group: 8, actions.evict_group: 4, calls.PutGroup: 4},
        {"spread": 6},
    ),
    "explanations": (
        {commands.Explain: 40, actions.release_hold: 2},
        {"spread": 18, "dram": 3, "ssd": 3},
    ),
    "waiting": (
        {calls.PutGroup: 24, commands.Ref: 6, commands.Pin: 6, actions.release_request: 12},
        {"tenant": "u", "spread": 30, "dram": 3, "ssd": 3, "work_ms": 30, "window": 32},
    ),
    "priorities": (
        {calls.PutGroup: 15, actions.release_hold: 30},
        {"spread": 30, "nodes": 1, "dram": 4, "ssd": 12, "eviction": "adaptive", "spill": False},
    ),
    "tenants": (
        HOLDS
        | {commands.SetLimits: 5, commands.Replicate: 6, commands.Locate: 3, commands.Explain: 6}
        | {commands.Batch: 3, fault_actions.start_client_with_same_session_name: 1},
        {"tenant": "u", "spread": 18, "dram": 4, "ssd": 6, "work_ms": 30},
    ),
    "quotas": (
        {commands.SetLimits: 6, commands.Replicate: 6, actions.put_copies: 2},
        {"spread": 18, "dram": 32, "ssd": 32},
    ),
    "pressure": (
        {commands.Explain: 8, commands.Locate: 4, actions.put_copies: 4, commands.Evict: 2}
        | {fault_actions.crash_directory: 1},
        {"spread": 30, "dram": 4, "ssd": 6, "eviction": "adaptive"},
    ),
    "purges": (
        HOLDS | OUTAGES | {commands.Purge: 2, fault_actions.crash_directory: 2},
        {"spread": 30, "bite": 1, "eviction": "adaptive"},
    ),
    "rebuilds": (
        OUTAGES | {actions.put_copies: 8, commands.Purge: 1, fault_actions.crash_directory: 2},
        {"spread": 18, "memory": True},
    ),
    "shutdowns": (
        {fault_actions.stop_node: 4, calls.PutGroup: 20, commands.Evict: 8},
        {"spread": 18, "ssd": 12, "work_ms": 30},
    ),
    "stores": (
        {actions.move_group: 10, calls.GetGroup: 6, commands.Locate: 6, actions.take_ref: 8}
        | {actions.drop_replica: 12, calls.PutGroup: 1, actions.advance_time_by_long_pause: 3}
        | {fault_actions.unmount_disk_or_shared_store: 1},
        {
            "spread": 6,
            "settings": {"directory": {"unreadable_limit_ms": 10}, "node": {}, "client": {}},
        },
    ),
    "hot": (
        {
            actions.create_hot_spot: 2,
            commands.Replicate: 12,
            actions.evict_group: 1,
            calls.PutGroup: 0,
        },
        {"balance_mib_per_s": 1, "dram": 8, "ssd": 8},
    ),
    "unwritable": (
        {fault_actions.make_disk_or_shared_store_read_only: 3, calls.PutGroup: 24}
        | {fault_actions.crash_directory: 1, fault_actions.stop_node: 1, calls.GetGroup: 6},
        {"spread": 30, "nodes": 1, "dram": 6, "ssd": 8, "with_store": False},
    ),
    "commits": ({fault_actions.inject_commit_fault: 4}, {}),
    "rollbacks": (
        {fault_actions.roll_back: 2, fault_actions.stop_node: 2},
        {"spread": 30, "clock_floor": True},
    ),
}
"""By name, the weights of actions and of operations with random arguments, and the cluster."""
POOLS: dict[tuple[str, Any], dict[str, range]] = {
    ("drains", actions.drain_node): {"node": range(1)},
    ("drains", actions.replicate_group): {"goal": range(1)},
    ("drains", fault_actions.crash_node): {"length": range(5, 7)},
    ("stores", actions.move_group): {"goal": range(3, 4)},
    ("stores", fault_actions.unmount_disk_or_shared_store): {
        "tier": range(2, 3),
        "length": range(5, 8),
    },
    ("unwritable", fault_actions.make_disk_or_shared_store_read_only): {
        "tier": range(1, 2),
        "length": range(6, 8),
    },
    ("purges", fault_actions.crash_node): {"length": range(6, 8)},
    ("replicas", actions.put_group): {"place": range(1, 2), "flag": range(1)},
    ("replicas", actions.replicate_group): {"goal": range(1)},
    ("replicas", actions.drain_node): {"node": range(1)},
    ("replicas", fault_actions.partition_node): {
        "node": range(1, 2),
        "kind": range(1),
        "length": range(6, 7),
    },
    ("returns", actions.advance_time_by_long_pause): {"pause": range(100, 600)},
    ("returns", actions.put_copies): {"which": range(1)},
    ("returns", actions.drain_node): {"node": range(1)},
    ("returns", fault_actions.partition_node): {
        "node": range(1),
        "kind": range(1),
        "length": range(5, 7),
    },
    ("commits", fault_actions.inject_commit_fault): {"kind": range(3, 4)},
    ("hot", actions.create_hot_spot): {"flag": range(1)},
}
"""Narrower ranges for the arguments of an action in a workload."""


def run_workload(name: str, seed: int) -> None:
    """Raise the error of a run that fails."""
    weights, shape = WORKLOADS[name]
    table = []
    for kind, weight in (BASE | weights).items():
        if kind in OPERATIONS:
            index = OPERATIONS.index(kind)
            table += build_action_table({call: weight}, operation=range(index, index + 1))
        else:
            table += build_action_table({kind: weight}, **POOLS.get((name, kind), {}))
    outcome = run_steps(seed, generate_steps(seed, STEPS, table), **SHAPE | shape)
    if isinstance(outcome, Failure):
        raise outcome.error
