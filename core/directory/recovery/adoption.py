"""Adoption: after a restore, unrecorded copies are added to the records instead of being freed.

A restore is recorded with its revision. Each node and shared store is then *awaited* until it has
reported all of its contents. The directory asks it to identify its unknown copies from before the
restore. Each complete copy joins the group that has the same content, or recreates its group. If
one key has two contents, the one with the newest copy wins. See "Directory restart and restore" in
protocol.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from pinfold.core import effects, orders
from pinfold.core.directory.context import Turn
from pinfold.core.directory.handlers import creation, purging
from pinfold.core.directory.records import capacity, migration
from pinfold.core.directory.records.ledger import NO_COPIES, read_off
from pinfold.core.directory.records.table import READABLE, On
from pinfold.core.directory.state import OWN, Copy, DirectoryState, Group, Link
from pinfold.core.directory.state import is_awaited as is_awaited
from pinfold.core.evolve import evolve
from pinfold.core.ids import AUTHORITATIVE, FREEING, NO_COPY, REPLICA, CopyId, NodeName, Tier
from pinfold.core.reports import Condition, InventoryEntry, StoreScanned

ASKED_MAX: Final = 1_024
"""Maximum copies in one `Identify` order.

Longer lists are sent in pages, so that no step of the node outlasts its lease.
"""

NEVER: Final = Link()


def last_change(state: DirectoryState, node: NodeName) -> int:
    """Return the number of the last order that may change a node's copies. `Identify` never
    does.
    """
    last = state.numbers.get(node, 0)
    before, asked = state.links.get(node, NEVER).asked
    return before if asked == last else last


def ask(turn: Turn, node: NodeName, copies: list[CopyId]) -> None:
    """Order a node to identify these copies.

    The node responds with an inventory taken after this order, so every earlier order has been
    either executed or lost.
    """
    ask_next(
        turn,
        node,
        tuple(
            [tuple(copies[start : start + ASKED_MAX]) for start in range(0, len(copies), ASKED_MAX)]
        ),
    )


def ask_next(turn: Turn, node: NodeName, pages: tuple[tuple[CopyId, ...], ...]) -> None:
    """Order a node to identify the first of `pages`. Only the last page yields a full inventory."""
    state = turn.state
    before = last_change(state, node)
    number = turn.order(node, orders.Identify(pages[0], page=len(pages) > 1), NO_COPY)
    state.links[node] = evolve(
        state.links.get(node, NEVER), asked=(before, number), pages=pages[1:]
    )


def take_part(
    turn: Turn, place: NodeName, entries: Iterable[InventoryEntry]
) -> list[InventoryEntry]:
    """Adopt the copies in one part of an inventory, and return the entries that were rejected.

    Adopting before the other parts arrive means that no step handles all of a node's copies.
    """
    state = turn.state
    last = state.restored[OWN]
    refused = []
    for entry in entries:
        if (
            entry.spec is not None
            and entry.condition is Condition.VERIFIED
            and entry.copy.revision <= last.revision
        ):
            if not _adopt(turn, place, False, entry) and entry.copy not in state.group_of:
                refused.append(entry)
    return refused


def take(
    turn: Turn,
    place: NodeName,
    unknown: Iterable[InventoryEntry],
    *,
    store: bool = False,
    current: bool = True,
    more: bool = False,
) -> tuple[list[CopyId], list[CopyId]]:
    """Adopt the identified unknown copies of an awaited node or store.

    Return the copies to free and the copies to identify. `current` means that the location had
    received every order when it reported. Otherwise its copies may have been freed since.
    """
    state = turn.state
    last = state.restored[OWN]
    free: list[CopyId] = []
    ask: list[CopyId] = []
    unread = False
    for entry in unknown:
        if entry.copy.revision > last.revision or entry.condition is Condition.FREEING:
            free.append(entry.copy)
        elif entry.condition is Condition.RESERVED:
            if entry.slots or entry.tier < Tier.SSD:
                free.append(entry.copy)  # an abandoned write, or a copy that did not fit
            else:
                unread = True  # the node cannot read this copy from disk right now
        elif entry.spec is None or not current:
            ask.append(entry.copy)
        elif not _adopt(turn, place, store, entry):
            free.append(entry.copy)
    if current and not ask and not unread and not more:
        state.restored[place] = last
        turn.persist.append((effects.RESTORED, place, last))
    return free, ask


def take_objects(
    turn: Turn, fact: StoreScanned, unknown: list[CopyId], sought: dict[CopyId, None]
) -> tuple[list[CopyId], list[CopyId]]:
    """Like `adopt_unknown_copies`, for the objects of a shared store.

    An object that was looked up by name and not identified is incomplete.
    """
    found = {entry.copy: entry for entry in fact.found}
    silent = [
        InventoryEntry(
            copy,
            Condition.RESERVED if copy in sought else Condition.VERIFIED,
            b"",
            Tier.REMOTE_SSD,
            1,
        )
        for copy in unknown
        if copy not in found
    ]
    return take(
        turn,
        fact.store,
        [*(found[copy] for copy in unknown if copy in found), *silent],
        store=True,
        more=fact.more,
    )


def _adopt(turn: Turn, place: NodeName, store: bool, entry: InventoryEntry) -> bool:
    """Add a complete copy to its group's record, and return whether it was adopted.

    A copy is rejected if it is invalid or purged, or if the record has newer content or the same
    content at that location.
    """
    state, spec = turn.state, entry.spec
    assert spec is not None
    if (
        entry.copy in state.group_of
        or not entry.manifest
        or creation.check_spec(turn.config, spec) is not None
    ):
        return False
    if purging.is_old(state, spec, entry.copy.revision):
        return False
    group = state.groups.get(spec.group) or Group(spec.group, spec)
    role = (
        REPLICA if group.state in READABLE and group.manifest == entry.manifest else AUTHORITATIVE
    )
    incarnation = 0 if store else state.nodes[place].incarnation
    copy = Copy(entry.copy, place, store, entry.tier, role, spec.slots, incarnation)
    listed = [
        other.id.revision
        for other in state.copies.get(group.id, NO_COPIES)
        if other.role is not FREEING
    ]
    there = bool(migration.already_there(turn, group, place))
    known = read_off(
        turn, group, copy, manifest=entry.manifest, newest=max(listed, default=0), at_target=there
    )
    if (
        creation.begin(turn, group, group.spec if role is REPLICA else spec, On.FOUND, copy, known)
        is not None
    ):
        return False
    turn.count("copies_adopted")
    if state.used[place] > capacity.capacity_of(turn, place):
        state.shrunk[place] = None
    return True
