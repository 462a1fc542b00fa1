"""Keeps the pins of an engine's requests within a limit, and releases them."""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import Executor
from threading import Lock

from pinfold.client import Connection
from pinfold.core.answers import Route
from pinfold.engines.counters import ChunkCounters
from pinfold.loops.client.future import CallFailed


class RequestPins:
    """The bytes that each request may have pinned, at most `keep_bytes` in all. Thread-safe.

    The caller reserves bytes, makes the pins, and records that. Releases run in `threads`.
    """

    def __init__(
        self, cache: Connection, keep_bytes: int, threads: Executor, counters: ChunkCounters
    ) -> None:
        self._cache = cache
        self._keep_bytes = keep_bytes
        self._threads = threads
        self._counters = counters
        self._lock = Lock()  # guards the attributes below
        self._pinned_bytes: dict[str, int] = {}
        """The bytes pinned for each active request."""
        self._pinning: set[str] = set()
        """Active requests that may have pins. A lookup that timed out can still have pinned."""
        self._unreleased: set[str] = set()
        """Finished requests whose pins may not have been released yet."""

    def begin(self, request: str) -> None:
        with self._lock:
            self._pinned_bytes.setdefault(request, 0)

    def reserve_chunks(self, request: str, count: int, chunk_bytes: int) -> int:
        """Return how many of `count` chunks a request may pin. That is 0 unless it is active."""
        with self._lock:
            if request not in self._pinned_bytes:
                return 0
            reserved = min(count, self._count_free_bytes() // chunk_bytes)
            self._pinned_bytes[request] += reserved * chunk_bytes
        return reserved

    def reserve_routes(self, request: str, routes: Iterable[Route]) -> list[Route]:
        """Return the first routes that a request may pin. There are none unless it is active."""
        reserved: list[Route] = []
        with self._lock:
            if request not in self._pinned_bytes:
                return reserved
            free_bytes = self._count_free_bytes()
            for route in routes:
                free_bytes -= route.size_bytes
                if free_bytes < 0:
                    break
                self._pinned_bytes[request] += route.size_bytes
                reserved.append(route)
        return reserved

    def _count_free_bytes(self) -> int:
        return max(0, self._keep_bytes - sum(self._pinned_bytes.values()))

    def return_bytes(self, request: str, size_bytes: int) -> None:
        """Undo a reservation for chunks that were missing."""
        with self._lock:
            if self._pinned_bytes.get(request):
                self._pinned_bytes[request] = max(0, self._pinned_bytes[request] - size_bytes)

    def record_pins(self, request: str) -> None:
        with self._lock:
            if request in self._pinned_bytes:
                self._pinning.add(request)
                return
        self._threads.submit(self.release_now, request)  # the request ended during the lookup

    def has_pins(self, request: str) -> bool:
        return request in self._pinning

    def end(self, request: str) -> None:
        with self._lock:
            self._pinned_bytes.pop(request, None)
            has_pins = request in self._pinning
            self._pinning.discard(request)
        if has_pins:
            self._threads.submit(self.release_now, request)

    def release_now(self, request: str) -> None:
        """Release a finished request's pins. The next release repeats one that fails."""
        with self._lock:
            self._unreleased.add(request)
            unreleased = sorted(self._unreleased)
        for finished in unreleased:
            try:
                self._cache.release_request(finished)
            except CallFailed as failed:
                self._counters.count_outcomes([failed.refusal.reason])
                return
            with self._lock:
                self._unreleased.discard(finished)
