"""Test the client state machine's sequence numbers, batching, deadlines and cancellation."""

import pickle
from typing import Any

import pytest

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client.calls import Call, Calls, Do, Done, Failed, SendApart
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.errors import Refusal
from pinfold.core.ids import GroupId, HoldId, NodeName, SessionId, Tier
from tests.support.client_harness import CLIENT, COPY, Script, hold_of, put_of, route_of

G = GroupId(b"g" * 16)
PUT = put_of("p")
P = PUT.spec.group


def referred(command: c.Command, group: GroupId = G) -> a.Referred:
    return a.Referred(group, hold_of(command), 3)


def test_the_first_command_opens_a_session_and_is_number_one() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.open(session=7)
    command = s.body(c.Ref)
    assert (command.client, command.session, command.sequence, command.low) == (CLIENT, 7, 1, 1)
    s.answer(command, referred(command))
    assert s.replies["x"] == Done(referred(command), 1, 3)
    assert list(s.client.state.holds) == [hold_of(command)]


def test_numbers_are_given_in_the_order_of_the_calls_and_low_is_the_lowest_unanswered() -> None:
    """Numbers follow the call order, and `low` is the lowest unanswered number."""
    s = Script(batch_max=1)
    for call in range(4):
        s.call(call, Do(c.Ref(G)))
    s.open()
    commands = [s.body(c.Ref) for _ in range(4)]
    assert [command.sequence for command in commands] == [1, 2, 3, 4]
    s.answer(commands[1], referred(commands[1]))
    s.answer(commands[0], referred(commands[0]))
    s.call("next", Do(c.Unpin(HoldId(7, 9, 0))))
    unpin = s.body(c.Unpin)
    assert (unpin.sequence, unpin.low) == (5, 3)


def test_not_more_than_the_window_is_in_flight() -> None:
    s = Script(window=2, batch_max=1)
    for call in range(4):
        s.call(call, Do(c.Ref(G)))
    s.open()
    first = s.body(c.Ref)
    assert s.body(c.Ref).sequence == 2
    assert s.none_sent(c.Ref)
    s.answer(first, referred(first))
    assert s.body(c.Ref).sequence == 3


def test_a_number_is_repeated_with_the_same_body_until_it_is_answered() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)), timeout_ms=60_000)
    s.open()
    first = s.body(c.Ref)
    s.pass_ms(5_000)
    again = [s.body(c.Ref) for _ in range(3)]
    assert [(command.sequence, command.body) for command in again] == [(1, first.body)] * 3
    s.answer(first, referred(first))
    s.sent.clear()
    s.pass_ms(1_000)
    assert s.none_sent(c.Ref)


@pytest.mark.parametrize("reason", ["Early", "WindowFull", "Overloaded"])
def test_a_refusal_at_the_door_repeats_the_same_number(reason: str) -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.open()
    s.refuse(s.body(c.Ref), reason, retry_after_ms=700)
    s.pass_ms(650)
    assert s.none_sent(c.Ref)
    s.pass_ms(100)
    again = s.body(c.Ref)
    assert again.sequence == 1
    s.answer(again, referred(again))
    assert isinstance(s.replies["x"], Done)


def test_a_command_that_the_store_could_not_take_is_told_at_once_and_its_number_is_ended_when_it_can() -> (
    None
):
    """The call fails at once, and `Cancel` is resent until the metadata store accepts it."""
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.open()
    s.refuse(s.body(c.Ref), "NotStored", retry_after_ms=700)
    assert isinstance(failed := s.replies["x"], Failed)
    assert failed.refusal.reason == "NotStored"
    s.refuse(s.body(c.Cancel), "NotStored", retry_after_ms=700)
    s.pass_ms(800)
    assert s.body(c.Cancel).sequence == 1


def test_a_release_that_the_store_could_not_take_is_repeated() -> None:
    s = Script()
    s.call("x", Do(c.Unref(HoldId(SessionId(1), 1, 0))), timeout_ms=60_000)
    s.open()
    s.refuse(s.body(c.Unref), "NotStored", retry_after_ms=700)
    s.pass_ms(800)
    assert s.body(c.Unref).sequence == 1
    assert "x" not in s.replies


def test_a_number_that_came_early_follows_its_predecessor_without_a_pause() -> None:
    s = Script(batch_max=1)
    for call in (1, 2):
        s.call(call, Do(c.Ref(G)))
    s.open()
    first, second = s.body(c.Ref), s.body(c.Ref)
    s.refuse(second, "Early", retry_after_ms=5_000)
    s.answer(first, referred(first))
    assert s.body(c.Ref).sequence == 2


def test_an_answer_that_comes_twice_is_told_once() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.open()
    command = s.body(c.Ref)
    for _ in range(3):
        s.answer(command, referred(command))
    assert list(s.replies) == ["x"]


def test_a_stale_low_is_repeated_and_not_told() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.open()
    s.refuse(s.body(c.Ref), "BadRequest", check="low")
    s.pass_ms(100)
    command = s.body(c.Ref)
    s.answer(command, referred(command))
    assert isinstance(s.replies["x"], Done)


def test_a_refusal_is_an_answer() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.open()
    s.refuse(s.body(c.Ref), "UnknownGroup")
    assert s.replies["x"] == Failed(Refusal("UnknownGroup"), definite=True)


def test_a_number_that_may_not_have_been_used_up_is_ended_by_a_cancel() -> None:
    """After `TooLarge`, the client cannot know whether the sequence number was used."""
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.open()
    command = s.body(c.Ref)
    s.refuse(command, "TooLarge")
    assert s.failed("x") == "TooLarge"
    cancel = s.body(c.Cancel)
    assert cancel.sequence == command.sequence
    s.refuse(cancel, "TooLarge")  # the sequence number was used, so the refusal is repeated
    assert not s.client.state.numbers


def test_an_answer_for_another_group_is_a_conflict_and_the_session_is_given_up() -> None:
    s = Script(batch_max=1)
    s.call("x", Do(c.Ref(G)))
    s.call("y", Do(c.Ref(G)))
    s.open()
    command = s.body(c.Ref)
    s.answer(command, referred(command, GroupId(b"other" + b"." * 11)))
    conflict = Refusal("SequenceConflict", "sequence number 1 was used for another command")
    assert [s.replies[call] for call in "xy"] == [Failed(conflict, definite=False)] * 2
    assert s.take(c.CloseSession).session == command.session
    s.call("z", Do(c.Ref(G)))
    s.open(8)
    assert s.body(c.Ref).sequence == 1


def test_at_the_deadline_the_caller_is_told_and_the_number_is_cancelled_until_answered() -> None:
    """The caller gets its reply at the deadline, while the `Cancel` is resent until answered."""
    s = Script()
    s.call("x", Do(c.Ref(G)), timeout_ms=100)
    s.open()
    command = s.body(c.Ref)
    s.pass_ms(100)
    assert s.failed("x") == "DeadlineReached"
    assert s.replies["x"].definite is False
    for _ in range(3):
        cancel = s.body(c.Cancel)
        assert cancel.sequence == command.sequence
        s.pass_ms(3_000)
    s.answer(cancel, a.CommandCancelled(9))
    assert not s.client.state.numbers
    assert not s.client.state.holds


def test_a_cancelled_command_that_took_a_hold_gives_it_back() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.open()
    command = s.body(c.Ref)
    s.cancel("x")
    assert s.failed("x") == "DeadlineReached"
    cancel = s.body(c.Cancel)
    s.answer(cancel, referred(command))
    unref = s.body(c.Unref)
    assert unref.body == c.Unref(hold_of(command))
    assert unref.sequence == 2
    s.answer(unref, a.Released(G, hold_of(command), 4))
    assert not s.client.state.holds


def test_every_hold_of_a_cancelled_batch_is_given_back() -> None:
    s = Script()
    body = c.Batch((c.Ref(G), c.Evict(G), c.Pin(P), c.PinPrefix((P,))))
    s.call("x", Do(body))
    s.open()
    command = s.body(c.Batch)
    s.cancel("x")
    items = (
        referred(command),
        a.Refused(Refusal("Referenced"), 3),
        a.Pinned(P, route_of(PUT), hold_of(command, 2), 3),
        a.PrefixPinned((route_of(PUT),), hold_of(command, 3), 3),
    )
    s.answer(command, a.BatchAnswer(items, 3))
    assert s.body(c.Batch).body.items == (
        c.Unref(hold_of(command)),
        c.Unpin(hold_of(command, 2)),
        c.Unpin(hold_of(command, 3)),
    )


def together(*groups: GroupId, **changes: Any) -> tuple[Script, c.Command]:
    """Return a harness that has sent one `Ref` per group as a single batch, and that batch.

    The call IDs are 0, 1 and so on.
    """
    s = Script(**changes)
    s.step(Calls(tuple([Call(call, Do(c.Ref(group))) for call, group in enumerate(groups)])))
    s.open()
    command = s.body(c.Batch)
    assert command.body.items == tuple([c.Ref(group) for group in groups])
    return s, command


H = GroupId(b"h" * 16)


def both(command: c.Command) -> a.BatchAnswer:
    return a.BatchAnswer(
        (a.Referred(G, hold_of(command), 3), a.Referred(H, hold_of(command, 1), 3)), 3
    )


def test_commands_that_wait_together_share_a_number_and_each_call_gets_its_part_of_the_answer() -> (
    None
):
    s, command = together(G, H)
    s.answer(
        command,
        a.BatchAnswer(
            (a.Refused(Refusal("UnknownGroup"), 3), a.Referred(H, hold_of(command, 1), 3)), 3
        ),
    )
    assert s.failed(0) == "UnknownGroup"
    assert s.replies[1].value.hold == hold_of(command, 1)
    assert list(s.client.state.holds) == [hold_of(command, 1)]


def test_a_call_that_leaves_does_not_cancel_what_others_wait_for() -> None:
    s, command = together(G, H)
    s.cancel(0)
    assert s.none_sent(c.Cancel)
    s.answer(command, both(command))
    assert s.replies[1].value.hold == hold_of(command, 1)
    assert s.body(c.Unref).body.hold == hold_of(command)


def test_a_number_that_all_its_calls_have_left_is_cancelled() -> None:
    s, command = together(G, H)
    s.cancel(0)
    s.cancel(1)
    s.answer(s.body(c.Cancel), both(command))
    assert s.body(c.Batch).body.items == (c.Unref(hold_of(command)), c.Unref(hold_of(command, 1)))


def test_what_gives_back_does_not_share_a_number_with_what_takes() -> None:
    s = Script()
    for call, body in enumerate((c.Ref(G), c.Unref(HoldId(1, 1, 0)), c.Unref(HoldId(1, 2, 0)))):
        s.call(call, Do(body))
    s.open()
    assert s.body(c.Ref).sequence == 1
    assert len(s.body(c.Batch).body.items) == 2


def test_a_batch_of_the_callers_own_has_a_number_of_its_own() -> None:
    s = Script()
    own = c.Batch((c.Ref(G), c.Ref(H)))
    for call, body in enumerate((c.Ref(G), own, c.Ref(H))):
        s.call(call, Do(body))
    s.open()
    assert [s.take(c.Command).body for _ in range(3)] == [c.Ref(G), own, c.Ref(H)]


def test_of_commands_that_cannot_travel_together_each_is_sent_by_itself() -> None:
    """If the transport cannot send a merged batch, each command is resent on its own."""
    s, command = together(G, H)
    s.step(SendApart(command.sequence))
    assert s.body(c.Cancel).sequence == command.sequence
    assert [s.body(c.Ref).body.group for _ in range(2)] == [G, H]


def test_cancelled_before_it_had_a_number_means_that_it_surely_did_not_happen() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.cancel("x")
    assert s.replies["x"] == Failed(Refusal("Cancelled"), definite=True)
    s.open()
    assert s.none_sent(c.Ref)
    assert s.none_sent(c.Cancel)


def test_the_deadline_of_what_had_no_number_is_definite() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)), timeout_ms=50)
    s.pass_ms(50)
    assert s.failed("x") == "DeadlineReached"
    assert s.replies["x"].definite is True


def test_a_release_goes_on_after_its_deadline() -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    s.open()
    command = s.body(c.Ref)
    s.answer(command, referred(command))
    s.call("y", Do(c.Unref(hold_of(command))), timeout_ms=50)
    s.pass_ms(2_000)
    assert s.failed("y") == "DeadlineReached"
    unref = [s.body(c.Unref) for _ in range(2)][-1]
    s.answer(unref, a.Released(G, hold_of(command), 4))
    assert not s.client.state.holds


def test_a_release_without_a_number_goes_on_too() -> None:
    s = Script(window=1)
    s.call("x", Do(c.Ref(G)))
    s.open()
    command = s.body(c.Ref)
    s.answer(command, referred(command))
    s.call("y", Do(c.Ref(G)))
    s.call("z", Do(c.Unref(hold_of(command))), timeout_ms=50)
    s.pass_ms(50)
    assert (s.failed("z"), s.replies["z"].definite) == ("DeadlineReached", False)
    second = s.body(c.Ref)
    s.answer(second, referred(second))
    assert s.body(c.Unref).body.hold == hold_of(command)


def test_cancelling_what_has_been_answered_changes_nothing() -> None:
    s = Script()
    s.cancel("never")
    assert not s.replies


def test_a_number_without_an_answer_for_too_long_ends_the_session() -> None:
    s = Script(background_ms=5_000, breaker=BreakerLimits(failures=10**6))
    s.call("x", Do(c.Ref(G)), timeout_ms=100)
    s.open()
    s.pass_ms(100)
    s.sent.clear()
    s.pass_ms(8_000)
    s.take(c.CloseSession)
    assert not s.client.state.numbers
    s.call("y", Do(c.Ref(G)))
    s.take(c.OpenSession)


@pytest.mark.parametrize(
    "answer",
    [
        r.CopiesListed(NodeName("n1"), "1", (), False),
        r.Guarded(NodeName("n1"), "1", COPY, 3, Tier.DRAM, (0,)),
        r.LetGo(NodeName("n1"), "1", 3),
    ],
    ids=lambda answer: type(answer).__name__,
)
def test_an_answer_to_what_was_never_asked_is_dropped(answer: r.NodeAnswer) -> None:
    s = Script()
    s.call("x", Do(c.Ref(G)))
    before = pickle.dumps(s.client.state)
    s.sent.clear()
    s.step(answer)
    assert (s.sent, s.replies) == ([], {})
    assert pickle.dumps(s.client.state) == before
