"""Puts that are refused, retried, restarted or aborted."""

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import put
from pinfold.core.client.calls import BeginGroup, Failed, LinkReport
from pinfold.core.client.pacing import Breaker, BreakerLimits
from pinfold.core.client.rpc import Completion
from pinfold.core.client.state import SlowWrites, Timer
from pinfold.core.errors import Refusal
from pinfold.core.events import PeerUnreachable
from pinfold.core.evolve import evolve
from pinfold.core.ids import COPIES_MAX, CopyId, Reason, State
from tests.support.client_harness import CLIENT, COPY, NODE, ClientHarness
from tests.support.client_puts import (
    BEGIN,
    BEGUN,
    ENDED,
    LONG_GROUP,
    LONG_PUT,
    N1,
    WRITE_BLOCKS,
    accept_create,
    acknowledge_write,
    complete,
    notify_write_outcome,
    start_put,
    start_write,
)
from tests.support.client_step import (
    NOW,
    OTHER_NODE,
    PUT,
    ROUTE,
    add_call,
    failed,
    list_queued_commands,
    list_replies,
    list_sends,
    make_awaited,
    make_context,
)


def expect_write_aborted(harness: ClientHarness, pins: int = 0) -> None:
    """Assert that the client aborted the write and sent `pins` unpins, and acknowledge them."""
    aborts = [message for _, message in harness.sent if isinstance(message, requests.AbortWrite)]
    unpins = [
        message
        for _, message in harness.sent
        if isinstance(message, commands.Command) and isinstance(message.body, commands.Unpin)
    ]
    assert (len(aborts), len(unpins)) == (1, pins)
    harness.step(requests.WriteAborted(N1, aborts[0].token, COPY))
    for unpin in unpins:
        harness.answer_command(unpin, answers.Released(LONG_GROUP, unpin.body.hold, 8))
    assert not harness.client.state.holds
    assert not harness.client.state.exchanges
    harness.sent.clear()


def test_no_space_is_retried_with_new_sequence_number() -> None:
    harness, create = start_put()
    harness.refuse_command(create, "NoSpace", retry_after_ms=500)
    harness.advance(450)
    assert harness.has_no_sent_message(commands.Create)
    harness.advance(100)
    again = harness.take_command(commands.Create)
    assert (create.sequence, again.sequence) == (1, 2)


def test_put_without_space_until_deadline_fails_with_no_space() -> None:
    harness = ClientHarness()
    harness.call("x", LONG_PUT, timeout_ms=1_000)
    harness.open_session()
    harness.refuse_command(harness.take_command(commands.Create), "NoSpace", retry_after_ms=5_000)
    harness.advance(1_000)
    assert harness.failure_reason("x") == "NoSpace", (
        "the last refusal must be reported, not a timeout"
    )
    assert harness.replies["x"].definite is True


def test_write_is_retried_until_node_knows_copy() -> None:
    harness, create = start_put()
    accept_create(harness, create)
    for _ in range(3):
        harness.refuse_node_request(harness.take_message(requests.Write), "StaleCopy")
        harness.advance(200)
    acknowledge_write(harness)
    notify_write_outcome(harness, create)
    assert harness.replies["x"].value.created


def test_write_is_not_retried_if_reservation_failed() -> None:
    harness, create = start_put(put_attempts=1)
    accept_create(harness, create)
    harness.refuse_node_request(
        harness.take_message(requests.Write), "StaleCopy", check="not_failed"
    )
    assert harness.failure_reason("x") == "AttemptsUsed"
    expect_write_aborted(harness)


def test_reservation_that_never_reaches_node_counts_as_failed_attempt() -> None:
    harness, create = start_put(reserve_wait_ms=100, put_attempts=1)
    accept_create(harness, create)
    harness.refuse_node_request(harness.take_message(requests.Write), "StaleCopy")
    harness.advance(200)
    harness.refuse_node_request(harness.take_message(requests.Write), "StaleCopy")
    assert harness.failure_reason("x") == "AttemptsUsed"
    expect_write_aborted(harness)


def test_put_restarts_if_copy_is_lost_during_write() -> None:
    harness, create = start_put(write_chunk_bytes=4, write_window=1)
    accept_create(harness, create)
    acknowledge_write(harness)
    harness.refuse_node_request(harness.take_message(requests.Write), "StaleCopy")
    expect_write_aborted(harness)
    harness.advance(50)
    again = harness.take_command(commands.Create)
    harness.answer_command(
        again, answers.Joined(LONG_GROUP, COPY, 6)
    )  # the old write is still open
    notify_write_outcome(harness, again, "gone")
    harness.advance(50)
    assert harness.take_command(commands.Create).sequence == 3


def test_put_attempts_on_unresponsive_node_are_bounded() -> None:
    harness = ClientHarness(put_attempts=2, node_attempts=1)
    harness.call("x", LONG_PUT, timeout_ms=30_000)
    harness.open_session()
    for attempt in range(2):
        accept_create(harness, harness.take_command(commands.Create))
        harness.take_message(requests.Write)
        harness.advance(1_050)
        assert ("x" in harness.replies) == (attempt == 1)
    assert harness.failure_reason("x") == "AttemptsUsed"


def test_retried_put_asks_directory_to_avoid_unreachable_node() -> None:
    """A node that the client cannot reach cannot receive an `AbortWrite` either.

    Without the `avoid` field, the retry would wait for the abandoned write until the deadline.
    """
    harness = ClientHarness(put_attempts=2, node_attempts=1)
    harness.call("x", LONG_PUT, timeout_ms=30_000)
    harness.open_session()
    first = harness.take_command(commands.Create)
    assert not first.body.avoid
    accept_create(harness, first)
    harness.take_message(requests.Write)
    harness.advance(1_050)
    second = harness.take_command(commands.Create)
    assert second.body.avoid == N1
    harness.answer_command(second, answers.Joined(LONG_GROUP, COPY, 6))
    harness.answer_query(
        second.body.promise,
        answers.Awaited(LONG_GROUP, "gone", State.EVICTED, 0, Reason.CANCELLED),
        revision=7,
    )
    harness.advance(100)
    # Waiting for the abandoned write did not count as an attempt.
    third = harness.take_command(commands.Create)
    assert third.body.avoid == N1
    accept_create(harness, third)
    harness.take_message(requests.Write)


@pytest.mark.parametrize("reason", ["ManifestMismatch", "BadRequest", "NoSpace"])
def test_permanently_refused_write_is_aborted(reason: str) -> None:
    harness, create = start_put()
    accept_create(harness, create)
    harness.refuse_node_request(harness.take_message(requests.Write), reason)
    assert harness.replies["x"] == Failed(Refusal(reason), definite=True)
    expect_write_aborted(harness)


def test_write_timeout_leaves_outcome_unknown() -> None:
    harness = ClientHarness()
    harness.call("x", LONG_PUT, timeout_ms=500)
    harness.open_session()
    accept_create(harness, harness.take_command(commands.Create))
    harness.take_message(requests.Write)
    harness.advance(500)
    assert (harness.failure_reason("x"), harness.replies["x"].definite) == (
        "DeadlineReached",
        False,
    )
    expect_write_aborted(harness)


def test_node_loss_during_seal_leaves_outcome_unknown() -> None:
    harness, create = start_put(put_attempts=1, node_attempts=1)
    accept_create(harness, create)
    harness.take_message(requests.Write)
    harness.advance(1_050)
    assert (harness.failure_reason("x"), harness.replies["x"].definite) == ("AttemptsUsed", False)


def test_refusal_of_resent_write_leaves_outcome_unknown() -> None:
    harness, create = start_put(put_attempts=1)
    accept_create(harness, create)
    harness.take_message(requests.Write)
    harness.advance(1_050)
    # The first request may have sealed the copy, which was then read and evicted.
    harness.refuse_node_request(
        harness.take_message(requests.Write), "StaleCopy", check="not_failed"
    )
    assert (harness.failure_reason("x"), harness.replies["x"].definite) == ("AttemptsUsed", False)


def test_put_restarts_if_group_is_gone_after_write() -> None:
    harness, create = start_put()
    accept_create(harness, create)
    acknowledge_write(harness)
    notify_write_outcome(harness, create, "gone")
    harness.advance(50)
    assert harness.take_command(commands.Create).sequence > 1


def test_put_polls_directory_if_notification_is_lost() -> None:
    harness, create = start_put()
    accept_create(harness, create)
    acknowledge_write(harness)
    harness.advance(300)
    query = harness.take_message(commands.Await)
    assert (query.want, query.group, query.copy, query.token) == (
        "readable",
        LONG_GROUP,
        COPY,
        create.body.promise,
    )
    harness.answer_query(
        query.token, answers.Awaited(LONG_GROUP, "timeout", 1, 5, Reason.NONE), revision=9
    )
    query = harness.take_message(commands.Await)
    harness.answer_query(
        query.token, answers.Awaited(LONG_GROUP, "readable", 1, 5, Reason.NONE), revision=10
    )
    assert harness.replies["x"].value.created


def test_create_granted_after_cancel_is_aborted() -> None:
    harness, create = start_put()
    harness.cancel("x")
    harness.sent.clear()
    accept_create(harness, create)
    expect_write_aborted(harness)


def test_write_abort_is_sent_once_circuit_breaker_allows_it() -> None:
    """Otherwise the put's next attempt would wait for the abandoned write until its deadline."""
    harness, create = start_put(breaker=BreakerLimits(failures=1, pause_ms=1_000))
    harness.step(PeerUnreachable(NODE))
    accept_create(harness, create)
    harness.advance(900)
    joining = harness.take_command(commands.Create)
    harness.answer_command(joining, answers.Joined(LONG_GROUP, COPY, 6))
    assert harness.has_no_sent_message(requests.AbortWrite)
    harness.advance(200)
    harness.step(requests.WriteAborted(N1, harness.take_message(requests.AbortWrite).token, COPY))
    harness.answer_query(
        joining.body.promise, answers.Awaited(LONG_GROUP, "gone", -1, 0, Reason.NONE), revision=9
    )
    harness.advance(100)
    accept_create(harness, harness.take_command(commands.Create))
    assert harness.take_message(requests.Write).copy == COPY


def test_abort_is_retried_while_node_is_unreachable() -> None:
    """The transport rejects sends to an unreachable node at once, which uses up attempts fast."""
    harness, create = start_put()
    accept_create(harness, create)
    harness.cancel("x")
    for _ in range(8):
        harness.take_message(requests.AbortWrite)
        harness.step(PeerUnreachable(NODE))
        harness.advance(2_500)
    harness.take_message(requests.AbortWrite)


def test_cancel_during_write_aborts_it() -> None:
    harness, create = start_put()
    accept_create(harness, create)
    harness.cancel("x")
    assert (harness.failure_reason("x"), harness.replies["x"].definite) == (
        "DeadlineReached",
        False,
    )
    expect_write_aborted(harness)


@pytest.mark.parametrize("writes", [True, False])
def test_put_restarts_in_new_session_after_expiry(writes: bool) -> None:
    """A directory with in-memory metadata ends all sessions on restart. Puts must survive that."""
    harness, create = start_put()
    if writes:
        accept_create(harness, create)
        harness.advance(3_000)
        harness.sent = [item for item in harness.sent if not isinstance(item[1], requests.Write)]
        harness.answer_query(
            harness.take_message(commands.KeepAlive).token,
            answers.Refused(Refusal("SessionEnded"), 9),
            revision=9,
        )
        harness.take_message(requests.AbortWrite)
    else:
        harness.refuse_command(create, "SessionEnded")
    assert not harness.client.state.holds
    harness.advance(100)
    harness.open_session(session=8)
    again = harness.take_command(commands.Create)
    assert again.session == 8
    accept_create(harness, again)
    acknowledge_write(harness)
    notify_write_outcome(harness, again)
    assert harness.replies["x"].value.created


def test_begun_write_is_aborted_if_put_has_invalid_arguments() -> None:
    harness = ClientHarness()
    harness.call("begin", BeginGroup(LONG_PUT.spec, keep_pin=True))
    harness.open_session()
    accept_create(harness, harness.take_command(commands.Create))
    harness.call("x", evolve(LONG_PUT, begun=harness.replies["begin"].value), timeout_ms=-1)
    assert harness.failure_reason("x") == "BadRequest"
    expect_write_aborted(harness, pins=1)


def test_put_with_copies_fails_if_its_pin_ends_with_the_session() -> None:
    """The put used to pause and send a second `Replicate` while its first was still pending."""
    harness, create = start_put(evolve(LONG_PUT, keep_pin=True, copies=2))
    accept_create(harness, create)
    acknowledge_write(harness)
    notify_write_outcome(harness, create)
    harness.refuse_command(harness.take_command(commands.Replicate), "SessionEnded")
    assert harness.failure_reason("x") == "SessionEnded"
    assert not harness.client.state.calls


def test_put_backs_off_if_its_replicas_keep_being_evicted() -> None:
    harness, create = start_put(evolve(LONG_PUT, copies=2))
    accept_create(harness, create)
    acknowledge_write(harness)
    notify_write_outcome(harness, create)
    for number in range(COPIES_MAX + 1):
        replicate = harness.take_command(commands.Replicate)
        harness.answer_command(
            replicate, answers.ReplicaAccepted(LONG_GROUP, CopyId(0, number, 2), 9)
        )
        wait = harness.take_message(commands.Await)
        harness.answer_query(
            wait.token, answers.Awaited(LONG_GROUP, "readable", 1, 5, Reason.NONE), revision=9
        )
    assert harness.has_no_sent_message(commands.Command)
    harness.advance(100)
    harness.take_command(commands.Replicate)


def test_put_names_the_nodes_that_the_client_cannot_reach() -> None:
    harness = ClientHarness()
    harness.step(LinkReport((NODE,)))
    harness.call("x", LONG_PUT)
    harness.open_session()
    assert harness.take_command(commands.Create).cut_off == (NODE,)


@pytest.mark.parametrize(("node", "avoided"), [("", ("slow", "A")), ("n1", ("A",))])
def test_create_avoids_slow_and_repeatedly_failing_nodes(node, avoided) -> None:
    ctx = make_context(background_ms=400)
    state = ctx.state
    state.slow_nodes = ("slow",)
    state.slow_writes = {"slow": SlowWrites(3, NOW), "fast": SlowWrites(0, NOW)}
    state.node_names = {"former": "A", "a": "A", "once": "B", "long ago": "C"}
    state.breakers = {
        "a": Breaker(2, 601),
        "former": Breaker(2, NOW),
        "once": Breaker(1, NOW),
        "long ago": Breaker(2, 600),
        "unnamed": Breaker(2, NOW),
    }
    put.start_put(ctx, add_call(ctx, evolve(PUT, node=node)))
    assert list_queued_commands(ctx)[0].unreachable == avoided
    assert list_queued_commands(ctx)[0].failed_at == (("A", "a"),)


@pytest.mark.parametrize(
    ("answer", "failure"),
    [
        (evolve(ENDED, manifest=b"x"), failed("ManifestMismatch")),
        (evolve(make_awaited("gone"), reason=Reason.WRITE_ENDED), failed("Unreadable")),
        (make_awaited("gone"), failed("Unreadable", False)),
        (evolve(make_awaited("gone"), reason=Reason.EVICTED), failed("Unreadable", False)),
        (evolve(make_awaited("gone"), reason=Reason.LOST), failed("Unreadable", False)),
    ],
)
def test_write_that_ends_badly_fails_streamed_put(answer, failure) -> None:
    ctx = make_context()
    complete(ctx, start_write(ctx, BEGUN, avoid="n2"), answer)
    assert list_replies(ctx) == [failure]


@pytest.mark.parametrize(("op", "restarts"), [(PUT, True), (BEGIN, True), (BEGUN, False)])
def test_put_restarts_in_next_session_unless_streamed(op, restarts) -> None:
    ctx = make_context()
    refusal = Refusal("SessionEnded")
    record = add_call(ctx, op, step="await", writing=NODE, copy=COPY)
    complete(ctx, record, refusal)
    assert (record.put_off, record.writing) == (refusal if restarts else None, None)
    assert list_replies(ctx) == [failed("SessionEnded", False)] * (not restarts)


@pytest.mark.parametrize("step", ["write", "end"])
@pytest.mark.parametrize(
    ("reason", "repeated", "unsure"),
    [
        ("Unreachable", False, True),
        ("BreakerOpen", False, True),
        ("TierFailed", False, True),
        ("Fenced", False, False),
        ("Fenced", True, True),
        ("StaleCopy", True, True),
        ("StaleCopy", False, False),
        ("Freeing", False, False),
        ("NotVerified", False, False),
        ("Incomplete", False, False),
        ("NoSpace", False, False),
        ("NoSpace", True, True),
    ],
)
def test_failed_copy_restarts_put_on_another_node(step, reason, repeated, unsure) -> None:
    ctx = make_context(put_attempts=2)
    ctx.state.node_names[OTHER_NODE] = "n2"
    record = ctx.update_call(start_write(ctx), step=step, unknown_until=0)
    complete(ctx, record, Refusal(reason), repeated=repeated)
    assert (record.step, record.attempt, record.avoid, record.unsure) == ("pause", 1, "n1", unsure)
    assert list_sends(ctx)[1:] == [(NODE, requests.AbortWrite(CLIENT, "boot.2", COPY))]
    assert ctx.state.counters == {"puts_started_again": 1}


@pytest.mark.parametrize(
    ("reason", "nodes", "attempt", "fields", "expected"),
    [
        ("NoSpace", 1, 0, {}, failed("NoSpace")),
        ("NoSpace", 2, 2, {}, failed("NoSpace")),
        ("Forbidden", 2, 0, {}, failed("Forbidden")),
        ("Forbidden", 2, 0, {"repeated": True}, failed("Forbidden", False)),
        ("Freeing", 1, 2, {}, failed("AttemptsUsed")),
        ("Unreachable", 1, 2, {}, failed("AttemptsUsed", False)),
    ],
)
def test_write_fails_if_no_retry_can_help(reason, nodes, attempt, fields, expected) -> None:
    ctx = make_context()
    if nodes == 2:
        ctx.state.node_names[OTHER_NODE] = "n2"
    complete(ctx, start_write(ctx, attempt=attempt), Refusal(reason), **fields)
    (reply,) = list_replies(ctx)
    assert reply == expected
    assert reply.refusal.reason == reason or "tried 3 writes" in reply.refusal.detail


@pytest.mark.parametrize(
    ("reason", "reported"), [("Forbidden",) * 2, ("Unreachable", "AttemptsUsed")]
)
def test_failure_before_last_write_request_is_definite(reason, reported) -> None:
    ctx = make_context(chunk_blocks_max=1, write_window=1, put_attempts=1)
    complete(ctx, start_write(ctx), Refusal(reason), repeated=True)
    assert list_replies(ctx) == [failed(reported)]


@pytest.mark.parametrize("step", ["create", "pin", "seek", "join"])
def test_directory_refusal_restarts_pauses_or_fails_put(step) -> None:
    gone = ("Unreadable", "UnknownGroup", "NotSealed")
    temporary = (
        "NoSpace",
        "NodeNotReady",
        "TooManyHolds",
        "TooManyRecords",
        "Leaving",
        "RateLimited",
    )
    for reason in (*gone, *temporary, "Forbidden"):
        ctx = make_context()
        refusal = Refusal(reason, retry_after_ms=500)
        record = add_call(ctx, PUT, step=step, route=ROUTE, avoid="n2")
        complete(ctx, record, refusal, definite=False)
        retry = record.attempt, record.sleep_until, record.put_off, record.avoid
        if reason in gone and step in ("pin", "seek"):
            assert retry == (1, 1_100, None, "n2")
        elif reason in temporary and step in ("create", "pin"):
            assert retry == (0, 1_500, refusal, "n2")
        else:
            assert list_replies(ctx) == [failed(reason, False, retry_after_ms=500)]


@pytest.mark.parametrize("op", [BEGUN, WRITE_BLOCKS])
@pytest.mark.parametrize(
    ("reason", "check", "until", "resends"),
    [
        ("StaleCopy", "copy_known", NOW + 1, True),
        ("StaleCopy", "copy_known", NOW, False),
        ("StaleCopy", "not_failed", NOW + 1, False),
        ("Freeing", "", NOW + 1, False),
    ],
)
def test_write_is_resent_while_reservation_may_arrive(op, reason, check, until, resends) -> None:
    ctx = make_context(flight_bytes_max=500)
    write = requests.Write(CLIENT, "t", COPY, (0,), (1,))
    record = add_call(ctx, op, step="write", writing=NODE, unknown_until=until, waits=2)
    completion = Completion("c", "write", Refusal(reason, check=check), message=write, size=4)
    (put.on_completion if op is BEGUN else put.on_write_blocks_completion)(ctx, record, completion)
    pending = [
        (each.target, each.message, each.timer, each.size) for each in ctx.state.exchanges.values()
    ]
    assert pending == [(NODE, evolve(write, token="boot.1"), Timer(1_102), 4)] * resends
    assert (record.waits, list_replies(ctx)) == (
        (3, []) if resends else (2, [failed(reason, check=check)])
    )
