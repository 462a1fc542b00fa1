"""Leader election among the directories of one store in etcd.

The leader rewrites c/leader several times per lease. A standby replaces it after watching it stay
unchanged for a whole lease, on the standby's own clock and while etcd was responding. So an etcd
outage deposes nobody. etcd's own leases are not used, because a member that stalls can revoke them
early.
"""

from __future__ import annotations

import os
import time
from typing import Final

from pinfold.backends.metadata.etcd_client import Etcd, View
from pinfold.backends.metadata.etcd_journal import CONTROL, TERM

LEADER: Final = b"c/leader"
STANDBYS: Final = b"c/standby/"
RENEWALS: Final = 6
"""Per lease."""


def clock_s() -> float:
    """Keeps running while the host is suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Election:
    """One candidate, known to operators as `name`. One thread calls `step`; any thread may read."""

    def __init__(self, etcd: Etcd, name: str, lease_s: float) -> None:
        self.name = name
        self.leading = False
        self.lags_ms: dict[str, int] = {}
        """The lag that each live standby reports."""
        self._etcd, self._lease_s = etcd, lease_s
        self._value = f"{round(1_000 * lease_s)} {os.urandom(12).hex()} {name}".encode()
        self.condition = etcd.equals(LEADER, self._value)
        self._seen: dict[bytes, tuple[int, float]] = {}
        self._written_s = float("-inf")
        self._proof = (0, 0.0)

    def vouches_for(self, term_revision: int) -> bool:
        """Whether the lease was renewed in this term so recently that no standby can have taken
        over.
        """
        revision, until_s = self._proof
        return revision == term_revision and clock_s() < until_s

    def step(self, *, candidate: bool, lag_ms: int | None = None) -> None:
        """Renew, take over or resign. A standby publishes `lag_ms`. Raises StoreError."""
        etcd, timeout_s, own = self._etcd, self._lease_s / 4, STANDBYS + self.name.encode()
        before, self._seen = self._seen, {}  # after an error, every lease starts again
        view = etcd.view(CONTROL, timeout_s)
        now, leader = clock_s(), view[LEADER]
        seen = {key: (each.mod_revision, now) for key, each in view.items()}
        seen |= {key: first for key, first in before.items() if first[0] == view[key].mod_revision}
        dead = [
            key
            for key in view
            if key.startswith(STANDBYS) and now - seen[key][1] > 2 * self._lease_s
        ]
        self.lags_ms = {
            key[len(STANDBYS) :].decode(): view.number(key)
            for key in view
            if key.startswith(STANDBYS)
        }
        self.leading = candidate and leader.value == self._value
        is_vacant = LEADER not in view or now - seen[LEADER][1] >= view.number(LEADER) / 1_000
        is_due, unchanged = (
            now - self._written_s >= self._lease_s / RENEWALS,
            etcd.unchanged(LEADER, leader.mod_revision),
        )
        if candidate and (is_vacant or (self.leading and is_due)):
            writes = [
                etcd.put(LEADER, self._value),
                *[etcd.delete(key) for key in {own, *dead[:16]}],
            ]
            self.leading = bool(
                etcd.txn([self.condition if self.leading else unchanged], writes, timeout_s)
            )
            self._written_s = now
            self._proof = (
                view[TERM].mod_revision,
                now + self._lease_s / 2 if self.leading else 0.0,
            )
        elif leader.value == self._value and not candidate:
            self._proof = (0, 0.0)
            etcd.txn([unchanged], [etcd.delete(LEADER)], timeout_s)
        elif is_due and lag_ms is not None:
            etcd.txn([], [etcd.put(own, b"%d" % lag_ms)], timeout_s)
            self._written_s = now
        self._seen = seen


def is_in_use(etcd: Etcd, lease_s: float) -> bool:
    """Whether any directory is running on the store. May watch it for one lease."""

    def signs(view: View) -> dict[bytes, int]:
        return {
            key: each.mod_revision
            for key, each in view.items()
            if key.startswith((LEADER, STANDBYS))
        }

    first = etcd.view(CONTROL)
    until = clock_s() + max(lease_s, first.number(LEADER) / 1_000)
    while signs(first) and clock_s() < until:
        time.sleep(lease_s / RENEWALS)
        if signs(etcd.view(CONTROL)) != signs(first):
            return True
    return False
