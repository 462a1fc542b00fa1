"""Gets that wait for a write, a move or a load from a shared store."""

from unittest.mock import ANY

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import get
from pinfold.core.client.calls import Done, GetGroup
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, MovePolicy, NodeName, Peer, Reason
from tests.support.client_gets import (
    CORRUPT,
    GET,
    PINNING,
    STORE_ROUTE,
    STORED,
    STORED_GROUP,
    complete,
    start_get_that_pins_group,
)
from tests.support.client_harness import (
    COPY,
    DIRECTORY,
    ClientHarness,
    make_blocks,
    make_pinned_response,
)
from tests.support.client_step import (
    GROUP,
    OTHER_NODE,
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


@pytest.mark.parametrize("policy", [MovePolicy.WAIT, MovePolicy.TARGET])
def test_waiting_get_pins_again_after_move(policy: MovePolicy) -> None:
    harness, pin = start_get_that_pins_group(GetGroup(STORED_GROUP, policy))
    harness.refuse_command(pin, "MoveInProgress")
    query = harness.take_message(commands.Await)
    assert (query.want, query.group) == ("settled", STORED_GROUP)
    harness.answer_query(
        query.token, answers.Awaited(STORED_GROUP, "settled", 1, 9, Reason.NONE), revision=9
    )
    harness.advance(30)
    again = harness.take_command(commands.Pin)
    assert again.sequence == 2  # retrying a refused command needs a new sequence number
    harness.answer_command(again, make_pinned_response(again, STORED))
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert isinstance(harness.replies["x"], Done)


def test_get_waits_for_unfinished_write_only_with_wait_policy() -> None:
    harness, pin = start_get_that_pins_group(GetGroup(STORED_GROUP, MovePolicy.WAIT))
    harness.refuse_command(pin, "NotSealed")
    assert harness.take_message(commands.Await).want == "readable"
    harness, pin = start_get_that_pins_group()
    harness.refuse_command(pin, "NotSealed")
    assert harness.failure_reason("x") == "NotSealed"


def test_deadline_ends_wait_for_move() -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(STORED_GROUP, MovePolicy.WAIT), timeout_ms=500)
    harness.open_session()
    harness.refuse_command(harness.take_command(commands.Pin), "MoveInProgress")
    harness.advance(500)
    assert harness.failure_reason("x") == "DeadlineReached"
    assert harness.replies["x"].definite is True


def test_get_replicates_group_from_shared_store_to_preferred_node() -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(STORED_GROUP, near=NodeName("n1")))
    harness.answer_locate(STORED, address=Peer(""))
    harness.open_session()
    # Replicating leaves the shared store's copy in place.
    replicate = harness.take_command(commands.Replicate)
    assert replicate.body == commands.Replicate(STORED_GROUP, NodeName("n1"))
    harness.answer_command(replicate, answers.ReplicaAccepted(STORED_GROUP, CopyId(0, 8, 0), 8))
    query = harness.take_message(commands.Await)
    assert (query.want, query.copy) == ("readable", CopyId(0, 8, 0))
    harness.answer_query(
        query.token, answers.Awaited(STORED_GROUP, "readable", 1, 9, Reason.NONE), revision=9
    )
    harness.advance(30)
    harness.answer_locate(STORED, copy=CopyId(0, 8, 0), revision=9)
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert isinstance(harness.replies["x"], Done)


def advance_to_next_lookup(harness):
    while harness.has_no_sent_message(commands.Locate):
        assert "x" not in harness.replies
        harness.advance(1)


@pytest.mark.parametrize("outcome", ["readable", "gone"])
def test_only_failed_loads_from_shared_store_count_as_attempts(outcome: str) -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(STORED_GROUP))
    harness.answer_locate(STORED, address=Peer(""))
    harness.open_session()
    for revision in range(8, 7 + harness.client.config.route_attempts):
        harness.answer_command(
            harness.take_command(commands.Replicate),
            answers.ReplicaAccepted(STORED_GROUP, CopyId(0, revision, 0), revision),
        )
        harness.answer_query(
            harness.take_message(commands.Await).token,
            answers.Awaited(STORED_GROUP, outcome, 1, revision, Reason.NONE),
            revision=revision,
        )
        if outcome == "readable":
            harness.answer_locate(STORED, address=Peer(""), revision=revision)
        advance_to_next_lookup(harness)
        harness.answer_locate(STORED, address=Peer(""), revision=revision)
    if outcome == "gone":
        assert harness.failure_reason("x") == "AttemptsUsed"
    else:
        assert harness.take_command(commands.Replicate).body.group == STORED_GROUP


@pytest.mark.parametrize("loadable", [False, True])
@pytest.mark.parametrize("is_evicted_after_lookup", [False, True])
def test_get_backs_off_while_its_new_replicas_are_evicted(loadable, is_evicted_after_lookup):
    harness = ClientHarness()
    harness.call("x", GetGroup(STORED_GROUP), timeout_ms=60_000)
    began = harness.now
    loads = 8
    for revision in range(8, 8 + loads):
        harness.answer_locate(STORED, address=Peer(""), revision=revision, loadable=loadable)
        if not loadable:
            if revision == 8:
                harness.open_session(lease_ms=600_000)
            accepted = answers.ReplicaAccepted(STORED_GROUP, COPY, revision)
            harness.answer_command(harness.take_command(commands.Replicate), accepted)
        query = harness.take_message(commands.Await)
        loaded = answers.Awaited(STORED_GROUP, query.want, 1, revision, Reason.NONE)
        harness.answer_query(query.token, loaded, revision=revision)
        if is_evicted_after_lookup:
            harness.answer_locate(STORED, revision=revision)
            harness.refuse_node_request(harness.take_message(requests.Read), "StaleCopy")
        harness.answer_locate(STORED, address=Peer(""), revision=revision, loadable=loadable)
        assert not harness.sent
        advance_to_next_lookup(harness)
    assert harness.now - began > loads * harness.client.config.backoff_ms


def test_pin_on_shared_store_copy_is_released_before_loading_to_node() -> None:
    harness, pin = start_get_that_pins_group()
    harness.answer_command(pin, make_pinned_response(pin, STORED, address=Peer("")))
    assert (
        harness.take_command(commands.Unpin).sequence
        < harness.take_command(commands.Replicate).sequence
    )


def test_load_from_shared_store_keeps_retrying_while_node_is_full() -> None:
    """A `NoSpace` refusal does not count as an attempt, so the get retries until its deadline."""
    harness = ClientHarness(route_attempts=2)
    harness.call("x", GetGroup(STORED_GROUP, near=NodeName("n1")))
    for attempt in range(6):
        harness.answer_locate(STORED, address=Peer(""))
        if not attempt:
            harness.open_session()
        harness.refuse_command(
            harness.take_command(commands.Replicate), "NoSpace", retry_after_ms=20
        )
        harness.advance(1_000)
    assert "x" not in harness.replies


def test_directory_picks_node_for_store_load_if_client_prefers_none() -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(STORED_GROUP))
    harness.answer_locate(STORED, address=Peer(""))
    harness.open_session()
    replicate = harness.take_command(commands.Replicate)
    assert replicate.body == commands.Replicate(STORED_GROUP, NodeName(""))
    harness.refuse_command(replicate, "NodeNotReady")
    harness.advance(1_000)
    harness.answer_locate(STORED)
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert harness.replies["x"].value.data == STORED.data, (
        "NodeNotReady must be retried, as it is for a put"
    )


@pytest.mark.parametrize(
    ("loadable", "attempt", "step"),
    [(True, 1, "load"), (True, 2, "bring"), (False, 0, "bring"), (True, 3, "seek")],
)
def test_stored_group_is_loaded_then_replicated_then_given_up(loadable, attempt, step) -> None:
    ctx = make_context(near="n3")
    record = add_call(ctx, PINNING, step="seek", attempt=attempt)
    route = evolve(STORE_ROUTE, loadable=loadable)
    complete(ctx, record, answers.Pinned(GROUP, route, add_hold(ctx), 6))
    assert (record.step, list(ctx.state.releases)) == (step, [UNPIN])
    assert list_sends(ctx) == [(DIRECTORY, make_await("loaded", node="n3"))] * (step == "load")
    assert list_queued_commands(ctx) == [commands.Replicate(GROUP, "n3")] * (step == "bring")
    assert list_replies(ctx) == [failed("AttemptsUsed")] * (step == "seek")


@pytest.mark.parametrize(("calls", "slice_ms"), [(31, 1_000), (32, 2_000), (33, 2_000)])
def test_load_is_polled_less_often_by_many_calls(calls, slice_ms) -> None:
    ctx = make_context()
    for number in range(calls - 1):
        add_call(ctx, GET, str(number))
    complete(ctx, add_call(ctx, GET, step="load"), make_awaited("timeout"))
    assert list_sends(ctx) == [(DIRECTORY, make_await("loaded", timeout_ms=slice_ms))]


def test_accepted_replica_is_awaited_and_uses_an_attempt() -> None:
    ctx = make_context()
    record = add_call(ctx, GET, step="bring", attempt=1)
    complete(ctx, record, answers.ReplicaAccepted(GROUP, COPY, 6))
    assert (record.step, record.attempt) == ("await", 2)
    assert list_sends(ctx) == [(DIRECTORY, make_await("readable", COPY))]


@pytest.mark.parametrize(
    ("step", "answer", "copy", "rotten", "expected"),
    [
        ("await", make_awaited("readable"), COPY, None, ("seek", 0)),
        ("await", make_awaited("readable"), COPY, CORRUPT, ("seek", 2)),
        ("await", make_awaited("readable"), NO_COPY, None, ("pause", 2)),
        ("await", make_awaited("gone"), COPY, None, ("pause", 2)),
        ("load", make_awaited("loaded"), NO_COPY, None, ("seek", 0)),
        ("load", make_awaited("loaded"), NO_COPY, CORRUPT, ("seek", 3)),
        ("load", make_awaited("gone"), NO_COPY, None, ("seek", 3)),
        ("load", make_awaited("timeout"), NO_COPY, None, ("load", 2)),
    ],
)
def test_successful_load_resets_attempts_unless_corrupt(step, answer, copy, rotten, expected):
    ctx = make_context()
    record = add_call(ctx, GET, step=step, attempt=2, rotten=rotten)
    complete(ctx, record, answer, message=make_await("readable", copy))
    assert (record.step, record.attempt) == expected


@pytest.mark.parametrize("policy", MovePolicy)
@pytest.mark.parametrize("step", ["pin", "bring"])
@pytest.mark.parametrize(
    ("reason", "want"), [("MoveInProgress", "settled"), ("NotSealed", "readable")]
)
def test_only_waiting_policies_wait_for_move_or_write(policy, step, reason, want) -> None:
    ctx = make_context()
    complete(ctx, add_call(ctx, GetGroup(GROUP, policy), step=step), Refusal(reason))
    waits = policy.name in ("WAIT", "TARGET") or (step, want) == ("bring", "settled")
    expected = ([(DIRECTORY, make_await(want))], []) if waits else ([], [failed(reason)])
    assert (list_sends(ctx), list_replies(ctx)) == expected


@pytest.mark.parametrize(
    "reason", ["AlreadyThere", "Pinned", "NoSpace", "NodeNotReady", "MoveTooSoon"]
)
def test_temporarily_refused_replica_is_requested_again(reason) -> None:
    ctx = make_context()
    refusal = Refusal(reason, retry_after_ms=500)
    record = add_call(ctx, GET, step="bring")
    complete(ctx, record, refusal)
    put_off = Refusal("DeadlineReached", ANY) if reason == "AlreadyThere" else refusal
    assert (record.sleep_until, record.put_off, record.attempt) == (1_500, put_off, 0)
    get.resume_get(ctx, record)
    assert (record.step, record.sleep_until) == ("seek", 0)


def test_read_of_a_stored_run_fails_at_once_if_no_node_can_load_it() -> None:
    """The load that has started the read then retries each chunk."""
    ctx = make_context()
    complete(ctx, add_call(ctx, GET, step="seek", positions=(0, 1)), STORE_ROUTE)
    assert (list_replies(ctx), list_queued_commands(ctx)) == ([failed("StaleCopy")], [])


def test_unreachable_relay_counts_as_a_failed_load() -> None:
    ctx = make_context()
    ctx.state.unreachable = frozenset([OTHER_NODE])
    record = add_call(ctx, GET, step="load", route=STORE_ROUTE)
    complete(ctx, record, evolve(make_awaited("relayed"), relay=OTHER_NODE))
    assert (record.step, record.attempt) == ("seek", 1)
    assert OTHER_NODE not in dict(list_sends(ctx))
