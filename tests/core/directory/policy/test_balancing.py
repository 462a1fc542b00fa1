"""Replication of frequently read chains, load balancing, and puts with several copies.

The tests run the real state machines in virtual time.
"""

from collections import Counter

import pytest

from benchmarks.engine_cluster import ENGINE, EngineCluster, make_cache_keys
from pinfold.client import calls
from pinfold.core import commands as commands
from pinfold.core.client.calls import Ask, Do, Done, GetGroup
from pinfold.core.client.routes import is_copy_current
from pinfold.core.directory import invariants
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy import read_rates
from pinfold.core.directory.policy.balancing import automatic_replicas_of
from pinfold.core.ids import group_id
from pinfold.core.requests import HaveRead

NODES = ("n1", "n2", "n3", "n4")
HOT = range(6)


def group_ids_of(chain):
    return tuple(map(group_id, make_cache_keys(chain)))


def make_full_cluster(chain=HOT, size=60, **settings):
    cluster = EngineCluster(dict.fromkeys(NODES, size), **settings)
    for number in range(size // 2):
        cluster.serve_request([(number, at) for at in range(10)])
    assert cluster.state.counters["evictions"]
    cluster.serve_request(chain, node="n1")
    return cluster


def read_chain(cluster, chain, seconds, reads_per_second=10, **options):
    """Read `chain` repeatedly, and return the number of reads that each node served."""
    served = Counter()
    for _ in range(seconds * reads_per_second):
        served.update(
            cluster.call(ENGINE, GetGroup(group, request="r", **options)).value.route.node
            for group in group_ids_of(chain)
        )
        cluster.advance(1_000 // reads_per_second)
    return served


@pytest.fixture
def cluster_with_replicated_hot_chain():
    """A full cluster whose hot chain has been replicated to every node."""
    cluster = make_full_cluster(balance_mib_per_s=4)
    read_chain(cluster, HOT, 4)
    assert cluster.nodes_storing_chunks(HOT) == [set(NODES)] * len(HOT)
    return cluster


@pytest.mark.parametrize("keep_pin", [False, True])
def test_hot_chain_is_served_by_all_nodes(keep_pin):
    cluster = make_full_cluster()
    read_chain(cluster, HOT, 5, 50)
    served = read_chain(cluster, HOT, 1, 50, keep_pin=keep_pin)
    assert max(served.values()) <= 0.4 * served.total()
    invariants.check_all(cluster.state, cluster.config.directory)


@pytest.mark.parametrize("settings", [{}, {"balance_mib_per_s": 0}])
def test_light_load_or_disabled_balancing_adds_no_replica(settings):
    cluster = make_full_cluster(**settings)
    assert set(read_chain(cluster, HOT, 6)) == {"n1"}


def test_shared_memory_reads_show_in_status_but_trigger_no_replication():
    cluster = make_full_cluster()
    for _ in range(20):
        cluster.tell(
            "node/n1",
            HaveRead(
                ENGINE,
                tuple((cluster.state.copies[group][0].id, 500) for group in group_ids_of(HOT)),
            ),
        )
        cluster.advance(500)
    [chain] = cluster.call(ENGINE, Ask(commands.Status("", ""))).value.hottest
    assert (chain.head, chain.groups, chain.nodes) == (group_ids_of(HOT)[0], len(HOT), ("n1",))
    assert 900 < chain.reads_per_s <= 1_000


def test_tenant_sees_only_its_own_hot_chains(cluster_with_replicated_hot_chain):
    contexts = [
        StepContext(
            cluster_with_replicated_hot_chain.state,
            cluster_with_replicated_hot_chain.config.directory,
            0,
            tenant=tenant,
        )
        for tenant in ("tenant", "other")
    ]
    assert [len(read_rates.list_hottest_chains(ctx)) for ctx in contexts] == [1, 0]


def test_replicas_made_in_one_step_have_distinct_revisions(cluster_with_replicated_hot_chain):
    """The formal proofs assume that no two copy IDs have the same revision."""
    copies = cluster_with_replicated_hot_chain.state.group_of
    assert {copy.ordinal for copy in copies} == {0, 1}
    assert len({copy.revision for copy in copies}) == len(copies)


def test_hot_replicas_use_at_most_tenth_of_capacity():
    cluster = make_full_cluster(range(20), balance_mib_per_s=4)
    read_chain(cluster, range(20), 10, 4)
    assert (
        sum(map(len, cluster.nodes_storing_chunks(range(20)))) - 20
        == sum(node.capacity for node in cluster.state.nodes.values()) // 10
    )


def test_hot_replicas_use_at_most_tenth_of_tenant_quota():
    cluster = make_full_cluster(balance_mib_per_s=4, quotas=(("tenant", 60),))
    read_chain(cluster, HOT, 8)
    assert list(map(len, cluster.nodes_storing_chunks(HOT))) == [2] * len(HOT)


@pytest.mark.parametrize("restart", [False, True])
def test_only_automatic_replicas_are_dropped_when_reads_stop(restart):
    cluster = make_full_cluster(balance_mib_per_s=4)
    cluster.call(ENGINE, Do(commands.Replicate(group_ids_of(HOT)[0], "n2")))
    read_chain(cluster, HOT, 25, 5)
    assert cluster.state.counters["hot_replicas"] == 17
    assert "hot_replicas_dropped" not in cluster.state.counters
    if restart:
        cluster.crash_directory()
        cluster.start_directory()
    cluster.advance(35_000)
    assert cluster.nodes_storing_chunks(HOT) == [{"n1", "n2"}] + [{"n1"}] * 5
    assert not cluster.state.hot
    assert not cluster.state.read_rates
    cluster.crash_directory()
    assert set(read_chain(cluster, HOT, 1)) == {"n1", "n2"}, (
        "a stale route falls back to its other copies"
    )


def test_hot_replicas_serve_reads_after_owner_crash(cluster_with_replicated_hot_chain):
    cluster_with_replicated_hot_chain.crash_node("n1")
    assert "n1" not in read_chain(cluster_with_replicated_hot_chain, HOT, 1)
    cluster_with_replicated_hot_chain.advance(35_000)
    assert cluster_with_replicated_hot_chain.usable_prefix_length(HOT) == len(HOT)


def test_balancing_does_not_redirect_readers_away_from_their_local_node(
    cluster_with_replicated_hot_chain,
):
    assert set(read_chain(cluster_with_replicated_hot_chain, HOT, 2, near="n3")) == {"n3"}
    group = group_ids_of(HOT)[0]
    assert all(
        is_copy_current(
            cluster_with_replicated_hot_chain.members[ENGINE].machine.state, group, copy.id
        )
        for copy in cluster_with_replicated_hot_chain.state.copies[group]
    )


def test_overloaded_node_sheds_whole_unpinned_chains():
    cluster = make_full_cluster(size=100, balance_mib_per_s=8)
    chains = [[f"{name}/{at}" for at in range(3)] for name in range(16)]
    for chain in chains:
        cluster.serve_request(chain, node="n1")
    for chain in chains[::8]:
        cluster.call(ENGINE, Do(commands.Pin(group_ids_of(chain)[1])))
    chunks = [chunk for chain in chains for chunk in chain]
    read_chain(cluster, chunks, 15, 2)
    moves = cluster.state.counters["balance_moves"]
    served = read_chain(cluster, chunks, 8, 2)
    assert max(served.values()) <= 0.4 * served.total()
    assert cluster.state.counters["balance_moves"] == moves
    assert all(len(set.union(*cluster.nodes_storing_chunks(chain))) == 1 for chain in chains)
    assert cluster.nodes_storing_chunks(chains[0] + chains[8]) == [{"n1"}] * 6


@pytest.mark.parametrize("copies", [2, 4])
def test_put_returns_once_all_copies_are_readable(copies):
    cluster = make_full_cluster()
    cluster.serve_request(range(10, 50), copies=copies)
    assert not cluster.failed_stores
    assert cluster.state.counters["refused_NoSpace"] <= 2 * 40 * (copies - 1), (
        "space is freed for a batch at once"
    )
    assert list(map(len, cluster.nodes_storing_chunks(range(10, 50)))) == [copies] * 40


@pytest.mark.parametrize(("copies", "restart"), [(4, False), (4, True), (2, True)])
def test_user_requested_replicas_stay_when_automatic_ones_expire(
    cluster_with_replicated_hot_chain, copies, restart
):
    assert not cluster_with_replicated_hot_chain.call(
        ENGINE, calls.make_put_request(make_cache_keys(HOT)[0], [b"x"], copies=copies).op
    ).value.created
    if restart:
        cluster_with_replicated_hot_chain.crash_directory()
        cluster_with_replicated_hot_chain.start_directory()
    cluster_with_replicated_hot_chain.advance(35_000)
    first, second, *_ = cluster_with_replicated_hot_chain.nodes_storing_chunks(HOT)
    assert (len(first), second) == (copies, {"n1"})
    state = cluster_with_replicated_hot_chain.state
    assert "repairs" not in state.counters
    assert not any(automatic_replicas_of(state, group) for group in state.groups)


def test_put_with_too_few_nodes_fails_and_releases_pin():
    cluster = EngineCluster({"n1": 20, "n2": 20})
    [key] = make_cache_keys("a")
    failed = cluster.call(ENGINE, calls.make_put_request(key, [b"x"], copies=3, keep_pin=True).op)
    assert (failed.refusal.check, failed.definite) == ("enough_nodes", False)
    cluster.advance(100)
    assert (cluster.usable_prefix_length("a"), cluster.state.pinned) == (1, {})
    assert isinstance(
        cluster.call(ENGINE, calls.make_put_request(key, [b"x"], copies=2, keep_pin=True).op), Done
    )
    cluster.advance(100)
    assert len(cluster.state.pinned) == 1
    with pytest.raises(ValueError, match="copies must be 1 to 8"):
        calls.make_put_request(key, [b"x"], copies=0)


def test_put_whose_replicas_exceed_quota_keeps_its_first_copy():
    cluster = EngineCluster(dict.fromkeys(NODES, 20), quotas=(("tenant", 2),))
    failed = cluster.call(
        ENGINE, calls.make_put_request(make_cache_keys("a")[0], [b"x"], copies=3).op
    )
    cluster.advance(100)
    assert (failed.refusal.reason, cluster.usable_prefix_length("a")) == ("TooLarge", 1)


@pytest.mark.parametrize("keep_pin", [False, True])
@pytest.mark.parametrize("host", ["n3", "n4"])
def test_hot_chain_is_copied_only_to_its_readers_host(host, keep_pin):
    cluster = make_full_cluster(host=host, balance_mib_per_s=4)
    read_chain(cluster, HOT, 16, keep_pin=keep_pin)
    assert cluster.nodes_storing_chunks(HOT) == [{"n1", host}] * len(HOT)
    assert set(read_chain(cluster, HOT, 1, keep_pin=keep_pin)) == {host}


def test_reader_without_a_node_uses_all_nodes():
    cluster = make_full_cluster(host="elsewhere", balance_mib_per_s=4)
    read_chain(cluster, HOT, 8)
    assert set(read_chain(cluster, HOT, 1)) == set(NODES)
