"""The last phase of a put with several copies, after each response of the directory."""

import pytest
from attrs import evolve

from pinfold.core import answers, commands
from pinfold.core.client import redundancy
from pinfold.core.client.calls import Done, Failed, PutDone
from pinfold.core.client.rpc import Completion, StepContext
from pinfold.core.client.session import SESSION_CLOSED
from pinfold.core.client.state import CallRecord, HoldInfo, QueuedCommand, make_initial_state
from pinfold.core.errors import Refusal
from pinfold.core.ids import HoldId, HoldKind, Reason
from tests.support.client_harness import CLIENT, COPY, make_config, make_put_op

PUT = make_put_op("p", copies=3)
GROUP = PUT.spec.group
HOLD = HoldId(7, 1, 0)
NOW = 1_000
REQUEST = QueuedCommand("x", "replicate", commands.Replicate(GROUP, "", copies=3))


def start_replication(hold=HOLD, others=0):
    """Return a step in which the put has become readable, behind `others` replicating puts."""
    config = make_config()
    ctx = StepContext(make_initial_state(config), config, NOW)
    ctx.state.replicating = dict.fromkeys(range(others))
    ctx.state.holds[HOLD] = HoldInfo(HoldKind.PIN, "")
    record = ctx.state.calls["x"] = CallRecord("x", PUT, 0, 9_000, waits=4, sleep_until=5)
    redundancy.start_replication(ctx, record, Done(PutDone(GROUP, COPY, hold, True), 1, 6))
    return ctx, record


def complete(answer, hold=HOLD):
    ctx, record = start_replication(hold)
    ctx.state.queue.clear()
    record.queued = False
    redundancy.on_completion(ctx, record, record.stored, Completion("x", "replicate", answer))
    return ctx, record


@pytest.mark.parametrize(("others", "step"), [(31, "replicate"), (32, "await copies")])
def test_put_behind_32_others_requests_its_replica_once_admitted(others, step):
    ctx, record = start_replication(others=others)
    stored = Done(PutDone(GROUP, COPY, HOLD, True), 1, 6)
    expected = CallRecord("x", PUT, 0, 9_000, step, hold=HOLD, unsure=True, stored=stored)
    assert record == evolve(expected, queued=others < 32)
    assert list(ctx.state.replicating) == [*range(others), "x"]
    for _ in range(2):
        redundancy.on_completion(ctx, record, stored, Completion("x", "admitted", None))
    assert list(ctx.state.queue) == [REQUEST]
    assert record == evolve(expected, step="replicate", queued=True)


def test_put_with_enough_copies_returns_its_pin():
    ctx, record = complete(answers.ReplicaAccepted(GROUP, COPY, 7, enough=True))
    assert [reply.message for reply in ctx.replies] == [record.stored]
    assert (list(ctx.state.holds), list(ctx.state.releases)) == ([HOLD], [])


def test_put_waits_until_the_started_replica_is_readable():
    ctx, _ = complete(answers.ReplicaAccepted(GROUP, COPY, 7))
    assert [send.message for send in ctx.sends] == [
        commands.Await(CLIENT, "boot.1", "readable", GROUP, COPY, timeout_ms=1_000)
    ]


@pytest.mark.parametrize("outcome", ["readable", "timeout", "gone"])
def test_next_request_is_delayed_only_after_a_failed_replica(outcome):
    ctx, record = complete(answers.Awaited(GROUP, outcome, 1, 5, Reason.NONE))
    if outcome == "gone":
        assert (record.step, list(ctx.state.queue)) == ("pause", [])
        redundancy.request_replica(ctx, record)
    assert (record.step, record.sleep_until, list(ctx.state.queue)) == ("replicate", 0, [REQUEST])


@pytest.mark.parametrize(
    ("refusal", "hold", "cause", "is_retried"),
    [
        (Refusal("NoSpace", "full"), HOLD, "full", True),
        (Refusal("MoveInProgress", "moving"), HOLD, "moving", True),
        (Refusal("SessionEnded", "expired"), None, "expired", True),
        (Refusal("SessionEnded", "expired"), HOLD, "expired", False),
        (Refusal("AlreadyThere"), None, "the directory must be upgraded first", False),
        (Refusal("UnknownGroup"), HOLD, "it was evicted or lost in the meantime", False),
    ],
)
def test_refused_replica_is_retried_or_fails_the_put(refusal, hold, cause, is_retried):
    refusal = evolve(refusal, retry_after_ms=500)
    ctx, record = complete(answers.Refused(refusal, 7), hold)
    reported = evolve(refusal, detail=f"the group was stored, but not all its copies: {cause}")
    if is_retried:
        assert (record.sleep_until, record.put_off, ctx.replies) == (NOW + 500, reported, [])
    else:
        assert [reply.message for reply in ctx.replies] == [Failed(reported, definite=False)]
        assert list(ctx.state.releases) == ([commands.Unpin(HOLD)] if hold else [])


def test_put_is_not_retried_after_its_client_closed_the_session():
    ctx, _ = complete(SESSION_CLOSED, None)
    assert [reply.message.refusal.reason for reply in ctx.replies] == ["SessionEnded"]
