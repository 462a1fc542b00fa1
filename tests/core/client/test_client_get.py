"""Test `GetGroup` and `ReadRoute` with stale routes, lost nodes and moves. No hold may leak."""

from typing import Any

import pytest

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client.calls import Call, Calls, CloseSessionOp, Do, Done, GetGroup, ReadRoute
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.client.state import Degradation
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, GroupId, MovePolicy, NodeName, Peer, Reason, SessionId, State
from tests.support.client_harness import Script, blocks_of, hold_of, pinned, put_of, route_of

PUT = put_of("g", blocks=3)
G = PUT.spec.group


def begun(op: GetGroup | None = None, **changes: Any) -> Script:
    """Start a get, and answer its route lookup."""
    s = Script(**changes)
    s.call("x", op or GetGroup(G))
    s.routed(PUT)
    return s


def pinning(op: GetGroup | None = None, **changes: Any) -> tuple[Script, c.Command]:
    """Start a get that pins the group, and return the harness and the `Pin` command."""
    s = Script(**changes)
    s.call("x", op or GetGroup(G, keep_pin=True))
    s.open()
    return s, s.body(c.Pin)


def released(s: Script) -> None:
    """Answer the `Unpin` that the client must have sent, and assert that no hold remains."""
    unpin = s.body(c.Unpin)
    s.answer(unpin, a.Released(G, unpin.body.hold, 7))
    assert not s.client.state.holds
    assert not s.client.state.releases


def test_a_read_asks_for_a_route_and_takes_no_pin() -> None:
    s = Script()
    s.call("x", GetGroup(G))
    query = s.routed(PUT)
    assert (query.groups, query.prefix, query.touch) == ((G,), False, False)
    read = s.take(r.Read)
    assert read.blocks == (0, 1, 2)
    s.step(blocks_of(read, PUT))
    got = s.replies["x"].value
    assert (got.blocks, got.checksums, got.data, got.hold) == (
        (0, 1, 2),
        PUT.checksums,
        PUT.data,
        None,
    )
    assert s.none_sent(c.OpenSession)
    s.call("y", GetGroup(G))  # the route is now cached
    assert s.none_sent(c.Locate)
    s.step(blocks_of(s.take(r.Read), PUT))
    assert isinstance(s.replies["y"], Done)


def test_bytes_that_are_behind_others_on_a_busy_network_are_waited_for_and_not_for_ever() -> None:
    """A read is retried only after the node's other responses stop.

    Earlier retries would lengthen the queue on a saturated link, until every read times out.
    """
    s = begun()
    waiting = s.take(r.Read)
    for number in range(9):
        s.call(number, GetGroup(G))
        s.step(blocks_of(s.take(r.Read), PUT))
        s.pass_ms(500)
        assert s.none_sent(r.Read)
    s.pass_ms(1_500)
    assert s.take(r.Read) == waiting


def test_reads_that_begin_together_ask_for_their_routes_together() -> None:
    s, other, missing = Script(), put_of("h"), put_of("m")
    wanted = (G, other.spec.group, missing.spec.group, G)
    s.step(Calls(tuple([Call(number, GetGroup(group)) for number, group in enumerate(wanted)])))
    assert s.routed(PUT, other).groups == wanted[:3]
    assert s.none_sent(c.Locate)
    reads = [message for _, message in s.sent if isinstance(message, r.Read)]
    assert len(reads) == 3
    assert s.failed(2) == "UnknownGroup"
    for read, put in zip(reads, (PUT, other, PUT), strict=True):
        s.step(blocks_of(read, put))
    assert [s.replies[number].value.data for number in (0, 1, 3)] == [
        PUT.data,
        other.data,
        PUT.data,
    ]


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (-1, "UnknownGroup"),
        (State.WRITING, "NotSealed"),
        (State.EVICTING, "Unreadable"),
        (State.LOCAL, "Unreadable"),
    ],
)
def test_what_is_not_there_is_refused_with_its_reason(state: int, reason: str) -> None:
    s = Script()
    s.call("x", GetGroup(G))
    s.tell(s.take(c.Locate).token, a.Located((), (a.Missing(G, state, Reason.NONE),)))
    assert s.failed("x") == reason


def test_a_pin_that_is_kept_is_the_callers() -> None:
    s, pin = pinning()
    assert pin.body == c.Pin(G)
    s.answer(pin, pinned(pin, PUT))
    s.step(blocks_of(s.take(r.Read), PUT))
    assert s.replies["x"].value.hold == hold_of(pin)
    assert list(s.client.state.holds) == [hold_of(pin)]
    assert s.none_sent(c.Unpin)


def test_only_the_blocks_that_are_asked_for_are_read_in_their_order() -> None:
    s = begun(GetGroup(G, blocks=(2, 0)))
    read = s.take(r.Read)
    assert read.blocks == (2, 0)
    s.step(blocks_of(read, PUT))
    assert s.replies["x"].value.data == (PUT.data[2], PUT.data[0])


def test_chunks_are_pipelined_and_put_together_in_order() -> None:
    s = begun(read_chunk_bytes=4, read_window=2)
    first, second = s.take(r.Read), s.take(r.Read)
    assert (first.blocks, second.blocks) == ((0,), (1,))
    assert s.none_sent(r.Read)
    s.step(blocks_of(second, PUT))
    third = s.take(r.Read)
    s.step(blocks_of(third, PUT))
    s.step(blocks_of(first, PUT))
    assert s.replies["x"].value.data == PUT.data


def test_payloads_may_be_left_out() -> None:
    s = begun()
    read = s.take(r.Read)
    s.step(
        r.Blocks(
            NodeName("n1"),
            read.token,
            read.copy,
            read.blocks,
            PUT.spec.sizes,
            "crc32",
            PUT.checksums,
            1,
            (),
        )
    )
    assert s.replies["x"].value.data == ()


@pytest.mark.parametrize("reason", ["StaleCopy", "Freeing", "NotVerified", "Corrupt", "TierFailed"])
def test_after_a_stale_route_the_directory_is_asked_again(reason: str) -> None:
    s = begun()
    assert G in s.client.state.routes
    s.deny(s.take(r.Read), reason)
    assert G not in s.client.state.routes
    s.pass_ms(50)
    s.routed(PUT, copy=CopyId(0, 8, 0))
    s.step(blocks_of(s.take(r.Read), PUT))
    assert s.replies["x"].value.route.copy == CopyId(0, 8, 0)


def test_a_stale_route_releases_the_pin() -> None:
    s, pin = pinning()
    s.answer(pin, pinned(pin, PUT))
    s.deny(s.take(r.Read), "StaleCopy")
    unpin, again = s.body(c.Unpin), s.body(c.Pin)
    s.answer(unpin, a.Released(G, unpin.body.hold, 7))
    s.answer(again, pinned(again, PUT, copy=CopyId(0, 8, 0)))
    s.step(blocks_of(s.take(r.Read), PUT))
    assert list(s.client.state.holds) == [s.replies["x"].value.hold]


def test_a_group_that_was_rotten_is_not_called_unknown() -> None:
    s = begun()
    s.deny(s.take(r.Read), "Corrupt", detail="block 2")
    s.pass_ms(50)
    s.routed()
    assert s.replies["x"].refusal == Refusal("Corrupt", "block 2")
    assert s.client.state.counters["rotten_reads"] == 1


def test_stale_routes_cost_a_bounded_number_of_attempts() -> None:
    s = begun(route_attempts=3)
    for attempt in range(3):
        s.deny(s.take(r.Read), "StaleCopy")
        if attempt < 2:
            s.routed(PUT)
    assert s.failed("x") == "AttemptsUsed"
    assert s.replies["x"].definite is True


def test_a_node_that_does_not_answer_costs_an_attempt_and_the_pin_is_released() -> None:
    s, pin = pinning(node_attempts=2, route_attempts=1)
    s.answer(pin, pinned(pin, PUT))
    for _ in range(2):
        s.take(r.Read)
        s.pass_ms(1_100)
    assert s.failed("x") == "Unreachable"
    released(s)


def test_a_node_with_an_open_breaker_is_not_asked() -> None:
    s = begun(node_attempts=1, route_attempts=1, breaker=BreakerLimits(failures=1, pause_ms=60_000))
    s.take(r.Read)
    s.pass_ms(1_100)
    assert s.failed("x") == "Unreachable"
    s.call("y", GetGroup(G))
    s.routed(PUT)
    assert s.failed("y") == "BreakerOpen"
    assert s.none_sent(r.Read)


def test_an_overloaded_node_is_asked_again_without_costing_an_attempt() -> None:
    s = begun(route_attempts=1)
    for _ in range(2):
        s.deny(s.take(r.Read), "Overloaded")
        s.pass_ms(100)
    s.step(blocks_of(s.take(r.Read), PUT))
    assert isinstance(s.replies["x"], Done)


@pytest.mark.parametrize(
    "wrong",
    [
        {"copy": CopyId(0, 99, 0)},
        {"blocks": (0, 1)},
        {"checksums": (1, 2)},
        {"sizes": (4, 4)},
        {"data": (b"only one",)},
    ],
    ids=["copy", "blocks", "checksums", "sizes", "data"],
)
def test_an_answer_with_other_blocks_than_were_asked_for_is_never_given_to_the_caller(
    wrong: dict[str, Any],
) -> None:
    s = begun(route_attempts=1)
    answer = blocks_of(s.take(r.Read), PUT)
    for name, value in wrong.items():
        setattr(answer, name, value)
    s.step(answer)
    assert s.failed("x") == "AttemptsUsed"


def test_checksums_and_sizes_are_compared_with_the_records_manifest_by_whoever_knows_an_id_alone() -> (
    None
):
    """A caller that knows only the group ID relies on the record's manifest for verification."""
    s = begun(route_attempts=1)
    answer = blocks_of(s.take(r.Read), PUT)
    answer.checksums = (1, 2, 4)
    s.step(answer)
    assert "ManifestMismatch" in s.replies["x"].refusal.detail
    s.call("y", GetGroup(G))
    s.routed(PUT)
    s.step(blocks_of(s.take(r.Read), PUT))
    assert isinstance(s.replies["y"], Done)
    s.call("z", ReadRoute(route_of(PUT)))
    answer = blocks_of(s.take(r.Read), PUT)
    short = (*PUT.data[:2], PUT.data[2][:3])
    s.step(evolve(answer, data=short))
    assert s.failed("z") == "ManifestMismatch"


@pytest.mark.parametrize("policy", [MovePolicy.WAIT, MovePolicy.TARGET])
def test_a_patient_reader_waits_until_the_move_is_over_and_pins_again(policy: MovePolicy) -> None:
    s, pin = pinning(GetGroup(G, policy))
    s.refuse(pin, "MoveInProgress")
    query = s.take(c.Await)
    assert (query.want, query.group) == ("settled", G)
    s.tell(query.token, a.Awaited(G, "settled", 1, 9, Reason.NONE), revision=9)
    s.pass_ms(30)
    again = s.body(c.Pin)
    assert again.sequence == 2  # a retry after a response needs a new sequence number
    s.answer(again, pinned(again, PUT))
    s.step(blocks_of(s.take(r.Read), PUT))
    assert isinstance(s.replies["x"], Done)


def test_a_patient_reader_waits_for_the_writer_an_impatient_one_does_not() -> None:
    s, pin = pinning(GetGroup(G, MovePolicy.WAIT))
    s.refuse(pin, "NotSealed")
    assert s.take(c.Await).want == "readable"
    s, pin = pinning()
    s.refuse(pin, "NotSealed")
    assert s.failed("x") == "NotSealed"


def test_the_deadline_ends_the_waiting() -> None:
    s = Script()
    s.call("x", GetGroup(G, MovePolicy.WAIT), timeout_ms=500)
    s.open()
    s.refuse(s.body(c.Pin), "MoveInProgress")
    s.pass_ms(500)
    assert s.failed("x") == "DeadlineReached"
    assert s.replies["x"].definite is True


def test_a_group_in_a_store_is_brought_to_the_near_node_first() -> None:
    s = Script()
    s.call("x", GetGroup(G, near=NodeName("n1")))
    s.routed(PUT, address=Peer(""))
    s.open()
    replicate = s.body(c.Replicate)  # the store keeps its copy
    assert replicate.body == c.Replicate(G, NodeName("n1"))
    s.answer(replicate, a.ReplicaAccepted(G, CopyId(0, 8, 0), 8))
    query = s.take(c.Await)
    assert (query.want, query.copy) == ("readable", CopyId(0, 8, 0))
    s.tell(query.token, a.Awaited(G, "readable", 1, 9, Reason.NONE), revision=9)
    s.pass_ms(30)
    s.routed(PUT, copy=CopyId(0, 8, 0), revision=9)
    s.step(blocks_of(s.take(r.Read), PUT))
    assert isinstance(s.replies["x"], Done)


@pytest.mark.parametrize("outcome", ["readable", "gone"])
def test_only_failed_loads_from_a_store_use_up_the_attempts(outcome: str) -> None:
    s = Script()
    s.call("x", GetGroup(G))
    s.routed(PUT, address=Peer(""))
    s.open()
    for revision in range(8, 7 + s.client.config.route_attempts):
        s.answer(s.body(c.Replicate), a.ReplicaAccepted(G, CopyId(0, revision, 0), revision))
        s.tell(
            s.take(c.Await).token,
            a.Awaited(G, outcome, 1, revision, Reason.NONE),
            revision=revision,
        )
        if outcome == "gone":
            s.pass_ms(100)
        s.routed(PUT, address=Peer(""), revision=revision)
    if outcome == "gone":
        assert s.failed("x") == "AttemptsUsed"
    else:
        assert s.body(c.Replicate).body.group == G


def test_a_pin_on_a_group_in_a_store_is_released_before_it_is_brought() -> None:
    s, pin = pinning()
    s.answer(pin, pinned(pin, PUT, address=Peer("")))
    assert s.body(c.Unpin).sequence < s.body(c.Replicate).sequence


def test_while_the_near_node_has_no_room_only_the_deadline_ends_the_wait() -> None:
    """`NoSpace` from the preferred node uses no attempt, so only the deadline ends the wait."""
    s = Script(route_attempts=2)
    s.call("x", GetGroup(G, near=NodeName("n1")))
    for attempt in range(6):
        s.routed(PUT, address=Peer(""))
        if not attempt:
            s.open()
        s.refuse(s.body(c.Replicate), "NoSpace", retry_after_ms=20)
        s.pass_ms(1_000)
    assert "x" not in s.replies


def test_a_group_in_a_store_comes_where_the_directory_chooses_if_no_node_is_near() -> None:
    s = Script()
    s.call("x", GetGroup(G))
    s.routed(PUT, address=Peer(""))
    s.open()
    replicate = s.body(c.Replicate)
    assert replicate.body == c.Replicate(G, NodeName(""))
    s.refuse(replicate, "NodeNotReady")
    s.pass_ms(1_000)
    s.routed(PUT)
    s.step(blocks_of(s.take(r.Read), PUT))
    assert s.replies["x"].value.data == PUT.data, "NodeNotReady must be retried, as it is for a put"


def test_a_cancelled_read_releases_its_pin() -> None:
    s, pin = pinning()
    s.answer(pin, pinned(pin, PUT))
    s.cancel("x")
    assert s.failed("x") == "Cancelled"
    assert not s.client.state.exchanges
    released(s)


def test_a_pin_that_arrives_after_the_cancel_is_released() -> None:
    s, pin = pinning()
    s.cancel("x")
    assert s.failed("x") == "DeadlineReached"
    s.answer(s.body(c.Cancel), pinned(pin, PUT))
    released(s)


@pytest.mark.parametrize("has_pin", [True, False])
def test_a_read_that_loses_its_session_begins_anew_in_the_next(has_pin: bool) -> None:
    s, pin = pinning()
    if has_pin:
        s.answer(pin, pinned(pin, PUT))
        s.pass_ms(3_000)
        s.tell(s.take(c.KeepAlive).token, a.Refused(Refusal("SessionEnded"), 9), revision=9)
    else:
        s.refuse(pin, "SessionEnded")
    assert not s.client.state.holds
    s.pass_ms(100)
    s.open(session=8)
    again = s.body(c.Pin)
    s.answer(again, pinned(again, PUT))
    s.step(blocks_of(s.take(r.Read), PUT))
    assert s.replies["x"].value.hold == hold_of(again)
    assert hold_of(again).session == 8
    assert s.none_sent(c.Unpin)


def test_a_session_that_was_closed_by_the_caller_is_not_followed_by_another() -> None:
    s, pin = pinning()
    s.answer(pin, pinned(pin, PUT))
    s.call("bye", CloseSessionOp())
    s.tell(s.take(c.CloseSession).token, a.SessionClosed(SessionId(7), 1))
    assert s.failed("x") == "SessionEnded"


def cached(**changes: Any) -> Script:
    """Return a harness that has read the group once, so that its route is cached."""
    s = begun(**changes)
    s.step(blocks_of(s.take(r.Read), PUT))
    s.replies.clear()
    s.sent.clear()
    return s


SHY = BreakerLimits(failures=1, pause_ms=60_000)


def without_directory(s: Script) -> None:
    """Let one call time out, so that the directory's circuit breaker opens."""
    s.call("silence", Do(c.ReleaseRequest("r")), timeout_ms=400)
    s.pass_ms(400)
    s.sent.clear()


def test_without_a_directory_known_routes_are_read_on() -> None:
    s = cached(breaker=SHY)
    without_directory(s)
    s.call("put", PUT)
    assert s.failed("put") == "BreakerOpen"
    s.call("y", GetGroup(G))
    s.step(blocks_of(s.take(r.Read), PUT))
    assert s.replies["y"].value.data == PUT.data
    s.call("z", GetGroup(G, keep_pin=True))
    assert s.failed("z") == "BreakerOpen"


def test_local_only_reads_by_the_cached_route_at_the_near_node() -> None:
    s = cached(degradation=Degradation.LOCAL_ONLY, near=NodeName("n1"), breaker=SHY)
    without_directory(s)
    s.call("y", GetGroup(G))
    s.step(blocks_of(s.take(r.Read), PUT))
    assert s.replies["y"].value.data == PUT.data


@pytest.mark.parametrize(
    ("near", "op"),
    [
        ("n2", GetGroup(G)),
        ("n1", GetGroup(GroupId(b"unknown." * 2))),
        ("n1", GetGroup(G, keep_pin=True)),
    ],
    ids=["other node", "unknown", "pin wanted"],
)
def test_local_only_refuses_what_is_not_there(near: str, op: GetGroup) -> None:
    s = cached(degradation=Degradation.LOCAL_ONLY, near=NodeName(near), breaker=SHY)
    without_directory(s)
    s.call("y", op)
    assert s.failed("y") == "Degraded"
    s.call("z", Do(c.Evict(G)))
    assert s.failed("z") == "Degraded"


def test_local_only_stops_waiting_for_a_pin_when_the_directory_goes_silent() -> None:
    s = cached(degradation=Degradation.LOCAL_ONLY, near=NodeName("n1"), breaker=SHY)
    s.call("y", GetGroup(G, MovePolicy.WAIT))
    s.open()
    pin = s.body(c.Pin)
    s.pass_ms(300)
    s.step(blocks_of(s.take(r.Read), PUT))
    assert isinstance(s.replies["y"], Done)
    s.answer(pin, pinned(pin, PUT))  # the pin was granted after all
    released(s)
