"""Test the calls that send a single request."""

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import session, simple_calls
from pinfold.core.client.calls import Ask, AskNode, CloseSessionOp, Do, Done
from pinfold.core.client.rpc import Completion
from pinfold.core.client.state import Session, SessionPhase
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import HoldId
from tests.support.client_harness import CLIENT, COPY, DIRECTORY, NODE
from tests.support.client_step import (
    GROUP,
    HOLD,
    NOW,
    PIN,
    SESSION,
    UNPIN,
    add_call,
    add_hold,
    change_session,
    failed,
    list_queued_commands,
    list_replies,
    list_sends,
    make_await,
    make_awaited,
    make_context,
)

POLL = commands.Await("", "", "readable", GROUP)
FORBIDDEN = Refusal("Forbidden")


def start(ctx, op, **fields):
    record = add_call(ctx, op, **fields)
    simple_calls.start_simple_call(ctx, record)
    return record


def complete(ctx, record, answer, definite=None) -> None:
    completion = Completion("c", "ask", answer, definite, term=3, revision=8)
    simple_calls.on_completion(ctx, record, completion)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (commands.Batch(()), "BadRequest"),
        (commands.Cancel(), "BadRequest"),
        (commands.Batch((PIN, commands.Cancel())), "BadRequest"),
        (UNPIN, "HoldLost"),
        (commands.Unref(HOLD), "HoldLost"),
        (commands.Unpin(HoldId(6, 1, 0)), ""),  # lost, but in an earlier session
        (commands.Unpin(HoldId(7, 2, 0)), ""),  # reported lost, then granted by a late response
        (commands.Unpin(HoldId(7, 3, 0)), ""),  # unknown
        (commands.Unpin(HOLD, parts=2), ""),  # the second pin may be live
        (commands.Batch((PIN, UNPIN)), ""),
    ],
)
def test_command_is_queued_unless_invalid_or_releasing_lost_hold(body, reason) -> None:
    ctx = make_context()
    ctx.state.lost_holds = (HOLD, HoldId(6, 1, 0), add_hold(ctx, HoldId(7, 2, 0)))
    record = start(ctx, Do(body))
    expected = ([failed(reason)], [], "start") if reason else ([], [body], "do")
    assert (list_replies(ctx), list_queued_commands(ctx), record.step) == expected


@pytest.mark.parametrize(
    ("op", "target", "message"),
    [
        (Ask(commands.Status("", "")), DIRECTORY, commands.Status(CLIENT, "boot.1")),
        (
            Ask(commands.Explain("", "", 0, PIN)),
            DIRECTORY,
            commands.Explain(CLIENT, "boot.1", 7, PIN),
        ),
        (
            Ask(commands.Explain("", "", 1, PIN)),
            DIRECTORY,
            commands.Explain(CLIENT, "boot.1", 1, PIN),
        ),
        (AskNode(NODE, requests.NodeStat("", "")), NODE, requests.NodeStat(CLIENT, "boot.1")),
    ],
)
def test_request_is_completed_with_client_and_token(op, target, message) -> None:
    ctx = make_context()
    record = start(ctx, op)
    assert (list_sends(ctx), record.step, record.tokens) == (
        [(target, message)],
        "ask",
        ("boot.1",),
    )


@pytest.mark.parametrize(
    ("timeout_ms", "call_ms", "age_ms", "slice_ms"),
    [
        (5_000, 10_000, 0, 1_000),
        (5_000, 10_000, 4_700, 300),
        (5_000, 10_000, 5_000, 1),
        (0, 10_001, 8_900, 101),  # a tenth of the call is left for the response
        (0, 1_000, 0, 750),  # at least one attempt is left
        (0, 301, 0, 151),  # but at most half of the call
    ],
)
def test_long_poll_slice_ends_in_time(timeout_ms, call_ms, age_ms, slice_ms) -> None:
    ctx = make_context()
    started = NOW - age_ms
    start(
        ctx, Ask(evolve(POLL, timeout_ms=timeout_ms)), started=started, deadline=started + call_ms
    )
    assert list_sends(ctx) == [(DIRECTORY, make_await("readable", timeout_ms=slice_ms))]
    assert ctx.state.exchanges["boot.1"].timer.due == NOW + 250 + slice_ms


@pytest.mark.parametrize(
    ("outcome", "age_ms", "polls"), [("timeout", 499, 1), ("timeout", 500, 0), ("readable", 0, 0)]
)
def test_long_poll_repeats_until_its_timeout(outcome, age_ms, polls) -> None:
    ctx = make_context()
    answer = make_awaited(outcome)
    complete(ctx, add_call(ctx, Ask(evolve(POLL, timeout_ms=500)), started=NOW - age_ms), answer)
    assert (len(ctx.sends), list_replies(ctx)) == (polls, [] if polls else [Done(answer, 3, 8)])


@pytest.mark.parametrize("op", [Do(PIN), Ask(POLL), Ask(commands.Status("", ""))])
@pytest.mark.parametrize(
    ("answer", "definite", "expected"),
    [
        (FORBIDDEN, False, failed("Forbidden", False)),
        (answers.Refused(FORBIDDEN), None, failed("Forbidden")),
        (requests.NodeRefused("n1", "t", COPY, FORBIDDEN), None, failed("Forbidden")),
        (answers.Located((), ()), None, Done(answers.Located((), ()), 3, 8)),
    ],
)
def test_response_finishes_call(op, answer, definite, expected) -> None:
    ctx = make_context()
    complete(ctx, add_call(ctx, op), answer, definite)
    assert list_replies(ctx) == [expected]


def test_closing_unopened_session_succeeds_at_once() -> None:
    ctx = make_context()
    ctx.state.session = Session(SessionPhase.OPENING)
    start(ctx, CloseSessionOp())
    assert (list_replies(ctx), ctx.sends) == ([Done(answers.SessionClosed(0, 0), 0, 0)], [])
    assert ctx.state.session == Session(opening=2)


@pytest.mark.parametrize(
    ("answer", "definite", "expected", "closes"),
    [
        (answers.SessionClosed(7, 2), None, Done(answers.SessionClosed(7, 2), 3, 8), 1),
        (session.SESSION_ABANDONED, None, Done(answers.SessionClosed(7, 0), 3, 8), 1),
        (answers.Refused(FORBIDDEN), None, failed("Forbidden"), 2),
        (FORBIDDEN, False, failed("Forbidden", False), 2),
    ],
)
def test_session_ends_whatever_the_response_to_close(answer, definite, expected, closes) -> None:
    ctx = make_context()
    record = start(ctx, CloseSessionOp(everything=True))
    assert list_sends(ctx) == [(DIRECTORY, commands.CloseSession(CLIENT, "boot.1", SESSION, True))]
    assert (ctx.state.session.phase, record.step) == (SessionPhase.CLOSING, "close")
    assert record.unsure
    complete(ctx, record, answer, definite)
    assert (list_replies(ctx), len(ctx.sends)) == ([expected], closes)
    assert ctx.state.session == Session(opening=2)


def test_close_in_flight_is_told_when_session_ends() -> None:
    ctx = make_context()
    start(ctx, CloseSessionOp())
    session.end_session(ctx, FORBIDDEN)
    assert list(ctx.completions) == [Completion("c", "close", FORBIDDEN)]


@pytest.mark.parametrize("phase", SessionPhase)
def test_only_closing_session_is_abandoned(phase) -> None:
    ctx = make_context()
    change_session(ctx, phase=phase)
    simple_calls.abandon_closing_session(ctx)
    assert len(ctx.sends) == (phase is SessionPhase.CLOSING)
