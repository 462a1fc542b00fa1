"""Finds chunks through the directory, or during its outage among the routes that are known."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import zip_longest
from typing import NamedTuple

from pinfold.client import Connection, chains
from pinfold.client.cells.hit_counts import Correction
from pinfold.client.chains import LOOKUP_MAX, Routes
from pinfold.client.internals import run_request, run_requests
from pinfold.core.answers import Route
from pinfold.core.ids import GroupId
from pinfold.engines.outage import KnownChunks
from pinfold.loops.client.future import CallFailed


class Located(NamedTuple):
    routes: Routes
    """The route of each chunk, or None for a miss."""
    is_confirmed: bool
    """False if the routes are those of earlier lookups."""
    failure: CallFailed | None = None
    """None also if the directory was not asked, because it is known to be down."""


class Locator:
    """Makes lookups in the caller's thread, and records their routes in `known`.

    `compute_timeout_ms` takes the number of keys in a message. 0 is the connection's timeout.
    """

    def __init__(
        self,
        cache: Connection,
        known: KnownChunks,
        compute_timeout_ms: Callable[[int], int] = lambda _: 0,
    ) -> None:
        self._cache = cache
        self._known = known
        self._compute_timeout_ms = compute_timeout_ms
        self.answered_keys = 0
        """The number of keys that lookups have resolved."""

    def locate(
        self,
        parts: Sequence[Sequence[GroupId]],
        request: str = "",
        *,
        chain: bool,
        needs_window: bool = False,
        corrections: Sequence[Correction] = (),
    ) -> Located:
        """Look up lists of chunks, and mark them as used. `Chunks.locate` has the arguments."""
        groups = [group for part in parts for group in part]
        if known := self._known.find_during_outage(groups):
            return Located(known, is_confirmed=False)
        try:
            routes = self._send_lookups(
                parts, request, corrections, chain=chain, needs_window=needs_window
            )
        except CallFailed as failed:
            return self._fall_back_to_known_routes(groups, failed)
        return self._confirm_routes(groups, routes)

    def _send_lookups(
        self,
        parts: Sequence[Sequence[GroupId]],
        request: str,
        corrections: Sequence[Correction],
        *,
        chain: bool,
        needs_window: bool,
    ) -> Routes:
        key_count = sum(map(len, parts))
        timeout_ms = self._compute_timeout_ms(min(key_count, LOOKUP_MAX))
        routes: Routes = []
        if len(parts) == 1 and key_count <= LOOKUP_MAX and not (needs_window or corrections):
            routes = self._cache.locate_chain(
                parts[0], request=request, new_request=chain, timeout_ms=timeout_ms
            )
            self.answered_keys += key_count
            return routes
        lookups = []
        for part, correction in zip_longest(parts, corrections, fillvalue=()):
            lookups += chains.make_lookup_requests(
                part, request, chain, needs_window=needs_window, correction=correction
            )
        if len(lookups) == 1 and needs_window:
            routes = run_request(self._cache, lookups[0], timeout_ms)
            self.answered_keys += key_count
            return routes
        # Long lists take turns, or the client would resend those that wait at the directory.
        batches = [lookups] if key_count <= LOOKUP_MAX else [[each] for each in lookups]
        for batch in batches:
            for result in run_requests(self._cache, batch, timeout_ms):
                if isinstance(result, CallFailed):
                    raise result
                routes += result
                self.answered_keys += len(result)
        return routes

    def probe(self, groups: Sequence[GroupId]) -> Located:
        """Find each chunk. This neither counts as a use nor prefetches."""
        if known := self._known.find_during_outage(groups):
            return Located(known, is_confirmed=False)
        return self.send_probe(groups)

    def send_probe(self, groups: Sequence[GroupId]) -> Located:
        """Like `probe`, but ask the directory even during an outage."""
        found: dict[GroupId, Route] = {}
        try:
            for first in range(0, len(groups), LOOKUP_MAX):
                part = groups[first : first + LOOKUP_MAX]
                timeout_ms = self._compute_timeout_ms(len(part))
                located = self._cache.locate(part, prefix=False, touch=False, timeout_ms=timeout_ms)
                found.update({route.group: route for route in located.routes})
                self.answered_keys += len(part)
        except CallFailed as failed:
            return self._fall_back_to_known_routes(groups, failed)
        return self._confirm_routes(groups, list(map(found.get, groups)))

    def _confirm_routes(self, groups: Sequence[GroupId], routes: Routes) -> Located:
        self._known.update(groups, routes)
        return Located(routes, is_confirmed=True)

    def _fall_back_to_known_routes(self, groups: Sequence[GroupId], failed: CallFailed) -> Located:
        self._known.on_lookup_failed(failed)
        known = self._known.find_during_outage(groups)
        return Located(known or [None] * len(groups), is_confirmed=False, failure=failed)
