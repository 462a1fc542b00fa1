"""Gets without the directory: cached routes and the local-only mode."""

from typing import Any

import pytest

from pinfold.core import commands, requests
from pinfold.core.client.calls import Do, Done, GetGroup
from pinfold.core.client.pacing import BreakerLimits
from pinfold.core.client.state import Degradation
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, MovePolicy, NodeName
from tests.support.client_gets import (
    GET,
    LOCAL_ONLY,
    PINNING,
    STORED,
    STORED_GROUP,
    complete,
    expect_unpin,
    start,
    start_get_and_answer_lookup,
)
from tests.support.client_harness import (
    DIRECTORY,
    NODE,
    ClientHarness,
    make_blocks,
    make_pinned_response,
)
from tests.support.client_step import GROUP, ROUTE, failed, list_replies, make_context, open_breaker


def make_harness_with_cached_route(**changes: Any) -> ClientHarness:
    """Return a harness that has read the group once, so that its route is cached."""
    harness = start_get_and_answer_lookup(**changes)
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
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
    harness.call("put", STORED)
    assert harness.failure_reason("put") == "BreakerOpen"
    harness.call("y", GetGroup(STORED_GROUP))
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert harness.replies["y"].value.data == STORED.data
    harness.call("z", GetGroup(STORED_GROUP, keep_pin=True))
    assert harness.failure_reason("z") == "BreakerOpen"


def test_local_only_mode_reads_from_local_node_without_directory() -> None:
    harness = make_harness_with_cached_route(
        degradation=Degradation.LOCAL_ONLY, near=NodeName("n1"), breaker=ONE_FAILURE_BREAKER
    )
    trip_directory_circuit_breaker(harness)
    harness.call("y", GetGroup(STORED_GROUP))
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert harness.replies["y"].value.data == STORED.data


@pytest.mark.parametrize(
    ("near", "op"),
    [
        ("n2", GetGroup(STORED_GROUP)),
        ("n1", GetGroup(GroupId(b"unknown." * 2))),
        ("n1", GetGroup(STORED_GROUP, keep_pin=True)),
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
    harness.call("z", Do(commands.Evict(STORED_GROUP)))
    assert harness.failure_reason("z") == "Degraded"


def test_local_only_mode_skips_pin_if_directory_is_silent() -> None:
    harness = make_harness_with_cached_route(
        degradation=Degradation.LOCAL_ONLY, near=NodeName("n1"), breaker=ONE_FAILURE_BREAKER
    )
    harness.call("y", GetGroup(STORED_GROUP, MovePolicy.WAIT))
    harness.open_session()
    pin = harness.take_command(commands.Pin)
    harness.advance(300)
    harness.step(make_blocks(harness.take_message(requests.Read), STORED))
    assert isinstance(harness.replies["y"], Done)
    # The directory grants the pin only after the get has completed.
    harness.answer_command(pin, make_pinned_response(pin, STORED))
    expect_unpin(harness)


@pytest.mark.parametrize(("config", "peer"), [(LOCAL_ONLY, NODE), ({}, DIRECTORY)])
def test_lookup_is_skipped_only_in_local_only_outage(config, peer) -> None:
    ctx = make_context(**config)
    open_breaker(ctx, peer)
    assert start(ctx, GET).step == "seek"


@pytest.mark.parametrize(("route", "attempt"), [(None, 0), (ROUTE, 1)])
def test_cached_route_only_never_asks_directory(route, attempt) -> None:
    ctx = make_context()
    start(ctx, GetGroup(GROUP, cached_route_only=True), route, attempt=attempt)
    assert (list_replies(ctx), ctx.pending_lookups) == ([failed("Unreachable")], {})


@pytest.mark.parametrize(
    ("op", "route", "reads"),
    [
        (GET, ROUTE, True),
        (GetGroup(GROUP, MovePolicy.WAIT), ROUTE, True),
        (PINNING, ROUTE, False),
        (GET, None, False),
        (GET, evolve(ROUTE, address=""), False),
        (GetGroup(GROUP, near="n2"), ROUTE, False),
    ],
)
def test_local_only_reads_from_preferred_node_or_fails(op, route, reads) -> None:
    ctx = make_context(near="n1", **LOCAL_ONLY)
    open_breaker(ctx, DIRECTORY)
    start(ctx, op, route)
    assert [send.target for send in ctx.sends] == [NODE] * reads
    assert list_replies(ctx) == [failed("Degraded")] * (not reads)
    assert all(
        reply.refusal.detail.startswith("local only: BreakerOpen;") for reply in list_replies(ctx)
    )


@pytest.mark.parametrize(
    ("config", "is_directory_down", "replies"),
    [(LOCAL_ONLY, True, [failed("Degraded")]), (LOCAL_ONLY, False, []), ({}, True, [])],
)
def test_local_only_does_not_look_up_stale_route(config, is_directory_down, replies) -> None:
    ctx = make_context(near="n1", **config)
    if is_directory_down:
        open_breaker(ctx, DIRECTORY)
    complete(ctx, start(ctx, GET, ROUTE, "n1"), Refusal("StaleCopy"))
    assert (list_replies(ctx), bool(ctx.pending_lookups)) == (replies, not replies)
