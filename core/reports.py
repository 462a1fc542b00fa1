"""What a node tells the directory. Reports carry the incarnation and state facts that stay true (rule 7).

A node has no session: facts may be repeated, reordered and lost. Heartbeats repeat them until they are confirmed; `Inventory`
repairs the rest (rule 8).
"""

from __future__ import annotations

from enum import IntEnum

from attrs import define

from .commands import Spec
from .ids import CopyId, NodeName, Peer, Reason, Tier
from .plain import added


@define
class TierFill:
    """One tier of one node, in slots. `quarantined` counts slots whose late writer can't be ruled out, `short`
    those for which its medium has shown that it has no room, though it was said to have."""

    tier: Tier
    capacity: int
    used: int = 0
    quarantined: int = 0
    short: int = 0
    overhead: int = added(0)
    """Slots occupied by file headers, in addition to `used`."""


@define
class Register:
    """`boot` is one life of the node's memory; the directory answers `Registered` with an incarnation, idempotent by boot.

    `capacity` is what the directory may reserve, in slots: the sum over `tiers`, less the slack that local moves need, and that
    lets every group lie in one tier (`NodeConfig.capacity`). `stores` are the remote stores it can reach.
    """

    node: NodeName
    boot: str
    address: Peer
    capacity: int
    tiers: tuple[TierFill, ...] = ()
    stores: tuple[NodeName, ...] = ()
    group_slots: int = 0
    """The largest group that it takes, in slots; 0: any that fits `capacity`."""
    over: int = 0
    """The incarnation of another boot that this one means to replace; 0: it knows of none (`NameTaken` tells)."""
    cluster: str = ""
    """The cluster whose mark its folders bear; "": nobody has told it yet (`OtherCluster` does)."""
    copies_max: int = added(0)
    """The most copies that the node takes; 0: any number."""
    host: str = added("")


@define
class Heartbeat:
    """I am alive; `term` and `number` are the last order taken. `stuck` names overlong guards and work, and failed releases."""

    node: NodeName
    incarnation: int
    term: int
    number: int
    tiers: tuple[TierFill, ...] = ()
    stuck: tuple[str, ...] = ()
    address: Peer = Peer("")
    """Where the sender can be told that it has been replaced; "" means the address on record."""
    peers: tuple[tuple[NodeName, int], ...] = ()
    """Registrations of other nodes that own guards here; each heartbeat is answered with a `PeerGone` for each that is over."""
    last: bool = False
    """The process ends: its lease is over with this word, and its name is free."""
    facts: tuple[Lasting, ...] = ()
    """Told before, and not confirmed by a `HeartbeatSeen`."""
    reads: tuple[tuple[CopyId, int], ...] = ()
    """What clients have read since the last heartbeat and how often, in the order of last use. A hint for eviction."""


class Condition(IntEnum):
    """What a node has of a copy."""

    RESERVED = 0
    """Space taken, bytes not all there or not verified."""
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
    """What the copy is: told when the directory has asked, because it does not know."""


@define
class Inventory:
    """All copies at the node when its last order taken was `(term, number)`, in the order of their ids; sent in `parts` pieces of
    one `snapshot`."""

    node: NodeName
    incarnation: int
    term: int
    number: int
    snapshot: int
    part: int
    parts: int
    entries: tuple[InventoryEntry, ...]


# ---- facts ---------------------------------------------------------------------------------------------------


@define
class Sealed:
    """The writer has ended and all bytes were verified; the copy's manifest hash is `manifest`."""

    copy: CopyId
    manifest: bytes


@define
class CopyDone:
    """A copy job (move target or replica) is complete and verified against the order's manifest hash."""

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
    """A verified copy's bytes are lost or corrupt; the node has let them go."""

    copy: CopyId
    reason: Reason


@define
class TierChanged:
    """The copy's readable instance is now in `tier` (a hint)."""

    copy: CopyId
    tier: Tier


@define
class StoreScanned:
    """All objects of a store, as seen by its steward after order `(term, number)` (the scan order). `objects` are copy ids."""

    store: NodeName
    term: int
    number: int
    objects: tuple[CopyId, ...]
    found: tuple[InventoryEntry, ...] = ()
    """Those that were sought by name and are whole, with what they say of themselves."""
    part: int = 0
    parts: int = 1
    """A message has an end. Each part is a report of its own."""


Lasting = Sealed | CopyDone | CopyFailed | Freed | CopyLost
"""Facts that a node repeats until they are confirmed. A tier is a hint, and a scan is ordered again."""
Fact = Lasting | TierChanged | StoreScanned


@define
class Report:
    """Facts from one node, in the order in which they became true."""

    node: NodeName
    incarnation: int
    facts: tuple[Fact, ...]


NodeReport = Register | Heartbeat | Inventory | Report
