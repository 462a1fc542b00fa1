"""The choice of a node for a new copy, and for a load from a shared store."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core.directory.handlers import pinning
from pinfold.core.directory.policy import placement, prefetch
from pinfold.core.directory.policy.policies import END_OF_TIME, CandidateNode
from pinfold.core.directory.state import AccessStats
from pinfold.core.effects import Send
from pinfold.core.ids import GroupId, NodeName, Peer, Tier
from pinfold.core.orders import Prefetch
from pinfold.core.prng import splitmix64
from pinfold.core.reports import Part
from tests.support.bare_directory import NO_ALARM, NOW
from tests.support.directory_harness import N1, N2, N3, STORE
from tests.support.staged_directory import StagedDirectory

ANY = NodeName("")
MANY = [NodeName(f"m{index:02}") for index in range(20)]


def set_value(d: StagedDirectory, name: str, value: int) -> None:
    d.state.usage.access[d.ids[name]] = AccessStats(0, 0, 0, value, 0, 0)


@pytest.mark.parametrize(
    ("policy", "children", "node"), [("affinity", 3, N2), ("affinity", 4, ANY), ("locality", 4, N2)]
)
def test_children_of_a_shared_prefix_spread(policy: str, children: int, node: NodeName) -> None:
    d = StagedDirectory(placement=policy)
    a = d.add("a", N2, N1)
    d.state.children[a] = children
    assert placement.find_predecessor_node(d.context(), a) == node


def test_predecessor_is_at_the_target_of_its_move() -> None:
    d = StagedDirectory()
    a = d.add("a")
    d.start_move("a")
    assert placement.find_predecessor_node(d.context(), a) == N2
    assert placement.find_predecessor_node(d.context(), GroupId(b"x")) == ANY


@pytest.mark.parametrize("number", range(6))
def test_sample_is_eight_consecutive_nodes(number: int) -> None:
    first = splitmix64(number) % 20
    assert placement._sample_nodes(MANY, number) == (MANY * 2)[first : first + 8]
    assert placement._sample_nodes([], number) == []


def test_large_cluster_considers_a_sample_and_related_nodes() -> None:
    d = StagedDirectory(*MANY)
    d.state.usage.placed = 3
    d.state.used = dict.fromkeys(MANY, 9)
    sample = placement._sample_nodes(MANY, 5)
    outside = [name for name in MANY if name not in sample]
    d.state.used.update({sample[3]: 8, outside[0]: 0, outside[1]: 7})
    d.change_node(outside[2], host="h")

    def choose(**more: Any) -> NodeName:
        return placement.choose_node(d.context(), 1, planned=2, **more)

    assert choose() == sample[3]
    assert choose(avoid=tuple(sample)) == outside[0]
    assert choose(host="h") == outside[2]
    assert choose(host="h", home=outside[3]) == outside[3]
    assert choose(host="h", home=outside[3], avoid=(outside[3],)) == sample[3]
    d.state.usage.last_placed = outside[1]
    assert choose() == outside[1]
    d.context(placement="least_loaded")
    assert choose() == outside[0]


@pytest.mark.parametrize(
    ("policy", "more", "node"),
    [
        ("round_robin", {}, N1),
        ("round_robin", {"planned": 1, "home": N3}, N2),
        ("locality", {"home": N3}, N3),
        ("affinity", {"preferred": N3}, N3),
        ("affinity", {"preferred": N3, "avoid": (N1, N3)}, N2),
        ("affinity", {"avoid": (N1, N2, N3)}, ANY),
    ],
)
def test_policy_gets_sorted_nodes_and_preferences(policy: str, more: Any, node: NodeName) -> None:
    d = StagedDirectory(N3, N2, N1, placement=policy)
    assert placement.choose_node(d.context(), 1, **more) == node


@pytest.mark.parametrize(
    ("preference", "placed", "value", "node"),
    [
        ({"home": N2}, 0, 108, N2),
        ({"home": N2}, 0, 109, N1),
        ({"host": "h"}, 0, 102, N2),
        ({"host": "h"}, 0, 103, N1),
        ({"home": N2}, 216, 208, N2),  # the best victim is older than the eviction age
        ({"home": N2}, 216, 209, N1),
        ({"home": N2}, 2 * END_OF_TIME, END_OF_TIME, N1),
        ({}, 0, 101, N1),
    ],
)
def test_locality_may_cost_a_fraction_of_the_eviction_age(
    preference: dict[str, Any], placed: int, value: int, node: NodeName
) -> None:
    """With 16 groups, the slack is 8 for the chain's node and 2 for the writer's host."""
    d = StagedDirectory(capacity=8)
    d.fill("abcdefgh")
    d.fill("stuvwxyz", N2)
    d.change_node(N2, host="h")
    set_value(d, "a", 100)
    set_value(d, "s", value)
    d.state.usage.placed = placed
    assert placement.choose_node(d.context(), 1, evicting=True, **preference) == node


@pytest.mark.parametrize(("used", "node"), [(7, N2), (8, N1)])
def test_chain_stays_on_its_node_up_to_the_high_watermark(used: int, node: NodeName) -> None:
    d = StagedDirectory(capacity=10, high=800, low=500)
    d.add("a", N2, slots=used)
    assert placement.choose_node(d.context(), 1, home=N2) == node


@pytest.mark.parametrize(
    ("evicting", "situation", "largest"),
    [
        (False, "", 4),
        (True, "", 6),
        (True, "slow", 3),
        (True, "shrunk", 0),
        (True, "small groups", 2),
    ],
)
def test_largest_group_that_a_node_can_take(evicting: bool, situation: str, largest: int) -> None:
    d = StagedDirectory(N1, capacity=10)
    d.add("a", slots=3)
    d.add("b", slots=3)
    d.pin("b")
    d.state.admission.claimed[N1] = 1
    d.state.admission.slow_to_free = {N1: None} if situation == "slow" else {}
    d.state.membership.shrunk[N1] = None
    d.change_node(N1, capacity=6 if situation == "shrunk" else 10)
    d.change_node(N1, group_slots=2 if situation == "small groups" else 0)
    ctx = d.context()
    fitting = [size for size in range(1, 11) if placement.choose_node(ctx, size, evicting=evicting)]
    assert fitting == list(range(1, largest + 1))


def test_node_view_has_load_and_victim() -> None:
    d = StagedDirectory(capacity=10, high=800, low=500)
    d.fill("ab")
    set_value(d, "a", 77)
    d.state.admission.claimed[N1] = 2
    d.state.coming[N1] = 3
    d.state.leaving[N1] = 1
    ctx = d.context()
    assert [
        placement._make_node_view(ctx, *each)
        for each in ((N1, 1, N2), (N1, 2, N2), (N1, 2, N1), (N2, 6, N1))
    ] == [
        CandidateNode(N1, 10, 4, 3, victim=END_OF_TIME + 400),
        CandidateNode(N1, 10, 4, 3, full=True, victim=77),
        CandidateNode(N1, 10, 4, 3, 1, victim=END_OF_TIME + 500),
        CandidateNode(N2, 10, full=True, victim=END_OF_TIME + 600),
    ]
    d.state.admission.extending = dict.fromkeys(d.ids.values(), 1)
    assert placement._make_node_view(d.context(), N1, 2, N2).victim == END_OF_TIME + 500


@pytest.mark.parametrize(
    ("spill", "batch", "victim"), [(True, 2, 20), (True, 1, 10), (False, 2, 10)]
)
def test_chain_that_waits_for_a_store_is_not_the_victim(
    spill: bool, batch: int, victim: int
) -> None:
    d = StagedDirectory(capacity=2, stores=1, spill=spill, housekeeping_items=batch)
    d.fill("ab")
    set_value(d, "a", 10)
    set_value(d, "b", 20)
    d.state.offloaded[d.ids["a"]] = 1
    assert placement._make_node_view(d.context(), N1, 1, ANY).victim == victim


def spill(d: StagedDirectory, name: str) -> None:
    d.move_and_commit(name, STORE)
    d.report_copy_lost(d.state.copies[d.ids[name]][0].id)


def make_spilled(names: str, *nodes: NodeName, slots: int = 1, **config: Any) -> StagedDirectory:
    d = StagedDirectory(*nodes, stores=100, **config)
    for name in names:
        d.add(name, slots=slots)
        spill(d, name)
    return d


def look_up(d: StagedDirectory, names: str, near: NodeName) -> Any:
    ctx = d.context()
    routes = [
        pinning.build_read_route(ctx, d.get_group(name), d.state.copies[d.ids[name]][0])
        for name in names
    ]
    prefetch.request_prefetch(ctx, routes, near)
    return ctx


def list_queues(d: StagedDirectory) -> dict[Any, str]:
    names = {group: name for name, group in d.ids.items()}
    return {
        key: "".join(map(names.__getitem__, queue))
        for key, queue in d.state.loader.prefetches.items()
    }


def test_node_with_a_copy_on_ssd_is_told_all_its_copies() -> None:
    d = StagedDirectory()
    d.fill("ab")
    d.add("c", N2)
    d.change_copy("b", 0, tier=Tier.SSD)
    ctx = look_up(d, "abc", N1)
    assert ctx.send == [Send(Peer("node/n1"), Prefetch(0, tuple(d.state.copies_at[N1])))]
    assert (d.state.loader.prefetches, d.state.alarm_at) == ({}, NO_ALARM)


@pytest.mark.parametrize(("capacity", "queued"), [(8, "ab"), (9, "abc")])
def test_prefetch_is_limited_to_half_the_largest_node(capacity: int, queued: str) -> None:
    d = make_spilled("abcd", slots=2, capacity=4)
    d.change_node(N2, capacity=capacity)
    ctx = look_up(d, "abcd", N3)
    assert (list_queues(d), ctx.send, d.state.alarm_at) == ({(True, ANY): queued}, [], NOW)


@pytest.mark.parametrize(("near", "key"), [(N2, N2), (N3, ANY)])
def test_awaited_load_leaves_the_prefetch_queues(near: NodeName, key: NodeName) -> None:
    d = make_spilled("ab")
    a = d.ids["a"]
    look_up(d, "ab", N1)
    assert prefetch.get_load_outcome(d.state, a, near) == "failed"
    prefetch.request_load(d.context(), a, N1)
    prefetch.request_load(d.context(), a, near)
    assert list_queues(d) == {(True, N1): "b", (False, N1): "a", (False, key): "a"}
    assert (prefetch.get_load_outcome(d.state, a, near), d.state.alarm_at) == (None, NOW)


def test_load_outcome_follows_the_replica() -> None:
    d = make_spilled("a")
    a = d.ids["a"]
    local = d.add("b")
    prefetch._start_load(d.context(), a, N2, 1)
    for group in (a, local):
        prefetch.request_load(d.context(), group, N2)
    assert (d.state.loader.prefetches, d.state.alarm_at) == ({}, NO_ALARM)
    assert prefetch.get_load_outcome(d.state, a, N2) is None
    d.fail(N2, Part.STORE, STORE, unreadable=True)
    assert prefetch.get_load_outcome(d.state, a, N2) == "failed"
    d.report_copy_done(d.state.copies[a][1].id)
    outcomes = [prefetch.get_load_outcome(d.state, a, near) for near in (N1, N2, STORE)]
    assert (outcomes, prefetch._needs_load(d.state, a)) == (["loaded", "loaded", "failed"], False)


def test_loaded_group_is_fresh_for_one_repair_interval() -> None:
    d = StagedDirectory()
    a, b = d.add("a"), d.add("b")
    ctx = d.context()
    d.state.loader.fresh = {a: NOW - 1_000, b: NOW - 999}
    prefetch.advance_prefetches(ctx)
    assert (list(d.state.loader.fresh), list(d.state.ranking.unranked)) == ([b], [a])


@pytest.mark.parametrize(("capacity", "loading"), [(7, "a"), (23, "ab"), (24, "abc"), (99, "abcd")])
def test_loads_fill_a_window_or_a_quarter_of_the_node(capacity: int, loading: str) -> None:
    d = make_spilled("abcde", slots=2, capacity=capacity)
    d.state.loader.prefetches[True, N2] = dict.fromkeys(d.ids.values())
    prefetch.advance_prefetches(d.context())
    assert (d.incoming(), d.state.counters) == (
        dict.fromkeys(loading, N2),
        {"prefetches": len(loading)},
    )
    assert list_queues(d) == {(True, N2): "abcde"[len(loading) :]}


def test_awaited_loads_start_first_and_abandoned_ones_are_dropped() -> None:
    d = make_spilled("abc", capacity=4)
    a, b, c = d.ids.values()
    local = d.add("x")
    d.state.loader.prefetches = {(True, N2): {a: None}, (False, N2): dict.fromkeys([b, local, c])}
    d.state.waits.waiters_on = {c: {}, local: {}}
    ctx = d.context()
    prefetch.advance_prefetches(ctx)
    assert (d.incoming(), list_queues(d)) == ({"c": N2}, {(True, N2): "a"})
    assert list(ctx.touched) == [local, c]


@pytest.mark.parametrize("obstacle", ["no store", "unreadable", "draining", "busy"])
def test_load_goes_to_the_parents_node_if_it_can_read_the_store(obstacle: str) -> None:
    d = StagedDirectory(stores=9)
    a = d.add("a", parent=d.add("p", N2, slots=5))
    spill(d, "a")
    b = d.add("b", parent=d.ids["p"])
    spill(d, "b")
    assert prefetch._start_load(d.context(), a, ANY, 1)
    d.change_node(
        N2, stores=() if obstacle == "no store" else (STORE,), draining=obstacle == "draining"
    )
    d.fail(N2, Part.STORE, STORE, unreadable=obstacle == "unreadable")
    d.state.loading[N2] = 4 if obstacle == "busy" else 1
    assert prefetch._start_load(d.context(), b, ANY, 1)
    assert d.incoming() == {"a": N2, "b": N1}


@pytest.mark.parametrize(("loading", "gives_up"), [(0, True), (1, False)])
def test_load_without_a_node_waits_only_for_other_loads(loading: int, gives_up: bool) -> None:
    d = make_spilled("a", N1, capacity=4)
    d.add("x", slots=4)
    d.pin("x")
    d.state.loading[N1] = loading
    assert (prefetch._start_load(d.context(), d.ids["a"], ANY, 1), d.incoming()) == (gives_up, {})


@pytest.mark.parametrize(("queued", "evicted"), [(1, "s"), (2, "st"), (3, "st")])
def test_load_evicts_for_its_whole_window(queued: int, evicted: str) -> None:
    d = make_spilled("a", N1, slots=2, capacity=16, high=1_000)
    d.fill("stuvwxyz", slots=2)
    assert (prefetch._start_load(d.context(), d.ids["a"], N1, queued), d.evicted()) == (
        False,
        evicted,
    )


@pytest.mark.parametrize(
    ("quota", "held", "evicted", "loads"), [(3, "a", "", 1), (2, "a", "x", 1), (2, "ax", "", 0)]
)
def test_load_evicts_for_the_quota(quota: int, held: str, evicted: str, loads: int) -> None:
    d = make_spilled("a", high=1_000)
    d.add("x")
    for name in held:
        d.pin(name)
    assert prefetch._start_load(d.context(quotas=(("t", quota),)), d.ids["a"], N2, 1)
    assert (d.evicted(), d.get_counter("prefetches")) == (evicted, loads)


def test_prefetch_queue_holds_4096_groups() -> None:
    d = make_spilled("ab")
    queue = d.state.loader.prefetches[True, N1] = dict.fromkeys(range(4_095))
    look_up(d, "ab", N1)
    assert list(queue)[4_095:] == [d.ids["a"]]


def test_tick_examines_128_queued_loads() -> None:
    ctx = StagedDirectory().context()
    ctx.state.loader.prefetches[True, N1] = dict.fromkeys(range(130))
    prefetch.advance_prefetches(ctx)
    assert list(ctx.state.loader.prefetches[True, N1]) == [128, 129]
