"""Tests that the simulator detects each of these shipped mutants within a few seeds.

If no seed detects one, the simulator lacks a check or an action.
"""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core.errors import InvariantViolation
from pinfold.transport.inproc import Faults
from pinfold.verify.mutants import planted
from pinfold.verify.simulator import actions as actions
from pinfold.verify.simulator import fault_actions as fault_actions
from pinfold.verify.simulator.actions import Action
from pinfold.verify.simulator.config import NETWORK_FAULT_LEVELS
from pinfold.verify.simulator.run import ActionTable, Failure, build_action_table
from tests.support.simulated_runs import generate_steps, run_steps

SEEDS_MAX = 40
STEPS = 150

LOSSY_NETWORK = Faults(loss=0.1, duplicate=0.3, reorder=0.5, reorder_ms=800, delay_ms=(0, 20))
DELAYED_NETWORK = Faults(duplicate=0.3, reorder=0.6, reorder_ms=3_000, delay_ms=(0, 20))
"""Network faults that delay a node's messages until well after the node has restarted."""
FREQUENT_INVENTORIES: dict[str, Any] = {"wire": NETWORK_FAULT_LEVELS[2], "inventory_ms": 60}
_BASE_WEIGHTS: dict[Action, int] = {
    actions.put_group: 8,
    actions.release_request: 3,
    actions.advance_time_briefly: 12,
}

TARGETED_RUNS: dict[str, tuple[ActionTable, dict[str, Any]]] = {
    "orders_under_any_number": (
        build_action_table(_BASE_WEIGHTS | {actions.move_group: 6, actions.evict_group: 2}),
        {"wire": LOSSY_NETWORK},
    ),
    "absence_always_counts": (
        build_action_table(
            _BASE_WEIGHTS
            | {actions.move_group: 6, actions.replicate_group: 6, actions.evict_group: 2}
        ),
        FREQUENT_INVENTORIES,
    ),
    "reports_of_any_incarnation": (
        build_action_table(
            _BASE_WEIGHTS | {actions.replicate_group: 4, fault_actions.crash_node: 4},
            length=range(1, 3),
        ),
        {"wire": DELAYED_NETWORK, "inventory_ms": 60},
    ),
    "cancelled_calls_are_over_at_once": (
        build_action_table(
            {
                actions.put_group: 12,
                actions.cancel_call: 12,
                actions.advance_time_briefly: 4,
                actions.release_request: 2,
            },
            length=range(2),
        ),
        {"wire": LOSSY_NETWORK},
    ),
    "freeing_comes_back": (
        build_action_table(
            {
                actions.put_group: 8,
                actions.release_request: 3,
                actions.advance_time_briefly: 6,
                actions.move_group: 14,
                actions.cancel_move: 4,
            }
        ),
        {},
    ),
}
"""The action weights and cluster settings that reach a mutant quickly, by mutant name.

Only mutants for which the default actions would need many seeds have an entry.
"""

MUTANTS = (
    *TARGETED_RUNS,
    "unknown_copies_stay",
    "free_ignores_guards",
    "evicts_ignore_pins",
    "holds_outlive_sessions",
    "commands_apply_twice",
)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_simulator_detects_mutant(mutant: str) -> None:
    action_table, changes = TARGETED_RUNS.get(mutant, (None, {}))
    with planted(mutant):
        for seed in range(SEEDS_MAX):
            outcome = run_steps(seed, generate_steps(seed, STEPS, action_table), **changes)
            if isinstance(outcome, Failure):
                assert isinstance(outcome.error, InvariantViolation), (
                    f"seed {seed}: {outcome.error!r}"
                )
                return
    pytest.fail(f"the mutant survived {SEEDS_MAX} seeds", pytrace=False)
