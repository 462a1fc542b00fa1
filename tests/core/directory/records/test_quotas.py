"""Tenant quotas: only a tenant's own groups are evicted to keep it within its quota."""

import pytest

import pinfold
from pinfold.core import commands as commands
from pinfold.core.answers import Created
from pinfold.core.directory.records.quotas import quota_of
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Reason, State, group_id
from pinfold.loops.stats import can_see_counter
from tests.support.directory_harness import (
    BLOCK,
    N1,
    N2,
    OTHER_MANIFEST,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)
from tests.support.processes import make_small_cluster
from tests.support.waiting import wait_until


def make_tenant_spec(tenant: str, name: str, blocks: int = 1) -> commands.Spec:
    spec = make_spec(name, blocks)
    key = evolve(spec.key, tenant=tenant)
    return evolve(spec, key=key, group=group_id(key), block_ids=())


def list_cached_group_names(world: DirectoryHarness, names: str) -> str:
    """Return those of the one-letter group `names` that are still LOCAL."""
    return "".join(name for name in names if world.is_in_state(name, State.LOCAL))


def test_tenant_at_quota_loses_only_its_own_coldest_groups() -> None:
    world = DirectoryHarness(N1, capacity=100, quotas=(("t", 10),), high=900, housekeeping_items=1)
    other = world.execute(commands.Create(make_tenant_spec("x", "old"), N1))
    world.report_write_verified(other.copy)
    world.execute(commands.Unpin(other.hold))
    for name in "ABCDEFGHI":
        world.put(name)
        world.tick()
    assert list_cached_group_names(world, "ABCDEFGHI") == "ABCDEFGHI", (
        "usage equal to the high watermark must not trigger eviction"
    )
    for name in "ABCD":  # as many groups as one Tick examines
        world.execute(commands.Unpin(world.pin(name)))
    world.put("J")
    assert world.ready.alarm == world.now
    world.tick()
    assert list_cached_group_names(world, "ABCDEFGHIJ") == "ABCDFGHIJ"
    assert world.state.groups[make_tenant_spec("x", "old").group].state is State.LOCAL


def test_create_over_quota_is_refused_until_hold_is_released() -> None:
    world = DirectoryHarness(N1, N2, quotas=(("t", 2),), high=1000)
    world.put("A")
    world.put("B")
    holds = [world.pin(name) for name in "AB"]
    refusal = world.expect_refusal(commands.Create(make_spec("C"), N1), "NoSpace")
    assert (refusal.check, refusal.retry_after_ms) == ("quota", world.config.retry_after_ms)
    assert "quota of 8192 bytes" in refusal.detail
    world.tick()
    assert list_cached_group_names(world, "AB") == "AB"
    assert world.state.counters["room_in_vain"] == 1
    assert world.ready.alarm != world.now, "blocked eviction must not poll"
    assert isinstance(world.execute(commands.Create(make_tenant_spec("x", "C"), N1)), Created)
    world.execute(commands.Unpin(holds[1]))
    world.expect_refusal(commands.Create(make_spec("C"), N1), "NoSpace")
    world.tick()
    assert list_cached_group_names(world, "AB") == "A"
    assert world.state.counters["room_in_vain"] == 1, "the retry must find enough to evict"
    world.create("C")


def test_quota_evicts_nothing_unless_enough_can_be_freed() -> None:
    world = DirectoryHarness(N1, quotas=(("t", 4),), high=1000)
    for name in "ABC":
        world.put(name)
    hold = world.pin("A")
    world.pin("B")
    world.expect_refusal(commands.Create(make_spec("D", 3), N1), "NoSpace")
    world.tick()
    assert list_cached_group_names(world, "ABC") == "ABC"
    world.execute(commands.Unpin(hold))
    world.expect_refusal(commands.Create(make_spec("D", 3), N1), "NoSpace")
    world.tick()
    assert list_cached_group_names(world, "ABC") == "B"


def test_quota_evicts_nothing_if_no_node_accepts_group() -> None:
    world = DirectoryHarness(N1, quotas=(("t", 1),), high=1000)
    world.put("A")
    world.execute(commands.Drain(N1))
    world.expect_refusal(commands.Create(make_spec("B")), "NoSpace")
    assert world.state.counters["room_in_vain"] == 1
    assert not world.state.evictor.quota_pressure


def test_group_larger_than_quota_is_refused() -> None:
    world = DirectoryHarness(N1, quotas=(("*", 2),))
    assert world.expect_refusal(commands.Create(make_spec("A", 3), N1), "TooLarge").check == "quota"


def test_group_too_large_to_stay_within_tenant_quota_is_refused() -> None:
    """If such a group were accepted, its own size would trigger its eviction."""
    world = DirectoryHarness(N1, quotas=(("t", 10),), high=900)
    assert (
        world.expect_refusal(commands.Create(make_spec("A", 10), N1), "TooLarge").check == "quota"
    )
    world.put("B", blocks=9)
    world.advance(5_000)
    assert world.is_in_state("B", State.LOCAL, blocks=9)


def test_quota_counts_replicas_but_not_evicted_copies() -> None:
    world = DirectoryHarness(N1, N2, quotas=(("t", 3),), high=1000)
    copy = world.put("A")
    world.put("B")
    world.add_replica("A")
    assert world.state.tenant_slots == {"t": 3}
    world.execute(commands.Evict(group_id_of("B")))
    assert world.state.tenant_slots == {"t": 2}, (
        "an evicted group stops counting before its copies are freed"
    )
    world.report_copy_lost(copy, Reason.LOST)
    assert world.state.tenant_slots == {"t": 1}
    world.restart()
    assert world.state.tenant_slots == {"t": 1}


@pytest.mark.parametrize(("tenant", "slots"), [("a", 5), ("b", 7), ("c", 7)])
def test_tenant_quota_overrides_wildcard_quota(tenant: str, slots: int) -> None:
    assert quota_of(DirectoryConfig(quotas=(("*", 7), ("a", 5))), tenant) == slots
    assert quota_of(DirectoryConfig(quotas=(("a", 5),)), "c") == 0


def test_tenants_over_watermark_are_handled_in_batches() -> None:
    world = DirectoryHarness(N1, quotas=(("*", 2),), high=500, low=400)
    for tenant in "abcdef":
        for name in "AB":
            created = world.execute(commands.Create(make_tenant_spec(tenant, name), N1))
            world.report_write_verified(created.copy)
            world.execute(commands.Unpin(created.hold))
    assert set(world.state.evictor.quota_pressure) == set("abcdef")
    world.tick()
    assert set(world.state.evictor.quota_pressure) == set("ef")
    assert world.ready.alarm == world.now
    world.tick()
    assert world.state.tenant_slots == dict.fromkeys("abcdef", 1)


def test_quota_counts_adopted_copy_at_its_new_size() -> None:
    world = DirectoryHarness(N1, stores=100, quotas=(("t", 50),))
    world.put("A")
    world.move_and_commit("A", STORE)
    backup = world.store.load()
    newer = CopyId(0, world.state.meta.revision + 1, 0)
    world.restore(backup)
    assert world.state.tenant_slots == {"t": 1}
    world.register(N1, boot="b2", ready=False)
    identified = evolve(
        make_inventory_entry(newer, manifest=OTHER_MANIFEST, slots=3),
        spec=evolve(make_spec("A"), sizes=(3 * BLOCK,)),
    )
    world.send_inventory(N1, [identified])
    assert world.state.tenant_slots == {"t": 3}
    world.execute(commands.Evict(group_id_of("A")))
    assert world.state.tenant_slots == {}


def test_quota_evicts_unpinned_replicas_but_not_pinned_ones() -> None:
    world = DirectoryHarness(N1, N2, quotas=(("t", 3),), high=1000)
    for name in "AB":
        world.put(name)
        world.ref(name)
    hold = world.pin("A", copy=world.add_replica("A"))
    assert (
        world.expect_refusal(commands.Replicate(group_id_of("B"), N2), "NoSpace").check == "quota"
    )
    world.execute(commands.Unpin(hold))
    world.tick()
    world.add_replica("B")
    assert (list_cached_group_names(world, "AB"), world.state.tenant_slots) == ("AB", {"t": 3})


def test_quota_counts_pinned_move_source_until_released() -> None:
    world = DirectoryHarness(N1, N2, quotas=(("t", 3),), high=1000)
    world.put("A")
    world.put("B")
    holds = [world.pin(name) for name in "AB"]
    world.move_and_commit("A", allow_pinned=True)
    assert (
        world.expect_refusal(
            commands.Move(group_id_of("B"), N2, allow_pinned=True), "NoSpace"
        ).check
        == "quota"
    )
    world.execute(commands.Unpin(holds[0]))
    assert world.state.tenant_slots == {"t": 2}


@pytest.mark.parametrize("limit", ["groups_max", "copies_max"])
def test_tenant_with_many_small_groups_cannot_use_up_shared_record_limit(limit: str) -> None:
    world = DirectoryHarness(
        N1, quotas=(("t", 50),), high=1000, groups_max=10 if limit == "groups_max" else 1_000
    )
    world.expire_node_lease(N1)
    world.register(N1, capacity=100, copies_max=10 if limit == "copies_max" else 0)
    for spec in [
        make_tenant_spec("x", "old"),
        *[make_tenant_spec("t", str(number)) for number in range(20)],
    ]:
        world.report_write_verified(world.execute(commands.Create(spec, pin=False, wait=True)).copy)
        for copy, group in list(world.state.group_of.items()):
            if world.state.groups[group].state is State.EVICTING:
                world.report_freed(copy)
        world.tick()
    assert world.state.tenant_records == {"t": 5}
    assert world.state.groups[make_tenant_spec("x", "old").group].state is State.LOCAL


def test_runtime_quota_covers_old_groups_and_overrides_config() -> None:
    world = DirectoryHarness(N1, quotas=(("u", 7),), high=1000, housekeeping_items=1)
    for number in range(20):
        world.put(str(number))
    for change, expected_slots in (
        ({"quota_bytes": 18 * BLOCK}, 18),
        ({"records": 16}, 16),
        ({"quota_bytes": 0, "records": 0}, None),
    ):
        world.execute(commands.SetLimits("t", **change))
        while world.ready.alarm == world.now:
            world.tick()
        assert world.state.tenant_slots.get("t") == expected_slots
    assert (list_cached_group_names(world, "0345"), world.state.tenants) == ("45", {})
    world.execute(commands.SetLimits("u", quota_bytes=BLOCK))
    world.restart()
    assert quota_of(world.config, "u", world.state.tenants) == 1


@pytest.mark.parametrize(
    "bad",
    [
        {"tenant": ""},
        {"tenant": "é" * 200},
        {"priority": "top"},
        {"requests_per_s": -1},
        {"quota_bytes": 9},
        {"records": 1},
    ],
)
def test_invalid_tenant_limits_are_refused(bad: dict) -> None:
    assert (
        DirectoryHarness(N1)
        .expect_refusal(commands.SetLimits(**{"tenant": "t"} | bad), "BadRequest")
        .check
        == "limits"
    )


def test_tenant_cannot_see_usage_of_other_tenants() -> None:
    names = ["process.tenant_used.a.b", "process.tenant_used.c", "process.groups"]
    assert [name for name in names if can_see_counter(name, "a.b/")] == [names[0], names[2]]
    assert [name for name in names if can_see_counter(name, "")] == names


@pytest.mark.parametrize("name", ["ignored_file.key of c", "refused_client.c"])
def test_tenant_cannot_see_counters_that_may_name_another_tenants_key(name) -> None:
    assert can_see_counter(name, "")
    assert not can_see_counter(name, "a/")


@pytest.mark.processes
def test_greedy_tenant_loses_only_own_groups_in_real_cluster() -> None:
    def make_key(tenant: str, number: int) -> pinfold.Key:
        return pinfold.Key(tenant, "m", "r", pinfold.Layout(), str(number), 1)

    with (
        make_small_cluster("n1", directory__quotas="greedy=64KiB") as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        for number in range(8):
            cache.put_cache(make_key("modest", number), [b"m" * 4_096])
        for number in range(100):
            cache.put_cache(make_key("greedy", number), [b"g" * 4_096])
        routes = cache.locate(
            [make_key("greedy", number) for number in range(100)], prefix=False
        ).routes
        assert 8 <= len(routes) <= 16
        assert cache.get_cache(make_key("greedy", 99)).data
        assert len(cache.locate([make_key("modest", number) for number in range(8)]).routes) == 8
        wait_until(
            lambda: dict(cache.status().counters)["process.tenant_room.greedy"] == 65_536,
            "the status to report the quota",
        )
