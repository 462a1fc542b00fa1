"""Eviction to and from a shared store."""

from __future__ import annotations

import pytest

from pinfold.core import commands, orders
from pinfold.core.directory.policy import eviction
from pinfold.core.directory.state import StoreSpec
from pinfold.core.ids import FREEING, Cause, NodeName, Reason, State
from pinfold.core.reports import Part
from tests.support.directory_eviction import make_full
from tests.support.directory_harness import N1, N2, STORE, DirectoryHarness, group_id_of, make_spec
from tests.support.staged_directory import StagedDirectory

S2, S3 = NodeName("s2"), NodeName("s3")


def test_victims_spill_to_shared_store_when_enabled() -> None:
    world = DirectoryHarness(N1, capacity=4, stores=1, spill=True, high=700, low=500)
    copies = {name: world.put(name) for name in "ABC"}
    world.tick()
    assert [order.source_copy for order in world.sent_orders(orders.Spill, N1)] == [copies["A"]]
    world.report_copy_done(world.get_group("A").target)
    assert world.is_in_state("A", State.REMOTE)
    world.put("D")
    world.advance(600)
    world.tick()
    assert list_group_names_in_state(world, State.LOCAL) == "BCD", (
        "the store is full, and no client needs space"
    )
    world.expect_refusal(commands.Create(make_spec("E", 2), N1), "NoSpace")
    world.tick()
    assert list_group_names_in_state(world, State.EVICTING) == "AB", (
        "A is evicted from the store, and B to free space for E"
    )


def list_group_names_in_state(world: DirectoryHarness, state: State) -> str:
    return "".join(name for name in "ABCDEFGHIJ" if world.is_in_state(name, state))


def test_eviction_waits_while_concurrent_spills_are_at_limit() -> None:
    world = DirectoryHarness(
        N1, capacity=10, stores=10, spill=True, high=900, low=300, spill_moves_max=2
    )
    for name in "ABCDEFGHIJ":
        world.put(name)
    world.tick()
    assert (
        list_group_names_in_state(world, State.MIGRATING_OUT),
        list_group_names_in_state(world, State.LOCAL),
    ) == ("AB", "CDEFGHIJ")
    world.advance(600)
    assert (
        list_group_names_in_state(world, State.MIGRATING_OUT),
        list_group_names_in_state(world, State.LOCAL),
    ) == ("AB", "CDEFGHIJ"), "victims beyond the spill limit must wait"
    for name in "AB":
        [copy] = [copy.id for copy in world.state.copies[group_id_of(name)] if copy.node == N1]
        world.report_copy_done(world.get_group(name).target)
        world.advance(600)
        world.report_freed(copy)
    assert list_group_names_in_state(world, State.REMOTE) == "AB"
    assert list_group_names_in_state(world, State.EVICTING) == ""


def test_create_that_needs_space_evicts_groups_if_spills_are_at_limit() -> None:
    world = DirectoryHarness(
        N1, capacity=10, stores=10, spill=True, high=1000, low=900, spill_moves_max=2
    )
    for name in "ABCDEFGHIJ":
        world.put(name)
    world.expect_refusal(commands.Create(make_spec("K", 5), N1), "NoSpace")
    world.tick()
    assert list_group_names_in_state(world, State.MIGRATING_OUT) == "AB"
    assert list_group_names_in_state(world, State.EVICTING) == "CDE"


def test_full_shared_store_evicts_groups() -> None:
    world = DirectoryHarness(N1, stores=2, high=900, low=500)
    for name in "AB":
        world.put(name)
        world.move_and_commit(name, STORE)
    world.tick()
    assert world.get_group("A").state is State.EVICTING
    assert world.get_group("A").reason is Reason.EVICTED
    assert world.is_in_state("B", State.REMOTE)


def test_directory_does_not_busy_poll_while_spills_are_pending() -> None:
    world = DirectoryHarness(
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
    assert world.state.evictor.evicting_to_low == {N1: False}
    assert world.ready.alarm is not None
    assert world.ready.alarm > world.now


def spill(d: StagedDirectory, name: str) -> None:
    d.report_copy_done(d.start_move(name, STORE))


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
    assert set(d.state.chains.unreachable) == {d.ids[name] for name in "bc" if name not in evicted}


@pytest.mark.parametrize(("slots", "evicted"), [(0, ""), (2, ""), (3, "c")])
def test_victims_beyond_the_spill_window_wait_unless_a_writer_needs_them(
    slots: int, evicted: str
) -> None:
    d = make_full(stores=10, spill=True, spill_moves_max=2)
    assert eviction._evict_at_location(d.context(), N1, slots)
    assert (d.incoming(), d.evicted()) == ({"a": STORE, "b": STORE}, evicted)
    assert (d.state.evictor.evicting_to_low, d.state.counters["spills"]) == ({N1: False}, 2)
    assert d.get_group("a").cause is Cause.PRESSURE


def test_replicas_and_unreachable_groups_are_dropped_instead_of_spilled() -> None:
    d = StagedDirectory(capacity=3, stores=10, spill=True, high=0, low=0)
    d.add("a", N2, N1)
    d.fill("bc")
    d.state.chains.unreachable[d.ids["b"]] = None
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
