"""What the directory must conclude from a node's inventory."""

from __future__ import annotations

from typing import Any

from pinfold.core import orders
from pinfold.core.directory.state import SELF_KEY, DirectoryState
from pinfold.core.evolve import evolve
from pinfold.core.ids import FREEING, INCOMING, WRITING, CopyId
from pinfold.core.reports import Condition
from pinfold.verify.promises.node_orders import find_copy, list_ordered, make_order
from pinfold.verify.promises.step import Step, require


def is_awaited(state: DirectoryState, location: Any) -> bool:
    return state.restored.get(SELF_KEY) not in (None, state.restored.get(location))


def check_inventory(step: Step) -> None:
    """INV-1: once a whole inventory is compared, the records and the node agree or are repaired."""
    event, before, after = step.event, step.before, step.after
    parts, earlier = {}, before.partial_inventories.get(event.node)
    if earlier and (earlier.snapshot, earlier.term) == (event.snapshot, event.term):
        parts = dict(earlier.parts)
    elif earlier and earlier.snapshot > event.snapshot:
        require(
            after.partial_inventories == before.partial_inventories, "INV-1", "an old part counts"
        )
        return
    parts[event.part] = event.entries
    is_partial = event.node in after.partial_inventories
    require(is_partial == (len(parts) < event.parts), "INV-1", f"{event} is miscounted")
    if is_partial or event.node in after.comparing:
        return
    event = evolve(event, entries=sum(parts.values(), ()))
    entries, is_adopting = (
        {entry.copy: entry for entry in event.entries},
        is_awaited(before, event.node),
    )
    freed, is_this_term = list_ordered(step, orders.Free), event.term == after.meta.term
    is_complete = is_this_term and event.number >= before.numbers.get(event.node, 0)
    for copy_id in before.copies_at.get(event.node, ()):
        copy, entry = find_copy(after, copy_id), entries.get(copy_id)
        if not is_adopting:
            _check_copy_in_inventory(step, copy_id, entry)
        if copy and entry and entry.condition is Condition.VERIFIED:
            tier = after.hints.get(copy_id, copy.tier)
            was_coming = getattr(find_copy(before, copy_id), "role", None) is INCOMING
            is_right = (
                copy.role is not INCOMING and not copy.absent and (tier is entry.tier or was_coming)
            )
            require(
                copy_id in freed if copy.role is FREEING else is_right,
                "INV-1",
                f"{entry} leaves {copy}",
            )
        elif copy and not entry:
            require(not is_complete or copy_id in freed, "INV-1", f"{copy} is missing, and stays")
    for entry in event.entries:
        is_known = entry.copy in before.group_of or entry.copy in after.group_of
        is_skipped = (
            entry.copy in before.freed_during_inventory.get(event.node, ()) or entry.copy.shard
        )
        if not (is_known or is_skipped or (is_adopting and is_awaited(after, event.node))):
            is_right = (entry.copy in freed) == (entry.condition is not Condition.FREEING)
            require(
                is_right and after.links[event.node].has_unknown_copies, "CAP-1", f"{entry} stays"
            )
    if is_this_term and not is_adopting:
        require(after.links[event.node].ready, "LIVE-1", "an inventory leaves its node unready")


def _check_copy_in_inventory(step: Step, key: CopyId, entry: Any) -> None:
    """INV-1: a copy is given up exactly if the inventory proves its loss. Orders are repeated."""
    before, event = step.before, step.event
    old, new, group = (
        find_copy(before, key),
        find_copy(step.after, key),
        before.groups[before.group_of[key]],
    )
    if old is None or sum(copy.node == old.node for copy in before.copies[group.id]) > 1:
        return
    if step.is_contested(group.id, entry.manifest if entry else group.manifest):
        return
    is_newer = event.term == before.meta.term and event.number >= before.ordered.get(key, 0)
    is_gone = is_newer and (entry is None or entry.condition is Condition.FREEING)
    if old.role is FREEING:
        is_right = (new is None) == (is_newer and entry is None)
        is_due = new is not None and (entry is None or entry.condition is not Condition.FREEING)
        is_right &= (key in list_ordered(step, orders.Free)) == is_due
    else:
        if (
            entry
            and entry.condition is Condition.VERIFIED
            and key.content_revision >= group.created
        ):
            is_gone = group.state is not WRITING and entry.manifest != group.manifest
        is_right = is_gone == (new is None or new.role is FREEING)
        if new and new.role is INCOMING and entry is None and make_order(step, new):
            is_right &= key in list_ordered(step, orders.Reserve, orders.Fetch)
    require(is_right, "INV-1", f"{entry} turns {old} into {new}")
