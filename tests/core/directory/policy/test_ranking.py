"""The directory's eviction ranking, and the reuse model behind the default policy."""

from random import Random

import pytest

from benchmarks.engine_cluster import EngineCluster
from benchmarks.workloads import make_chains_with_changing_working_set, make_zipf_chains
from pinfold.core import commands as commands
from pinfold.core.directory.policy import reuse_model
from pinfold.core.directory.policy.policies import POLICIES
from pinfold.core.ids import State
from pinfold.workloads.cache_model import (
    make_group_ids,
    simulate_ideal_lru,
    simulate_prefix_hit_lengths,
)
from tests.support.directory_harness import N1, DirectoryHarness, group_id_of, make_spec


def force_eviction(world, names):
    """Trigger eviction with a refused `Create`, and return those of `names` that were evicted."""
    world.expect_refusal(commands.Create(make_spec("new"), N1), "NoSpace")
    world.tick()
    return "".join(name for name in names if not world.is_in_state(name, State.LOCAL))


def test_ttl_expires_group_once_unused_and_unheld():
    world = DirectoryHarness(N1)
    for name in "ABC":
        world.put(name, ttl_ms=500)
    hold = world.pin("B")
    world.tick(400)
    world.execute(commands.Unpin(world.pin("C")))
    world.tick(200)
    assert [world.is_in_state(name, State.LOCAL) for name in "ABC"] == [False, True, True]
    assert world.ready.alarm == world.now + 300
    world.execute(commands.Unpin(hold))
    world.tick(300)
    assert world.get_counter("expirations") == 3


@pytest.mark.parametrize(
    ("weights", "expected"),
    [({}, "B"), ({"weight_priority": 0}, "A"), ({"weight_recompute": 10**6}, "A")],
)
def test_cost_policy_weights_are_configurable(weights, expected):
    world = DirectoryHarness(N1, capacity=2, high=1000, low=1000, eviction="cost", **weights)
    world.put("A", priority=1)
    world.put("B", recompute_cost=1)
    assert force_eviction(world, "AB") == expected


def test_custom_policy_receives_current_time(monkeypatch):
    monkeypatch.setitem(
        POLICIES, "mine", lambda candidate, now, _: (abs(now - candidate.last_access_ms - 10),)
    )
    world = DirectoryHarness(N1, capacity=3, high=1000, low=1000, eviction="mine")
    for name in "ABC":
        world.tick(10)
        world.put(name)
    assert force_eviction(world, "ABC") == "B"


def test_groups_that_are_each_others_parent_can_be_evicted():
    world = DirectoryHarness(N1, capacity=3, high=1000, low=1000)
    world.put("A", parent=group_id_of("B"))
    world.put("B", parent=group_id_of("A"))
    world.put("C")
    assert force_eviction(world, "ABC") == "A"


def test_default_eviction_policy_beats_lru_and_matches_predicted_hits():
    chains = [chain[:2] for chain in make_zipf_chains(1_200, 2_000)]
    hits = sum(map(EngineCluster({"n1": 128}).serve_request, chains))
    assert hits >= 1.1 * sum(simulate_ideal_lru(chains, 128))
    assert hits == pytest.approx(
        sum(simulate_prefix_hit_lengths(map(make_group_ids, chains), 128)), rel=0.02
    )


def test_default_policy_stays_near_lru_on_shifting_workload():
    chains = make_chains_with_changing_working_set(3_000, 100, 6, 0)
    assert sum(simulate_prefix_hit_lengths(map(make_group_ids, chains), 1_000)) >= 0.97 * sum(
        simulate_ideal_lru(chains, 1_000)
    )


def test_reuse_model_is_bounded_and_acts_as_lru_without_reuse(monkeypatch):
    monkeypatch.setattr(reuse_model, "HISTORY_MAX", 100)
    model = reuse_model.ReuseModel()
    rng = Random(1)
    for clock in range(0, 10_000, 10):
        model.advance_observation_period(clock, 1_000)
        assert (
            model.observe_request([rng.randbytes(16) for _ in range(10)], [0] * 10) == [(0, 1)] * 10
        )
        assert len(model.history) <= 100
