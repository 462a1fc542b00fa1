"""Lets an engine keep its hits while no directory responds.

Lookups then report the chunks that the engine has found or loaded before, without pinning them.
Such a hit is only a hint: the load is verified, and fails if the node has freed the chunk.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import compress
from threading import Lock, Thread
from typing import Any, Final

from pinfold.client import Connection, calls
from pinfold.core.client.calls import GetGroup, GotGroup
from pinfold.core.client.routes import UNREACHABLE_REASONS
from pinfold.core.client.state import Degradation
from pinfold.core.errors import WorldError
from pinfold.core.ids import GroupId, Key
from pinfold.loops.client import CallFailed

PROBE_MS: Final = 1_000
PROBE_PAUSE_S: Final = 0.05
PROBE_GROUPS: Final = [bytes([n]) * 16 for n in range(0, 256, 15)]  # in several cells


class KnownChunks:
    """The chunks whose routes a connection has cached. Thread-safe."""

    def __init__(self, cache: Connection) -> None:
        self._cache = cache
        self._lock = Lock()
        self._groups = OrderedDict[GroupId, None]()
        self._is_probing = False
        self.is_directory_down = False

    def update(self, groups: Sequence[GroupId], found: Iterable[object]) -> None:
        """Remember the groups that were found, and forget the others."""
        with self._lock:
            for group, is_found in zip(groups, found, strict=True):
                self._groups.pop(group, None)
                if is_found:
                    self._groups[group] = None
            while len(self._groups) > self._cache.config.routes_max:
                self._groups.popitem(last=False)

    def find_during_outage(self, groups: Sequence[GroupId]) -> list[bool] | None:
        """Return which groups are known, or None if the caller should ask the directory."""
        if not self.is_directory_down or self._cache.config.degradation is Degradation.REFUSE:
            return None
        found = [group in self._groups for group in groups]
        return found if any(found) else None

    def on_lookup_failed(self, failed: CallFailed) -> None:
        """Start an outage if the directory has not responded. It lasts until a probe succeeds."""
        if _is_unanswered(failed):
            self._start_probing(is_down=True)

    def load(
        self, targets: Sequence[tuple[Key, Any]], timeout_ms: int = 0
    ) -> list[GotGroup | CallFailed]:
        """Like `get_into_many`, but a read does not wait for a directory that is down."""
        requests = [calls.make_get_into_request(key, buffer, "") for key, buffer in targets]
        ops = [request.op for request in requests if isinstance(request.op, GetGroup)]
        for op in ops:
            op.cached_route_only = self.is_directory_down
        results = self._cache._run_requests(requests, timeout_ms)
        loaded = [isinstance(result, GotGroup) for result in results]
        groups = [op.group for op in ops]
        new = [g for g in compress(groups, loaded) if g not in self._groups]
        self.update(groups, loaded)
        if new and self._cache._loop.shared_memory and not self.is_directory_down:
            # A shared-memory read caches no route, which is needed once the chunk is on SSD.
            self._cache._submit_requests([calls.make_locate_request(new, False, False, "")], 0)
        if any(isinstance(result, CallFailed) and _is_unanswered(result) for result in results):
            self._start_probing(is_down=False)  # the silent server may be a node
        return results

    def _start_probing(self, *, is_down: bool) -> None:
        with self._lock:
            self.is_directory_down |= is_down
            if not self._is_probing:
                self._is_probing = True
                Thread(target=self._probe_directory, name="pinfold-outage", daemon=True).start()

    def _probe_directory(self) -> None:
        with suppress(WorldError):  # the connection is closed
            while True:
                try:
                    self._cache.locate(PROBE_GROUPS, touch=False, timeout_ms=PROBE_MS)
                    break
                except CallFailed as failed:
                    if not _is_unanswered(failed):
                        break
                self.is_directory_down = True
                time.sleep(PROBE_PAUSE_S)
        with self._lock:
            self._is_probing = self.is_directory_down = False


def _is_unanswered(failed: CallFailed) -> bool:
    return failed.refusal.reason in {*UNREACHABLE_REASONS, "Degraded"}
