"""The promises about shared stores: what a listing leads to, and what transfers teach."""

from __future__ import annotations

from typing import Any

from pinfold.core import orders, reports
from pinfold.core.directory.records.capacity import TRANSFER_MS, TRANSFERS_AT_FIRST, TRANSFERS_MAX
from pinfold.core.directory.state import SELF_KEY, Copy
from pinfold.core.ids import AUTHORITATIVE, FREEING, INCOMING, REPLICA, Reason
from pinfold.verify.promises.step import Step, require


def check_listing(step: Step, fact: reports.StoreScanned) -> None:
    """INV-1: a whole listing deletes what has no record, and gives up only what was looked up."""
    before, after, scan = step.before, step.after, step.before.scans.get(fact.store)
    sent = [each.body for each in step.list_sent(orders.Order)]
    if not scan or (after.meta.term, scan.node, scan.number) != (
        fact.term,
        step.event.node,
        fact.number,
    ):
        require(
            before.scans == after.scans and not step.ready.persist, "INV-1", "an old listing counts"
        )
        return
    if fact.parts > 1 or fact.more or fact.page > 1:
        return
    unknown = [
        key for key in fact.objects if key not in before.group_of and key.revision <= scan.revision
    ]
    is_adopting = before.restored.get(SELF_KEY) not in (None, before.restored.get(fact.store))
    deleted = [
        each.copy
        for each in sent
        if type(each) is orders.FreeObject and each.copy not in before.group_of
    ]
    sought = [key for each in sent if type(each) is orders.Scan for key in each.sought]
    for key in unknown:
        is_kept = is_adopting and (key in sought or key in after.group_of)
        require(is_kept != (key in deleted), "INV-1", f"the unknown object {key} is mishandled")
    is_clean = after.clean_scans.get(fact.store) == scan.revision
    require(is_clean or unknown, "PURGE-2", "a clean listing is not noted")
    require(
        not unknown or after.clean_scans == before.clean_scans,
        "PURGE-2",
        "a listing counts as clean",
    )
    for key, group in before.copies_at.get(fact.store, {}).items():
        (copy,) = [each for each in before.copies[group] if each.id == key]
        is_missing = key not in fact.objects
        is_doubted = (
            is_missing
            and copy.role in (AUTHORITATIVE, REPLICA)
            and before.groups[group].epoch <= scan.revision
        )
        is_freed = is_missing and copy.role is FREEING and before.ordered.get(key, 0) <= scan.number
        is_gone = is_freed or (is_doubted and key in scan.sought)
        is_right = (key not in after.group_of, key in sought) == (
            is_gone,
            is_doubted and not is_gone,
        )
        require(is_right, "INV-1", f"a listing of {fact.objects} mishandles {copy}")


def check_transfer(step: Step, fact: Any, copy: Copy) -> None:
    """LIMIT-1, REPL-2: a transfer's duration paces the next, and its result rates the store."""
    before, after = step.before, step.after
    copies = before.copies[before.group_of[copy.id]]
    source = next((each for each in copies if each.role is AUTHORITATIVE), None)
    if source is None or copy.role is not INCOMING or source.store == copy.store:
        is_same = (before.transfer_windows, before.unreadable_stores) == (
            after.transfer_windows,
            after.unreadable_stores,
        )
        require(
            is_same or copy.store or (source and source.store),
            "LIMIT-1",
            "a peer's transfer rates a store",
        )
        return
    node, store = (source.node, copy.node) if copy.store else (copy.node, source.node)
    window = min(
        max(TRANSFERS_MAX, step.config.spill_moves_max),
        before.transfer_windows.get(node, TRANSFERS_AT_FIRST),
    )
    took_ms = step.now - copy.due + step.config.move_ms
    window = (
        max(2, window * 7 // 8) if took_ms > TRANSFER_MS else window + (2 * took_ms < TRANSFER_MS)
    )
    require(
        after.transfer_windows.get(node) == window, "LIMIT-1", f"{node} needs {window} transfers"
    )
    since = None if type(fact) is reports.CopyDone else before.unreadable_stores.get(store)
    if source.store and getattr(fact, "reason", None) is Reason.FAILED:
        since = step.now if since is None else since
        is_held = source.id in before.pinned or before.group_of[copy.id] in before.referred
        is_over = step.now - since >= step.config.unreadable_limit_ms and not is_held
        require(
            is_over == (source.id not in after.group_of), "REPL-2", f"{source} is given up wrongly"
        )
    require(
        after.unreadable_stores.get(store) == since, "REPL-2", f"{store} is failing since {since}"
    )
