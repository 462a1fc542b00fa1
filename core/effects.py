"""Effects: the outputs of the state machines, and `Ready`, which defines their order.

`step(event, now)` returns a `Ready`, which `core/driver.py` executes field by field, top to bottom.
Each storage I/O effect carries a `job` number that is returned in its completion event
(`core/events.py`).
"""

from __future__ import annotations

from typing import Any, Final

from attrs import define

from pinfold.core.commands import Spec
from pinfold.core.ids import CopyId, NodeName, Peer, Runs, Tier
from pinfold.core.requests import Payload

META: Final = "meta"
GROUPS: Final = "groups"
HOLDS: Final = "holds"
SESSIONS: Final = "sessions"
ANSWERS: Final = "answers"
NODES: Final = "nodes"
SESSION_LEASES: Final = "session_leases"
NODE_LEASES: Final = "node_leases"
MARKS: Final = "marks"
RESTORED: Final = "restored"
PURGES: Final = "purges"
TENANTS: Final = "tenants"
TABLES: Final = (
    META,
    GROUPS,
    HOLDS,
    SESSIONS,
    ANSWERS,
    NODES,
    SESSION_LEASES,
    NODE_LEASES,
    MARKS,
    RESTORED,
    PURGES,
    TENANTS,
)

Write = tuple[str, Any, Any]
"""One metadata store write: `(table, key, record)`.

`record` is an attrs record or a tuple of plain values; None deletes the key. `key` is a str, bytes,
int or tuple of int. Within a commit, the last write to a key wins.
"""


@define
class Instance:
    """The storage location of a copy's data within a node.

    `slots` are the slot ranges in a slab tier, and () in tiers that name files by copy ID. `place`
    is the shared store's name for REMOTE tiers, and otherwise "".
    """

    copy: CopyId
    tier: Tier
    slots: Runs = ()
    place: NodeName = NodeName("")


@define
class StoreBlocks:
    """Write buffers into an unpublished instance. Completes with `BlocksStored` or `WorkFailed`."""

    job: int
    instance: Instance
    spec: Spec
    blocks: tuple[int, ...]
    checksums: tuple[int, ...]
    data: Payload = ()


@define
class VerifyInstance:
    """Reread every block and compute the manifest hash.

    File tiers publish the instance durably if the hash equals `manifest`. Completes with
    `InstanceVerified`, or `WorkFailed` (CORRUPT on a mismatch).
    """

    job: int
    instance: Instance
    spec: Spec
    manifest: bytes
    unverified: bool = False
    """Whether a tier whose reads are all verified may use the writer's checksums instead."""


@define
class LoadBlocks:
    """Read and checksum blocks. Completes with `BlocksLoaded` or `WorkFailed`."""

    job: int
    instance: Instance
    spec: Spec
    blocks: tuple[int, ...]
    unverified: bool = False
    """Whether the tier may return its sealed checksums instead, because the reader verifies."""


@define
class CloneInstance:
    """Copy the data of instance `source` to `target`, and verify it against `manifest`.

    The target is in another tier, or has another copy ID if a shared store is involved. File tiers
    publish it durably. Completes with `InstanceCloned` or `WorkFailed`.
    """

    job: int
    source: Instance
    target: Instance
    spec: Spec
    manifest: bytes


@define
class ReleaseInstance:
    """Delete an instance, which must have no remaining readers or writers.

    Releasing a missing instance succeeds. Completes with `InstanceReleased` or `WorkFailed`.
    """

    job: int
    instance: Instance
    term: int = 0
    """For a shared-store object, the directory term that ordered the deletion. The object is kept
    if a later term has fenced the store.
    """


@define
class ListStore:
    """List the objects of a shared store.

    The objects in `sought` are also looked up by name, and their headers are read. Completes with
    `StoreListed` or `WorkFailed`.
    """

    job: int
    store: NodeName
    sought: tuple[CopyId, ...] = ()
    fence: tuple[int, int] | None = None
    """The `(shard, term)` to fence the store with, or None for no fencing. Before the listing
    starts, deletions that this shard ordered in earlier terms must have finished or been disabled.
    """
    page: int = 0
    """The page to list, from 1, or 0 for the whole listing. A store may always return the whole
    listing instead of a page.
    """


Transfer = StoreBlocks | VerifyInstance | LoadBlocks | CloneInstance | ReleaseInstance | ListStore


@define
class Send:
    """One message to one peer."""

    target: Peer
    message: Any


@define
class Reply:
    """A response. `target` is the call ID for the client state machine, and otherwise a peer."""

    target: Peer
    message: Any


@define
class Ready:
    """The effects of one step, in execution order."""

    persist: tuple[Write, ...] = ()
    """Writes to commit atomically and durably, after those of earlier steps and before any effect
    below (DUR-1).
    """

    send: tuple[Send, ...] = ()
    """Messages to other state machines, in order. Safety does not depend on their delivery."""

    transfer: tuple[Transfer, ...] = ()
    """Storage I/O operations to start. The metadata that they depend on is already durable
    (MOVE-2).
    """

    reply: tuple[Reply, ...] = ()
    """Responses, which report only durable state (LIN-1)."""

    alarm: int | None = None
    """When the next `Tick` is needed (the caller's clock, in ms), or None if none is. Replaces any
    earlier alarm.
    """


NOTHING: Final = Ready()
