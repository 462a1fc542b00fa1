"""Counts clients' reads for the heartbeats, because the directory does not see them itself."""

from __future__ import annotations

from pinfold.core.ids import CopyId
from pinfold.core.node.context import StepContext
from pinfold.core.node.state import NodeState, find_spec
from pinfold.core.requests import HaveRead


def list_reported_chunks(state: NodeState, report: HaveRead) -> list[tuple[CopyId, int]]:
    """Return how many chunks a client has read of each copy that the node still has."""
    exact = dict(report.chunks)
    return [
        (copy, exact.get(copy) or max(1, reads * len(state.copies[copy].spec.chunks)))
        for copy, reads in report.reads
        if copy in state.copies
    ]


def count_chunks_read(ctx: StepContext, copy: CopyId, chunks: int) -> None:
    reads = ctx.state.reads
    reads[copy] = reads.pop(copy, 0) + chunks
    if len(reads) > ctx.config.reads_told_max:
        oldest = next(iter(reads))
        ctx.state.shared_reads.pop(oldest, None)
        del reads[oldest]


def convert_to_whole_reads(state: NodeState, copy: CopyId, chunks: int) -> int:
    """Return how many reads of a whole copy amount to `chunks` chunks, rounded up.

    The directory multiplies the result by the group's size, to get the node's load.
    """
    spec = find_spec(state, copy)
    return chunks if spec is None else -(-chunks // len(spec.chunks))
