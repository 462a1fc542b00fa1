"""Pins and refs: counts are derived from hold records, and each hold ends exactly once.

See Holds in protocol.md, HOLD-1 and HOLD-2.
"""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import commands
from pinfold.core.answers import EvictAccepted, PrefixPinned, Refused, Released, RequestReleased
from pinfold.core.commands import Batch, Cancel, PinPrefix, Unpin, Unref
from pinfold.core.directory.handlers import pinning
from pinfold.core.directory.records import holds
from pinfold.core.ids import NO_COPY, HoldId, HoldKind, Reason, Role, State, session_id
from pinfold.verify.mutants.patching import Patcher
from pinfold.verify.simulator import simulate
from tests.support.bare_directory import NO_ALARM, NOW
from tests.support.directory_harness import CLIENT, N1, N2, DirectoryHarness, group_id_of
from tests.support.staged_directory import StagedDirectory


def test_invalid_release_names_its_check_and_hold() -> None:
    d = StagedDirectory()
    a = d.add("a")
    other = d.open_session()
    d.add("x")
    pin = d.pin("a")
    foreign = d.pin("a", other)
    lost = d.pin("x")
    ended = d.pin("a")
    run = d.execute(PinPrefix((a, a, a))).hold
    d.execute(Unpin(ended))
    d.execute(Unpin(run))
    d.report_copy_lost(d.state.holds[lost].copy)
    for body, reason, check in [
        (Unpin(foreign), "UnknownHold", "own_hold"),
        (Unpin(foreign._replace(ordinal=1)), "UnknownHold", "hold_live"),
        (Unpin(ended), "AlreadyDone", "hold_live"),
        (Unpin(HoldId(d.session, 1, 0)), "AlreadyDone", "hold_live"),
        (Unpin(HoldId(d.session, 0, 0)), "UnknownHold", "hold_live"),
        (Unpin(HoldId(d.session, 99, 0)), "UnknownHold", "hold_live"),
        (Unpin(HoldId(session_id(1, 1), 1, 0)), "UnknownHold", "hold_live"),
        (Unpin(run), "AlreadyDone", "hold_live"),
        (Unpin(run._replace(ordinal=-1)), "AlreadyDone", "hold_live"),
        (Unpin(run._replace(ordinal=3)), "AlreadyDone", "hold_live"),
        (Unpin(run._replace(ordinal=1), 3), "BadRequest", "parts"),
        (Unpin(pin, 2), "BadRequest", "parts"),
        (Unpin(pin, 0), "BadRequest", "parts"),
        (Unref(pin), "BadRequest", "hold_kind"),
        (Unref(lost), "HoldLost", "hold_live"),
    ]:
        refusal = d.execute(body).refusal
        holder = "" if reason == "BadRequest" else str(body.hold)
        assert (refusal.reason, refusal.check, refusal.holder) == (reason, check, holder), body


@pytest.mark.parametrize(
    ("lost", "start", "parts", "group", "remaining"),
    [
        ("", 0, 4, "a", ""),
        ("", 1, 2, "b", "ad"),
        ("ad", 1, 2, "b", "ad"),
        ("b", 1, 2, "c", "ad"),
        ("bc", 1, 2, "b", "ad"),
        ("a", 0, 4, "b", ""),
        ("abcd", 1, 3, "b", "a"),
    ],
)
def test_range_of_prefix_pins_is_released_with_its_lost_ones(
    lost: str, start: int, parts: int, group: str, remaining: str
) -> None:
    d = StagedDirectory()
    d.fill("abcd")
    pinned = d.execute(Batch((Cancel(), Cancel(), PinPrefix(tuple(d.ids.values()))))).items[2]
    for name in lost:
        d.report_copy_lost(d.state.copies[d.ids[name]][0].id)
    first = pinned.hold._replace(ordinal=2 + start)
    revision = d.state.meta.revision
    assert d.execute(Unpin(first, parts)) == Released(d.ids[group], first, revision + 1)
    assert {hold.group for hold in holds.iter_holds(d.state)} == {d.ids[name] for name in remaining}
    assert (d.state.holding.get(d.session, 0), d.get_counter("holds_lost")) == (
        len(remaining),
        len(lost),
    )


@pytest.mark.parametrize(("pins", "blocked"), [(1, True), (1, False), (2, True)])
def test_release_of_the_last_pin_resumes_eviction_and_drains(pins: int, blocked: bool) -> None:
    d = StagedDirectory()
    a = d.add("a")
    hold, *_ = [d.pin("a") for _ in range(pins)]
    ctx = d.context()
    state = d.state
    state.evictor.eviction_blocked = blocked
    state.drains.futile_visits = {N1: 1}
    holds.delete_hold(ctx, state.holds[hold])
    assert (state.drains.futile_visits, state.ranking.unranked) == (
        ({}, {a: None}) if pins == 1 else ({N1: 1}, {})
    )
    assert state.alarm_at == (NOW if pins == 1 and blocked else NO_ALARM)


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness()


def test_release_distinguishes_released_from_unknown_hold(world: DirectoryHarness) -> None:
    world.put("A")
    hold = world.pin("A")
    assert isinstance(world.execute(commands.Unpin(hold)), Released)
    assert world.expect_refusal(commands.Unpin(hold), "AlreadyDone").holder == str(hold)
    next_number = world.sequences[world.session] + 1
    for unissued in (
        HoldId(world.session, next_number, 0),
        HoldId(world.session, next_number + 5, 0),
        HoldId(777, 1, 0),
    ):
        world.expect_refusal(commands.Unpin(unissued), "UnknownHold")
    assert world.state.pinned == {}


def test_repeated_release_is_recognized_after_directory_restart(world: DirectoryHarness) -> None:
    """The directory recognizes a released hold without keeping a record of it."""
    world.put("A")
    hold = world.pin("A")
    world.execute(commands.Unpin(hold))
    world.restart()
    world.expect_refusal(commands.Unpin(hold), "AlreadyDone")


def test_session_cannot_release_hold_of_another_session(world: DirectoryHarness) -> None:
    world.put("A")
    other = world.open_session()
    own_pin, other_pin = world.pin("A"), world.pin("A", other)
    assert world.expect_refusal(commands.Unpin(other_pin), "UnknownHold").check == "own_hold"
    world.execute(commands.Unpin(own_pin))
    world.expect_refusal(commands.Unpin(own_pin), "AlreadyDone")
    assert list(world.state.holds) == [other_pin]


def test_pin_by_copy_id_never_takes_another_copy(world: DirectoryHarness) -> None:
    source = world.put("A")
    target = world.move_and_commit("A")
    world.advance(world.config.grace_ms)
    world.report_freed(source)
    world.expect_refusal(commands.Pin(group_id_of("A"), source), "StaleCopy")
    assert world.state.holds[world.pin("A", copy=target)].copy == target


@pytest.mark.slow
def test_simulator_detects_pin_on_wrong_copy() -> None:
    def pin_any_copy(ctx: Any, session: Any, hold: Any, body: Any) -> Any:
        return original(ctx, session, hold, evolve(body, copy=NO_COPY))

    original = pinning.handle_pin
    patcher = Patcher()
    patcher.replace_function(original, pin_any_copy)
    try:
        detected = any(
            simulate(seed, steps=100, profile="network").invariant == "REFUSE-2"
            for seed in range(20)
        )
    finally:
        patcher.undo()
    assert detected


def test_release_with_wrong_hold_kind_is_refused(world: DirectoryHarness) -> None:
    world.put("A")
    pin = world.pin("A")
    ref = world.ref("A")
    assert world.expect_refusal(commands.Unref(pin), "BadRequest").check == "hold_kind"
    world.expect_refusal(commands.Unpin(ref), "BadRequest")
    assert {hold.kind for hold in world.state.holds.values()} == {HoldKind.PIN, HoldKind.REF}


def test_release_request_releases_only_that_requests_holds(world: DirectoryHarness) -> None:
    for name in "ABC":
        world.put(name)
    other = world.open_session()
    world.execute(
        commands.PinPrefix((group_id_of("A"), group_id_of("B"), group_id_of("C")), request="r")
    )
    world.execute(commands.Ref(group_id_of("A"), request="r"))
    keep = [world.pin("A", request="s"), world.pin("B"), world.pin("C", other, request="r")]
    answer = world.execute(commands.ReleaseRequest("r"))
    assert isinstance(answer, RequestReleased)
    assert answer.released == 4
    assert list(world.state.holds) == keep
    again = world.execute(commands.ReleaseRequest("r"))
    assert again.released == 0


def test_evicting_pinned_group_is_refused_and_names_holder(world: DirectoryHarness) -> None:
    copy = world.put("A")
    hold = world.pin("A")
    refusal = world.expect_refusal(commands.Evict(group_id_of("A")), "Pinned")
    assert refusal.holder == f"{hold} on {copy}"
    assert (refusal.row, refusal.check) == ("LOCAL/EVICT", "unpinned")


@pytest.mark.parametrize("kind", ["Pinned", "Referenced"])
def test_batched_eviction_cannot_bypass_holds(world: DirectoryHarness, kind: str) -> None:
    """The held group gets the same refusal as outside a batch, and the others are evicted."""
    held = world.put("A")
    unheld = world.put("B")
    world.pin("A") if kind == "Pinned" else world.ref("A")
    alone = world.expect_refusal(commands.Evict(group_id_of("A")), kind)
    refused, evicted = world.execute(
        commands.Batch((commands.Evict(group_id_of("A")), commands.Evict(group_id_of("B"))))
    ).items
    assert isinstance(refused, Refused)
    assert (refused.refusal.reason, refused.refusal.check) == (alone.reason, alone.check)
    assert isinstance(evicted, EvictAccepted)
    assert (world.role_of(held), world.role_of(unheld)) == (Role.AUTHORITATIVE, Role.FREEING)


def test_refusal_names_hold_taken_earlier_in_same_batch(world: DirectoryHarness) -> None:
    """The directory looks up holds at a batch's first refusal, but must find later holds too."""
    world.put("A")
    copy = world.put("B")
    world.pin("A")
    batch = world.execute(
        commands.Batch(
            (
                commands.Evict(group_id_of("A")),
                commands.Pin(group_id_of("B")),
                commands.Evict(group_id_of("B")),
            )
        )
    )
    _, pinned, refused = batch.items
    assert isinstance(refused, Refused)
    assert refused.refusal.holder == f"{pinned.hold} on {copy}"


def test_referenced_group_can_move_but_not_be_evicted(world: DirectoryHarness) -> None:
    world.put("A")
    ref = world.ref("A")
    assert world.expect_refusal(commands.Evict(group_id_of("A")), "Referenced").holder == str(ref)
    move = world.move_and_commit("A")
    assert world.role_of(move) is Role.AUTHORITATIVE
    world.expect_refusal(commands.Evict(group_id_of("A")), "Referenced")


def test_last_readable_copy_of_referenced_group_is_kept(world: DirectoryHarness) -> None:
    copy = world.put("A")
    replica = world.add_replica("A")
    world.ref("A")
    world.expire_node_lease(N1)
    assert world.get_copy(copy).absent
    refusal = world.expect_refusal(commands.DropReplica(group_id_of("A"), replica), "LastReadable")
    assert refusal.check == "not_last_readable"
    world.register(N1, "b1")
    assert not isinstance(world.execute(commands.DropReplica(group_id_of("A"), replica)), Refused)


def test_deferred_eviction_refuses_new_holds_and_waits_for_old_ones(
    world: DirectoryHarness,
) -> None:
    copy = world.put("A")
    pin = world.pin("A")
    ref = world.ref("A")
    answer = world.execute(commands.Evict(group_id_of("A"), wait=True))
    assert isinstance(answer, EvictAccepted)
    assert answer.waiting
    for body in (
        commands.Pin(group_id_of("A")),
        commands.Ref(group_id_of("A")),
        commands.Create(world.get_group("A").spec),
        commands.Move(group_id_of("A"), N2),
    ):
        assert world.expect_refusal(body, "Leaving").check == "not_leaving"
    assert world.execute(commands.PinPrefix((group_id_of("A"),))).holds == ()
    world.execute(commands.Unpin(pin))
    world.tick()
    assert world.is_in_state("A", State.LOCAL)
    world.execute(commands.Unref(ref))
    assert world.ready.alarm == world.now, "the last release must request a Tick"
    world.tick()
    assert world.role_of(copy) is Role.FREEING


def test_deferred_eviction_blocks_create_of_absent_group(world: DirectoryHarness) -> None:
    world.put("A")
    world.ref("A")
    world.execute(commands.Evict(group_id_of("A"), wait=True))
    world.expire_node_lease(N1)
    assert (
        world.expect_refusal(commands.Create(world.get_group("A").spec, N2), "Leaving").check
        == "not_leaving"
    )


def test_deferred_eviction_survives_restart(world: DirectoryHarness) -> None:
    world.put("A")
    pin = world.pin("A")
    world.execute(commands.Evict(group_id_of("A"), wait=True))
    world.restart()
    world.expect_refusal(commands.Pin(group_id_of("A")), "Leaving")
    world.execute(commands.Unpin(pin))
    world.tick()
    assert world.is_in_state("A", State.EVICTING)


@pytest.mark.parametrize("ending", ["commit", "abort", "promotion"])
def test_deferred_eviction_is_not_discarded_when_move_ends(
    world: DirectoryHarness, ending: str
) -> None:
    """Another decision about the same group must not discard an accepted eviction request."""
    world = DirectoryHarness(N1, N2, "n3")  # type: ignore[arg-type]
    world.put("A")
    if ending == "promotion":
        world.add_replica("A", "n3")  # type: ignore[arg-type]
    ref = world.ref("A")
    move = world.start_move("A")
    assert world.execute(commands.Evict(group_id_of("A"), wait=True)).waiting
    if ending == "commit":
        world.report_copy_done(move)
    elif ending == "abort":
        world.report_copy_failed(move)
    else:
        world.report_copy_lost(world.get_group("A").source)
    assert world.is_in_state("A", State.LOCAL)
    world.expect_refusal(commands.Ref(group_id_of("A")), "Leaving")
    world.execute(commands.Unref(ref))
    world.tick()
    assert world.is_in_state("A", State.EVICTING)


def test_lost_hold_is_reported_until_released(world: DirectoryHarness) -> None:
    copy = world.put("A")
    hold = world.pin("A")
    world.report_copy_lost(copy)
    assert world.state.holds[hold].lost
    assert world.send_request(commands.KeepAlive(CLIENT, "k", world.session)).lost == (hold,)
    world.restart()
    assert world.send_request(commands.KeepAlive(CLIENT, "k", world.session)).lost == (hold,)
    refusal = world.expect_refusal(commands.Unpin(hold), "HoldLost")
    assert (refusal.holder, refusal.check) == (str(hold), "hold_live")
    world.expect_refusal(commands.Unpin(hold), "AlreadyDone")
    assert world.send_request(commands.KeepAlive(CLIENT, "k", world.session)).lost == ()


def test_lost_hold_does_not_keep_group_or_pin_count(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.pin("A")
    world.report_copy_lost(copy)
    world.tick()
    assert not world.state.groups
    assert not world.state.pinned


def test_lost_hold_is_dropped_when_its_request_or_session_ends(
    world: DirectoryHarness,
) -> None:
    copy = world.put("A")
    other = world.open_session()
    world.pin("A", request="r")
    world.pin("A", other)
    world.report_copy_lost(copy)
    assert world.execute(commands.ReleaseRequest("r")).released == 1
    world.send_request(commands.CloseSession(CLIENT, "c", other))
    assert not world.state.holds


def test_pin_on_replica_survives_loss_of_authoritative_copy(world: DirectoryHarness) -> None:
    copy = world.put("A")
    replica = world.add_replica("A")
    hold = world.execute(commands.Pin(group_id_of("A"), replica)).hold
    world.report_copy_lost(copy)
    assert world.role_of(replica) is Role.AUTHORITATIVE
    assert not world.state.holds[hold].lost


def test_refs_are_lost_with_last_copy(world: DirectoryHarness) -> None:
    copy = world.put("A")
    ref = world.ref("A")
    world.report_copy_lost(copy)
    assert world.get_group("A").reason is Reason.LOST
    world.expect_refusal(commands.Unref(ref), "HoldLost")


def test_pin_prefix_pins_longest_readable_prefix(world: DirectoryHarness) -> None:
    for name in "ABD":
        world.put(name)
    answer = world.execute(
        commands.PinPrefix(tuple(group_id_of(name) for name in "ABCD"), request="r")
    )
    assert isinstance(answer, PrefixPinned)
    assert [route.group for route in answer.routes] == [group_id_of("A"), group_id_of("B")]
    assert [hold.ordinal for hold in answer.holds] == [0, 1]
    assert len(world.state.requested[world.session, "r"]) == 1, "one record for all"
    assert world.execute(commands.ReleaseRequest("r")).released == 2


def test_pin_prefix_pins_nothing_if_no_group_is_readable(world: DirectoryHarness) -> None:
    world.create("A")
    answer = world.execute(commands.PinPrefix((group_id_of("A"),)))
    assert answer.routes == answer.holds == ()


def test_pin_on_unreadable_copy_is_refused_as_stale(world: DirectoryHarness) -> None:
    copy = world.put("A")
    world.move_and_commit("A")
    assert (
        world.expect_refusal(commands.Pin(group_id_of("A"), copy), "StaleCopy").check
        == "copy_is_readable"
    )
    world.expect_refusal(commands.Pin(group_id_of("A"), world.put("B")), "StaleCopy")


def test_unpin_with_invalid_parts_is_refused(world: DirectoryHarness) -> None:
    """After any other response, the client and the directory would disagree about live holds."""
    world.put("A")
    single = world.pin("A")
    prefix = world.execute(commands.PinPrefix((group_id_of("A"),) * 2))
    assert isinstance(prefix, PrefixPinned)
    first, second = prefix.holds
    for hold, parts in ((single, 0), (single, 2), (first, -1), (first, 3), (second, 2)):
        assert world.expect_refusal(commands.Unpin(hold, parts), "BadRequest").check == "parts"
    assert list(world.state.pinned.values()) == [3]
    assert isinstance(world.execute(commands.Unpin(first, 2)), Released)


@pytest.mark.parametrize("is_prefix", [False, True])
@pytest.mark.parametrize("is_released", [False, True])
def test_range_from_an_ended_pin_does_not_leak_the_next_item(world, is_prefix, is_released) -> None:
    lost = world.put("A")
    world.put("B")
    second = (
        commands.PinPrefix((group_id_of("B"),)) if is_prefix else commands.Pin(group_id_of("B"))
    )
    first, _ = world.execute(commands.Batch((commands.Pin(group_id_of("A")), second))).items
    if is_released:
        world.execute(commands.Unpin(first.hold))
    world.report_copy_lost(lost)
    assert world.expect_refusal(commands.Unpin(first.hold, 2), "BadRequest").check == "parts"


@pytest.mark.parametrize(("take", "release"), [("pin", commands.Unpin), ("ref", commands.Unref)])
def test_dry_run_predicts_the_refusal_of_a_lost_hold(world, take, release) -> None:
    copy = world.put("A")
    body = release(getattr(world, take)("A"))
    world.report_copy_lost(copy)
    explained = world.run_query(commands.Explain(CLIENT, "q", world.session, body))
    assert explained.refusal == world.expect_refusal(body, "HoldLost")
