"""Decides when a leader yields to a standby, and which links of the directories are broken.

A leader yields only to a standby that reaches more nodes. Every handover therefore serves more
nodes, and under a lasting partition the handovers end. Nodes are named by their addresses.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from typing import Final

PATIENCE_MS: Final = 4_000
"""How long a difference must last. A standby takes up to 3 s to notice that a node has stopped."""
RETRY_MS: Final = 600_000


class ReachComparison:
    """A leader's comparison of the nodes that it serves with those that each standby reaches."""

    def __init__(self) -> None:
        self._ahead_ms: dict[str, float] = {}
        self._broken_ms: dict[tuple[str, str], float] = {}

    def update(self, served: Set[str], standbys: Mapping[str, Set[str]], elapsed_ms: float) -> None:
        ahead = [name for name, nodes in standbys.items() if len(nodes) > len(served)]
        self._ahead_ms = {name: self._ahead_ms.get(name, 0) + elapsed_ms for name in ahead}
        broken = {
            (node, name if node in served else "")
            for name, nodes in standbys.items()
            for node in nodes ^ served
        }
        self._broken_ms = {link: self._broken_ms.get(link, 0) + elapsed_ms for link in broken}

    def find_better_standby(self) -> str:
        return next((name for name, ms in self._ahead_ms.items() if ms >= PATIENCE_MS), "")

    def list_broken_links(self) -> list[tuple[str, str]]:
        """Return pairs of a running node and the standby that lacks it, or "" for the leader."""
        return [link for link, ms in self._broken_ms.items() if ms >= PATIENCE_MS]


class Claims:
    """The nodes that a directory offers to serve, across its terms.

    Handshakes can succeed where service fails, as on a link that drops large packets. A directory
    that has claimed a node and then failed to serve it stops claiming it for `RETRY_MS`, and for
    twice as long after each further failure.
    """

    def __init__(self) -> None:
        self.nodes: frozenset[str] = frozenset()
        self._failures: dict[str, tuple[int, int]] = {}
        """For each node, the number of failed claims and the time of the last."""

    def update(self, reachable: frozenset[str], now_ms: int) -> None:
        withheld = []
        for node, (count, failed_ms) in list(self._failures.items()):
            if node not in reachable and now_ms - failed_ms > PATIENCE_MS:
                del self._failures[node]  # the handshakes show this fault, and will show its end
            elif now_ms - failed_ms < RETRY_MS << count - 1:
                withheld.append(node)
        self.nodes = reachable.difference(withheld)

    def confirm(self, ready: Set[str]) -> None:
        """Record the nodes that have fully joined this leader."""
        self.nodes = self.nodes.difference(ready)
        self._failures = {node: each for node, each in self._failures.items() if node not in ready}

    def on_yield(self, now_ms: int) -> None:
        for node in self.nodes:
            self._failures[node] = self._failures.get(node, (0, 0))[0] + 1, now_ms
        self.nodes = frozenset()
