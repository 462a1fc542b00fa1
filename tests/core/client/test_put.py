"""How a put creates its group, sends its blocks and ends its write."""

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import put
from pinfold.core.client.calls import Done, GetGroup, PutDone, PutGroup
from pinfold.core.client.put import find_write_request_end_index
from pinfold.core.client.rpc import Completion, drop_pending_request
from pinfold.core.client.state import CachedRoute, Timer
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Tier
from tests.support.client_harness import (
    CLIENT,
    COPY,
    NODE,
    ClientHarness,
    make_hold_id,
    make_put_op,
    make_route,
)
from tests.support.client_puts import (
    BEGIN,
    BEGUN,
    CREATED,
    ENDED,
    JOINED,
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
    GROUP,
    HOLD,
    NOW,
    OTHER_GROUP,
    PUT,
    ROUTE,
    UNPIN,
    add_call,
    failed,
    list_queued_commands,
    list_replies,
    list_sends,
    make_await,
    make_awaited,
    make_context,
    open_breaker,
)

WRITTEN = requests.Written("n1", "t", COPY, (0,))
LONG = make_put_op("a", 5)


def test_put_creates_writes_and_completes() -> None:
    harness, create = start_put(make_put_op("p", blocks=3, node=N1, tier=Tier.SSD, request="r"))
    assert (create.body.node, create.body.tier, create.body.request, create.body.pin) == (
        N1,
        Tier.SSD,
        "r",
        False,
    )
    assert create.body.write_ms == 10_000
    accept_create(harness, create)
    write = acknowledge_write(harness)
    assert (write.copy, write.blocks, write.checksums, write.data) == (
        COPY,
        (0, 1, 2),
        LONG_PUT.checksums,
        LONG_PUT.data,
    )
    notify_write_outcome(harness, create)
    assert harness.replies["x"] == Done(PutDone(LONG_GROUP, COPY, None, True), 1, 9)
    assert not harness.client.state.exchanges
    assert not harness.client.state.numbers
    harness.call("y", GetGroup(LONG_GROUP))  # the route is cached
    assert harness.take_message(requests.Read).copy == COPY


def test_put_completes_if_directory_responds_before_node() -> None:
    harness, create = start_put()
    accept_create(harness, create)
    notify_write_outcome(harness, create)
    assert harness.replies["x"].value.created
    acknowledge_write(harness)
    assert harness.has_no_sent_message(requests.AbortWrite)


def test_put_with_keep_pin_returns_hold_to_caller() -> None:
    harness, create = start_put(make_put_op("p", blocks=3, keep_pin=True))
    accept_create(harness, create)
    acknowledge_write(harness)
    notify_write_outcome(harness, create)
    assert harness.replies["x"].value.hold == make_hold_id(create)
    assert harness.has_no_sent_message(commands.Unpin)


def test_write_requests_are_filled_to_size_limit_and_pipelined() -> None:
    harness, create = start_put(write_chunk_bytes=8, write_window=1)
    accept_create(harness, create)
    first = acknowledge_write(harness)
    assert (first.blocks, first.manifest) == ((0, 1), b"")
    assert acknowledge_write(harness).blocks == (2,)
    notify_write_outcome(harness, create)
    assert harness.replies["x"].value.created


def test_client_sends_end_write_if_last_chunk_arrives_early() -> None:
    """If the final chunk overtakes another, the client ends the write with `EndWrite`."""
    harness, create = start_put(write_chunk_bytes=8)
    accept_create(harness, create)
    first, last = harness.take_message(requests.Write), harness.take_message(requests.Write)
    harness.step(requests.Written(N1, last.token, last.copy, last.blocks))
    assert harness.has_no_sent_message(requests.EndWrite)
    harness.step(requests.Written(N1, first.token, first.copy, first.blocks))
    end = harness.take_message(requests.EndWrite)
    harness.step(requests.WriteEnded(N1, end.token, end.copy, end.manifest))
    notify_write_outcome(harness, create)
    assert harness.replies["x"].value.created


def test_unacknowledged_write_request_is_not_resent_once_write_ends() -> None:
    """A resent chunk could find the copy already sealed, moved or evicted."""
    harness, create = start_put(write_chunk_bytes=8)
    accept_create(harness, create)
    first, last = harness.take_message(requests.Write), harness.take_message(requests.Write)
    harness.step(requests.WriteEnded(N1, last.token, last.copy, last.manifest))
    harness.step(requests.NodeRefused(N1, first.token, first.copy, Refusal("StaleCopy")))
    harness.advance(harness.client.config.node_attempt_ms)
    assert harness.has_no_sent_message(requests.Write)
    notify_write_outcome(harness, create)
    assert harness.replies["x"].value.created


def test_bytes_in_flight_to_node_stay_within_limit() -> None:
    harness = ClientHarness(flight_bytes_max=12, write_chunk_bytes=4)
    others = [make_put_op(name, blocks=2) for name in ("a", "b", "c")]
    for call, op in enumerate(others):
        harness.call(call, op)
    harness.open_session()
    batch = harness.take_command(commands.Batch)
    assert [item.spec for item in batch.body.items] == [op.spec for op in others]
    items = [
        answers.Created(op.spec.group, CopyId(0, 5, index), N1, NODE, None, 5, 5)
        for index, op in enumerate(others)
    ]
    harness.answer_command(batch, answers.BatchAnswer(tuple(items), 5))
    writes = [message for _, message in harness.sent if isinstance(message, requests.Write)]
    assert len(writes) == 3
    harness.sent.clear()
    harness.step(requests.Written(N1, writes[0].token, writes[0].copy, writes[0].blocks))
    assert len([message for _, message in harness.sent if isinstance(message, requests.Write)]) == 1
    for call in range(3):
        harness.cancel(call)
    assert not harness.client.state.flights
    assert not harness.client.state.stalled


def test_write_requests_respect_byte_and_block_limits() -> None:
    assert find_write_request_end_index((4, 4, 4), 0, 8, 99) == 2
    assert find_write_request_end_index((4, 4, 4), 2, 8, 99) == 3
    assert find_write_request_end_index((400, 4), 0, 8, 99) == 1
    assert find_write_request_end_index((1,) * 10, 3, 8, 2) == 5


def test_put_may_omit_payload() -> None:
    harness, create = start_put(PutGroup(LONG_PUT.spec, LONG_PUT.checksums))
    accept_create(harness, create)
    assert acknowledge_write(harness).data == ()


def test_put_with_wrong_checksum_count_is_refused_locally() -> None:
    harness = ClientHarness()
    harness.call("x", PutGroup(LONG_PUT.spec, (1, 2)))
    assert harness.failure_reason("x") == "BadRequest"
    assert not harness.sent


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


@pytest.mark.parametrize("keep_pin", [False, True])
def test_readable_copy_completes_put_and_is_cached(keep_pin) -> None:
    ctx = make_context(near="n3")
    complete(ctx, start_write(ctx, evolve(PUT, keep_pin=keep_pin)), make_awaited("readable"))
    assert list_replies(ctx) == [Done(PutDone(GROUP, COPY, HOLD if keep_pin else None, True), 3, 8)]
    assert ctx.state.routes == {GROUP: CachedRoute(evolve(ROUTE, epoch=9), "n3", 3, 8)}
    assert (list(ctx.state.releases), ctx.state.exchanges) == ([UNPIN] * (not keep_pin), {})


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
