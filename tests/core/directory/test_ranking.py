"""The directory's eviction ranking, and the reuse model behind the default policy."""

from random import Random

import pytest

from benchmarks.workloads import shifting, zipf
from pinfold.core import commands as c
from pinfold.core.directory.policy import reuse_model
from pinfold.core.directory.policy.policies import POLICIES
from pinfold.core.ids import State
from pinfold.workloads.cache_model import make_group_ids, model_exact_lru, model_usable_hits
from pinfold.workloads.hit_rate import EngineCluster
from tests.support.directory_harness import N1, World, id_of, spec_of


def victim(world, names):
    """Trigger eviction with a refused `Create`, and return those of `names` that were evicted."""
    world.refused(c.Create(spec_of("new"), N1), "NoSpace")
    world.tick()
    return "".join(name for name in names if not world.is_in(name, State.LOCAL))


def test_a_ttl_expires_a_group_once_it_is_unused_and_unheld():
    world = World(N1)
    for name in "ABC":
        world.put(name, ttl_ms=500)
    hold = world.pin("B")
    world.tick(400)
    world.do(c.Unpin(world.pin("C")))
    world.tick(200)
    assert [world.is_in(name, State.LOCAL) for name in "ABC"] == [False, True, True]
    assert world.ready.alarm == world.now + 300
    world.do(c.Unpin(hold))
    world.tick(300)
    assert world.counter("expirations") == 3


@pytest.mark.parametrize(
    ("weights", "expected"),
    [({}, "B"), ({"weight_priority": 0}, "A"), ({"weight_recompute": 10**6}, "A")],
)
def test_the_weights_of_the_cost_policy_are_settings(weights, expected):
    world = World(N1, capacity=2, high=1000, low=1000, eviction="cost", **weights)
    world.put("A", priority=1)
    world.put("B", recompute_cost=1)
    assert victim(world, "AB") == expected


def test_a_users_policy_gets_the_real_time(monkeypatch):
    monkeypatch.setitem(POLICIES, "mine", lambda one, now, _: (abs(now - one.last_access_ms - 10),))
    world = World(N1, capacity=3, high=1000, low=1000, eviction="mine")
    for name in "ABC":
        world.tick(10)
        world.put(name)
    assert victim(world, "ABC") == "B"


def test_a_cycle_of_parents_does_not_escape_eviction():
    world = World(N1, capacity=3, high=1000, low=1000)
    world.put("A", parent=id_of("B"))
    world.put("B", parent=id_of("A"))
    world.put("C")
    assert victim(world, "ABC") == "A"


def test_the_directory_beats_lru_and_agrees_with_the_planning_model():
    chains = [chain[:2] for chain in zipf(1_200, 2_000)]
    hits = sum(map(EngineCluster({"n1": 128}).serve_request, chains))
    assert hits >= 1.1 * sum(model_exact_lru(chains, 128))
    assert hits == pytest.approx(sum(model_usable_hits(map(make_group_ids, chains), 128)), rel=0.02)


def test_the_policy_stays_near_lru_where_there_is_nothing_to_learn():
    chains = shifting(3_000, 100, 6, 0)
    assert sum(model_usable_hits(map(make_group_ids, chains), 1_000)) >= 0.97 * sum(
        model_exact_lru(chains, 1_000)
    )


def test_the_model_is_bounded_and_is_lru_without_reuse(monkeypatch):
    monkeypatch.setattr(reuse_model, "HISTORY_MAX", 100)
    model, chance = reuse_model.ReuseModel(), Random(1)
    for clock in range(0, 10_000, 10):
        model.advance_epoch(clock, 1_000)
        assert (
            model.observe_request([chance.randbytes(16) for _ in range(10)], [0] * 10)
            == [(0, 1)] * 10
        )
        assert len(model.history) <= 100
