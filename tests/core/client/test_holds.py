"""Test how the client matches responses to commands and tracks its holds."""

import pytest

from pinfold.core import answers, commands, requests
from pinfold.core.client import holds
from pinfold.core.client.state import HoldInfo
from pinfold.core.commands import Batch, PinPrefix
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import HoldId, HoldKind
from tests.support.client_harness import CLIENT, COPY, NODE
from tests.support.client_step import (
    GROUP,
    HOLD,
    OTHER_GROUP,
    PIN,
    PUT,
    ROUTE,
    SESSION,
    UNPIN,
    add_call,
    add_command,
    add_hold,
    add_request,
    list_sends,
    make_context,
)

PINNED = answers.Pinned(GROUP, ROUTE, HOLD, 6)
RELEASED = answers.Released(GROUP, HOLD, 6)
CREATED = answers.Created(GROUP, COPY, "n1", NODE, HOLD, 1, 6)
PREFIX = answers.PrefixPinned((ROUTE,), HOLD, 6)
REFUSED = answers.Refused(Refusal("Leaving"))
OTHER_HOLD = HoldId(SESSION, 2, 0)


def batch_answer(*items):
    return answers.BatchAnswer(items, 6)


def apply_response(ctx, body, answer, **fields) -> None:
    pending = add_command(ctx, ("", body), **fields)
    event = answers.Answered(0, 3, SESSION, pending.sequence, answer)
    holds.apply_command_response(ctx, pending, event)


@pytest.mark.parametrize(
    ("body", "answer", "is_valid"),
    [
        (PIN, PINNED, True),
        (PIN, RELEASED, False),
        (commands.Cancel(), RELEASED, False),
        (PIN, batch_answer(PINNED), False),
        (commands.Pin(OTHER_GROUP), PINNED, False),
        (UNPIN, RELEASED, True),
        (commands.Unpin(OTHER_HOLD), RELEASED, False),
        (commands.Create(PUT.spec, "n2", request="r"), CREATED, True),
        (commands.Create(PUT.spec), evolve(CREATED, group=OTHER_GROUP), False),
        (commands.ReleaseRequest("r"), answers.RequestReleased("r", 1, 6), True),
        (commands.ReleaseRequest("r"), answers.RequestReleased("s", 1, 6), False),
        (commands.Drain("n1"), answers.DrainAccepted("n1", 1, 6), True),
        (commands.Drain("n1"), answers.DrainAccepted("n2", 1, 6), False),
        (PinPrefix((GROUP, OTHER_GROUP)), PREFIX, True),
        (PinPrefix((OTHER_GROUP, GROUP)), PREFIX, False),
        (PinPrefix((OTHER_GROUP, GROUP), prefix=False), PREFIX, True),
        (PinPrefix((GROUP,), prefix=False), PREFIX, True),
        (PinPrefix((OTHER_GROUP,), prefix=False), PREFIX, False),
        (Batch((PIN, UNPIN)), batch_answer(REFUSED, RELEASED), True),
        (Batch((PIN, UNPIN)), batch_answer(PINNED, PINNED), False),
        (Batch((PIN, UNPIN)), batch_answer(PINNED), False),
        (Batch((PIN,)), PINNED, False),
    ],
)
def test_response_must_match_command(body, answer, is_valid) -> None:
    assert holds.is_valid_response(add_command(make_context(), ("", body)), answer) is is_valid


@pytest.mark.parametrize("cancelled", [False, True])
def test_cancellation_is_valid_only_if_requested(cancelled) -> None:
    pending = add_command(make_context(), ("", PIN), cancelled=cancelled)
    assert holds.is_valid_response(pending, answers.CommandCancelled(6)) is cancelled


def test_commands_are_paired_with_their_responses() -> None:
    pair = holds.pair_commands_with_responses
    batch = Batch((PIN, UNPIN))
    assert pair(batch, batch_answer(PINNED, RELEASED)) == [(PIN, PINNED), (UNPIN, RELEASED)]
    assert pair(batch, REFUSED) == [(PIN, REFUSED), (UNPIN, REFUSED)]
    assert (pair(PIN, PINNED), pair(PIN, batch_answer(PINNED))) == ([(PIN, PINNED)], [])
    with pytest.raises(ValueError, match="shorter"):
        pair(batch, batch_answer(PINNED))


@pytest.mark.parametrize(
    ("body", "answer", "granted"),
    [
        (commands.Pin(GROUP, request="r"), PINNED, {HOLD: HoldInfo(HoldKind.PIN, "r")}),
        (commands.Pin(GROUP, request="released"), PINNED, {}),
        (commands.Ref(GROUP), answers.Referred(GROUP, HOLD, 6), {HOLD: HoldInfo(HoldKind.REF, "")}),
        (PinPrefix((GROUP,)), PREFIX, {HOLD: HoldInfo(HoldKind.PIN, "")}),
        (commands.Create(PUT.spec), evolve(CREATED, hold=None), {}),
        (commands.Create(PUT.spec), CREATED, {HOLD: HoldInfo(HoldKind.PIN, "")}),
    ],
)
def test_granted_holds_are_recorded(body, answer, granted) -> None:
    ctx = make_context()
    apply_response(ctx, body, answer, released=("released",))
    assert ctx.state.holds == granted


@pytest.mark.parametrize(
    ("body", "reason", "kept"),
    [
        (commands.Unpin(HoldId(7, 1, 1), parts=2), "", [0, 3]),
        (commands.Unref(HoldId(7, 1, 1)), "", [0, 2, 3]),
        (UNPIN, "AlreadyDone", [1, 2, 3]),
        (UNPIN, "UnknownHold", [1, 2, 3]),
        (UNPIN, "HoldLost", [1, 2, 3]),
        (UNPIN, "Forbidden", [0, 1, 2, 3]),
        (commands.Unpin(OTHER_HOLD), "", [0, 1, 2, 3]),
    ],
)
def test_release_forgets_holds_that_have_ended(body, reason, kept) -> None:
    ctx = make_context()
    for ordinal in range(4):
        add_hold(ctx, HoldId(7, 1, ordinal))
    apply_response(ctx, body, answers.Refused(Refusal(reason)) if reason else RELEASED)
    assert [hold.ordinal for hold in ctx.state.holds] == kept


@pytest.mark.parametrize("request_id", ["r", ""])
def test_release_request_ends_only_earlier_holds_of_that_request(request_id) -> None:
    ctx = make_context()
    add_command(ctx, ("", PIN), released=("q",))
    pending = add_command(ctx, ("", commands.ReleaseRequest(request_id)))
    add_command(ctx, ("", PIN))
    ids = (HoldId(6, 9, 0), HOLD, HoldId(7, 3, 0), HoldId(7, 3, 1))
    ended, kept = (ids[:2], ids[2:]) if request_id else ((), ids)
    records = [
        add_call(ctx, PUT, str(id_), hold=add_hold(ctx, id_, request=request_id)) for id_ in ids
    ]
    other = add_hold(ctx, HoldId(7, 1, 1), request="s")
    event = answers.Answered(0, 1, SESSION, 2, answers.RequestReleased(request_id, 2, 6))
    holds.apply_command_response(ctx, pending, event)
    assert list(ctx.state.holds) == [*kept, other]
    assert [record.hold for record in records] == [*[None for _ in ended], *kept]
    released = [each.released for each in ctx.state.numbers.values()]
    assert released == [("q", "r") if request_id else ("q",), (), ()]


def test_release_request_in_a_batch_ends_the_holds_of_earlier_items() -> None:
    ctx = make_context()
    ref = commands.Ref(GROUP, request="r")
    before = HoldId(SESSION, 1, 0)
    after = HoldId(SESSION, 1, 2)
    answer = batch_answer(
        answers.Referred(GROUP, before, 6),
        answers.RequestReleased("r", 1, 6),
        answers.Referred(GROUP, after, 6),
    )
    apply_response(ctx, Batch((ref, commands.ReleaseRequest("r"), ref)), answer)
    assert list(ctx.state.holds) == [after]


def test_grants_to_ended_call_are_undone() -> None:
    ctx = make_context()
    add_hold(ctx)
    referred = answers.Referred(GROUP, add_hold(ctx, OTHER_HOLD, HoldKind.REF), 6)
    lost = evolve(PINNED, hold=HoldId(7, 3, 0))
    holds.release_holds_and_writes_of_ended_call(ctx, batch_answer(lost, referred, CREATED))
    assert list(ctx.state.releases) == [commands.Unref(OTHER_HOLD), UNPIN]
    assert list_sends(ctx) == [(NODE, requests.AbortWrite(CLIENT, "boot.1", COPY))]
    assert ctx.state.exchanges["boot.1"].give_up_at == 61_000


def test_aborts_are_limited_and_need_an_address() -> None:
    ctx = make_context(aborts_max=2)
    add_request(ctx)
    for node in ("", NODE, NODE, NODE):
        holds.abort_write(ctx, node, COPY)
    assert [send.target for send in ctx.sends] == [NODE, NODE]
