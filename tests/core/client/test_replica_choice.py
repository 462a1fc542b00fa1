"""Which copy a read uses, and when a cached route is looked up again."""

import pytest
from attrs import evolve

from pinfold.core.answers import Replica, Route
from pinfold.core.client import replica_choice
from pinfold.core.client.pacing import Breaker
from pinfold.core.client.rpc import StepContext
from pinfold.core.client.state import BACKGROUND, CachedRoute, make_initial_state
from pinfold.core.commands import Locate
from pinfold.core.effects import Send
from pinfold.core.ids import CopyId, Tier
from tests.support.client_harness import CLIENT, DIRECTORY, make_config

NOW = 50_000
GROUP = b"g" * 16
A, B, C = (Replica(CopyId(0, n, 0), f"n{n}", f"node/n{n}", Tier(n)) for n in range(3))
FALLBACK = evolve(C, is_fallback=True)


def make_context(**settings):
    config = make_config(**settings)
    return StepContext(make_initial_state(config), config, NOW)


def route_to(first, *others):
    place = (first.copy, first.node, first.address, first.tier)
    return Route(GROUP, *place, 5, b"m", 1, 4, replicas=others)


@pytest.mark.parametrize(
    ("last", "failed", "age_ms", "chosen"),
    [
        (C, (), 0, (A, B, C)),
        (C, (A,), 10_000, (B, C)),
        (C, (A,), 10_001, (A, B, C)),
        (C, (A, B, C), 0, (A, B, C)),
        (FALLBACK, (), 0, (A, B)),
        (FALLBACK, (A, B), 0, (FALLBACK,)),
    ],
)
def test_reads_spread_over_the_copies_that_did_not_fail_in_10_seconds(last, failed, age_ms, chosen):
    ctx = make_context()
    copies = (A, B, last)
    ctx.state.breakers = {copy.address: Breaker(1, NOW - age_ms) for copy in failed}
    routes = [replica_choice.choose_copy(ctx, route_to(*copies)) for _ in range(20)]
    assert {route.copy: route for route in routes} == {
        first.copy: route_to(first, *[copy for copy in copies if copy != first]) for first in chosen
    }


@pytest.mark.parametrize(
    ("cached", "failed", "left"),
    [((A, B, C), A, (B, C)), ((A, B, C), B, (A, C)), ((A, B), C, (A, B)), ((A,), A, (A,))],
)
def test_failed_copy_leaves_the_cached_route_unless_it_is_the_last(cached, failed, left):
    ctx = make_context()
    replica_choice.discard_failed_copy(ctx, route_to(failed))
    assert ctx.state.routes == {}
    ctx.state.routes[GROUP] = CachedRoute(route_to(*cached), "n1", 2, 3, 4)
    replica_choice.discard_failed_copy(ctx, route_to(failed))
    assert ctx.state.routes == {GROUP: CachedRoute(route_to(*left), "n1", 2, 3, 4)}


@pytest.mark.parametrize(
    ("reads", "queued", "settings", "is_queued"),
    [
        (6, 0, {}, False),
        (7, 0, {}, True),
        (7, 127, {}, True),
        (7, 128, {}, False),
        (7, 2, {"locate_max": 2}, False),
        (7, 0, {"near": "n2"}, False),
    ],
)
def test_eighth_read_queues_a_refresh_of_at_most_128_routes(reads, queued, settings, is_queued):
    ctx = make_context(**settings)
    cached = CachedRoute(route_to(A), "", 2, 3, reads)
    state = ctx.state
    state.refreshing = dict.fromkeys(range(queued))
    replica_choice.count_read_and_refresh_route_if_due(ctx, cached)
    assert state.routes == {GROUP: evolve(cached, reads=0 if is_queued else reads + 1)}
    assert (GROUP in state.refreshing, state.refresh_at) == (is_queued, (NOW + 1_000) * is_queued)
    assert ctx.sends == []


@pytest.mark.parametrize(
    ("due", "open_until", "is_sent"),
    [(NOW + 1, 0, False), (NOW, 0, True), (1, 0, True), (NOW, NOW + 1, False)],
)
def test_due_refresh_is_sent_unless_the_breaker_is_open(due, open_until, is_sent):
    ctx = make_context(near="n1")
    state = ctx.state
    state.refreshing = {b"earlier": None}
    state.refresh_at = due
    state.breakers[DIRECTORY] = Breaker(open_until_ms=open_until)
    replica_choice.count_read_and_refresh_route_if_due(ctx, CachedRoute(route_to(A), "n1", 2, 3, 7))
    lookup = Locate(
        CLIENT,
        "boot.1",
        (b"earlier", GROUP),
        prefix=False,
        touch=False,
        near="n1",
        by_run=True,
    )
    assert ctx.sends == [Send(DIRECTORY, lookup)] * is_sent
    exchanges = [(exchange.owner, exchange.slot) for exchange in state.exchanges.values()]
    assert exchanges == [(BACKGROUND, "refresh")] * is_sent
    assert (len(state.refreshing), state.refresh_at) == ((0, 0) if is_sent else (2, due))
