"""Test how the client numbers, batches, cancels and resends its commands."""

from unittest.mock import ANY

import pytest

from pinfold.core import answers, commands
from pinfold.core.client import sequencing
from pinfold.core.client.calls import Do, SendApart
from pinfold.core.client.rpc import Completion
from pinfold.core.client.state import QueuedCommand, SessionPhase, Timer
from pinfold.core.commands import Batch, Cancel, Command
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.limits import THROTTLED
from tests.support.client_harness import CLIENT, DIRECTORY, NODE
from tests.support.client_step import (
    GROUP,
    HOLD,
    NOW,
    PIN,
    PUT,
    ROUTE,
    SESSION,
    UNPIN,
    add_call,
    add_command,
    change_session,
    list_sends,
    make_context,
    open_breaker,
)

CREATE = commands.Create(PUT.spec)
BATCH = Batch((PIN, PIN))
PINNED = answers.Pinned(GROUP, ROUTE, HOLD, 6)
RELEASED = answers.Released(GROUP, HOLD, 6)


def queue_calls(ctx, *bodies) -> None:
    for number, body in enumerate(bodies):
        sequencing.queue_command(ctx, add_call(ctx, Do(body), str(number)).call, "do", body)


def make_sent_command(body=PIN, **fields):
    ctx = make_context()
    add_call(ctx, Do(body))
    add_command(ctx, ("c", body), **fields)
    return ctx


def respond(ctx, answer, sequence=1, term=3, session=SESSION) -> None:
    sequencing.on_command_response(ctx, answers.Answered(0, term, session, sequence, answer))


def refused(reason, **fields):
    return answers.Refused(Refusal(reason, **fields), 6)


def sent_command(body, sequence=1, low=1):
    return DIRECTORY, Command(CLIENT, SESSION, sequence, low, body, by_run=True)


@pytest.mark.parametrize(
    ("bodies", "limits", "sent"),
    [
        ([PIN] * 3, {"batch_max": 2}, [BATCH, PIN]),
        ([PIN, BATCH, PIN], {}, [PIN, BATCH, PIN]),
        ([PIN, UNPIN, UNPIN, PIN], {}, [PIN, Batch((UNPIN, UNPIN)), PIN]),
        ([CREATE, PIN, CREATE], {"batch_blocks_max": 4}, [Batch((CREATE, PIN, CREATE))]),
        ([CREATE, PIN, CREATE], {"batch_blocks_max": 3}, [Batch((CREATE, PIN)), CREATE]),
        ([CREATE, CREATE], {"batch_blocks_max": 1}, [CREATE, CREATE]),
        ([BATCH] * 3, {"window": 2}, [BATCH, BATCH]),
    ],
)
def test_queued_commands_are_batched_within_limits(bodies, limits, sent) -> None:
    ctx = make_context(**limits)
    queue_calls(ctx, *bodies)
    sequencing.send_queued_commands(ctx)
    assert list_sends(ctx) == [sent_command(body, n) for n, body in enumerate(sent, 1)]


def test_background_releases_go_first_and_have_a_deadline() -> None:
    ctx = make_context(batch_max=2)
    queue_calls(ctx, UNPIN)
    ctx.state.releases += [UNPIN] * 3
    sequencing.send_queued_commands(ctx)
    release = QueuedCommand("", "", UNPIN)
    timer = Timer(1_250, 1, True)
    assert [(each.items, each.timer, each.give_up_at) for each in ctx.state.numbers.values()] == [
        ((release, release), timer, 61_000),
        ((release,), timer, 61_000),
        ((QueuedCommand("0", "do", UNPIN),), timer, 0),
    ]
    record = ctx.state.calls["0"]
    assert (record.queued, record.sequence, ctx.state.alarm) == (False, 3, 1_250)


def test_commands_wait_for_breaker() -> None:
    ctx = make_context()
    queue_calls(ctx, PIN)
    open_breaker(ctx, DIRECTORY)
    sequencing.send_queued_commands(ctx)
    assert (ctx.state.numbers, len(ctx.state.queue), ctx.state.alarm) == ({}, 1, 1_200)


@pytest.mark.parametrize(
    ("session", "sent"),
    [
        ({"phase": SessionPhase.CLOSING}, []),
        ({"phase": SessionPhase.OPENING}, []),
        ({"phase": SessionPhase.NONE}, [commands.OpenSession]),
        ({"renewed_at": NOW - 6_000}, [commands.OpenSession]),
    ],
)
def test_commands_wait_for_usable_session(session, sent) -> None:
    ctx = make_context()
    change_session(ctx, **session)
    sequencing.send_queued_commands(ctx)
    assert ctx.sends == []
    queue_calls(ctx, PIN)
    sequencing.send_queued_commands(ctx)
    assert [type(send.message) for send in ctx.sends] == sent


@pytest.mark.parametrize(
    ("give_up_at", "sent"), [(0, Command), (NOW + 1, Command), (NOW, commands.CloseSession)]
)
def test_session_is_abandoned_at_command_deadline(give_up_at, sent) -> None:
    ctx = make_sent_command(timer=Timer(NOW, 1), give_up_at=give_up_at)
    sequencing.on_command_timer(ctx, ctx.state.numbers[1])
    assert [type(send.message) for send in ctx.sends] == [sent]


@pytest.mark.parametrize(("body", "cancelled"), [(PIN, True), (UNPIN, False)])
def test_command_is_cancelled_when_last_call_leaves(body, cancelled) -> None:
    ctx = make_context()
    items = [(add_call(ctx, Do(body), call).call, body) for call in "cd"]
    add_command(ctx, *items, timer=Timer(5_000, 2))
    open_breaker(ctx, DIRECTORY, until=NOW)
    sequencing.detach_call_from_command(ctx, 1, "c")
    pending = ctx.state.numbers[1]
    assert (pending.owners, pending.give_up_at, ctx.sends) == (["d"], 0, [])
    sequencing.detach_call_from_command(ctx, 1, "d")
    pending = ctx.state.numbers[1]
    assert (pending.owners, pending.give_up_at, pending.cancelled) == ([], 61_000, cancelled)
    assert pending.timer == (Timer(1_250, 2, True) if cancelled else Timer(5_000, 2))
    assert list_sends(ctx) == [sent_command(Cancel())] * cancelled
    assert ctx.state.breakers[DIRECTORY].probe_until_ms == (2_000 if cancelled else 0)


def test_cancel_waits_for_breaker() -> None:
    ctx = make_sent_command()
    open_breaker(ctx, DIRECTORY)
    sequencing.detach_call_from_command(ctx, 1, "c")
    assert (ctx.state.numbers[1].cancelled, ctx.sends) == (True, [])


@pytest.mark.parametrize(
    ("owners", "requeued"), [(["c"], ""), (["c", "d"], "cd"), (["c", "", "d"], "cd")]
)
def test_unsendable_batch_is_requeued_in_order_and_cancelled(owners, requeued) -> None:
    ctx = make_context()
    queue_calls(ctx, PIN)
    records = [add_call(ctx, Do(PIN), owner) for owner in owners if owner]
    add_command(ctx, *[(owner, PIN) for owner in owners])
    for sequence in (2, 1, 1):
        sequencing.on_unsendable_batch(ctx, SendApart(sequence))
    alone = [QueuedCommand(owner, "do", PIN, True) for owner in requeued]
    assert list(ctx.state.queue) == [*alone, QueuedCommand("0", "do", PIN)]
    assert {(record.queued, record.sequence) for record in records} == {(bool(requeued), 0)}
    assert ctx.state.numbers[1].owners == []
    sequencing.send_queued_commands(ctx)
    resent = [sent_command(PIN, 2 + number) for number in range(len(requeued) + 1)]
    assert list_sends(ctx) == [sent_command(Cancel()), *resent]


def test_unqueued_release_stays_as_background_work() -> None:
    ctx = make_context()
    queue_calls(ctx, PIN, UNPIN, CREATE)
    for call in "12":
        sequencing.unqueue_commands(ctx, call)
    assert list(ctx.state.queue) == [QueuedCommand("0", "do", PIN), QueuedCommand("", "do", UNPIN)]


@pytest.mark.parametrize(
    ("op", "fields", "expected"),
    [
        (Do(UNPIN), {}, False),
        (Do(UNPIN), {"queued": True}, True),
        (Do(Batch((commands.Unref(HOLD), commands.ReleaseRequest("r")))), {"queued": True}, True),
        (Do(Batch((UNPIN, PIN))), {"queued": True}, False),
        (PUT, {"queued": True}, False),
        (PUT, {"sequence": 1}, True),
        (PUT, {"writing": NODE}, True),
        (PUT, {"unsure": True}, True),
    ],
)
def test_call_may_take_effect_once_sent_or_queued_as_release(op, fields, expected) -> None:
    ctx = make_context()
    assert sequencing.may_call_take_effect(ctx, add_call(ctx, op, **fields)) is expected


@pytest.mark.parametrize(
    ("phase", "session", "sequence"),
    [(SessionPhase.NONE, 7, 1), (SessionPhase.OPEN, 8, 1), (SessionPhase.OPEN, 7, 2)],
)
def test_response_to_unknown_command_is_ignored(phase, session, sequence) -> None:
    ctx = make_sent_command()
    change_session(ctx, phase=phase)
    before = ctx.state.copy()
    respond(ctx, PINNED, sequence, session=session)
    assert ctx.state == before


@pytest.mark.parametrize(
    ("body", "cancelled", "answer", "due"),
    [
        (PIN, False, refused("Early"), 1_101),
        (PIN, False, refused("WindowFull"), 1_101),
        (PIN, False, refused("Overloaded", retry_after_ms=500), 1_500),
        (PIN, False, refused("BadRequest", check="low"), 1_101),
        (PIN, True, refused("NotStored"), 1_101),
        (UNPIN, False, refused("NotStored"), 1_101),
    ],
)
def test_temporary_refusal_resends_same_number(body, cancelled, answer, due) -> None:
    ctx = make_sent_command(body, cancelled=cancelled, give_up_at=5_000)
    early = answer.refusal.reason == "Early"
    expected = evolve(ctx.state.numbers[1], timer=Timer(due, 1), early=early)
    respond(ctx, answer)
    assert (ctx.state.numbers, ctx.state.alarm, list(ctx.completions)) == ({1: expected}, due, [])


def test_throttling_extends_background_deadlines() -> None:
    ctx = make_sent_command()
    add_command(ctx, ("", UNPIN), give_up_at=5_000)
    respond(ctx, refused("Overloaded", check=THROTTLED))
    assert [each.give_up_at for each in ctx.state.numbers.values()] == [0, 61_000]


@pytest.mark.parametrize(("term", "ends"), [(2, False), (3, True)])
def test_only_current_directory_can_end_session(term, ends) -> None:
    ctx = make_sent_command()
    ctx.state.term = 3
    respond(ctx, refused("SessionEnded"), term=term)
    assert list(ctx.completions) == [Completion("c", "do", Refusal("SessionEnded"), False)] * ends
    assert bool(ctx.state.numbers) is not ends


@pytest.mark.parametrize("reason", ["TooLarge", "BadRequest", "NotStored"])
def test_number_that_may_be_unused_is_cancelled(reason) -> None:
    ctx = make_sent_command()
    respond(ctx, refused(reason))
    assert list(ctx.completions) == [Completion("c", "do", refused(reason), term=3, revision=6)]
    assert (list_sends(ctx), ctx.state.numbers[1].owners) == ([sent_command(Cancel())], [])
    respond(ctx, refused("TooLarge"))
    assert (ctx.state.numbers, len(ctx.completions)) == ({}, 1)


def test_response_to_another_command_abandons_session() -> None:
    ctx = make_sent_command()
    respond(ctx, RELEASED)
    assert list(ctx.completions) == [Completion("c", "do", Refusal("SequenceConflict", ANY), False)]
    assert list_sends(ctx) == [(DIRECTORY, commands.CloseSession(CLIENT, "boot.1", SESSION))]


@pytest.mark.parametrize(("known", "expected"), [((1, 9), (3, 9)), ((4, 2), (4, 6))])
def test_batch_response_is_split_among_owners(known, expected) -> None:
    ctx = make_context()
    ctx.state.term, ctx.state.revision = known
    record = add_call(ctx, Do(PIN))
    add_command(ctx, ("", PIN), ("c", PIN))
    respond(ctx, answers.BatchAnswer((PINNED, refused("Leaving")), 6))
    assert list(ctx.completions) == [Completion("c", "do", refused("Leaving"), term=3, revision=6)]
    assert (list(ctx.state.releases), record.sequence, ctx.state.numbers) == ([UNPIN], 0, {})
    assert (ctx.state.term, ctx.state.revision) == expected


@pytest.mark.parametrize(
    ("bodies", "answer"),
    [([BATCH], answers.BatchAnswer((PINNED, PINNED), 6)), ([PIN, PIN], refused("Forbidden"))],
)
def test_whole_response_goes_to_each_owner(bodies, answer) -> None:
    ctx = make_context()
    queue_calls(ctx, *bodies)
    sequencing.send_queued_commands(ctx)
    respond(ctx, answer)
    assert [each.answer for each in ctx.completions] == [answer] * len(bodies)


@pytest.mark.parametrize(("early", "blocked"), [(True, False), (True, True), (False, False)])
def test_early_command_is_resent_once_predecessor_is_answered(early, blocked) -> None:
    ctx = make_sent_command()
    second = add_command(ctx, ("", UNPIN), timer=Timer(5_000, 2), early=early)
    if blocked:
        open_breaker(ctx, DIRECTORY)
    respond(ctx, PINNED)
    resent = early and not blocked
    expected = evolve(second, early=False, timer=Timer(1_250, 3, True)) if resent else second
    assert ctx.state.numbers == {2: expected}
    assert list_sends(ctx) == [sent_command(UNPIN, 2, 2)] * resent
