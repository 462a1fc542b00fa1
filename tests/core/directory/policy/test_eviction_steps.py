"""What each eviction function evicts, on both sides of its limits."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core.directory.policy import eviction
from pinfold.core.directory.state import InventoryComparison, MissedChunk, StoreSpec
from pinfold.core.ids import FREEING, REPLICA, Cause, NodeName, Reason
from pinfold.core.reports import Part
from tests.support.bare_directory import NO_ALARM, NOW
from tests.support.directory_harness import N1, N2, N3, STORE
from tests.support.staged_directory import StagedDirectory, sized_spec

TEN = "abcdefghij"
S2, S3 = NodeName("s2"), NodeName("s3")


def make_full(names: str = TEN, *, chain: bool = False, **config: Any) -> StagedDirectory:
    d = StagedDirectory(**{"capacity": 10, "high": 800, "low": 500, **config})
    d.fill(names, chain=chain)
    return d


def spill(d: StagedDirectory, name: str) -> None:
    d.report_copy_done(d.start_move(name, STORE))


def test_live_nodes_are_listed_by_name_before_stores() -> None:
    d = StagedDirectory(N3, N2, N1, stores=1)
    d.change_node(N2, alive=False)
    assert eviction.list_live_locations(d.context()) == [N1, N3, STORE]


@pytest.mark.parametrize(("age", "batch", "expired"), [(9, 9, ""), (10, 9, "a"), (30, 2, "ab")])
def test_groups_expire_at_their_ttl_in_batches(age: int, batch: int, expired: str) -> None:
    d = StagedDirectory(eviction="ttl")
    for name, ttl_ms in zip("abc", (10, 20, 30), strict=True):
        d.add(name, ttl_ms=ttl_ms)
    ctx = d.context(housekeeping_items=batch)
    ctx.now += age
    eviction.run_eviction(ctx)
    assert d.evicted() == expired
    counted = ("evictions", "expirations") if expired else ()
    assert d.state.counters == dict.fromkeys(counted, len(expired))


def test_tick_serves_four_tenants_and_counts_futile_requests() -> None:
    d = StagedDirectory()
    ctx = d.context(quotas=(("*", 2),))
    d.state.quota_pressure = {"a": 3, "b": 3, "c": 3, "d": 2, "e": 3}
    d.state.pressure = {(N1, N2): 101, (N2,): 100, (): 0}
    eviction.run_eviction(ctx)
    assert (d.state.quota_pressure, d.state.pressure) == ({"e": 3}, {})
    assert d.state.counters == {"room_in_vain": 4}


@pytest.mark.parametrize(
    ("names", "held", "batch", "blocked"),
    [("abc", "abc", 9, True), ("ab", "ab", 9, False), (TEN, "", 1, False)],
)
def test_only_holds_block_eviction(names: str, held: str, batch: int, blocked: bool) -> None:
    d = make_full(names, high=200, low=200, housekeeping_items=batch)
    for name in held:
        d.pin(name)
    eviction.run_eviction(d.context())
    assert d.state.eviction_blocked is blocked


@pytest.mark.parametrize(
    ("spilling", "in_store", "evicted"),
    [(True, True, "ab"), (True, False, "a"), (False, True, "a")],
)
def test_spilled_group_follows_its_evicted_parent(
    spilling: bool, in_store: bool, evicted: str
) -> None:
    d = make_full("abc", chain=True, stores=10, spill=spilling)
    if in_store:
        spill(d, "b")
    ctx = d.context()
    eviction._evict_whole_group(ctx, d.get_group("a"))
    eviction.run_eviction(ctx)
    assert d.evicted() == evicted
    assert set(d.state.unreachable) == {d.ids[name] for name in "bc" if name not in evicted}


@pytest.mark.parametrize(
    ("quota", "slots", "chain", "batch", "fits", "evicted"),
    [
        (20, 0, False, 9, True, ""),
        (10, 0, False, 9, True, "ab"),  # down to the high watermark
        (10, 0, False, 1, True, "a"),
        (10, 0, True, 9, True, "ij"),
        (10, 4, False, 1, True, "abcd"),  # a writer's need exceeds the batch
        (10, 10, False, 1, True, TEN),
        (10, 11, False, 9, False, "ab"),
        (5, 4, False, 2, True, "ab"),  # above the quota, even a writer gets one batch
    ],
)
def test_quota_eviction(
    quota: int, slots: int, chain: bool, batch: int, fits: bool, evicted: str
) -> None:
    d = make_full(chain=chain)
    ctx = d.context(quotas=(("t", quota),), housekeeping_items=batch)
    assert (eviction.evict_for_quota(ctx, "t", slots), d.evicted()) == (fits, evicted)
    has_more = quota - 2 < 10 - len(evicted)
    assert (d.state.quota_pressure, d.state.over_quota) == ({"t": 0} if has_more else {}, {})


@pytest.mark.parametrize(("quota", "slots", "evicted"), [(2, 0, ""), (2, 1, "a"), (1, 0, "a")])
def test_parent_of_held_group_is_evicted_only_for_the_quota_itself(
    quota: int, slots: int, evicted: str
) -> None:
    d = make_full("ab", chain=True)
    d.pin("b")
    assert eviction.evict_for_quota(d.context(quotas=(("t", quota),)), "t", slots)
    assert (d.evicted(), d.state.over_quota, d.state.quota_pressure) == (evicted, {}, {})


def test_tenant_that_holds_keep_above_its_quota_is_noted() -> None:
    d = make_full("ab")
    d.pin("a")
    d.pin("b")
    assert eviction.evict_for_quota(d.context(quotas=(("t", 1),)), "t", 0)
    assert (d.state.over_quota, d.state.quota_pressure) == ({"t": 0}, {})


def test_request_for_more_records_than_the_limit_does_not_fit() -> None:
    d = make_full("a")
    ctx = d.context(quotas=(("t", 10),), groups_max=4)  # half the slots, so two records
    assert (eviction.evict_for_quota(ctx, "t", 1), d.evicted()) == (True, "")
    assert (eviction.evict_for_quota(ctx, "t", 1, 3), d.evicted()) == (False, "a")


@pytest.mark.parametrize(
    ("groups_max", "batch", "ending", "evicted"),
    [
        (50, 9, 0, "a"),
        (200, 9, 1, "ab"),
        (299, 9, 0, "ab"),
        (200, 9, 2, ""),
        (900, 3, 0, "abc"),
        (900, 9, 0, "abcd"),
    ],
)
def test_record_limit_evicts_a_hundredth_across_nodes(
    groups_max: int, batch: int, ending: int, evicted: str
) -> None:
    d = StagedDirectory()
    for name, node in zip("abcd", (N2, N1, N2, N1), strict=True):
        d.add(name, node)
    d.state.ending = dict.fromkeys(list(d.ids.values())[:ending])
    ctx = d.context(groups_max=groups_max, housekeeping_items=batch)
    d.state.pressure[()] = 0
    eviction.run_eviction(ctx)
    assert d.evicted() == evicted


@pytest.mark.parametrize(
    ("names", "claimed", "slots", "batch", "fits", "evicted", "more"),
    [
        (TEN[:8], 0, 0, 9, True, "", False),
        (TEN[:9], 0, 0, 9, True, "abcd", False),
        (TEN[:8], 1, 0, 9, True, "abcd", False),
        (TEN, 0, 0, 2, True, "ab", True),
        (TEN, 0, 3, 2, True, "abc", True),
        (TEN, 0, 10, 2, True, TEN, False),
        (TEN, 0, 11, 2, False, "", False),
    ],
)
def test_eviction_at_a_node(
    names: str, claimed: int, slots: int, batch: int, fits: bool, evicted: str, more: bool
) -> None:
    d = make_full(names, housekeeping_items=batch)
    d.state.claimed[N1] = claimed
    assert (eviction._evict_at_location(d.context(), N1, slots), d.evicted()) == (fits, evicted)
    assert d.state.evicting_to_low == ({N1: True} if more else {})


def test_started_eviction_continues_below_the_high_watermark() -> None:
    d = make_full(TEN[:7])
    d.state.evicting_to_low[N1] = True
    eviction.run_eviction(d.context())
    assert (d.evicted(), d.state.evicting_to_low) == ("ab", {})


@pytest.mark.parametrize(("slots", "evicted"), [(0, ""), (1, "j"), (2, "ij")])
def test_group_with_children_is_evicted_only_for_a_writer(slots: int, evicted: str) -> None:
    for evict in (eviction._evict_at_location, eviction.evict_to_fit):
        d = make_full()
        d.state.extending = dict.fromkeys(d.ids.values(), 1)
        evict(d.context(), N1, slots)
        assert d.evicted() == evicted


@pytest.mark.parametrize(("ready", "evicted"), [(False, ""), (True, "abcde")])
def test_returning_node_evicts_after_its_inventory(ready: bool, evicted: str) -> None:
    d = make_full()
    d.state.comparing[N1] = InventoryComparison(1, 1, True, ())
    d.change_link(N1, ready=ready)
    assert (eviction._evict_at_location(d.context(), N1, 0), d.evicted()) == (ready, evicted)


def test_shrunk_node_evicts_one_batch_even_for_a_writer() -> None:
    d = make_full(housekeeping_items=2)
    d.change_node(N1, capacity=4)
    d.state.shrunk[N1] = None
    assert (eviction._evict_at_location(d.context(), N1, 1), d.evicted()) == (True, "ab")


@pytest.mark.parametrize(("slots", "evicted"), [(0, ""), (2, ""), (3, "c")])
def test_victims_beyond_the_spill_window_wait_unless_a_writer_needs_them(
    slots: int, evicted: str
) -> None:
    d = make_full(stores=10, spill=True, spill_moves_max=2)
    assert eviction._evict_at_location(d.context(), N1, slots)
    assert (d.incoming(), d.evicted()) == ({"a": STORE, "b": STORE}, evicted)
    assert (d.state.evicting_to_low, d.state.counters["spills"]) == ({N1: False}, 2)
    assert d.get_group("a").cause is Cause.PRESSURE


def test_replicas_and_unreachable_groups_are_dropped_instead_of_spilled() -> None:
    d = StagedDirectory(capacity=3, stores=10, spill=True, high=0, low=0)
    d.add("a", N2, N1)
    d.fill("bc")
    d.state.unreachable[d.ids["b"]] = None
    eviction._evict_at_location(d.context(), N1, 0)
    assert (d.nodes_of("a", FREEING), d.evicted(), d.incoming()) == ([N1], "b", {"c": STORE})
    counted = ("replicas_given_up", "evictions", "spills", "moves_begun")
    assert d.state.counters == dict.fromkeys(counted, 1)


@pytest.mark.parametrize("obstacle", ["failing", "full", "no overflow", "unreachable"])
def test_spill_skips_an_unusable_store(obstacle: str) -> None:
    d = make_full("a")
    d.change_node(N1, stores=(S2, S3) if obstacle == "unreachable" else (STORE, S2, S3))
    if obstacle == "failing":
        d.fail(N1, Part.STORE, STORE)
    first = StoreSpec(STORE, int(obstacle != "full"), obstacle != "no overflow")
    assert not eviction._spill_victim(d.context(stores=(first,)), d.get_group("a"), N1)
    ctx = d.context(stores=(first, StoreSpec(S2, 1), StoreSpec(S3, 1)))
    assert eviction._spill_victim(ctx, d.get_group("a"), N1)
    assert d.incoming() == {"a": S2}


@pytest.mark.parametrize(
    ("used", "slots", "config", "evicted"),
    [
        (7, 1, {}, ""),
        (8, 1, {}, "a"),
        (9, 1, {}, "a"),  # a put evicts no more than its own size
        (7, 3, {}, "ab"),
        (8, 2, {"housekeeping_items": 1}, "a"),
        (10, 3, {"housekeeping_items": 1}, "abc"),
        (9, 1, {"spill": True}, ""),
        (9, 3, {"spill": True}, "ab"),
    ],
)
def test_put_evicts_to_stay_below_the_high_watermark(
    used: int, slots: int, config: dict[str, Any], evicted: str
) -> None:
    d = make_full(TEN[:used], stores=10, **config)
    eviction.evict_to_fit(d.context(), N1, slots)
    assert d.evicted() == evicted
    expected = ({N1: True}, NOW) if evicted else ({}, NO_ALARM)
    assert (d.state.evicting_to_low, d.state.alarm_at) == expected


@pytest.mark.parametrize(
    ("spilling", "others", "evicted"), [(True, "b", "a"), (True, "bc", "b"), (False, "bc", "a")]
)
def test_parent_of_spilled_group_yields_to_a_cold_tail(
    spilling: bool, others: str, evicted: str
) -> None:
    d = make_full("az", chain=True, stores=10, spill=spilling)
    spill(d, "z")
    d.fill(others)
    eviction.evict_to_fit(d.context(), N1, 9 - len(others) if spilling else 6)
    assert d.evicted() == evicted


@pytest.mark.parametrize(("copies", "evicted"), [(0, ""), (2, "a")])
def test_only_a_spare_replica_is_evicted_alone(copies: int, evicted: str) -> None:
    d = StagedDirectory()
    d.add("a", N1, N2, copies=copies)
    ctx = d.context()
    assert eviction.evict_least_valuable(ctx, N2)
    assert (d.evicted(), d.nodes_of("a", REPLICA)) == (evicted, [])
    assert not eviction.evict_least_valuable(ctx, N2)


def test_pinned_group_is_not_evicted() -> None:
    d = make_full("a")
    d.pin("a")
    assert not eviction._evict_victim(d.context(), d.get_group("a"), N1)
    assert d.state.counters == {}


@pytest.mark.parametrize(
    ("position", "touch", "config", "refused"),
    [
        (10, 0, {}, True),
        (9, 0, {}, False),  # ten chunks fit below the low watermarks of both nodes
        (10, 1, {}, False),  # the oldest group was not used after the lookup
        (10, 0, {"spill": True}, False),
        (10, 0, {"high": 1_000}, False),
        (4, 0, {"quotas": (("t", 5),)}, True),
        (3, 0, {"quotas": (("t", 5),)}, False),
        (0, 0, {"quotas": (("t", 1),)}, False),
        (4, 1, {"quotas": (("t", 5),)}, False),
    ],
)
def test_chunk_is_refused_if_only_its_own_prompt_could_make_room(
    position: int, touch: int, config: dict[str, Any], refused: bool
) -> None:
    d = make_full(TEN[:9], stores=10)
    d.add("x", N2, slots=8)
    d.register(N3, ready=False)
    spec = sized_spec("new")
    oldest = d.state.access[d.ids["a"]].touch
    d.state.announced[spec.group] = MissedChunk(oldest - 1 + touch, 0, position, 0, 0, 0)
    assert eviction.would_chunk_evict_its_prompt_prefix(d.context(**config), spec) is refused


def test_quota_evicts_the_tenants_coldest_groups_on_any_node() -> None:
    d = StagedDirectory(high=1_000)
    d.add("x", tenant="u")
    for name, node in zip("abc", (N2, N1, N2), strict=True):
        d.add(name, node)
    assert eviction.evict_for_quota(d.context(quotas=(("*", 3),)), "t", 2)
    assert (d.evicted(), d.get_group("a").reason) == ("ab", Reason.EVICTED)


def test_gap_spreads_down_a_chain_one_batch_per_tick() -> None:
    d = make_full("abcde", chain=True, housekeeping_items=2)
    ctx = d.context()
    eviction._evict_whole_group(ctx, d.get_group("a"))
    eviction.run_eviction(ctx)
    assert list(d.state.unreachable) == [d.ids["b"], d.ids["c"]]
    assert d.state.chain_checks == {d.ids["d"]: False}


def test_refused_put_evicts_only_at_the_first_node_that_can_make_room() -> None:
    d = StagedDirectory(N1, N2, N3, capacity=1, high=1_000)
    for name, node in zip("abc", (N1, N2, N3), strict=True):
        d.add(name, node)
    d.pin("a")
    ctx = d.context()
    d.state.pressure[N1, N2, N3] = 1
    eviction.run_eviction(ctx)
    assert (d.evicted(), d.state.counters) == ("b", {"evictions": 1})
