"""Test `PutGroup`: concurrent writers, chunking, ending a write, and failure handling."""

from typing import Any

import pytest

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client.calls import BeginGroup, Done, Failed, GetGroup, PutDone, PutGroup
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.client.put import write_request_end
from pinfold.core.errors import Refusal
from pinfold.core.events import PeerUnreachable
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, NodeName, Reason, State, Tier
from tests.support.client_harness import (
    COPY,
    NODE,
    Script,
    hold_of,
    manifest_of,
    pinned,
    put_of,
    route_of,
)

PUT = put_of("p", blocks=3)
OTHER_BYTES = PutGroup(PUT.spec, (7, 8, 9))
G = PUT.spec.group
N1 = NodeName("n1")


def begun(op: PutGroup = PUT, **changes: Any) -> tuple[Script, c.Command]:
    """Start a put, and return the harness and the `Create` command."""
    s = Script(**changes)
    s.call("x", op)
    s.open()
    return s, s.body(c.Create)


def created(s: Script, create: c.Command) -> None:
    s.answer(
        create, a.Created(G, COPY, N1, NODE, hold_of(create) if create.body.pin else None, 5, 5)
    )


def written(s: Script) -> r.Write:
    """Acknowledge the next `Write` and return it. The last chunk also ends the write."""
    write: r.Write = s.take(r.Write)
    if write.manifest:
        assert write.manifest == manifest_of(PUT)
        s.step(r.WriteEnded(N1, write.token, write.copy, write.manifest))
    else:
        s.step(r.Written(N1, write.token, write.copy, write.blocks))
    return write


def readable(s: Script, create: c.Command, outcome: str = "readable", revision: int = 9) -> None:
    """Send the directory's notification of the outcome that the `Create` asked to await."""
    s.tell(create.body.promise, a.Awaited(G, outcome, 1, 5, Reason.NONE), revision=revision)


def undone(s: Script, pins: int = 0) -> None:
    """Assert that the client aborted the write and sent `pins` unpins, and acknowledge them."""
    aborts = [m for _, m in s.sent if isinstance(m, r.AbortWrite)]
    unpins = [m for _, m in s.sent if isinstance(m, c.Command) and isinstance(m.body, c.Unpin)]
    assert (len(aborts), len(unpins)) == (1, pins)
    s.step(r.WriteAborted(N1, aborts[0].token, COPY))
    for unpin in unpins:
        s.answer(unpin, a.Released(G, unpin.body.hold, 8))
    assert not s.client.state.holds
    assert not s.client.state.exchanges
    s.sent.clear()


def test_create_write_and_be_told() -> None:
    s, create = begun(put_of("p", blocks=3, node=N1, tier=Tier.SSD, request="r"))
    assert (create.body.node, create.body.tier, create.body.request, create.body.pin) == (
        N1,
        Tier.SSD,
        "r",
        False,
    )
    assert create.body.write_ms == 10_000
    created(s, create)
    write = written(s)
    assert (write.copy, write.blocks, write.checksums, write.data) == (
        COPY,
        (0, 1, 2),
        PUT.checksums,
        PUT.data,
    )
    readable(s, create)
    assert s.replies["x"] == Done(PutDone(G, COPY, None, True), 1, 9)
    assert not s.client.state.exchanges
    assert not s.client.state.numbers
    s.call("y", GetGroup(G))  # the route is cached
    assert s.take(r.Read).copy == COPY


def test_the_directorys_word_may_come_before_the_nodes() -> None:
    s, create = begun()
    created(s, create)
    readable(s, create)
    assert s.replies["x"].value.created
    written(s)
    assert s.none_sent(r.AbortWrite)


def test_a_pin_that_is_kept_is_the_callers() -> None:
    s, create = begun(put_of("p", blocks=3, keep_pin=True))
    created(s, create)
    written(s)
    readable(s, create)
    assert s.replies["x"].value.hold == hold_of(create)
    assert s.none_sent(c.Unpin)


def test_chunks_are_filled_up_to_the_limit_and_pipelined() -> None:
    s, create = begun(write_chunk_bytes=8, write_window=1)
    created(s, create)
    first = written(s)
    assert (first.blocks, first.manifest) == ((0, 1), b"")
    assert written(s).blocks == (2,)
    readable(s, create)
    assert s.replies["x"].value.created


def test_a_chunk_that_came_after_the_last_one_is_followed_by_the_end_of_the_write() -> None:
    """If the final chunk overtakes another, the client ends the write with `EndWrite`."""
    s, create = begun(write_chunk_bytes=8)
    created(s, create)
    first, last = s.take(r.Write), s.take(r.Write)
    s.step(r.Written(N1, last.token, last.copy, last.blocks))
    assert s.none_sent(r.EndWrite)
    s.step(r.Written(N1, first.token, first.copy, first.blocks))
    end = s.take(r.EndWrite)
    s.step(r.WriteEnded(N1, end.token, end.copy, end.manifest))
    readable(s, create)
    assert s.replies["x"].value.created


def test_a_chunk_whose_answer_was_lost_is_nobody_s_business_once_the_write_has_ended() -> None:
    """A resent chunk could find the copy already sealed, moved or evicted."""
    s, create = begun(write_chunk_bytes=8)
    created(s, create)
    first, last = s.take(r.Write), s.take(r.Write)
    s.step(r.WriteEnded(N1, last.token, last.copy, last.manifest))
    s.step(r.NodeRefused(N1, first.token, first.copy, Refusal("StaleCopy")))
    s.pass_ms(s.client.config.node_attempt_ms)
    assert s.none_sent(r.Write)
    readable(s, create)
    assert s.replies["x"].value.created


def test_not_more_bytes_are_under_way_to_a_node_than_the_limit() -> None:
    s = Script(flight_bytes_max=12, write_chunk_bytes=4)
    others = [put_of(name, blocks=2) for name in ("a", "b", "c")]
    for call, op in enumerate(others):
        s.call(call, op)
    s.open()
    batch = s.body(c.Batch)
    assert [item.spec for item in batch.body.items] == [op.spec for op in others]
    items = [
        a.Created(op.spec.group, CopyId(0, 5, at), N1, NODE, None, 5, 5)
        for at, op in enumerate(others)
    ]
    s.answer(batch, a.BatchAnswer(tuple(items), 5))
    writes = [message for _, message in s.sent if isinstance(message, r.Write)]
    assert len(writes) == 3
    s.sent.clear()
    s.step(r.Written(N1, writes[0].token, writes[0].copy, writes[0].blocks))
    assert len([message for _, message in s.sent if isinstance(message, r.Write)]) == 1
    for call in range(3):
        s.cancel(call)
    assert not s.client.state.flights
    assert not s.client.state.stalled


def test_where_a_chunk_ends() -> None:
    assert write_request_end((4, 4, 4), 0, 8, 99) == 2
    assert write_request_end((4, 4, 4), 2, 8, 99) == 3
    assert write_request_end((400, 4), 0, 8, 99) == 1
    assert write_request_end((1,) * 10, 3, 8, 2) == 5


def test_payloads_may_be_left_out() -> None:
    s, create = begun(PutGroup(PUT.spec, PUT.checksums))
    created(s, create)
    assert written(s).data == ()


def test_lengths_that_differ_are_refused_before_anything_is_sent() -> None:
    s = Script()
    s.call("x", PutGroup(PUT.spec, (1, 2)))
    assert s.failed("x") == "BadRequest"
    assert not s.sent


def test_a_group_that_exists_is_not_written() -> None:
    s, create = begun()
    s.answer(create, a.Exists(G, route_of(PUT), hold_of(create), 6))
    assert s.replies["x"].value == PutDone(G, COPY, None, False)
    assert s.body(c.Unpin).body.hold == hold_of(create)


def test_other_bytes_under_a_known_key_are_refused() -> None:
    s, create = begun(put_of("p", blocks=3, keep_pin=True))
    s.answer(create, a.Exists(G, route_of(OTHER_BYTES), hold_of(create), 6))
    assert (s.failed("x"), s.replies["x"].definite) == ("ManifestMismatch", True)
    assert "evict the group first" in str(s.replies["x"].refusal)
    assert s.body(c.Unpin).body.hold == hold_of(create)


def test_a_put_that_joined_a_writer_of_other_bytes_is_refused() -> None:
    s, create = begun()
    s.answer(create, a.Joined(G, COPY, 6))
    readable(s, create)
    s.routed(OTHER_BYTES, revision=9)
    assert s.failed("x") == "ManifestMismatch"


def test_a_put_that_joined_waits_for_the_other_writer_and_looks_at_its_bytes() -> None:
    s, create = begun()
    s.answer(create, a.Joined(G, COPY, 6))
    readable(s, create)
    s.routed(PUT, revision=9)
    assert s.replies["x"].value == PutDone(G, COPY, None, False)


def test_a_put_that_joined_and_wants_a_pin_pins() -> None:
    s, create = begun(put_of("p", blocks=3, keep_pin=True))
    s.answer(create, a.Joined(G, COPY, 6))
    readable(s, create)
    pin = s.body(c.Pin)
    s.answer(pin, pinned(pin, PUT))
    assert s.replies["x"].value == PutDone(G, COPY, hold_of(pin), False)


def test_a_put_that_joined_creates_when_the_other_writer_gave_up() -> None:
    s, create = begun()
    s.answer(create, a.Joined(G, COPY, 6))
    readable(s, create, "gone")
    s.pass_ms(50)
    again = s.body(c.Create)
    assert again.sequence == 2
    created(s, again)
    written(s)
    readable(s, again, revision=10)
    assert s.replies["x"].value.created


def test_whoever_does_not_want_to_wait_for_another_writer_is_told() -> None:
    s, create = begun(wait_joined=False)
    s.answer(create, a.Joined(G, COPY, 6))
    assert (s.failed("x"), s.replies["x"].refusal.holder) == ("NotSealed", str(COPY))


def test_no_space_is_tried_again_later_under_a_new_number() -> None:
    s, create = begun()
    s.refuse(create, "NoSpace", retry_after_ms=500)
    s.pass_ms(450)
    assert s.none_sent(c.Create)
    s.pass_ms(100)
    again = s.body(c.Create)
    assert (create.sequence, again.sequence) == (1, 2)


def test_no_space_until_the_deadline_surely_did_not_happen() -> None:
    s = Script()
    s.call("x", PUT, timeout_ms=1_000)
    s.open()
    s.refuse(s.body(c.Create), "NoSpace", retry_after_ms=5_000)
    s.pass_ms(1_000)
    assert s.failed("x") == "NoSpace", "the last refusal must be reported, not a timeout"
    assert s.replies["x"].definite is True


def test_a_node_that_has_not_heard_of_the_copy_yet_is_written_to_again() -> None:
    s, create = begun()
    created(s, create)
    for _ in range(3):
        s.deny(s.take(r.Write), "StaleCopy")
        s.pass_ms(200)
    written(s)
    readable(s, create)
    assert s.replies["x"].value.created


def test_a_node_that_could_not_make_the_copy_is_not_written_to_again() -> None:
    s, create = begun(put_attempts=1)
    created(s, create)
    s.deny(s.take(r.Write), "StaleCopy", check="not_failed")
    assert s.failed("x") == "AttemptsUsed"
    undone(s)


def test_a_node_that_never_hears_of_the_copy_costs_an_attempt() -> None:
    s, create = begun(reserve_wait_ms=100, put_attempts=1)
    created(s, create)
    s.deny(s.take(r.Write), "StaleCopy")
    s.pass_ms(200)
    s.deny(s.take(r.Write), "StaleCopy")
    assert s.failed("x") == "AttemptsUsed"
    undone(s)


def test_a_copy_that_is_lost_while_written_is_given_up_and_the_put_starts_again() -> None:
    s, create = begun(write_chunk_bytes=4, write_window=1)
    created(s, create)
    written(s)
    s.deny(s.take(r.Write), "StaleCopy")
    undone(s)
    s.pass_ms(50)
    again = s.body(c.Create)
    s.answer(again, a.Joined(G, COPY, 6))  # the old write is still open
    readable(s, again, "gone")
    s.pass_ms(50)
    assert s.body(c.Create).sequence == 3


def test_a_silent_node_costs_an_attempt_each_and_they_are_bounded() -> None:
    s = Script(put_attempts=2, node_attempts=1)
    s.call("x", PUT, timeout_ms=30_000)
    s.open()
    for attempt in range(2):
        created(s, s.body(c.Create))
        s.take(r.Write)
        s.pass_ms(1_050)
        assert ("x" in s.replies) == (attempt == 1)
    assert s.failed("x") == "AttemptsUsed"


def test_the_directory_hears_which_node_could_not_be_written_to() -> None:
    """An unreachable node cannot receive an `AbortWrite` either.

    Without `avoid`, the next attempt would wait for the first one until the deadline.
    """
    s = Script(put_attempts=2, node_attempts=1)
    s.call("x", PUT, timeout_ms=30_000)
    s.open()
    first = s.body(c.Create)
    assert not first.body.avoid
    created(s, first)
    s.take(r.Write)
    s.pass_ms(1_050)
    second = s.body(c.Create)
    assert second.body.avoid == N1
    s.answer(second, a.Joined(G, COPY, 6))
    s.tell(
        second.body.promise, a.Awaited(G, "gone", State.EVICTED, 0, Reason.CANCELLED), revision=7
    )
    s.pass_ms(100)
    third = s.body(c.Create)  # joining the old write used no attempt
    assert third.body.avoid == N1
    created(s, third)
    s.take(r.Write)


@pytest.mark.parametrize("reason", ["ManifestMismatch", "BadRequest", "NoSpace"])
def test_a_write_that_is_refused_for_good_is_given_up(reason: str) -> None:
    s, create = begun()
    created(s, create)
    s.deny(s.take(r.Write), reason)
    assert s.replies["x"] == Failed(Refusal(reason), definite=True)
    undone(s)


def test_a_write_that_never_ends_may_have_ended_after_all() -> None:
    s = Script()
    s.call("x", PUT, timeout_ms=500)
    s.open()
    created(s, s.body(c.Create))
    s.take(r.Write)
    s.pass_ms(500)
    assert (s.failed("x"), s.replies["x"].definite) == ("DeadlineReached", False)
    undone(s)


def test_a_node_lost_while_the_write_ends_leaves_the_outcome_unknown() -> None:
    s, create = begun(put_attempts=1, node_attempts=1)
    created(s, create)
    s.take(r.Write)
    s.pass_ms(1_050)
    assert (s.failed("x"), s.replies["x"].definite) == ("AttemptsUsed", False)


def test_a_refusal_of_what_was_asked_twice_leaves_the_outcome_unknown() -> None:
    s, create = begun(put_attempts=1)
    created(s, create)
    s.take(r.Write)
    s.pass_ms(1_050)
    # The first request may have sealed the copy, which was then read and evicted.
    s.deny(s.take(r.Write), "StaleCopy", check="not_failed")
    assert (s.failed("x"), s.replies["x"].definite) == ("AttemptsUsed", False)


def test_a_write_that_ended_and_whose_group_is_gone_is_written_again() -> None:
    s, create = begun()
    created(s, create)
    written(s)
    readable(s, create, "gone")
    s.pass_ms(50)
    assert s.body(c.Create).sequence > 1


def test_a_promise_that_is_not_heard_is_asked_for() -> None:
    s, create = begun()
    created(s, create)
    written(s)
    s.pass_ms(300)
    query = s.take(c.Await)
    assert (query.want, query.group, query.copy, query.token) == (
        "readable",
        G,
        COPY,
        create.body.promise,
    )
    s.tell(query.token, a.Awaited(G, "timeout", 1, 5, Reason.NONE), revision=9)
    query = s.take(c.Await)
    s.tell(query.token, a.Awaited(G, "readable", 1, 5, Reason.NONE), revision=10)
    assert s.replies["x"].value.created


def test_a_cancelled_create_that_had_happened_is_undone() -> None:
    s, create = begun()
    s.cancel("x")
    s.sent.clear()
    created(s, create)
    undone(s)


def test_a_node_that_is_back_hears_that_a_write_is_over_as_soon_as_its_breaker_lets_it() -> None:
    """Otherwise the next attempt would join the abandoned write and wait until its deadline."""
    s, create = begun(breaker=BreakerLimits(failures=1, pause_ms=1_000))
    s.step(PeerUnreachable(NODE))
    created(s, create)
    s.pass_ms(900)
    joining = s.body(c.Create)
    s.answer(joining, a.Joined(G, COPY, 6))
    assert s.none_sent(r.AbortWrite)
    s.pass_ms(200)
    s.step(r.WriteAborted(N1, s.take(r.AbortWrite).token, COPY))
    s.tell(joining.body.promise, a.Awaited(G, "gone", -1, 0, Reason.NONE), revision=9)
    s.pass_ms(100)
    created(s, s.body(c.Create))
    assert s.take(r.Write).copy == COPY


def test_a_node_that_is_away_for_a_moment_hears_that_a_write_is_over() -> None:
    """The transport rejects sends to an unreachable node at once, which uses up attempts fast."""
    s, create = begun()
    created(s, create)
    s.cancel("x")
    for _ in range(8):
        s.take(r.AbortWrite)
        s.step(PeerUnreachable(NODE))
        s.pass_ms(2_500)
    s.take(r.AbortWrite)


def test_a_cancel_while_writing_undoes_it() -> None:
    s, create = begun()
    created(s, create)
    s.cancel("x")
    assert (s.failed("x"), s.replies["x"].definite) == ("DeadlineReached", False)
    undone(s)


@pytest.mark.parametrize("writes", [True, False])
def test_a_put_that_loses_its_session_begins_anew_in_the_next_and_the_node_is_told(
    writes: bool,
) -> None:
    """A directory with in-memory metadata ends all sessions on restart. Puts must survive that."""
    s, create = begun()
    if writes:
        created(s, create)
        s.pass_ms(3_000)
        s.sent = [item for item in s.sent if not isinstance(item[1], r.Write)]
        s.tell(s.take(c.KeepAlive).token, a.Refused(Refusal("SessionEnded"), 9), revision=9)
        s.take(r.AbortWrite)
    else:
        s.refuse(create, "SessionEnded")
    assert not s.client.state.holds
    s.pass_ms(100)
    s.open(session=8)
    again = s.body(c.Create)
    assert again.session == 8
    created(s, again)
    written(s)
    readable(s, again)
    assert s.replies["x"].value.created


def test_a_write_whose_end_is_refused_at_the_door_is_given_up() -> None:
    s = Script()
    s.call("begin", BeginGroup(PUT.spec, keep_pin=True))
    s.open()
    created(s, s.body(c.Create))
    s.call("x", evolve(PUT, begun=s.replies["begin"].value), timeout_ms=-1)
    assert s.failed("x") == "BadRequest"
    undone(s, pins=1)
