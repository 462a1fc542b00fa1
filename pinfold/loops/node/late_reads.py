"""Finds the reads whose callers have given up, so that a slow disk or store skips them.

Otherwise new reads would wait behind them after a burst, and time out too.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from pinfold.core.ids import Peer, Tier
from pinfold.core.node.state import MovePurpose, NodeState, OpKind, StorageOp
from pinfold.core.requests import Read

SWEEP_MS: Final = 50
"""The least time between two searches, each of which visits every waiting read."""
RESEND_MS: Final = 500
"""How long a read outlasts its stream. If the stream has broken, its caller sends it again."""
READ_KINDS: Final = (OpKind.LOAD, OpKind.RELAY)


class ReadDeadlines:
    """When the caller of each read gives up, by client and token."""

    def __init__(self) -> None:
        self._deadlines: dict[tuple[str, str], float] = {}
        self._sweep_ms = 0

    def note_arrival(self, client: Peer, read: Read, now_ms: int) -> None:
        # `GIVEN_UP` is negative, so its deadline has passed.
        self._deadlines[client, read.token] = now_ms + read.left_ms if read.left_ms else inf

    def note_stream_end(self, client: Peer, token: str, now_ms: int) -> None:
        deadline_ms = self._deadlines.get((client, token), inf)
        self._deadlines[client, token] = min(deadline_ms, now_ms + RESEND_MS)

    def is_sweep_due(self, now_ms: int) -> bool:
        return bool(self._deadlines) and now_ms >= self._sweep_ms

    def sweep(
        self, state: NodeState, queued: Iterable[tuple[Peer, Read]], now_ms: int
    ) -> tuple[list[tuple[Peer, Read]], frozenset[int]]:
        """Return the late reads among `queued`, and the jobs of the I/O that no caller awaits.

        Forget the reads that are neither queued nor running.
        """
        self._sweep_ms = now_ms + SWEEP_MS
        known = self._deadlines
        self._deadlines = {}

        def is_late(client: Peer, token: str) -> bool:
            deadline_ms = known.get((client, token), inf)
            if deadline_ms < inf:
                self._deadlines[client, token] = deadline_ms
            return deadline_ms <= now_ms

        late_reads = [(client, read) for client, read in queued if is_late(client, read.token)]
        running = [op for op in state.ops.values() if op.kind in READ_KINDS]
        late_jobs = {op.job for op in running if is_late(op.client, op.token)}
        if late_jobs:
            late_jobs.update(_list_unwanted_promotions(state, running, late_jobs))
        return late_reads, frozenset(late_jobs)


def _list_unwanted_promotions(
    state: NodeState, reads: list[StorageOp], late_jobs: set[int]
) -> list[int]:
    """Return the jobs that bring a file into memory, if all of its reads are late.

    A read of a file usually starts such a promotion, which then does the disk's part of the work.
    """
    unwanted = {op.copy for op in reads if op.job in late_jobs}
    unwanted -= {op.copy for op in reads if op.job not in late_jobs}
    promotions = {
        (move.copy, move.target)
        for move in state.moves.values()
        if move.copy in unwanted and move.source is Tier.SSD and move.purpose is MovePurpose.TIERING
    }
    return [
        op.job
        for op in state.ops.values()
        if op.kind is OpKind.CLONE and (op.copy, op.tier) in promotions
    ]
