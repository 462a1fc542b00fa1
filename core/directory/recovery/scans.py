"""Reconciliation of a shared store's listing with the records, one page at a time."""

from __future__ import annotations

from typing import Final

from pinfold.core import orders
from pinfold.core.directory.context import Turn
from pinfold.core.directory.records import migration
from pinfold.core.directory.records.ledger import NO_COPIES, copy_in, order_scan
from pinfold.core.directory.recovery import adoption
from pinfold.core.directory.state import Listing, ScanNote
from pinfold.core.evolve import evolve
from pinfold.core.ids import AUTHORITATIVE, FREEING, NO_COPY, REPLICA, CopyId, NodeName, Reason
from pinfold.core.reports import StoreScanned

SOUGHT_MAX: Final = 2_048
"""Maximum objects looked up by name in one scan order.

Each response lists the whole store, so fewer and larger lookups cost less.
"""


def take_page(turn: Turn, note: ScanNote, fact: StoreScanned) -> None:
    """Apply one page of a shared store's listing, and order the next scan if it cannot wait.

    Any page can reveal orphans, but only the last shows which objects are missing. A page is
    repeated until its lookups are done.
    """
    state, listing, sought = turn.state, note.listing, dict.fromkeys(note.sought)
    if listing is None or fact.page <= 1:
        listing = Listing(
            note.node, note.number, note.revision, dict(state.copies_at.get(fact.store, {}))
        )
    for copy_id in fact.objects:
        listing.unseen.pop(copy_id, None)
    missing = [] if fact.more else _missing(turn, listing, sought)
    unknown = [
        one for one in fact.objects if one.shard == state.meta.shard and one not in state.group_of
    ]
    unknown = [copy_id for copy_id in unknown if copy_id.revision <= listing.revision]
    is_tidy = listing.is_tidy and not unknown
    if is_tidy and not fact.more:
        state.tidy[fact.store] = listing.revision
    if is_awaited := adoption.is_awaited(state, fact.store):
        unknown, ask = adoption.take_objects(turn, fact, unknown, sought)
        missing += ask
    for copy_id in unknown:
        turn.order(note.node, orders.FreeObject(copy_id, fact.store), NO_COPY)
        turn.count("garbage_objects")
    page = listing.page if missing else listing.page + 1 if fact.more else 1
    rest = evolve(listing, page=page, is_tidy=is_tidy) if page > 1 else None
    state.scans[fact.store] = ScanNote(
        NodeName(""), note.number, note.revision, note.due, listing=rest
    )
    # Order the next page at once if objects must be looked up, or a restore or purge awaits the
    # last page.
    if missing or (fact.more and (is_awaited or state.passes)):
        order_scan(turn, fact.store, note.node, note.due, tuple(missing[:SOUGHT_MAX]))


def _missing(turn: Turn, listing: Listing, sought: dict[CopyId, None]) -> list[CopyId]:
    """Remove the unlisted copies that are known to be gone, and return those to look up by name."""
    state, missing = turn.state, []
    for copy_id, group_id in listing.unseen.items():
        copy = copy_in(state.copies.get(group_id, NO_COPIES), copy_id)
        if copy is None:
            continue
        group = state.groups[group_id]
        if copy.role is FREEING and state.ordered.get(copy_id, 0) <= listing.number:
            migration.gone(turn, group, copy, Reason.NONE)
        elif copy.role in (AUTHORITATIVE, REPLICA) and group.epoch <= listing.revision:
            if copy_id in sought:
                migration.gone(turn, group, copy, Reason.LOST)
            else:
                missing.append(copy_id)
    return missing
