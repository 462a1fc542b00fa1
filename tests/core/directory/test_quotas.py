"""Tenant quotas: only a tenant's own groups are evicted to keep it within its quota."""

import pytest

import pinfold
from pinfold.core import commands as c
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
    World,
    entry,
    id_of,
    spec_of,
)
from tests.support.processes import small, until


def of(tenant: str, name: str, blocks: int = 1) -> c.Spec:
    spec = spec_of(name, blocks)
    key = evolve(spec.key, tenant=tenant)
    return evolve(spec, key=key, group=group_id(key), block_ids=())


def there(world: World, names: str) -> str:
    """Return those of the one-letter group `names` that are still LOCAL."""
    return "".join(name for name in names if world.is_in(name, State.LOCAL))


def test_a_tenant_at_its_quota_loses_its_own_longest_unused_groups_and_nobody_elses() -> None:
    world = World(N1, capacity=100, quotas=(("t", 10),), high=900, housekeeping_items=1)
    other = world.do(c.Create(of("x", "old"), N1))
    world.sealed(other.copy)
    world.do(c.Unpin(other.hold))
    for name in "ABCDEFGHI":
        world.put(name)
        world.tick()
    assert there(world, "ABCDEFGHI") == "ABCDEFGHI", (
        "usage equal to the high watermark must not trigger eviction"
    )
    for name in "ABCD":  # as many groups as one Tick examines
        world.do(c.Unpin(world.pin(name)))
    world.put("J")
    assert world.ready.alarm == world.now
    world.tick()
    assert there(world, "ABCDEFGHIJ") == "ABCDFGHIJ"
    assert world.state.groups[of("x", "old").group].state is State.LOCAL


def test_what_is_held_stays_and_the_put_is_refused_until_it_is_let_go() -> None:
    world = World(N1, N2, quotas=(("t", 2),), high=1000)
    world.put("A")
    world.put("B")
    holds = [world.pin(name) for name in "AB"]
    refusal = world.refused(c.Create(spec_of("C"), N1), "NoSpace")
    assert (refusal.check, refusal.retry_after_ms) == ("quota", world.config.retry_after_ms)
    assert "quota of 8192 bytes" in refusal.detail
    world.tick()
    assert there(world, "AB") == "AB"
    assert world.state.counters["room_in_vain"] == 1
    assert world.ready.alarm != world.now, "blocked eviction must not poll"
    assert isinstance(world.do(c.Create(of("x", "C"), N1)), Created)
    world.do(c.Unpin(holds[1]))
    world.refused(c.Create(spec_of("C"), N1), "NoSpace")
    world.tick()
    assert there(world, "AB") == "A"
    assert world.state.counters["room_in_vain"] == 1, "the retry must find enough to evict"
    world.create("C")


def test_nothing_goes_for_a_group_that_would_not_have_room_all_the_same() -> None:
    world = World(N1, quotas=(("t", 4),), high=1000)
    for name in "ABC":
        world.put(name)
    hold = world.pin("A")
    world.pin("B")
    world.refused(c.Create(spec_of("D", 3), N1), "NoSpace")
    world.tick()
    assert there(world, "ABC") == "ABC"
    world.do(c.Unpin(hold))
    world.refused(c.Create(spec_of("D", 3), N1), "NoSpace")
    world.tick()
    assert there(world, "ABC") == "B"


def test_nobody_loses_a_group_for_one_that_no_node_takes() -> None:
    world = World(N1, quotas=(("t", 1),), high=1000)
    world.put("A")
    world.do(c.Drain(N1))
    world.refused(c.Create(spec_of("B")), "NoSpace")
    assert world.state.counters["room_in_vain"] == 1
    assert not world.state.quota_pressure


def test_a_group_above_the_quota_will_never_have_room() -> None:
    world = World(N1, quotas=(("*", 2),))
    assert world.refused(c.Create(spec_of("A", 3), N1), "TooLarge").check == "quota"


def test_a_group_that_is_taken_does_not_have_to_go_for_itself() -> None:
    """If such a group were accepted, its own size would trigger its eviction."""
    world = World(N1, quotas=(("t", 10),), high=900)
    assert world.refused(c.Create(spec_of("A", 10), N1), "TooLarge").check == "quota"
    world.put("B", blocks=9)
    world.advance(5_000)
    assert world.is_in("B", State.LOCAL, blocks=9)


def test_replicas_count_and_what_goes_counts_no_more() -> None:
    world = World(N1, N2, quotas=(("t", 3),), high=1000)
    copy = world.put("A")
    world.put("B")
    world.replica("A")
    assert world.state.tenant_slots == {"t": 3}
    world.do(c.Evict(id_of("B")))
    assert world.state.tenant_slots == {"t": 2}, (
        "an evicted group stops counting before its copies are freed"
    )
    world.lost(copy, Reason.LOST)
    assert world.state.tenant_slots == {"t": 1}
    world.restart()
    assert world.state.tenant_slots == {"t": 1}


@pytest.mark.parametrize(("tenant", "slots"), [("a", 5), ("b", 7), ("c", 7)])
def test_a_quota_of_ones_own_counts_before_that_of_all_others(tenant: str, slots: int) -> None:
    assert quota_of(DirectoryConfig(quotas=(("*", 7), ("a", 5))), tenant) == slots
    assert quota_of(DirectoryConfig(quotas=(("a", 5),)), "c") == 0


def test_many_tenants_above_their_mark_have_their_turn_one_after_the_other() -> None:
    world = World(N1, quotas=(("*", 2),), high=500, low=400)
    for tenant in "abcdef":
        for name in "AB":
            created = world.do(c.Create(of(tenant, name), N1))
            world.sealed(created.copy)
            world.do(c.Unpin(created.hold))
    assert set(world.state.quota_pressure) == set("abcdef")
    world.tick()
    assert set(world.state.quota_pressure) == set("ef")
    assert world.ready.alarm == world.now
    world.tick()
    assert world.state.tenant_slots == dict.fromkeys("abcdef", 1)


def test_a_newer_content_that_a_restore_finds_counts_with_its_own_size() -> None:
    world = World(N1, stores=100, quotas=(("t", 50),))
    world.put("A")
    world.moved("A", STORE)
    backup = world.store.load()
    newer = CopyId(0, world.state.meta.revision + 1, 0)
    world.restore(backup)
    assert world.state.tenant_slots == {"t": 1}
    world.register(N1, boot="b2", ready=False)
    told = evolve(
        entry(newer, manifest=OTHER_MANIFEST, slots=3),
        spec=evolve(spec_of("A"), sizes=(3 * BLOCK,)),
    )
    world.inventory(N1, [told])
    assert world.state.tenant_slots == {"t": 3}
    world.do(c.Evict(id_of("A")))
    assert world.state.tenant_slots == {}


def test_pinned_replicas_cannot_exceed_the_quota_and_unpinned_ones_make_room() -> None:
    world = World(N1, N2, quotas=(("t", 3),), high=1000)
    for name in "AB":
        world.put(name)
        world.ref(name)
    hold = world.pin("A", copy=world.replica("A"))
    assert world.refused(c.Replicate(id_of("B"), N2), "NoSpace").check == "quota"
    world.do(c.Unpin(hold))
    world.tick()
    world.replica("B")
    assert (there(world, "AB"), world.state.tenant_slots) == ("AB", {"t": 3})


def test_a_pinned_migration_source_counts_until_it_is_released() -> None:
    world = World(N1, N2, quotas=(("t", 3),), high=1000)
    world.put("A")
    world.put("B")
    holds = [world.pin(name) for name in "AB"]
    world.moved("A", allow_pinned=True)
    assert world.refused(c.Move(id_of("B"), N2, allow_pinned=True), "NoSpace").check == "quota"
    world.do(c.Unpin(holds[0]))
    assert world.state.tenant_slots == {"t": 2}


@pytest.mark.parametrize("limit", ["groups_max", "copies_max"])
def test_small_groups_within_the_quota_do_not_take_the_records_of_others(limit: str) -> None:
    world = World(
        N1, quotas=(("t", 50),), high=1000, groups_max=10 if limit == "groups_max" else 1_000
    )
    world.lapse(N1)
    world.register(N1, capacity=100, copies_max=10 if limit == "copies_max" else 0)
    for spec in [of("x", "old"), *[of("t", str(number)) for number in range(20)]]:
        world.sealed(world.do(c.Create(spec, pin=False, wait=True)).copy)
        for copy, group in list(world.state.group_of.items()):
            if world.state.groups[group].state is State.EVICTING:
                world.freed(copy)
        world.tick()
    assert world.state.tenant_records == {"t": 5}
    assert world.state.groups[of("x", "old").group].state is State.LOCAL


def test_a_quota_set_at_run_time_covers_existing_groups_and_overrides_the_setting() -> None:
    world = World(N1, quotas=(("u", 7),), high=1000, housekeeping_items=1)
    for number in range(20):
        world.put(str(number))
    for change, taken in (
        ({"quota_bytes": 18 * BLOCK}, 18),
        ({"records": 16}, 16),
        ({"quota_bytes": 0, "records": 0}, None),
    ):
        world.do(c.SetLimits("t", **change))
        while world.ready.alarm == world.now:
            world.tick()
        assert world.state.tenant_slots.get("t") == taken
    assert (there(world, "0345"), world.state.tenants) == ("45", {})
    world.do(c.SetLimits("u", quota_bytes=BLOCK))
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
def test_invalid_limits_change_nothing(bad: dict) -> None:
    assert World(N1).refused(c.SetLimits(**{"tenant": "t"} | bad), "BadRequest").check == "limits"


def test_no_tenant_hears_how_much_another_has() -> None:
    names = ["process.tenant_used.a.b", "process.tenant_used.c", "process.groups"]
    assert [name for name in names if can_see_counter(name, "a.b/")] == [names[0], names[2]]
    assert [name for name in names if can_see_counter(name, "")] == names


@pytest.mark.processes
def test_who_puts_too_much_loses_only_his_own_and_status_tells() -> None:
    def key(tenant: str, number: int) -> pinfold.Key:
        return pinfold.Key(tenant, "m", "r", pinfold.Layout(), str(number), 1)

    with (
        small("n1", directory__quotas="greedy=64KiB") as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        for number in range(8):
            cache.put_cache(key("modest", number), [b"m" * 4_096])
        for number in range(100):
            cache.put_cache(key("greedy", number), [b"g" * 4_096])
        routes = cache.locate([key("greedy", number) for number in range(100)], prefix=False).routes
        assert 8 <= len(routes) <= 16
        assert cache.get_cache(key("greedy", 99)).data
        assert len(cache.locate([key("modest", number) for number in range(8)]).routes) == 8
        until(
            lambda: dict(cache.status().counters)["process.tenant_room.greedy"] == 65_536,
            "the status to report the quota",
        )
