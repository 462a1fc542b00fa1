"""What a node knows: its limits, and the records of its copies, guards, byte work, jobs and links.

Records are treated as frozen: a change builds a new record and swaps it into the state's dicts, so
`NodeState.copy` copies dicts only. Times are absolute, in milliseconds of the caller's clock. There
is no other state anywhere in the machine.

    Copy --places--> Place --instance--> (tier, slots)      where the bytes are
    Guard, Work  --touch--> Place                           who touches them
    CopyJob --copy--> Copy                                  an order that takes more than one step
"""

from __future__ import annotations

from collections import OrderedDict
from enum import IntEnum
from typing import Final

from attrs import Factory, define

from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, GroupId, Key, Layout, NodeName, Peer, Reason, Runs, Tier
from pinfold.core.node.allocator import Slots, new_slots
from pinfold.core.orders import Fetch, Reserve
from pinfold.core.reports import Condition, Lasting, TierFill
from pinfold.core.requests import Write

SPEC_CHARS_MAX: Final = 2**20
"""How much of one part of an inventory, or of a store's list, may be Specs: a message has an
end.
"""


@define(frozen=True)
class TierRoom:
    """One local tier. Above `high_percent` of its slots the coldest copies go down a tier, until
    `low_percent`.

    `slab`: instances are named by slot; otherwise by copy id (files), and slots are only counted.
    """

    tier: Tier
    slots: int
    slab: bool = True
    high_percent: int = 98
    low_percent: int = 96
    header_slots: int = 0
    """Slots that each copy occupies in addition to its blocks."""


@define(frozen=True)
class NodeConfig:
    """Node configuration, in ms and slots (`ids.SLOT_BYTES`).

    A field's docstring is the description of its setting.
    """

    name: NodeName
    address: Peer
    directories: tuple[Peer, ...]
    """One per shard, in shard order."""
    tiers: tuple[TierRoom, ...]
    """Local tiers, fastest first."""
    stores: tuple[NodeName, ...] = ()
    group_slots: int = 8
    """The largest group, in slots."""
    tenant: str = ""
    """The only tenant whose groups enter DRAM, so that its clients may read shared memory. Empty:
    all tenants.
    """
    heartbeat_ms: int = 1_000
    """Interval between heartbeats to the directory."""
    inventory_ms: int = 60_000
    """Interval between full inventories, which the directory reconciles with its metadata."""
    register_ms: int = 200
    """Initial delay between registration attempts. Doubles with each attempt."""
    register_ms_max: int = 5_000
    """Longest delay between registration attempts."""
    promote: bool = True
    """Promote a copy that is read or prefetched from a slow tier. Colder copies are demoted to make
    space.
    """
    local_moves_max: int = 32
    """Maximum concurrent moves between local tiers. A moving copy occupies both tiers until the
    source is released.
    """
    move_retry_ms: int = 1_000
    """Delay after a failed move between local tiers."""
    fetch_chunk: int = 32
    """Maximum blocks per request when fetching a copy from another node."""
    fetch_bytes: int = 1 << 20
    """Maximum size of one fetch request, unless a single block is larger. Larger requests delay the
    source's other readers.
    """
    fetches_bytes_max: int = 8 << 20
    """Maximum bytes in flight from one source node. Further fetches wait."""
    fetch_timeout_ms: int = 1_000
    """Timeout of one fetch request."""
    fetch_retry_ms: int = 50
    """Delay before retrying a fetch request that was refused or could not be delivered."""
    fetch_tries_max: int = 10
    """Consecutive requests without a new block after which a fetch fails."""
    job_ms: int = 30_000
    """Deadline of a copy job whose order specifies none."""
    release_retry_ms: int = 200
    """Initial delay before retrying a failed release of storage. Doubles with each attempt."""
    release_retry_ms_max: int = 10_000
    """Longest delay between attempts to release storage."""
    guard_stuck_ms: int = 30_000
    """Age at which a guard (a reader's or writer's lock on a copy) is reported as stuck."""
    stuck_max: int = 32
    """Maximum stuck guards reported per heartbeat."""
    inventory_part: int = 512
    """Maximum entries per inventory message."""
    copies_max: int = 1_000_000
    """Maximum copies on the node."""
    owners: tuple[str, ...] = ("process:", "peer:")
    """Kinds of guard owner whose exit is reported to the node. Others get no guards, which would
    never be released.
    """
    guards_max: int = 1_024
    """Maximum open guards."""
    jobs_max: int = 64
    """Maximum concurrent copy jobs (transfers from other nodes, and to or from shared stores)."""
    reads_max: int = 256
    """Maximum concurrent read requests."""
    writes_max: int = 256
    """Maximum concurrent write requests."""
    request_blocks_max: int = 1_024
    """Maximum blocks in one read or write request."""
    read_back_ms: int = 100
    """Pause between two copies during background checksum verification."""
    scrub_ms: int = 86_400_000
    """Interval between scrubs, which verify all file-backed copies to detect corruption early. 0
    disables scrubbing.
    """
    unreadable_limit_ms: int = 300_000
    """How long all reads of a copy, or of its tier, may fail before the copy is declared lost and
    can be rewritten.
    """
    unheard_max: int = 4_096
    """Maximum unacknowledged reports repeated in a heartbeat. Older ones are left to the next
    inventory.
    """
    reads_told_max: int = 16_384
    """Maximum recently read copies reported per heartbeat. The least recently used are omitted."""
    failed_spills_max: int = 64
    """Number of failed spills remembered so that a duplicate order does not retry them."""
    host: str = ""
    """A label of this host. New chains prefer nodes with the writer's label. Empty: derived from
    the kernel's boot ID.
    """
    local_moves_bytes: int = 64 << 20
    """No further move between local tiers starts while this many bytes are moving."""
    block_bytes: int = 0
    """Deprecated, and without effect: a node takes blocks of any size."""

    @property
    def capacity(self) -> int:
        """Slots that the directory may reserve here: the sum over the tiers, less the node's
        reserve (rule 11).

        A group lives in one tier, so free space that is split between tiers may be unusable. The
        reserve is min(G, tier size) for each tier but the largest, with G = `group_slots`. If the
        directory has counted a group of g <= G slots and no local move runs, at least g + reserve
        slots are free. If the group fits no smaller tier, those have at most the reserve free, so
        the largest has g. Moves need no reserve, because an order waits for them (`admission.py`).
        Only slots that the directory no longer counts (deferred by guards, or quarantined) can take
        this space.
        """
        sizes = sorted(room.slots for room in self.tiers)
        return sum(sizes) - sum(min(self.group_slots, size) for size in sizes[:-1])


class Stage(IntEnum):
    """Where an instance is in its life. It is given to new guards in VERIFIED only."""

    FILLING = 0
    VERIFIED = 1
    SPARE = 2
    """Whole, in a file, and not read, because a faster place is. It has no slots; it goes when its
    room is wanted (rule 12).
    """
    RETIRING = 3
    """No new guards; released when the last one ends."""
    RELEASING = 4
    """`ReleaseInstance` was asked for; slots count until it is done."""


@define
class Place:
    """One instance of a copy.

    `slots` are counted in the allocator, also where the instance itself is a file.
    """

    instance: Instance
    slots: Runs
    stage: Stage


@define
class Ending:
    """The end of a write that waits for running stores or for its verification.

    `blocks`: those of the `Write` that it came with.
    """

    client: Peer
    token: str
    manifest: bytes
    blocks: tuple[int, ...] = ()


@define
class Copy:
    """One holding.

    `store` names the remote store of a spill's target or of an object being freed, "" for local
    copies.
    """

    id: CopyId
    spec: Spec
    condition: Condition
    places: tuple[Place, ...]
    """At most one per tier. COPY-2: at least one VERIFIED while the copy is."""
    manifest: bytes = b""
    """COPY-1: what all bytes were verified against; b"" before."""
    writer: Peer = Peer("")
    store: NodeName = NodeName("")
    stored: int = 0
    """Blocks that have been stored, as bits."""
    checksums: tuple[int, ...] = ()
    """One per block once known; () while nothing is known. BYTES-1: they hash to `manifest` when
    the copy is verified.
    """
    mapped: bool = False
    """A write guard was given: blocks may be there that never came as a `Write`; verification alone
    tells.
    """
    ending: Ending | None = None
    failed: Reason = Reason.NONE
    """Why its job or write ended; a failed copy is never tried again and stays until Free (why
    19).
    """
    uncertain: bool = False
    """A late writer can't be ruled out: slots go to quarantine."""
    wanted: bool = False
    """A Free was ordered: `Freed` is owed."""
    freed_in: int = 0
    """The term of the last `FreeObject`."""


@define
class Guard:
    """Somebody outside who touches bytes.

    Ends by `Let`, by the kernel's word or by withdrawal; never by time (rule 6).
    """

    guard: int
    copy: CopyId
    tier: Tier
    owner: str
    client: Peer
    token: str
    write: bool
    stay: bool
    since: int


class Kind(IntEnum):
    """Byte work, one per effect class."""

    STORE = 0
    VERIFY = 1
    LOAD = 2
    CLONE = 3
    RELEASE = 4
    LIST = 5


@define
class Work:
    """Byte work that runs.

    It is itself a guard on each place that it `touches`, until its completion arrives.
    """

    job: int
    kind: Kind
    copy: CopyId
    tier: Tier
    since: int
    touches: tuple[tuple[CopyId, Tier], ...] = ()
    client: Peer = Peer("")
    token: str = ""
    blocks: tuple[int, ...] = ()
    """STORE: what is written. LOAD: what was asked for."""
    checksums: tuple[int, ...] = ()
    loaded: tuple[int, ...] = ()
    """LOAD: what is read, which is all blocks while the checksums are not known."""
    store: NodeName = NodeName("")
    order: tuple[int, int, int, int] = (0, 0, 0, 0)
    """LIST: `(shard, term, incarnation, number)` of the scan order."""
    manifest: bytes = b""
    """STORE: the write ends with these blocks."""
    patient: bool = False
    """LOAD: a node fetches, which is no use of the group."""


@define
class CopyJob:
    """A fetch from a node, a clone from a store, or a spill to one."""

    copy: CopyId
    manifest: bytes
    deadline: int
    source_copy: CopyId
    source_address: Peer = Peer("")
    token: str = ""
    storing: int = 0
    """Blocks whose store runs, as bits."""
    asked: int = 0
    """Blocks of the `Read` that is out, as bits."""
    asked_bytes: int = 0
    ask_at: int = 0
    """When to ask again; 0: nothing is awaited from the peer. If nothing is `asked`, the fetch
    waits for others.
    """
    tries: int = 0


@define
class LocalMove:
    """A copy that has, or is getting, two places (rule 12)."""

    copy: CopyId
    source: Tier
    target: Tier
    extra: bool = False
    """Beside the `local_moves_max`: a spare takes over from bad bytes, or the node is to end."""
    slots: int = 0


@define
class Waiting:
    """An order that waits for local moves to free space, and the writes that have arrived for its
    copy.
    """

    order: Reserve | Fetch
    writes: tuple[Write, ...] = ()
    demand: int = 0
    """Slots that demotion should free for it in its preferred tier."""


@define
class Unreleased:
    """A release that failed: tried again `at`; 0 while it is being tried."""

    at: int
    tries: int


@define
class Link:
    """What the node knows of one shard's directory.

    FENCE-1: `(term, incarnation)` never falls, nor `number` within them.
    """

    shard: int
    peer: Peer
    term: int = 0
    incarnation: int = 0
    number: int = 0
    """The last order taken."""
    registered: bool = False
    register_at: int = 0
    register_tries: int = 0
    over: int = 0
    """The registration of another boot that ours is to replace, as the directory has told."""
    cluster: str = ""
    """Which cluster the directory has said that it is."""
    over_lives_ms: int = 0
    """Heard at this directory time or later, that other boot lives; 0: its lease was over when we
    first asked.
    """
    heartbeat_at: int = 0
    inventory_at: int = 0
    snapshot: int = 0


@define
class NodeState:
    """All of it.

    Dicts keep the order in which things came; nothing that leaves depends on any other order
    (DET-1).
    """

    links: dict[int, Link]
    slots: dict[Tier, Slots]
    warmth: dict[Tier, OrderedDict[CopyId, None]]
    """Per tier, the copies with a VERIFIED place there, coldest first. An order and no counter:
    nothing grows for ever.
    """
    spares: dict[Tier, OrderedDict[CopyId, None]]
    """Per file tier, the copies with a SPARE place there, in the order in which they go."""
    copies: dict[CopyId, Copy]
    guards: dict[int, Guard]
    grants: dict[tuple[Peer, str], int]
    """`(client, token)` of an `Acquire` -> the live guard that it got, so that a repeated one gets
    no second.
    """
    works: dict[int, Work]
    touched: dict[tuple[CopyId, Tier], int]
    """How many guards and running works touch a place (USE-1: `invariants.guards_are_recounted`);
    no entry for none.
    """
    jobs: dict[CopyId, CopyJob]
    tokens: dict[str, CopyId]
    """Token of a fetch's `Read` -> its job."""
    moves: dict[CopyId, LocalMove]
    pressed: dict[Tier, bool]
    """Tiers that were above their high watermark and are not yet at the low one."""
    unreleased: dict[tuple[CopyId, Tier], Unreleased]
    quarantine: dict[CopyId, tuple[tuple[Tier, Runs], ...]]
    failed_spills: dict[CopyId, Reason]
    short: dict[Tier, int]
    """Slots for which a tier's medium has shown that it has no room (`core/node/tiering.py`); no
    entry for none.
    """
    unreadable: dict[CopyId | Tier, int]
    """Copies and tiers of which no read has succeeded since then, though some were tried."""
    uncompared: dict[CopyId, bool]
    """Copies that are read back one by one. False: of before the start, and not if somebody else
    has read them since.
    """
    unheard: dict[CopyId, Lasting]
    """The last fact about each copy that no directory has confirmed: each heartbeat repeats it."""
    reads: dict[CopyId, int]
    """How often clients have read each copy since the last heartbeat, in the order of last use."""
    next_number: int = 1
    """For byte work, guards and fetch tokens."""
    move_again_at: int = 0
    unwritten: list[CopyId] | None = None
    """Once the node is asked to end: copies that are in memory alone and may still be written to a
    file, the hottest last.
    """
    read_back_at: int = 0
    scrub_at: int = 0
    started: bool = False
    fenced: bool = False
    waiting: dict[CopyId, Waiting] = Factory(dict[CopyId, Waiting])
    """The admission queue, oldest first."""
    promotions: dict[CopyId, tuple[Tier, int]] = Factory(dict[CopyId, tuple[Tier, int]])
    """Queued promotions, oldest first: the target tier and the size in slots."""
    withdrawn: tuple[Tier, ...] = ()
    """Tiers whose device is lost."""
    shared_reads: dict[CopyId, int] = Factory(dict[CopyId, int])
    """The part of `reads` that used shared memory."""

    def copy(self) -> NodeState:
        """An independent state: dicts are copied, records are shared because nobody changes one."""
        return NodeState(
            dict(self.links),
            dict(self.slots),
            {tier: order.copy() for tier, order in self.warmth.items()},
            {tier: order.copy() for tier, order in self.spares.items()},
            dict(self.copies),
            dict(self.guards),
            dict(self.grants),
            dict(self.works),
            dict(self.touched),
            dict(self.jobs),
            dict(self.tokens),
            dict(self.moves),
            dict(self.pressed),
            dict(self.unreleased),
            dict(self.quarantine),
            dict(self.failed_spills),
            dict(self.short),
            dict(self.unreadable),
            dict(self.uncompared),
            dict(self.unheard),
            dict(self.reads),
            self.next_number,
            self.move_again_at,
            None if self.unwritten is None else list(self.unwritten),
            self.read_back_at,
            self.scrub_at,
            self.started,
            self.fenced,
            dict(self.waiting),
            dict(self.promotions),
            self.withdrawn,
            dict(self.shared_reads),
        )


NO_SPEC = Spec(GroupId(b""), Key("", "", "", Layout(), "", 0), ())
"""Of an object that is only being freed: nobody needs to know what it was."""


def new_state(config: NodeConfig) -> NodeState:
    """A node that has seen nothing yet."""
    return NodeState(
        links={shard: Link(shard, peer) for shard, peer in enumerate(config.directories)},
        slots={room.tier: new_slots(room.slots) for room in config.tiers},
        warmth={room.tier: OrderedDict() for room in config.tiers},
        spares={room.tier: OrderedDict() for room in config.tiers if not room.slab},
        copies={},
        guards={},
        grants={},
        works={},
        touched={},
        jobs={},
        tokens={},
        moves={},
        pressed={room.tier: False for room in config.tiers},
        unreleased={},
        quarantine={},
        failed_spills={},
        short={},
        unreadable={},
        uncompared={},
        unheard={},
        reads={},
    )


def fills(state: NodeState) -> tuple[TierFill, ...]:
    """The fill of each local tier, fastest first."""
    short = state.short | {tier: state.slots[tier].capacity for tier in state.withdrawn}
    return tuple(
        TierFill(tier, slots.capacity, slots.used, slots.quarantined, short.get(tier, 0))
        for tier, slots in state.slots.items()
    )


def place_of(copy: Copy, tier: Tier) -> Place | None:
    """The copy's place in `tier`."""
    for place in copy.places:
        if place.instance.tier == tier:
            return place
    return None


def readable_place(copy: Copy, config: NodeConfig) -> Place | None:
    """The fastest VERIFIED place."""
    for room in config.tiers:
        place = place_of(copy, room.tier)
        if place is not None and place.stage is Stage.VERIFIED:
            return place
    return None


def spare_of(copy: Copy) -> Place | None:
    """The copy's spare place, if it has one."""
    return next((place for place in copy.places if place.stage is Stage.SPARE), None)


def mask_of(blocks: tuple[int, ...]) -> int:
    """Block indices as bits."""
    mask = 0
    for block in blocks:
        mask |= 1 << block
    return mask
