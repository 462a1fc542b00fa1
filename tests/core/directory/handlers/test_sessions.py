"""Sessions: sequence numbers, windows, `Cancel`, batches, leases and names.

See "Exactly-once, ordered commands" in protocol.md.
"""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import commands, effects
from pinfold.core.answers import (
    Answered,
    BatchAnswer,
    CommandCancelled,
    Created,
    KeptAlive,
    Pinned,
    Refused,
    SessionClosed,
    SessionOpened,
    SessionTaken,
)
from pinfold.core.commands import (
    Batch,
    Cancel,
    CloseSession,
    KeepAlive,
    OpenSession,
    Pin,
    PinPrefix,
    Unpin,
)
from pinfold.core.directory.handlers import sessions
from pinfold.core.directory.records import holds
from pinfold.core.ids import NO_COPY, HoldId, Peer, Reason, SessionId, State, session_id
from tests.support.bare_directory import NOW
from tests.support.directory_harness import CLIENT, N1, DirectoryHarness, group_id_of, make_spec
from tests.support.staged_directory import StagedDirectory, summarize

OTHER = Peer("client/b")


def test_holds_of_an_ended_session_are_released_in_batches_of_pins() -> None:
    d = StagedDirectory(housekeeping_items=2)
    a = d.add("a")
    d.add("x")
    d.execute(Batch((PinPrefix((a, a)), Pin(a), Pin(a), Pin(a))))
    d.report_copy_lost(d.state.holds[d.pin("x")].copy)
    ctx = d.context()
    state = d.state
    assert (sessions.end_session(ctx, d.session), state.holding) == (5, {d.session: 4})
    assert (state.alarm_at, state.counters) == (NOW, {"sessions_ended": 1})
    assert state.leases.orphaned_owners == {d.session: None}
    state.leases.orphaned_owners.clear()
    holds.resume_releasing_holds(state)
    assert state.leases.orphaned_owners == {d.session: None}
    holds.release_orphaned_holds(ctx, d.session)
    assert (state.holding, state.leases.orphaned_owners) == ({}, {})


@pytest.mark.parametrize(
    ("event", "reason", "check"),
    [
        (OpenSession(OTHER, "t", lease_ms=99), "BadRequest", "session_lease_ms"),
        (OpenSession(OTHER, "t", lease_ms=600_001), "BadRequest", "session_lease_ms"),
        (OpenSession(OTHER, "", "n"), "BadRequest", "name_chars_max"),
        (OpenSession(OTHER, "t" * 256, "n"), "BadRequest", "name_chars_max"),
        (OpenSession(OTHER, "t", "n" * 256), "BadRequest", "name_chars_max"),
        (OpenSession(OTHER, "t" * 255, "n", 100, SessionId(99)), "", ""),
        (OpenSession(OTHER, "t", "n", 600_000, SessionId(99)), "", ""),
        (OpenSession(OTHER, "t", "n", join=True), "Overloaded", "sessions_max"),
        (OpenSession(OTHER, "t", "m"), "Overloaded", "sessions_max"),
        (OpenSession(CLIENT, "t", "n"), "Overloaded", "client_sessions_max"),
        (KeepAlive(OTHER, "t", SessionId(1)), "SessionEnded", "session_live"),
        (KeepAlive(CLIENT, "t", session_id(1, 1)), "SessionEnded", "session_live"),
        (CloseSession(CLIENT, "t", session_id(1, 1)), "", ""),
    ],
)
def test_session_request_is_refused_at_its_limits(event: Any, reason: str, check: str) -> None:
    d = StagedDirectory(sessions_max=2, client_sessions_max=2)
    d.open_session("n")
    answer = d.send_request(event)
    assert summarize(answer) == ((reason, check, 0) if reason else None)
    assert not reason or answer.revision == d.state.meta.revision


@pytest.mark.parametrize(("everything", "released"), [(False, 2), (True, 3)])
def test_closing_one_of_several_sessions_releases_its_live_holds(
    everything: bool, released: int
) -> None:
    d = StagedDirectory()
    a = d.add("a")
    d.add("x")
    first = d.open_session("n")
    second = d.send_request(OpenSession(CLIENT, "second", "n", join=True)).session
    assert d.send_request(OpenSession(OTHER, "t", "n", over=first)) == SessionTaken(second)
    d.pin("a", first)
    d.execute(PinPrefix((a, a)), second)
    lost = d.pin("x", second)
    d.report_copy_lost(d.state.holds[lost].copy)
    d.execute(Unpin(lost), first)
    again = d.execute(Unpin(lost), first).refusal
    assert (again.reason, again.check, again.holder) == ("AlreadyDone", "hold_live", str(lost))
    for session, told in ((first, ()), (second, (lost,))):
        assert d.send_request(KeepAlive(CLIENT, "k", session)) == KeptAlive(session, 10_000, told)
    assert d.send_request(CloseSession(CLIENT, "c", second, everything)) == SessionClosed(
        second, released
    )
    assert d.state.holding.get("n", 0) == 3 - released


def test_ended_session_deletes_its_responses_and_aborts_its_writes() -> None:
    d = StagedDirectory()
    d.create("a")
    d.create("b")
    d.send_command(d.next_command(Cancel(), low=2))
    ctx = d.context()
    sessions.end_session(ctx, d.session)
    deleted = [key for table, key, value in ctx.persist if table == effects.ANSWERS and not value]
    assert (deleted, d.state.answers, d.state.leases.session_due) == (
        [(d.session, 2), (d.session, 3)],
        {},
        {},
    )
    assert [d.get_group(name).reason for name in "ab"] == [Reason.WRITE_ENDED] * 2


@pytest.mark.parametrize(
    ("sequence", "low", "refusal"),
    [
        (1, 1, ("AlreadyDone", "acknowledged", 0)),
        (3, 0, ("BadRequest", "low", 0)),
        (3, 4, ("BadRequest", "low", 0)),
        (3, 1, None),
        (4, 1, ("WindowFull", "window", 20)),
        (4, 2, ("Early", "in_order", 20)),
    ],
)
def test_command_out_of_sequence_is_refused_and_counted(
    sequence: int, low: int, refusal: Any
) -> None:
    d = StagedDirectory(window=3)
    d.execute(Cancel())
    d.execute(Cancel())
    command = evolve(d.next_command(Cancel()), sequence=sequence, low=low)
    assert summarize(sessions.check_sequence(d.context(), command)) == refusal
    answers = [reply.message.answer for reply in d.step(command).reply]
    is_told = sequence > 1
    assert [(summarize(each), each.revision) for each in answers] == [
        (refusal, d.state.meta.revision)
    ] * is_told
    assert d.state.counters == ({f"refused_{refusal[0]}": 1} if refusal and is_told else {})


@pytest.fixture(name="world")
def directory_harness_fixture() -> DirectoryHarness:
    return DirectoryHarness()


def expect_replayed_response(world: DirectoryHarness, command: commands.Command) -> Answered:
    """Send a command that must change nothing, and return its only response."""
    replies = world.expect_no_change(command).reply
    assert len(replies) == 1
    answered = replies[0].message
    assert isinstance(answered, Answered)
    return answered


def test_repeated_command_gets_same_response_without_effect(world: DirectoryHarness) -> None:
    world.put("A")
    command = world.next_command(commands.Pin(group_id_of("A")))
    first = world.send_command(command)
    assert isinstance(first.answer, Pinned)
    for _ in range(3):
        assert expect_replayed_response(world, command) == first
    assert len(world.state.holds) == 1


def test_response_is_replayed_unchanged_after_restart(world: DirectoryHarness) -> None:
    command = world.next_command(commands.Create(make_spec("A"), N1))
    first = world.send_command(command)
    world.restart()
    again = expect_replayed_response(world, command)
    assert again == first
    assert again.term == 1
    assert len(world.state.groups) == 1


def test_refusal_is_replayed_even_if_command_would_now_succeed(world: DirectoryHarness) -> None:
    command = world.next_command(commands.Pin(group_id_of("A")), world.open_session())
    first = world.send_command(command)
    assert isinstance(first.answer, Refused)
    world.put("A")
    assert expect_replayed_response(world, command) == first


def test_late_duplicate_commands_never_run_twice(world: DirectoryHarness) -> None:
    """A late duplicate must not run again after the directory has discarded its stored response.

    The window here is only two commands (see "Repeated command" in why.md).
    """
    world = DirectoryHarness(window=2)
    world.put("A")
    sent = []
    for _ in range(4):
        command = world.next_command(commands.Pin(group_id_of("A")))
        world.execute(command.body)
        sent.append(command)
    live = len(world.state.holds)
    for command in sent[:-1]:
        assert world.expect_no_change(command).reply == (), (
            "an acknowledged command gets no response"
        )
    expect_replayed_response(world, sent[-1])
    world.restart()
    for command in sent[:-1]:
        assert world.expect_no_change(command).reply == ()
    assert len(world.state.holds) == live == 4


def test_acknowledged_responses_are_dropped_but_newest_is_kept(world: DirectoryHarness) -> None:
    for _ in range(5):
        world.execute(commands.ReleaseRequest("r"))
    assert list(world.state.answers) == [(world.session, 5)]
    world.send_command(world.next_command(commands.ReleaseRequest("r"), sequence=6, low=5))
    assert list(world.state.answers) == [(world.session, 5), (world.session, 6)]
    world.restart()
    assert world.state.progress[world.session] == (6, 5)


def test_out_of_order_command_is_refused_without_using_sequence_number(
    world: DirectoryHarness,
) -> None:
    """A `ReleaseRequest` that overtook its `Pin` would leak the hold.

    See "Overtaking release" in why.md.
    """
    world.put("A")
    pin = world.next_command(commands.Pin(group_id_of("A"), request="r"))
    release = world.next_command(
        commands.ReleaseRequest("r"), sequence=pin.sequence + 1, low=pin.sequence
    )
    refused = world.send_command(release).answer
    assert isinstance(refused, Refused)
    assert (refused.refusal.reason, refused.refusal.check) == ("Early", "in_order")
    assert refused.refusal.retry_after_ms > 0
    world.send_command(pin)
    assert world.send_command(release).answer.released == 1  # type: ignore[union-attr]
    assert not world.state.holds


def test_command_beyond_window_does_not_use_its_sequence_number() -> None:
    world = DirectoryHarness(window=3)
    low = world.sequences[world.session] + 1
    world.send_command(world.next_command(commands.ReleaseRequest("r"), sequence=low, low=low))
    world.send_command(world.next_command(commands.ReleaseRequest("r"), sequence=low + 1, low=low))
    world.send_command(world.next_command(commands.ReleaseRequest("r"), sequence=low + 2, low=low))
    command = world.next_command(commands.ReleaseRequest("r"), sequence=low + 3, low=low)
    refused = world.send_command(command).answer
    assert isinstance(refused, Refused)
    assert (refused.refusal.reason, refused.refusal.check) == ("WindowFull", "window")
    assert refused.refusal.retry_after_ms == world.config.retry_after_ms
    answered = world.send_command(
        world.next_command(commands.ReleaseRequest("r"), sequence=low + 3, low=low + 1)
    )
    assert not isinstance(answered.answer, Refused), (
        "one answer was acknowledged: the same number fits now"
    )


@pytest.mark.parametrize("low", [0, 4])
def test_command_with_invalid_acknowledgement_number_is_refused(
    world: DirectoryHarness, low: int
) -> None:
    world.execute(commands.ReleaseRequest("r"))
    world.execute(commands.ReleaseRequest("r"))
    command = commands.Command(CLIENT, world.session, 3, low, commands.ReleaseRequest("r"))
    refused = world.send_command(command).answer
    assert isinstance(refused, Refused)
    assert (refused.refusal.reason, refused.refusal.check) == ("BadRequest", "low")
    assert world.state.progress[world.session] == (2, 2)


def test_sessions_have_independent_sequence_numbers(world: DirectoryHarness) -> None:
    other = world.open_session()
    world.put("A")
    first = world.execute(commands.Pin(group_id_of("A")))
    second = world.execute(commands.Pin(group_id_of("A")), other)
    assert first.hold != second.hold
    assert second.hold == HoldId(other, 1, 0)


def test_cancel_that_overtakes_its_command_prevents_execution(world: DirectoryHarness) -> None:
    world.put("A")
    late = world.next_command(commands.Pin(group_id_of("A")))
    cancelled = world.send_command(world.next_command(commands.Cancel(), sequence=late.sequence))
    assert isinstance(cancelled.answer, CommandCancelled)
    assert expect_replayed_response(world, late) == cancelled
    assert not world.state.holds
    world.restart()
    assert expect_replayed_response(world, late) == cancelled


def test_cancel_of_executed_command_returns_original_response(world: DirectoryHarness) -> None:
    world.put("A")
    command = world.next_command(commands.Pin(group_id_of("A")))
    first = world.send_command(command)
    cancel = commands.Command(
        CLIENT, world.session, command.sequence, command.low, commands.Cancel()
    )
    assert expect_replayed_response(world, cancel) == first


def test_out_of_order_cancel_is_refused_like_any_command(world: DirectoryHarness) -> None:
    sequence = world.sequences[world.session] + 2
    refused = world.send_command(world.next_command(commands.Cancel(), sequence=sequence)).answer
    assert isinstance(refused, Refused)
    assert refused.refusal.reason == "Early"


def test_batch_uses_one_sequence_number_and_commit_but_answers_each_item(
    world: DirectoryHarness,
) -> None:
    world.put("A")
    items = (
        commands.Pin(group_id_of("A")),
        commands.Pin(group_id_of("B")),
        commands.Create(make_spec("B"), N1),
        commands.Ref(group_id_of("A")),
    )
    command = world.next_command(commands.Batch(items))
    answered = world.send_command(command)
    assert isinstance(answered.answer, BatchAnswer)
    pinned, unknown, created, referred = answered.answer.items
    assert isinstance(pinned, Pinned)
    assert isinstance(unknown, Refused)
    assert isinstance(created, Created)
    holds = [pinned.hold, created.hold, referred.hold]  # type: ignore[union-attr]
    assert holds == [HoldId(world.session, command.sequence, ordinal) for ordinal in (0, 2, 3)]
    assert [write[0] for write in world.ready.persist].count("meta") == 1
    assert expect_replayed_response(world, command) == answered


def test_refused_batch_item_does_not_block_later_items(world: DirectoryHarness) -> None:
    answer = world.execute(
        commands.Batch(
            (commands.Unpin(HoldId(world.session, 99, 0)), commands.Create(make_spec("A"), N1))
        )
    )
    assert isinstance(answer.items[0], Refused)
    assert isinstance(answer.items[1], Created)


def test_hold_ids_within_a_batch_are_numbered_in_order(world: DirectoryHarness) -> None:
    world.put("A")
    world.put("B")
    run = (group_id_of("A"), group_id_of("B"), group_id_of("none"))
    answer = world.execute(
        commands.Batch(
            (commands.PinPrefix(run), commands.Pin(group_id_of("A")), commands.PinPrefix(run))
        )
    )
    holds = [
        hold
        for item in answer.items
        for hold in getattr(item, "holds", (getattr(item, "hold", None),))
    ]
    assert [hold.ordinal for hold in holds] == [0, 1, 3, 4, 5]
    assert world.state.holding == {world.session: 5}


def test_expired_session_loses_holds_and_refuses_commands(world: DirectoryHarness) -> None:
    """The commit that ends the session also releases its holds (HOLD-2)."""
    world.put("A")
    other = world.open_session(lease_ms=1_000)
    world.pin("A", other)
    world.ref("A", other)
    writing = world.create("B", session=other)
    command = world.next_command(commands.Pin(group_id_of("A")), other)
    world.advance(1_500, alive=False)
    assert other not in world.state.sessions
    assert not world.state.holds
    assert world.is_in_state("B", State.EVICTING)
    refused = world.send_command(command).answer
    assert isinstance(refused, Refused)
    assert refused.refusal.reason == "SessionEnded"
    assert not refused.refusal.info.definite
    assert isinstance(world.send_request(commands.KeepAlive(CLIENT, "k", other)), Refused)
    assert world.state.copies[group_id_of("B")][0].id == writing.copy


def test_close_session_is_idempotent(world: DirectoryHarness) -> None:
    world.put("A")
    world.pin("A")
    assert world.send_request(commands.CloseSession(CLIENT, "c", world.session)) == SessionClosed(
        world.session, 1
    )
    assert world.send_request(commands.CloseSession(CLIENT, "c", world.session)) == SessionClosed(
        world.session, 0
    )


def test_session_id_is_never_reused(world: DirectoryHarness) -> None:
    world.send_request(commands.CloseSession(CLIENT, "c", world.session))
    world.restart()
    assert world.open_session() > world.session


@pytest.mark.parametrize("by", ["command", "keepalive", "door refusal"])
def test_any_session_message_renews_lease(world: DirectoryHarness, by: str) -> None:
    """A message that arrives before the `Tick` renews the lease, even if it is overdue.

    See "Directory restart and restore" in protocol.md.
    """
    session = world.open_session(lease_ms=1_000)
    world.advance(800, alive=False)
    if by == "command":
        world.execute(commands.ReleaseRequest("r"), session)
    elif by == "keepalive":
        assert world.send_request(commands.KeepAlive(CLIENT, "k", session)) == KeptAlive(
            session, 1_000, ()
        )
    else:
        world.send_command(world.next_command(commands.Cancel(), session, sequence=9))
    world.advance(800, alive=False)
    assert session in world.state.sessions
    world.advance(400, alive=False)
    assert session not in world.state.sessions


def test_keepalive_renews_overdue_session_that_has_not_been_expired_yet(
    world: DirectoryHarness,
) -> None:
    session = world.open_session(lease_ms=500)
    world.now += 900
    world.send_request(commands.KeepAlive(CLIENT, "k", session))
    world.tick()
    assert session in world.state.sessions


def test_open_session_is_idempotent_by_token(world: DirectoryHarness) -> None:
    event = commands.OpenSession(CLIENT, "mine")
    first = world.send_request(event)
    assert first == SessionOpened(first.session, 10_000)
    assert world.send_request(event) == SessionOpened(first.session, 10_000)
    world.restart()
    assert world.send_request(event).session == first.session


def test_session_name_is_reusable_after_close(world: DirectoryHarness) -> None:
    first = world.open_session("job")
    world.send_request(commands.CloseSession(CLIENT, "c", first))
    assert world.open_session("job") != first


@pytest.mark.parametrize(
    ("event", "check"),
    [
        (commands.OpenSession(CLIENT, "t", "", 99), "session_lease_ms"),
        (commands.OpenSession(CLIENT, "t", "", 600_001), "session_lease_ms"),
        (commands.OpenSession(CLIENT, ""), "name_chars_max"),
        (commands.OpenSession(CLIENT, "t" * 513), "name_chars_max"),
        (commands.OpenSession(CLIENT, "t", "n" * 513), "name_chars_max"),
    ],
)
def test_session_with_invalid_lease_or_name_is_refused(
    world: DirectoryHarness, event: commands.OpenSession, check: str
) -> None:
    answer = world.send_request(event)
    assert isinstance(answer, Refused)
    assert (answer.refusal.reason, answer.refusal.check) == ("BadRequest", check)
    assert len(world.state.sessions) == 1


def test_command_of_unknown_session_is_refused(world: DirectoryHarness) -> None:
    refused = world.send_command(
        commands.Command(CLIENT, SessionId(999), 1, 1, commands.Pin(group_id_of("A"), NO_COPY))
    ).answer
    assert isinstance(refused, Refused)
    assert refused.refusal.reason == "SessionEnded"


def test_opening_or_resuming_session_sets_expiry_alarm(world: DirectoryHarness) -> None:
    """Without this alarm, an idle directory would never expire the session or its holds
    (HOLD-2).
    """
    world.tick()
    due = world.config.session_lease_ms_min
    for token in ("first", "again"):
        world.open_session(name="job", token=token, lease_ms=due)
        assert world.ready.alarm is not None
        assert world.ready.alarm <= world.now + due
    world.tick(due)
    assert "job" not in world.state.named


def test_session_name_at_length_limit_is_accepted(world: DirectoryHarness) -> None:
    longest = "x" * world.config.name_chars_max
    assert isinstance(
        world.send_request(commands.OpenSession(CLIENT, longest, longest, 10_000)), SessionOpened
    )


def test_session_refusals_include_failed_precondition_and_revision() -> None:
    world = DirectoryHarness(sessions_max=1)
    full = world.send_request(commands.OpenSession(CLIENT, "one too many", "", 10_000))
    assert (full.refusal.reason, full.refusal.check) == ("Overloaded", "sessions_max")
    ended = world.send_request(commands.KeepAlive(CLIENT, "k", SessionId(777)))
    assert (ended.refusal.reason, ended.refusal.check) == ("SessionEnded", "session_live")
    assert full.revision == ended.revision == world.state.meta.revision
