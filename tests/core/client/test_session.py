"""Test how the client opens, renews, loses and closes its session."""

import pytest

from pinfold.core import answers, commands
from pinfold.core.client import cluster_change, session
from pinfold.core.client.calls import CloseSessionOp, Do, Done, Failed
from pinfold.core.client.rpc import Completion
from pinfold.core.client.sequencing import queue_command
from pinfold.core.client.state import HoldInfo, QueuedCommand, Session, SessionPhase
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, GroupId, HoldId, HoldKind, SessionId
from tests.support.client_harness import (
    CLIENT,
    COPY,
    DIRECTORY,
    NODE,
    ClientHarness,
    make_hold_id,
    make_pinned_response,
    make_put_op,
)
from tests.support.client_step import (
    GROUP,
    HOLD,
    NOW,
    PIN,
    PUT,
    SESSION,
    UNPIN,
    add_call,
    add_command,
    add_hold,
    add_request,
    change_session,
    failed,
    list_replies,
    list_sends,
    make_context,
    open_breaker,
)

REF_GROUP = GroupId(b"g" * 16)
PINNED_PUT = make_put_op("p")
PUT_GROUP = PINNED_PUT.spec.group

ENDED = Refusal("SessionEnded")
OLD_HOLD = HoldId(3, 1, 0)
USES = {
    "nothing": lambda ctx: None,
    "call": lambda ctx: add_call(ctx, PUT),
    "command": lambda ctx: add_command(ctx, ("", UNPIN)),
    "release": lambda ctx: ctx.state.releases.append(UNPIN),
    "hold": add_hold,
    "write": lambda ctx: ctx.state.open_writes.update({CopyId(0, 1, 0): ctx.now + 30_000}),
    "setting": lambda ctx: setattr(ctx, "config", evolve(ctx.config, keep_session=True)),
}


def make_ref_response(command: commands.Command, group: GroupId = REF_GROUP) -> answers.Referred:
    return answers.Referred(group, make_hold_id(command), 3)


def test_open_session_is_resent_with_same_token() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    first = harness.take_message(commands.OpenSession)
    harness.advance(2_000)
    assert harness.take_message(commands.OpenSession) == first


def test_open_session_retries_stop_when_no_call_waits() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(REF_GROUP)), timeout_ms=100)
    harness.advance(5_000)
    harness.sent.clear()
    assert harness.alarm is None
    assert harness.has_no_sent_message(commands.OpenSession)


def test_session_is_renewed_only_while_it_has_holds() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    harness.open_session(lease_ms=9_000)
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    harness.advance(3_000)
    keep_alive = harness.take_message(commands.KeepAlive)
    harness.answer_query(keep_alive.token, answers.KeptAlive(SessionId(7), 9_000, ()))
    harness.advance(3_000)
    keep_alive = harness.take_message(commands.KeepAlive)
    harness.answer_query(keep_alive.token, answers.KeptAlive(SessionId(7), 9_000, ()))
    harness.call("y", Do(commands.Unref(make_hold_id(command))))
    harness.answer_command(
        harness.take_command(commands.Unref), answers.Released(REF_GROUP, make_hold_id(command), 4)
    )
    harness.advance(20_000)
    assert harness.has_no_sent_message(commands.KeepAlive)
    assert harness.alarm is None


def test_unrenewed_idle_session_is_not_reused() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.ReleaseRequest("r")))
    harness.open_session(session=7, lease_ms=9_000)
    harness.answer_command(
        harness.take_command(commands.ReleaseRequest), answers.RequestReleased("r", 0, 2)
    )
    harness.advance(7_000)
    harness.call("y", Do(commands.ReleaseRequest("r")))
    harness.open_session(session=8)
    command = harness.take_command(commands.ReleaseRequest)
    assert (command.session, command.sequence) == (8, 1)


def test_session_renewal_reports_lost_holds() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Pin(PUT_GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Pin)
    harness.answer_command(command, make_pinned_response(command, PINNED_PUT))
    harness.advance(3_000)
    harness.answer_query(
        harness.take_message(commands.KeepAlive).token,
        answers.KeptAlive(SessionId(7), 9_000, (make_hold_id(command),)),
    )
    assert harness.client.state.lost_holds == (make_hold_id(command),)
    assert not harness.client.state.holds


def test_range_is_released_after_its_first_pin_was_lost() -> None:
    """The other pins of the range are live, and nothing else would release them."""
    harness = ClientHarness()
    harness.call("x", Do(commands.PinPrefix((PUT_GROUP, PUT_GROUP))))
    harness.open_session()
    command = harness.take_command(commands.PinPrefix)
    first = make_hold_id(command)
    route = make_pinned_response(command, PINNED_PUT).route
    harness.answer_command(command, answers.PrefixPinned((route, route), first, 5))
    harness.advance(3_000)
    harness.answer_query(
        harness.take_message(commands.KeepAlive).token,
        answers.KeptAlive(SessionId(7), 9_000, (first,)),
    )
    assert harness.take_command(commands.Unpin).body == commands.Unpin(first)
    harness.call("y", Do(commands.Unpin(first, 2)))
    assert harness.take_command(commands.Unpin).body == commands.Unpin(first, 2)


def test_ended_session_fails_only_commands_already_sent() -> None:
    """Commands that were already sent fail, and queued commands continue in the next session."""
    harness = ClientHarness(window=1)
    harness.call("held", Do(commands.Ref(REF_GROUP)))
    harness.open_session(session=7)
    held = harness.take_command(commands.Ref)
    harness.answer_command(held, make_ref_response(held))
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    harness.call("y", Do(commands.Ref(REF_GROUP)))
    harness.refuse_command(harness.take_command(commands.Ref), "SessionEnded")
    assert harness.replies["x"] == Failed(Refusal("SessionEnded"), definite=False)
    assert harness.client.state.lost_holds == (make_hold_id(held),)
    harness.open_session(session=8)
    command = harness.take_command(commands.Ref)
    assert (command.session, command.sequence) == (8, 1)
    harness.answer_command(command, make_ref_response(command))
    assert isinstance(harness.replies["y"], Done)


def test_superseded_directory_cannot_end_new_session() -> None:
    """A superseded directory answers requests that need no commit, and does not know the session.

    The client must ignore its refusals, and resend both the command and the `KeepAlive`.
    """
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    harness.answer_query(
        harness.take_message(commands.OpenSession).token,
        answers.SessionOpened(SessionId(7), 9_000),
        term=2,
    )
    harness.refuse_command(harness.take_command(commands.Ref), "SessionEnded")
    assert "x" not in harness.replies
    harness.advance(4_000)
    harness.answer_query(
        harness.take_message(commands.KeepAlive).token, answers.Refused(Refusal("SessionEnded"), 1)
    )
    assert harness.client.state.session.id == 7
    harness.advance(4_000)
    assert harness.take_message(commands.KeepAlive).session == 7
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command), term=2)
    assert isinstance(harness.replies["x"], Done)


def test_superseded_directory_cannot_resume_old_session() -> None:
    """A superseded directory would hand out sequence numbers that have since been used."""
    harness = ClientHarness(session_name="job")
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    harness.answer_query(
        harness.take_message(commands.OpenSession).token,
        answers.SessionOpened(SessionId(7), 9_000),
        term=2,
    )
    harness.answer_command(
        harness.take_command(commands.Ref), answers.Refused(Refusal("SessionEnded"), 9), term=2
    )
    harness.call("y", Do(commands.Ref(REF_GROUP)))
    opening = harness.take_message(commands.OpenSession)
    harness.answer_query(opening.token, answers.SessionOpened(SessionId(7), 9_000), term=1)
    assert harness.client.state.session.id != 7
    harness.advance(4_000)
    again = harness.take_message(commands.OpenSession)
    assert again.token == opening.token
    harness.answer_query(again.token, answers.SessionOpened(SessionId(8), 9_000), term=2)
    assert harness.take_command(commands.Ref).sequence == 1


def test_resuming_named_session_inherits_its_holds() -> None:
    """The client replaces the newest session with its session name, and takes over the holds."""
    harness = ClientHarness(session_name="job")
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    first = harness.take_message(commands.OpenSession)
    assert (first.name, first.over, first.join) == ("job", 0, False)
    harness.answer_query(first.token, answers.SessionTaken(SessionId(5)))
    second = harness.take_message(commands.OpenSession)
    assert (second.over, second.token != first.token) == (5, True)
    line = answers.HoldLine(HoldId(5, 3, 0), HoldKind.PIN, COPY, "r", "job", PUT_GROUP)
    harness.answer_query(second.token, answers.SessionOpened(SessionId(7), 9_000, (line,)))
    command = harness.take_command(commands.Ref)
    assert (command.session, command.sequence) == (7, 1)
    harness.answer_command(command, make_ref_response(command))
    assert harness.client.state.session.found == (line,)
    assert list(harness.client.state.holds) == [line.hold, make_hold_id(command)]
    harness.call("back", Do(commands.Unpin(line.hold)))
    harness.answer_command(
        harness.take_command(commands.Unpin), answers.Released(PUT_GROUP, line.hold, 9)
    )
    assert list(harness.client.state.holds) == [make_hold_id(command)]


def test_old_engine_releasing_holds_keeps_new_engines_session_open() -> None:
    """An engine that a new process has replaced may still release its holds before it exits.

    Doing so must not end the new process's session.
    """
    harness = ClientHarness(session_name="job")
    harness.call("x", Do(commands.Pin(PUT_GROUP)))
    harness.open_session(7)
    command = harness.take_command(commands.Pin)
    harness.answer_command(command, make_pinned_response(command, PINNED_PUT))
    harness.advance(3_000)
    harness.answer_query(
        harness.take_message(commands.KeepAlive).token,
        answers.Refused(Refusal("SessionEnded"), 9),
        revision=9,
    )
    harness.call("back", Do(commands.Unpin(make_hold_id(command))))
    opening = harness.take_message(commands.OpenSession)
    assert opening.join
    line = answers.HoldLine(make_hold_id(command), HoldKind.PIN, COPY, "", "job", PUT_GROUP)
    harness.answer_query(
        opening.token, answers.SessionOpened(SessionId(9), 9_000, (line,)), revision=9
    )
    assert not harness.client.state.lost_holds, (
        "the hold belongs to the session name and must survive"
    )
    assert harness.take_command(commands.Unpin).body.hold == make_hold_id(command)


def test_join_session_option_sets_join_flag_in_open_session() -> None:
    harness = ClientHarness(session_name="job", join_session=True)
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    assert harness.take_message(commands.OpenSession).join


def test_each_new_session_is_opened_with_new_request_token() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    first = harness.take_message(commands.OpenSession)
    harness.answer_query(first.token, answers.SessionOpened(SessionId(7), 9_000))
    harness.refuse_command(harness.take_command(commands.Ref), "SessionEnded")
    harness.call("y", Do(commands.Ref(REF_GROUP)))
    assert harness.take_message(commands.OpenSession).token != first.token


def test_refused_session_fails_waiting_calls() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    harness.answer_query(
        harness.take_message(commands.OpenSession).token, answers.Refused(Refusal("TooLarge"), 1)
    )
    assert harness.replies["x"] == Failed(Refusal("TooLarge"), definite=True)


def test_closing_session_ends_its_holds() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    harness.call("bye", CloseSessionOp())
    harness.call("late", Do(commands.Ref(REF_GROUP)))
    assert harness.failure_reason("late") == "SessionEnded"
    harness.answer_query(
        harness.take_message(commands.CloseSession).token, answers.SessionClosed(SessionId(7), 1)
    )
    assert harness.replies["bye"].value == answers.SessionClosed(SessionId(7), 1)
    assert harness.client.state.lost_holds == (make_hold_id(command),)
    assert harness.alarm is None


def test_close_without_session_completes_immediately() -> None:
    harness = ClientHarness()
    harness.call("bye", CloseSessionOp())
    assert harness.replies["bye"].value == answers.SessionClosed(SessionId(0), 0)
    assert not harness.sent


def test_unanswered_close_fails_at_deadline() -> None:
    harness = ClientHarness(background_ms=1_000)
    harness.call("x", Do(commands.Ref(REF_GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    harness.call("bye", CloseSessionOp(), timeout_ms=500)
    harness.advance(500)
    assert harness.failure_reason("bye") == "DeadlineReached"
    assert harness.replies["bye"].definite is False
    harness.advance(5_000)
    assert harness.alarm is None


def make_opening_context(**changes):
    ctx = make_context(**changes)
    ctx.state.session = Session(SessionPhase.OPENING, 4)
    return ctx


def answer_open(ctx, answer) -> None:
    session.on_open_session_response(ctx, add_request(ctx, started=900), answer)


def answer_keepalive(ctx, answer, asked=SESSION) -> None:
    exchange = add_request(ctx, started=900, message=commands.KeepAlive(CLIENT, "t", asked))
    session.on_keepalive_response(ctx, exchange, answer)


def test_call_restarts_unless_caller_closed_session() -> None:
    refusals = (ENDED, session.SESSION_ABANDONED, session.SESSION_CLOSED, Refusal("NoSpace"))
    assert list(map(session.can_restart_call, refusals)) == [True, True, False, False]
    assert session.SESSION_CLOSED.reason == "SessionEnded"


@pytest.mark.parametrize("use", USES)
def test_session_in_use_is_renewed_and_kept(use) -> None:
    ctx = make_context()
    USES[use](ctx)
    assert session.needs_session(ctx) is (use != "nothing")
    ctx.now += 9_000
    session.discard_idle_session(ctx)
    assert (ctx.state.session == Session(opening=2)) is (use in ("nothing", "call"))


@pytest.mark.parametrize(
    ("phase", "age_ms", "opening"),
    [
        (SessionPhase.OPEN, 5_999, 1),
        (SessionPhase.OPEN, 6_000, 2),
        (SessionPhase.OPENING, 7_000, 1),
    ],
)
def test_idle_session_is_discarded_after_two_thirds_of_lease(phase, age_ms, opening) -> None:
    ctx = make_context()
    change_session(ctx, phase=phase, lease_ms=9_001)
    ctx.now += age_ms
    session.discard_idle_session(ctx)
    assert ctx.state.session.opening == opening


@pytest.mark.parametrize("join", [False, True])
@pytest.mark.parametrize("has_resumed", [False, True])
def test_session_is_requested_once(join, has_resumed) -> None:
    ctx = make_context(session_name="s", join_session=join, lease_ms=77)
    ctx.state.session = Session(opening=4, over=3)
    ctx.state.has_resumed = has_resumed
    session.open_session(ctx)
    session.open_session(ctx)
    message = commands.OpenSession(CLIENT, "boot.session.4", "s", 77, 3, join or has_resumed)
    assert list_sends(ctx) == [(DIRECTORY, message)]
    assert ctx.state.session == Session(SessionPhase.OPENING, 4, over=3)


@pytest.mark.parametrize(("name", "give_up_at", "opens"), [("", 61_000, 1), ("s", 0, 0)])
def test_named_session_reopens_only_after_abandoned_one_is_closed(name, give_up_at, opens) -> None:
    ctx = make_context(session_name=name)
    session.abandon_session(ctx)
    assert list_sends(ctx) == [(DIRECTORY, commands.CloseSession(CLIENT, "boot.1", SESSION))]
    assert ctx.state.exchanges["boot.1"].give_up_at == give_up_at
    session.open_session(ctx)
    assert len(ctx.sends) == 1 + opens


@pytest.mark.parametrize(
    ("join", "has_resumed", "adopts"),
    [(False, False, True), (True, False, False), (True, True, True)],
)
def test_opened_session_counts_lease_from_request(join, has_resumed, adopts) -> None:
    ctx = make_opening_context(join_session=join)
    lines = (answers.HoldLine(OLD_HOLD, HoldKind.REF, COPY, "r", "s", GROUP),)
    state = ctx.state
    state.has_resumed = has_resumed
    state.next_sequence = 9
    state.lost_holds = (HOLD, OLD_HOLD)
    answer_open(ctx, answers.SessionOpened(8, 3_001, lines))
    assert state.session == Session(SessionPhase.OPEN, 4, 8, 3_001, 900, 1_900, 0, lines)
    assert state.holds == ({OLD_HOLD: HoldInfo(HoldKind.REF, "r")} if adopts else {})
    assert state.lost_holds == ((HOLD,) if adopts else (HOLD, OLD_HOLD))
    assert (state.alarm, state.next_sequence, state.has_resumed) == (1_900, 1, True)
    assert state.counters == {"sessions_opened": 1}


@pytest.mark.parametrize(
    ("answer", "over"),
    [
        (answers.SessionOpened(3, 9_000), 0),
        (answers.SessionTaken(5), 5),
        (answers.Refused(ENDED), 0),
    ],
)
def test_unusable_session_is_requested_again_with_new_token(answer, over) -> None:
    ctx = make_opening_context()
    ctx.state.old_sessions = (3,)
    queue_command(ctx, add_call(ctx, Do(PIN)).call, "do", PIN)
    answer_open(ctx, answer)
    assert (ctx.state.session, len(ctx.state.queue)) == (Session(opening=5, over=over), 1)


def test_refused_session_fails_queued_commands() -> None:
    ctx = make_opening_context()
    refusal = Refusal("Forbidden")
    state = ctx.state
    record = add_call(ctx, Do(PIN))
    state.queue.append(QueuedCommand("", "", UNPIN))
    queue_command(ctx, "c", "do", PIN)
    state.releases.append(commands.Unpin(add_hold(ctx)))
    answer_open(ctx, answers.Refused(refusal))
    assert list(ctx.completions) == [Completion("c", "do", refusal, True)]
    assert (record.queued, len(state.queue), len(state.releases)) == (False, 0, 0)
    assert (state.session, state.lost_holds) == (Session(opening=5), (HOLD,))


@pytest.mark.parametrize(("lease_ms", "after_ms"), [(301, 100), (2, 1)])
def test_lease_is_renewed_after_a_third_with_one_keepalive_in_flight(lease_ms, after_ms) -> None:
    ctx = make_context()
    change_session(ctx, lease_ms=lease_ms)
    add_request(ctx)
    session.renew_session(ctx)
    session.renew_session(ctx)
    assert list_sends(ctx) == [(DIRECTORY, commands.KeepAlive(CLIENT, "boot.1", SESSION))]
    assert ctx.state.exchanges["boot.1"].give_up_at == 61_000
    assert ctx.state.session.renew_at == ctx.state.alarm == NOW + after_ms
    ctx = make_context()
    answer_keepalive(ctx, answers.KeptAlive(SESSION, lease_ms, ()))
    assert ctx.state.session == Session(SessionPhase.OPEN, 1, 7, lease_ms, 900, 900 + after_ms)
    assert ctx.state.alarm == 900 + after_ms


def test_lost_holds_are_released_once() -> None:
    ctx = make_context()
    record = add_call(ctx, PUT, hold=add_hold(ctx, kind=HoldKind.REF))
    reported = HoldId(2, 1, 0)
    not_granted_yet = HoldId(7, 5, 0)
    ctx.state.lost_holds = (reported,)
    lost = (HOLD, reported, not_granted_yet, OLD_HOLD)
    answer_keepalive(ctx, answers.KeptAlive(SESSION, 9_000, lost))
    assert list(ctx.state.releases) == [commands.Unref(HOLD), commands.Unpin(OLD_HOLD)]
    assert ctx.state.lost_holds == (reported, HOLD, not_granted_yet, OLD_HOLD)
    assert (ctx.state.holds, record.hold) == ({}, None)


@pytest.mark.parametrize(
    ("answer", "asked", "ends"),
    [
        (answers.KeptAlive(6, 30, ()), 7, False),
        (answers.Refused(ENDED), 6, False),
        (answers.Refused(ENDED), 7, True),
    ],
)
def test_keepalive_response_affects_only_its_own_session(answer, asked, ends) -> None:
    ctx = make_context()
    expected = Session(opening=2) if ends else ctx.state.session
    answer_keepalive(ctx, answer, asked)
    assert ctx.state.session == expected


def test_only_newest_lost_holds_are_remembered() -> None:
    ctx = make_context(lost_holds_max=2)
    lost = tuple(add_hold(ctx, HoldId(7, sequence, 0)) for sequence in range(3))
    session.mark_holds_lost(ctx, lost)
    add_hold(ctx, lost[1])
    session.mark_holds_lost(ctx, lost[1:2])
    assert (ctx.state.lost_holds, ctx.state.holds) == (lost[1:], {})


def test_ended_session_notifies_every_call_that_depends_on_it() -> None:
    ctx = make_context()
    state = ctx.state
    sent, _, _ = (add_call(ctx, PUT, call) for call in ("sent", "closing", "unaffected"))
    holding = add_call(ctx, PUT, "holding", hold=add_hold(ctx))
    add_call(ctx, PUT, "writing", writing=NODE)
    add_command(ctx, ("", PIN), ("sent", PIN))
    for slot, owner in (("open", ""), ("keep", ""), ("close", "closing"), ("ask", "unaffected")):
        add_request(ctx, slot, owner=owner, slot=slot)
    state.releases.append(UNPIN)
    session.end_session(ctx, ENDED)
    assert list(ctx.completions) == [
        Completion("sent", "do", ENDED, False),
        Completion("closing", "close", ENDED),
        Completion("holding", "session", ENDED, False),
        Completion("writing", "session", ENDED, False),
    ]
    assert (sent.sequence, holding.hold, state.lost_holds) == (0, None, (HOLD,))
    assert (state.numbers, list(state.releases), list(state.exchanges)) == ({}, [], ["ask"])
    session.end_session(ctx, ENDED)
    assert (state.session, state.counters) == (Session(opening=3), {"sessions_ended": 1})


def test_replaced_cluster_leaves_nothing_of_old_one() -> None:
    ctx = make_context()
    state = ctx.state
    state.term = 3
    state.revision = 9
    state.lost_holds = (OLD_HOLD, HoldId(3, 2, 0))
    add_call(ctx, PUT, hold=add_hold(ctx), writing=NODE, copy=COPY)
    queue_command(ctx, add_call(ctx, Do(UNPIN), "d").call, "do", UNPIN)
    open_breaker(ctx, DIRECTORY)
    tables = (state.routes, state.left, state.heard, state.node_names)
    for table in tables:
        table["old"] = 1
    cluster_change.on_cluster_replaced(ctx)
    assert list_replies(ctx) == [failed("SessionEnded", False, check="same_cluster")] * 2
    assert not any((*tables, state.breakers, state.queue, state.exchanges, state.holds, ctx.sends))
    assert (state.term, state.revision, state.old_sessions) == (0, 0, (3, 7))
    assert state.counters == {"failed.SessionEnded": 2, "sessions_ended": 1, "clusters_replaced": 1}
