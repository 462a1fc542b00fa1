"""Simulated runs whose actions and cluster a test chooses."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from attrs import evolve

from pinfold.verify.simulator.config import Rng, choose_cluster_config_for_seed
from pinfold.verify.simulator.model import Run
from pinfold.verify.simulator.run import (
    PROFILES,
    ActionGenerator,
    ActionTable,
    Failure,
    Step,
    build_action_table_for_profile,
    make_initial_steps,
    run_simulation,
)


def generate_steps(seed: int, count: int, table: ActionTable | None = None) -> list[Step]:
    """Return a seed's first `count` actions, drawn from `table` or else the profile `mixed`."""
    generator = ActionGenerator(
        Rng(seed), table or build_action_table_for_profile(seed, PROFILES["mixed"])
    )
    steps = make_initial_steps()
    return [*steps, *(generator.next_action() for _ in range(count - len(steps)))]


def run_steps(seed: int, steps: Sequence[Step], **changes: Any) -> Run | Failure:
    """Run `steps` and then quiesce. `changes` overrides fields of the seed's cluster shape."""
    return run_simulation(
        seed, evolve(choose_cluster_config_for_seed(seed), **changes), lambda run: iter(steps)
    )
