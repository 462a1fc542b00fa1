"""Test the client state machine's sequence numbers, batching, deadlines and cancellation."""

import pickle
from typing import Any

import pytest

from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core import requests as requests
from pinfold.core.client.calls import Call, Calls, Do, Done, Failed, SendApart
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.errors import Refusal
from pinfold.core.ids import GroupId, HoldId, NodeName, SessionId, Tier
from tests.support.client_harness import (
    CLIENT,
    COPY,
    ClientHarness,
    make_hold_id,
    make_put_op,
    make_route,
)

GROUP = GroupId(b"g" * 16)
PUT = make_put_op("p")
PUT_GROUP = PUT.spec.group


def make_ref_response(command: commands.Command, group: GroupId = GROUP) -> answers.Referred:
    return answers.Referred(group, make_hold_id(command), 3)


def test_first_command_opens_session_with_sequence_one() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session(session=7)
    command = harness.take_command(commands.Ref)
    assert (command.client, command.session, command.sequence, command.low) == (CLIENT, 7, 1, 1)
    harness.answer_command(command, make_ref_response(command))
    assert harness.replies["x"] == Done(make_ref_response(command), 1, 3)
    assert list(harness.client.state.holds) == [make_hold_id(command)]


def test_sequence_numbers_follow_call_order() -> None:
    """Sequence numbers follow the call order, and `low` is the lowest one still unanswered."""
    harness = ClientHarness(batch_max=1)
    for call in range(4):
        harness.call(call, Do(commands.Ref(GROUP)))
    harness.open_session()
    sent = [harness.take_command(commands.Ref) for _ in range(4)]
    assert [command.sequence for command in sent] == [1, 2, 3, 4]
    harness.answer_command(sent[1], make_ref_response(sent[1]))
    harness.answer_command(sent[0], make_ref_response(sent[0]))
    harness.call("next", Do(commands.Unpin(HoldId(7, 9, 0))))
    unpin = harness.take_command(commands.Unpin)
    assert (unpin.sequence, unpin.low) == (5, 3)


def test_commands_in_flight_stay_within_window() -> None:
    harness = ClientHarness(window=2, batch_max=1)
    for call in range(4):
        harness.call(call, Do(commands.Ref(GROUP)))
    harness.open_session()
    first = harness.take_command(commands.Ref)
    assert harness.take_command(commands.Ref).sequence == 2
    assert harness.has_no_sent_message(commands.Ref)
    harness.answer_command(first, make_ref_response(first))
    assert harness.take_command(commands.Ref).sequence == 3


def test_unanswered_command_is_resent_unchanged() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)), timeout_ms=60_000)
    harness.open_session()
    first = harness.take_command(commands.Ref)
    harness.advance(5_000)
    again = [harness.take_command(commands.Ref) for _ in range(3)]
    assert [(command.sequence, command.body) for command in again] == [(1, first.body)] * 3
    harness.answer_command(first, make_ref_response(first))
    harness.sent.clear()
    harness.advance(1_000)
    assert harness.has_no_sent_message(commands.Ref)


@pytest.mark.parametrize("reason", ["Early", "WindowFull", "Overloaded"])
def test_temporarily_refused_command_is_resent_with_same_sequence_number(reason: str) -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    harness.refuse_command(harness.take_command(commands.Ref), reason, retry_after_ms=700)
    harness.advance(650)
    assert harness.has_no_sent_message(commands.Ref)
    harness.advance(100)
    again = harness.take_command(commands.Ref)
    assert again.sequence == 1
    harness.answer_command(again, make_ref_response(again))
    assert isinstance(harness.replies["x"], Done)


def test_command_that_directory_cannot_persist_fails_and_is_cancelled() -> None:
    """The call fails at once, and `Cancel` is resent until the metadata store accepts it."""
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    harness.refuse_command(harness.take_command(commands.Ref), "NotStored", retry_after_ms=700)
    assert isinstance(failed := harness.replies["x"], Failed)
    assert failed.refusal.reason == "NotStored"
    harness.refuse_command(harness.take_command(commands.Cancel), "NotStored", retry_after_ms=700)
    harness.advance(800)
    assert harness.take_command(commands.Cancel).sequence == 1


def test_release_that_directory_cannot_persist_is_retried() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Unref(HoldId(SessionId(1), 1, 0))), timeout_ms=60_000)
    harness.open_session()
    harness.refuse_command(harness.take_command(commands.Unref), "NotStored", retry_after_ms=700)
    harness.advance(800)
    assert harness.take_command(commands.Unref).sequence == 1
    assert "x" not in harness.replies


def test_out_of_order_command_is_resent_once_previous_one_is_answered() -> None:
    harness = ClientHarness(batch_max=1)
    for call in (1, 2):
        harness.call(call, Do(commands.Ref(GROUP)))
    harness.open_session()
    first, second = harness.take_command(commands.Ref), harness.take_command(commands.Ref)
    harness.refuse_command(second, "Early", retry_after_ms=5_000)
    harness.answer_command(first, make_ref_response(first))
    assert harness.take_command(commands.Ref).sequence == 2


def test_duplicate_response_completes_call_once() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    for _ in range(3):
        harness.answer_command(command, make_ref_response(command))
    assert list(harness.replies) == ["x"]


def test_command_refused_for_outdated_ack_number_is_retried_silently() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    harness.refuse_command(harness.take_command(commands.Ref), "BadRequest", check="low")
    harness.advance(100)
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    assert isinstance(harness.replies["x"], Done)


def test_refused_command_fails_call_as_known_to_have_no_effect() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    harness.refuse_command(harness.take_command(commands.Ref), "UnknownGroup")
    assert harness.replies["x"] == Failed(Refusal("UnknownGroup"), definite=True)


def test_client_cancels_command_refused_as_too_large() -> None:
    """After `TooLarge`, the client cannot know whether the sequence number was used."""
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.refuse_command(command, "TooLarge")
    assert harness.failure_reason("x") == "TooLarge"
    cancel = harness.take_command(commands.Cancel)
    assert cancel.sequence == command.sequence
    # The directory had used the sequence number, so it answers `Cancel` with the same refusal.
    harness.refuse_command(cancel, "TooLarge")
    assert not harness.client.state.numbers


def test_response_for_wrong_group_abandons_session() -> None:
    harness = ClientHarness(batch_max=1)
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.call("y", Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command, GroupId(b"other" + b"." * 11)))
    conflict = Refusal("SequenceConflict", "sequence number 1 was used for another command")
    assert [harness.replies[call] for call in "xy"] == [Failed(conflict, definite=False)] * 2
    assert harness.take_message(commands.CloseSession).session == command.session
    harness.call("z", Do(commands.Ref(GROUP)))
    harness.open_session(8)
    assert harness.take_command(commands.Ref).sequence == 1


def test_deadline_fails_call_and_cancels_command() -> None:
    """The caller gets its reply at the deadline, while the `Cancel` is resent until answered."""
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)), timeout_ms=100)
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.advance(100)
    assert harness.failure_reason("x") == "DeadlineReached"
    assert harness.replies["x"].definite is False
    for _ in range(3):
        cancel = harness.take_command(commands.Cancel)
        assert cancel.sequence == command.sequence
        harness.advance(3_000)
    harness.answer_command(cancel, answers.CommandCancelled(9))
    assert not harness.client.state.numbers
    assert not harness.client.state.holds


def test_cancelled_command_releases_its_hold() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.cancel("x")
    assert harness.failure_reason("x") == "DeadlineReached"
    cancel = harness.take_command(commands.Cancel)
    harness.answer_command(cancel, make_ref_response(command))
    unref = harness.take_command(commands.Unref)
    assert unref.body == commands.Unref(make_hold_id(command))
    assert unref.sequence == 2
    harness.answer_command(unref, answers.Released(GROUP, make_hold_id(command), 4))
    assert not harness.client.state.holds


def test_cancelled_batch_releases_all_holds() -> None:
    harness = ClientHarness()
    body = commands.Batch(
        (
            commands.Ref(GROUP),
            commands.Evict(GROUP),
            commands.Pin(PUT_GROUP),
            commands.PinPrefix((PUT_GROUP,)),
        )
    )
    harness.call("x", Do(body))
    harness.open_session()
    command = harness.take_command(commands.Batch)
    harness.cancel("x")
    items = (
        make_ref_response(command),
        answers.Refused(Refusal("Referenced"), 3),
        answers.Pinned(PUT_GROUP, make_route(PUT), make_hold_id(command, 2), 3),
        answers.PrefixPinned((make_route(PUT),), make_hold_id(command, 3), 3),
    )
    harness.answer_command(command, answers.BatchAnswer(items, 3))
    assert harness.take_command(commands.Batch).body.items == (
        commands.Unref(make_hold_id(command)),
        commands.Unpin(make_hold_id(command, 2)),
        commands.Unpin(make_hold_id(command, 3)),
    )


def make_harness_with_ref_batch_sent(
    *groups: GroupId, **changes: Any
) -> tuple[ClientHarness, commands.Command]:
    """Return a harness that has sent one `Ref` per group as a single batch, and that batch.

    The call IDs are 0, 1 and so on.
    """
    harness = ClientHarness(**changes)
    harness.step(
        Calls(tuple([Call(call, Do(commands.Ref(group))) for call, group in enumerate(groups)]))
    )
    harness.open_session()
    command = harness.take_command(commands.Batch)
    assert command.body.items == tuple([commands.Ref(group) for group in groups])
    return harness, command


OTHER_GROUP = GroupId(b"h" * 16)


def make_batch_response_with_two_refs(command: commands.Command) -> answers.BatchAnswer:
    return answers.BatchAnswer(
        (
            answers.Referred(GROUP, make_hold_id(command), 3),
            answers.Referred(OTHER_GROUP, make_hold_id(command, 1), 3),
        ),
        3,
    )


def test_calls_sent_in_one_batch_each_get_their_own_result() -> None:
    harness, command = make_harness_with_ref_batch_sent(GROUP, OTHER_GROUP)
    harness.answer_command(
        command,
        answers.BatchAnswer(
            (
                answers.Refused(Refusal("UnknownGroup"), 3),
                answers.Referred(OTHER_GROUP, make_hold_id(command, 1), 3),
            ),
            3,
        ),
    )
    assert harness.failure_reason(0) == "UnknownGroup"
    assert harness.replies[1].value.hold == make_hold_id(command, 1)
    assert list(harness.client.state.holds) == [make_hold_id(command, 1)]


def test_cancelling_one_call_in_batch_keeps_the_others() -> None:
    harness, command = make_harness_with_ref_batch_sent(GROUP, OTHER_GROUP)
    harness.cancel(0)
    assert harness.has_no_sent_message(commands.Cancel)
    harness.answer_command(command, make_batch_response_with_two_refs(command))
    assert harness.replies[1].value.hold == make_hold_id(command, 1)
    assert harness.take_command(commands.Unref).body.hold == make_hold_id(command)


def test_batch_is_cancelled_when_all_its_calls_are() -> None:
    harness, command = make_harness_with_ref_batch_sent(GROUP, OTHER_GROUP)
    harness.cancel(0)
    harness.cancel(1)
    harness.answer_command(
        harness.take_command(commands.Cancel), make_batch_response_with_two_refs(command)
    )
    assert harness.take_command(commands.Batch).body.items == (
        commands.Unref(make_hold_id(command)),
        commands.Unref(make_hold_id(command, 1)),
    )


def test_releases_are_not_batched_with_acquisitions() -> None:
    harness = ClientHarness()
    for call, body in enumerate(
        (commands.Ref(GROUP), commands.Unref(HoldId(1, 1, 0)), commands.Unref(HoldId(1, 2, 0)))
    ):
        harness.call(call, Do(body))
    harness.open_session()
    assert harness.take_command(commands.Ref).sequence == 1
    assert len(harness.take_command(commands.Batch).body.items) == 2


def test_explicit_batch_is_not_merged_with_other_calls() -> None:
    harness = ClientHarness()
    caller_batch = commands.Batch((commands.Ref(GROUP), commands.Ref(OTHER_GROUP)))
    for call, body in enumerate((commands.Ref(GROUP), caller_batch, commands.Ref(OTHER_GROUP))):
        harness.call(call, Do(body))
    harness.open_session()
    assert [harness.take_message(commands.Command).body for _ in range(3)] == [
        commands.Ref(GROUP),
        caller_batch,
        commands.Ref(OTHER_GROUP),
    ]


def test_unsendable_batch_is_split_into_single_commands() -> None:
    """If the transport cannot send a merged batch, each command is resent on its own."""
    harness, command = make_harness_with_ref_batch_sent(GROUP, OTHER_GROUP)
    harness.step(SendApart(command.sequence))
    assert harness.take_command(commands.Cancel).sequence == command.sequence
    assert [harness.take_command(commands.Ref).body.group for _ in range(2)] == [GROUP, OTHER_GROUP]


def test_call_cancelled_before_sending_is_known_to_have_no_effect() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.cancel("x")
    assert harness.replies["x"] == Failed(Refusal("Cancelled"), definite=True)
    harness.open_session()
    assert harness.has_no_sent_message(commands.Ref)
    assert harness.has_no_sent_message(commands.Cancel)


def test_call_timed_out_before_sending_is_known_to_have_no_effect() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)), timeout_ms=50)
    harness.advance(50)
    assert harness.failure_reason("x") == "DeadlineReached"
    assert harness.replies["x"].definite is True


def test_release_is_retried_after_its_deadline() -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    harness.call("y", Do(commands.Unref(make_hold_id(command))), timeout_ms=50)
    harness.advance(2_000)
    assert harness.failure_reason("y") == "DeadlineReached"
    unref = [harness.take_command(commands.Unref) for _ in range(2)][-1]
    harness.answer_command(unref, answers.Released(GROUP, make_hold_id(command), 4))
    assert not harness.client.state.holds


def test_queued_release_is_sent_after_its_deadline() -> None:
    harness = ClientHarness(window=1)
    harness.call("x", Do(commands.Ref(GROUP)))
    harness.open_session()
    command = harness.take_command(commands.Ref)
    harness.answer_command(command, make_ref_response(command))
    harness.call("y", Do(commands.Ref(GROUP)))
    harness.call("z", Do(commands.Unref(make_hold_id(command))), timeout_ms=50)
    harness.advance(50)
    assert (harness.failure_reason("z"), harness.replies["z"].definite) == (
        "DeadlineReached",
        False,
    )
    second = harness.take_command(commands.Ref)
    harness.answer_command(second, make_ref_response(second))
    assert harness.take_command(commands.Unref).body.hold == make_hold_id(command)


def test_cancelling_unknown_call_does_nothing() -> None:
    harness = ClientHarness()
    harness.cancel("never")
    assert not harness.replies


def test_long_unanswered_command_ends_session() -> None:
    harness = ClientHarness(background_ms=5_000, breaker=BreakerLimits(failures=10**6))
    harness.call("x", Do(commands.Ref(GROUP)), timeout_ms=100)
    harness.open_session()
    harness.advance(100)
    harness.sent.clear()
    harness.advance(8_000)
    harness.take_message(commands.CloseSession)
    assert not harness.client.state.numbers
    harness.call("y", Do(commands.Ref(GROUP)))
    harness.take_message(commands.OpenSession)


@pytest.mark.parametrize(
    "answer",
    [
        requests.CopiesListed(NodeName("n1"), "1", (), False),
        requests.Guarded(NodeName("n1"), "1", COPY, 3, Tier.DRAM, (0,)),
        requests.LetGo(NodeName("n1"), "1", 3),
    ],
    ids=lambda answer: type(answer).__name__,
)
def test_unsolicited_node_response_is_dropped(answer: requests.NodeAnswer) -> None:
    harness = ClientHarness()
    harness.call("x", Do(commands.Ref(GROUP)))
    before = pickle.dumps(harness.client.state)
    harness.sent.clear()
    harness.step(answer)
    assert (harness.sent, harness.replies) == ([], {})
    assert pickle.dumps(harness.client.state) == before


def test_unsendable_batch_keeps_the_releases_of_ended_calls() -> None:
    harness = ClientHarness()
    releases = [commands.ReleaseRequest(request) for request in "xy"]
    for release in releases:
        harness.call(release.request, Do(release))
        harness.cancel(release.request)
    harness.open_session()
    harness.step(SendApart(harness.take_command(commands.Batch).sequence))
    assert [harness.take_command(commands.ReleaseRequest).body for _ in releases] == releases
