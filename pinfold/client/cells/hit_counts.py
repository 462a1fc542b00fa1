"""Corrects the cells' hit counts, so that they give what the client saw across all cells.

A group counts once, at its owner. The owner knows neither what other cells had, nor whether a
chunk of another owner ended the usable prefix.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

from pinfold.client.calls import CLIENT_PLACEHOLDER
from pinfold.client.cells.routing import Cell, Router
from pinfold.client.cells.steps import Plan, TimedOp
from pinfold.core.client.calls import Ask
from pinfold.core.client.routes import UNREADABLE_REASONS
from pinfold.core.commands import Locate, PinPrefix
from pinfold.core.ids import GroupId

MISS_REASONS: Final = UNREADABLE_REASONS - {"NotSealed"}
"""The refusals of a read or pin that a cell counts as a miss."""


class Correction(NamedTuple):
    """What to add to a cell's counts (see `Locate.correction`)."""

    chunks: int = 0
    usable_chunks: int = 0
    misses: int = 0


def send_corrections(router: Router, corrections: Mapping[Cell, Correction]) -> Plan[None]:
    """Send each correction in a lookup of no groups."""
    steps = {}
    for cell, correction in corrections.items():
        query = Locate(CLIENT_PLACEHOLDER, "", (), touch=False, correction=tuple(correction))
        steps[cell] = TimedOp(Ask(query), router.options.cell_wait_ms)
    yield steps


def compute_corrections(
    lookup: Locate | PinPrefix,
    counted_by: Mapping[Cell, Sequence[GroupId]],
    at_owner: Collection[GroupId],
    found: Collection[GroupId],
) -> dict[Cell, Correction]:
    """Return the corrections that are not zero.

    `counted_by` has the groups that each responding cell has counted. The first cell also takes
    those whose owner did not respond.
    """
    is_chain = lookup.chain and getattr(lookup, "touch", True)
    has_usable = is_chain and not lookup.after_miss
    usable = set(takewhile(found.__contains__, lookup.groups))
    orphans = set(lookup.groups).difference(*counted_by.values())
    corrections: dict[Cell, Correction] = {}
    for cell, groups in counted_by.items():
        own = orphans.union(groups)
        hits = len(own & usable) - len(list(takewhile(at_owner.__contains__, groups)))
        misses = len(own.difference(usable if lookup.prefix else found))
        misses -= len(set(groups).difference(at_owner))
        if any(correction := Correction(len(orphans) * is_chain, hits * has_usable, misses)):
            corrections[cell] = correction
        orphans.clear()
    return corrections
