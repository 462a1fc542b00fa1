"""Selects the promotions for which a reader on the node's host may wait."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from pinfold.backends.tiers.promotion_list import RUNS_MAX
from pinfold.core.ids import GroupId, Tier
from pinfold.core.node.state import NodeState


def iter_arriving_runs(state: NodeState) -> Iterator[tuple[GroupId, int]]:
    """Yield the ID and the size of each run on its way from SSD to DRAM, the running ones first."""
    moves = state.moves.values()
    arriving = [move.copy for move in moves if (move.source, move.target) == (Tier.SSD, Tier.DRAM)]
    # In a full DRAM, the queue waits for writes to the disk, which no read should do.
    if len(arriving) == len(moves) and not state.admission_queue:
        queued = islice(state.promotions.items(), RUNS_MAX)
        arriving += [copy for copy, (target, _) in queued if target is Tier.DRAM]
    for copy in map(state.copies.get, dict.fromkeys(arriving)):
        if copy is not None and copy.spec.members:
            yield copy.spec.group, copy.spec.size_bytes
