"""The rules about shared stores: what a listing leads to, and what a failed load does."""

from __future__ import annotations

from typing import NamedTuple

from attrs import frozen

from pinfold.core import orders, reports
from pinfold.core.directory.recovery import scans
from pinfold.core.directory.state import Copy, DirectoryState, OrderedScan, ScanProgress
from pinfold.core.ids import FREEING, INCOMING, CopyId, NodeName, Reason
from pinfold.verify.promises.facts import WITH_FACTS, iter_valid_facts
from pinfold.verify.promises.records import (
    find_owner,
    get_group_of,
    is_awaited,
    is_readable,
    list_copies_at,
)
from pinfold.verify.promises.rules import require
from pinfold.verify.promises.step import Step, on_node_message


@frozen
class Page:
    """One page of a store's listing, with the objects of all its parts."""

    store: NodeName
    objects: tuple[CopyId, ...]
    is_last: bool
    scan: OrderedScan
    earlier: ScanProgress | None
    """What the earlier pages have shown, or None for the first."""

    @property
    def start(self) -> OrderedScan | ScanProgress:
        """The order's `number` and the directory's `revision` when the listing began."""
        return self.earlier or self.scan

    def list_unknown(self, state: DirectoryState) -> list[CopyId]:
        older = [key for key in self.objects if key.revision <= self.start.revision]
        return [key for key in older if key not in state.group_of]

    def is_missing(self, copy: Copy) -> bool:
        """Return whether the listing has ended, and no page has shown a copy."""
        if not self.is_last or copy.id in self.objects:
            return False
        return self.earlier is None or any(copy.id in batch for batch in self.earlier.unseen)


@on_node_message(reports.Report)
def check_only_whole_current_listing_counts(step: Step) -> None:
    """INV-1: only the latest scan of a store's steward counts, once all its parts are there."""
    before, after = step.before, step.after
    if list(map(type, step.facts)) != [reports.StoreScanned]:
        return
    (fact,) = step.facts
    scan = before.store_watch.scans.get(fact.store)
    stamp = fact.term, step.event.node, fact.number
    if not scan or stamp != (after.meta.term, scan.node, scan.number):
        require(
            before.store_watch.scans == after.store_watch.scans and not step.ready.persist,
            "INV-1",
            "an old listing counts",
        )
        return
    parts = {each.part: each.objects for each in (*scan.received_parts, fact)}
    if len(parts) < fact.parts:
        kept = {each.part for each in after.store_watch.scans[fact.store].received_parts}
        require(kept == set(parts), "INV-1", "a part of a listing is dropped")
        require(
            not step.list_sent(orders.Order), "INV-1", "a part of a listing counts as the whole"
        )
        return
    earlier = scan.listing if fact.page > 1 else None
    page = Page(fact.store, sum(parts.values(), ()), not fact.more, scan, earlier)
    check_unknown_object_is_deleted(step, page)
    check_only_clean_listing_ends_purge(step, page)
    check_listing_continues(step, page)
    check_adoption_waits_for_last_page(step, page)
    check_missing_object_is_looked_up_first(step, page)


def _list_sought(step: Step) -> list[CopyId]:
    return [key for scan in step.list_orders(orders.Scan) for key in scan.sought]


def check_unknown_object_is_deleted(step: Step, page: Page) -> None:
    """INV-1: an object without a record is deleted, unless a restore adopts or examines it."""
    deleted = step.list_ordered_copies(orders.FreeObject)
    sought = _list_sought(step)
    is_full = len(sought) >= scans.LOOKUPS_MAX  # the others wait for the next order
    for key in page.list_unknown(step.before):
        is_wanted = key in sought or key in step.after.group_of or (is_full and key not in deleted)
        is_kept = is_wanted and is_awaited(step.before, page.store)
        require(is_kept != (key in deleted), "INV-1", "the unknown object {} is mishandled", key)


def check_only_clean_listing_ends_purge(step: Step, page: Page) -> None:
    """PURGE-2: a store counts as clean exactly after a whole listing without an unknown object."""
    was_clean = page.earlier is None or page.earlier.is_clean
    is_clean = was_clean and not page.list_unknown(step.before)
    expected = dict(step.before.store_watch.clean_scans)
    if is_clean and page.is_last:
        expected[page.store] = page.start.revision
    require(step.after.store_watch.clean_scans == expected, "PURGE-2", "{} is noted wrongly", page)
    if progress := step.after.store_watch.scans[page.store].listing:
        require(progress.is_clean == is_clean, "PURGE-2", "{} is noted wrongly", page)


def check_listing_continues(step: Step, page: Page) -> None:
    """INV-1: a listing skips no page, and continues at once for a lookup, a restore or a purge."""
    number = page.earlier.page if page.earlier else 1
    if _list_sought(step):  # the same page is repeated with the lookups
        is_urgent = True
    elif page.is_last:
        number = 1
        is_urgent = False
    else:
        number += 1
        is_urgent = is_awaited(step.before, page.store) or bool(step.before.purger.purge_passes)
    progress = step.after.store_watch.scans[page.store].listing
    require((progress.page if progress else 1) == number, "INV-1", "page {} is not next", number)
    ordered = [scan.page for scan in step.list_orders(orders.Scan)]
    require(ordered == ([number] if is_urgent else []), "INV-1", "pages {} are ordered", ordered)


def check_adoption_waits_for_last_page(step: Step, page: Page) -> None:
    """COPY-2: after a restore, a store's objects can be adopted until its listing has ended."""
    if not page.is_last and is_awaited(step.before, page.store):
        require(step.after.restored == step.before.restored, "COPY-2", "adoption ends early")


def check_missing_object_is_looked_up_first(step: Step, page: Page) -> None:
    """INV-1: an unlisted object is dropped if it was freed, and else only after a lookup by name.

    A listing proves nothing about an object whose record changed after it began.
    """
    state = step.before
    for copy in list_copies_at(state, page.store):
        is_gone = False
        needs_lookup = False
        if page.is_missing(copy):
            if copy.role is FREEING:
                is_gone = state.ordered.get(copy.id, 0) <= page.start.number
            elif is_readable(copy) and get_group_of(state, copy).epoch <= page.start.revision:
                is_gone = copy.id in page.scan.sought
                needs_lookup = not is_gone
        is_dropped = copy.id not in step.after.group_of
        require(is_dropped == is_gone, "INV-1", "{} mishandles {}", page, copy)
        is_sought = copy.id in _list_sought(step)
        require(is_sought == needs_lookup, "INV-1", "{} mishandles the lookup of {}", page, copy)


class StoreTransfer(NamedTuple):
    """A finished transfer. `failure` is None if it has succeeded."""

    source: Copy
    target: Copy
    failure: Reason | None


def _find_transfer(step: Step) -> StoreTransfer | None:
    """Return the transfer whose result is the step's only fact."""
    if len(step.facts) == 1:
        for fact, target in iter_valid_facts(step, reports.CopyDone, reports.CopyFailed):
            source = find_owner(step.before.copies[step.before.group_of[target.id]])
            if source and target.role is INCOMING:
                return StoreTransfer(source, target, getattr(fact, "reason", None))
    return None


@on_node_message(*WITH_FACTS)
def check_object_is_lost_only_with_cause(step: Step) -> None:
    """REPL-2: a load gives up an object exactly if it is missing, or unheld and long unreadable."""
    state = step.before
    load = _find_transfer(step)
    if load is None or not load.source.store or load.target.store:
        return
    group = get_group_of(state, load.source)
    if load.failure is Reason.LOST:
        # A load that began before the group's last decision may have read another object.
        is_lost = group.epoch <= load.target.id.revision
    elif load.failure is Reason.FAILED:
        outage_ms = step.now - state.store_watch.unreadable_stores.get(load.source.node, step.now)
        has_hold = load.source.id in state.pinned or group.id in state.referred
        is_lost = outage_ms >= step.config.unreadable_limit_ms and not has_hold
    else:
        return
    is_dropped = load.source.id not in step.after.group_of
    require(is_dropped == is_lost, "REPL-2", "{} mishandles its source", load)


@on_node_message(*WITH_FACTS)
def check_outage_of_store_is_timed(step: Step) -> None:
    """REPL-2: a store's outage starts with its first failed read, and ends with any success."""
    transfer = _find_transfer(step)
    if transfer is None:
        return
    source, target, failure = transfer
    outages = dict(step.before.store_watch.unreadable_stores)
    if failure is None:
        outages.pop(source.node, None)
        outages.pop(target.node, None)
    elif failure is Reason.FAILED and source.store:
        outages.setdefault(source.node, step.now)
    require(
        step.after.store_watch.unreadable_stores == outages,
        "REPL-2",
        "the outages are not {}",
        outages,
    )
