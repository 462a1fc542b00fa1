"""Creating, joining, sealing and aborting the write of a group (see Writes in protocol.md)."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import commands as c
from pinfold.core import orders
from pinfold.core.answers import Awaited, Exists, Joined, Refused, Told
from pinfold.core.commands import Spec
from pinfold.core.evolve import evolve
from pinfold.core.ids import HoldId, NodeName, Reason, Role, State, Tier
from pinfold.core.reports import Sealed
from tests.support.directory_harness import (
    BLOCK,
    CLIENT,
    MANIFEST,
    N1,
    N2,
    OTHER_MANIFEST,
    World,
    id_of,
    spec_of,
)


@pytest.fixture
def world() -> World:
    return World()


def told(world: World, token: str) -> list[Any]:
    return [
        r.message.answer
        for r in world.ready.reply
        if isinstance(r.message, Told) and r.message.token == token
    ]


def test_create_reserves_room_orders_a_reservation_and_pins_for_the_writer(world: World) -> None:
    created = world.create("A", blocks=3)
    assert (created.node, created.address) == (N1, "node/n1")
    assert world.state.used == {N1: 3}
    (order,) = world.orders(orders.Reserve, N1)
    assert (order.copy, order.spec, order.writer) == (created.copy, spec_of("A", 3), CLIENT)
    assert world.state.holds[created.hold].copy == created.copy
    assert created.copy.revision == created.epoch == world.group("A", 3).epoch


def test_nothing_can_be_read_before_the_seal(world: World) -> None:
    created = world.create("A")
    world.refused(c.Pin(id_of("A")), "NotSealed")
    world.refused(c.Pin(id_of("A"), created.copy), "NotSealed")
    world.refused(c.Ref(id_of("A")), "NotSealed")
    world.refused(c.Move(id_of("A"), N2), "NotSealed")
    world.refused(c.Evict(id_of("A")), "NotSealed")
    assert world.query(c.Locate(CLIENT, "l", (id_of("A"),))).missing[0].state == State.WRITING


def test_only_the_nodes_seal_makes_a_group_readable_and_gives_it_its_manifest(world: World) -> None:
    created = world.create("A")
    world.sealed(created.copy)
    group = world.group("A")
    assert (group.state, group.manifest) == (State.LOCAL, MANIFEST)
    assert world.role(created.copy) is Role.AUTHORITATIVE
    assert group.epoch > created.epoch


def test_a_wish_for_a_node_that_nobody_is_is_refused_and_one_for_a_dead_node_goes_elsewhere(
    world: World,
) -> None:
    world.refused(c.Create(spec_of("A"), NodeName("nope")), "UnknownNode")
    world.lapse(N1)
    assert world.do(c.Create(spec_of("A"), N1)).node == N2


def test_a_second_create_joins_the_writer_and_takes_no_room(world: World) -> None:
    created = world.create("A")
    joined = world.do(c.Create(spec_of("A"), N2), world.open())
    assert joined == Joined(id_of("A"), created.copy, world.state.meta.revision)
    assert world.state.used == {N1: 1}
    assert len(world.state.holds) == 1


def test_create_of_what_exists_pins_it(world: World) -> None:
    copy = world.put("A")
    exists = world.do(c.Create(spec_of("A"), N2))
    assert isinstance(exists, Exists)
    assert exists.route.copy == copy
    assert world.state.holds[exists.hold].copy == copy


def test_the_writers_pin_closes_the_gap_between_seal_and_first_use(world: World) -> None:
    created = world.create("A")
    world.sealed(created.copy)
    world.refused(c.Evict(id_of("A")), "Pinned")
    world.do(c.Unpin(created.hold))
    assert not isinstance(world.do(c.Evict(id_of("A"))), Refused)


def test_create_joins_a_move_that_brings_the_only_copy(world: World) -> None:
    copy = world.put("A")
    move = world.move("A")
    world.lost(copy)
    assert world.is_in("A", State.MIGRATING_OUT)
    joined = world.do(c.Create(spec_of("A"), N1))
    assert joined == Joined(id_of("A"), move, world.state.meta.revision)


def test_the_writers_session_ends_the_write(world: World) -> None:
    other = world.open()
    created = world.create("A", session=other)
    world.step(c.Await(CLIENT, "wait", "readable", id_of("A"), timeout_ms=5_000))
    world.step(c.CloseSession(CLIENT, "close", other))
    assert told(world, "wait") == [
        Awaited(id_of("A"), "gone", int(State.EVICTING), world.group("A").epoch, Reason.WRITE_ENDED)
    ]
    assert world.role(created.copy) is Role.FREEING
    assert [order.copy for order in world.orders(orders.Free, N1)] == [created.copy]
    assert world.state.used == {N1: 1}, "the bytes still count"


def test_the_deadline_ends_the_write_and_tells_the_writer_by_its_hold(world: World) -> None:
    created = world.do(c.Create(spec_of("A"), N1, write_ms=1_000))
    world.advance(1_500)
    assert world.is_in("A", State.EVICTING)
    assert world.group("A").reason is Reason.WRITE_ENDED
    world.refused(c.Unpin(created.hold), "HoldLost")


def test_a_failed_write_ends_the_write(world: World) -> None:
    created = world.create("A")
    world.failed(created.copy, Reason.NO_SPACE)
    assert world.is_in("A", State.EVICTING)


def test_a_write_may_not_ask_for_more_time_than_the_named_limit(world: World) -> None:
    created = world.do(c.Create(spec_of("A"), N1, write_ms=10**9))
    assert world.copy(created.copy).due == world.state.meta.clock_ms + world.config.write_ms


@pytest.mark.parametrize("unpinned", ["before the seal", "after it"])
def test_an_evict_waits_for_the_end_of_the_write(world: World, unpinned: str) -> None:
    created = world.create("A")
    world.refused(c.Evict(id_of("A")), "NotSealed")
    assert world.do(c.Evict(id_of("A"), wait=True)).waiting
    if unpinned == "before the seal":
        world.do(c.Unpin(created.hold))
    ready = world.sealed(created.copy)
    world.refused(c.Pin(id_of("A")), "Leaving")
    if unpinned == "after it":
        ready = world.step(world.command(c.Unpin(created.hold)))
    assert ready.alarm == world.now, "this step must schedule the deferred eviction"
    world.tick()
    assert world.is_in("A", State.EVICTING)


def test_a_late_seal_of_an_ended_write_is_refused(world: World) -> None:
    created = world.create("A")
    world.failed(created.copy)
    world.sealed(created.copy)
    assert world.is_in("A", State.EVICTING)
    assert world.counter("stale_facts") == 1
    world.freed(created.copy)
    world.report(N1, Sealed(created.copy, MANIFEST))
    assert world.is_in("A", State.EVICTED)
    assert world.orders(orders.Free, N1)[-1].copy == created.copy, "an unknown copy is freed"


def test_a_duplicate_seal_changes_nothing(world: World) -> None:
    created = world.create("A")
    world.sealed(created.copy)
    before = world.state.copy()
    world.sealed(created.copy)
    world.sealed(created.copy, OTHER_MANIFEST)
    world.same(before)
    assert world.group("A").manifest == MANIFEST


def test_a_seal_without_a_manifest_hash_is_refused(world: World) -> None:
    """A faulty node's report must not violate COPY-1 and thereby stop the directory."""
    created = world.create("A")
    world.sealed(created.copy, b"")
    assert world.is_in("A", State.WRITING)
    world.sealed(created.copy)
    assert world.is_in("A", State.LOCAL)


def test_a_group_whose_copy_is_freed_may_be_deleted_and_created_again(world: World) -> None:
    world.put("A")
    world.do(c.Evict(id_of("A")))
    copy = world.state.copies[id_of("A")][0].id
    world.freed(copy)
    assert world.is_in("A", State.EVICTED)
    world.tick()
    assert not world.state.groups
    created = world.create("A")
    assert created.copy > copy


def test_a_group_is_created_again_during_its_eviction_and_the_old_copy_is_only_a_list_entry(
    world: World,
) -> None:
    """The old copy stays listed until it is freed, and does not affect the new write."""
    old = world.put("A")
    world.do(c.Evict(id_of("A")))
    assert world.is_in("A", State.EVICTING)
    created = world.create("A", N2)
    assert {copy.id: copy.role for copy in world.state.copies[id_of("A")]} == {
        old: Role.FREEING,
        created.copy: Role.INCOMING,
    }
    world.sealed(created.copy, OTHER_MANIFEST)
    world.freed(old)
    assert world.is_in("A", State.LOCAL)
    assert [copy.id for copy in world.state.copies[id_of("A")]] == [created.copy]


def test_the_old_writers_late_seal_does_not_touch_the_new_write(world: World) -> None:
    old = world.create("A")
    world.failed(old.copy)
    new = world.create("A", N1)
    world.sealed(old.copy, OTHER_MANIFEST)
    assert world.is_in("A", State.WRITING)
    world.sealed(new.copy)
    assert world.group("A").manifest == MANIFEST


def test_what_is_absent_may_be_created_again_and_never_counts_as_authoritative_again(
    world: World,
) -> None:
    old = world.put("A")
    hold = world.pin("A")
    world.lapse(N1)
    created = world.create("A", N2)
    assert world.role(old) is Role.RETIRING
    world.sealed(created.copy, OTHER_MANIFEST)
    world.register(N1)
    assert (world.role(old), world.copy(old).absent) == (Role.RETIRING, False)
    world.do(c.Unpin(hold))
    world.tick(1)
    assert world.role(old) is Role.FREEING
    assert world.role(created.copy) is Role.AUTHORITATIVE


def test_a_copy_of_an_older_content_is_never_adopted_by_a_move(world: World) -> None:
    """A pinned old copy at the target has other bytes, so the move must transfer (BYTES-1)."""
    old = world.put("A")
    hold = world.pin("A")
    world.moved("A", N2, allow_pinned=True)
    world.advance(600)
    assert world.role(old) is Role.RETIRING, "pinned, so it retires late"
    world.do(c.Evict(id_of("A")))
    created = world.create("A", N2)
    world.sealed(created.copy, OTHER_MANIFEST)
    world.do(c.Unpin(created.hold))
    accepted = world.do(c.Move(id_of("A"), N1))
    assert not accepted.done
    assert world.role(old) is Role.RETIRING
    world.done(accepted.move, OTHER_MANIFEST)
    assert world.role(accepted.move) is Role.AUTHORITATIVE
    world.do(c.Unpin(hold))
    world.tick()
    assert world.role(old) is Role.FREEING


def test_an_old_content_at_a_node_does_not_keep_a_replica_away(world: World) -> None:
    world.put("A")
    world.pin("A")
    world.moved("A", N2, allow_pinned=True)
    world.do(c.Evict(id_of("A")))
    created = world.create("A", N2)
    world.sealed(created.copy, OTHER_MANIFEST)
    assert not isinstance(world.do(c.Replicate(id_of("A"), N1)), Refused)


def changed(name: str, **fields: Any) -> Spec:
    spec = spec_of(name, 2)
    values = {
        field: getattr(spec, field) for field in ("group", "key", "sizes", "block_ids", "parent")
    }
    return Spec(**{**values, **fields})


@pytest.mark.parametrize(
    ("spec", "reason", "check"),
    [
        (changed("A", group=id_of("B", 2)), "BadRequest", "group_id"),
        (changed("A", sizes=(4096,)), "BadRequest", "block_count"),
        (changed("A", block_ids=("A0",)), "BadRequest", "block_count"),
        (changed("A", sizes=(0, 1)), "BadRequest", "block_bytes"),
        (changed("A", sizes=(2**26 + 1, 1)), "TooLarge", "block_bytes"),
        (changed("A", sizes=()), "TooLarge", "group_blocks_max"),
        (changed("A", sizes=(1,) * 4_097), "TooLarge", "group_blocks_max"),
    ],
)
def test_what_contradicts_itself_is_no_group(
    world: World, spec: Spec, reason: str, check: str
) -> None:
    assert world.refused(c.Create(spec), reason).check == check
    assert not world.state.groups


def test_the_same_key_with_other_sizes_or_another_checksum_is_a_layout_mismatch(
    world: World,
) -> None:
    world.do(c.Create(spec_of("A", 2)))
    assert (
        world.refused(c.Create(changed("A", checksum="xxh3")), "LayoutMismatch").check == "same_key"
    )
    assert (
        world.refused(c.Create(changed("A", sizes=(4096, 100))), "LayoutMismatch").check
        == "same_key"
    )


def test_a_wish_is_granted_where_it_fits_and_another_node_taken_where_not() -> None:
    world = World(N1, N2, capacity=2)
    assert world.create("A", N1, 2).node == N1
    assert world.create("B", N1, 2).node == N2


def test_a_node_that_a_writer_can_t_reach_is_avoided_and_what_it_wrote_there_is_over() -> None:
    world = World(N1, N2)
    other = world.open("other")
    first = world.create("A", N1)
    again = c.Create(spec_of("A", 1), N1, avoid=N1)
    assert isinstance(world.do(again, other), Joined)
    assert world.role(first.copy) is Role.INCOMING  # only the writer may abort its write
    assert isinstance(world.do(evolve(again, avoid=N2)), Joined)
    assert world.role(first.copy) is Role.INCOMING
    assert isinstance(world.do(again), Joined)
    assert world.role(first.copy) is Role.FREEING
    assert world.do(again).node == N2


def test_where_there_is_no_other_node_the_one_to_be_avoided_is_taken() -> None:
    assert World(N1).do(c.Create(spec_of("A", 1), avoid=N1)).node == N1


def test_without_a_node_a_create_does_not_speak_of_room() -> None:
    world = World(N1)
    world.do(c.Drain(N1))
    assert (
        "no node is accepting new groups"
        in world.refused(c.Create(spec_of("A", 1)), "NoSpace").detail
    )


def test_without_room_a_create_is_refused_and_eviction_begins() -> None:
    world = World(N1, capacity=2)
    copy = world.put("A", blocks=2)
    refusal = world.refused(c.Create(spec_of("B", 1), N1), "NoSpace")
    assert (refusal.row, refusal.check) == ("EVICTED/CREATE", "has_room")
    assert refusal.retry_after_ms > 0
    world.tick()
    assert world.role(copy) is Role.FREEING
    world.refused(c.Create(spec_of("B", 1), N1), "NoSpace")
    world.freed(copy)
    world.create("B", N1)


@pytest.mark.parametrize("moving", [False, True])
def test_a_group_whose_owner_is_away_is_made_anew_only_where_there_is_room(moving: bool) -> None:
    world = World(N1, N2, capacity=8)
    world.put("A")
    if moving:
        world.move("A")
    world.put("B", N2, 8 - moving)
    world.lapse(N1)
    refusal = world.refused(c.Create(spec_of("A"), N2), "NoSpace")
    assert (refusal.row, refusal.check) == (
        f"{'MIGRATING_OUT' if moving else 'LOCAL'}/CREATE",
        "has_room",
    )


@pytest.mark.parametrize("gone", ["lapsed", "draining", "too small"])
def test_a_wish_for_a_node_that_can_not_take_it_does_not_keep_room_from_being_made(
    gone: str,
) -> None:
    """Otherwise nothing could be freed at that node, and the client would retry forever."""
    world = World(N1, N2, capacity=4, high=1000, low=1000)
    for name in ("A", "B"):
        world.put(name, N1, 2)
    if gone == "lapsed":
        world.lapse(N2)
    elif gone == "draining":
        world.do(c.Drain(N2))
    else:
        world.register(N2, "b2", capacity=1)
    world.refused(c.Create(spec_of("C", 3), N2), "NoSpace")
    world.tick()
    assert world.counter("evictions") == 2
    for copies in list(world.state.copies.values()):
        world.freed(copies[0].id)
    assert world.create("C", N2, 3).node == N1


def test_a_wish_for_a_remote_tier_at_a_node_means_its_slowest_local_one(world: World) -> None:
    created = world.do(c.Create(spec_of("A"), N1, Tier.REMOTE_SSD))
    assert world.copy(created.copy).tier is Tier.SSD


def test_holds_of_create_are_numbered_by_the_command(world: World) -> None:
    assert world.create("A").hold == HoldId(world.session, 1, 0)


def test_a_block_takes_as_many_slots_as_it_needs() -> None:
    world = World(N1, capacity=64)
    for sizes, slots in (((4_096, 4_097), 3), ((10_000, 10_000), 6), ((16 * BLOCK, 1), 17)):
        created = world.do(c.Create(changed(str(sizes), sizes=sizes)))
        assert world.copy(created.copy).slots == slots
