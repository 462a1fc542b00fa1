"""Test each step in the life of the client's session: opening, renewing and ending."""

import pytest

from pinfold.core import answers, commands
from pinfold.core.client import cluster_change, session
from pinfold.core.client.calls import Do
from pinfold.core.client.rpc import Completion
from pinfold.core.client.sequencing import queue_command
from pinfold.core.client.state import HoldInfo, QueuedCommand, Session, SessionPhase
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, HoldId, HoldKind
from tests.support.client_harness import CLIENT, COPY, DIRECTORY, NODE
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
