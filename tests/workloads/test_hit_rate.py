"""A full cluster with default settings gives about as many usable hits as one ideal LRU cache."""

from itertools import count, islice
from random import Random

import pytest

from benchmarks.engine_cluster import ENGINE, EngineCluster
from pinfold.core import commands as commands
from pinfold.core.client.calls import Do
from pinfold.core.directory.state import StoreSpec
from pinfold.workloads.plan.cache_model import simulate_ideal_lru

FOUR_NODES = dict.fromkeys(("n1", "n2", "n3", "n4"), 100)
HEAD = ["system 0", "system 1", "system 2"]


def make_prompt(name, length=8):
    return [f"{name}/{i}" for i in range(length)]


def generate_conversations(shared_prefix=(), active_count=24):
    """Yield prompts endlessly. Each conversation grows by three chunks per turn, for four turns."""
    rng = Random(1)
    names = count(active_count)
    turns = [[name, 0] for name in range(active_count)]
    while True:
        conversation = rng.choice(turns)
        conversation[:] = (
            (next(names), 1) if conversation[1] == 4 else (conversation[0], conversation[1] + 1)
        )
        yield [*shared_prefix, *make_prompt(conversation[0], 3 * conversation[1])]


def serve_requests(cluster, stream, requests):
    chains = list(islice(stream, requests))
    return chains, sum(map(cluster.serve_request, chains))


def count_ideal_lru_hits(warmup_chains, chains, capacity):
    return sum(list(simulate_ideal_lru(warmup_chains + chains, capacity))[len(warmup_chains) :])


def lose_node(cluster):
    cluster.crash_node("n1")
    del cluster.capacities["n1"]


def restart_directory(cluster):
    cluster.advance(1_000)
    cluster.crash_directory()
    cluster.start_directory()


def drain_node(cluster):
    cluster.call(ENGINE, Do(commands.Drain("n1")))
    cluster.advance(2_000)
    assert "n1" not in cluster.state.copies_at
    del cluster.capacities["n1"]


def add_small_node(cluster):
    cluster.capacities["n5"] = 20
    cluster.start_node("n5")


def shrink_node(cluster):
    cluster.capacities["n1"] = 40
    cluster.restart_node("n1")


def partition_node(cluster):
    member = cluster.members.pop("node/n1")
    cluster.advance(5_000)
    assert not cluster.state.nodes["n1"].alive
    cluster.members["node/n1"] = member


# Maps each cluster change to the function that applies it, and to the minimum hit count right
# afterward as a fraction of an ideal LRU cache's.
EVENTS = {
    "lost node": (lose_node, 0.8),
    "restarted node": (lambda cluster: cluster.restart_node("n1"), 0.8),
    "smaller node": (shrink_node, 0.8),
    "partitioned node": (partition_node, 0.95),
    "restarted directory": (restart_directory, 0.95),
    "drain": (drain_node, 0.95),
    "added node": (add_small_node, 0.95),
}


@pytest.mark.parametrize("name", EVENTS)
def test_usable_hits_stay_near_an_ideal_lru(name):
    event, share = EVENTS[name]
    cluster = EngineCluster(FOUR_NODES)
    stream = generate_conversations(HEAD)
    before, hits = serve_requests(cluster, stream, 200)
    assert cluster.state.counters["evictions"] > 100
    assert hits >= 0.95 * count_ideal_lru_hits([], before, 400)
    event(cluster)
    cluster.advance(8_000)
    for requests, least in ((40, share), (120, 0.95)):
        chains, hits = serve_requests(cluster, stream, requests)
        assert hits >= least * count_ideal_lru_hits(
            before, chains, sum(cluster.capacities.values())
        )
        before += chains
    assert cluster.failed_stores == cluster.state.counters.get("refused_NoSpace", 0) == 0
    cluster.check()


@pytest.mark.parametrize("head", [(), HEAD], ids=["distinct", "common head"])
def test_losing_one_of_four_nodes_loses_about_a_quarter_of_hits(head):
    cluster = EngineCluster(FOUR_NODES)
    chains = {
        chain[len(head)]: chain
        for chain in serve_requests(cluster, generate_conversations(head), 300)[0]
    }.values()
    usable = [
        sum(max(0, cluster.usable_prefix_length(chain, lost) - len(head)) for chain in chains)
        for lost in ("", *FOUR_NODES)
    ]
    assert usable[0] >= 380, "nearly all cached chunks must be usable"
    assert min(usable[1:]) >= 0.65 * usable[0]


@pytest.mark.parametrize(
    "sizes", [(320, 40), (192, 96, 48, 24), (250, *[10] * 11)], ids=["8:1", "8:4:2:1", "12 nodes"]
)
def test_nodes_of_unequal_capacity_together_keep_the_newest_prompts(sizes):
    cluster = EngineCluster({f"n{i}": size for i, size in enumerate(sizes)})
    chains, _ = serve_requests(cluster, map(make_prompt, count()), 100)
    assert sum(map(cluster.usable_prefix_length, chains[-45:])) >= 0.9 * 360


def test_prompts_with_a_common_prefix_are_spread_over_all_nodes():
    cluster = EngineCluster(FOUR_NODES)
    serve_requests(cluster, (HEAD + make_prompt(name, 4) for name in count()), 24)
    assert max(cluster.state.used.values()) <= 30


def test_puts_prefer_the_local_node_and_overflow_to_other_nodes():
    cluster = EngineCluster(FOUR_NODES, host="n3")
    stream = map(make_prompt, count())
    serve_requests(cluster, stream, 10)
    assert cluster.state.used == {"n3": 80}
    chains, _ = serve_requests(cluster, stream, 100)
    assert sum(map(cluster.usable_prefix_length, chains[-50:])) >= 0.9 * 400


@pytest.mark.parametrize("step", [7, 256])
def test_prompt_larger_than_a_node_fits_in_full_cluster(step):
    cluster = EngineCluster(FOUR_NODES)
    serve_requests(cluster, map(make_prompt, count()), 55)
    cluster.serve_request(make_prompt("long", 330), step=step)
    cluster.advance(2_000)
    assert cluster.usable_prefix_length(make_prompt("long", 330)) == 330


@pytest.mark.parametrize("step", [8, 256])
def test_prompt_larger_than_the_cache_keeps_its_first_chunks_cached(step):
    cluster = EngineCluster({"n1": 100})
    cluster.serve_request(make_prompt("long", 300), step=step)
    assert cluster.usable_prefix_length(make_prompt("long", 300)) >= 80


LIMITS = {
    "capacity": ({"n1": 400}, {}, {}),
    "quota": ({"n1": 2_000}, {"quotas": (("*", 400),)}, {}),
    "groups_max": ({"n1": 2_000}, {"groups_max": 400}, {}),
    "copies_max": ({"n1": 2_000}, {}, {"copies_max": 400}),
}


@pytest.mark.parametrize("limit", LIMITS)
def test_reaching_any_capacity_limit_evicts_a_chain_from_its_tail(limit):
    nodes, settings, node_settings = LIMITS[limit]
    cluster = EngineCluster(nodes, **settings)
    cluster.node_settings = node_settings
    cluster.restart_node("n1")
    cluster.advance(5_000)
    old, new = make_prompt("old", 300), make_prompt("new", 200)
    cluster.serve_request(old, step=32)
    cluster.serve_request(new, step=32)
    assert (cluster.usable_prefix_length(new), cluster.failed_stores) == (200, 0)
    assert (
        180
        <= cluster.usable_prefix_length(old)
        == sum(map(bool, cluster.nodes_storing_chunks(old)))
        <= 200
    )


@pytest.mark.parametrize("event", [drain_node, restart_directory])
def test_hot_prompts_outlive_newer_cold_ones(event):
    cluster = EngineCluster(FOUR_NODES)
    stream = map(make_prompt, count())
    hot = serve_requests(cluster, stream, 48)[0][:12]
    assert sum(map(cluster.serve_request, hot)) == 96
    event(cluster)
    cluster.advance(2_000)
    serve_requests(cluster, stream, 15)
    assert sum(map(cluster.usable_prefix_length, hot)) == 96


def test_full_node_spills_whole_chains_to_the_shared_store():
    cluster = EngineCluster({"n1": 100}, stores=(StoreSpec("s1", 1_000),), spill=True)
    chains = [make_prompt(name) for name in range(40)]
    for chain in chains:
        cluster.serve_request(chain)
        cluster.advance(5)
    assert sum(map(cluster.usable_prefix_length, chains)) == 320
    assert cluster.nodes_storing_chunks(chains[0]) == [{"s1"}] * 8
    assert "puts_deferred" not in cluster.state.counters


def test_eviction_priority_applies_only_within_a_tenant():
    cluster = EngineCluster({"n1": 120})
    cluster.serve_request(make_prompt("important"), priority=1)
    for name in range(20):
        cluster.serve_request(make_prompt(name))
        cluster.serve_request(make_prompt(name), tenant="greedy", priority=1_000)
    assert cluster.usable_prefix_length(make_prompt("important")) == 8
    assert (
        48
        <= sum(group.spec.key.tenant == "greedy" for group in cluster.state.groups.values())
        <= 64
    )
