"""Test each step of a write: creating the group, sending blocks and handling each response."""

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import put
from pinfold.core.client.calls import BeginGroup, Done, PutDone, PutGroup, WriteBlocks
from pinfold.core.client.pacing import Breaker
from pinfold.core.client.rpc import Completion, drop_pending_request
from pinfold.core.client.state import CachedRoute, SlowWrites, Timer
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, Reason, Tier
from tests.support.client_harness import CLIENT, COPY, DIRECTORY, NODE, make_put_op, make_route
from tests.support.client_step import (
    GROUP,
    HOLD,
    NOW,
    OTHER_GROUP,
    OTHER_NODE,
    PUT,
    ROUTE,
    UNPIN,
    add_call,
    add_hold,
    failed,
    list_queued_commands,
    list_replies,
    list_sends,
    make_await,
    make_awaited,
    make_context,
    open_breaker,
)

CREATED = answers.Created(GROUP, COPY, "n1", NODE, HOLD, 5, 6)
JOINED = answers.Joined(GROUP, COPY, 6)
ENDED = requests.WriteEnded("n1", "t", COPY, ROUTE.manifest)
WRITTEN = requests.Written("n1", "t", COPY, (0,))
BEGUN = evolve(PUT, begun=CREATED)
BEGIN = BeginGroup(PUT.spec)
WRITE_BLOCKS = WriteBlocks(
    CREATED, (0, 1), PUT.checksums, (PUT.data[0], memoryview(PUT.data[1]).cast("H"))
)
LONG = make_put_op("a", 5)


def complete(ctx, record, answer, **fields) -> None:
    put.on_completion(ctx, record, Completion("c", "x", answer, term=3, revision=8, **fields))


def start_write(ctx, op=PUT, **fields):
    """Return a put whose `Create` has just been answered, with the promise token `p`."""
    add_hold(ctx)
    record = add_call(ctx, op, promise="p", **fields)
    complete(ctx, record, CREATED)
    return record


def acknowledge(ctx, record, token) -> None:
    drop_pending_request(ctx, ctx.state.exchanges[token])
    complete(ctx, record, WRITTEN)


@pytest.mark.parametrize(
    ("changes", "is_valid"),
    [({"data": ()}, True), ({"data": (b"a",)}, False), ({"checksums": (1,)}, False)],
)
def test_put_needs_one_checksum_and_buffer_per_block(changes, is_valid) -> None:
    ctx = make_context()
    put.start_put(ctx, add_call(ctx, evolve(PUT, **changes)))
    assert (list_replies(ctx), len(ctx.state.queue)) == (
        [failed("BadRequest")] * (not is_valid),
        is_valid,
    )


@pytest.mark.parametrize(("left_ms", "write_ms"), [(700, 700), (0, 1)])
@pytest.mark.parametrize(
    ("op", "promise", "beside"),
    [(evolve(PUT, beside=OTHER_GROUP), "boot.1", OTHER_GROUP), (BEGIN, "", None)],
)
def test_create_carries_caller_preferences(op, promise, beside, left_ms, write_ms) -> None:
    ctx = make_context(host="h")
    op = evolve(op, node="n1", tier=Tier.SSD, request="r", keep_pin=True)
    record = add_call(ctx, op, deadline=NOW + left_ms, avoid="n2", sleep_until=9)
    put.resume_put(ctx, record)
    assert list_queued_commands(ctx) == [
        commands.Create(
            PUT.spec, "n1", Tier.SSD, "r", write_ms, True, promise, "n2", True, "h", beside
        )
    ]
    assert (record.step, record.sleep_until, record.promise) == ("create", 0, promise)


@pytest.mark.parametrize(("node", "avoided"), [("", ("slow", "A")), ("n1", ("A",))])
def test_create_avoids_slow_and_repeatedly_failing_nodes(node, avoided) -> None:
    ctx = make_context(background_ms=400)
    state = ctx.state
    state.slow_nodes = ("slow",)
    state.slow_writes = {"slow": SlowWrites(3, NOW), "fast": SlowWrites(0, NOW)}
    state.node_names = {"a": "A", "once": "B", "long ago": "C"}
    state.breakers = {
        "a": Breaker(2, 601),
        "once": Breaker(1, NOW),
        "long ago": Breaker(2, 600),
        "unnamed": Breaker(2, NOW),
    }
    put.start_put(ctx, add_call(ctx, evolve(PUT, node=node)))
    assert list_queued_commands(ctx)[0].unreachable == avoided


@pytest.mark.parametrize("answer", [CREATED, JOINED, answers.Exists(GROUP, ROUTE, None, 6)])
def test_begin_group_returns_response_to_create(answer) -> None:
    ctx = make_context()
    complete(ctx, add_call(ctx, BEGIN), answer)
    assert (list_replies(ctx), ctx.sends) == ([Done(answer, 3, 8)], [])


@pytest.mark.parametrize(
    ("start", "bytes_max", "blocks_max", "end"),
    [(0, 6, 9, 3), (0, 5, 9, 2), (1, 99, 2, 3), (1, 99, 9, 4), (2, 1, 9, 3), (1, 5, 9, 3)],
)
def test_write_request_stays_within_both_limits(start, bytes_max, blocks_max, end) -> None:
    assert put.find_write_request_end_index((1, 2, 3, 4), start, bytes_max, blocks_max) == end


def test_created_copy_is_written_and_notification_awaited() -> None:
    ctx = make_context(peers_max=2)
    ctx.state.node_names = {"a": "A", "b": "B"}
    record = start_write(ctx, evolve(PUT, tier=Tier.SSD), cursor=2, waits=2)
    write = requests.Write(CLIENT, "boot.1", COPY, (0, 1), PUT.checksums, PUT.data, ROUTE.manifest)
    assert (list_sends(ctx), record.route) == ([(NODE, write)], evolve(ROUTE, tier=Tier.SSD))
    poll = ctx.state.exchanges["p"]
    assert (poll.message, poll.timer) == (make_await("readable", COPY, "p"), Timer(2_000))
    assert (record.step, record.hold, record.waits, record.unknown_until) == (
        "write",
        HOLD,
        0,
        3_000,
    )
    assert ctx.state.node_names == {"b": "B", NODE: "n1"}
    start_write(ctx)
    assert ctx.state.node_names == {"b": "B", NODE: "n1"}


@pytest.mark.parametrize("limit", [{"chunk_blocks_max": 2}, {"write_chunk_bytes": 8}])
def test_writes_fill_window_and_last_one_ends_the_write(limit) -> None:
    ctx = make_context(write_window=2, flight_bytes_max=500, **limit)
    manifest = make_route(LONG).manifest
    record = start_write(ctx, LONG)
    assert (len(ctx.sends), ctx.state.flights, record.unsure) == (2, {NODE: 16}, False)
    acknowledge(ctx, record, "boot.1")
    assert (ctx.state.flights, record.unsure, record.unknown_until) == ({NODE: 12}, True, 0)
    acknowledge(ctx, record, "boot.2")
    assert (len(ctx.sends), record.step) == (3, "write")
    acknowledge(ctx, record, "boot.3")
    writes = [
        requests.Write(CLIENT, token, COPY, blocks, LONG.checksums[part], LONG.data[part], seal)
        for token, blocks, part, seal in (
            ("boot.1", (0, 1), slice(2), b""),
            ("boot.2", (2, 3), slice(2, 4), b""),
            ("boot.3", (4,), slice(4, 5), manifest),
        )
    ]
    end = requests.EndWrite(CLIENT, "boot.4", COPY, manifest)
    assert (list_sends(ctx), record.step) == ([(NODE, each) for each in (*writes, end)], "end")


def test_write_stops_at_full_window_or_open_breaker() -> None:
    ctx = make_context(chunk_blocks_max=1, flight_bytes_max=4)
    record = start_write(ctx, unsure=True)
    assert (len(ctx.sends), record.cursor, record.stalled, record.unsure) == (1, 1, NODE, True)
    ctx = make_context(chunk_blocks_max=1)
    open_breaker(ctx, NODE)
    start_write(ctx)
    assert [each.answer.reason for each in ctx.completions] == ["BreakerOpen"]


def test_streamed_put_only_ends_the_write() -> None:
    ctx = make_context()
    record = add_call(ctx, BEGUN)
    put.start_put(ctx, record)
    (_, poll), end = list_sends(ctx)
    assert (poll.want, poll.copy) == ("readable", COPY)  # no notification was promised
    assert end == (NODE, requests.EndWrite(CLIENT, "boot.2", COPY, ROUTE.manifest))
    assert (record.unsure, record.promise, record.hold) == (True, "boot.1", None)


def test_streamed_put_of_existing_group_reports_its_revision() -> None:
    ctx = make_context()
    put.start_put(ctx, add_call(ctx, evolve(PUT, begun=answers.Exists(GROUP, ROUTE, None, 6))))
    assert list_replies(ctx) == [Done(PutDone(GROUP, COPY, None, False), 0, 6)]


@pytest.mark.parametrize("confirmations", [("node",), ("directory",), ("node", "directory")])
@pytest.mark.parametrize(
    ("size", "begun", "is_timed"),
    [(32_768, None, True), (32_767, None, False), (32_768, CREATED, False)],
)
def test_large_write_is_timed_until_first_confirmation(
    size, begun, is_timed, confirmations
) -> None:
    ctx = make_context()
    op = PutGroup(evolve(PUT.spec, sizes=(size,)), (1,), begun=begun)
    record = start_write(ctx, op)
    for source in confirmations:
        ctx.now += 100
        ended = evolve(ENDED, manifest=make_route(op).manifest)
        complete(ctx, record, ended if source == "node" else make_awaited("readable"))
    assert ctx.state.slow_writes == ({"n1": (1, 1_100)} if is_timed else {})


def test_ended_write_stops_resends_and_polls_sooner() -> None:
    ctx = make_context(chunk_blocks_max=1)
    record = start_write(ctx)
    complete(ctx, record, ENDED)
    assert (record.step, record.tokens, ctx.state.exchanges["p"].timer) == (
        "await",
        ("p",),
        Timer(1_250),
    )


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


@pytest.mark.parametrize("keep_pin", [False, True])
def test_readable_copy_completes_put_and_is_cached(keep_pin) -> None:
    ctx = make_context(near="n3")
    complete(ctx, start_write(ctx, evolve(PUT, keep_pin=keep_pin)), make_awaited("readable"))
    assert list_replies(ctx) == [Done(PutDone(GROUP, COPY, HOLD if keep_pin else None, True), 3, 8)]
    assert ctx.state.routes == {GROUP: CachedRoute(evolve(ROUTE, epoch=9), "n3", 3, 8)}
    assert (list(ctx.state.releases), ctx.state.exchanges) == ([UNPIN] * (not keep_pin), {})


def test_concurrent_write_is_awaited_unless_disabled() -> None:
    ctx = make_context()
    record = add_call(ctx, PUT, promise="p")
    complete(ctx, record, JOINED)
    assert (record.step, record.copy, ctx.sends) == ("join", COPY, [])
    assert ctx.state.exchanges["p"].message == make_await("readable", COPY, "p")
    ctx = make_context(wait_joined=False)
    complete(ctx, add_call(ctx, PUT), JOINED)
    assert (list_replies(ctx), ctx.state.exchanges) == ([failed("NotSealed", holder=str(COPY))], {})


@pytest.mark.parametrize(("copy", "polled"), [(COPY, COPY), (None, NO_COPY)])
def test_timed_out_poll_is_repeated_at_once(copy, polled) -> None:
    ctx = make_context()
    complete(ctx, add_call(ctx, PUT, step="join", copy=copy), make_awaited("timeout"))
    assert list_sends(ctx) == [(DIRECTORY, make_await("readable", polled))]


@pytest.mark.parametrize(("avoid", "attempt"), [("n1", 0), ("", 1)])
def test_waiting_for_own_aborted_write_uses_no_attempt(avoid, attempt) -> None:
    ctx = make_context()
    record = add_call(ctx, PUT, step="join", copy=COPY, avoid=avoid)
    complete(ctx, record, make_awaited("gone"))
    assert (record.step, record.attempt, record.copy, record.avoid) == (
        "pause",
        attempt,
        None,
        avoid,
    )


@pytest.mark.parametrize("keep_pin", [False, True])
def test_joined_group_is_pinned_or_looked_up(keep_pin) -> None:
    ctx = make_context(near="n3")
    op = evolve(PUT, keep_pin=keep_pin, request="r")
    record = add_call(ctx, op, step="join", copy=COPY, avoid="n1")
    complete(ctx, record, make_awaited("readable"))
    assert (record.step, record.copy) == ("pin" if keep_pin else "seek", None)
    assert list_queued_commands(ctx) == [commands.Pin(GROUP, request="r")] * keep_pin
    assert ctx.pending_lookups == ({} if keep_pin else {"n3": [("c", GROUP)]})


@pytest.mark.parametrize("is_equal", [False, True])
@pytest.mark.parametrize(
    ("answer", "hold"),
    [
        (ROUTE, None),
        (answers.Exists(GROUP, ROUTE, HOLD, 6), HOLD),
        (answers.Pinned(GROUP, ROUTE, HOLD, 6), HOLD),
    ],
)
def test_existing_group_must_have_equal_data(answer, hold, is_equal) -> None:
    ctx = make_context()
    op = evolve(PUT, keep_pin=True, checksums=PUT.checksums if is_equal else (1, 2))
    add_hold(ctx)
    complete(ctx, add_call(ctx, op), answer)
    done = Done(PutDone(GROUP, COPY, hold, False), 3, 8)
    assert list_replies(ctx) == [
        done if is_equal else failed("ManifestMismatch", check="manifest_equal")
    ]
    assert list(ctx.state.releases) == ([UNPIN] if hold and not is_equal else [])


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


def test_write_blocks_is_one_request() -> None:
    ctx = make_context(flight_bytes_max=8)
    record = add_call(ctx, WRITE_BLOCKS)
    second = add_call(ctx, WRITE_BLOCKS, "d")
    put.write_blocks(ctx, record)
    put.write_blocks(ctx, second)
    write = requests.Write(CLIENT, "boot.1", COPY, (0, 1), PUT.checksums, WRITE_BLOCKS.data)
    assert (list_sends(ctx), ctx.state.flights) == ([(NODE, write)], {NODE: 8})
    assert (record.step, record.unknown_until, second.stalled) == ("write", 3_000, NODE)
    put.on_write_blocks_completion(ctx, record, Completion("c", "write", WRITTEN))
    assert list_replies(ctx) == [Done(WRITTEN)]
