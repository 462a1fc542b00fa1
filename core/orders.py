"""Messages from the directory to nodes.

An `Order` is fenced by `(term, incarnation, number)`: at the point of effect, the node drops any
order that is not newer than the last (see Fencing in protocol.md). The other messages respond to a
node's reports.
"""

from __future__ import annotations

from attrs import define

from pinfold.core.commands import Spec
from pinfold.core.ids import CopyId, NodeName, Peer, Tier
from pinfold.core.limits import TenantLimits
from pinfold.core.plain import added_field
from pinfold.core.reports import Lasting


@define
class Reserve:
    """Allocate slots for a copy that `writer` (a client address) will write."""

    copy: CopyId
    spec: Spec
    tier: Tier
    writer: Peer


@define
class Fetch:
    """Create `copy` on this node by fetching `source_copy` from the node or store `source`.

    The new copy is a migration target or a replica. Verify it against `manifest`, and report
    `CopyDone` or `CopyFailed`. `source_address` is the peer to read from, or "" if the source is a
    shared store.
    """

    copy: CopyId
    spec: Spec
    manifest: bytes
    source_copy: CopyId
    source: NodeName
    source_address: Peer
    tier: Tier
    deadline_ms: int


@define
class Spill:
    """Write this node's `source_copy` to the shared store `store`, as the object `copy`.

    Verify the object, and report `CopyDone` or `CopyFailed`.
    """

    copy: CopyId
    spec: Spec
    manifest: bytes
    source_copy: CopyId
    store: NodeName
    deadline_ms: int


@define
class Free:
    """Delete a copy.

    Stop its copy job, refuse new guards, and report `Freed` once the last guard has ended. For an
    unknown copy, report `Freed` immediately.
    """

    copy: CopyId


@define
class FreeObject:
    """Delete the object of `copy` from a shared store, and report `Freed`. Sent to the steward."""

    copy: CopyId
    store: NodeName


@define
class Scan:
    """List the objects of a shared store. Sent to the store's steward.

    Report `StoreScanned` with this order's number. Also look up and describe each object in
    `sought`, which the last listing lacked or the directory does not know.
    """

    store: NodeName
    sought: tuple[CopyId, ...] = ()
    adopting: bool = added_field(False)
    """True if the directory may adopt the listed objects. The node must then first fence off the
    `FreeObject` orders of earlier terms.
    """
    page: int = added_field(0)
    """The page to list. 1 starts a paged listing, and later orders repeat a page or request the
    next. 0 requests all objects.
    """


@define
class Identify:
    """Send an inventory with the specs of these copies, which the directory has no record of."""

    copies: tuple[CopyId, ...]
    page: bool = added_field(False)
    """If true, the inventory lists only `copies`."""


Instruction = Reserve | Fetch | Spill | Free | FreeObject | Scan | Identify


@define
class Order:
    shard: int
    term: int
    incarnation: int
    number: int
    body: Instruction


@define
class Registered:
    """The directory has registered the node process `boot` as `incarnation`.

    The node must send a full inventory next, and renew its lease within `lease_ms`.
    """

    shard: int
    term: int
    node: NodeName
    boot: str
    incarnation: int
    lease_ms: int


@define
class NameTaken:
    """Another process holds the name `node` as `incarnation`.

    A recipient that was registered has been replaced and must stop. Otherwise it registers again
    with this incarnation in `over`, which succeeds when the holder's lease expires. If the holder
    sends a message after the end of the lease that it had at the first attempt, the recipient must
    stop.
    """

    shard: int
    term: int
    node: NodeName
    boot: str
    incarnation: int
    holder: Peer = Peer("")
    """The address of the process that holds the name, or "" if its lease has expired."""
    heard_ms: int = 0
    """Directory time of the holder's last message."""
    lease_ms: int = 0
    left_ms: int = 0
    """Time until the holder's lease expires unless it is renewed."""


@define
class OtherCluster:
    """The node's `Register` lacked a cluster ID, or had one other than `cluster`.

    The I/O layer must check the ownership markers of the node's folders before delivering this. The
    node then registers again with this cluster ID.

    `marked` lists the locations (the node's name for its disk, and its stores) that had a marker,
    so a missing one means an unmounted disk. `used` lists those that were in use before, with or
    without a marker.
    """

    shard: int
    term: int
    node: NodeName
    boot: str
    cluster: str
    marked: tuple[NodeName, ...] = ()
    used: tuple[NodeName, ...] = ()


@define
class HeartbeatSeen:
    """The directory has received a heartbeat and renewed the node's lease.

    `inventory` requests a full inventory, in a new term or to repair a discrepancy. `heard`
    acknowledges the heartbeat's facts.
    """

    shard: int
    term: int
    incarnation: int
    inventory: bool
    heard: tuple[Lasting, ...] = ()
    limits: tuple[TenantLimits, ...] = added_field(())
    shares: tuple[tuple[str, int], ...] = added_field(())
    """The node's share of each tenant's read limit, in millionths. `*` applies to unlisted
    tenants.
    """


@define
class RegisterAgain:
    """The node must register again.

    Either its lease has expired (the same process may still register), or the directory does not
    know `incarnation`.
    """

    shard: int
    term: int
    incarnation: int


@define
class FencedOff:
    """The registration of `boot` has replaced `incarnation`.

    A node with a different `boot` must stop. A node with this `boot` has missed its newer
    incarnation and must register again.
    """

    shard: int
    term: int
    incarnation: int
    boot: str = ""


@define
class PeerGone:
    """`incarnation` of `node` has ended. Release the guards that it owned."""

    shard: int
    term: int
    node: NodeName
    incarnation: int


@define
class Prefetch:
    """These copies will be read soon, in this order.

    This is only a hint, so it is neither fenced nor resent.
    """

    shard: int
    copies: tuple[CopyId, ...]


DirectoryNotice = (
    Registered
    | NameTaken
    | OtherCluster
    | HeartbeatSeen
    | RegisterAgain
    | FencedOff
    | PeerGone
    | Prefetch
)
