"""Messages from nodes to the directory. Reports carry the incarnation and state facts that stay
true (rule 7).

Nodes have no session, so reports may be duplicated, reordered or lost. Heartbeats repeat them until
they are acknowledged, and `Inventory` repairs the rest (rule 8).
"""

from __future__ import annotations

from enum import IntEnum

from attrs import define

from pinfold.core.commands import Spec
from pinfold.core.ids import CopyId, NodeName, Peer, Reason, Tier
from pinfold.core.plain import added


@define
class TierFill:
    """Usage of one tier, in slots.

    `quarantined` slots may still be written by a late writer. `short` is configured capacity that
    the medium could not provide.
    """

    tier: Tier
    capacity: int
    used: int = 0
    quarantined: int = 0
    short: int = 0
    overhead: int = added(0)
    """Slots occupied by file headers, in addition to `used`."""


@define
class Register:
    """Register the node process `boot`. The directory returns `Registered` with an incarnation.
    Idempotent per `boot`.

    `capacity` is the number of slots that the directory may reserve (`NodeConfig.capacity`): the
    sum of `tiers`, less headroom for local moves and for fitting each group in one tier. `stores`
    are the shared stores that the node can reach.
    """

    node: NodeName
    boot: str
    address: Peer
    capacity: int
    tiers: tuple[TierFill, ...] = ()
    stores: tuple[NodeName, ...] = ()
    group_slots: int = 0
    """Maximum group size in slots, or 0 for any that fits `capacity`."""
    over: int = 0
    """The incarnation to replace, as learned from `NameTaken`, or 0."""
    cluster: str = ""
    """The cluster ID in the node's ownership markers, or "" before `OtherCluster` has supplied
    it.
    """
    copies_max: int = added(0)
    """The most copies that the node takes; 0: any number."""
    host: str = added("")


class Part(IntEnum):
    """What a symptom is about."""

    INBOUND = 0
    """The directory's messages do not reach the node."""
    LATENCY = 1
    DISK = 2
    STORE = 3
    PEER = 4


@define
class Symptom:
    """A partial failure that a node observes.

    `subject` is the shared store or the other node, if there is one.
    """

    part: Part
    subject: str
    detail: str


@define
class Heartbeat:
    """Renew the lease.

    `term` and `number` identify the last order. `stuck` lists overdue guards and I/O, and failed
    releases.
    """

    node: NodeName
    incarnation: int
    term: int
    number: int
    tiers: tuple[TierFill, ...] = ()
    stuck: tuple[str, ...] = ()
    address: Peer = Peer("")
    """Where to notify the sender if it has been replaced; "" means the registered address."""
    peers: tuple[tuple[NodeName, int], ...] = ()
    """Registrations of other nodes that own guards here; each heartbeat is answered with a
    `PeerGone` for each that is over.
    """
    last: bool = False
    """The process is exiting: end its lease and free its name."""
    facts: tuple[Lasting, ...] = ()
    """Earlier reports that no `HeartbeatSeen` has acknowledged."""
    reads: tuple[tuple[CopyId, int], ...] = ()
    """Read counts per copy since the last heartbeat, in order of last use. A hint for eviction."""
    symptoms: tuple[Symptom, ...] = added(())
    listing: tuple[NodeName, ...] = added(())
    """Shared stores whose scan is still running."""
    demands: tuple[tuple[str, int, int], ...] = added(())
    """Per tenant, since the last heartbeat: the millionths of its read limit that it could use
    here, and its throttled reads.
    """
    shared: tuple[int, ...] = added(())
    """How many of each count in `reads` were shared-memory reads; empty if none were."""


class Condition(IntEnum):
    """The state of a copy on its node."""

    RESERVED = 0
    """Space is allocated, but the data is incomplete or unverified."""
    VERIFIED = 1
    """All bytes verified against the manifest hash that is reported with it."""
    FREEING = 2
    """Being released, after a Free or because its bytes were lost; guards may still delay that."""


@define
class InventoryEntry:
    copy: CopyId
    condition: Condition
    manifest: bytes
    tier: Tier
    slots: int
    spec: Spec | None = None
    """The copy's spec, included when the directory has requested it."""


@define
class Inventory:
    """All copies at the node when its last order taken was `(term, number)`, in the order of their
    ids; sent in `parts` pieces of one `snapshot`.
    """

    node: NodeName
    incarnation: int
    term: int
    number: int
    snapshot: int
    part: int
    parts: int
    entries: tuple[InventoryEntry, ...]
    page: bool = added(False)
    """Only the copies that an `Identify` listed. It says nothing about others."""


# ---- facts


@define
class Sealed:
    """The writer has ended and all bytes were verified; the copy's manifest hash is `manifest`."""

    copy: CopyId
    manifest: bytes


@define
class CopyDone:
    """A copy job (move target or replica) is complete and verified against the order's manifest
    hash.
    """

    copy: CopyId
    manifest: bytes


@define
class CopyFailed:
    """A copy job or a write has ended without success; it is never tried again under this id."""

    copy: CopyId
    reason: Reason


@define
class Freed:
    """The copy's bytes are gone and its slots may be reused."""

    copy: CopyId


@define
class CopyLost:
    """A verified copy was lost or corrupt, and the node has released it."""

    copy: CopyId
    reason: Reason


@define
class TierChanged:
    """The copy's readable instance is now in `tier` (a hint)."""

    copy: CopyId
    tier: Tier


@define
class StoreScanned:
    """The objects of a store, as seen by its steward after order `(term, number)` (the scan order).
    `objects` are copy ids.
    """

    store: NodeName
    term: int
    number: int
    objects: tuple[CopyId, ...]
    found: tuple[InventoryEntry, ...] = ()
    """The intact objects among those sought by name, with their headers."""
    part: int = 0
    parts: int = 1
    """Number of reports that the scan is split into, to bound message size."""
    page: int = added(0)
    """The page that `objects` covers: the requested one, 1 if the steward had to start again, or 0
    for the whole store.
    """
    more: bool = added(False)
    """Further pages follow."""


Lasting = Sealed | CopyDone | CopyFailed | Freed | CopyLost
"""Facts that a node repeats until they are confirmed. A tier is a hint, and a scan is ordered
again.
"""
Fact = Lasting | TierChanged | StoreScanned


@define
class Report:
    """Facts from one node, in the order in which they became true."""

    node: NodeName
    incarnation: int
    facts: tuple[Fact, ...]


NodeReport = Register | Heartbeat | Inventory | Report
