"""Polling of the directory's status during a workload: counters, tier usage, nodes and sessions.

Counters are not durable and reset with each term, so `StatusPoller` keeps the last values of each
term and sums them.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final

from pinfold.core.answers import NodeLine, StatusReport
from pinfold.core.commands import Status
from pinfold.core.errors import WorldError
from pinfold.processes import probe
from pinfold.settings.keys import load_client_key
from pinfold.system.clock import monotonic

POLL_S: Final = 0.25
TIMEOUT_MS: Final = 1_000


class StatusPoller:
    """A thread that polls the directory's status several times a second, from `start` to `stop`."""

    def __init__(self, endpoint: str, key: Path | None = None) -> None:
        self._key = load_client_key(key) if key else None
        self.endpoint = endpoint
        self.terms: dict[int, dict[str, int]] = {}
        self.latest: StatusReport | None = None
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="watch", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stop.set()
        self._thread.join(10)

    def poll_status(self) -> StatusReport | None:
        """Query the status once. Return None if the directory does not respond with a report."""
        try:
            response = probe.query_directory(self.endpoint, Status, TIMEOUT_MS, self._key)
        except probe.NoAnswer:
            return None
        if not isinstance(response.answer, StatusReport):
            return None
        with self._lock:
            self.terms[response.term] = dict(response.answer.counters)
            self.latest = response.answer
        return response.answer

    def total_counters(self) -> dict[str, int]:
        """Return the directory's counters, summed over all terms."""
        total: Counter[str] = Counter()
        with self._lock:
            for counters in self.terms.values():
                total.update(counters)
        return total

    def tier_usage(self) -> dict[str, float]:
        """Return each tier's used fraction over all nodes. `remote` covers the shared stores."""
        latest = self.latest
        if latest is None:
            return {}
        used: Counter[str] = Counter()
        capacity: Counter[str] = Counter()
        for line in latest.nodes:
            if line.store:
                used["remote"] += line.used
                capacity["remote"] += line.capacity
            elif line.alive:
                for tier in line.tiers:
                    used[tier.tier.name.lower()] += tier.used
                    capacity[tier.tier.name.lower()] += tier.capacity
        return {tier: round(used[tier] / slots, 4) for tier, slots in capacity.items() if slots}

    def wait_for(
        self, description: str, check: Callable[[StatusReport], bool], timeout_s: float
    ) -> None:
        """Poll until the status satisfies `check`. Raises WorldError on timeout."""
        deadline = monotonic() + timeout_s
        while monotonic() < deadline and not self._stop.is_set():
            status = self.poll_status()
            if status is not None and check(status):
                return
            time.sleep(0.05)
        raise WorldError(f"timed out after {timeout_s:.0f} s waiting until {description}")

    def _run(self) -> None:
        while not self._stop.wait(POLL_S):
            self.poll_status()


def find_node_status(status: StatusReport | None, node: str) -> NodeLine | None:
    if status is None:
        return None
    return next((line for line in status.nodes if line.node == node), None)
