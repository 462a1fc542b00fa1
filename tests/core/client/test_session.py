"""Test how the client opens, renews, loses and closes its session."""

from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core.client.calls import CloseSessionOp, Do, Done, Failed
from pinfold.core.errors import Refusal
from pinfold.core.ids import GroupId, HoldId, HoldKind, SessionId
from tests.support.client_harness import (
    COPY,
    ClientHarness,
    make_hold_id,
    make_pinned_response,
    make_put_op,
)

GROUP = GroupId(b"g" * 16)
PUT = make_put_op("p")
PUT_GROUP = PUT.spec.group


def make_ref_response(command: commands.Command, group: GroupId = GROUP) -> answers.Referred:
    return answers.Referred(group, make_hold_id(command), 3)


def test_open_session_is_resent_with_same_token() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    first = harness.take_message(commands.OpenSession)
    harness.advance(2_000)
    assert harness.take_message(commands.OpenSession) == first


def test_open_session_retries_stop_when_no_call_waits() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)), timeout_ms=100)
    harness.advance(5_000)
    harness.sent.clear()
    assert harness.alarm is None
    assert harness.has_no_sent_message(commands.OpenSession)


def test_session_is_renewed_only_while_it_has_holds() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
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
        harness.take_command(commands.Unref), answers.Released(GROUP, make_hold_id(command), 4)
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
    harness.answer_command(command, make_pinned_response(command, PUT))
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
    route = make_pinned_response(command, PUT).route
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
    harness.call("held", Do(commands.Ref(GROUP)))
    harness.open_session(session=7)
    held = harness.take_command(commands.Ref)
    harness.answer_command(held, make_ref_response(held))
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.call("y", Do(commands.Ref(GROUP)))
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
    harness.call("x", Do(commands.Ref(GROUP)))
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
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.answer_query(
        harness.take_message(commands.OpenSession).token,
        answers.SessionOpened(SessionId(7), 9_000),
        term=2,
    )
    harness.answer_command(
        harness.take_command(commands.Ref), answers.Refused(Refusal("SessionEnded"), 9), term=2
    )
    harness.call("y", Do(commands.Ref(GROUP)))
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
    harness.call("x", Do(commands.Ref(GROUP)))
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
    harness.answer_command(command, make_pinned_response(command, PUT))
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
    harness.call("x", Do(commands.Ref(GROUP)))
    assert harness.take_message(commands.OpenSession).join


def test_each_new_session_is_opened_with_new_request_token() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    first = harness.take_message(commands.OpenSession)
    harness.answer_query(first.token, answers.SessionOpened(SessionId(7), 9_000))
    harness.refuse_command(harness.take_command(commands.Ref), "SessionEnded")
    harness.call("y", Do(commands.Ref(GROUP)))
    assert harness.take_message(commands.OpenSession).token != first.token


def test_refused_session_fails_waiting_calls() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.answer_query(
        harness.take_message(commands.OpenSession).token, answers.Refused(Refusal("TooLarge"), 1)
    )
    assert harness.replies["x"] == Failed(Refusal("TooLarge"), definite=True)


def test_closing_session_ends_its_holds() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    harness.call("bye", CloseSessionOp())
    harness.call("late", Do(commands.Ref(GROUP)))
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
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    harness.call("bye", CloseSessionOp(), timeout_ms=500)
    harness.advance(500)
    assert harness.failure_reason("bye") == "DeadlineReached"
    assert harness.replies["bye"].definite is False
    harness.advance(5_000)
    assert harness.alarm is None
