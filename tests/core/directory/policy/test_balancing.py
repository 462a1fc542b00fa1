"""Replication of frequently read chains, load balancing, and puts with several copies."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from benchmarks.engine_cluster import ENGINE, EngineCluster, make_cache_keys
from pinfold.client import calls
from pinfold.core import commands
from pinfold.core.client.calls import Ask, Do, Done, GetGroup
from pinfold.core.client.routes import is_copy_current
from pinfold.core.commands import Replicate
from pinfold.core.directory import invariants
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy import balancing, read_rates
from pinfold.core.directory.policy.balancing import (
    DROP,
    MOVE,
    REPLICATE,
    RUNNING,
    automatic_replicas_of,
)
from pinfold.core.directory.records import replicas
from pinfold.core.directory.state import HotGroup
from pinfold.core.ids import INCOMING, REPLICA, Cause, GroupId, NodeName, Tier, group_id
from pinfold.core.limits import TenantLimits
from pinfold.core.reports import Part
from pinfold.core.requests import HaveRead
from tests.support.bare_directory import NOW
from tests.support.directory_harness import BLOCK, N1, N2, N3
from tests.support.staged_directory import N4, N5, StagedDirectory

NODES = ("n1", "n2", "n3", "n4")
HOT = range(6)

R = 64_000
"""The load of one read per second. A node is busy at 4 R per unit of `balance_mib_per_s`."""
GONE = GroupId(b"gone")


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
    assert not cluster.state.balancer.hot
    assert not cluster.state.balancer.read_rates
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


def plan(d: StagedDirectory, **config: Any) -> list[tuple[str, NodeName, int]]:
    balancing.advance_balancing(d.context(**{"balance_mib_per_s": 1, **config}))
    names = {group: name for name, group in d.ids.items()}
    return [
        (names[group], node, task) for (group, node), task in d.state.balancer.balancing.items()
    ]


def add_automatic(d: StagedDirectory, name: str, *nodes: NodeName) -> None:
    for node in nodes:
        accepted: Any = replicas.begin_replication(d.context(), Replicate(d.ids[name], node), 1)
        d.report_copy_done(accepted.copy)
    d.state.balancer.hot[d.ids[name]] = HotGroup(8_000, NOW, 0)


@pytest.mark.parametrize(("capacity", "copies"), [(15, 2), (14, 1)])
def test_planned_replica_needs_a_tenth_of_the_current_capacity(capacity: int, copies: int) -> None:
    d = StagedDirectory(N1, N2)
    a = d.add("a", slots=3)
    d.state.balancer.balancing[a, N2] = REPLICATE
    d.state.balancer.balance_at = NOW
    d.state.nodes[N1].capacity = d.state.nodes[N2].capacity = capacity
    plan(d)
    assert len(d.state.copies[a]) == copies


def test_restart_finds_the_size_of_automatic_replicas() -> None:
    d = StagedDirectory(N1, N2, N3, N4)
    a = d.add("a", N1, N2, slots=3)
    d.add("b", N1, N2)
    add_automatic(d, "a", N3, N4)
    balancing.rebuild_hot_groups(d.state)
    assert d.state.balancer.hot == {a: HotGroup(0, NOW, 6)}


@pytest.mark.parametrize(("due", "next_due"), [(NOW, NOW + 2_000), (NOW + 1, NOW + 1)])
def test_round_runs_when_due(due: int, next_due: int) -> None:
    d = StagedDirectory()
    d.state.balancer.balance_at = due
    assert (plan(d), d.state.balancer.balance_at) == ([], due)
    d.set_reads(N1)
    assert (plan(d), d.state.balancer.balance_at) == ([], next_due)


@pytest.mark.parametrize(
    ("trigger", "rate", "age", "warm", "dropped"),
    [
        (8_000, 1_000, 15_000, True, False),
        (8_000, 999, 15_000, False, True),
        (8_000, 999, 14_999, False, False),
        (0, 125, 15_000, True, False),
        (0, 124, 15_000, False, True),
    ],
)
def test_replicas_are_dropped_after_cooling(
    trigger: int, rate: int, age: int, warm: bool, dropped: bool
) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", slots=2)
    add_automatic(d, "a", N2, N3)
    d.state.balancer.hot = {GONE: HotGroup(1, 0, 1), a: HotGroup(trigger, NOW - age, 0)}
    d.set_reads(N1, a=rate)
    assert plan(d) == ([("a", N2, DROP), ("a", N3, DROP)] if dropped else [])
    assert d.state.balancer.hot == {a: HotGroup(trigger, NOW if warm else NOW - age, 4)}


def test_replica_that_keeps_a_promise_is_no_longer_hot() -> None:
    d = StagedDirectory()
    d.add("a")
    add_automatic(d, "a", N2)
    d.change_group("a", wanted_copies=2)
    assert (plan(d), d.state.balancer.hot) == ([], {})


@pytest.mark.parametrize(
    ("loads", "before", "source"),
    [
        ((4 * R, 0, 0), {}, N1),
        ((4 * R - 1, 0, 0), {}, None),
        ((5 * R, 4 * R, 3 * R), {}, None),
        ((5 * R + 1, 4 * R, 3 * R), {}, N1),
        ((10 * R, 12 * R, 0), {}, N2),
        ((10 * R, 12 * R, 0), {N2: 1}, N1),
        ((12 * R, 10 * R, 0), {N1: 2, N2: 1}, N2),
    ],
)
def test_least_recently_balanced_busy_node_is_chosen(
    loads: tuple[int, ...], before: dict[NodeName, int], source: NodeName | None
) -> None:
    d = StagedDirectory(N1, N2, N3, N4, N5)
    d.change_node(N4, alive=False)
    d.change_node(N5, draining=True)
    for node, load in zip((N1, N2, N3), loads, strict=True):
        d.set_reads(node, load)
    d.state.balancer.balanced_at = dict(before)
    assert (plan(d, balance_mib_per_s=0), d.state.balancer.balanced_at) == ([], before)
    d.state.balancer.balance_at = 0
    plan(d)
    assert d.state.balancer.balanced_at == before | ({source: NOW} if source else {})


@pytest.mark.parametrize(
    ("mib", "rate", "targets", "task"),
    [
        (1, 4_000, [N2], MOVE),
        (1, 4_001, [N2], REPLICATE),
        (1, 8_000, [N2], REPLICATE),
        (1, 8_001, [N2, N3], REPLICATE),
        (8, 8_000, [N2], MOVE),
        (8, 8_001, [N2], REPLICATE),
    ],
)
def test_chain_gets_one_copy_per_share(
    mib: int, rate: int, targets: list[NodeName], task: int
) -> None:
    """A share is half the mean load of 8 R, or a quarter of the threshold if that is more."""
    d = StagedDirectory(N1, N2, N3, N4, N5)
    d.add("a")
    d.set_reads(N1, 40 * R, a=rate)
    assert plan(d, balance_mib_per_s=mib) == [("a", node, task) for node in targets]


@pytest.mark.parametrize(
    ("other", "batch", "moved"), [(4 * R, 9, "a"), (0, 9, "abc"), (1, 9, "ab"), (0, 2, "ab")]
)
def test_chains_move_until_load_is_even(other: int, batch: int, moved: str) -> None:
    d = StagedDirectory()
    d.fill("abcd")
    d.set_reads(N1, 12 * R, **dict.fromkeys("abcd", 2_000))
    if other:
        d.set_reads(N2, other)
    assert plan(d, housekeeping_items=batch) == [(name, N2, MOVE) for name in moved]


def test_chain_moves_to_the_least_loaded_usable_node() -> None:
    d = StagedDirectory(N1, N2, N3, N4, N5)
    d.fill("ab", chain=True)
    d.set_reads(N1, 40 * R, a=1_000, b=1_000)
    d.fail(N2, Part.PEER, "node/n1")
    d.change_link(N3, ready=False)
    d.set_reads(N4, 2 * R)
    d.set_reads(N5, R)
    assert plan(d) == [("a", N5, MOVE), ("b", N5, MOVE)]


@pytest.mark.parametrize(
    ("quota", "tenant", "replicated"),
    [(0, "u", "abc"), (39, "u", "abc"), (39, "t", "a"), (20, "u", "ab"), (10, "u", "a")],
)
def test_replicas_share_a_tenth_of_capacity_and_quota(
    quota: int, tenant: str, replicated: str
) -> None:
    """The nodes allow 5 slots, of which an earlier replica uses 2."""
    d = StagedDirectory(N1, N2, N3, N4, N5, capacity=10, quotas=(("t", quota),))
    d.fill("abcd")
    d.state.balancer.hot = {GONE: HotGroup(0, 0, 9), d.add("x", tenant=tenant): HotGroup(0, 0, 2)}
    d.set_reads(N1, 100 * R, **dict.fromkeys("abcd", 11_000))
    ctx = d.context(balance_mib_per_s=1)
    balancing._plan_rebalancing(ctx)
    assert [group for group, _ in d.state.balancer.balancing] == [
        d.ids[name] for name in replicated
    ]


def test_only_free_groups_that_are_read_remotely_move() -> None:
    d = StagedDirectory()
    d.fill("abcd")
    d.add("e", N1, N2)
    d.add("f", N2)
    d.pin("b")
    d.change_copy("c", 0, tier=Tier.HBM)
    d.set_reads(N1, b=9, c=9, e=9)
    d.set_reads(N2, f=9)
    d.state.balancer.read_rates[N1].rates.update({d.ids["a"]: (9, 5), d.ids["d"]: (10, 5)})
    assert [name for name in "abcdef" if balancing._is_movable(d.state, d.ids[name], N1)] == ["a"]


def test_planned_replicas_update_expected_loads() -> None:
    d = StagedDirectory(N1, N2, N3, N4, N5)
    a = d.add("a", slots=2)
    b = d.add("b", N1, N2)
    c = d.add("c", N5)
    loads = {N1: 20 * R, N2: 10 * R, N3: 0, N4: 0}
    chain = {a: 6_000, b: 12_001, c: 1_000}
    assert balancing._plan_replicas(d.context(), chain, 3, [N2, N3, N4], loads, 9) == 4
    assert d.state.balancer.balancing == dict.fromkeys([(a, N2), (a, N3), (b, N3)], REPLICATE)
    # a: 3 R from n1 to n2, then 1 R from each to n3. b: 4 R + 21, halved and rounded down.
    assert loads == {N1: 14 * R - 10, N2: 10 * R - 10, N3: 6 * R + 21, N4: 0}


def test_at_most_eight_transfers_run_at_once() -> None:
    d = StagedDirectory()
    d.fill("abcdefghij")
    d.state.balancer.balancing = {(group, N2): MOVE for group in d.ids.values()}
    d.state.balancer.balance_at = NOW - 30_000
    for started in (8, 0):
        assert [task for _, _, task in plan(d)] == [RUNNING] * 8 + [MOVE] * 2
        assert d.state.counters.get("balance_moves", 0) == started
    assert d.get_group("a").cause is Cause.BALANCE
    d.state.balancer.balance_at -= 1
    assert plan(d) == []


def test_waiting_task_blocks_later_ones_and_finished_task_delays_the_round() -> None:
    d = StagedDirectory()
    d.fill("abc")
    d.pin("b")
    d.state.balancer.balancing = {
        (d.ids[name], N2): RUNNING if name == "a" else MOVE for name in "abc"
    }
    assert plan(d) == [("b", N2, MOVE), ("c", N2, MOVE)]
    assert (d.state.balancer.balance_at, d.incoming()) == (NOW + 4_000, {})


def test_started_replica_records_its_rate_and_size() -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", slots=3)
    d.pin("a")
    d.set_reads(N1, a=7)
    d.state.balancer.balancing = {(a, N2): REPLICATE}
    d.state.balancer.balance_at = NOW
    assert plan(d) == [("a", N2, RUNNING)]
    assert (d.state.balancer.hot, d.state.counters) == (
        {a: HotGroup(7, NOW, 3)},
        {"hot_replicas": 1},
    )
    d.report_copy_done(d.state.copies[a][1].id)
    assert balancing._start_transfer(d.context(), a, N3, REPLICATE)
    assert d.state.balancer.hot == {a: HotGroup(7, NOW, 6)}


@pytest.mark.parametrize(
    ("others", "is_hot", "task", "starts"),
    [
        (4_095, False, REPLICATE, True),
        (4_096, False, REPLICATE, False),
        (4_096, True, REPLICATE, True),
        (4_096, False, MOVE, True),
    ],
)
def test_number_of_hot_groups_is_limited(
    others: int, is_hot: bool, task: int, starts: bool
) -> None:
    d = StagedDirectory()
    a = d.add("a")
    d.state.balancer.hot = dict.fromkeys([*range(others)] + [a] * is_hot, HotGroup(0, 0, 0))
    assert balancing._start_transfer(d.context(), a, N2, task)
    assert d.incoming() == ({"a": N2} if starts else {})


def test_impossible_transfers_are_given_up() -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, N2)
    d.change_node(N3, draining=True)
    ctx = d.context()
    for group, node in ((GONE, N2), (a, N2), (a, N3)):
        assert balancing._start_transfer(ctx, group, node, MOVE)
    assert (ctx.persist, d.state.counters) == ([], {})


def test_transfer_evicts_at_a_full_target_and_waits() -> None:
    d = StagedDirectory(capacity=2)
    a = d.add("a")
    d.fill("xy", N2)
    d.state.nodes[N1].capacity = 8  # a budget of one slot
    assert not balancing._start_transfer(d.context(), a, N2, REPLICATE)
    assert (d.evicted(), d.incoming()) == ("x", {})


@pytest.mark.parametrize(
    ("task", "quota", "evicted"), [(REPLICATE, 2, "x"), (REPLICATE, 3, ""), (MOVE, 2, "")]
)
def test_only_replica_evicts_for_the_quota(task: int, quota: int, evicted: str) -> None:
    d = StagedDirectory()
    d.fill("xa")
    d.state.tenants["t"] = TenantLimits("t", quota_bytes=quota * BLOCK, records=3)
    assert balancing._start_transfer(d.context(high=500), d.ids["a"], N2, task)
    assert (d.evicted(), d.incoming()) == (evicted, {"a": N2})


@pytest.mark.parametrize("obstacle", ["", "pin", "promise", "absent owner", "not hot"])
def test_drop_task_keeps_a_needed_replica(obstacle: str) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a")
    add_automatic(d, "a", N2, N3)
    if obstacle == "pin":
        d.pin("a", near=N3)
    d.change_group("a", wanted_copies=3 if obstacle == "promise" else 1)
    d.change_copy("a", 0, absent=obstacle == "absent owner")
    if obstacle == "not hot":
        d.state.balancer.hot.clear()
    d.state.balancer.balancing = {(a, N3): DROP}
    assert plan(d) == []
    assert d.nodes_of("a", REPLICA) == ([N2, N3] if obstacle else [N2])
    assert d.state.counters == ({} if obstacle else {"hot_replicas_dropped": 1})
    assert d.nodes_of("a", INCOMING) == []
