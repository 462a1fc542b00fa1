"""Which groups are evicted when space runs out (see Capacity and Bounded work in protocol.md)."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import commands, orders
from pinfold.core.answers import Refused
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy import eviction, ranking
from pinfold.core.directory.policy.policies import BUSY_INCOMING_COPIES
from pinfold.core.directory.state import InventoryComparison, MissedChunk
from pinfold.core.ids import REPLICA, NodeName, Role, State
from tests.support.bare_directory import NO_ALARM, NOW
from tests.support.directory_eviction import TEN, list_evicted_group_names, make_full
from tests.support.directory_harness import (
    N1,
    N2,
    N3,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.staged_directory import StagedDirectory, sized_spec


def test_coldest_groups_are_evicted_down_to_low_watermark() -> None:
    world = DirectoryHarness(N1, capacity=20, high=900, low=700)
    names = "ABCDEFGHIJKLMNOPQRS"
    for name in names[:18]:
        world.put(name)
    world.tick()
    assert list_evicted_group_names(world, names[:18]) == "", (
        "usage equal to the high watermark must not trigger eviction"
    )
    world.execute(commands.Pin(group_id_of("A")))
    world.put("S")
    world.tick()
    assert list_evicted_group_names(world, names) == "BCDEF", (
        "19 in use, 14 at the low watermark; A was used last"
    )


def test_crossing_high_watermark_requests_immediate_tick() -> None:
    """Eviction runs in a `Tick`, so without the alarm it would wait for an unrelated timer."""
    world = DirectoryHarness(N1, capacity=20, high=900, low=500)
    for number in range(9):
        world.tick()
        world.create(f"g{number}", blocks=2)
    assert world.ready.alarm is not None
    assert world.ready.alarm > world.now, "18 of 20 slots do not exceed the high watermark"
    world.create("more", blocks=2)
    assert world.ready.alarm == world.now


def test_space_being_released_counts_toward_eviction_goal() -> None:
    """FREEING copies still count as used space, but must not cause more evictions on each tick."""
    world = DirectoryHarness(N1, capacity=10, high=800, low=500)
    for name in "ABCDEFGHI":
        world.put(name)
    for _ in range(4):
        world.tick(100)
    assert list_evicted_group_names(world, "ABCDEFGHI") == "ABCD"
    world = DirectoryHarness(N1, N2, capacity=10, high=800, low=500)
    for name in "ABCDEFGHI":
        world.put(name)
    for name in "GHI":
        world.move_and_commit(name)
    world.advance(1_000)
    assert list_evicted_group_names(world, "ABCDEF") == "", "G, H and I were RETIRING, then FREEING"


def test_eviction_does_not_treat_pinned_old_copy_as_free_space() -> None:
    """The pin may last long, so other groups must be evicted for the waiting client."""
    world = DirectoryHarness(N1, N2, capacity=2, high=1000, low=1000)
    world.put("A", N1)
    world.pin("A")
    world.move_and_commit("A", N2, allow_pinned=True)
    other = world.put("B", N1)
    world.put("C", N2)
    world.expect_refusal(commands.Create(make_spec("D"), N1), "NoSpace")
    world.tick()
    assert world.role_of(other) is Role.FREEING


def test_eviction_blocked_by_holds_resumes_after_release() -> None:
    world = DirectoryHarness(N1, capacity=4, high=700, low=500)
    pins = {name: (world.put(name), world.pin(name))[1] for name in "ABC"}
    world.put("D")
    world.ref("D")
    world.tick()
    assert list_evicted_group_names(world, "ABCD") == ""
    assert world.state.evictor.eviction_blocked
    assert world.ready.alarm == world.now + world.config.repair_ms, "blocked eviction must not poll"
    world.execute(commands.Unpin(pins["B"]))
    assert world.ready.alarm == world.now
    world.tick()
    assert list_evicted_group_names(world, "ABCD") == "B"


def test_leaf_groups_are_evicted_before_their_parents() -> None:
    world = DirectoryHarness(N1, capacity=6, high=900, low=900)
    for name, parent in (("A", ""), ("B", "A"), ("C", ""), ("D", ""), ("E", "B"), ("F", "")):
        world.put(name, parent=group_id_of(parent) if parent else None)
    world.tick()
    assert list_evicted_group_names(world, "ABCDEF") == "C", (
        "A is colder, but B needs it; B is colder, but E needs it"
    )
    for name in "DF":
        world.execute(commands.Unpin(world.pin(name)))
    world.expect_refusal(commands.Create(make_spec("G", 4), N1), "NoSpace")
    world.tick()
    freed = [
        world.get_group(name).spec.key.prefix
        for name in "EBA"
        if list_evicted_group_names(world, name)
    ]
    victims = [order.copy for order in world.sent_orders(orders.Free)]
    assert freed == ["E", "B", "A"]
    assert [world.state.groups[world.state.group_of[copy]].spec.key.prefix for copy in victims] == [
        "C",
        "E",
        "B",
        "A",
    ]


def test_refused_create_evicts_only_needed_space() -> None:
    world = DirectoryHarness(N1, capacity=6, high=1000, low=1000)
    for name in "ABCDEF":
        world.put(name)
    world.tick()
    assert list_evicted_group_names(world, "ABCDEF") == ""
    world.expect_refusal(commands.Create(make_spec("G", 2), N1), "NoSpace")
    world.tick()
    assert list_evicted_group_names(world, "ABCDEF") == "AB"


def test_empty_node_does_not_receive_all_new_groups() -> None:
    world = DirectoryHarness(N1, N2)
    world.put("old", node=N1, blocks=50)
    places = [
        world.get_copy(world.create(f"G{index}", node=NodeName("")).copy).node
        for index in range(BUSY_INCOMING_COPIES + 2)
    ]
    assert places == [N2] * BUSY_INCOMING_COPIES + [N1] * 2


def test_oversized_group_evicts_nothing() -> None:
    world = DirectoryHarness(N1, capacity=4, high=1000, low=1000)
    world.put("A")
    refusal = world.expect_refusal(commands.Create(make_spec("B", 9), N1), "TooLarge")
    assert refusal.check == "group_slots"
    world.tick()
    assert list_evicted_group_names(world, "A") == ""


@pytest.mark.parametrize(
    ("policy", "victim"), [("lru", "B"), ("fifo", "A"), ("lfu", "C"), ("ttl", "D"), ("cost", "E")]
)
def test_each_eviction_policy_picks_its_expected_victim(policy: str, victim: str) -> None:
    world = DirectoryHarness(N1, capacity=6, high=950, low=900, eviction=policy)
    for name in "ABC":
        world.put(name, recompute_cost=50)
    world.put("D", recompute_cost=50, ttl_ms=100)
    world.put("E", blocks=2)
    for name in "BBCADDAEE":
        blocks = 2 if name == "E" else 1
        world.execute(commands.Unpin(world.pin(name, blocks=blocks)))
    world.tick(200)
    evicted = [
        name
        for name in "ABCDE"
        if not world.is_in_state(name, State.LOCAL, 2 if name == "E" else 1)
    ]
    assert evicted == [victim]


def test_nothing_is_evicted_unless_enough_can_be_freed() -> None:
    world = DirectoryHarness(N1, capacity=6, high=1000, low=1000)
    for name in "ABCDEF":
        world.put(name)
    pins = [world.pin(name) for name in "ABCD"]
    world.expect_refusal(commands.Create(make_spec("G", 3), N1), "NoSpace")
    world.tick()
    assert list_evicted_group_names(world, "ABCDEF") == ""
    assert world.state.counters["room_in_vain"] == 1
    world.execute(commands.Unpin(pins[2]))
    world.expect_refusal(commands.Create(make_spec("G", 3), N1), "NoSpace")
    world.tick()
    assert list_evicted_group_names(world, "ABCDEF") == "CEF"
    assert world.state.counters["room_in_vain"] == 1, "the retry must find enough to evict"


@pytest.mark.parametrize("batch", [1, 64])
def test_first_priority_outranks_the_groups_that_were_cached_before(batch) -> None:
    world = DirectoryHarness(N1, capacity=5, high=1000, low=1000, housekeeping_items=batch)
    for name in "ABCD":
        world.put(name)
    ranking.refresh_ranks(StepContext(world.state, world.config, world.now))
    world.put("P", priority=1)
    while world.ready.alarm == world.now:
        world.tick()
    # As if the others had earned a bonus for their reuse.
    access = world.state.usage.access
    access[group_id_of("P")] = access[group_id_of("P")]._replace(value=-1)
    world.state.ranking.invalidate(group_id_of("P"))
    world.expect_refusal(commands.Create(make_spec("G"), N1), "NoSpace")
    world.tick()
    assert list_evicted_group_names(world, "ABCDP") == "A"


def test_eviction_picks_node_that_can_free_enough() -> None:
    """The choice is the same even if the client prefers the other node, and that node is less
    full.
    """
    for preferred in (N1, N2, ""):
        world = DirectoryHarness(N1, N2, capacity=4, high=1000, low=1000)
        for name in "ABC":
            world.put(name, N1)
            world.pin(name)
        for name in "DEFG":
            world.put(name, N2)
        world.expect_refusal(commands.Create(make_spec("H", 2), NodeName(preferred)), "NoSpace")
        world.tick()
        assert list_evicted_group_names(world, "ABCDEFG") == "DE"


def test_cold_replica_is_freed_without_evicting_its_group() -> None:
    world = DirectoryHarness(N1, N2, capacity=2, high=1000, low=1000)
    world.put("A", N1)
    for name in "BC":
        world.put(name, N2)
    world.execute(commands.Replicate(group_id_of("B"), N1))
    [replica] = [copy.id for copy in world.state.copies[group_id_of("B")] if copy.node == N1]
    world.report_copy_done(replica)
    world.execute(commands.Unpin(world.pin("A")))
    world.expect_refusal(commands.Move(group_id_of("C"), N1), "NoSpace")
    world.tick()
    assert world.role_of(replica) is Role.FREEING
    assert list_evicted_group_names(world, "ABC") == ""


def test_last_readable_replica_is_not_evictable() -> None:
    """The replica's owner is unreachable, so freeing the replica could lose the group.

    Counting the replica as evictable would evict other groups without freeing enough space.
    """
    world = DirectoryHarness(N1, N2, capacity=2, high=1000, low=1000)
    world.put("A", N1)
    world.put("B", N2)
    world.execute(commands.Replicate(group_id_of("B"), N1))
    [replica] = [copy.id for copy in world.state.copies[group_id_of("B")] if copy.node == N1]
    world.report_copy_done(replica)
    world.expire_node_lease(N2)
    world.expect_refusal(commands.Create(make_spec("C", 2), N1), "NoSpace")
    world.tick()
    assert world.role_of(replica) is Role.REPLICA
    assert list_evicted_group_names(world, "AB") == ""


def test_eviction_runs_in_bounded_batches_on_successive_ticks() -> None:
    """No request waits for more than one batch, however large the node is.

    Held groups at the front of the eviction order do not delay the eviction of the others.
    """
    world = DirectoryHarness(N1, capacity=40, high=900, low=500, housekeeping_items=2)
    names = [f"g{number:02}" for number in range(38)]
    for name in names:
        world.put(name)
    for name in names[:10]:
        world.pin(name)
    for name in names[10:]:
        world.execute(commands.Unpin(world.pin(name)))
    remaining = []
    world.tick()
    while world.state.evictor.evicting_to_low:
        assert world.ready.alarm == world.now
        remaining.append(len([name for name in names if world.is_in_state(name, State.LOCAL)]))
        world.tick()
    remaining.append(len([name for name in names if world.is_in_state(name, State.LOCAL)]))
    assert remaining == [*range(36, 18, -2)], "held groups cost no tick"
    assert all(world.is_in_state(name, State.LOCAL) for name in names[:10])


def test_full_nodes_share_new_groups_evenly() -> None:
    """A node that has just evicted must not count as emptier than other full nodes.

    Otherwise the other nodes would keep their unused groups forever.
    """
    world = DirectoryHarness(N1, N2, capacity=20, high=900, low=700)
    placements = []
    for number in range(80):
        placements.append(world.get_copy(world.put(f"g{number}", NodeName(""))).node)
        world.tick()
        for copy in [
            copy
            for copies in world.state.copies.values()
            for copy in copies
            if copy.role is Role.FREEING
        ]:
            world.report_freed(copy.id)
    placements_when_full = placements[40:]
    assert 15 <= placements_when_full.count(N1) <= 25
    assert not any(world.is_in_state(f"g{number}", State.LOCAL) for number in range(20)), (
        "both nodes must evict their old groups"
    )


@pytest.mark.parametrize("end", ["others evict", "its node is lost"])
def test_eviction_that_is_no_longer_needed_stops_requesting_ticks(end: str) -> None:
    """Otherwise the directory would busy-poll forever, with no visible cause."""
    world = DirectoryHarness(N1, capacity=40, high=900, low=500, housekeeping_items=2)
    names = [f"g{number:02}" for number in range(38)]
    for name in names:
        world.put(name)
    world.tick()
    assert world.state.evictor.evicting_to_low == {N1: True}
    if end == "others evict":
        for name in names[10:]:
            world.execute(commands.Evict(group_id_of(name)))
        world.tick()
    else:
        world.advance(world.config.node_lease_ms + 1)
        while world.state.membership.expiring_nodes:
            world.tick()
    world.tick()
    assert world.state.evictor.evicting_to_low == {}
    assert world.ready.alarm is not None
    assert world.ready.alarm > world.now


def test_pinned_groups_are_not_reexamined_until_released() -> None:
    """Repeated creates on a full node of pinned groups must not rescan those groups."""
    world = DirectoryHarness(N1, capacity=40, high=1000, low=1000, housekeeping_items=2)
    pins = []
    for number in range(40):
        world.put(f"g{number}")
        pins.append(world.pin(f"g{number}"))
    for _ in range(6):
        world.expect_refusal(commands.Create(make_spec("more"), N1), "NoSpace")
        world.tick()
    assert (world.state.ranking.eviction_order, world.state.ranking.unranked) == ({}, {}), (
        "there is nothing to examine"
    )
    world.execute(commands.Unpin(pins[30]))
    assert list(world.state.ranking.unranked) == [group_id_of("g30")]


def test_eviction_succeeds_on_retry_after_unpin() -> None:
    world = DirectoryHarness(N1, capacity=2, high=1000, low=1000)
    world.put("A", blocks=2)
    pin = world.pin("A", blocks=2)
    answer = world.execute(commands.Create(make_spec("B"), N1))
    assert isinstance(answer, Refused)
    world.tick()
    assert world.is_in_state("A", State.LOCAL, 2)
    world.execute(commands.Unpin(pin))
    world.expect_refusal(commands.Create(make_spec("B"), N1), "NoSpace")
    world.tick()
    assert world.is_in_state("A", State.EVICTING, 2)


def test_futile_eviction_requests_no_tick() -> None:
    """Otherwise background work that waits for space would make the directory spin."""
    world = DirectoryHarness(N1, capacity=2, high=1000, low=1000)
    world.put("B")
    world.pin("B")
    world.tick()
    ctx = StepContext(world.state, world.config, world.state.meta.clock_ms, revision=0)
    eviction.evict_to_fit(ctx, N1, 2)
    assert not any(world.state.evictor.evicting_to_low.values())
    assert world.state.alarm_at > ctx.now


def test_live_nodes_are_listed_by_name_before_stores() -> None:
    d = StagedDirectory(N3, N2, N1, stores=1)
    d.change_node(N2, alive=False)
    assert eviction.list_live_locations(d.context()) == [N1, N3, STORE]


@pytest.mark.parametrize(
    ("names", "held", "batch", "blocked"),
    [("abc", "abc", 9, True), ("ab", "ab", 9, False), (TEN, "", 1, False)],
)
def test_only_holds_block_eviction(names: str, held: str, batch: int, blocked: bool) -> None:
    d = make_full(names, high=200, low=200, housekeeping_items=batch)
    for name in held:
        d.pin(name)
    eviction.run_eviction(d.context())
    assert d.state.evictor.eviction_blocked is blocked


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
    d.state.admission.claimed[N1] = claimed
    assert (eviction._evict_at_location(d.context(), N1, slots), d.evicted()) == (fits, evicted)
    assert d.state.evictor.evicting_to_low == ({N1: True} if more else {})


def test_started_eviction_continues_below_the_high_watermark() -> None:
    d = make_full(TEN[:7])
    d.state.evictor.evicting_to_low[N1] = True
    eviction.run_eviction(d.context())
    assert (d.evicted(), d.state.evictor.evicting_to_low) == ("ab", {})


@pytest.mark.parametrize(("slots", "evicted"), [(0, ""), (1, "j"), (2, "ij")])
def test_group_with_children_is_evicted_only_for_a_writer(slots: int, evicted: str) -> None:
    for evict in (eviction._evict_at_location, eviction.evict_to_fit):
        d = make_full()
        d.state.admission.extending = dict.fromkeys(d.ids.values(), 1)
        evict(d.context(), N1, slots)
        assert d.evicted() == evicted


@pytest.mark.parametrize(("ready", "evicted"), [(False, ""), (True, "abcde")])
def test_returning_node_evicts_after_its_inventory(ready: bool, evicted: str) -> None:
    d = make_full()
    d.state.inventories.comparing[N1] = InventoryComparison(1, 1, True, ())
    d.change_link(N1, ready=ready)
    assert (eviction._evict_at_location(d.context(), N1, 0), d.evicted()) == (ready, evicted)


def test_shrunk_node_evicts_one_batch_even_for_a_writer() -> None:
    d = make_full(housekeeping_items=2)
    d.change_node(N1, capacity=4)
    d.state.membership.shrunk[N1] = None
    assert (eviction._evict_at_location(d.context(), N1, 1), d.evicted()) == (True, "ab")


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
    assert (d.state.evictor.evicting_to_low, d.state.alarm_at) == expected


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
    oldest = d.state.usage.access[d.ids["a"]].touch
    d.state.usage.announced[spec.group] = MissedChunk(oldest - 1 + touch, 0, position, 0, 0, 0)
    assert eviction.would_chunk_evict_its_prompt_prefix(d.context(**config), spec) is refused


def test_gap_spreads_down_a_chain_one_batch_per_tick() -> None:
    d = make_full("abcde", chain=True, housekeeping_items=2)
    ctx = d.context()
    eviction._evict_whole_group(ctx, d.get_group("a"))
    eviction.run_eviction(ctx)
    assert list(d.state.chains.unreachable) == [d.ids["b"], d.ids["c"]]
    assert d.state.chains.chain_checks == {d.ids["d"]: False}


def test_refused_put_evicts_only_at_the_first_node_that_can_make_room() -> None:
    d = StagedDirectory(N1, N2, N3, capacity=1, high=1_000)
    for name, node in zip("abc", (N1, N2, N3), strict=True):
        d.add(name, node)
    d.pin("a")
    ctx = d.context()
    d.state.evictor.pressure[N1, N2, N3] = 1
    eviction.run_eviction(ctx)
    assert (d.evicted(), d.state.counters) == ("b", {"evictions": 1})
