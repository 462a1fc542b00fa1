"""The directory's records, and the tables that hold them.

Records are treated as frozen: a change is a new record, swapped in. So a state is copied by copying
dicts, compared by comparing them, and restored from what the store gives back. `DirectoryState` has
three parts: **durable** (all of it is in the store), **indexes** (derived from that, rebuilt at
load) and **soft** state (leases, orders' numbers, inventories, statistics: what a restart may
forget, rule 10).
"""

from __future__ import annotations

from collections import OrderedDict
from operator import attrgetter
from typing import Any, Final

from attrs import Attribute, define, field, fields

from pinfold.core import effects
from pinfold.core.answers import Answered, Route
from pinfold.core.commands import Command, Spec
from pinfold.core.directory.policy.policies import (
    ADAPTIVE,
    AFFINITY,
    PLACEMENTS,
    POLICIES,
    Watermarks,
    Weights,
)
from pinfold.core.directory.policy.reuse_model import ReuseModel
from pinfold.core.ids import (
    NO_COPY,
    Cause,
    CopyId,
    GroupId,
    HoldId,
    HoldKind,
    NodeName,
    Peer,
    Reason,
    Role,
    SessionId,
    State,
    Tier,
)
from pinfold.core.limits import TenantLimits
from pinfold.core.plain import added
from pinfold.core.reports import InventoryEntry, StoreScanned, Symptom, TierFill

FORMAT: Final = 7
"""Version of the record shapes below; stores write it beside every record."""

Owner = SessionId | str
"""Whose a hold is: all sessions' of one name, or a nameless session's."""


# ---- durable records


@define
class Copy:
    """One holding of a group's bytes. `incarnation` is its node's when it was reserved or last
    counted again.

    `due` (directory clock, ms): INCOMING: when the making of it is given up; RETIRING: when its
    grace ends; absent: when it is dropped for good; else 0. `tier` is the wish it was made with.
    `slots` count at `node` until the copy leaves (CAP-1).
    """

    id: CopyId
    node: NodeName
    store: bool
    tier: Tier
    role: Role
    slots: int
    incarnation: int = 0
    due: int = 0
    absent: bool = False


@define
class Group:
    """The fixed-shape part of a group's record; its copies are listed beside it.

    `epoch` (EPOCH-1) is the revision of the last ownership or lifecycle decision, `version` rises
    with any change. `target` is the copy that is to become authoritative: the writer's in WRITING,
    the move's in MIGRATING_*, else NO_COPY. `source` is the live move's source; NO_COPY when there
    is no move, or when the source was lost under it. `failures` and `move_after` (directory clock,
    ms) space the moves of one group.
    """

    id: GroupId
    spec: Spec
    state: State = State.EVICTED
    epoch: int = 0
    version: int = 0
    reason: Reason = Reason.NONE
    manifest: bytes = b""
    target: CopyId = NO_COPY
    source: CopyId = NO_COPY
    cause: Cause = Cause.CALLER
    leaving: bool = False
    writer: SessionId = SessionId(0)
    created: int = 0
    failures: int = 0
    move_after: int = 0


@define
class GroupRecord:
    """A group as it is stored."""

    group: Group
    copies: tuple[Copy, ...]
    used: int = added(0)
    """The revision at the last use that was saved (`usage.py`)."""


@define
class Hold:
    """`lost`: it has ended, and stays as a record until its holder has heard (rule 2).

    `copy` NO_COPY for a REF. `name`: that of the session that has taken it. `deaf`: the sessions of
    that name that have yet to hear.

    `run`: the copies that one `PinPrefix` has pinned. Part i is the hold
    `(session, sequence, first + i)`; the record has the id `(session, sequence, ~first)`, no group
    and no copy. A part that has ended is NO_COPY; one that was lost has a record of its own
    (`holds.py`).
    """

    id: HoldId
    kind: HoldKind
    group: GroupId
    copy: CopyId
    request: str
    lost: bool = False
    name: str = ""
    run: tuple[CopyId, ...] = ()
    deaf: tuple[SessionId, ...] = ()

    @property
    def owner(self) -> Owner:
        return self.name or SessionId(self.id.session)


@define
class Session:
    """A lease.

    Its last applied number is that of its newest stored answer, 0 when it has none (the newest is
    always kept).
    """

    id: SessionId
    name: str
    client: Peer
    token: str
    lease_ms: int

    @property
    def owner(self) -> Owner:
        return self.name or self.id


@define
class Node:
    """A registered node.

    `alive` ends when its lease lapses; `incarnation` is given at registration, idempotent by
    `boot`.
    """

    name: NodeName
    address: Peer
    boot: str
    incarnation: int
    capacity: int
    stores: tuple[NodeName, ...]
    alive: bool = True
    draining: bool = False
    group_slots: int = 0
    """The largest group that it takes; 0: any."""
    copies_max: int = added(0)
    host: str = added("")
    retired: bool = added(False)
    """It was drained and empty when its lease ended, so no purge waits for it."""


@define
class Lease:
    """Of a session or node that was not heard since a start.

    `due` (directory clock, ms): when it is over (`leases.py`).
    """

    due: int


@define
class Mark:
    """That the folder of a node or store (the key is its name) bears the mark of `cluster`; "" for
    a node without a folder: it has been here, that is all. Under OWN: which cluster this is, and
    the evidence of rollbacks (`rollback.py`).
    """

    cluster: str
    skipped: tuple[int, ...] = added(())
    regressed: str = added("")


@define
class Restored:
    """Under OWN: the revision of the last restore.

    Under the name of a node or store: the same, once it has told all that it has (`adopting.py`).
    """

    revision: int


@define
class Purged:
    """A purge (`purging.py`).

    `last`: copies with a later id are not old; 0: not all groups are given up yet. `gone`: no byte
    of them is left.
    """

    tenant: str
    model: str
    last: int = 0
    gone: bool = False
    revision: str = added("")


OWN: Final = NodeName("")


@define
class Meta:
    """A store has exactly one of these.

    `clock_ms` is directory time (rule 10), `revision` the last applied command's.
    """

    store_id: str
    shard: int
    shards: int
    term: int
    revision: int
    clock_ms: int


RECORD_TYPES: Final[dict[str, type]] = {
    effects.META: Meta,
    effects.GROUPS: GroupRecord,
    effects.HOLDS: Hold,
    effects.SESSIONS: Session,
    effects.ANSWERS: Answered,
    effects.NODES: Node,
    effects.SESSION_LEASES: Lease,
    effects.NODE_LEASES: Lease,
    effects.MARKS: Mark,
    effects.RESTORED: Restored,
    effects.PURGES: Purged,
    effects.TENANTS: TenantLimits,
}
"""What each table holds. Keys: META "meta"; GROUPS group id; HOLDS hold id; SESSIONS session id;
ANSWERS (session, sequence); NODES name; SESSION_LEASES session id; NODE_LEASES name; MARKS and
RESTORED name, or OWN; PURGES `purging.name_of`; TENANTS name.
"""


# ---- soft state


Access = tuple[int, int, int, int, int, int]
"""Statistics of one group: the serial number and the time (ms) of its last use; its uses; its value
(`Candidate.value`); the bonus within that value; and the chain lookups that have named it.
"""
UNUSED: Final[Access] = (0, 0, 0, 0, 0, 0)
Scope = NodeName | tuple[NodeName, str] | tuple[()]
Rank = tuple[Any, ...]


@define
class Deferred:
    """A session's commands in order, of which the first waits until `due` for the slots that it
    `claims` (`admission.py`).
    """

    commands: tuple[Command, ...]
    claims: tuple[tuple[NodeName, int], ...]
    tenant: str
    due: int
    parents: tuple[GroupId, ...]


@define
class Heat:
    """A node's read load at time `at`, and the rates of its hottest groups, hottest first: all
    reads, and served ones.
    """

    at: int
    load: int
    rates: dict[GroupId, tuple[int, int]]


@define
class Hot:
    """A group with automatic replicas: the rate that earned them, when it was last warm, and their
    slots.
    """

    rate: int
    warm_at: int
    slots: int


@define
class Unsettled:
    """What time or housekeeping has yet to do about one group, and what waits for that.

    `indexes.py` keeps it.
    """

    due: tuple[tuple[int, CopyId], ...] = ()
    """Copies that time will end or free, with their `due`."""
    coming: tuple[NodeName, ...] = ()
    """Where copies of it are being made."""
    leaving: tuple[tuple[NodeName, int], ...] = ()
    """Slots on their way out, with their place."""
    unfreed: tuple[tuple[NodeName, CopyId], ...] = ()
    """FREEING copies at stores."""
    source: NodeName = NodeName("")
    """Where the source of its live move lies."""
    writer: SessionId = SessionId(0)
    ends: bool = False
    """Nothing is in the way of its evict, or of its end."""


@define
class Waiter:
    """One `Await` that waits."""

    client: Peer
    token: str
    want: str
    group: GroupId
    copy: CopyId
    node: NodeName
    due: int


@define
class Link:
    """What is known of one node in this term.

    `seen` is the last order that the node says it took, `seen_at` since when.
    """

    seen: int = 0
    seen_at: int = 0
    ready: bool = False
    tiers: tuple[TierFill, ...] = ()
    stuck: tuple[str, ...] = ()
    asked: tuple[int, int] = (0, 0)
    """The last `Identify`, behind the last order before it that was none (`adopting.py`)."""
    strange: bool = False
    """Its last whole inventory had copies that are in no record, and are to be freed."""
    symptoms: tuple[Symptom, ...] = ()
    pages: tuple[tuple[CopyId, ...], ...] = ()
    """Unknown copies that the node has yet to be asked about."""
    demands: tuple[tuple[str, int, int], ...] = ()


@define
class Parts:
    """An inventory that is arriving in parts."""

    incarnation: int
    term: int
    number: int
    snapshot: int
    parts: tuple[tuple[int, tuple[InventoryEntry, ...]], ...]


@define
class Comparison:
    """A whole inventory that is being compared with the record, a bite at each Tick: what is left
    of it, in the order of ids.

    `after`: the last copy that was compared. `unknown`: what a restored record lacks. `current`:
    see `adopting.take`.
    """

    term: int
    number: int
    current: bool
    parts: tuple[tuple[InventoryEntry, ...], ...]
    after: CopyId = NO_COPY
    unknown: tuple[tuple[InventoryEntry, ...], ...] = ()


@define
class Listing:
    """Progress of a scan of several pages.

    Every page is judged by the order `number` and the `revision` of the first.
    """

    steward: NodeName
    number: int
    revision: int
    unseen: dict[CopyId, GroupId]
    """Recorded copies that no page has listed. Shrinks in place."""
    page: int = 1
    is_tidy: bool = True


@define(frozen=True)
class ScanNote:
    """A scan that was ordered: from which node, under which number, at which revision.

    `node` is "" once the result has come; `due` is when the next one is ordered.
    """

    node: NodeName
    number: int
    revision: int
    due: int
    sought: tuple[CopyId, ...] = ()
    """Copies that the list before lacked: lost if they aren't found by name either. Also those that
    are asked what they are.
    """
    told: tuple[StoreScanned, ...] = ()
    """The parts of its result that have come."""
    listing: Listing | None = None


LEASES: Final = ("session_leases", "node_leases")
DURABLE: Final = (
    "groups",
    "copies",
    "holds",
    "sessions",
    "answers",
    "nodes",
    *LEASES,
    "marks",
    "restored",
    "purges",
    "tenants",
)
"""The fields of a `DirectoryState` that are in the store, beside `meta`: what a restart must
find.
"""


def _dict() -> Any:
    return field(factory=dict)


@define
class DirectoryState:
    """Everything a directory knows."""

    meta: Meta

    # durable
    groups: dict[GroupId, Group] = _dict()
    copies: dict[GroupId, tuple[Copy, ...]] = _dict()
    holds: dict[HoldId, Hold] = _dict()
    sessions: dict[SessionId, Session] = _dict()
    answers: dict[tuple[int, int], Answered] = _dict()
    nodes: dict[NodeName, Node] = _dict()
    session_leases: dict[SessionId, Lease] = _dict()
    node_leases: dict[NodeName, Lease] = _dict()
    marks: dict[NodeName, Mark] = _dict()
    restored: dict[NodeName, Restored] = _dict()
    purges: dict[str, Purged] = _dict()
    tenants: dict[str, TenantLimits] = _dict()

    # indexes
    group_of: dict[CopyId, GroupId] = _dict()
    copies_at: dict[NodeName, dict[CopyId, GroupId]] = _dict()
    routes: dict[GroupId, Route] = _dict()
    """Of groups at rest: LOCAL or REMOTE, one copy, which can be read, and nobody waits for its
    end. The law lets everybody pin it. Made when a record comes to rest; or else, as after a start,
    when somebody asks for it.
    """
    used: dict[NodeName, int] = _dict()
    taken: dict[str, int] = _dict()
    """Slots of each tenant that has a quota (`quotas.py`). `records`: its copies. `charged`: each
    group's part of both.
    """
    records: dict[str, int] = _dict()
    charged: dict[GroupId, tuple[int, int]] = _dict()
    children: dict[GroupId, int] = _dict()
    """Groups that extend this one and are not evicted. `offloaded`: those of them in a store or on
    an unreachable node.
    """
    offloaded: dict[GroupId, int] = _dict()
    last_used: dict[GroupId, int] = _dict()
    """`GroupRecord.used`, where it is set."""
    freeing: dict[NodeName, int] = _dict()
    """Slots of FREEING copies, per place."""
    by_request: dict[str, dict[GroupId, None]] = _dict()
    by_block: dict[str, tuple[GroupId, ...]] = _dict()
    pinned: dict[CopyId, int] = _dict()
    """Live pins on a copy; no entry for none. `referred`: live refs on a group. `holders`: which
    they are.
    """
    referred: dict[GroupId, int] = _dict()
    holders: dict[CopyId | GroupId, dict[HoldId, None]] = _dict()
    held: dict[Owner, dict[HoldId, None]] = _dict()
    holding: dict[Owner, int] = _dict()
    """How many holds each has, the lost ones and the parts of runs too."""
    requested: dict[tuple[Owner, str], dict[HoldId, None]] = _dict()
    lost: dict[Owner, dict[HoldId, None]] = _dict()
    tokens: dict[Peer, dict[str, SessionId]] = _dict()
    """The sessions of each client, by the token that opened them."""
    named: dict[str, dict[SessionId, None]] = _dict()
    """The sessions of each name, the oldest first."""
    progress: dict[SessionId, tuple[int, int]] = _dict()
    """`(applied, low)` per session."""
    listed: dict[NodeName, list[list[CopyId]]] = _dict()
    """Per place, its copies in the order of their ids, in short lists."""
    in_order: list[list[GroupId]] = field(factory=list)
    """All groups in the order of their ids, in short lists (`indexes.py`)."""
    unsettled: dict[GroupId, Unsettled] = _dict()
    """Groups that are WRITING, moving, leaving, EVICTING or EVICTED, or have copies with a `due`.
    Seven tables follow.
    """
    timed: dict[int, dict[CopyId, GroupId]] = _dict()
    """Copies that time will end or free, by their `due`."""
    coming: dict[NodeName, int] = _dict()
    """How many copies are being made, per place."""
    leaving: dict[NodeName, int] = _dict()
    """Slots on their way out, per place: FREEING, RETIRING without a pin, or the source of a
    move.
    """
    moves: dict[NodeName, dict[GroupId, None]] = _dict()
    """Live moves, per place of their source."""
    writes: dict[SessionId, dict[GroupId, None]] = _dict()
    """What each session is writing."""
    ending: dict[GroupId, None] = _dict()
    """Groups that can be evicted, as somebody has asked, or forgotten."""
    unfreed: dict[NodeName, dict[CopyId, None]] = _dict()
    """FREEING copies at stores: their steward is asked again and again."""

    # soft
    last_now: int | None = None
    halted: str = ""
    """Why this directory has stopped for good (`StoreRegressed`), or ""."""
    saved_ms: int = 0
    """Directory time as the last commit has kept it."""
    session_due: dict[SessionId, int] = _dict()
    node_due: dict[NodeName, int] = _dict()
    links: dict[NodeName, Link] = _dict()
    numbers: dict[NodeName, int] = _dict()
    """Number of the last order to a node, in this term."""
    ordered: dict[CopyId, int] = _dict()
    """Number of the last order about a copy, in this term and its node's incarnation (INV-1)."""
    hints: dict[CopyId, Tier] = _dict()
    """The tier that a copy's node last reported, where it is not the one of the record (rule
    12).
    """
    arriving: dict[NodeName, Parts] = _dict()
    comparing: dict[NodeName, Comparison] = _dict()
    scans: dict[NodeName, ScanNote] = _dict()
    tidy: dict[NodeName, int] = _dict()
    """Of each store, the revision at which the last scan was ordered that found nothing unknown."""
    unreadable: dict[NodeName, int] = _dict()
    """Stores that have given nothing since then, though a copy was to be made of what they have."""
    cut_off: dict[NodeName, int] = _dict()
    """Stores that have copies, and that no node has reached since then, though some were there."""
    sought: dict[GroupId, None] = _dict()
    """Groups of which a copy was to be made, and that lie in such a store."""
    access: dict[GroupId, Access] = _dict()
    touches: int = 0
    announced: OrderedDict[GroupId, Access] = field(factory=OrderedDict)
    """Chunks that a chain lookup missed, with the statistics that they get when they are stored. In
    place of the uses stands the position in the chain.
    """
    unsaved: dict[GroupId, int] = _dict()
    reuse: ReuseModel = field(factory=ReuseModel)
    order: dict[Scope, list[list[Rank]]] = _dict()
    """The eviction order (`ranking.py`). `ranks`: each group's entries. `evictable`: each scope's
    slots.
    """
    ranks: dict[GroupId, tuple[tuple[Scope, Rank], ...]] = _dict()
    evictable: dict[Scope, int] = _dict()
    unranked: dict[GroupId, None] = _dict()
    prioritized: dict[str, int] = _dict()
    """Groups that have a priority, per tenant."""
    common_heads: dict[GroupId, None] = _dict()
    """Heads that may need a second copy (`heads.py`)."""
    heat: dict[NodeName, Heat] = _dict()
    hot: dict[GroupId, Hot] = _dict()
    balancing: dict[tuple[GroupId, NodeName], int] = _dict()
    """Planned tasks in order (`balancing.py`). `balance_at`: the next round. `balanced_at`: each
    node's last round.
    """
    balance_at: int = 0
    balanced_at: dict[NodeName, int] = _dict()
    prefetches: dict[GroupId, NodeName | None] = _dict()
    """Groups to load from a shared store, oldest first, with the preferred node; None once started
    (`prefetch.py`).
    """
    deferred: dict[SessionId, Deferred] = _dict()
    claimed: dict[NodeName, int] = _dict()
    """Slots that deferred commands wait for."""
    extending: dict[GroupId, int] = _dict()
    """Groups that deferred commands are about to extend, which therefore do not rank as tails."""
    slow_to_free: dict[NodeName, None] = _dict()
    """Nodes that let a deferral time out. No command waits for them until they free a copy, or the
    next repair.
    """
    last_placed: NodeName = NodeName("")
    waiters: dict[tuple[str, str], Waiter] = _dict()
    awaited: dict[GroupId | NodeName, dict[tuple[str, str], None]] = _dict()
    """Who waits for what becomes of a group, or for a place to be empty."""
    pressure: dict[tuple[NodeName, ...], int] = _dict()
    """Slots that a `Create` or move asked for in vain, per list of places of which one will do;
    eviction on the next Tick. `()`: there are nearly as many groups as there may be.
    """
    crowding: dict[str, int] = _dict()
    """Tenants that are near their quota, and the slots that a `Create` asked for in vain; eviction
    on the next Tick.
    """
    recounting: GroupId | None = None
    """How far the count has come after a change of quotas."""
    paced: dict[str, int] = _dict()
    """Until when (ns) each tenant's write bandwidth is booked. `tickets`: when (ms) each booked put
    may start (`tenants.py`).
    """
    tickets: dict[tuple[str, GroupId], int] = _dict()
    throttled: dict[str, int] = _dict()
    easing: dict[NodeName, bool] = _dict()
    """Places on their way to the low mark, a bite at each Tick: may the next one go now, or do
    moves have to end first?
    """
    shrunk: dict[NodeName, None] = _dict()
    """Nodes that registered, and stores that came back configured, with less capacity than their
    copies need.
    """
    in_vain: dict[NodeName, int] = _dict()
    """How many copies a drain has looked at in vain, per place, since a record, a hold or a node
    last changed.
    """
    short_of_room: bool = False
    """The last relief fell short of its low mark: the next hold that ends asks for another."""
    alarm_at: int = 0
    """Directory time of the next Tick that is wanted."""
    placed: int = 0
    """Groups stored so far: the logical clock of eviction and placement."""
    lapsing: dict[NodeName, int] = _dict()
    """Nodes that have lapsed, and how many of their copies have yet to be marked: a bite at each
    Tick.
    """
    released: dict[Owner, None] = _dict()
    """Whose last session has ended, and whose holds have yet to go: a bite at each Tick."""
    passes: dict[str, tuple[GroupId, bool]] = _dict()
    """Of each purge that goes on: how far its pass over all groups has come, and whether it has
    found anything.
    """
    repair_at: int = 0
    idle: dict[NodeName, int] = _dict()
    """Nodes that are away and hold nothing, and since when."""
    counters: dict[str, int] = _dict()

    @property
    def cluster(self) -> str:
        """Which cluster this is; "" where nobody keeps bytes in folders (tests, embedded
        clusters).
        """
        own = self.marks.get(OWN)
        return "" if own is None else own.cluster

    def copy(self) -> DirectoryState:
        """A state of its own: records are shared, tables are not."""
        values = list(_READ(self))
        for at in _FLAT:
            values[at] = values[at].copy()
        for at in _NESTED:
            values[at] = {key: inner.copy() for key, inner in values[at].items()}
        copied = DirectoryState(*values)
        copied.in_order = [part.copy() for part in self.in_order]
        copied.listed = {
            place: [part.copy() for part in parts] for place, parts in self.listed.items()
        }
        copied.order = {
            scope: [part.copy() for part in parts] for scope, parts in self.order.items()
        }
        copied.announced, copied.reuse = self.announced.copy(), self.reuse.copy()
        return copied


def is_awaited(state: DirectoryState, place: NodeName) -> bool:
    """Has `place` not yet told all that it has, since the last restore?"""
    last = state.restored.get(OWN)
    return last is not None and state.restored.get(place) != last


_FIELDS: Final[tuple[Attribute[Any], ...]] = fields(DirectoryState)
_READ: Final = attrgetter(*[one.name for one in _FIELDS])
_NESTED: Final = tuple(at for at, one in enumerate(_FIELDS) if str(one.type).count("dict[") == 2)
_FLAT: Final = tuple(at for at, one in enumerate(_FIELDS) if str(one.type).count("dict[") == 1)


# ---- configuration


@define(frozen=True)
class StoreSpec:
    """A remote store that nodes can reach; `capacity` in slots."""

    name: NodeName
    capacity: int
    overflow: bool = True
    """Whether full nodes spill to it, if `DirectoryConfig.spill` is set."""


@define(frozen=True)
class DirectoryConfig:
    """Directory configuration.

    Times are in ms of directory time. A field's docstring is the description of its setting.
    """

    stores: tuple[StoreSpec, ...] = ()
    session_lease_ms_min: int = 100
    """Shortest session lease that a client may request."""
    session_lease_ms_max: int = 600_000
    """Longest session lease that a client may request."""
    node_lease_ms: int = 3_000
    """Failure detection timeout: a node that sends no heartbeat for this long is considered
    unreachable.
    """
    absent_limit_ms: int = 3_600_000
    """How long the copies of an unreachable node stay on record. Writing such a group again
    replaces them without waiting.
    """
    unreadable_limit_ms: int = 300_000
    """How long all reads from a shared store may fail before a group requested from it is declared
    lost and can be rewritten.
    """
    node_forget_ms: int = 86_400_000
    """How long an unreachable node that holds no copies stays registered."""
    grace_ms: int = 500
    """How long the source copy stays readable after a migration commits."""
    write_ms: int = 30_000
    """Longest time between creating a group and sealing it. An unfinished write is then aborted."""
    move_ms: int = 30_000
    """Default and maximum deadline of a migration or replication."""
    max_step_ms: int = 1_000
    """Largest advance of directory time in one step, so that a stalled directory does not expire
    every lease.
    """
    lease_save_ms: int = 1_000
    """Interval for persisting directory time (one record per commit) while leases from before a
    restart are running out. A crash loses at most this much time, plus one tick.
    """
    repair_ms: int = 1_000
    """Interval between repair passes, which resend unconfirmed orders and resume background
    work.
    """
    scan_ms: int = 10_000
    """Interval between scans of each shared store for missing and orphaned objects. Each lists one
    page of 2,000.
    """
    backoff_ms: int = 200
    """Initial delay before a group whose migration failed may migrate again. Doubles with each
    failure.
    """
    backoff_ms_max: int = 30_000
    """Longest delay after a failed migration."""
    retry_after_ms: int = 20
    """Retry delay suggested to clients in temporary refusals."""
    wait_ms_max: int = 60_000
    """Longest time that one `Await` request waits at the directory."""

    window: int = 1_024
    """Maximum unacknowledged sequence numbers per session."""
    batch_items: int = 256
    """Maximum commands in one batch."""
    sessions_max: int = 10_000
    """Maximum open sessions."""
    client_sessions_max: int = 100
    """Maximum open sessions per client."""
    session_holds_max: int = 1_000_000
    """Maximum holds (pins and refs) per session."""
    groups_max: int = 10_000_000
    """Maximum block groups. Eviction starts when the count reaches the high watermark of this
    limit.
    """
    group_blocks_max: int = 4_096
    """Maximum blocks per group."""
    locate_groups_max: int = 4_096
    """Maximum groups in one lookup or prefix pin."""
    list_max: int = 1_000
    """Maximum groups in one page of a listing."""
    list_look_max: int = 5_000
    """Maximum groups examined for one page of a listing, whether or not they match its filters."""
    waiters_max: int = 10_000
    """Maximum requests that wait for a group to change state."""
    inventory_parts_max: int = 4_096
    """Maximum messages in one node inventory."""
    scan_objects_max: int = 1_000_000
    """Maximum objects in a shared store."""
    name_chars_max: int = 255
    """Maximum length of a node name, session name or session token."""
    key_chars_max: int = 8_192
    """Maximum combined length of a group's tenant, model, model revision, prefix and request ID.
    The same limit applies to its root, sequence and layout together, and to each other text field
    of a request.
    """
    holds_told_max: int = 10_000
    """Maximum holds listed in one response. A session receives the rest when it reopens after
    releasing these.
    """
    lost_told_max: int = 1_000
    """Maximum lost holds reported per keepalive. The rest follow once these are released."""
    drain_moves_max: int = 32
    """Maximum concurrent migrations from a draining node."""
    spill_moves_max: int = 32
    """Maximum concurrent migrations from a node that is spilling. Further victims wait, or are
    evicted if a write is waiting for capacity. Keep it below `node.jobs_max`, because the node
    fails jobs beyond that.
    """
    quotas: tuple[tuple[str, int], ...] = ()
    """Maximum slots per tenant. `*` applies to each tenant that is not listed."""
    purges_max: int = 10_000
    """Maximum purges kept on record."""
    housekeeping_items: int = 64
    """Batch size of background work (eviction, expiry, reconciliation) per step."""

    eviction: str = ADAPTIVE
    """Eviction policy. `adaptive` and `ttl` use a group's TTL, `adaptive` and `cost` its priority,
    `cost` its recompute cost.
    """
    placement: str = AFFINITY
    """Placement policy, which chooses the node for a new copy."""
    high: int = 990
    """High watermark, in thousandths of capacity: eviction starts above it."""
    low: int = 985
    """Low watermark, in thousandths of capacity: eviction stops at it. The default follows a lower
    `high`, 5 below it.
    """
    spill: bool = False
    """Move eviction victims to a shared store that has free space instead of dropping them. A
    server turns this on by default if any of its stores has `overflow`.
    """
    checks: bool = True
    """Check the invariants of each record after every step that changes it."""
    check_all_every: int = 0
    """Check the invariants of the whole state every N steps. 0 disables the periodic check."""
    weight_size: int = 1_000
    """`cost` policy: eviction score added per slot of a group."""
    weight_coldness: int = 1
    """`cost` policy: eviction score added per millisecond since the last use."""
    weight_recompute: int = 1_000
    """`cost` policy: eviction score subtracted per unit of `recompute_cost`."""
    weight_priority: int = 60_000
    """`cost` policy: eviction score subtracted per unit of `priority`."""
    weight_replicas: int = 1_000
    """`cost` policy: eviction score subtracted per replica."""
    balance_mib_per_s: int = 32
    """Read traffic above which a node that is busier than the others has chains replicated or
    moved. A read counts as at least 256 KiB, and shared-memory reads do not count. 0 disables
    balancing.
    """

    @property
    def weights(self) -> Weights:
        return Weights(
            self.weight_size,
            self.weight_coldness,
            0,
            self.weight_recompute,
            self.weight_priority,
            self.weight_replicas,
        )

    def __attrs_post_init__(self) -> None:
        """Raises ValueError for what would end a step much later, when room is short."""
        if self.high < self.low == fields(DirectoryConfig).low.default:
            object.__setattr__(self, "low", max(0, self.high - 5))
        Watermarks(self.high, self.low)
        for name, known in ((self.eviction, POLICIES), (self.placement, PLACEMENTS)):
            if name not in known:
                raise ValueError(f"unknown policy {name!r}: choose one of {', '.join(known)}")
