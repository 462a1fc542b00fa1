"""Test the client's step: admission, dispatch of events, timers and the next alarm."""

from unittest.mock import ANY

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import Client, machine, routes
from pinfold.core.client.call_lifecycle import wait_for_send_window
from pinfold.core.client.calls import (
    Ask,
    AskNode,
    BeginGroup,
    Call,
    CancelCall,
    CloseSessionOp,
    Do,
    Done,
    GetGroup,
    ReadRoute,
    SendApart,
    WriteBlocks,
)
from pinfold.core.client.rpc import Completion
from pinfold.core.client.state import (
    CachedRoute,
    Degradation,
    QueuedCommand,
    Session,
    SessionPhase,
    Timer,
)
from pinfold.core.errors import Refusal
from pinfold.core.events import PeerReturned, PeerUnreachable, Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import MovePolicy
from tests.support.client_harness import CLIENT, COPY, DIRECTORY, NODE, make_blocks
from tests.support.client_step import (
    GROUP,
    HOLD,
    NOW,
    OTHER_GROUP,
    OTHER_NODE,
    PIN,
    PUT,
    ROUTE,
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

GET = GetGroup(GROUP)
UNCACHED_GET = GetGroup(OTHER_GROUP)
ASK = Ask(commands.Status("", ""))
ASK_NODE = AskNode(NODE, requests.NodeStat("", ""))
CREATED = answers.Created(GROUP, COPY, "n1", NODE, HOLD, 5, 6)
WRITE_BLOCKS = WriteBlocks(CREATED, (0, 1), PUT.checksums, PUT.data)
LOCATED = answers.Located((ROUTE,), ())
LOCATE = commands.Locate(CLIENT, "t", (GROUP,), near="n3")
ABORT = requests.AbortWrite(CLIENT, "t", COPY)
OPS = {
    "pin": Do(PIN),
    "put": PUT,
    "begin": BeginGroup(PUT.spec),
    "get": UNCACHED_GET,
    "cached": GET,
    "route": ReadRoute(ROUTE),
    "ask": ASK,
    "node": ASK_NODE,
    "unpin": Do(UNPIN),
    "close": CloseSessionOp(),
}
SEQUENCED = "pin put begin get"
LIMITED = f"{SEQUENCED} cached route ask node"


def step(ctx, event, now=NOW, **arguments):
    return Client(ctx.config, ctx.state, **arguments).step(event, now)


def list_message_types(sends) -> list[type]:
    return [type(send.message) for send in sends]


def make_busy_context(**changes):
    """Return a client with one call, one queued command, one hold and one cached route."""
    ctx = make_context(**changes)
    add_call(ctx, ASK, "busy")
    ctx.state.queue.append(QueuedCommand("", "", UNPIN))
    add_hold(ctx)
    routes.cache_route(ctx, ROUTE, "", 1, 1)
    return ctx


@pytest.mark.parametrize(
    ("config", "blocked", "refused", "failure"),
    [
        ({"calls_max": 2, "queue_max": 2, "holds_max": 2}, None, "", None),
        ({"calls_max": 1, "holds_max": 1}, None, LIMITED, failed("Overloaded", check="calls_max")),
        (
            {"calls_max": 0, "holds_max": 1},
            None,
            " ".join(OPS),
            failed("Overloaded", check="calls_max"),
        ),
        ({"queue_max": 1}, None, SEQUENCED, failed("Overloaded", check="queue_max")),
        ({"holds_max": 1}, None, SEQUENCED, failed("Overloaded", check="holds_max")),
        (
            {"calls_per_s": 1, "calls_burst": 0},
            None,
            LIMITED,
            failed("RateLimited", retry_after_ms=1_000),
        ),
        ({"calls_per_s": 0, "calls_burst": 0}, None, "", None),
        ({}, DIRECTORY, f"{SEQUENCED} ask", failed("BreakerOpen", retry_after_ms=200)),
        ({"calls_per_s": 1}, NODE, "route node", failed("BreakerOpen", retry_after_ms=200)),
    ],
)
def test_each_limit_refuses_only_calls_that_it_covers(config, blocked, refused, failure) -> None:
    for name, op in OPS.items():
        ctx = make_busy_context(**config)
        if blocked:
            open_breaker(ctx, blocked)
        expected = ctx.state.copy()
        machine.on_call(ctx, Call("c", op))
        if name in refused.split():
            expected.counters = {f"failed.{failure.refusal.reason}": 1}
            assert (list_replies(ctx), ctx.state) == ([failure], expected), name
        else:
            assert (ctx.replies, "c" in ctx.state.calls) == ([], True), name


def test_rate_limit_counts_admitted_calls() -> None:
    ctx = make_context(calls_per_s=4, calls_burst=2)
    for call in "abc":
        machine.on_call(ctx, Call(call, ASK))
    assert (list(ctx.state.calls), list_replies(ctx)) == (
        ["a", "b"],
        [failed("RateLimited", retry_after_ms=250)],
    )


def test_local_only_admits_only_reads_while_directory_is_down() -> None:
    ctx = make_context(degradation=Degradation.LOCAL_ONLY, near="n1")
    routes.cache_route(ctx, ROUTE, "", 1, 1)
    open_breaker(ctx, DIRECTORY)
    machine.on_call(ctx, Call("c", GetGroup(GROUP, MovePolicy.WAIT)))
    machine.on_call(ctx, Call("d", PUT))
    assert list_message_types(ctx.sends) == [requests.Read]
    assert list_replies(ctx) == [failed("Degraded", retry_after_ms=200)]


@pytest.mark.parametrize(
    ("call", "phase", "failure"),
    [
        (Call("c", ASK, -1), SessionPhase.OPEN, failed("BadRequest")),
        (Call("c", Do(UNPIN)), SessionPhase.CLOSING, failed("SessionEnded", False)),
        (Call("c", ReadRoute(evolve(ROUTE, address=""))), SessionPhase.OPEN, failed("Unreadable")),
    ],
)
def test_impossible_call_is_refused(call, phase, failure) -> None:
    ctx = make_context()
    change_session(ctx, phase=phase)
    machine.on_call(ctx, call)
    assert (list_replies(ctx), ctx.state.calls) == ([failure], {})


@pytest.mark.parametrize("call", ["busy", ""])
def test_call_id_must_be_free(call) -> None:
    with pytest.raises(ValueError, match="is in use"):
        machine.on_call(make_busy_context(), Call(call, ASK))


def test_refused_end_of_streaming_write_aborts_it() -> None:
    ctx = make_busy_context(calls_max=1)
    machine.on_call(ctx, Call("c", evolve(PUT, begun=CREATED)))
    assert (list_message_types(ctx.sends), list(ctx.state.releases)) == (
        [requests.AbortWrite],
        [UNPIN],
    )


@pytest.mark.parametrize(
    ("phase", "timeout_ms", "deadline", "alarm"),
    [
        (SessionPhase.OPEN, 0, 11_000, 4_000),
        (SessionPhase.OPEN, 1, 1_001, 1_001),
        (SessionPhase.NONE, 0, 11_000, 11_000),
    ],
)
def test_new_call_sets_alarm_for_deadline_and_renewal(phase, timeout_ms, deadline, alarm) -> None:
    ctx = make_context()
    change_session(ctx, phase=phase)
    machine.on_call(ctx, Call("c", Do(PIN), timeout_ms))
    record = ctx.state.calls["c"]
    assert (record.started, record.deadline, ctx.state.alarm) == (NOW, deadline, alarm)


@pytest.mark.parametrize(
    ("changes", "checksums", "is_damaged"),
    [
        ({}, {"crc32": len}, True),
        ({"checksums": (4,)}, {"crc32": len}, False),
        ({"data": ()}, {"crc32": len}, False),
        ({}, {}, False),
    ],
)
def test_copied_client_verifies_data_with_known_algorithm(changes, checksums, is_damaged) -> None:
    original = Client(make_context().config, checksums=checksums)
    (send,) = original.step(Call("c", ReadRoute(ROUTE, (1,))), NOW).send
    (reply,) = original.copy().step(evolve(make_blocks(send.message, PUT), **changes), NOW).reply
    assert reply.message == (failed("Corrupt") if is_damaged else Done(ANY))
    assert list(original.state.calls) == ["c"]


@pytest.mark.parametrize(
    "event",
    [
        answers.Answered(0, 1, 7, 9, answers.CommandCancelled(1)),
        answers.Told(0, 1, 1, "unknown", LOCATED),
        PeerReturned(DIRECTORY),
    ],
)
def test_any_sign_of_directory_closes_its_breaker(event) -> None:
    ctx = make_context()
    step(ctx, PeerUnreachable(DIRECTORY))
    assert list(ctx.state.breakers) == [DIRECTORY]
    step(ctx, event)
    assert ctx.state.breakers == {}


def test_response_at_deadline_wins_over_timer() -> None:
    ctx = make_context()
    step(ctx, Call("c", ASK, 10))
    ready = step(ctx, answers.Told(0, 3, 8, "boot.1", answers.Listed((), False, b"")), 1_010)
    assert [reply.message for reply in ready.reply] == [Done(ANY, 3, 8)]
    assert (ready.persist, ready.send, ready.transfer, ready.alarm) == ((), (), (), None)


def test_unsendable_command_is_cancelled() -> None:
    ctx = make_context()
    add_command(ctx, ("", PIN))
    assert [send.message.body for send in step(ctx, SendApart(1)).send] == [commands.Cancel()]


@pytest.mark.parametrize("event", [CancelCall("c"), Tick()])
def test_unanswered_close_abandons_session_and_its_commands(event) -> None:
    ctx = make_context()
    step(ctx, Call("c", CloseSessionOp(), 10))
    add_command(ctx, (add_call(ctx, Do(PIN), "d", deadline=1_010).call, PIN))
    ready = step(ctx, event, 1_010)
    assert [(reply.target, reply.message) for reply in ready.reply] == [
        ("c", failed("DeadlineReached", False)),
        ("d", failed("SessionEnded", False)),
    ]
    assert (list_message_types(ready.send), ctx.state.session) == (
        [commands.CloseSession],
        Session(opening=2),
    )


@pytest.mark.parametrize("call", ["d", "ended"])
def test_cancelling_another_call_leaves_close_running(call) -> None:
    ctx = make_context()
    step(ctx, Call("d", ASK))
    step(ctx, Call("c", CloseSessionOp()))
    step(ctx, CancelCall(call))
    assert ctx.state.session.phase is SessionPhase.CLOSING


def test_hold_granted_to_ended_call_is_released() -> None:
    ctx = make_context()
    pinned = answers.Pinned(GROUP, ROUTE, add_hold(ctx), 6)
    for answer in (Refusal("SessionEnded"), pinned, answers.BatchAnswer((pinned,), 6)):
        ctx.completions.append(Completion("ended", "do", answer))
    machine.deliver_completions(ctx)
    assert list(ctx.state.releases) == [UNPIN, UNPIN]


def test_write_blocks_call_returns_response_of_node() -> None:
    ctx = make_context()
    written = requests.Written("n1", "boot.1", COPY, (0, 1))
    step(ctx, Call("c", WRITE_BLOCKS))
    assert [reply.message for reply in step(ctx, written).reply] == [Done(written)]


@pytest.mark.parametrize(
    ("mode", "is_down"),
    [(Degradation.LOCAL_ONLY, True), (Degradation.LOCAL_ONLY, False), (Degradation.ERROR, True)],
)
def test_local_only_redirects_gets_that_wait_for_directory(mode, is_down) -> None:
    ctx = make_context(degradation=mode, near="n1")
    routes.cache_route(ctx, ROUTE, "", 1, 1)
    waiting = ["seek", "pin", "await", "bring", "load"]
    for name in (*waiting, "read", "pause"):
        add_request(ctx, name, owner=add_call(ctx, GET, name, step=name).call)
    add_call(ctx, PUT, "put", step="pin")
    if is_down:
        open_breaker(ctx, DIRECTORY)
    step(ctx, Tick())
    redirected = [call for call, record in ctx.state.calls.items() if record.route]
    assert redirected == (waiting if is_down and mode else [])
    assert not set(redirected) & set(ctx.state.exchanges)


def test_redirected_get_fails_in_same_step_if_node_is_down_too() -> None:
    ctx = make_context(degradation=Degradation.LOCAL_ONLY, near="n1")
    routes.cache_route(ctx, ROUTE, "", 1, 1)
    add_call(ctx, GET, step="seek")
    for peer in (DIRECTORY, NODE):
        open_breaker(ctx, peer)
    assert [reply.message for reply in step(ctx, Tick()).reply] == [failed("Degraded")]


@pytest.mark.parametrize(
    ("owner", "slot", "answer", "stamp", "is_old"),
    [
        ("c", "ask", LOCATED, (3, 8), False),
        ("c", "ask", LOCATED, (4, 9), False),
        ("c", "ask", LOCATED, (2, 9), True),
        ("c", "ask", LOCATED, (3, 7), True),
        ("c", "close", answers.SessionClosed(7, 0), (3, 7), False),
        ("", "refresh", LOCATED, (3, 7), True),
        ("", "refresh", LOCATED, (3, 8), False),
        ("", "keep", answers.KeptAlive(7, 9_000, ()), (3, 7), False),
        ("", "keep", answers.KeptAlive(7, 9_000, ()), (2, 8), True),
    ],
)
def test_outdated_response_is_requested_again(owner, slot, answer, stamp, is_old) -> None:
    ctx = make_context()
    state = ctx.state
    term, revision = stamp
    state.term = 3
    state.revision = 8
    add_call(ctx, ASK)
    add_request(ctx, owner=owner, slot=slot, message=LOCATE)
    machine.on_query_answer(ctx, answers.Told(0, term, revision, "t", answer))
    assert [each.timer for each in state.exchanges.values()] == [Timer(1_101, 1)] * is_old
    assert state.counters == ({"old_answers": 1} if is_old else {})
    assert (state.term, state.revision) == max(stamp, (3, 8))
    completion = Completion("c", slot, answer, message=LOCATE, term=term, revision=revision)
    assert list(ctx.completions) == ([completion] if owner and not is_old else [])
    is_cached = answer is LOCATED and not is_old
    assert list(state.routes.values()) == [CachedRoute(ROUTE, "n3", term, revision)] * is_cached


@pytest.mark.parametrize(("reason", "is_resent"), [("Overloaded", True), ("Forbidden", False)])
def test_query_refused_for_load_is_resent(reason, is_resent) -> None:
    ctx = make_context()
    refused = answers.Refused(Refusal(reason, retry_after_ms=500))
    add_request(ctx, owner=add_call(ctx, ASK).call)
    machine.on_query_answer(ctx, answers.Told(0, 1, 1, "t", refused))
    assert [each.timer for each in ctx.state.exchanges.values()] == [Timer(1_500, 1)] * is_resent
    assert [each.answer for each in ctx.completions] == [refused] * (not is_resent)


def test_response_from_wrong_kind_of_peer_is_ignored() -> None:
    ctx = make_context()
    add_request(ctx, "query")
    add_request(ctx, "request", NODE)
    before = ctx.state.copy()
    machine.on_query_answer(ctx, answers.Told(0, 1, 1, "request", LOCATED))
    for token in ("query", "unknown"):
        machine.on_node_answer(ctx, requests.Written("n1", token, COPY, ()))
    assert ctx.state == before


@pytest.mark.parametrize(
    ("message", "reason", "check", "age_ms", "timers"),
    [
        (ABORT, "Overloaded", requests.QUEUED, 0, [Timer(1_250, 1, True)]),
        (ABORT, "Overloaded", "", 0, [Timer(1_500, 1)]),
        (ABORT, "StaleCopy", "copy_known", 1_999, [Timer(1_500, 1)]),
        (ABORT, "StaleCopy", "copy_known", 2_000, []),
        (ABORT, "StaleCopy", "not_failed", 0, []),
        (ASK_NODE.request, "StaleCopy", "copy_known", 0, []),
    ],
)
def test_temporary_node_refusal_keeps_request(message, reason, check, age_ms, timers) -> None:
    ctx = make_context()
    refusal = Refusal(reason, check=check, retry_after_ms=500)
    add_request(ctx, "t", NODE, message=message, started=NOW - age_ms)
    machine.on_node_answer(ctx, requests.NodeRefused("n1", "t", COPY, refusal))
    assert [each.timer for each in ctx.state.exchanges.values()] == timers
    assert (ctx.state.heard, list(ctx.completions)) == ({NODE: NOW}, [])


@pytest.mark.parametrize(("sends", "repeated"), [(1, False), (2, True)])
def test_node_response_tells_call_whether_request_was_resent(sends, repeated) -> None:
    ctx = make_context()
    written = requests.Written("n1", "t", COPY, ())
    add_request(ctx, "t", NODE, add_call(ctx, PUT).call, timer=Timer(NOW, sends), size=4)
    machine.on_node_answer(ctx, written)
    assert list(ctx.completions) == [Completion("c", "ask", written, None, "t", repeated, 4)]


def test_stalled_calls_resume_in_order_until_window_is_full() -> None:
    ctx = make_context(flight_bytes_max=24)
    fields = {"route": ROUTE, "writing": NODE, "copy": COPY}
    add_request(ctx, "t", NODE, size=24)
    for call, op in zip("abcd", (WRITE_BLOCKS, PUT, GET, GET), strict=True):
        wait_for_send_window(ctx, add_call(ctx, op, call, **fields), NODE)
    ready = step(ctx, requests.Written("n1", "t", COPY, ()))
    assert list_message_types(ready.send) == [requests.Write, requests.Write, requests.Read]
    assert ctx.state.stalled == {NODE: {"d": None}}


def test_resumed_call_that_fails_releases_its_hold_in_same_step() -> None:
    ctx = make_context()
    add_request(ctx, "t", NODE, size=1, timer=Timer(NOW), give_up_at=NOW)
    record = add_call(ctx, ReadRoute(ROUTE), step="read", route=ROUTE, hold=add_hold(ctx))
    wait_for_send_window(ctx, record, NODE)
    open_breaker(ctx, NODE)
    ctx.state.alarm = NOW
    ready = step(ctx, Tick())
    assert [reply.message for reply in ready.reply] == [failed("BreakerOpen")]
    assert [send.message.body for send in ready.send] == [UNPIN]


@pytest.mark.parametrize("now", [NOW - 1, NOW])
def test_timers_fire_when_due_in_fixed_order(now) -> None:
    ctx = make_context()
    is_due = now == NOW
    change_session(ctx, renew_at=NOW)
    add_request(ctx, "t", OTHER_NODE, message=ABORT, timer=Timer(NOW))
    add_command(ctx, ("", UNPIN), timer=Timer(NOW))
    routes.cache_route(ctx, ROUTE, "", 1, 1)
    for call, op in (("get", GET), ("put", PUT), ("begin", OPS["begin"])):
        add_call(ctx, op, call, step="pause", sleep_until=NOW)
    add_call(ctx, ASK, deadline=NOW)
    ctx.now = now
    machine.fire_due_timers(ctx)
    sent = [requests.Read, commands.Command, requests.AbortWrite, commands.KeepAlive]
    assert list_message_types(ctx.sends) == sent * is_due
    assert list_replies(ctx) == [failed("DeadlineReached")] * is_due
    assert [item.owner for item in ctx.state.queue] == ["put", "begin"] * is_due


def test_timer_of_request_is_skipped_once_its_call_has_failed() -> None:
    ctx = make_context()
    add_command(ctx, ("", UNPIN), timer=Timer(NOW), give_up_at=NOW)
    add_command(ctx, (add_call(ctx, Do(PIN)).call, PIN), timer=Timer(NOW))
    add_call(ctx, ASK_NODE, "d")
    for token, target, owner, sends in (
        ("s", "", "c", 0),
        ("t", NODE, "d", 3),
        ("u", NODE, "d", 0),
    ):
        add_request(ctx, token, target, owner, timer=Timer(NOW, sends))
    machine.fire_due_timers(ctx)
    assert list_message_types(ctx.sends) == [commands.CloseSession]
    assert list_replies(ctx) == [failed("SessionEnded", False), failed("Unreachable")]


@pytest.mark.parametrize(
    ("slot", "use", "is_resent"),
    [
        ("open", "", False),
        ("open", "call", True),
        ("open", "queue", True),
        ("seek", "", False),
        ("seek", "call", True),
        ("refresh", "", False),
        ("bye", "", True),
    ],
)
def test_request_that_nothing_needs_is_not_resent(slot, use, is_resent) -> None:
    ctx = make_context()
    ctx.state.session = Session(SessionPhase.OPENING, 4)
    add_request(ctx, slot=slot, timer=Timer(NOW), sharers=(("c", GROUP),))
    if use == "call":
        add_call(ctx, GET, sought="t")
    elif use == "queue":
        ctx.state.queue.append(QueuedCommand("", "", UNPIN))
    machine.fire_due_timers(ctx)
    assert (list_sends(ctx), len(ctx.state.exchanges)) == (
        [(DIRECTORY, "t")] * is_resent,
        is_resent,
    )
    phase = SessionPhase.NONE if slot == "open" and not use else SessionPhase.OPENING
    assert ctx.state.session == Session(phase, 4)


def test_idle_session_is_not_renewed() -> None:
    ctx = make_context()
    change_session(ctx, renew_at=NOW)
    machine.fire_due_timers(ctx)
    assert ctx.sends == []


@pytest.mark.parametrize(
    ("prepare", "alarm_if_open", "alarm_otherwise"),
    [
        (lambda ctx: None, None, None),
        (add_hold, 4_000, None),
        (lambda ctx: add_call(ctx, ASK, sleep_until=1_300), 4_000, 11_000),
        (lambda ctx: add_call(ctx, ASK, step="pause", sleep_until=1_300), 1_300, 1_300),
        (add_request, 1_250, 1_250),
        (lambda ctx: add_command(ctx, ("", UNPIN)), 1_250, 1_250),
        (lambda ctx: ctx.state.releases.append(UNPIN), 1_200, None),
        (lambda ctx: ctx.state.queue.append(QueuedCommand("", "", UNPIN)), 1_200, None),
    ],
)
def test_alarm_is_earliest_timer(prepare, alarm_if_open, alarm_otherwise) -> None:
    ctx = make_context()
    open_breaker(ctx, DIRECTORY)
    prepare(ctx)
    assert machine.earliest_timer_deadline(ctx) == alarm_if_open
    change_session(ctx, phase=SessionPhase.CLOSING)
    assert machine.earliest_timer_deadline(ctx) == alarm_otherwise


@pytest.mark.parametrize(
    ("prepare", "before", "at"),
    [(lambda ctx: None, None, None), (add_hold, 1_100, 4_000), (add_request, 1_100, 1_250)],
)
def test_alarm_is_recomputed_when_it_fires_and_cleared_when_idle(prepare, before, at) -> None:
    ctx = make_context()
    prepare(ctx)
    ctx.state.alarm = 1_100
    assert [step(ctx, Tick(), now).alarm for now in (1_099, 1_100)] == [before, at]
