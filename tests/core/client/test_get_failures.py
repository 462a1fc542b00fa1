"""Gets that meet stale routes, lost nodes, ended sessions or cancellation. No hold may leak."""

from typing import Any
from unittest.mock import ANY

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import get
from pinfold.core.client.calls import CloseSessionOp, Done, GetGroup, ReadRoute
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, MovePolicy, Reason, SessionId, State, Tier
from tests.support.client_gets import (
    CORRUPT,
    GET,
    LOCAL_ONLY,
    PINNING,
    STORED,
    STORED_GROUP,
    answer_read,
    complete,
    expect_unpin,
    start,
    start_get_and_answer_lookup,
    start_get_that_pins_group,
)
from tests.support.client_harness import (
    CLIENT,
    DIRECTORY,
    NODE,
    ClientHarness,
    make_blocks,
    make_hold_id,
    make_pinned_response,
)
from tests.support.client_step import (
    GROUP,
    OTHER_NODE,
    ROUTE,
    UNPIN,
    add_call,
    add_hold,
    failed,
    list_replies,
    list_sends,
    make_context,
    open_breaker,
)

REPLICA = answers.Replica(CopyId(0, 6, 0), "n2", OTHER_NODE, Tier.DRAM)
REPLICATED = evolve(ROUTE, replicas=(REPLICA,))


def test_read_retry_waits_while_node_is_responding() -> None:
    """A read is retried only after the node's other responses stop.

    Earlier retries would lengthen the queue on a saturated link, until every read times out.
    """
    harness = start_get_and_answer_lookup()
    waiting = harness.take_message(requests.Read)
    for number in range(9):
        harness.call(number, GetGroup(STORED_GROUP))
        harness.step(make_blocks(harness.take_message(requests.Read), STORED))
        harness.advance(500)
        assert harness.has_no_sent_message(requests.Read)
    harness.advance(1_500)
    assert harness.take_message(requests.Read) == waiting


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (-1, "UnknownGroup"),
        (State.WRITING, "NotSealed"),
        (State.EVICTING, "Unreadable"),
        (State.LOCAL, "Unreadable"),
    ],
)
def test_get_of_unavailable_group_fails_with_reason(state: int, reason: str) -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(STORED_GROUP))
    harness.answer_query(
        harness.take_message(commands.Locate).token,
        answers.Located((), (answers.Missing(STORED_GROUP, state, Reason.NONE),)),
    )
    assert harness.failure_reason("x") == reason


@pytest.mark.parametrize("reason", ["StaleCopy", "Freeing", "NotVerified", "Corrupt", "TierFailed"])
def test_stale_route_triggers_new_lookup(reason: str) -> None:
    harness = start_get_and_answer_lookup()
    assert STORED_GROUP in harness.client.state.routes
    harness.refuse_node_request(harness.take_message(requests.Read), reason)
    assert STORED_GROUP not in harness.client.state.routes
    harness.advance(50)
    harness.answer_locate(STORED, copy=CopyId(0, 8, 0))
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert harness.replies["x"].value.route.copy == CopyId(0, 8, 0)


def test_stale_route_releases_pin() -> None:
    harness, pin = start_get_that_pins_group()
    harness.answer_command(pin, make_pinned_response(pin, STORED))
    harness.refuse_node_request(harness.take_message(requests.Read), "StaleCopy")
    unpin = harness.take_command(commands.Unpin)
    again = harness.take_command(commands.Pin)
    harness.answer_command(unpin, answers.Released(STORED_GROUP, unpin.body.hold, 7))
    harness.answer_command(again, make_pinned_response(again, STORED, copy=CopyId(0, 8, 0)))
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert list(harness.client.state.holds) == [harness.replies["x"].value.hold]


def test_corrupt_group_is_not_reported_as_unknown() -> None:
    harness = start_get_and_answer_lookup()
    harness.refuse_node_request(harness.take_message(requests.Read), "Corrupt", detail="block 2")
    harness.advance(50)
    harness.answer_locate()
    assert harness.replies["x"].refusal == Refusal("Corrupt", "block 2")
    assert harness.client.state.counters["rotten_reads"] == 1


def test_stale_route_retries_are_bounded() -> None:
    harness = start_get_and_answer_lookup(route_attempts=3)
    for attempt in range(3):
        harness.refuse_node_request(harness.take_message(requests.Read), "StaleCopy")
        if attempt < 2:
            harness.answer_locate(STORED)
    assert harness.failure_reason("x") == "AttemptsUsed"
    assert harness.replies["x"].definite is True


def test_unresponsive_node_fails_get_and_releases_pin() -> None:
    harness, pin = start_get_that_pins_group(node_attempts=2, route_attempts=1)
    harness.answer_command(pin, make_pinned_response(pin, STORED))
    for _ in range(2):
        harness.take_message(requests.Read)
        harness.advance(1_100)
    assert harness.failure_reason("x") == "Unreachable"
    expect_unpin(harness)


def test_get_skips_node_with_open_breaker() -> None:
    harness = start_get_and_answer_lookup(
        node_attempts=1, route_attempts=1, breaker=BreakerLimits(failures=1, pause_ms=60_000)
    )
    harness.take_message(requests.Read)
    harness.advance(1_100)
    assert harness.failure_reason("x") == "Unreachable"
    harness.call("y", GetGroup(STORED_GROUP))
    harness.answer_locate(STORED)
    assert harness.failure_reason("y") == "BreakerOpen"
    assert harness.has_no_sent_message(requests.Read)


def test_retry_at_overloaded_node_does_not_count_toward_attempt_limit() -> None:
    harness = start_get_and_answer_lookup(route_attempts=1)
    for _ in range(2):
        harness.refuse_node_request(harness.take_message(requests.Read), "Overloaded")
        harness.advance(100)
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert isinstance(harness.replies["x"], Done)


@pytest.mark.parametrize(
    "wrong",
    [
        {"copy": CopyId(0, 99, 0)},
        {"blocks": (0, 1)},
        {"checksums": (1, 2)},
        {"sizes": (4, 4)},
        {"data": (b"only one",)},
    ],
    ids=["copy", "blocks", "checksums", "sizes", "data"],
)
def test_mismatched_blocks_never_reach_caller(wrong: dict[str, Any]) -> None:
    harness = start_get_and_answer_lookup(route_attempts=1)
    answer = make_blocks(harness.take_message(requests.Read), STORED)
    for name, value in wrong.items():
        setattr(answer, name, value)
    harness.step(answer)
    assert harness.failure_reason("x") == "AttemptsUsed"


def test_cancelled_get_releases_pin() -> None:
    harness, pin = start_get_that_pins_group()
    harness.answer_command(pin, make_pinned_response(pin, STORED))
    harness.cancel("x")
    assert harness.failure_reason("x") == "Cancelled"
    assert not harness.client.state.exchanges
    expect_unpin(harness)


def test_pin_granted_after_cancel_is_released() -> None:
    harness, pin = start_get_that_pins_group()
    harness.cancel("x")
    assert harness.failure_reason("x") == "DeadlineReached"
    harness.answer_command(harness.take_command(commands.Cancel), make_pinned_response(pin, STORED))
    expect_unpin(harness)


@pytest.mark.parametrize("has_pin", [True, False])
def test_get_restarts_in_new_session_after_expiry(has_pin: bool) -> None:
    harness, pin = start_get_that_pins_group()
    if has_pin:
        harness.answer_command(pin, make_pinned_response(pin, STORED))
        harness.advance(3_000)
        harness.answer_query(
            harness.take_message(commands.KeepAlive).token,
            answers.Refused(Refusal("SessionEnded"), 9),
            revision=9,
        )
    else:
        harness.refuse_command(pin, "SessionEnded")
    assert not harness.client.state.holds
    harness.advance(100)
    harness.open_session(session=8)
    again = harness.take_command(commands.Pin)
    harness.answer_command(again, make_pinned_response(again, STORED))
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert harness.replies["x"].value.hold == make_hold_id(again)
    assert make_hold_id(again).session == 8
    assert harness.has_no_sent_message(commands.Unpin)


def test_closing_session_fails_pending_get() -> None:
    harness, pin = start_get_that_pins_group()
    harness.answer_command(pin, make_pinned_response(pin, STORED))
    harness.call("bye", CloseSessionOp())
    harness.answer_query(
        harness.take_message(commands.CloseSession).token, answers.SessionClosed(SessionId(7), 1)
    )
    assert harness.failure_reason("x") == "SessionEnded"


@pytest.mark.parametrize(
    ("op", "config", "is_directory_down", "target"),
    [
        (GET, {}, False, OTHER_NODE),
        (GET, {}, True, OTHER_NODE),
        (GET, LOCAL_ONLY, False, OTHER_NODE),
        (GET, LOCAL_ONLY, True, NODE),
        (GET, {"near": "n1"}, False, NODE),
        (GetGroup(GROUP, near="n1"), {"near": "n2"}, False, NODE),
        (PINNING, {}, False, NODE),
        (ReadRoute(REPLICATED), {}, False, NODE),
    ],
)
def test_suspect_copy_is_avoided_only_if_read_may_choose(op, config, is_directory_down, target):
    ctx = make_context(**config)
    open_breaker(ctx, NODE, until=1)
    if is_directory_down:
        open_breaker(ctx, DIRECTORY)
    get.start_read(ctx, add_call(ctx, op, cursor=2), REPLICATED)
    assert [send.target for send in ctx.sends] == [target]


def test_read_stops_at_first_request_that_breaker_refuses() -> None:
    ctx = make_context(chunk_blocks_max=1)
    open_breaker(ctx, NODE)
    start(ctx, ReadRoute(ROUTE))
    assert [each.answer.reason for each in ctx.completions] == ["BreakerOpen"]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"copy": REPLICA.copy}, "Corrupt"),
        ({"blocks": (1, 0)}, "Corrupt"),
        ({"checksums": (1,)}, "Corrupt"),
        ({"sizes": (4,)}, "Corrupt"),
        ({"sizes": (4,), "checksums": (1,)}, "Corrupt"),
        ({"data": (b"a  0",)}, "Corrupt"),
        ({"checksums": (1, 2)}, "ManifestMismatch"),
        ({"data": (b"a", b"b")}, "ManifestMismatch"),
        ({"data": (), "sizes": (4, 5)}, "ManifestMismatch"),
    ],
)
def test_wrong_blocks_fail_the_attempt(changes, reason) -> None:
    ctx = make_context()
    start(ctx, ReadRoute(ROUTE))
    answer_read(ctx, **changes)
    assert list_replies(ctx) == [failed(reason)]
    assert ctx.state.counters == {"stale_routes": 1, "rotten_reads": 1, f"failed.{reason}": 1}


@pytest.mark.parametrize(
    ("reason", "step", "last_reason"),
    [
        ("StaleCopy", "seek", "AttemptsUsed"),
        ("Freeing", "seek", "AttemptsUsed"),
        ("NotVerified", "pause", "AttemptsUsed"),
        ("Corrupt", "pause", "AttemptsUsed"),
        ("TierFailed", "pause", "AttemptsUsed"),
        ("Fenced", "seek", "AttemptsUsed"),
        ("Unreachable", "pause", "Unreachable"),
        ("BreakerOpen", "pause", "BreakerOpen"),
    ],
)
def test_failed_read_uses_an_attempt(reason, step, last_reason) -> None:
    ctx = make_context(route_attempts=2)
    record = start(ctx, GET, ROUTE, hold=add_hold(ctx))
    complete(ctx, record, Refusal(reason))
    assert (record.step, record.attempt, list(ctx.state.releases)) == (step, 1, [UNPIN])
    assert (ctx.state.routes, ctx.state.exchanges) == ({}, {})
    assert record.rotten == (Refusal(reason) if reason == "Corrupt" else None)
    get.start_read(ctx, record, ROUTE)
    complete(ctx, record, Refusal(reason))
    assert list_replies(ctx) == [failed(last_reason)]
    assert last_reason == reason or "tried 2 routes" in list_replies(ctx)[0].refusal.detail


def test_route_to_a_replaced_node_is_stale() -> None:
    ctx = make_context()
    complete(ctx, start(ctx, ReadRoute(ROUTE)), Refusal("Fenced"))
    assert list_replies(ctx) == [failed("StaleCopy")]


def test_failed_copy_is_replaced_by_replica_without_using_attempt() -> None:
    ctx = make_context(near="n1")
    record = start(ctx, GET, REPLICATED, rotten=CORRUPT)
    complete(ctx, record, Refusal("Corrupt", "second"))
    assert list_sends(ctx)[1:] == [(OTHER_NODE, requests.Read(CLIENT, ANY, REPLICA.copy, (0, 1)))]
    assert (record.attempt, record.rotten, record.step) == (0, CORRUPT, "read")
    assert ctx.state.routes[GROUP].route.copy == REPLICA.copy


def test_pinned_read_does_not_fall_back_to_replica() -> None:
    ctx = make_context()
    record = add_call(ctx, PINNING, step="read", route=REPLICATED)
    complete(ctx, record, Refusal("StaleCopy"))
    assert (record.step, record.attempt, ctx.sends) == ("pin", 1, [])


def test_read_restarts_in_next_session() -> None:
    ctx = make_context()
    refusal = Refusal("SessionEnded")
    record = start(ctx, GET, ROUTE)
    complete(ctx, record, refusal)
    assert (record.step, record.put_off, ctx.state.exchanges) == ("pause", refusal, {})


@pytest.mark.parametrize(
    ("step", "reason", "rotten", "expected"),
    [
        ("read", "Forbidden", None, failed("Forbidden", False)),
        ("pin", "NoSpace", None, failed("NoSpace", False)),
        ("bring", "Forbidden", CORRUPT, failed("Forbidden", False)),
        ("seek", "Unreadable", None, failed("Unreadable", False)),
        ("seek", "Unreadable", CORRUPT, failed("Corrupt")),
        ("seek", "UnknownGroup", CORRUPT, failed("Corrupt")),
    ],
)
def test_final_refusal_reports_corruption_of_last_copy(step, reason, rotten, expected) -> None:
    ctx = make_context()
    op = GetGroup(GROUP, MovePolicy.WAIT)
    complete(ctx, add_call(ctx, op, step=step, rotten=rotten), Refusal(reason), definite=False)
    assert list_replies(ctx) == [expected]
