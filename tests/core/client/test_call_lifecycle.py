"""Test the steps common to all calls: finishing, expiring, cancelling, pausing and polling."""

from unittest.mock import ANY

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import call_lifecycle
from pinfold.core.client.calls import Do, Done, Failed, GetGroup, ReadRoute
from pinfold.core.client.rpc import Completion
from pinfold.core.client.sequencing import queue_command
from pinfold.core.client.state import CallRecord, Degradation, Timer
from pinfold.core.errors import Refusal
from pinfold.core.ids import Reason, State, why_unreadable
from pinfold.core.waits import WaitCondition
from tests.support.client_harness import CLIENT, COPY, DIRECTORY, NODE
from tests.support.client_step import (
    GROUP,
    NOW,
    PIN,
    PUT,
    ROUTE,
    UNPIN,
    add_call,
    add_command,
    add_hold,
    add_request,
    failed,
    list_replies,
    list_sends,
    make_await,
    make_context,
)

NO_SPACE = Refusal("NoSpace")
THROTTLING = Refusal("RateLimited")


def test_release_frees_everything_that_call_uses() -> None:
    ctx = make_context()
    fields = {"sought": "s", "promise": "p", "sleep_until": 9, "parts": (1,)}
    record = add_call(ctx, PUT, hold=add_hold(ctx), writing=NODE, copy=COPY, **fields)
    add_request(ctx, owner="c")
    queue_command(ctx, "c", "pin", PIN)
    add_command(ctx, ("c", PIN))
    call_lifecycle.wait_for_send_window(ctx, record, NODE)
    assert (record.stalled, ctx.state.stalled) == (NODE, {NODE: {"c": None}})
    assert call_lifecycle.release_call_resources(ctx, record) == CallRecord("c", PUT, NOW, 11_000)
    assert list_sends(ctx) == [
        (
            DIRECTORY,
            commands.Command(CLIENT, 7, 1, 1, commands.Cancel(), by_run=True),
        ),
        (NODE, requests.AbortWrite(CLIENT, "boot.1", COPY)),
    ]
    state = ctx.state
    assert (list(state.exchanges), list(state.releases)) == (["boot.1"], [UNPIN])
    assert (list(state.queue), state.stalled) == ([], {})


@pytest.mark.parametrize("fields", [{"writing": NODE}, {"copy": COPY}])
def test_release_aborts_only_own_write(fields) -> None:
    ctx = make_context()
    call_lifecycle.release_call_resources(ctx, add_call(ctx, PUT, **fields))
    assert ctx.sends == []


@pytest.mark.parametrize(("puts", "admitted"), [(32, []), (33, ["32"]), (35, ["32"])])
def test_finished_replication_admits_next_put(puts, admitted) -> None:
    ctx = make_context()
    ctx.state.replicating = dict.fromkeys(map(str, range(puts)))
    call_lifecycle.finish_call(ctx, add_call(ctx, PUT, "0", stored=Done(1)), Done(1))
    assert list(ctx.completions) == [Completion(call, "admitted", None) for call in admitted]
    assert (ctx.state.calls, ctx.state.counters, list_replies(ctx)) == ({}, {}, [Done(1)])


@pytest.mark.parametrize(
    ("reason", "definite", "unsure", "expected"),
    [
        ("NoSpace", None, False, True),
        ("NoSpace", False, False, False),
        ("NoSpace", True, True, False),
        ("TierFailed", None, False, False),
        ("TierFailed", True, False, True),
    ],
)
def test_failure_is_definite_only_if_nothing_is_unsure(reason, definite, unsure, expected) -> None:
    ctx = make_context()
    call_lifecycle.fail_call(ctx, add_call(ctx, PUT, unsure=unsure), Refusal(reason), definite)
    assert (list_replies(ctx), ctx.state.counters) == (
        [failed(reason, expected)],
        {f"failed.{reason}": 1},
    )


def test_unreadable_group_is_recomputed_only_for_reads() -> None:
    ctx = make_context(degradation=Degradation.RECOMPUTE)
    refusal = Refusal("Unreadable")
    for op, action in ((GetGroup(GROUP), "recompute"), (ReadRoute(ROUTE), "recompute"), (PUT, "")):
        assert call_lifecycle.make_failure(ctx, op, refusal, True) == Failed(refusal, True, action)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"step": "pause", "put_off": NO_SPACE}, failed("NoSpace")),
        ({"step": "pause", "put_off": Refusal("SessionEnded")}, failed("SessionEnded")),
        ({"step": "seek", "put_off": THROTTLING}, failed("RateLimited")),
        ({"step": "seek", "put_off": NO_SPACE}, failed("DeadlineReached")),
        ({"step": "pause"}, failed("DeadlineReached")),
        ({"step": "pause", "put_off": NO_SPACE, "writing": NODE}, failed("DeadlineReached", False)),
    ],
)
def test_expired_call_reports_what_held_it_up(fields, expected) -> None:
    ctx = make_context()
    call_lifecycle.expire_call(ctx, add_call(ctx, PUT, **fields))
    assert list_replies(ctx) == [expected]


@pytest.mark.parametrize(("term", "hint"), [(0, "from d0, d1"), (1, "in step seek")])
def test_timeout_names_directories_that_never_responded(term, hint) -> None:
    ctx = make_context(directories=("d0", "d1"))
    ctx.state.term = term
    call_lifecycle.expire_call(ctx, add_call(ctx, PUT, step="seek"))
    assert list_replies(ctx)[0].refusal.detail.endswith(hint)


@pytest.mark.parametrize(
    ("unsure", "expected"), [(False, failed("Cancelled")), (True, failed("DeadlineReached", False))]
)
def test_cancelled_call_is_answered_once(unsure, expected) -> None:
    ctx = make_context()
    add_call(ctx, Do(PIN), unsure=unsure)
    call_lifecycle.cancel_call(ctx, "c")
    call_lifecycle.cancel_call(ctx, "c")
    assert list_replies(ctx) == [expected]


@pytest.mark.parametrize(("after_ms", "until"), [(0, 1_102), (500, 1_500)])
def test_pause_lasts_for_backoff_or_requested_time(after_ms, until) -> None:
    ctx = make_context()
    record = add_call(ctx, PUT, waits=2)
    call_lifecycle.pause_call(ctx, record, after_ms, NO_SPACE)
    assert (record.step, record.waits, record.put_off) == ("pause", 3, NO_SPACE)
    assert record.sleep_until == ctx.state.alarm == until


@pytest.mark.parametrize(("left_ms", "slice_ms"), [(9_000, 2_000), (300, 300), (0, 1)])
def test_long_poll_ends_by_deadline(left_ms, slice_ms) -> None:
    ctx = make_context()
    record = add_call(ctx, PUT, deadline=NOW + left_ms)
    want = WaitCondition.SETTLED
    call_lifecycle.long_poll_for_copy_condition(ctx, record, want, GROUP, COPY, node="n1", slices=2)
    assert list_sends(ctx) == [
        (DIRECTORY, make_await("settled", COPY, node="n1", timeout_ms=slice_ms))
    ]
    timer = ctx.state.exchanges[record.promise].timer
    assert timer == Timer(NOW + 250 + slice_ms, 1, True)


@pytest.mark.parametrize(
    ("answer", "refusal"),
    [
        (NO_SPACE, NO_SPACE),
        (answers.Refused(NO_SPACE), NO_SPACE),
        (requests.NodeRefused("n1", "t", COPY, NO_SPACE), NO_SPACE),
        (answers.Missing(GROUP, -1, Reason.NONE), Refusal("UnknownGroup", check="known")),
        (
            answers.Missing(GROUP, State.WRITING, Reason.NONE),
            Refusal("NotSealed", check="readable"),
        ),
        (
            answers.Missing(GROUP, State.EVICTED, Reason.LOST),
            Refusal("Unreadable", why_unreadable(State.EVICTED, Reason.LOST), check="readable"),
        ),
        (ROUTE, Refusal("BadRequest", ANY)),
    ],
)
def test_refusal_is_extracted_from_any_response(answer, refusal) -> None:
    assert call_lifecycle.extract_refusal(answer) == refusal
