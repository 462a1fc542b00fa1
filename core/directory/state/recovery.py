"""The parts that compare the records with what nodes and shared stores hold."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Self

from attrs import define

from pinfold.core.directory.state.part import Part, TickTimes
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, GroupId, NodeName
from pinfold.core.reports import InventoryEntry, Leftover, StoreScanned
from pinfold.core.sorted_ids import discard_sorted
from pinfold.core.state_fields import UpdatedInPlace, soft, statistic


@define
class PartialInventory:
    """The parts of a node's inventory that have arrived so far."""

    incarnation: int
    term: int
    number: int
    snapshot: int
    parts: tuple[tuple[int, tuple[InventoryEntry, ...]], ...]


@define
class InventoryComparison:
    """The remainder of a full inventory that is being reconciled, one batch per `Tick`.

    - `current`: the node had received every order when it took the inventory (see
      `adoption.adopt_unknown_copies`).
    - `parts`: the remaining entries, in copy ID order.
    - `after`: the last copy that was compared.
    - `unknown`: entries that the restored records lack.
    """

    term: int
    number: int
    current: bool
    parts: tuple[tuple[InventoryEntry, ...], ...]
    after: CopyId = NO_COPY
    unknown: tuple[tuple[InventoryEntry, ...], ...] = ()


@define
class Inventories(Part):
    """The nodes' inventories that are arriving or being compared."""

    partial_inventories: dict[NodeName, PartialInventory] = soft(dict)
    comparing: dict[NodeName, InventoryComparison] = soft(dict)
    freed_during_inventory: dict[NodeName, dict[CopyId, None]] = soft(dict)
    """Copies that the inventory in progress may still list, although they are not unknown."""

    def on_lease_ended(self, node: NodeName) -> None:
        self.partial_inventories.pop(node, None)
        self.comparing.pop(node, None)
        self.freed_during_inventory.pop(node, None)

    def list_due_times(self, times: TickTimes) -> Iterable[int]:
        return (times.now,) if self.comparing else ()


@define
class ScanProgress(UpdatedInPlace):
    """The progress of a shared-store scan that has several pages.

    `number` is the number of the order that requested the first page, and `revision` is the
    directory's revision at that time. They decide, for every page, which records are too recent to
    compare with the listing.
    """

    steward: NodeName
    number: int
    revision: int
    unseen: list[list[CopyId]]
    """Recorded copies that no page has listed yet, in sorted sublists. Updated in place."""
    page: int = 1
    is_clean: bool = True


@define(frozen=True)
class OrderedScan:
    """The last scan ordered for a shared store: its steward, order number and revision.

    `node` is "" once the result has arrived. `due` is the time of the next scan.
    """

    node: NodeName
    number: int
    revision: int
    due: int
    sought: tuple[CopyId, ...] = ()
    """Objects that the steward must look up by name: unrecorded ones that it must identify, and
    recorded ones that the previous scan did not list.

    A recorded copy is declared lost if this lookup does not find it either.
    """
    received_parts: tuple[StoreScanned, ...] = ()
    """The parts of the scan's result that have arrived."""
    listing: ScanProgress | None = None


@define
class StoreWatch(Part):
    """The scans and outages of shared stores."""

    scans: dict[NodeName, OrderedScan] = soft(dict)
    clean_scans: dict[NodeName, int] = soft(dict)
    """Per shared store, the revision at the start of the last scan that found no unrecorded
    objects or uploads.
    """
    leftovers: dict[NodeName, tuple[Leftover, ...]] = soft(dict)
    """The shared stores whose last scan has reported leftovers."""
    unreadable_stores: dict[NodeName, int] = soft(dict)
    """Shared stores from which every fetch has failed, and the time of the first failure."""
    unreachable_stores: dict[NodeName, int] = soft(dict)
    """Shared stores with copies that none of the live nodes can read, and since when.

    Empty while no node is alive.
    """
    sought: dict[GroupId, None] = soft(dict)
    """Groups that a client requested while their shared store was unreachable."""

    def on_scan_ordered(self, store: NodeName, scan: OrderedScan) -> None:
        self.scans[store] = scan

    def keep_partial_result(self, store: NodeName, received: tuple[StoreScanned, ...]) -> None:
        self.scans[store] = evolve(self.scans[store], received_parts=received)

    def postpone_scan(self, store: NodeName, steward: NodeName, due: int) -> None:
        """Delay the next scan if this steward runs one, whose result a new order would void."""
        scan = self.scans.get(store)
        if scan is not None and scan.node == steward:
            self.scans[store] = evolve(scan, due=due)

    def request_scan(self, store: NodeName, now: int) -> None:
        """Make the next scan due now, unless one is running."""
        scan = self.scans.get(store)
        if scan is not None and not scan.node:
            self.scans[store] = evolve(scan, due=now)

    def set_leftovers(self, store: NodeName, leftovers: tuple[Leftover, ...]) -> None:
        if leftovers:
            self.leftovers[store] = leftovers
        else:
            self.leftovers.pop(store, None)

    def on_object_removed(self, store: NodeName, copy: CopyId) -> None:
        scan = self.scans.get(store)
        if scan is not None and scan.listing is not None:
            discard_sorted(scan.listing.unseen, copy)

    def on_transfer_succeeded(self, store: NodeName) -> None:
        self.unreadable_stores.pop(store, None)

    def on_fetch_failed(self, store: NodeName, now: int) -> int:
        """Note the failure, and return the time since which every fetch has failed."""
        return self.unreadable_stores.setdefault(store, now)

    def set_unreachable(self, stores: list[NodeName], now: int) -> None:
        self.unreachable_stores = {
            store: self.unreachable_stores.get(store, now) for store in stores
        }

    def note_request(self, group: GroupId) -> None:
        """Note that a client requested a group whose store is unreachable."""
        self.sought[group] = None

    def take_requests(self) -> list[GroupId]:
        groups = list(self.sought)
        self.sought.clear()
        return groups

    def copy_for_dry_run(self) -> Self:
        return evolve(self, sought={})


@define(frozen=True)
class PurgeCount:
    """How many groups a purge has evicted. By default, an earlier term may have evicted more."""

    groups: int = 0
    is_complete: bool = False


@define
class Purger(Part):
    """The progress of the running purges."""

    purge_passes: dict[str, tuple[GroupId, bool]] = soft(dict)
    """Per running purge, the progress of its current pass over all groups: the last group examined,
    and whether the pass has found a copy that is still to be deleted.
    """
    emptied_at: dict[str, int] = soft(dict)
    """Per purge that has no copy left, the revision since which all shared stores need a scan.

    An earlier scan took the incomplete upload of a copy that was still recorded for a running one.
    """
    erasures: dict[str, int] = soft(dict)
    """Per purge that has no copy left, the revision that all nodes must report as `erased`."""
    purge_counts: dict[str, PurgeCount] = statistic(dict)

    def list_due_times(self, times: TickTimes) -> Iterable[int]:
        if not self.purge_passes:
            return ()
        is_within_pass = any(after for after, _ in self.purge_passes.values())
        return (times.now if is_within_pass else times.next_repair_pass,)
