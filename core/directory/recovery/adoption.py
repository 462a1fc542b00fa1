"""What nodes and stores still have and a restored directory does not know: it is taken into the
records, not freed (rule 10).

A restore is noted with its revision. From then on each place, a node or a store, is *awaited* until
it has told all that it has. It is asked what its unknown copies from before the restore are. Each
whole one joins the group that has the same content, or begins its group anew. Of two contents of
one key the one with the newest copy counts.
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
"""Copies that one question lists. More are asked about in pages, so that no step of the node
outlasts its lease.
"""

NEVER: Final = Link()


def last_change(state: DirectoryState, node: NodeName) -> int:
    """The number of the last order that may change what the node has. A question does not."""
    last = state.numbers.get(node, 0)
    before, asked = state.links.get(node, NEVER).asked
    return before if asked == last else last


def ask(turn: Turn, node: NodeName, copies: list[CopyId]) -> None:
    """Ask a node what these copies are.

    Its answer is an inventory from after this order, so it has taken or lost all before.
    """
    ask_next(
        turn,
        node,
        tuple(
            [tuple(copies[start : start + ASKED_MAX]) for start in range(0, len(copies), ASKED_MAX)]
        ),
    )


def ask_next(turn: Turn, node: NodeName, pages: tuple[tuple[CopyId, ...], ...]) -> None:
    """Ask about the first page. Only the last one is answered with a whole inventory."""
    state = turn.state
    before = last_change(state, node)
    number = turn.order(node, orders.Identify(pages[0], page=len(pages) > 1), NO_COPY)
    state.links[node] = evolve(
        state.links.get(node, NEVER), asked=(before, number), pages=pages[1:]
    )


def take_part(
    turn: Turn, place: NodeName, entries: Iterable[InventoryEntry]
) -> list[InventoryEntry]:
    """Adopt what a part of an inventory tells before the others have come, so that no step has to
    take in all that a node has. Returns the entries that could not be adopted.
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
    """Adopt those of an awaited place's unknown copies that have told what they are.

    Returns those to be freed, and those to be asked. `current`: the place had taken all orders when
    it said this; else what it has may have been freed since.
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
                free.append(entry.copy)  # nobody will end this write, or there was no room for it
            else:
                unread = True  # its disk can't read it now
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
    """As `take`, of a store's objects. One that was sought and has told nothing is not whole."""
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
    """Take a whole copy into its group's record.

    False: the record has a newer content, or this one at the same place.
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
