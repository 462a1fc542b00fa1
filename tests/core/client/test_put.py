"""Test `PutGroup`: concurrent writers, chunking, ending a write, and failure handling."""

from typing import Any

import pytest

from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core import requests as requests
from pinfold.core.client.calls import (
    BeginGroup,
    Done,
    Failed,
    GetGroup,
    LinkReport,
    PutDone,
    PutGroup,
)
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.client.put import find_write_request_end_index
from pinfold.core.errors import Refusal
from pinfold.core.events import PeerUnreachable
from pinfold.core.evolve import evolve
from pinfold.core.ids import COPIES_MAX, CopyId, NodeName, Reason, State, Tier
from tests.support.client_harness import (
    COPY,
    NODE,
    ClientHarness,
    make_hold_id,
    make_pinned_response,
    make_put_op,
    make_route,
    manifest_of,
)

PUT = make_put_op("p", blocks=3)
OTHER_BYTES = PutGroup(PUT.spec, (7, 8, 9))
GROUP = PUT.spec.group
N1 = NodeName("n1")


def start_put(op: PutGroup = PUT, **changes: Any) -> tuple[ClientHarness, commands.Command]:
    """Start a put, and return the harness and the `Create` command."""
    harness = ClientHarness(**changes)
    harness.call("x", op)
    harness.open_session()
    return harness, harness.take_command(commands.Create)


def accept_create(harness: ClientHarness, create: commands.Command) -> None:
    harness.answer_command(
        create,
        answers.Created(
            GROUP, COPY, N1, NODE, make_hold_id(create) if create.body.pin else None, 5, 5
        ),
    )


def acknowledge_write(harness: ClientHarness) -> requests.Write:
    """Acknowledge the next `Write` and return it. The last chunk also ends the write."""
    write: requests.Write = harness.take_message(requests.Write)
    if write.manifest:
        assert write.manifest == manifest_of(PUT)
        harness.step(requests.WriteEnded(N1, write.token, write.copy, write.manifest))
    else:
        harness.step(requests.Written(N1, write.token, write.copy, write.blocks))
    return write


def notify_write_outcome(
    harness: ClientHarness, create: commands.Command, outcome: str = "readable", revision: int = 9
) -> None:
    """Send the directory's notification that the copy reserved by `create` is readable or gone."""
    harness.answer_query(
        create.body.promise, answers.Awaited(GROUP, outcome, 1, 5, Reason.NONE), revision=revision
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
        harness.answer_command(unpin, answers.Released(GROUP, unpin.body.hold, 8))
    assert not harness.client.state.holds
    assert not harness.client.state.exchanges
    harness.sent.clear()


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
        PUT.checksums,
        PUT.data,
    )
    notify_write_outcome(harness, create)
    assert harness.replies["x"] == Done(PutDone(GROUP, COPY, None, True), 1, 9)
    assert not harness.client.state.exchanges
    assert not harness.client.state.numbers
    harness.call("y", GetGroup(GROUP))  # the route is cached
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
    harness, create = start_put(PutGroup(PUT.spec, PUT.checksums))
    accept_create(harness, create)
    assert acknowledge_write(harness).data == ()


def test_put_with_wrong_checksum_count_is_refused_locally() -> None:
    harness = ClientHarness()
    harness.call("x", PutGroup(PUT.spec, (1, 2)))
    assert harness.failure_reason("x") == "BadRequest"
    assert not harness.sent


def test_put_skips_write_if_group_exists() -> None:
    harness, create = start_put()
    harness.answer_command(create, answers.Exists(GROUP, make_route(PUT), make_hold_id(create), 6))
    assert harness.replies["x"].value == PutDone(GROUP, COPY, None, False)
    assert harness.take_command(commands.Unpin).body.hold == make_hold_id(create)


def test_put_of_different_bytes_under_same_key_is_refused() -> None:
    harness, create = start_put(make_put_op("p", blocks=3, keep_pin=True))
    harness.answer_command(
        create, answers.Exists(GROUP, make_route(OTHER_BYTES), make_hold_id(create), 6)
    )
    assert (harness.failure_reason("x"), harness.replies["x"].definite) == (
        "ManifestMismatch",
        True,
    )
    assert "evict the group first" in str(harness.replies["x"].refusal)
    assert harness.take_command(commands.Unpin).body.hold == make_hold_id(create)


def test_put_is_refused_if_concurrent_writer_stores_different_bytes() -> None:
    harness, create = start_put()
    harness.answer_command(create, answers.Joined(GROUP, COPY, 6))
    notify_write_outcome(harness, create)
    harness.answer_locate(OTHER_BYTES, revision=9)
    assert harness.failure_reason("x") == "ManifestMismatch"


def test_put_waits_for_concurrent_writer_and_compares_manifests() -> None:
    harness, create = start_put()
    harness.answer_command(create, answers.Joined(GROUP, COPY, 6))
    notify_write_outcome(harness, create)
    harness.answer_locate(PUT, revision=9)
    assert harness.replies["x"].value == PutDone(GROUP, COPY, None, False)


def test_put_with_keep_pin_pins_group_written_by_concurrent_writer() -> None:
    harness, create = start_put(make_put_op("p", blocks=3, keep_pin=True))
    harness.answer_command(create, answers.Joined(GROUP, COPY, 6))
    notify_write_outcome(harness, create)
    pin = harness.take_command(commands.Pin)
    harness.answer_command(pin, make_pinned_response(pin, PUT))
    assert harness.replies["x"].value == PutDone(GROUP, COPY, make_hold_id(pin), False)


def test_waiting_put_writes_group_itself_when_other_writer_aborts() -> None:
    harness, create = start_put()
    harness.answer_command(create, answers.Joined(GROUP, COPY, 6))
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
    harness.answer_command(create, answers.Joined(GROUP, COPY, 6))
    assert (harness.failure_reason("x"), harness.replies["x"].refusal.holder) == (
        "NotSealed",
        str(COPY),
    )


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
    harness.call("x", PUT, timeout_ms=1_000)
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
    harness.answer_command(again, answers.Joined(GROUP, COPY, 6))  # the old write is still open
    notify_write_outcome(harness, again, "gone")
    harness.advance(50)
    assert harness.take_command(commands.Create).sequence == 3


def test_put_attempts_on_unresponsive_node_are_bounded() -> None:
    harness = ClientHarness(put_attempts=2, node_attempts=1)
    harness.call("x", PUT, timeout_ms=30_000)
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
    harness.call("x", PUT, timeout_ms=30_000)
    harness.open_session()
    first = harness.take_command(commands.Create)
    assert not first.body.avoid
    accept_create(harness, first)
    harness.take_message(requests.Write)
    harness.advance(1_050)
    second = harness.take_command(commands.Create)
    assert second.body.avoid == N1
    harness.answer_command(second, answers.Joined(GROUP, COPY, 6))
    harness.answer_query(
        second.body.promise,
        answers.Awaited(GROUP, "gone", State.EVICTED, 0, Reason.CANCELLED),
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
    harness.call("x", PUT, timeout_ms=500)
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
        GROUP,
        COPY,
        create.body.promise,
    )
    harness.answer_query(
        query.token, answers.Awaited(GROUP, "timeout", 1, 5, Reason.NONE), revision=9
    )
    query = harness.take_message(commands.Await)
    harness.answer_query(
        query.token, answers.Awaited(GROUP, "readable", 1, 5, Reason.NONE), revision=10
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
    harness.answer_command(joining, answers.Joined(GROUP, COPY, 6))
    assert harness.has_no_sent_message(requests.AbortWrite)
    harness.advance(200)
    harness.step(requests.WriteAborted(N1, harness.take_message(requests.AbortWrite).token, COPY))
    harness.answer_query(
        joining.body.promise, answers.Awaited(GROUP, "gone", -1, 0, Reason.NONE), revision=9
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
    harness.call("begin", BeginGroup(PUT.spec, keep_pin=True))
    harness.open_session()
    accept_create(harness, harness.take_command(commands.Create))
    harness.call("x", evolve(PUT, begun=harness.replies["begin"].value), timeout_ms=-1)
    assert harness.failure_reason("x") == "BadRequest"
    expect_write_aborted(harness, pins=1)


def test_put_with_copies_fails_if_its_pin_ends_with_the_session() -> None:
    """The put used to pause and send a second `Replicate` while its first was still pending."""
    harness, create = start_put(evolve(PUT, keep_pin=True, copies=2))
    accept_create(harness, create)
    acknowledge_write(harness)
    notify_write_outcome(harness, create)
    harness.refuse_command(harness.take_command(commands.Replicate), "SessionEnded")
    assert harness.failure_reason("x") == "SessionEnded"
    assert not harness.client.state.calls


def test_put_backs_off_if_its_replicas_keep_being_evicted() -> None:
    harness, create = start_put(evolve(PUT, copies=2))
    accept_create(harness, create)
    acknowledge_write(harness)
    notify_write_outcome(harness, create)
    for number in range(COPIES_MAX + 1):
        replicate = harness.take_command(commands.Replicate)
        harness.answer_command(replicate, answers.ReplicaAccepted(GROUP, CopyId(0, number, 2), 9))
        wait = harness.take_message(commands.Await)
        harness.answer_query(
            wait.token, answers.Awaited(GROUP, "readable", 1, 5, Reason.NONE), revision=9
        )
    assert harness.has_no_sent_message(commands.Command)
    harness.advance(100)
    harness.take_command(commands.Replicate)


def test_put_names_the_nodes_that_the_client_cannot_reach() -> None:
    harness = ClientHarness()
    harness.step(LinkReport((NODE,)))
    harness.call("x", PUT)
    harness.open_session()
    assert harness.take_command(commands.Create).cut_off == (NODE,)
