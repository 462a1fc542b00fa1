"""Messages from the directory to nodes.

An `Order` is fenced by `(term, incarnation, number)`: at the point of effect, the node drops any
order that is not newer than the last (rule 7). The other messages respond to its reports.
"""

from __future__ import annotations

from attrs import define

from pinfold.core.commands import Spec
from pinfold.core.ids import CopyId, NodeName, Peer, Tier
from pinfold.core.limits import TenantLimits
from pinfold.core.plain import added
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
    """Make `copy` (a move target or replica) here from `source_copy` at node or store `source`;
    verify against `manifest`.

    Report `CopyDone` or `CopyFailed`. `source_address` is the peer to ask; "" when the source is a
    store.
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
    """Make `copy` as an object in `store` from your own `source_copy`; verify; report `CopyDone` or
    `CopyFailed`.
    """

    copy: CopyId
    spec: Spec
    manifest: bytes
    source_copy: CopyId
    store: NodeName
    deadline_ms: int


@define
class Free:
    """Delete a copy: stop its job, refuse new guards, and report `Freed` after the last guard
    (immediately if unknown).
    """

    copy: CopyId


@define
class FreeObject:
    """As steward of `store`: delete the object of `copy` and report `Freed`."""

    copy: CopyId
    store: NodeName


@define
class Scan:
    """As steward of `store`: list its objects and report `StoreScanned` with this order's number.

    Also look up and describe each of `sought`, which the last listing lacked or the directory does
    not know.
    """

    store: NodeName
    sought: tuple[CopyId, ...] = ()
    adopting: bool = added(False)
    """The directory may adopt what is listed, so first fence off the `FreeObject` orders of earlier
    terms.
    """
    page: int = added(0)
    """1 starts a paged listing; the following orders repeat a page or request the next. 0 requests
    all objects.
    """


@define
class Identify:
    """Send an inventory with the specs of these copies, which the directory has no record of."""

    copies: tuple[CopyId, ...]
    page: bool = added(False)
    """List no other copies."""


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
    """The registration of `boot` is incarnation `incarnation`; renew within `lease_ms`.

    Send a full inventory next.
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
    is still heard from after the lease that it had at the first attempt, the recipient must stop.
    """

    shard: int
    term: int
    node: NodeName
    boot: str
    incarnation: int
    holder: Peer = Peer("")
    """The holder's address, or "" if its lease has expired."""
    heard_ms: int = 0
    """Directory time of the holder's last message."""
    lease_ms: int = 0
    left_ms: int = 0
    """Time until the holder's lease expires unless it is renewed."""


@define
class OtherCluster:
    """The registration named no cluster, or not `cluster`.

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
    """Renewed.

    `inventory` asks for a full one (a new term, or something to repair). `heard` confirms the
    heartbeat's facts.
    """

    shard: int
    term: int
    incarnation: int
    inventory: bool
    heard: tuple[Lasting, ...] = ()
    limits: tuple[TenantLimits, ...] = added(())
    shares: tuple[tuple[str, int], ...] = added(())
    """The node's part of each tenant's read limit, in millionths. `*` applies to unlisted
    tenants.
    """


@define
class RegisterAgain:
    """The node's lease has expired (the same process may register again), or the directory does not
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
    """These copies will be read soon, in this order. A hint, so it is neither fenced nor
    repeated.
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
