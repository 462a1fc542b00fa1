"""The rules about what the directory concludes from a node's inventory."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from pinfold.core import orders, reports
from pinfold.core.directory.state import Copy, Group
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import FREEING, INCOMING, WRITING
from pinfold.core.reports import Condition
from pinfold.verify.promises.node_orders import find_assignment
from pinfold.verify.promises.records import (
    find_copy,
    get_group_of,
    get_link,
    get_tier,
    is_awaited,
    list_copies_at,
)
from pinfold.verify.promises.rules import RuleSet, require
from pinfold.verify.promises.step import Step, on_node_message, on_protocol

on_inventory = RuleSet[Step]()
"""Each step that compares a whole inventory. `event` has the entries of all its parts."""


class Comparison(NamedTuple):
    """A recorded copy before and after an inventory, with its entry."""

    old: Copy
    new: Copy | None
    entry: reports.InventoryEntry | None
    is_conclusive: bool
    """Whether no order about the copy could still take effect when the node took the inventory."""


@on_node_message(reports.Inventory)
def check_adoption_asks_for_next_page(step: Step) -> None:
    """COPY-2: exactly the response to the last `Identify` leads to the next, until none is left."""
    inventory = step.event
    if not inventory.page:
        return
    link = get_link(step.before, inventory.node)
    _, last_identify = link.identify_numbers
    expected = []
    if link.pages and (inventory.term, inventory.number) == (step.after.meta.term, last_identify):
        expected = [orders.Identify(link.pages[0], page=len(link.pages) > 1)]
    sent = step.list_orders(orders.Identify)
    require(sent == expected, "COPY-2", "an adoption continues with {}", sent)


@on_node_message(reports.Inventory)
def check_only_whole_inventory_counts(step: Step) -> None:
    """INV-1: an inventory is compared once all its parts are there. An older one is ignored."""
    inventory = step.event
    before, after = step.before, step.after
    if inventory.page:
        return
    parts = {}
    earlier = before.inventories.partial_inventories.get(inventory.node)
    if earlier and earlier.snapshot > inventory.snapshot:
        is_ignored = after.inventories.partial_inventories == before.inventories.partial_inventories
        require(is_ignored, "INV-1", "an old part counts")
        return
    if earlier and (earlier.snapshot, earlier.term) == (inventory.snapshot, inventory.term):
        parts = dict(earlier.parts)
    parts[inventory.part] = inventory.entries
    is_partial = inventory.node in after.inventories.partial_inventories
    require(is_partial == (len(parts) < inventory.parts), "INV-1", "{} is miscounted", inventory)
    if not is_partial and inventory.node not in after.inventories.comparing:
        on_inventory.check(evolve(step, event=evolve(inventory, entries=sum(parts.values(), ()))))


def _iter_comparisons(step: Step) -> Iterator[Comparison]:
    inventory = step.event
    entries = {entry.copy: entry for entry in inventory.entries}
    is_this_term = inventory.term == step.before.meta.term
    for copy in list_copies_at(step.before, inventory.node):
        has_last_order = inventory.number >= step.before.ordered.get(copy.id, 0)
        is_fenced = copy.incarnation < inventory.incarnation and copy.role is not FREEING
        is_conclusive = is_this_term and (has_last_order or is_fenced)
        yield Comparison(copy, find_copy(step.after, copy.id), entries.get(copy.id), is_conclusive)


def _depends_on_entry_alone(step: Step, copy: Copy, entry: reports.InventoryEntry | None) -> bool:
    """Return whether no adoption, second copy or overlapping run can decide a copy's fate."""
    state = step.before
    group = get_group_of(state, copy)
    is_only_copy = sum(each.node == copy.node for each in state.copies[group.id]) == 1
    if is_awaited(state, copy.node) or not is_only_copy:
        return False
    return not step.is_contested(group.id, entry.manifest if entry else group.manifest)


@on_inventory()
def check_copy_is_given_up_only_with_proof(step: Step) -> None:
    """INV-1: a copy is given up exactly if it has other bytes, or is missing after its order."""
    for old, new, entry, is_conclusive in _iter_comparisons(step):
        if old.role is FREEING or not _depends_on_entry_alone(step, old, entry):
            continue
        if entry is None or entry.condition is Condition.FREEING:
            is_lost = is_conclusive
        else:
            is_lost = _has_other_bytes(get_group_of(step.before, old), entry)
        is_given_up = new is None or new.role is FREEING
        require(is_given_up == is_lost, "INV-1", "{} turns {} into {}", entry, old, new)


def _has_other_bytes(group: Group, entry: reports.InventoryEntry) -> bool:
    is_current = group.state is not WRITING and entry.copy.content_revision >= group.created
    return is_current and entry.condition is Condition.VERIFIED and entry.manifest != group.manifest


@on_inventory()
def check_freeing_ends_or_is_ordered_again(step: Step) -> None:
    """INV-1: a freed copy is dropped once it is missing. A lost `Free` is sent again."""
    freed = step.list_ordered_copies(orders.Free)
    for old, new, entry, is_conclusive in _iter_comparisons(step):
        if old.role is FREEING and _depends_on_entry_alone(step, old, entry):
            is_gone = is_conclusive and entry is None
            require((new is None) == is_gone, "INV-1", "{} turns {} into {}", entry, old, new)
            has_begun = entry is not None and entry.condition is Condition.FREEING
            is_due = not (is_gone or has_begun)
            require((old.id in freed) == is_due, "INV-1", "{} leads to freeing {}", entry, freed)


@on_inventory()
def check_missing_order_is_repeated(step: Step) -> None:
    """INV-1: an expected copy that its node does not know is ordered again.

    An order to an earlier incarnation is never repeated.
    """
    ordered = step.list_ordered_copies(orders.Reserve, orders.Fetch)
    for old, new, entry, _ in _iter_comparisons(step):
        if new and new.role is INCOMING and entry is None:
            if _depends_on_entry_alone(step, old, entry) and find_assignment(step, new):
                is_due = new.incarnation >= step.event.incarnation
                require((new.id in ordered) == is_due, "INV-1", "{} leads to {}", new, ordered)


@on_inventory()
def check_verified_copy_is_present(step: Step) -> None:
    """INV-1: a copy that is listed as verified is complete and present in that tier, or freed."""
    for old, new, entry, _ in _iter_comparisons(step):
        if not (new and entry and entry.condition is Condition.VERIFIED):
            continue
        if new.role is FREEING:
            require(new.id in step.list_ordered_copies(orders.Free), "INV-1", "{} stays", entry)
            continue
        require(new.role is not INCOMING and not new.absent, "INV-1", "{} leaves {}", entry, new)
        if old.role is not INCOMING:
            require(
                get_tier(step.after, new) is entry.tier, "INV-1", "{} keeps its old tier", entry
            )


@on_inventory()
def check_unlisted_copy_does_not_stay(step: Step) -> None:
    """INV-1: if the node had received every order, a copy that it lacks is dropped or freed."""
    inventory = step.event
    last_order = step.before.membership.numbers.get(inventory.node, 0)
    if inventory.term == step.after.meta.term and inventory.number >= last_order:
        freed = step.list_ordered_copies(orders.Free)
        for _, new, entry, _ in _iter_comparisons(step):
            if new and not entry:
                require(new.id in freed, "INV-1", "{} is missing, and stays", new)


@on_protocol(Tick)
def check_unlisted_copy_does_not_outlast_its_batch(step: Step) -> None:
    """INV-1: the same holds for each later batch of an inventory that takes several steps."""
    before, after = step.before, step.after
    for name, comparison in before.inventories.comparing.items():
        latest = after.meta.term, after.membership.numbers.get(name, 0)
        if (comparison.term, comparison.number) != latest or not after.nodes[name].alive:
            continue
        listed = {entry.copy for part in comparison.parts for entry in part}
        rest = after.inventories.comparing.get(name)
        for copy in list_copies_at(after, name):
            is_compared = comparison.after < copy.id and (rest is None or copy.id <= rest.after)
            require(copy.id in listed or not is_compared, "INV-1", "{} is missing, and stays", copy)


@on_inventory()
def check_unrecorded_copy_is_freed(step: Step) -> None:
    """CAP-1: a listed copy without a record is noted and freed, once no restore can adopt it."""
    before, after = step.before, step.after
    name = step.event.node
    if is_awaited(before, name) and is_awaited(after, name):
        return
    known = {
        *before.group_of,
        *after.group_of,
        *before.inventories.freed_during_inventory.get(name, ()),
    }
    freed = step.list_ordered_copies(orders.Free)
    for entry in step.event.entries:
        if entry.copy not in known and not entry.copy.shard:
            needs_order = entry.condition is not Condition.FREEING
            require((entry.copy in freed) == needs_order, "CAP-1", "{} is mishandled", entry)
            require(
                after.membership.links[name].has_unknown_copies, "CAP-1", "{} is not noted", entry
            )


@on_inventory()
def check_inventory_makes_node_ready(step: Step) -> None:
    """LIVE-1: after an inventory of this term, a node can get new copies."""
    name = step.event.node
    if step.event.term == step.after.meta.term and not is_awaited(step.before, name):
        require(
            step.after.membership.links[name].ready,
            "LIVE-1",
            "an inventory leaves its node unready",
        )
