"""The start, completion and abort of a group's write, and concurrent writers.

See Writes in protocol.md.
"""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import commands, orders
from pinfold.core.answers import Awaited, Created, Exists, Joined, Refused, Told
from pinfold.core.commands import Create, Spec
from pinfold.core.directory.handlers import creation
from pinfold.core.directory.handlers.purging import make_purge_id
from pinfold.core.directory.state import DirectoryConfig, MissedChunk, Purged, Waiter
from pinfold.core.ids import (
    CopyId,
    GroupId,
    HoldId,
    NodeName,
    Peer,
    Reason,
    Role,
    State,
    Tier,
)
from pinfold.core.limits import TenantLimits
from pinfold.core.reports import Part, Sealed
from pinfold.core.waits import WaitCondition
from tests.support.bare_directory import NOW
from tests.support.directory_harness import (
    BLOCK,
    CLIENT,
    MANIFEST,
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.staged_directory import StagedDirectory, sized_spec, summarize

A = make_spec("a")
ANY = NodeName("")


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness()


def list_responses_to_token(world: DirectoryHarness, token: str) -> list[Any]:
    return [
        reply.message.answer
        for reply in world.ready.reply
        if isinstance(reply.message, Told) and reply.message.token == token
    ]


def test_create_reserves_space_and_pins_for_writer(world: DirectoryHarness) -> None:
    created = world.create("A", blocks=3)
    assert (created.node, created.address) == (N1, "node/n1")
    assert world.state.used == {N1: 3}
    (order,) = world.sent_orders(orders.Reserve, N1)
    assert (order.copy, order.spec, order.writer) == (created.copy, make_spec("A", 3), CLIENT)
    assert world.state.holds[created.hold].copy == created.copy
    assert created.copy.revision == created.epoch == world.get_group("A", 3).epoch


def test_group_is_unreadable_before_seal(world: DirectoryHarness) -> None:
    created = world.create("A")
    world.expect_refusal(commands.Pin(group_id_of("A")), "NotSealed")
    world.expect_refusal(commands.Pin(group_id_of("A"), created.copy), "NotSealed")
    world.expect_refusal(commands.Ref(group_id_of("A")), "NotSealed")
    world.expect_refusal(commands.Move(group_id_of("A"), N2), "NotSealed")
    world.expect_refusal(commands.Evict(group_id_of("A")), "NotSealed")
    assert (
        world.run_query(commands.Locate(CLIENT, "l", (group_id_of("A"),))).missing[0].state
        == State.WRITING
    )


def test_seal_makes_group_readable_and_sets_manifest(world: DirectoryHarness) -> None:
    created = world.create("A")
    world.report_write_verified(created.copy)
    group = world.get_group("A")
    assert (group.state, group.manifest) == (State.LOCAL, MANIFEST)
    assert world.role_of(created.copy) is Role.AUTHORITATIVE
    assert group.epoch > created.epoch


def test_create_refuses_unknown_node_and_skips_expired_one(world: DirectoryHarness) -> None:
    world.expect_refusal(commands.Create(make_spec("A"), NodeName("nope")), "UnknownNode")
    world.expire_node_lease(N1)
    assert world.execute(commands.Create(make_spec("A"), N1)).node == N2


def test_second_create_waits_for_first_writer_and_uses_no_space(world: DirectoryHarness) -> None:
    created = world.create("A")
    joined = world.execute(commands.Create(make_spec("A"), N2), world.open_session())
    assert joined == Joined(group_id_of("A"), created.copy, world.state.meta.revision)
    assert world.state.used == {N1: 1}
    assert len(world.state.holds) == 1


def test_create_of_existing_group_pins_it(world: DirectoryHarness) -> None:
    copy = world.put("A")
    exists = world.execute(commands.Create(make_spec("A"), N2))
    assert isinstance(exists, Exists)
    assert exists.route.copy == copy
    assert world.state.holds[exists.hold].copy == copy


def test_writer_pin_prevents_eviction_after_seal(world: DirectoryHarness) -> None:
    created = world.create("A")
    world.report_write_verified(created.copy)
    world.expect_refusal(commands.Evict(group_id_of("A")), "Pinned")
    world.execute(commands.Unpin(created.hold))
    assert not isinstance(world.execute(commands.Evict(group_id_of("A"))), Refused)


def test_create_joins_in_flight_move_of_groups_only_copy(world: DirectoryHarness) -> None:
    copy = world.put("A")
    move = world.start_move("A")
    world.report_copy_lost(copy)
    assert world.is_in_state("A", State.MIGRATING_OUT)
    joined = world.execute(commands.Create(make_spec("A"), N1))
    assert joined == Joined(group_id_of("A"), move, world.state.meta.revision)


def test_closing_writer_session_aborts_write(world: DirectoryHarness) -> None:
    other = world.open_session()
    created = world.create("A", session=other)
    world.step(commands.Await(CLIENT, "wait", "readable", group_id_of("A"), timeout_ms=5_000))
    world.step(commands.CloseSession(CLIENT, "close", other))
    assert list_responses_to_token(world, "wait") == [
        Awaited(
            group_id_of("A"),
            "gone",
            int(State.EVICTING),
            world.get_group("A").epoch,
            Reason.WRITE_ENDED,
        )
    ]
    assert world.role_of(created.copy) is Role.FREEING
    assert [order.copy for order in world.sent_orders(orders.Free, N1)] == [created.copy]
    assert world.state.used == {N1: 1}, "the bytes still count"


def test_deadline_aborts_write_and_loses_writer_hold(world: DirectoryHarness) -> None:
    created = world.execute(commands.Create(make_spec("A"), N1, write_ms=1_000))
    world.advance(1_500)
    assert world.is_in_state("A", State.EVICTING)
    assert world.get_group("A").reason is Reason.WRITE_ENDED
    world.expect_refusal(commands.Unpin(created.hold), "HoldLost")


def test_copy_failure_aborts_write(world: DirectoryHarness) -> None:
    created = world.create("A")
    world.report_copy_failed(created.copy, Reason.NO_SPACE)
    assert world.is_in_state("A", State.EVICTING)


def test_write_deadline_is_capped_at_write_ms(world: DirectoryHarness) -> None:
    created = world.execute(commands.Create(make_spec("A"), N1, write_ms=10**9))
    assert world.get_copy(created.copy).due == world.state.meta.clock_ms + world.config.write_ms


def test_stale_eviction_does_not_wait_for_a_newer_write(world: DirectoryHarness) -> None:
    epoch = world.create("A").epoch
    stale = commands.Evict(group_id_of("A"), epoch - 1, wait=True)
    explained = world.send_request(commands.Explain(CLIENT, "t", world.session, stale))
    assert explained.steps[1].endswith("no -> StaleEpoch")
    world.expect_refusal(stale, "StaleEpoch")
    assert not world.get_group("A").leaving
    assert world.execute(commands.Evict(group_id_of("A"), epoch, wait=True)).waiting


@pytest.mark.parametrize("unpinned", ["before the seal", "after it"])
def test_deferred_eviction_waits_for_write_to_end(world: DirectoryHarness, unpinned: str) -> None:
    created = world.create("A")
    world.expect_refusal(commands.Evict(group_id_of("A")), "NotSealed")
    assert world.execute(commands.Evict(group_id_of("A"), wait=True)).waiting
    if unpinned == "before the seal":
        world.execute(commands.Unpin(created.hold))
    ready = world.report_write_verified(created.copy)
    world.expect_refusal(commands.Pin(group_id_of("A")), "Leaving")
    if unpinned == "after it":
        ready = world.step(world.next_command(commands.Unpin(created.hold)))
    assert ready.alarm == world.now, "this step must schedule the deferred eviction"
    world.tick()
    assert world.is_in_state("A", State.EVICTING)


def test_late_seal_of_aborted_write_is_ignored(world: DirectoryHarness) -> None:
    created = world.create("A")
    world.report_copy_failed(created.copy)
    world.report_write_verified(created.copy)
    assert world.is_in_state("A", State.EVICTING)
    assert world.get_counter("stale_facts") == 1
    world.report_freed(created.copy)
    world.send_node_report(N1, Sealed(created.copy, MANIFEST))
    assert world.is_in_state("A", State.EVICTED)
    assert world.sent_orders(orders.Free, N1)[-1].copy == created.copy, "an unknown copy is freed"


def test_duplicate_seal_changes_nothing(world: DirectoryHarness) -> None:
    created = world.create("A")
    world.report_write_verified(created.copy)
    before = world.state.copy()
    world.report_write_verified(created.copy)
    world.report_write_verified(created.copy, OTHER_MANIFEST)
    world.assert_unchanged(before)
    assert world.get_group("A").manifest == MANIFEST


def test_seal_without_manifest_hash_is_ignored(world: DirectoryHarness) -> None:
    """A faulty node's report must not violate COPY-1 and thereby stop the directory."""
    created = world.create("A")
    world.report_write_verified(created.copy, b"")
    assert world.is_in_state("A", State.WRITING)
    world.report_write_verified(created.copy)
    assert world.is_in_state("A", State.LOCAL)


def test_evicted_group_is_deleted_and_can_be_recreated(world: DirectoryHarness) -> None:
    world.put("A")
    world.execute(commands.Evict(group_id_of("A")))
    copy = world.state.copies[group_id_of("A")][0].id
    world.report_freed(copy)
    assert world.is_in_state("A", State.EVICTED)
    world.tick()
    assert not world.state.groups
    created = world.create("A")
    assert created.copy > copy


def test_group_can_be_recreated_during_its_eviction(world: DirectoryHarness) -> None:
    """The old copy stays listed until it is freed, and does not affect the new write."""
    old = world.put("A")
    world.execute(commands.Evict(group_id_of("A")))
    assert world.is_in_state("A", State.EVICTING)
    created = world.create("A", N2)
    assert {copy.id: copy.role for copy in world.state.copies[group_id_of("A")]} == {
        old: Role.FREEING,
        created.copy: Role.INCOMING,
    }
    world.report_write_verified(created.copy, OTHER_MANIFEST)
    world.report_freed(old)
    assert world.is_in_state("A", State.LOCAL)
    assert [copy.id for copy in world.state.copies[group_id_of("A")]] == [created.copy]


def test_late_seal_of_old_write_does_not_affect_new_write(world: DirectoryHarness) -> None:
    old = world.create("A")
    world.report_copy_failed(old.copy)
    new = world.create("A", N1)
    world.report_write_verified(old.copy, OTHER_MANIFEST)
    assert world.is_in_state("A", State.WRITING)
    world.report_write_verified(new.copy)
    assert world.get_group("A").manifest == MANIFEST


def test_unreachable_old_copy_of_recreated_group_is_freed(world: DirectoryHarness) -> None:
    old = world.put("A")
    hold = world.pin("A")
    world.expire_node_lease(N1)
    created = world.create("A", N2)
    assert world.role_of(old) is Role.RETIRING
    world.report_write_verified(created.copy, OTHER_MANIFEST)
    world.register(N1)
    assert (world.role_of(old), world.get_copy(old).absent) == (Role.RETIRING, False)
    world.execute(commands.Unpin(hold))
    world.tick(1)
    assert world.role_of(old) is Role.FREEING
    assert world.role_of(created.copy) is Role.AUTHORITATIVE


def test_move_never_reuses_copy_with_older_content(world: DirectoryHarness) -> None:
    """The move's target node has a pinned copy with older data, so the move must copy the new data
    (BYTES-1).
    """
    old = world.put("A")
    hold = world.pin("A")
    world.move_and_commit("A", N2, allow_pinned=True)
    world.advance(600)
    assert world.role_of(old) is Role.RETIRING, "pinned, so it retires late"
    world.execute(commands.Evict(group_id_of("A")))
    created = world.create("A", N2)
    world.report_write_verified(created.copy, OTHER_MANIFEST)
    world.execute(commands.Unpin(created.hold))
    accepted = world.execute(commands.Move(group_id_of("A"), N1))
    assert not accepted.done
    assert world.role_of(old) is Role.RETIRING
    world.report_copy_done(accepted.move, OTHER_MANIFEST)
    assert world.role_of(accepted.move) is Role.AUTHORITATIVE
    world.execute(commands.Unpin(hold))
    world.tick()
    assert world.role_of(old) is Role.FREEING


def test_outdated_copy_on_node_does_not_block_new_replica_there(world: DirectoryHarness) -> None:
    world.put("A")
    world.pin("A")
    world.move_and_commit("A", N2, allow_pinned=True)
    world.execute(commands.Evict(group_id_of("A")))
    created = world.create("A", N2)
    world.report_write_verified(created.copy, OTHER_MANIFEST)
    assert not isinstance(world.execute(commands.Replicate(group_id_of("A"), N1)), Refused)


def make_group_spec_with_overrides(name: str, **fields: Any) -> Spec:
    spec = make_spec(name, 2)
    values = {
        field: getattr(spec, field) for field in ("group", "key", "sizes", "block_ids", "parent")
    }
    return Spec(**{**values, **fields})


@pytest.mark.parametrize(
    ("spec", "reason", "check"),
    [
        (make_group_spec_with_overrides("A", group=group_id_of("B", 2)), "BadRequest", "group_id"),
        (make_group_spec_with_overrides("A", sizes=(4096,)), "BadRequest", "block_count"),
        (make_group_spec_with_overrides("A", block_ids=("A0",)), "BadRequest", "block_count"),
        (make_group_spec_with_overrides("A", sizes=(0, 1)), "BadRequest", "block_bytes"),
        (make_group_spec_with_overrides("A", sizes=(2**26 + 1, 1)), "TooLarge", "block_bytes"),
        (make_group_spec_with_overrides("A", sizes=()), "TooLarge", "group_blocks_max"),
        (make_group_spec_with_overrides("A", sizes=(1,) * 4_097), "TooLarge", "group_blocks_max"),
    ],
)
def test_create_with_invalid_spec_is_refused(
    world: DirectoryHarness, spec: Spec, reason: str, check: str
) -> None:
    assert world.expect_refusal(commands.Create(spec), reason).check == check
    assert not world.state.groups


def test_same_key_with_other_sizes_or_checksum_is_refused(world: DirectoryHarness) -> None:
    world.execute(commands.Create(make_spec("A", 2)))
    assert (
        world.expect_refusal(
            commands.Create(make_group_spec_with_overrides("A", checksum="xxh3")), "LayoutMismatch"
        ).check
        == "same_key"
    )
    assert (
        world.expect_refusal(
            commands.Create(make_group_spec_with_overrides("A", sizes=(4096, 100))),
            "LayoutMismatch",
        ).check
        == "same_key"
    )


def test_create_uses_preferred_node_unless_it_is_full() -> None:
    world = DirectoryHarness(N1, N2, capacity=2)
    assert world.create("A", N1, 2).node == N1
    assert world.create("B", N1, 2).node == N2


def test_create_retried_on_another_node_aborts_first_write() -> None:
    world = DirectoryHarness(N1, N2)
    other = world.open_session("other")
    first = world.create("A", N1)
    again = commands.Create(make_spec("A", 1), N1, avoid=N1)
    assert isinstance(world.execute(again, other), Joined)
    assert world.role_of(first.copy) is Role.INCOMING  # only the writer may abort its write
    assert isinstance(world.execute(evolve(again, avoid=N2)), Joined)
    assert world.role_of(first.copy) is Role.INCOMING
    assert isinstance(world.execute(again), Joined)
    assert world.role_of(first.copy) is Role.FREEING
    assert world.execute(again).node == N2


def test_create_uses_avoided_node_if_it_is_the_only_one() -> None:
    assert DirectoryHarness(N1).execute(commands.Create(make_spec("A", 1), avoid=N1)).node == N1


def test_create_refusal_explains_that_no_node_is_available() -> None:
    world = DirectoryHarness(N1)
    world.execute(commands.Drain(N1))
    assert (
        "no node is accepting new groups"
        in world.expect_refusal(commands.Create(make_spec("A", 1)), "NoSpace").detail
    )


def test_create_without_space_is_refused_and_starts_eviction() -> None:
    world = DirectoryHarness(N1, capacity=2)
    copy = world.put("A", blocks=2)
    refusal = world.expect_refusal(commands.Create(make_spec("B", 1), N1), "NoSpace")
    assert (refusal.row, refusal.check) == ("EVICTED/CREATE", "has_room")
    assert refusal.retry_after_ms > 0
    world.tick()
    assert world.role_of(copy) is Role.FREEING
    world.expect_refusal(commands.Create(make_spec("B", 1), N1), "NoSpace")
    world.report_freed(copy)
    world.create("B", N1)


@pytest.mark.parametrize("moving", [False, True])
def test_recreating_group_of_unreachable_node_requires_space(moving: bool) -> None:
    world = DirectoryHarness(N1, N2, capacity=8)
    world.put("A")
    if moving:
        world.start_move("A")
    world.put("B", N2, 8 - moving)
    world.expire_node_lease(N1)
    refusal = world.expect_refusal(commands.Create(make_spec("A"), N2), "NoSpace")
    assert (refusal.row, refusal.check) == (
        f"{'MIGRATING_OUT' if moving else 'LOCAL'}/CREATE",
        "has_room",
    )


@pytest.mark.parametrize("condition", ["lapsed", "draining", "too small"])
def test_unusable_preferred_node_does_not_block_eviction(condition: str) -> None:
    """Evicting at the unusable node would free nothing, and the client would retry forever."""
    world = DirectoryHarness(N1, N2, capacity=4, high=1000, low=1000)
    for name in ("A", "B"):
        world.put(name, N1, 2)
    if condition == "lapsed":
        world.expire_node_lease(N2)
    elif condition == "draining":
        world.execute(commands.Drain(N2))
    else:
        world.register(N2, "b2", capacity=1)
    world.expect_refusal(commands.Create(make_spec("C", 3), N2), "NoSpace")
    world.tick()
    assert world.get_counter("evictions") == 2
    for copies in list(world.state.copies.values()):
        world.report_freed(copies[0].id)
    assert world.create("C", N2, 3).node == N1


def test_create_requesting_remote_tier_is_placed_on_local_ssd(world: DirectoryHarness) -> None:
    created = world.execute(commands.Create(make_spec("A"), N1, Tier.REMOTE_SSD))
    assert world.get_copy(created.copy).tier is Tier.SSD


def test_create_hold_id_uses_command_sequence_number(world: DirectoryHarness) -> None:
    assert world.create("A").hold == HoldId(world.session, 1, 0)


def test_block_sizes_round_up_to_whole_slots() -> None:
    world = DirectoryHarness(N1, capacity=64)
    for sizes, slots in (((4_096, 4_097), 3), ((10_000, 10_000), 6), ((16 * BLOCK, 1), 17)):
        created = world.execute(
            commands.Create(make_group_spec_with_overrides(str(sizes), sizes=sizes))
        )
        assert world.get_copy(created.copy).slots == slots


def test_waiting_put_with_overlong_text_evicts_nothing() -> None:
    world = DirectoryHarness()
    world.register(N1, capacity=1)
    copy = world.put("A")
    put = commands.Create(make_spec("B"), N1, request="x" * 9_000, wait=True)
    world.expect_refusal(put, "TooLarge")
    assert world.role_of(copy) is Role.AUTHORITATIVE


@pytest.mark.parametrize(
    ("spec", "reason", "check"),
    [
        (make_spec("a", 2), "", ""),
        (make_spec("a", 3), "TooLarge", "group_blocks_max"),
        (evolve(A, sizes=()), "TooLarge", "group_blocks_max"),
        (evolve(A, sizes=(1, 1), block_ids=()), "BadRequest", "block_count"),
        (evolve(A, block_ids=("x", "y")), "BadRequest", "block_count"),
        (evolve(A, block_ids=(), request="r", sizes=(1,)), "", ""),
        (evolve(A, request="rr"), "TooLarge", "key_chars_max"),
        (evolve(make_spec("a", 2), sizes=(1, 0)), "BadRequest", "block_bytes"),
        (evolve(A, sizes=(2**26,)), "", ""),
        (evolve(A, sizes=(2**26 + 1,)), "TooLarge", "block_bytes"),
        (evolve(A, group=GroupId(b"x")), "BadRequest", "group_id"),
    ],
)
def test_spec_is_checked_at_its_bounds(spec: Any, reason: str, check: str) -> None:
    refusal = creation.check_spec(DirectoryConfig(group_blocks_max=2, key_chars_max=5), spec)
    assert summarize(refusal) == ((reason, check, 0) if reason else None)


def test_each_check_of_a_put_has_its_refusal() -> None:
    d = StagedDirectory()
    d.add("a")
    new = sized_spec("b")

    def check(body: Create, tenant: str = "", **config: Any) -> Any:
        return creation.check_create(d.context(tenant, **config), d.session, body)

    assert summarize(check(Create(new), session_holds_max=0)) == (
        "TooManyHolds",
        "session_holds_max",
        0,
    )
    assert check(Create(new, pin=False), "t") is None
    assert summarize(check(Create(new), "u", session_holds_max=1)) == ("Forbidden", "own_tenant", 0)
    assert summarize(check(Create(new, N3))) == ("UnknownNode", "known_node", 0)
    mismatch = check(Create(sized_spec("a", 2)))
    assert (summarize(mismatch), mismatch.row) == (
        ("LayoutMismatch", "same_key", 0),
        "LOCAL/CREATE",
    )
    assert summarize(check(Create(new), groups_max=1)) == ("TooManyRecords", "groups_max", 0)
    d.state.usage.announced[new.group] = MissedChunk(-1, 0, 9, 0, 0, 0)
    assert summarize(check(Create(new), quotas=(("t", 2),))) == ("TooLarge", "chain_fits", 0)
    d.state.purges[make_purge_id("t", "")] = Purged("t", "")
    assert summarize(check(Create(new))) == ("Leaving", "purged", 20)


@pytest.mark.parametrize(("write_ms", "lasts_ms"), [(0, 90), (1, 1), (89, 89), (91, 90)])
def test_put_reserves_a_copy_a_hold_and_a_waiter(write_ms: int, lasts_ms: int) -> None:
    d = StagedDirectory(write_ms=90)
    revision = d.state.meta.revision + 1
    hold = HoldId(d.session, 1, 0)
    copy = CopyId(0, revision, 0)
    created = d.execute(Create(A, N2, Tier.HBM, "r", write_ms, promise="p"))
    assert created == Created(A.group, copy, N2, Peer("node/n2"), hold, revision, revision)
    reserved = d.get_copy(copy)
    due = NOW + lasts_ms
    assert (reserved.due, reserved.incarnation, reserved.tier) == (
        due,
        d.incarnation_of(N2),
        Tier.HBM,
    )
    assert (d.state.usage.last_placed, d.state.holds[hold].request) == (N2, "r")
    assert d.execute(Create(A, promise="j")) == Joined(A.group, copy, revision)
    assert list(d.state.waits.waiters.values()) == [
        Waiter(CLIENT, token, WaitCondition.READABLE, A.group, copy, ANY, at)
        for token, at in (("p", due), ("j", NOW + 90))
    ]


@pytest.mark.parametrize(
    ("avoid", "is_writer", "aborted"),
    [(N1, True, True), (N2, True, False), (N1, False, False), (ANY, True, False)],
)
def test_only_the_writer_aborts_its_write_on_the_avoided_node(
    avoid: NodeName, is_writer: bool, aborted: bool
) -> None:
    d = StagedDirectory()
    d.create("a")
    d.execute(Create(A, avoid=avoid), d.session if is_writer else d.open_session())
    assert d.get_group("a").reason is (Reason.WRITE_ENDED if aborted else Reason.NONE)


@pytest.mark.parametrize("pin", [False, True])
def test_put_of_existing_group_routes_to_its_node_unless_the_disk_fails(pin: bool) -> None:
    d = StagedDirectory()
    d.add("a", N1, N2)
    exists = d.execute(Create(A, N2, pin=pin, request="r"))
    assert (exists.route.node, exists.revision) == (N2, d.state.meta.revision)
    assert {hold.id: hold.request for hold in d.state.holds.values()} == (
        {exists.hold: "r"} if pin else {}
    )
    assert (exists.hold is not None) is pin
    d.change_copy("a", 1, tier=Tier.SSD)
    d.fail(N2, Part.DISK, unreadable=True)
    assert d.execute(Create(A, N2, pin=pin)).route.node == N1
    d.change_copy("a", 0, tier=Tier.SSD)
    d.fail(N1, Part.DISK, unreadable=True)
    holds = set(d.state.holds)
    assert d.execute(Create(A, N2, pin=pin)).refusal.reason == "Unreadable"
    assert set(d.state.holds) == holds


def test_put_waits_for_a_move_that_has_lost_its_shared_store() -> None:
    d = StagedDirectory(stores=1, backoff_ms=0)
    group = d.add("a")
    d.move_and_commit("a", STORE)
    d.execute(commands.Move(group, N2))
    index = [copy.store for copy in d.state.copies[group]].index(True)
    d.change_copy("a", index, absent=True)
    joined = d.execute(Create(A))
    assert isinstance(joined, Joined)
    assert joined.copy in [copy.id for copy in d.state.copies[group] if copy.node == N2]


@pytest.mark.parametrize(("limit", "keeps_parent"), [(1, True), (2, False)])
def test_parent_that_closes_a_cycle_is_dropped(limit: int, keeps_parent: bool) -> None:
    d = StagedDirectory(locate_groups_max=limit)
    c = d.add("c", parent=d.add("b", parent=A.group))
    d.add("a", parent=c)
    assert d.get_group("a").spec.parent == (c if keeps_parent else None)
    d.add("e", parent=sized_spec("d").group)
    d.add("d", parent=GroupId(b"x"))
    assert d.get_group("d").spec.parent == b"x"


@pytest.mark.parametrize(
    ("children", "replicas", "shared"), [(3, (), False), (4, (), True), (4, (N2,), False)]
)
def test_fourth_child_marks_a_single_copy_prefix_as_shared(
    children: int, replicas: Any, shared: bool
) -> None:
    d = StagedDirectory()
    parent = d.add("p", N1, *replicas)
    for name in "xyz"[: children - 1]:
        d.add(name, parent=parent)
    d.context()
    d.execute(Create(make_spec("a", parent=parent)))
    assert (list(d.state.repairs.shared_prefixes), d.state.alarm_at == NOW) == (
        [parent] * shared,
        shared,
    )


@pytest.mark.parametrize("wait", [False, True])
@pytest.mark.parametrize(
    ("more", "node"),
    [
        ({}, N1),
        ({"beside": "p"}, N3),
        ({"parent": "p", "beside": "q"}, N3),
        ({"parent": "p", "node": N2}, N2),
        ({"host": "h"}, N3),
        ({"avoid": N1}, N2),
        ({"avoid": N1, "unreachable": (N2,)}, N3),
        ({"node": N2, "unreachable": (N1, N2, N3)}, N2),
    ],
)
def test_put_is_placed_by_its_hints(more: dict[str, Any], node: NodeName, wait: bool) -> None:
    d = StagedDirectory(N1, N2, N3)
    d.add("q", N2)
    d.add("p", N3, slots=2)
    d.change_node(N3, host="h")
    hints = {name: d.ids.get(value, value) for name, value in more.items()}
    spec = make_spec("a", parent=hints.pop("parent", None))
    assert d.execute(Create(spec, wait=wait, **hints)).node == node


def test_started_put_returns_its_ticket_and_throttled_put_is_counted() -> None:
    d = StagedDirectory(capacity=2)
    d.state.tenants["t"] = TenantLimits("t", write_bytes_per_s=BLOCK)
    d.create("a")
    assert (d.state.pacer.tickets, d.state.pacer.throttled) == ({}, {})
    assert summarize(d.execute(Create(sized_spec("b")))) == ("RateLimited", "tenant_limit", 900)
    assert summarize(d.execute(Create(sized_spec("c", 3)))) == ("TooLarge", "group_slots", 0)
    assert d.state.pacer.throttled == {"t": 2}


def test_refused_put_requests_eviction_at_its_preferred_node_first() -> None:
    d = StagedDirectory(capacity=2)
    d.add("x")
    d.add("y", N2, slots=2)
    assert summarize(d.execute(Create(sized_spec("a", 2), N2))) == ("NoSpace", "has_room", 20)
    assert d.state.evictor.pressure == {(N2, N1): 2}
