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
    parts = {each.part: each.objects for each in (*scan.received_parts, fact)}
    if len(parts) < fact.parts:
        is_kept = {each.part for each in after.scans[fact.store].received_parts} == {*parts}
        require(is_kept and not sent, "INV-1", "a part of a listing counts as the whole")
        return
    objects, earlier = sum(parts.values(), ()), scan.listing if fact.page > 1 else None
    start: Any = earlier or scan
    unknown = [
        key for key in objects if key not in before.group_of and key.revision <= start.revision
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
    is_clean = not unknown and (earlier is None or earlier.is_clean)
    clean = before.clean_scans | ({fact.store: start.revision} if is_clean > fact.more else {})
    require(after.clean_scans == clean, "PURGE-2", f"a listing with {unknown} is noted wrongly")
    page, later = earlier.page if earlier else 1, after.scans[fact.store].listing
    page = page if sought else page + 1 if fact.more else 1
    is_right = (later.page, later.is_clean) == (page, is_clean) if later else page == 1
    is_urgent = bool(sought or (fact.more and (is_adopting or before.purge_passes)))
    is_right &= [each.page for each in sent if type(each) is orders.Scan] == [page] * is_urgent
    require(is_right, "INV-1", f"a listing does not continue at page {page}")
    require(
        not (fact.more and is_adopting) or after.restored == before.restored,
        "COPY-2",
        "adoption ends early",
    )
    for key, group in before.copies_at.get(fact.store, {}).items():
        (copy,) = [each for each in before.copies[group] if each.id == key]
        is_missing = key not in objects and not fact.more
        is_missing &= earlier is None or any(key in each for each in earlier.unseen)
        is_doubted = (
            is_missing
            and copy.role in (AUTHORITATIVE, REPLICA)
            and before.groups[group].epoch <= start.revision
        )
        is_freed = (
            is_missing and copy.role is FREEING and before.ordered.get(key, 0) <= start.number
        )
        is_gone = is_freed or (is_doubted and key in scan.sought)
        is_right = (key not in after.group_of, key in sought) == (
            is_gone,
            is_doubted and not is_gone,
        )
        require(is_right, "INV-1", f"a listing of {objects} mishandles {copy}")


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
    if source.store and getattr(fact, "reason", None) is Reason.LOST:
        is_expired = before.groups[before.group_of[copy.id]].epoch <= copy.id.revision
        require(is_expired != (source.id in after.group_of), "REPL-2", f"{fact} leaves {source}")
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
