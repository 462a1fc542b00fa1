"""Puts of a group that exists, or that another client is writing."""

import pytest

from pinfold.core import answers, commands
from pinfold.core.client import put
from pinfold.core.client.calls import Done, PutDone, PutGroup
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY
from tests.support.client_harness import (
    COPY,
    DIRECTORY,
    make_hold_id,
    make_pinned_response,
    make_put_op,
    make_route,
)
from tests.support.client_puts import (
    JOINED,
    LONG_GROUP,
    LONG_PUT,
    accept_create,
    acknowledge_write,
    complete,
    notify_write_outcome,
    start_put,
)
from tests.support.client_step import (
    GROUP,
    HOLD,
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
)

OTHER_BYTES = PutGroup(LONG_PUT.spec, (7, 8, 9))


def test_put_skips_write_if_group_exists() -> None:
    harness, create = start_put()
    harness.answer_command(
        create, answers.Exists(LONG_GROUP, make_route(LONG_PUT), make_hold_id(create), 6)
    )
    assert harness.replies["x"].value == PutDone(LONG_GROUP, COPY, None, False)
    assert harness.take_command(commands.Unpin).body.hold == make_hold_id(create)


def test_put_of_different_bytes_under_same_key_is_refused() -> None:
    harness, create = start_put(make_put_op("p", blocks=3, keep_pin=True))
    harness.answer_command(
        create, answers.Exists(LONG_GROUP, make_route(OTHER_BYTES), make_hold_id(create), 6)
    )
    assert (harness.failure_reason("x"), harness.replies["x"].definite) == (
        "ManifestMismatch",
        True,
    )
    assert "evict the group first" in str(harness.replies["x"].refusal)
    assert harness.take_command(commands.Unpin).body.hold == make_hold_id(create)


def test_put_is_refused_if_concurrent_writer_stores_different_bytes() -> None:
    harness, create = start_put()
    harness.answer_command(create, answers.Joined(LONG_GROUP, COPY, 6))
    notify_write_outcome(harness, create)
    harness.answer_locate(OTHER_BYTES, revision=9)
    assert harness.failure_reason("x") == "ManifestMismatch"


def test_put_waits_for_concurrent_writer_and_compares_manifests() -> None:
    harness, create = start_put()
    harness.answer_command(create, answers.Joined(LONG_GROUP, COPY, 6))
    notify_write_outcome(harness, create)
    harness.answer_locate(LONG_PUT, revision=9)
    assert harness.replies["x"].value == PutDone(LONG_GROUP, COPY, None, False)


def test_put_with_keep_pin_pins_group_written_by_concurrent_writer() -> None:
    harness, create = start_put(make_put_op("p", blocks=3, keep_pin=True))
    harness.answer_command(create, answers.Joined(LONG_GROUP, COPY, 6))
    notify_write_outcome(harness, create)
    pin = harness.take_command(commands.Pin)
    harness.answer_command(pin, make_pinned_response(pin, LONG_PUT))
    assert harness.replies["x"].value == PutDone(LONG_GROUP, COPY, make_hold_id(pin), False)


def test_waiting_put_writes_group_itself_when_other_writer_aborts() -> None:
    harness, create = start_put()
    harness.answer_command(create, answers.Joined(LONG_GROUP, COPY, 6))
    notify_write_outcome(harness, create, "gone")
    harness.advance(50)
    again = harness.take_command(commands.Create)
    assert again.sequence == 2
    accept_create(harness, again)
    acknowledge_write(harness)
    notify_write_outcome(harness, again, revision=10)
    assert harness.replies["x"].value.created


def test_put_that_may_not_wait_fails_while_another_writer_is_active() -> None:
    harness, create = start_put(wait_joined=False)
    harness.answer_command(create, answers.Joined(LONG_GROUP, COPY, 6))
    assert (harness.failure_reason("x"), harness.replies["x"].refusal.holder) == (
        "NotSealed",
        str(COPY),
    )


def test_streamed_put_of_existing_group_reports_its_revision() -> None:
    ctx = make_context()
    put.start_put(ctx, add_call(ctx, evolve(PUT, begun=answers.Exists(GROUP, ROUTE, None, 6))))
    assert list_replies(ctx) == [Done(PutDone(GROUP, COPY, None, False), 0, 6)]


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
