"""Spreads reads over a group's copies.

Frequently used routes are refreshed in the background to discover new replicas.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.answers import Replica, Route
from pinfold.core.client import rpc
from pinfold.core.client.rpc import DIRECTORY, Turn
from pinfold.core.client.state import BACKGROUND, CachedRoute
from pinfold.core.commands import Locate
from pinfold.core.evolve import evolve
from pinfold.core.prng import below

REFRESH_READS, REFRESH_MS, REFRESH_GROUPS = 8, 1_000, 128
"""A route is refreshed after this many reads. A connection sends one lookup per interval, of at
most this many groups.
"""
SUSPECT_MS: Final = 10_000
"""How long other copies are preferred after a node has failed to respond."""


def choose(turn: Turn, route: Route) -> Route:
    """Return a route to a random copy, with the other copies as its `replicas`.

    Copies on nodes that have failed recently are avoided.
    """
    state, since = turn.state, turn.now - SUSPECT_MS
    copies = (Replica(route.copy, route.node, route.address, route.tier), *route.replicas)
    suspects = [peer for peer, breaker in state.breakers.items() if breaker.failed_at_ms >= since]
    healthy = [one for one in copies if one.address not in suspects] or copies
    state.random, at = below(state.random, len(healthy))
    return next_copy(
        evolve(route, replicas=(healthy[at], *[one for one in copies if one is not healthy[at]]))
    )


def next_copy(route: Route) -> Route:
    """Return a route to the first of `route.replicas`, dropping the current copy."""
    first = route.replicas[0]
    return evolve(
        route,
        copy=first.copy,
        node=first.node,
        address=first.address,
        tier=first.tier,
        replicas=route.replicas[1:],
    )


def discard(turn: Turn, failed: Route) -> None:
    """Remove a failed copy from the cached route, if that route lists other copies."""
    cached = turn.state.routes.get(failed.group)
    if cached is not None and cached.route.replicas:
        route = evolve(
            cached.route,
            replicas=tuple([one for one in cached.route.replicas if one.copy != failed.copy]),
        )
        turn.state.routes[failed.group] = evolve(
            cached, route=next_copy(route) if route.copy == failed.copy else route
        )


def note_read(turn: Turn, cached: CachedRoute) -> None:
    """Count a read of a cached route, and send the background refresh when it is due.

    No read waits for the refresh, and a lost refresh is not resent.
    """
    state, config, reads = turn.state, turn.config, cached.reads + 1
    if (
        reads >= REFRESH_READS
        and len(state.refreshing) < min(REFRESH_GROUPS, config.locate_max)
        and cached.near == config.near
    ):
        state.refreshing[cached.route.group], reads = None, 0
        state.refresh_at = state.refresh_at or turn.now + REFRESH_MS
    state.routes[cached.route.group] = CachedRoute(
        cached.route, cached.near, cached.term, cached.revision, reads
    )
    if 0 < state.refresh_at <= turn.now and not rpc.held_until(turn, DIRECTORY):
        lookup = Locate(
            config.client,
            turn.token(),
            tuple(state.refreshing),
            prefix=False,
            touch=False,
            near=config.near,
        )
        state.refreshing, state.refresh_at = {}, 0
        rpc.ask(turn, BACKGROUND, "refresh", DIRECTORY, lookup)
