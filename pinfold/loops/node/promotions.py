"""Selects the promotions for which a reader on the node's host may wait."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from pinfold.backends.tiers.promotion_list import RUNS_MAX, PromotionList
from pinfold.core.ids import GroupId, Tier
from pinfold.core.node.state import NodeState
from pinfold.system.clock import monotonic

FALLBACK_S: Final = 2.0
"""How long a stopping node still serves the readers that were waiting for a promotion."""


class PromotionListing:
    """Keeps the list in a node's shared memory up to date."""

    def __init__(self) -> None:
        self._listed_s = float("-inf")

    def update(self, shared: PromotionList, state: NodeState) -> None:
        runs = list(iter_arriving_runs(state))
        if runs:
            self._listed_s = monotonic()
        # A stopping node sends its readers to the disk, while it can still serve them.
        shared.publish(runs if state.flush_queue is None else ())

    def may_have_readers(self) -> bool:
        return monotonic() - self._listed_s < FALLBACK_S


def iter_arriving_runs(state: NodeState) -> Iterator[tuple[GroupId, int]]:
    """Yield the ID and the size of each run on its way from SSD to DRAM, the running ones first."""
    moves = state.moves.values()
    arriving = [move.copy for move in moves if (move.source, move.target) == (Tier.SSD, Tier.DRAM)]
    # In a full DRAM, the queue waits for writes to the disk, which no read should do.
    if len(arriving) == len(moves) and not state.admission_queue and state.flush_queue is None:
        queued = islice(state.promotions.items(), RUNS_MAX)
        arriving += [copy for copy, (target, _) in queued if target is Tier.DRAM]
    for copy in map(state.copies.get, dict.fromkeys(arriving)):
        if copy is not None and copy.spec.members and not _is_full(state, copy.spec.slots):
            yield copy.spec.group, copy.spec.size_bytes


def _is_full(state: NodeState, run_slots: int) -> bool:
    """Return whether no tier has space for another run.

    The node can then free memory only by dropping the promoted run, before its reader has it.
    """
    return all(state.slots[tier].free_slots < run_slots for tier in (Tier.DRAM, Tier.SSD))
