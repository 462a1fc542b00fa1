"""Which groups are evicted when space runs out (see Capacity and Bounded work in protocol.md)."""

from __future__ import annotations

import pytest

from pinfold.core import commands as c
from pinfold.core import orders
from pinfold.core.answers import Refused
from pinfold.core.directory.policy.policies import BUSY_INCOMING_COPIES
from pinfold.core.ids import NodeName, Reason, Role, State
from tests.support.directory_harness import N1, N2, STORE, World, id_of, spec_of


def gone(world: World, names: str) -> str:
    """Return those of the one-letter group `names` that are no longer LOCAL."""
    return "".join(name for name in names if not world.is_in(name, State.LOCAL))


def test_above_the_high_mark_the_coldest_go_until_the_low_mark() -> None:
    world = World(N1, capacity=20, high=900, low=700)
    names = "ABCDEFGHIJKLMNOPQRS"
    for name in names[:18]:
        world.put(name)
    world.tick()
    assert gone(world, names[:18]) == "", (
        "usage equal to the high watermark must not trigger eviction"
    )
    world.do(c.Pin(id_of("A")))
    world.put("S")
    world.tick()
    assert gone(world, names) == "BCDEF", "19 in use, 14 at the low watermark; A was used last"


def test_the_step_that_crosses_the_high_mark_asks_for_a_tick_at_once() -> None:
    """Eviction runs in a `Tick`, so without the alarm it would wait for an unrelated timer."""
    world = World(N1, capacity=20, high=900, low=500)
    for number in range(9):
        world.tick()
        world.create(f"g{number}", blocks=2)
    assert world.ready.alarm is not None
    assert world.ready.alarm > world.now, "18 of 20 slots do not exceed the high watermark"
    world.create("more", blocks=2)
    assert world.ready.alarm == world.now


def test_what_is_on_its_way_out_is_not_asked_for_twice() -> None:
    """FREEING copies still count as used, so each `Tick` could otherwise evict as much again."""
    world = World(N1, capacity=10, high=800, low=500)
    for name in "ABCDEFGHI":
        world.put(name)
    for _ in range(4):
        world.tick(100)
    assert gone(world, "ABCDEFGHI") == "ABCD"
    world = World(N1, N2, capacity=10, high=800, low=500)
    for name in "ABCDEFGHI":
        world.put(name)
    for name in "GHI":
        world.moved(name)
    world.advance(1_000)
    assert gone(world, "ABCDEF") == "", "G, H and I were RETIRING, then FREEING"


def test_a_pinned_retiring_copy_is_no_promise_of_room() -> None:
    """The pin may last long, so other groups must be evicted for the waiting client."""
    world = World(N1, N2, capacity=2, high=1000, low=1000)
    world.put("A", N1)
    world.pin("A")
    world.moved("A", N2, allow_pinned=True)
    other = world.put("B", N1)
    world.put("C", N2)
    world.refused(c.Create(spec_of("D"), N1), "NoSpace")
    world.tick()
    assert world.role(other) is Role.FREEING


def test_held_groups_never_go_and_the_next_hold_that_ends_asks_for_another_look() -> None:
    world = World(N1, capacity=4, high=700, low=500)
    pins = {name: (world.put(name), world.pin(name))[1] for name in "ABC"}
    world.put("D")
    world.ref("D")
    world.tick()
    assert gone(world, "ABCD") == ""
    assert world.state.eviction_blocked
    assert world.ready.alarm == world.now + world.config.repair_ms, "blocked eviction must not poll"
    world.do(c.Unpin(pins["B"]))
    assert world.ready.alarm == world.now
    world.tick()
    assert gone(world, "ABCD") == "B"


def test_leaves_go_first_and_a_parent_may_follow_its_last_child() -> None:
    world = World(N1, capacity=6, high=900, low=900)
    for name, parent in (("A", ""), ("B", "A"), ("C", ""), ("D", ""), ("E", "B"), ("F", "")):
        world.put(name, parent=id_of(parent) if parent else None)
    world.tick()
    assert gone(world, "ABCDEF") == "C", "A is colder, but B needs it; B is colder, but E needs it"
    for name in "DF":
        world.do(c.Unpin(world.pin(name)))
    world.refused(c.Create(spec_of("G", 4), N1), "NoSpace")
    world.tick()
    freed = [world.group(name).spec.key.prefix for name in "EBA" if gone(world, name)]
    victims = [order.copy for order in world.orders(orders.Free)]
    assert freed == ["E", "B", "A"]
    assert [world.state.groups[world.state.group_of[copy]].spec.key.prefix for copy in victims] == [
        "C",
        "E",
        "B",
        "A",
    ]


def test_pressure_from_a_refused_create_evicts_only_what_is_needed() -> None:
    world = World(N1, capacity=6, high=1000, low=1000)
    for name in "ABCDEF":
        world.put(name)
    world.tick()
    assert gone(world, "ABCDEF") == ""
    world.refused(c.Create(spec_of("G", 2), N1), "NoSpace")
    world.tick()
    assert gone(world, "ABCDEF") == "AB"


def test_a_node_that_has_come_back_empty_does_not_get_all_new_groups_at_once() -> None:
    world = World(N1, N2)
    world.put("old", node=N1, blocks=50)
    places = [
        world.copy(world.create(f"G{index}", node=NodeName("")).copy).node
        for index in range(BUSY_INCOMING_COPIES + 2)
    ]
    assert places == [N2] * BUSY_INCOMING_COPIES + [N1] * 2


def test_what_never_fits_makes_nobody_go() -> None:
    world = World(N1, capacity=4, high=1000, low=1000)
    world.put("A")
    refusal = world.refused(c.Create(spec_of("B", 9), N1), "TooLarge")
    assert refusal.check == "group_slots"
    world.tick()
    assert gone(world, "A") == ""


@pytest.mark.parametrize(
    ("policy", "victim"), [("lru", "B"), ("fifo", "A"), ("lfu", "C"), ("ttl", "D"), ("cost", "E")]
)
def test_each_policy_by_its_name_picks_its_own_victim(policy: str, victim: str) -> None:
    world = World(N1, capacity=6, high=950, low=900, eviction=policy)
    for name in "ABC":
        world.put(name, recompute_cost=50)
    world.put("D", recompute_cost=50, ttl_ms=100)
    world.put("E", blocks=2)
    for name in "BBCADDAEE":
        blocks = 2 if name == "E" else 1
        world.do(c.Unpin(world.pin(name, blocks=blocks)))
    world.tick(200)
    went = [name for name in "ABCDE" if not world.is_in(name, State.LOCAL, 2 if name == "E" else 1)]
    assert went == [victim]


def test_victims_go_to_the_store_instead_where_that_is_configured() -> None:
    world = World(N1, capacity=4, stores=1, spill=True, high=700, low=500)
    copies = {name: world.put(name) for name in "ABC"}
    world.tick()
    assert [order.source_copy for order in world.orders(orders.Spill, N1)] == [copies["A"]]
    world.done(world.group("A").target)
    assert world.is_in("A", State.REMOTE)
    world.put("D")
    world.advance(600)
    world.tick()
    assert names_in(world, State.LOCAL) == "BCD", "the store is full, and no client needs space"
    world.refused(c.Create(spec_of("E", 2), N1), "NoSpace")
    world.tick()
    assert names_in(world, State.EVICTING) == "AB", (
        "A is evicted from the store, and B to free space for E"
    )


def names_in(world: World, state: State) -> str:
    return "".join(name for name in "ABCDEFGHIJ" if world.is_in(name, state))


def test_a_node_gets_no_more_spills_at_once_than_it_may_and_other_victims_wait() -> None:
    world = World(N1, capacity=10, stores=10, spill=True, high=900, low=300, spill_moves_max=2)
    for name in "ABCDEFGHIJ":
        world.put(name)
    world.tick()
    assert (names_in(world, State.MIGRATING_OUT), names_in(world, State.LOCAL)) == (
        "AB",
        "CDEFGHIJ",
    )
    world.advance(600)
    assert (names_in(world, State.MIGRATING_OUT), names_in(world, State.LOCAL)) == (
        "AB",
        "CDEFGHIJ",
    ), "victims beyond the spill limit must wait"
    for name in "AB":
        [copy] = [copy.id for copy in world.state.copies[id_of(name)] if copy.node == N1]
        world.done(world.group(name).target)
        world.advance(600)
        world.freed(copy)
    assert names_in(world, State.REMOTE) == "AB"
    assert names_in(world, State.EVICTING) == ""


def test_where_somebody_waits_for_room_victims_beyond_the_spills_are_evicted() -> None:
    world = World(N1, capacity=10, stores=10, spill=True, high=1000, low=900, spill_moves_max=2)
    for name in "ABCDEFGHIJ":
        world.put(name)
    world.refused(c.Create(spec_of("K", 5), N1), "NoSpace")
    world.tick()
    assert names_in(world, State.MIGRATING_OUT) == "AB"
    assert names_in(world, State.EVICTING) == "CDE"


def test_a_full_store_makes_room_by_eviction() -> None:
    world = World(N1, stores=2, high=900, low=500)
    for name in "AB":
        world.put(name)
        world.moved(name, STORE)
    world.tick()
    assert world.group("A").state is State.EVICTING
    assert world.group("A").reason is Reason.EVICTED
    assert world.is_in("B", State.REMOTE)


def test_whoever_can_not_get_enough_room_costs_nobody_a_group() -> None:
    world = World(N1, capacity=6, high=1000, low=1000)
    for name in "ABCDEF":
        world.put(name)
    pins = [world.pin(name) for name in "ABCD"]
    world.refused(c.Create(spec_of("G", 3), N1), "NoSpace")
    world.tick()
    assert gone(world, "ABCDEF") == ""
    assert world.state.counters["room_in_vain"] == 1
    world.do(c.Unpin(pins[2]))
    world.refused(c.Create(spec_of("G", 3), N1), "NoSpace")
    world.tick()
    assert gone(world, "ABCDEF") == "CEF"
    assert world.state.counters["room_in_vain"] == 1, "the retry must find enough to evict"


def test_room_is_made_at_the_node_that_has_it_to_give() -> None:
    """This holds even if the client prefers the other node and that node is less full."""
    for wish in (N1, N2, ""):
        world = World(N1, N2, capacity=4, high=1000, low=1000)
        for name in "ABC":
            world.put(name, N1)
            world.pin(name)
        for name in "DEFG":
            world.put(name, N2)
        world.refused(c.Create(spec_of("H", 2), NodeName(wish)), "NoSpace")
        world.tick()
        assert gone(world, "ABCDEFG") == "DE"


def test_a_cold_replica_is_freed_at_once_and_its_group_stays() -> None:
    world = World(N1, N2, capacity=2, high=1000, low=1000)
    world.put("A", N1)
    for name in "BC":
        world.put(name, N2)
    world.do(c.Replicate(id_of("B"), N1))
    [spare] = [copy.id for copy in world.state.copies[id_of("B")] if copy.node == N1]
    world.done(spare)
    world.do(c.Unpin(world.pin("A")))
    world.refused(c.Move(id_of("C"), N1), "NoSpace")
    world.tick()
    assert world.role(spare) is Role.FREEING
    assert gone(world, "ABC") == ""


def test_a_replica_that_is_the_last_to_be_read_is_no_room_for_anybody() -> None:
    """The replica's owner is unreachable, so freeing the replica could lose the group.

    Counting the replica as evictable would evict other groups without freeing enough space.
    """
    world = World(N1, N2, capacity=2, high=1000, low=1000)
    world.put("A", N1)
    world.put("B", N2)
    world.do(c.Replicate(id_of("B"), N1))
    [spare] = [copy.id for copy in world.state.copies[id_of("B")] if copy.node == N1]
    world.done(spare)
    world.lapse(N2)
    world.refused(c.Create(spec_of("C", 2), N1), "NoSpace")
    world.tick()
    assert world.role(spare) is Role.REPLICA
    assert gone(world, "AB") == ""


def test_a_tick_takes_a_bite_and_the_next_goes_on_at_once() -> None:
    """No request waits for more than one batch, however large the node is.

    Held groups at the front of the eviction order do not delay the eviction of the others.
    """
    world = World(N1, capacity=40, high=900, low=500, housekeeping_items=2)
    names = [f"g{number:02}" for number in range(38)]
    for name in names:
        world.put(name)
    for name in names[:10]:
        world.pin(name)
    for name in names[10:]:
        world.do(c.Unpin(world.pin(name)))
    left = []
    world.tick()
    while world.state.evicting_to_low:
        assert world.ready.alarm == world.now
        left.append(len([name for name in names if world.is_in(name, State.LOCAL)]))
        world.tick()
    left.append(len([name for name in names if world.is_in(name, State.LOCAL)]))
    assert left == [*range(36, 18, -2)], "held groups cost no tick"
    assert all(world.is_in(name, State.LOCAL) for name in names[:10])


def test_full_nodes_take_new_groups_in_turn() -> None:
    """A node that has just evicted must not count as emptier than other full nodes.

    Otherwise the other nodes would keep their unused groups forever.
    """
    world = World(N1, N2, capacity=20, high=900, low=700)
    where = []
    for number in range(80):
        where.append(world.copy(world.put(f"g{number}", NodeName(""))).node)
        world.tick()
        for copy in [
            copy
            for copies in world.state.copies.values()
            for copy in copies
            if copy.role is Role.FREEING
        ]:
            world.freed(copy.id)
    late = where[40:]
    assert 15 <= late.count(N1) <= 25
    assert not any(world.is_in(f"g{number}", State.LOCAL) for number in range(20)), (
        "both nodes must evict their old groups"
    )


@pytest.mark.parametrize("end", ["others evict", "its node is lost"])
def test_a_place_that_needs_no_more_bites_asks_for_no_more_ticks(end: str) -> None:
    """Otherwise the directory would busy-poll forever, with no visible cause."""
    world = World(N1, capacity=40, high=900, low=500, housekeeping_items=2)
    names = [f"g{number:02}" for number in range(38)]
    for name in names:
        world.put(name)
    world.tick()
    assert world.state.evicting_to_low == {N1: True}
    if end == "others evict":
        for name in names[10:]:
            world.do(c.Evict(id_of(name)))
        world.tick()
    else:
        world.advance(world.config.node_lease_ms + 1)
        while world.state.expiring_nodes:
            world.tick()
    world.tick()
    assert world.state.evicting_to_low == {}
    assert world.ready.alarm is not None
    assert world.ready.alarm > world.now


def test_a_place_that_waits_for_its_spills_asks_for_no_ticks_meanwhile() -> None:
    world = World(
        N1,
        capacity=40,
        stores=40,
        spill=True,
        high=900,
        low=300,
        spill_moves_max=2,
        housekeeping_items=1,
    )
    names = [f"g{number:02}" for number in range(38)]
    for name in names:
        world.put(name)
    for _ in range(5):
        world.tick()
    assert world.state.evicting_to_low == {N1: False}
    assert world.ready.alarm is not None
    assert world.ready.alarm > world.now


def test_nobody_looks_again_at_what_has_not_changed() -> None:
    """Repeated creates on a full node of pinned groups must not rescan those groups."""
    world = World(N1, capacity=40, high=1000, low=1000, housekeeping_items=2)
    pins = []
    for number in range(40):
        world.put(f"g{number}")
        pins.append(world.pin(f"g{number}"))
    for _ in range(6):
        world.refused(c.Create(spec_of("more"), N1), "NoSpace")
        world.tick()
    assert (world.state.eviction_order, world.state.unranked) == ({}, {}), (
        "there is nothing to examine"
    )
    world.do(c.Unpin(pins[30]))
    assert list(world.state.unranked) == [id_of("g30")]


def test_relief_looks_again_until_it_has_what_it_needs() -> None:
    world = World(N1, capacity=2, high=1000, low=1000)
    world.put("A", blocks=2)
    pin = world.pin("A", blocks=2)
    answer = world.do(c.Create(spec_of("B"), N1))
    assert isinstance(answer, Refused)
    world.tick()
    assert world.is_in("A", State.LOCAL, 2)
    world.do(c.Unpin(pin))
    world.refused(c.Create(spec_of("B"), N1), "NoSpace")
    world.tick()
    assert world.is_in("A", State.EVICTING, 2)


def test_where_records_are_short_the_longest_unused_group_goes_and_what_is_held_stays() -> None:
    world = World(N1, N2, groups_max=4)
    copies = {name: world.put(name) for name in "ABCD"}
    world.pin("A")
    world.refused(c.Create(spec_of("E"), N1), "TooManyRecords")
    world.tick()
    assert gone(world, "ABCD") == "B"
    world.freed(copies["B"])
    world.tick()
    world.create("E")


def test_where_records_are_short_those_of_a_node_that_is_away_keep_nobody_from_the_others() -> None:
    world = World(N1, N2, groups_max=8)
    for name in "ABCDE":
        world.put(name, N1)
    world.lapse(N1)
    for name in "FGH":
        world.put(name, N2)
    world.refused(c.Create(spec_of("I"), N2), "TooManyRecords")
    world.tick()
    assert gone(world, "ABCDEFGH") == "F"
