"""Eviction for TTLs, quotas, the record limit and the default size of a store."""

from __future__ import annotations

import pytest

from pinfold.core import commands
from pinfold.core.directory.policy import eviction
from pinfold.core.directory.state import SELF_KEY, Restored, StoreSpec
from pinfold.core.ids import Reason
from tests.support.directory_eviction import TEN, list_evicted_group_names, make_full
from tests.support.directory_harness import N1, N2, STORE, DirectoryHarness, make_spec
from tests.support.staged_directory import StagedDirectory


def test_record_limit_evicts_least_recently_used_unheld_group() -> None:
    world = DirectoryHarness(N1, N2, groups_max=4)
    copies = {name: world.put(name) for name in "ABCD"}
    world.pin("A")
    world.expect_refusal(commands.Create(make_spec("E"), N1), "TooManyRecords")
    world.tick()
    assert list_evicted_group_names(world, "ABCD") == "B"
    world.report_freed(copies["B"])
    world.tick()
    world.create("E")


def test_record_limit_eviction_skips_unreachable_node() -> None:
    world = DirectoryHarness(N1, N2, groups_max=8)
    for name in "ABCDE":
        world.put(name, N1)
    world.expire_node_lease(N1)
    for name in "FGH":
        world.put(name, N2)
    world.expect_refusal(commands.Create(make_spec("I"), N2), "TooManyRecords")
    world.tick()
    assert list_evicted_group_names(world, "ABCDEFGH") == "F"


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
    d.state.evictor.quota_pressure = {"a": 3, "b": 3, "c": 3, "d": 2, "e": 3}
    d.state.evictor.pressure = {(N1, N2): 101, (N2,): 100, (): 0}
    eviction.run_eviction(ctx)
    assert (d.state.evictor.quota_pressure, d.state.evictor.pressure) == ({"e": 3}, {})
    assert d.state.counters == {"room_in_vain": 4}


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
    assert (d.state.evictor.quota_pressure, d.state.evictor.over_quota) == (
        {"t": 0} if has_more else {},
        {},
    )


@pytest.mark.parametrize(("quota", "slots", "evicted"), [(2, 0, ""), (2, 1, "a"), (1, 0, "a")])
def test_parent_of_held_group_is_evicted_only_for_the_quota_itself(
    quota: int, slots: int, evicted: str
) -> None:
    d = make_full("ab", chain=True)
    d.pin("b")
    assert eviction.evict_for_quota(d.context(quotas=(("t", quota),)), "t", slots)
    assert (d.evicted(), d.state.evictor.over_quota, d.state.evictor.quota_pressure) == (
        evicted,
        {},
        {},
    )


def test_tenant_that_holds_keep_above_its_quota_is_noted() -> None:
    d = make_full("ab")
    d.pin("a")
    d.pin("b")
    assert eviction.evict_for_quota(d.context(quotas=(("t", 1),)), "t", 0)
    assert (d.state.evictor.over_quota, d.state.evictor.quota_pressure) == ({"t": 0}, {})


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
    d.state.evictor.pressure[()] = 0
    eviction.run_eviction(ctx)
    assert d.evicted() == evicted


def test_quota_evicts_the_tenants_coldest_groups_on_any_node() -> None:
    d = StagedDirectory(high=1_000)
    d.add("x", tenant="u")
    for name, node in zip("abc", (N2, N1, N2), strict=True):
        d.add(name, node)
    assert eviction.evict_for_quota(d.context(quotas=(("*", 3),)), "t", 2)
    assert (d.evicted(), d.get_group("a").reason) == ("ab", Reason.EVICTED)


@pytest.mark.parametrize(
    ("may_shrink", "is_scanned", "evicted"),
    [(False, False, ""), (False, True, "a"), (True, False, "a")],
)
def test_restore_evicts_from_a_store_of_default_size_only_after_its_scan(
    may_shrink, is_scanned, evicted
):
    d = StagedDirectory(N1, stores=2, high=500, low=500)
    for name in "ab":
        d.add(name)
        d.move_and_commit(name, STORE)
    d.state.restored = dict.fromkeys([SELF_KEY, *[STORE] * is_scanned], Restored(1))
    stores = StoreSpec(STORE, 2, may_shrink=may_shrink), StoreSpec("other", 2, may_shrink=False)
    eviction.run_eviction(d.context(stores=stores))
    assert d.evicted() == evicted


@pytest.mark.parametrize("place", ["store", "absent node"])
def test_quota_evicts_a_chain_that_no_node_serves_from_its_end(place):
    d = StagedDirectory(N1, stores=9, spill=False)
    d.fill("ab", chain=True)
    for name in "ab":
        if place == "store":
            source = d.state.copies[d.ids[name]][0].id
            d.move_and_commit(name, STORE)
            d.advance(1_000)
            d.report_freed(source)
        else:
            d.change_copy(name, 0, absent=True)
    eviction.evict_for_quota(d.context(quotas=(("t", 2),), high=500), "t", 0)
    assert d.evicted() == "b"
