"""Events: the inputs of the state machines.

An event is a received message or a local occurrence: a clock `Tick`, the completion of a storage
I/O effect (`core/effects.py`), a process exit, or an application call to the client. Local events
are named in the past tense.
"""

from __future__ import annotations

from attrs import define

from pinfold.core import answers, commands, orders, reports, requests
from pinfold.core.ids import CopyId, GroupId, NodeName, Peer, Reason, Tier
from pinfold.core.requests import Payload


@define
class Tick:
    """A timer event. Early and late ticks are harmless."""


@define
class BlocksStored:
    """The `StoreBlocks` operation with this `job` number has completed."""

    job: int
    copy: CopyId


@define
class InstanceVerified:
    """`VerifyInstance` has completed, and `manifest` is the hash of the stored data.

    Durable tiers have published the instance.
    """

    job: int
    copy: CopyId
    manifest: bytes


@define
class BlocksLoaded:
    """`LoadBlocks` has read and checksummed the blocks."""

    job: int
    copy: CopyId
    checksums: tuple[int, ...]
    data: Payload = ()
    sealed_checksums: tuple[int, ...] = ()
    """For a run in a shared store, the checksums of all its blocks, from its metadata."""


@define
class InstanceCloned:
    """`CloneInstance` has created and verified the new instance.

    `manifest` is the hash of the data that was written.
    """

    job: int
    copy: CopyId
    manifest: bytes
    checksums: tuple[int, ...] = ()
    """The checksum of each block, if the source is a shared store. If empty, the node loads the
    whole group for each read, until a read has computed the checksums.
    """


@define
class InstanceReleased:
    """`ReleaseInstance` has completed: the slots are free, or the object is deleted."""

    job: int
    copy: CopyId


@define
class StoreListed:
    """`ListStore` has completed and found these objects."""

    job: int
    store: NodeName
    objects: tuple[CopyId, ...]
    found: tuple[reports.InventoryEntry, ...] = ()
    """The intact objects among those that `ListStore.sought` asked for."""
    page: int = 0
    more: bool = False
    """True if further pages follow. `page` has the same meaning as in `StoreScanned`."""
    uploads: tuple[CopyId, ...] = ()
    leftovers: tuple[reports.Leftover, ...] = ()


@define
class WorkFailed:
    """The storage operation with this `job` number has failed.

    `reason` is FAILED, CORRUPT, LOST (the data does not exist) or NO_SPACE. It is CANCELLED, with
    `is_at_limit`, if the operation was dropped because it had waited longer than its caller.
    """

    job: int
    copy: CopyId
    reason: Reason
    detail: str = ""
    is_at_limit: bool = False
    """Whether the process lacked a descriptor, a thread or memory, so the tier is not at fault."""


Completion = (
    BlocksStored
    | InstanceVerified
    | BlocksLoaded
    | InstanceCloned
    | InstanceReleased
    | StoreListed
    | WorkFailed
)


@define
class ProcessExited:
    """A process has exited and its device operations have completed, so the node can release the
    guards of that process.
    """

    owner: str


@define
class RegistrationWithdrawn:
    """A peer can no longer access this node's memory directly, because its memory registration was
    withdrawn. The node releases the guards of that peer.
    """

    owner: str


@define
class WriterUncertain:
    """A delayed write may still reach the slots of `copy`.

    Once released, the slots are quarantined until `QuarantineLifted`.
    """

    copy: CopyId


@define
class QuarantineLifted:
    """No writer can reach the quarantined slots of `copy` any more."""

    copy: CopyId


@define
class InstanceFound:
    """The node's scan of its SSD found the complete file of a copy.

    This event occurs before the node registers, or later for a file that was reported as
    `InstanceUnread`. If `compared` is false, only the header was read, and the data is verified on
    first read.
    """

    copy: CopyId
    spec: commands.Spec
    manifest: bytes
    tier: Tier
    compared: bool = True
    checksums: tuple[int, ...] = ()
    """The checksum of each block. If empty, the node loads the whole group for each read, until a
    read has computed the checksums.
    """


@define
class TierWithdrawn:
    """A tier and its contents are lost until this process exits."""

    tier: Tier


@define
class WritabilityChanged:
    """The SSD tier has begun to refuse writes and deletions, or accepts them again."""

    tier: Tier
    is_writable: bool


@define
class EndAsked:
    """Shutdown was requested. Data held only in memory is flushed to disk first."""


@define
class FlushRetryDue:
    """A shutdown's flush has ended with copies that the disk may yet take."""


@define
class InstanceUnread:
    """The startup recovery scan could not read an instance, which may still be intact."""

    copy: CopyId
    tier: Tier
    is_lost: bool = False
    """True in a second event, once a retry has found the instance corrupt or missing."""


LocalFact = (
    ProcessExited
    | RegistrationWithdrawn
    | WriterUncertain
    | QuarantineLifted
    | InstanceFound
    | InstanceUnread
    | EndAsked
    | FlushRetryDue
    | TierWithdrawn
    | WritabilityChanged
)


@define
class PeerUnreachable:
    """The transport cannot reach `peer`. This is a hint for retries, not proof of failure."""

    peer: Peer


@define
class PeerReturned:
    """A previously unreachable `peer` has completed a handshake. This is only a hint for
    retries.
    """

    peer: Peer


@define
class ForTenant:
    """A message from a client that is restricted to `tenant`.

    Other tenants' groups are invisible, and session names are per tenant. The receiving event loop
    adds this wrapper; a client cannot send it.
    """

    tenant: str
    event: commands.Command | commands.SessionCall | commands.Query


@define
class UsageSaved:
    """An earlier directory has saved this order of use, which ranks the groups adopted from now on.

    `Directory.capture_usage` builds it. It is only a hint for eviction, and no peer can send it.
    """

    revision: int
    """The revision at that time. Content that was written later counts as more recently used."""
    uses: tuple[tuple[GroupId, int], ...]
    """Each group with its number of uses, least recently used first."""


DirectoryEvent = (
    Tick
    | commands.Command
    | commands.SessionCall
    | commands.Query
    | reports.NodeReport
    | ForTenant
    | UsageSaved
)
NodeEvent = (
    Tick
    | orders.Order
    | orders.DirectoryNotice
    | requests.NodeRequest
    | requests.HaveRead
    | requests.Blocks
    | requests.NodeRefused
    | Completion
    | LocalFact
    | PeerUnreachable
)
ClientMessage = answers.DirectoryAnswer | requests.NodeAnswer

Message = (
    commands.Command
    | commands.SessionCall
    | commands.Query
    | reports.NodeReport
    | orders.Order
    | orders.DirectoryNotice
    | requests.NodeRequest
    | requests.HaveRead
    | requests.NodeAnswer
    | answers.DirectoryAnswer
)
"""All messages exchanged between state machines."""
