"""A group's entries in the eviction indexes, and the order in which groups are evicted."""

from itertools import islice
from random import Random

import pytest
from attrs import evolve

from benchmarks.engine_cluster import EngineCluster
from benchmarks.workloads import make_chains_with_changing_working_set, make_zipf_chains
from pinfold.core import commands
from pinfold.core.directory.policy import ranking, reuse_model
from pinfold.core.directory.policy.policies import POLICIES, Candidate
from pinfold.core.directory.state import AccessStats
from pinfold.core.ids import RETIRING, State
from pinfold.core.limits import TenantLimits
from pinfold.workloads.plan.cache_model import (
    make_group_ids,
    simulate_ideal_lru,
    simulate_prefix_hit_lengths,
)
from tests.support.bare_directory import NOW, add_group, change_copy, make_context
from tests.support.directory_harness import (
    N1,
    N2,
    N3,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.state_parts import replace_fields

A, B = group_id_of("A"), group_id_of("B")
ACCESS = AccessStats(7, 100, 3, 40, 4, 2)
LEAF = (0, 40, 7, 2, A)
INNER = (1, -5, 2, A)
QUOTA = (("t", 9),)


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


def make_context_with_group(*nodes, config=None, **spec):
    ctx = make_context(**config or {})
    ctx.state.usage.access[add_group(ctx, "A", *nodes, slots=2, **spec)] = ACCESS
    return ctx


def list_entries(ctx):
    return list(ranking.compute_eviction_index_entries(ctx.state, ctx.config, ctx.state.groups[A]))


def test_recompute_cost_of_a_run_is_that_of_its_chunks():
    state = make_context_with_group(N1, recompute_cost=12).state
    run = evolve(state.groups[A], spec=evolve(state.groups[A].spec, members=(A, B)))
    assert ranking.make_eviction_candidate(state, run).recompute_cost == 24


def test_candidate_has_the_statistics_and_hints_of_its_group():
    ctx = make_context_with_group(N1, N2, ttl_ms=11, recompute_cost=12, priority=13, parent=B)
    expected = Candidate(A, 2, 7, 100, 3, 5, 11, 12, 13, locality=1, parent=B, value=40)
    assert ranking.make_eviction_candidate(ctx.state, ctx.state.groups[A]) == expected
    ctx.state.usage.access.clear()
    unused = evolve(expected, last_touch=0, last_access_ms=0, accesses=0, value=0)
    assert ranking.make_eviction_candidate(ctx.state, ctx.state.groups[A]) == unused
    assert list_entries(ctx)[::2] == [(N1, (0, 0, 0, 2, A)), (N2, (0, 0, 0, 2, A))]
    assert list_entries(ctx)[1] == ((), (11, 2, A))


@pytest.mark.parametrize(
    ("policy", "score", "priority", "expires"),
    [
        ("adaptive", (40, 7), 1, True),
        ("lru", (7,), 0, False),
        ("ttl", (7,), 0, True),
        ("lfu", (3, 7), 0, False),
        ("fifo", (5, 7), 0, False),
        ("cost", (-(2 * 1_000 + 2**50 - 100 - 60_000), 7), 0, False),
        ("custom", (7,), 0, False),
    ],
)
def test_leaf_is_ranked_by_the_policy(monkeypatch, policy, score, priority, expires):
    monkeypatch.setitem(POLICIES, "custom", lambda *_: (99,))
    config = {"eviction": policy, "quotas": QUOTA}
    assert list_entries(make_context_with_group(config=config, ttl_ms=1, priority=1)) == [
        (N1, (0, *score, 2, A)),
        ((N1, "t"), (0, priority, *score, 2, A)),
        *[((), (101, 2, A))] * expires,
    ]


@pytest.mark.parametrize("state", State)
def test_only_a_group_at_rest_is_evictable(state):
    ctx = make_context_with_group()
    ctx.state.groups[A] = evolve(ctx.state.groups[A], state=state)
    assert list_entries(ctx) == [(N1, LEAF)] * (state in (State.LOCAL, State.REMOTE))


@pytest.mark.parametrize(
    ("node", "tables", "rank"),
    [
        (N1, {"children": {A: 1}}, INNER),
        (N1, {"children": {A: 1}, "offloaded": {A: 1}}, LEAF),
        (N1, {"children": {A: 2}, "offloaded": {A: 1}}, INNER),
        (STORE, {"children": {A: 1}, "offloaded": {A: 1}}, INNER),
        (STORE, {}, LEAF),
        (N1, {"extending": {A: 1}}, INNER),
        (N1, {"fresh": {A: 9}}, LEAF),
    ],
)
def test_children_protect_their_parent_unless_they_are_offloaded(node, tables, rank):
    ctx = make_context_with_group(node)
    ctx.state = replace_fields(ctx.state, **tables)
    assert list_entries(ctx) == [(node, rank)]


@pytest.mark.parametrize(
    ("tables", "is_indexed"),
    [
        ({"has_priorities": True}, False),
        ({"has_priorities": False}, False),
        ({"tenants": {"t": TenantLimits("t", quota_bytes=4_096)}}, True),
        ({"tenants": {"u": TenantLimits("u", quota_bytes=4_096)}}, False),
    ],
)
def test_absent_copy_is_only_in_the_index_of_a_quota(tables, is_indexed):
    ctx = make_context_with_group()
    change_copy(ctx, A, 0, absent=True)
    ctx.state = replace_fields(ctx.state, children={A: 1}, offloaded={A: 1}, **tables)
    assert list_entries(ctx) == [((N1, "t"), (1, 0, -5, 2, A))] * is_indexed


@pytest.mark.parametrize(
    ("nodes", "pinned", "changes", "evictable"),
    [
        ((N1,), 0, {}, []),
        ((N1, N2), None, {}, [N1, N2]),
        ((N1, N2), 0, {}, [N2]),
        ((N1, N2), 1, {}, []),
        ((N1, N2), 1, {1: {"role": RETIRING}}, [N1]),
        ((N1, N2, N3), None, {1: {"absent": True}}, [N1, N3]),
        ((N1, N2), None, {0: {"absent": True}}, []),
    ],
)
def test_pinned_or_last_readable_copy_is_not_evictable(nodes, pinned, changes, evictable):
    ctx = make_context_with_group(*nodes)
    for index, fields in changes.items():
        change_copy(ctx, A, index, **fields)
    if pinned is not None:
        ctx.state.pinned[ctx.state.copies[A][pinned].id] = 1
    assert list_entries(ctx) == [(node, LEAF) for node in evictable]


def test_replica_of_a_referenced_group_is_evictable_but_last_if_fresh():
    ctx = make_context_with_group(N1, N2, config={"quotas": QUOTA}, priority=3)
    ctx.state.referred[A] = 1
    assert list_entries(ctx) == [(N2, LEAF), ((N2, "t"), (0, 3, 40, 7, 2, A))]
    ctx.state.loader.fresh[A] = 9
    assert list_entries(ctx) == [(N2, (1, 9, 2, A)), ((N2, "t"), (1, 3, 9, 2, A))]


@pytest.mark.parametrize(("promised", "rank"), [(1, LEAF), (2, INNER)])
def test_promised_replica_ranks_like_its_owner_but_expires_only_once(promised, rank):
    ctx = make_context_with_group(N1, N2, ttl_ms=5)
    ctx.state.groups[A] = evolve(ctx.state.groups[A], wanted_copies=promised)
    ctx.state.children[A] = 1
    assert list_entries(ctx) == [(N1, INNER), ((), (105, 2, A)), (N2, rank)]


def test_refresh_follows_changes_and_agrees_with_a_rebuild():
    ctx = make_context_with_group(N1, N2)
    state = ctx.state
    other = (0, 0, 0, 3, add_group(ctx, "B", slots=3))
    rebuilt = state.copy()
    ranking.rebuild_ranks(rebuilt, ctx.config)
    state.ranking.unranked = {group_id_of("gone"): None, A: None, B: None}
    assert [ranking.evictable_slots(ctx, node) for node in (N1, N2, N3)] == [5, 2, 0]
    assert state == rebuilt
    assert state.ranking.eviction_order == {N1: [[other, LEAF]], N2: [[LEAF]]}
    del state.groups[A]
    state.ranking.unranked[A] = None
    assert [ranking.peek_next_victim(ctx, node) for node in (N1, N2)] == [other, None]
    assert (
        state.ranking.ranks,
        state.ranking.eviction_order,
        state.ranking.evictable,
        state.ranking.unranked,
    ) == (
        {B: ((N1, other),)},
        {N1: [[other]]},
        {N1: 3},
        {},
    )


def take_victims(ctx, limit=None):
    """Return the prefixes of the next victims, deleting each before the next is taken."""
    ranking.rebuild_ranks(ctx.state, ctx.config)
    names = []
    for rank in islice(ranking.iter_victims(ctx, N1), limit):
        names.append(ctx.state.groups.pop(rank[-1]).spec.key.prefix)
        ctx.state.ranking.unranked[rank[-1]] = None
    return names


@pytest.mark.parametrize(
    ("groups", "expected"), [(4, [3, 2, 1, 4]), (300, [*range(256, 239, -1), 273])]
)
def test_custom_policy_takes_a_sixteenth_of_the_256_coldest_leaves(monkeypatch, groups, expected):
    def score_newest_first(candidate, now_ms, weights):
        assert (now_ms, weights) == (NOW, ctx.config.weights)
        return (-candidate.last_touch,)

    monkeypatch.setitem(POLICIES, "custom", score_newest_first)
    ctx = make_context(eviction="custom")
    for number in range(1, groups + 1):
        group = add_group(ctx, str(number), slots=2)
        ctx.state.usage.access[group] = AccessStats(number, 0, 0, 0, 0, 0)
    ctx.state.children[group] = 1
    assert take_victims(ctx, 18) == list(map(str, expected))


@pytest.mark.parametrize(
    ("policy", "other", "children", "expected"),
    [
        ("adaptive", {"priority": 1}, {}, "BA"),
        ("adaptive", {"priority": 2}, {}, "AB"),
        ("adaptive", {"tenant": "u"}, {}, "AB"),
        ("adaptive", {}, {B: 1}, "AB"),
        ("lru", {}, {}, "AB"),
    ],
)
@pytest.mark.parametrize("nodes", [(N1,), (N2, N1)])
def test_lower_priority_leaf_of_the_same_tenant_is_evicted_first(
    nodes, policy, other, children, expected
):
    ctx = make_context_with_group(*nodes, config={"eviction": policy}, priority=2)
    state = ctx.state
    state.usage.access[add_group(ctx, "B", **other)] = AccessStats(17, 200, 13, 50, 14, 12)
    state.prioritized = {"t": 1}
    state.ranking.on_first_priority()
    state.children = children
    assert "".join(take_victims(ctx)) == expected
    assert state.usage.access[A] == ((17, 100, 3, 50, 4, 2) if expected == "BA" else ACCESS)


def test_spared_group_takes_the_position_of_its_substitute():
    ctx = make_context_with_group(priority=2)
    ctx.state.prioritized["t"] = 1
    ctx.state.usage.access[add_group(ctx, "B", priority=1)] = AccessStats(17, 0, 0, 50, 0, 0)
    ctx.state.usage.access[add_group(ctx, "C", tenant="u")] = AccessStats(9, 0, 0, 45, 0, 0)
    ranking.rebuild_ranks(ctx.state, ctx.config)
    assert next(ranking.iter_victims(ctx, N1)) == (0, 50, 17, 1, B)
    assert ranking.peek_next_victim(ctx, N1)[-1] == group_id_of("C")
