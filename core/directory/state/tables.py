"""The directory's state. Each field declares its kind (see `state_fields.py`)."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final, NamedTuple

from attrs import define

from pinfold.core.answers import Answered, Route
from pinfold.core.commands import Command
from pinfold.core.directory.policy.reuse_model import ReuseModel
from pinfold.core.directory.state.records import (
    SELF_KEY,
    Copy,
    Group,
    GroupRecord,
    Hold,
    Lease,
    Mark,
    Meta,
    Node,
    Owner,
    Purged,
    Restored,
    Session,
)
from pinfold.core.ids import NO_COPY, CopyId, GroupId, HoldId, NodeName, Peer, SessionId, Tier
from pinfold.core.limits import TenantLimits
from pinfold.core.plain import Plain
from pinfold.core.reports import InventoryEntry, StoreScanned, Symptom, TierFill
from pinfold.core.state_fields import (
    Kind,
    Trait,
    UpdatedInPlace,
    copy_state,
    durable,
    index,
    list_fields,
    soft,
    statistic,
)


class AccessStats(NamedTuple):
    """Access statistics of one group."""

    touch: int
    """The serial number of the last use."""
    used_at_ms: int
    uses: int
    value: int
    """The group's eviction score under the `adaptive` policy (`Candidate.value`)."""
    reuse_bonus: int
    """The portion of `value` that was learned."""
    lookups: int
    """The number of chain lookups that included the group."""


class MissedChunk(NamedTuple):
    """A chunk that a lookup missed, with the `AccessStats` that it inherits if it is stored."""

    touch: int
    used_at_ms: int
    position: int
    """The chunk's index in its chain."""
    value: int
    reuse_bonus: int
    lookups: int


class PrepaidReplicas(NamedTuple):
    """The replicas of a group that its put has paid for, and until when they may start."""

    replicas: int
    until_ms: int


NEVER_USED: Final = AccessStats(0, 0, 0, 0, 0, 0)
Scope = NodeName | tuple[NodeName, str] | tuple[()]
Rank = tuple[Any, ...]


@define
class DeferredCommands:
    """A session's commands that are queued at the directory, in order (see `admission.py`).

    The first command is waiting for free space. `claims` lists the slots that it needs on each
    node, and `due` is the time at which it stops waiting.
    """

    commands: tuple[Command, ...]
    claims: tuple[tuple[NodeName, int], ...]
    tenant: str
    due: int
    parents: tuple[GroupId, ...]


@define
class PartialHits:
    """The hits on a run since its last chunk was used (see `heads.py`).

    None went beyond `length` chunks. `access` and `since` are the run's statistics and the logical
    clock before the first. The head is not copied again before the time `repeat_at`.
    """

    length: int
    access: AccessStats
    since: int
    repeat_at: int = 0


@define
class NodeReadRates:
    """A node's read load at time `at`, and the read rates of its hottest groups.

    `rates` is ordered hottest first. Each value is a pair: the rate of all reads, and the rate of
    the reads that did not use shared memory.
    """

    at: int
    load: int
    rates: dict[GroupId, tuple[int, int]]


@define
class HotGroup:
    """A frequently read group for which load balancing has created replicas.

    `rate` is the read rate that triggered the replicas, and `slots` is their total size. `warm_at`
    is the last time that the group was read often enough to keep them.
    """

    rate: int
    warm_at: int
    slots: int


@define
class PendingWork:
    """The pending deadlines and background work of one group, maintained by `indexes.py`."""

    due: tuple[tuple[int, CopyId], ...] = ()
    """Copies that will be aborted, dropped or freed at a deadline, as (deadline, copy ID)."""
    incoming: tuple[NodeName, ...] = ()
    """The locations of the group's INCOMING copies."""
    leaving: tuple[tuple[NodeName, int], ...] = ()
    """Slots that are about to become free, as (location, slots)."""
    unfreed: tuple[tuple[NodeName, CopyId], ...] = ()
    """FREEING copies in shared stores, as (store, copy ID)."""
    source: NodeName = NodeName("")
    """The location of the source of the move in progress, or "" for none."""
    writer: SessionId = SessionId(0)
    is_removable: bool = False
    """True if the group's deferred eviction can proceed now, or its EVICTED record can be
    deleted.
    """
    loading: tuple[tuple[NodeName, int], ...] = ()
    """Copies that are being loaded from a shared store, as (node, slots)."""


@define
class Waiter:
    """A pending `Await` request."""

    client: Peer
    token: str
    want: str
    group: GroupId
    copy: CopyId
    node: NodeName
    due: int


@define
class NodeLink:
    """The directory's soft state about one node in the current term.

    `seen` is the last order number that the node acknowledged, and `seen_at` is when it did so.
    `ready` means that a full inventory has been reconciled, so the node can receive new copies.
    """

    seen: int = 0
    seen_at: int = 0
    ready: bool = False
    tiers: tuple[TierFill, ...] = ()
    stuck: tuple[str, ...] = ()
    identify_numbers: tuple[int, int] = (0, 0)
    """The numbers of two orders sent to the node: the last order of any type except `Identify`, and
    the last `Identify` order.

    See `adoption.last_mutating_order_sequence_number`.
    """
    has_unknown_copies: bool = False
    """The node's last full inventory had unrecorded copies, which are to be freed."""
    symptoms: tuple[Symptom, ...] = ()
    pages: tuple[tuple[CopyId, ...], ...] = ()
    """IDs of unrecorded copies on the node, split into pages. Each page is still to be sent to the
    node in an `Identify` order.
    """
    demands: tuple[tuple[str, int, int], ...] = ()
    erased: int = -1
    """The node's last `Heartbeat.erased`."""
    run_slots: int = 0
    """The node's last `Inventory.run_slots`."""
    can_relay: bool = False
    stalled: int = 0
    """The node's last `Heartbeat.stalled`."""
    evicted: tuple[int, int, int] = (0, 0, 0)
    """The last `HeartbeatSeen.evicted`. Once it is set, the node receives no new copies, which
    would displace the files of its flush.
    """


@define
class StrandedCopies(UpdatedInPlace):
    """The copies on a node's disk while it refuses writes (see `stranded.py`)."""

    memory_slots: int = -1
    """The node's last `Heartbeat.memory_slots`."""
    copies: dict[CopyId, bool] = soft(dict)
    """The value is True for a FREEING copy."""
    slots: int = 0
    freeing: int = 0
    """The slots of the FREEING copies among them."""
    after: CopyId | None = NO_COPY
    """The last copy that the pass over the node's copies has examined, or None after the pass."""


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


LEASES: Final = ("session_leases", "node_leases")


@define
class DirectoryState:
    """The directory's entire state: durable records, derived indexes and soft state."""

    meta: Meta = durable()

    groups: dict[GroupId, Group] = durable(dict, Trait.LARGE, Trait.IN_GROUP_RECORD)
    copies: dict[GroupId, tuple[Copy, ...]] = durable(dict, Trait.LARGE, Trait.IN_GROUP_RECORD)
    holds: dict[HoldId, Hold] = durable(dict, Trait.LARGE)
    sessions: dict[SessionId, Session] = durable(dict)
    answers: dict[tuple[int, int], Answered] = durable(dict)
    nodes: dict[NodeName, Node] = durable(dict)
    session_leases: dict[SessionId, Lease] = durable(dict)
    node_leases: dict[NodeName, Lease] = durable(dict)
    marks: dict[NodeName, Mark] = durable(dict)
    restored: dict[NodeName, Restored] = durable(dict)
    purges: dict[str, Purged] = durable(dict)
    tenants: dict[str, TenantLimits] = durable(dict)

    group_of: dict[CopyId, GroupId] = index(dict, Trait.LARGE)
    copies_at: dict[NodeName, dict[CopyId, GroupId]] = index(dict, Trait.LARGE_VALUES)
    routes: dict[GroupId, Route] = index(dict, Trait.LARGE, Trait.CUSTOM_CHECK)
    """Cached routes of the groups that can always be pinned without checking the transition table.

    Such a group is LOCAL or REMOTE, with one readable copy and no deferred eviction. Its route is
    cached when the group reaches that state or, after a restart, on the first lookup.
    """
    used: dict[NodeName, int] = index(dict)
    """Slots in use at each location (node or shared store), by copies of any role."""
    tenant_slots: dict[str, int] = index(dict, Trait.CUSTOM_CHECK)
    """Slots in use by each tenant that has a quota (see `quotas.py`)."""
    tenant_records: dict[str, int] = index(dict, Trait.CUSTOM_CHECK)
    """The number of copies charged to each tenant that has a quota."""
    charged: dict[GroupId, tuple[int, int]] = index(dict, Trait.LARGE, Trait.CUSTOM_CHECK)
    """The slots and the number of copies that each group counts against its tenant's quota."""
    children: dict[GroupId, int] = index(dict, Trait.LARGE)
    """Per chunk, the number of its children (groups that have it as parent) that are not
    evicted.
    """
    first_child: dict[GroupId, GroupId] = index(dict, Trait.LARGE, Trait.CUSTOM_CHECK)
    other_children: dict[GroupId, dict[GroupId, None]] = index(
        dict, Trait.LARGE, Trait.CUSTOM_CHECK
    )
    """Together, the IDs of those children. Most groups have one, which needs no inner dict."""
    offloaded: dict[GroupId, int] = index(dict, Trait.LARGE)
    """Per chunk, the number of its children in a shared store or on an unreachable node."""
    last_used: dict[GroupId, int] = durable(dict, Trait.LARGE, Trait.IN_GROUP_RECORD)
    """Per group, the revision of its last access as saved in `GroupRecord.used`, if that is
    nonzero.
    """
    unknown_record_fields: dict[GroupId, tuple[tuple[int, Plain], ...]] = durable(
        dict, Trait.IN_GROUP_RECORD
    )
    """Per group, `GroupRecord.unknown_fields`, if it has any."""
    freeing: dict[NodeName, int] = index(dict)
    """Slots of FREEING copies, per location."""
    by_request: dict[str, dict[GroupId, None]] = index(dict, Trait.LARGE)
    by_block: dict[str, tuple[GroupId, ...]] = index(dict, Trait.LARGE)
    runs_of: dict[GroupId, tuple[GroupId, ...]] = index(dict, Trait.LARGE)
    """Per chunk, the recorded runs that contain it, sorted."""
    run_count: int = index(0)
    extra_chunks: int = index(0)
    """How many more chunks than records there are."""
    extra_chunk_copies: int = index(0)
    """The same, with each record counted once per copy."""
    pinned: dict[CopyId, int] = index(dict, Trait.LARGE)
    """The number of live pins on each copy. An unpinned copy has no entry."""
    referred: dict[GroupId, int] = index(dict, Trait.LARGE)
    """The number of live refs on each group. An unreferenced group has no entry."""
    holders: dict[CopyId | GroupId, dict[HoldId, None]] = index(dict, Trait.LARGE)
    """The records of the live pins on each copy, and of the live refs on each group."""
    held: dict[Owner, dict[HoldId, None]] = index(dict, Trait.LARGE_VALUES)
    """The IDs of the hold records, by session name (or session ID, for an unnamed session)."""
    holding: dict[Owner, int] = index(dict)
    """The number of holds, by session name or ID. Lost holds count, and so does each pin of a
    `PinPrefix`.
    """
    requested: dict[tuple[Owner, str], dict[HoldId, None]] = index(dict, Trait.LARGE)
    """The IDs of the hold records, by session name or ID and by request ID."""
    lost: dict[Owner, dict[HoldId, None]] = index(dict)
    """The IDs of the holds whose data was lost, by session name or ID."""
    tokens: dict[Peer, dict[str, SessionId]] = index(dict)
    """The sessions of each client, by the token that opened them."""
    named: dict[str, dict[SessionId, None]] = index(dict)
    """The IDs of the sessions that share each session name, oldest first."""
    progress: dict[SessionId, tuple[int, int]] = index(dict)
    """Per session, the last applied sequence number and the lowest one with a stored response."""
    sorted_copies: dict[NodeName, list[list[CopyId]]] = index(dict, Trait.CUSTOM_CHECK)
    """The copy IDs at each location, sorted and split into short sublists."""
    sorted_groups: list[list[GroupId]] = index(list, Trait.CUSTOM_CHECK)
    """All group IDs, sorted and split into short sublists (see `indexes.py`)."""
    under_replicated: list[list[GroupId]] = index(list, Trait.CUSTOM_CHECK)
    """The groups with fewer readable copies than they were promised, in sorted sublists."""
    unsettled: dict[GroupId, PendingWork] = index(dict, Trait.LARGE)
    """The pending deadlines and background work of each group that has any.

    Such a group is WRITING, moving, EVICTING or EVICTED, has a deferred eviction, or has a copy
    with a deadline. The next eight fields are indexes over this table.
    """
    timed: dict[int, dict[CopyId, GroupId]] = index(dict, Trait.LARGE_VALUES)
    """Copies that will be aborted, dropped or freed at a deadline, by that deadline."""
    coming: dict[NodeName, int] = index(dict)
    """The number of INCOMING copies at each location."""
    loading: dict[NodeName, int] = index(dict)
    """Per node, the slots that are being loaded from shared stores."""
    leaving: dict[NodeName, int] = index(dict)
    """Per node or store, the slots that are about to become free: those of FREEING copies, of
    unpinned RETIRING copies and of the source copies of moves.
    """
    moves: dict[NodeName, dict[GroupId, None]] = index(dict)
    """The groups with a move in progress, by the location of the source."""
    writes: dict[SessionId, dict[GroupId, None]] = index(dict)
    """The groups that each session is writing."""
    ending: dict[GroupId, None] = index(dict)
    """Groups whose deferred eviction can proceed, or whose record can be deleted."""
    unfreed: dict[NodeName, dict[CopyId, None]] = index(dict)
    """FREEING copies in each shared store. Their deletion orders are resent to the steward."""

    last_now: int | None = soft(None)
    halted: str = soft("")
    """Why this directory stopped permanently (`StoreRegressed`), or "" while it runs."""
    saved_ms: int = soft(0)
    """The directory time that the last commit persisted."""
    session_due: dict[SessionId, int] = soft(dict)
    node_due: dict[NodeName, int] = soft(dict)
    links: dict[NodeName, NodeLink] = soft(dict)
    numbers: dict[NodeName, int] = soft(dict)
    """The number of the last order sent to each node in this term."""
    ordered: dict[CopyId, int] = soft(dict, Trait.LARGE)
    """The number of the last order about each copy, in this term and node incarnation (INV-1)."""
    hints: dict[CopyId, Tier] = soft(dict, Trait.LARGE)
    """The tier that a copy's node last reported, if it differs from the tier in the record."""
    partial_inventories: dict[NodeName, PartialInventory] = soft(dict)
    comparing: dict[NodeName, InventoryComparison] = soft(dict)
    freed_during_inventory: dict[NodeName, dict[CopyId, None]] = soft(dict)
    """Copies that the inventory in progress may still list, although they are not unknown."""
    scans: dict[NodeName, OrderedScan] = soft(dict)
    clean_scans: dict[NodeName, int] = soft(dict)
    """Per shared store, the revision at the start of the last scan that found no unrecorded
    objects.
    """
    unreadable_stores: dict[NodeName, int] = soft(dict)
    """Shared stores from which every fetch has failed, and the time of the first failure."""
    unreachable_stores: dict[NodeName, int] = soft(dict)
    """Shared stores with copies that none of the live nodes can read, and since when.

    Empty while no node is alive.
    """
    sought: dict[GroupId, None] = soft(dict)
    """Groups that a client requested while their shared store was unreachable."""
    access: dict[GroupId, AccessStats] = soft(dict, Trait.LARGE)
    touches: int = soft(0)
    """The serial number of the last use of any group."""
    announced: OrderedDict[GroupId, MissedChunk] = soft(OrderedDict)
    """Chunks that a lookup did not find, with the access statistics that each will get if a client
    then stores it.

    In these statistics, the field for the number of uses contains the chunk's position in its
    chain.
    """
    unsaved: dict[GroupId, int] = soft(dict)
    """Groups whose last use is not yet persisted, with the revision of that use."""
    partial_hits: dict[GroupId, PartialHits] = soft(dict, Trait.LARGE)
    has_older_standby: bool = soft(False)
    """Set by the host while a standby could not read a run's record."""
    draining_runs: GroupId | None = soft(None)
    """The last group that `DrainRuns` has examined, or None unless runs are being drained."""
    reuse: ReuseModel = soft(ReuseModel)
    eviction_order: dict[Scope, list[list[Rank]]] = index(dict, Trait.CUSTOM_CHECK)
    """The evictable copies in eviction order, for each node, store or tenant and for TTL expiry.
    Each list is split into short sublists (see `ranking.py`).
    """
    ranks: dict[GroupId, tuple[tuple[Scope, Rank], ...]] = index(
        dict, Trait.LARGE, Trait.CUSTOM_CHECK
    )
    """Each group's entries in the eviction order."""
    evictable: dict[Scope, int] = index(dict, Trait.CUSTOM_CHECK)
    """The total slots of the copies in each list of `eviction_order`."""
    unranked: dict[GroupId, None] = soft(dict)
    """Groups whose entries in the eviction order are out of date."""
    prioritized: dict[str, int] = index(dict)
    """The number of groups that have a priority, per tenant."""
    shared_prefixes: dict[GroupId, None] = soft(dict)
    """Prompt prefixes that many chains share and that may need a second copy, each identified by
    its last group (see `shared_prefixes.py`).
    """
    repairing: dict[GroupId, CopyId] = soft(dict)
    """The replicas that repairs have started, by group (see `redundancy.py`)."""
    repair_after: GroupId | None = soft(None)
    """The last group that the current pass over `under_replicated` examined, or None."""
    started_at: int = soft(0)
    read_rates: dict[NodeName, NodeReadRates] = soft(dict)
    readers: dict[NodeName, dict[GroupId, dict[str, int]]] = soft(dict)
    """For the node that will be relieved next, its groups' lookups by host (see `readers.py`)."""
    hot: dict[GroupId, HotGroup] = soft(dict)
    balancing: dict[tuple[GroupId, NodeName], int] = soft(dict)
    """Planned load-balancing tasks, in order (see `balancing.py`)."""
    balance_at: int = soft(0)
    """The time of the next load-balancing round."""
    balanced_at: dict[NodeName, int] = soft(dict)
    """The time of each node's last load-balancing round."""
    prefetches: dict[tuple[bool, NodeName], dict[GroupId, None]] = soft(dict)
    """Queues of groups to load from shared stores, by (no reader waits yet, preferred node)."""
    viewed: dict[NodeName, dict[CopyId, None]] = soft(dict)
    """Each node's last `Heartbeat.viewed`, unless it was empty."""
    stranded: dict[NodeName, StrandedCopies] = soft(dict)
    fresh: dict[GroupId, int] = soft(dict)
    """When each group was loaded from a shared store, for `repair_ms` after that, oldest first."""
    relayed_blocks: dict[GroupId, int] = soft(dict)
    """The blocks read through relays since each run's last load, least recently read first."""
    immediate_loads: dict[GroupId, NodeName] = soft(dict)
    """The runs that the next tick loads to their relay nodes, unless they would have to wait."""
    transfer_windows: dict[NodeName, int] = soft(dict)
    """Per node, the number of loads, and of spills, that shared stores can finish in time."""
    unreachable: dict[GroupId, None] = soft(dict, Trait.LARGE)
    unreachable_chunks: int = soft(0)
    chain_checks: dict[GroupId, bool] = soft(dict)
    """Groups whose parent has changed (see `chains.py`). True: evict the group if it is spilled."""
    deferred: dict[SessionId, DeferredCommands] = soft(dict)
    claimed: dict[NodeName, int] = index(dict, Trait.CUSTOM_CHECK)
    """Slots that deferred commands wait for, per node."""
    extending: dict[GroupId, int] = soft(dict)
    """Groups that are the parent of a put that is waiting for space, with the number of such puts.
    Eviction does not treat these groups as the end of a chain.
    """
    slow_to_free: dict[NodeName, None] = soft(dict)
    """Nodes that did not free space in time for a put that was waiting for it.

    No further put waits for such a node until the node frees a copy or the next repair pass runs.
    """
    stuck_freeing: dict[NodeName, int] = soft(dict)
    """Per node, at most how many FREEING slots an abandoned transfer may still be using."""
    last_placed: NodeName = soft(NodeName(""))
    waiters: dict[tuple[str, str], Waiter] = soft(dict)
    waiters_on: dict[GroupId | NodeName, dict[tuple[str, str], None]] = soft(dict)
    """The keys of `waiters`, indexed by the group, draining node or purge that they wait for."""
    pressure: dict[tuple[NodeName, ...], int] = soft(dict)
    """The slots that a refused `Create` or move needed, by the nodes or stores that it could use.

    The next `Tick` evicts at one of those locations. The special key `()` requests eviction because
    the number of groups is near `groups_max`.
    """
    quota_pressure: dict[str, int] = soft(dict)
    """Tenants near their quota, with the slots that a refused `Create` needed.

    The next `Tick` evicts for them.
    """
    over_quota: dict[str, int] = soft(dict)
    """Tenants that holds keep above their quota. Each repair pass retries their eviction."""
    recounting: GroupId | None = soft(None)
    """Progress of recomputing tenant usage after a quota change: the ID of the last group
    processed, or None if no recomputation is running.
    """
    paced: dict[str, int] = soft(dict)
    """Per tenant, the time (ns) until which earlier puts have used up its write bandwidth (see
    `tenants.py`).
    """
    tickets: dict[tuple[str, GroupId], int] = soft(dict)
    """The time (ms) at which each rate-limited put may start, by tenant and group."""
    prepaid: dict[GroupId, PrepaidReplicas] = soft(dict)
    throttled: dict[str, int] = statistic(dict)
    evicting_to_low: dict[NodeName, bool] = soft(dict)
    """Locations that are being evicted down to the low watermark, one batch per `Tick`.

    The value is True if the next batch can start now, and False if moves must finish first.
    """
    shrunk: dict[NodeName, None] = soft(dict)
    """Nodes and stores that came back with less capacity than their recorded copies need."""
    futile_visits: dict[NodeName, int] = soft(dict)
    """Per draining node, how many of its copies the drain has examined since any record, hold or
    node last changed. The drain pauses once it has examined them all.
    """
    drain_after: dict[NodeName, CopyId] = soft(dict)
    """Per draining node, the last copy that the drain has examined."""
    drain_refusals: dict[GroupId, tuple[NodeName, ...]] = soft(dict)
    """Per group on a draining node, the targets that have kept reporting no space for it."""
    eviction_blocked: bool = soft(False)
    """True if eviction could not reach a low watermark. Releasing a hold then triggers eviction
    again.
    """
    alarm_at: int = soft(0)
    """The directory time at which the next `Tick` is needed."""
    placed: int = soft(0)
    """The number of chunks stored so far: the logical clock of eviction and placement."""
    placed_with_others: int = soft(0)
    """How many of those chunks followed another in its run, and so needed no placement."""
    expiring_nodes: dict[NodeName, CopyId] = soft(dict)
    """Nodes whose lease has expired, with the last of their copies that was made absent or removed.
    Each `Tick` processes one batch.
    """
    orphaned_owners: dict[Owner, None] = soft(dict)
    """Session names and IDs that have no session left but still have holds. Each `Tick` releases
    one batch of these holds.
    """
    erasures: dict[str, int] = soft(dict)
    """Per purge that has no copy left, the revision that all nodes must report as `erased`."""
    purge_passes: dict[str, tuple[GroupId, bool]] = soft(dict)
    """Per running purge, the progress of its current pass over all groups: the last group examined,
    and whether the pass has found a copy that is still to be deleted.
    """
    repair_at: int = soft(0)
    idle: dict[NodeName, int] = soft(dict)
    """Unreachable nodes without copies, and the time at which each was first seen in that state."""
    counters: dict[str, int] = statistic(dict)

    @property
    def cluster(self) -> str:
        """The cluster ID, or "" if no data is kept in folders (tests and embedded clusters)."""
        mark = self.marks.get(SELF_KEY)
        return "" if mark is None else mark.cluster

    @property
    def may_add_runs(self) -> bool:
        return self.draining_runs is None and not self.has_older_standby

    def copy(self) -> DirectoryState:
        """Return an independent state that shares the records but not the tables."""
        return copy_state(self)


DURABLE: Final = list_fields(DirectoryState, Kind.DURABLE)[1:]
"""The fields of `DirectoryState`, other than `meta`, that are persisted and survive a restart."""
INDEXES: Final = list_fields(DirectoryState, Kind.INDEX, without=Trait.CUSTOM_CHECK)
"""The indexes that must always equal those that `Directory.load` builds."""


def build_group_record(state: DirectoryState, group_id: GroupId) -> GroupRecord:
    """Return the record to persist for a group, from the tables that hold its parts."""
    record = GroupRecord(
        state.groups[group_id], state.copies[group_id], state.last_used.get(group_id, 0)
    )
    if group_id in state.unknown_record_fields:
        record.unknown_fields = state.unknown_record_fields[group_id]
    return record


def is_post_restore_inventory_pending(state: DirectoryState, location: NodeName) -> bool:
    """Return whether a node or store has yet to report all its contents since a restore."""
    restore = state.restored.get(SELF_KEY)
    if restore is None:
        return False
    return location not in state.restored or state.restored[location].revision != restore.revision
