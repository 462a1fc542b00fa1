"""Test `GetGroup` and `ReadRoute` with stale routes, lost nodes and moves. No hold may leak."""

import zlib
from typing import Any

import pytest

from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core import requests as requests
from pinfold.core.client.calls import Call, Calls, CloseSessionOp, Do, Done, GetGroup, ReadRoute
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.client.state import Degradation
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    CopyId,
    GroupId,
    MovePolicy,
    NodeName,
    Peer,
    Reason,
    SessionId,
    State,
    Tier,
)
from tests.support.client_harness import (
    ClientHarness,
    make_blocks,
    make_hold_id,
    make_pinned_response,
    make_put_op,
    make_route,
)

PUT = make_put_op("g", blocks=3)
GROUP = PUT.spec.group


def start_get_and_answer_lookup(op: GetGroup | None = None, **changes: Any) -> ClientHarness:
    """Start a get, and answer its route lookup."""
    harness = ClientHarness(**changes)
    harness.call("x", op or GetGroup(GROUP))
    harness.answer_locate(PUT)
    return harness


def start_get_that_pins_group(
    op: GetGroup | None = None, **changes: Any
) -> tuple[ClientHarness, commands.Command]:
    """Start a get that pins the group, and return the harness and the `Pin` command."""
    harness = ClientHarness(**changes)
    harness.call("x", op or GetGroup(GROUP, keep_pin=True))
    harness.open_session()
    return harness, harness.take_command(commands.Pin)


def expect_unpin(harness: ClientHarness) -> None:
    """Answer the `Unpin` that the client must have sent, and assert that no hold remains."""
    unpin = harness.take_command(commands.Unpin)
    harness.answer_command(unpin, answers.Released(GROUP, unpin.body.hold, 7))
    assert not harness.client.state.holds
    assert not harness.client.state.releases


def test_get_looks_up_route_without_pinning() -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(GROUP))
    query = harness.answer_locate(PUT)
    assert (query.groups, query.prefix, query.touch) == ((GROUP,), False, False)
    read = harness.take_message(requests.Read)
    assert read.blocks == (0, 1, 2)
    harness.step(make_blocks(read, PUT))
    got = harness.replies["x"].value
    assert (got.blocks, got.checksums, got.data, got.hold) == (
        (0, 1, 2),
        PUT.checksums,
        PUT.data,
        None,
    )
    assert harness.has_no_sent_message(commands.OpenSession)
    harness.call("y", GetGroup(GROUP))  # the route is now cached
    assert harness.has_no_sent_message(commands.Locate)
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert isinstance(harness.replies["y"], Done)


def test_read_retry_waits_while_node_is_responding() -> None:
    """A read is retried only after the node's other responses stop.

    Earlier retries would lengthen the queue on a saturated link, until every read times out.
    """
    harness = start_get_and_answer_lookup()
    waiting = harness.take_message(requests.Read)
    for number in range(9):
        harness.call(number, GetGroup(GROUP))
        harness.step(make_blocks(harness.take_message(requests.Read), PUT))
        harness.advance(500)
        assert harness.has_no_sent_message(requests.Read)
    harness.advance(1_500)
    assert harness.take_message(requests.Read) == waiting


def test_concurrent_gets_share_one_route_lookup() -> None:
    harness = ClientHarness()
    other = make_put_op("h")
    missing = make_put_op("m")
    wanted = (GROUP, other.spec.group, missing.spec.group, GROUP)
    harness.step(
        Calls(tuple([Call(number, GetGroup(group)) for number, group in enumerate(wanted)]))
    )
    assert harness.answer_locate(PUT, other).groups == wanted[:3]
    assert harness.has_no_sent_message(commands.Locate)
    reads = [message for _, message in harness.sent if isinstance(message, requests.Read)]
    assert len(reads) == 3
    assert harness.failure_reason(2) == "UnknownGroup"
    for read, put in zip(reads, (PUT, other, PUT), strict=True):
        harness.step(make_blocks(read, put))
    assert [harness.replies[number].value.data for number in (0, 1, 3)] == [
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
def test_get_of_unavailable_group_fails_with_reason(state: int, reason: str) -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(GROUP))
    harness.answer_query(
        harness.take_message(commands.Locate).token,
        answers.Located((), (answers.Missing(GROUP, state, Reason.NONE),)),
    )
    assert harness.failure_reason("x") == reason


def test_get_with_keep_pin_returns_hold_to_caller() -> None:
    harness, pin = start_get_that_pins_group()
    assert pin.body == commands.Pin(GROUP)
    harness.answer_command(pin, make_pinned_response(pin, PUT))
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert harness.replies["x"].value.hold == make_hold_id(pin)
    assert list(harness.client.state.holds) == [make_hold_id(pin)]
    assert harness.has_no_sent_message(commands.Unpin)


def test_get_reads_requested_blocks_in_given_order() -> None:
    harness = start_get_and_answer_lookup(GetGroup(GROUP, blocks=(2, 0)))
    read = harness.take_message(requests.Read)
    assert read.blocks == (2, 0)
    harness.step(make_blocks(read, PUT))
    assert harness.replies["x"].value.data == (PUT.data[2], PUT.data[0])


def test_read_chunks_are_pipelined_and_reassembled() -> None:
    harness = start_get_and_answer_lookup(read_chunk_bytes=4, read_window=2)
    first, second = harness.take_message(requests.Read), harness.take_message(requests.Read)
    assert (first.blocks, second.blocks) == ((0,), (1,))
    assert harness.has_no_sent_message(requests.Read)
    harness.step(make_blocks(second, PUT))
    third = harness.take_message(requests.Read)
    harness.step(make_blocks(third, PUT))
    harness.step(make_blocks(first, PUT))
    assert harness.replies["x"].value.data == PUT.data


def test_get_accepts_response_without_payload() -> None:
    harness = start_get_and_answer_lookup()
    read = harness.take_message(requests.Read)
    harness.step(
        requests.Blocks(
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
    assert harness.replies["x"].value.data == ()


@pytest.mark.parametrize("reason", ["StaleCopy", "Freeing", "NotVerified", "Corrupt", "TierFailed"])
def test_stale_route_triggers_new_lookup(reason: str) -> None:
    harness = start_get_and_answer_lookup()
    assert GROUP in harness.client.state.routes
    harness.refuse_node_request(harness.take_message(requests.Read), reason)
    assert GROUP not in harness.client.state.routes
    harness.advance(50)
    harness.answer_locate(PUT, copy=CopyId(0, 8, 0))
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert harness.replies["x"].value.route.copy == CopyId(0, 8, 0)


def test_stale_route_releases_pin() -> None:
    harness, pin = start_get_that_pins_group()
    harness.answer_command(pin, make_pinned_response(pin, PUT))
    harness.refuse_node_request(harness.take_message(requests.Read), "StaleCopy")
    unpin = harness.take_command(commands.Unpin)
    again = harness.take_command(commands.Pin)
    harness.answer_command(unpin, answers.Released(GROUP, unpin.body.hold, 7))
    harness.answer_command(again, make_pinned_response(again, PUT, copy=CopyId(0, 8, 0)))
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert list(harness.client.state.holds) == [harness.replies["x"].value.hold]


def test_corrupt_group_is_not_reported_as_unknown() -> None:
    harness = start_get_and_answer_lookup()
    harness.refuse_node_request(harness.take_message(requests.Read), "Corrupt", detail="block 2")
    harness.advance(50)
    harness.answer_locate()
    assert harness.replies["x"].refusal == Refusal("Corrupt", "block 2")
    assert harness.client.state.counters["rotten_reads"] == 1


def test_stale_route_retries_are_bounded() -> None:
    harness = start_get_and_answer_lookup(route_attempts=3)
    for attempt in range(3):
        harness.refuse_node_request(harness.take_message(requests.Read), "StaleCopy")
        if attempt < 2:
            harness.answer_locate(PUT)
    assert harness.failure_reason("x") == "AttemptsUsed"
    assert harness.replies["x"].definite is True


def test_unresponsive_node_fails_get_and_releases_pin() -> None:
    harness, pin = start_get_that_pins_group(node_attempts=2, route_attempts=1)
    harness.answer_command(pin, make_pinned_response(pin, PUT))
    for _ in range(2):
        harness.take_message(requests.Read)
        harness.advance(1_100)
    assert harness.failure_reason("x") == "Unreachable"
    expect_unpin(harness)


def test_get_skips_node_with_open_breaker() -> None:
    harness = start_get_and_answer_lookup(
        node_attempts=1, route_attempts=1, breaker=BreakerLimits(failures=1, pause_ms=60_000)
    )
    harness.take_message(requests.Read)
    harness.advance(1_100)
    assert harness.failure_reason("x") == "Unreachable"
    harness.call("y", GetGroup(GROUP))
    harness.answer_locate(PUT)
    assert harness.failure_reason("y") == "BreakerOpen"
    assert harness.has_no_sent_message(requests.Read)


def test_retry_at_overloaded_node_does_not_count_toward_attempt_limit() -> None:
    harness = start_get_and_answer_lookup(route_attempts=1)
    for _ in range(2):
        harness.refuse_node_request(harness.take_message(requests.Read), "Overloaded")
        harness.advance(100)
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert isinstance(harness.replies["x"], Done)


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
def test_mismatched_blocks_never_reach_caller(wrong: dict[str, Any]) -> None:
    harness = start_get_and_answer_lookup(route_attempts=1)
    answer = make_blocks(harness.take_message(requests.Read), PUT)
    for name, value in wrong.items():
        setattr(answer, name, value)
    harness.step(answer)
    assert harness.failure_reason("x") == "AttemptsUsed"


def test_get_verifies_blocks_against_manifest() -> None:
    """A caller that knows only the group ID relies on the record's manifest for verification."""
    harness = start_get_and_answer_lookup(route_attempts=1)
    answer = make_blocks(harness.take_message(requests.Read), PUT)
    answer.data = (*answer.data[:2], b"evil")
    answer.checksums = tuple(map(zlib.crc32, answer.data))
    harness.step(answer)
    assert "ManifestMismatch" in harness.replies["x"].refusal.detail
    harness.call("y", GetGroup(GROUP))
    harness.answer_locate(PUT)
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert isinstance(harness.replies["y"], Done)
    harness.call("z", ReadRoute(make_route(PUT)))
    answer = make_blocks(harness.take_message(requests.Read), PUT)
    short = (*PUT.data[:2], PUT.data[2][:3])
    harness.step(evolve(answer, data=short, checksums=tuple(map(zlib.crc32, short))))
    assert harness.failure_reason("z") == "ManifestMismatch"


@pytest.mark.parametrize("policy", [MovePolicy.WAIT, MovePolicy.TARGET])
def test_waiting_get_pins_again_after_move(policy: MovePolicy) -> None:
    harness, pin = start_get_that_pins_group(GetGroup(GROUP, policy))
    harness.refuse_command(pin, "MoveInProgress")
    query = harness.take_message(commands.Await)
    assert (query.want, query.group) == ("settled", GROUP)
    harness.answer_query(
        query.token, answers.Awaited(GROUP, "settled", 1, 9, Reason.NONE), revision=9
    )
    harness.advance(30)
    again = harness.take_command(commands.Pin)
    assert again.sequence == 2  # retrying a refused command needs a new sequence number
    harness.answer_command(again, make_pinned_response(again, PUT))
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert isinstance(harness.replies["x"], Done)


def test_get_waits_for_unfinished_write_only_with_wait_policy() -> None:
    harness, pin = start_get_that_pins_group(GetGroup(GROUP, MovePolicy.WAIT))
    harness.refuse_command(pin, "NotSealed")
    assert harness.take_message(commands.Await).want == "readable"
    harness, pin = start_get_that_pins_group()
    harness.refuse_command(pin, "NotSealed")
    assert harness.failure_reason("x") == "NotSealed"


def test_deadline_ends_wait_for_move() -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(GROUP, MovePolicy.WAIT), timeout_ms=500)
    harness.open_session()
    harness.refuse_command(harness.take_command(commands.Pin), "MoveInProgress")
    harness.advance(500)
    assert harness.failure_reason("x") == "DeadlineReached"
    assert harness.replies["x"].definite is True


def test_get_replicates_group_from_shared_store_to_preferred_node() -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(GROUP, near=NodeName("n1")))
    harness.answer_locate(PUT, address=Peer(""))
    harness.open_session()
    # Replicating leaves the shared store's copy in place.
    replicate = harness.take_command(commands.Replicate)
    assert replicate.body == commands.Replicate(GROUP, NodeName("n1"))
    harness.answer_command(replicate, answers.ReplicaAccepted(GROUP, CopyId(0, 8, 0), 8))
    query = harness.take_message(commands.Await)
    assert (query.want, query.copy) == ("readable", CopyId(0, 8, 0))
    harness.answer_query(
        query.token, answers.Awaited(GROUP, "readable", 1, 9, Reason.NONE), revision=9
    )
    harness.advance(30)
    harness.answer_locate(PUT, copy=CopyId(0, 8, 0), revision=9)
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert isinstance(harness.replies["x"], Done)


@pytest.mark.parametrize("outcome", ["readable", "gone"])
def test_only_failed_loads_from_shared_store_count_as_attempts(outcome: str) -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(GROUP))
    harness.answer_locate(PUT, address=Peer(""))
    harness.open_session()
    for revision in range(8, 7 + harness.client.config.route_attempts):
        harness.answer_command(
            harness.take_command(commands.Replicate),
            answers.ReplicaAccepted(GROUP, CopyId(0, revision, 0), revision),
        )
        harness.answer_query(
            harness.take_message(commands.Await).token,
            answers.Awaited(GROUP, outcome, 1, revision, Reason.NONE),
            revision=revision,
        )
        if outcome == "gone":
            harness.advance(100)
        harness.answer_locate(PUT, address=Peer(""), revision=revision)
    if outcome == "gone":
        assert harness.failure_reason("x") == "AttemptsUsed"
    else:
        assert harness.take_command(commands.Replicate).body.group == GROUP


def test_pin_on_shared_store_copy_is_released_before_loading_to_node() -> None:
    harness, pin = start_get_that_pins_group()
    harness.answer_command(pin, make_pinned_response(pin, PUT, address=Peer("")))
    assert (
        harness.take_command(commands.Unpin).sequence
        < harness.take_command(commands.Replicate).sequence
    )


def test_load_from_shared_store_keeps_retrying_while_node_is_full() -> None:
    """A `NoSpace` refusal does not count as an attempt, so the get retries until its deadline."""
    harness = ClientHarness(route_attempts=2)
    harness.call("x", GetGroup(GROUP, near=NodeName("n1")))
    for attempt in range(6):
        harness.answer_locate(PUT, address=Peer(""))
        if not attempt:
            harness.open_session()
        harness.refuse_command(
            harness.take_command(commands.Replicate), "NoSpace", retry_after_ms=20
        )
        harness.advance(1_000)
    assert "x" not in harness.replies


def test_directory_picks_node_for_store_load_if_client_prefers_none() -> None:
    harness = ClientHarness()
    harness.call("x", GetGroup(GROUP))
    harness.answer_locate(PUT, address=Peer(""))
    harness.open_session()
    replicate = harness.take_command(commands.Replicate)
    assert replicate.body == commands.Replicate(GROUP, NodeName(""))
    harness.refuse_command(replicate, "NodeNotReady")
    harness.advance(1_000)
    harness.answer_locate(PUT)
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert harness.replies["x"].value.data == PUT.data, (
        "NodeNotReady must be retried, as it is for a put"
    )


def test_cancelled_get_releases_pin() -> None:
    harness, pin = start_get_that_pins_group()
    harness.answer_command(pin, make_pinned_response(pin, PUT))
    harness.cancel("x")
    assert harness.failure_reason("x") == "Cancelled"
    assert not harness.client.state.exchanges
    expect_unpin(harness)


def test_pin_granted_after_cancel_is_released() -> None:
    harness, pin = start_get_that_pins_group()
    harness.cancel("x")
    assert harness.failure_reason("x") == "DeadlineReached"
    harness.answer_command(harness.take_command(commands.Cancel), make_pinned_response(pin, PUT))
    expect_unpin(harness)


@pytest.mark.parametrize("has_pin", [True, False])
def test_get_restarts_in_new_session_after_expiry(has_pin: bool) -> None:
    harness, pin = start_get_that_pins_group()
    if has_pin:
        harness.answer_command(pin, make_pinned_response(pin, PUT))
        harness.advance(3_000)
        harness.answer_query(
            harness.take_message(commands.KeepAlive).token,
            answers.Refused(Refusal("SessionEnded"), 9),
            revision=9,
        )
    else:
        harness.refuse_command(pin, "SessionEnded")
    assert not harness.client.state.holds
    harness.advance(100)
    harness.open_session(session=8)
    again = harness.take_command(commands.Pin)
    harness.answer_command(again, make_pinned_response(again, PUT))
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert harness.replies["x"].value.hold == make_hold_id(again)
    assert make_hold_id(again).session == 8
    assert harness.has_no_sent_message(commands.Unpin)


def test_closing_session_fails_pending_get() -> None:
    harness, pin = start_get_that_pins_group()
    harness.answer_command(pin, make_pinned_response(pin, PUT))
    harness.call("bye", CloseSessionOp())
    harness.answer_query(
        harness.take_message(commands.CloseSession).token, answers.SessionClosed(SessionId(7), 1)
    )
    assert harness.failure_reason("x") == "SessionEnded"


def make_harness_with_cached_route(**changes: Any) -> ClientHarness:
    """Return a harness that has read the group once, so that its route is cached."""
    harness = start_get_and_answer_lookup(**changes)
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    harness.replies.clear()
    harness.sent.clear()
    return harness


ONE_FAILURE_BREAKER = BreakerLimits(failures=1, pause_ms=60_000)


def trip_directory_circuit_breaker(harness: ClientHarness) -> None:
    """Let one call time out, so that the directory's circuit breaker opens."""
    harness.call("silence", Do(commands.ReleaseRequest("r")), timeout_ms=400)
    harness.advance(400)
    harness.sent.clear()


def test_cached_routes_serve_gets_without_directory() -> None:
    harness = make_harness_with_cached_route(breaker=ONE_FAILURE_BREAKER)
    trip_directory_circuit_breaker(harness)
    harness.call("put", PUT)
    assert harness.failure_reason("put") == "BreakerOpen"
    harness.call("y", GetGroup(GROUP))
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert harness.replies["y"].value.data == PUT.data
    harness.call("z", GetGroup(GROUP, keep_pin=True))
    assert harness.failure_reason("z") == "BreakerOpen"


def test_local_only_mode_reads_from_local_node_without_directory() -> None:
    harness = make_harness_with_cached_route(
        degradation=Degradation.LOCAL_ONLY, near=NodeName("n1"), breaker=ONE_FAILURE_BREAKER
    )
    trip_directory_circuit_breaker(harness)
    harness.call("y", GetGroup(GROUP))
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert harness.replies["y"].value.data == PUT.data


@pytest.mark.parametrize(
    ("near", "op"),
    [
        ("n2", GetGroup(GROUP)),
        ("n1", GetGroup(GroupId(b"unknown." * 2))),
        ("n1", GetGroup(GROUP, keep_pin=True)),
    ],
    ids=["other node", "unknown", "pin wanted"],
)
def test_local_only_mode_refuses_nonlocal_calls(near: str, op: GetGroup) -> None:
    harness = make_harness_with_cached_route(
        degradation=Degradation.LOCAL_ONLY, near=NodeName(near), breaker=ONE_FAILURE_BREAKER
    )
    trip_directory_circuit_breaker(harness)
    harness.call("y", op)
    assert harness.failure_reason("y") == "Degraded"
    harness.call("z", Do(commands.Evict(GROUP)))
    assert harness.failure_reason("z") == "Degraded"


def test_local_only_mode_skips_pin_if_directory_is_silent() -> None:
    harness = make_harness_with_cached_route(
        degradation=Degradation.LOCAL_ONLY, near=NodeName("n1"), breaker=ONE_FAILURE_BREAKER
    )
    harness.call("y", GetGroup(GROUP, MovePolicy.WAIT))
    harness.open_session()
    pin = harness.take_command(commands.Pin)
    harness.advance(300)
    harness.step(make_blocks(harness.take_message(requests.Read), PUT))
    assert isinstance(harness.replies["y"], Done)
    # The directory grants the pin only after the get has completed.
    harness.answer_command(pin, make_pinned_response(pin, PUT))
    expect_unpin(harness)


def test_read_that_keeps_its_pin_uses_the_pinned_copy() -> None:
    put = make_put_op("p")
    others = [
        answers.Replica(CopyId(0, 20 + n, 0), NodeName(f"r{n}"), Peer(f"node/r{n}"), Tier.DRAM)
        for n in range(7)
    ]
    harness = ClientHarness()
    harness.call("x", GetGroup(put.spec.group, keep_pin=True))
    harness.open_session()
    pin = harness.take_command(commands.Pin)
    pinned = make_pinned_response(pin, put)
    harness.answer_command(pin, evolve(pinned, route=evolve(pinned.route, replicas=tuple(others))))
    assert harness.take_message(requests.Read).copy == pinned.route.copy
