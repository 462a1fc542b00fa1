"""Events: the inputs of the state machines.

An event is a received message or a local occurrence: a clock `Tick`, the completion of a storage
I/O effect (`core/effects.py`), a process exit, or an application call to the client. Local events
are named in the past tense.
"""

from __future__ import annotations

from attrs import define

from pinfold.core import answers, commands, orders, reports, requests
from pinfold.core.ids import CopyId, NodeName, Peer, Reason, Tier
from pinfold.core.requests import Payload


@define
class Tick:
    """Time has passed; early and late ones are harmless (rule 10)."""


# ---- completions of byte work at a node (twins of the effects of the same stem)


@define
class BlocksStored:
    """`StoreBlocks` with this `job` is done."""

    job: int
    copy: CopyId


@define
class InstanceVerified:
    """`VerifyInstance` is done: `manifest` is the hash of the stored data.

    Durable tiers have published it.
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


@define
class InstanceCloned:
    """`CloneInstance` has made and verified the new instance; `manifest` is the hash over what was
    written.
    """

    job: int
    copy: CopyId
    manifest: bytes
    checksums: tuple[int, ...] = ()
    """Of each block, if the source is a shared store. Without them, the first reads each load the
    whole group.
    """


@define
class InstanceReleased:
    """`ReleaseInstance` is done: slots or object are free."""

    job: int
    copy: CopyId


@define
class StoreListed:
    """`ListStore` has seen these objects."""

    job: int
    store: NodeName
    objects: tuple[CopyId, ...]
    found: tuple[reports.InventoryEntry, ...] = ()
    """The intact objects among those in `sought`."""
    page: int = 0
    more: bool = False
    """As in `StoreScanned`."""


@define
class WorkFailed:
    """The work with this `job` has ended without success.

    `reason`: FAILED, CORRUPT, LOST (no such bytes) or NO_SPACE.
    """

    job: int
    copy: CopyId
    reason: Reason
    detail: str = ""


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
    """A process has exited and its device operations have completed. Its guards are released."""

    owner: str


@define
class RegistrationWithdrawn:
    """A peer's memory registration is withdrawn: guards owned by it end."""

    owner: str


@define
class WriterUncertain:
    """A late writer to these slots can't be ruled out: they are quarantined until
    `QuarantineLifted`.
    """

    copy: CopyId


@define
class QuarantineLifted:
    """No writer can reach the quarantined slots of `copy` any more."""

    copy: CopyId


@define
class InstanceFound:
    """A recovery scan found a published SSD instance, before registration or after an earlier
    `InstanceUnread`. If `compared` is false, only the header was read, and the data is verified on
    first read.
    """

    copy: CopyId
    spec: commands.Spec
    manifest: bytes
    tier: Tier
    compared: bool = True
    checksums: tuple[int, ...] = ()
    """Of each block. Without them, the first reads each load the whole group."""


@define
class TierWithdrawn:
    """A tier is lost with its contents for the rest of this process."""

    tier: Tier


@define
class EndAsked:
    """Shutdown was requested. Data held only in memory is flushed to disk first (rule 12)."""


@define
class InstanceUnread:
    """The recovery scan before registration could not read an instance, which may still be
    intact.
    """

    copy: CopyId
    tier: Tier


LocalFact = (
    ProcessExited
    | RegistrationWithdrawn
    | WriterUncertain
    | QuarantineLifted
    | InstanceFound
    | InstanceUnread
    | EndAsked
    | TierWithdrawn
)


@define
class PeerUnreachable:
    """The transport cannot reach `peer`. This is a hint for retries, not proof of failure."""

    peer: Peer


@define
class PeerReturned:
    """A previously unreachable `peer` has completed a handshake. Also only a hint."""

    peer: Peer


@define
class ForTenant:
    """A message from a client restricted to `tenant`: other tenants' groups are invisible, and
    session names are per tenant. The receiving event loop adds this wrapper; a client cannot send
    it.
    """

    tenant: str
    event: commands.Command | commands.SessionCall | commands.Query


DirectoryEvent = (
    Tick | commands.Command | commands.SessionCall | commands.Query | reports.NodeReport | ForTenant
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
