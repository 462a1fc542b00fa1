"""Counts a client's reads from shared memory, which their nodes do not see."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from pinfold.core.ids import CopyId, Peer
from pinfold.core.requests import HaveRead

REPORTED_COPIES_MAX: Final = 4_096
"""Maximum distinct copies in one report of shared-memory reads. Further copies go unreported."""


class _Reads(NamedTuple):
    of_first_chunk: int
    of_all_chunks: int


_NO_READS: Final = _Reads(0, 0)


class ReadCounts:
    """The reads that are not reported yet. It is not thread-safe."""

    def __init__(self) -> None:
        self._reads: dict[Peer, dict[CopyId, _Reads]] = {}
        self.due_ms: int | None = None
        """When the loop must report them, or None if there are none."""

    def add(self, node: Peer, copy: CopyId, first_block: int, chunks: int) -> None:
        """Count a read of consecutive chunks."""
        reads = self._reads.setdefault(node, {})
        if copy in reads or len(reads) < REPORTED_COPIES_MAX:
            of_first, of_all = reads.get(copy, _NO_READS)
            reads[copy] = _Reads(of_first + (first_block == 0), of_all + chunks)

    def make_reports(self, client: Peer) -> Iterator[tuple[Peer, HaveRead]]:
        """Yield each node with its report."""
        for node, reads in self._reads.items():
            groups = [(copy, max(1, each.of_first_chunk)) for copy, each in reads.items()]
            chunks = [(copy, each.of_all_chunks) for copy, each in reads.items()]
            yield node, HaveRead(client, tuple(groups), tuple(chunks))
