"""Requests to a node from clients and other nodes, and its responses. Each request's token is
returned with the response.

`data` holds arbitrary buffers, or nothing in runs without payloads. State machines pass it on
without inspecting it.
"""

from __future__ import annotations

from typing import Any

from attrs import define

from pinfold.core.errors import Refusal
from pinfold.core.ids import CopyId, NodeName, Peer, Runs, Tier
from pinfold.core.reports import InventoryEntry, TierFill

Payload = tuple[Any, ...]
"""One buffer per block; `()` when payloads are left out."""

QUEUED = "queued"
"""The `check` of an `Overloaded` response that is only a progress notice: the request is queued and
will still be answered.
"""


@define
class Write:
    """Put `blocks` (indices) of a reserved copy. `checksums` one per block, in the spec's
    algorithm. Answers `Written`.

    With a `manifest` the write ends with these blocks, as by `EndWrite`: answers `WriteEnded`; or
    `Written`, if some are missing.
    """

    client: Peer
    token: str
    copy: CopyId
    blocks: tuple[int, ...]
    checksums: tuple[int, ...]
    data: Payload = ()
    manifest: bytes = b""


@define
class EndWrite:
    """All blocks are written; the manifest hash must be `manifest`.

    Answers `WriteEnded` after verification.
    """

    client: Peer
    token: str
    copy: CopyId
    manifest: bytes


@define
class AbortWrite:
    """Abort a write. Answers `WriteAborted`."""

    client: Peer
    token: str
    copy: CopyId


@define
class Read:
    """Read `blocks` of a copy.

    The node's process holds the guard for the length of the request. Answers `Blocks`.
    """

    client: Peer
    token: str
    copy: CopyId
    blocks: tuple[int, ...]
    patient: bool = False
    """Low priority, used when another node fetches the copy."""


@define
class NodeStat:
    """Query tier usage, guards and jobs. Answers `NodeStatus`."""

    client: Peer
    token: str


@define
class ListCopies:
    """List up to `limit` copies after `after`, in ID order. Answers `CopiesListed`."""

    client: Peer
    token: str
    after: CopyId
    limit: int = 1_000


@define
class Acquire:
    """A guard for a process or peer that touches bytes itself. `write` needs a reserved copy.
    Answers `Guarded`.

    `owner` is `process:<pid>/<start>` or `peer:<node>/<incarnation>`; `stay` also keeps the
    instance in its tier.
    """

    client: Peer
    token: str
    owner: str
    copy: CopyId
    write: bool = False
    stay: bool = False


@define
class Let:
    """Release guard `guard`. Answers `LetGo`."""

    client: Peer
    token: str
    guard: int


NodeRequest = Write | EndWrite | AbortWrite | Read | NodeStat | ListCopies | Acquire | Let


@define
class HaveRead:
    """Counts of the client's shared-memory reads. A hint for eviction, with no response."""

    client: Peer
    reads: tuple[tuple[CopyId, int], ...]


# ---- answers of a node


@define
class Written:
    node: NodeName
    token: str
    copy: CopyId
    blocks: tuple[int, ...]


@define
class WriteEnded:
    node: NodeName
    token: str
    copy: CopyId
    manifest: bytes


@define
class WriteAborted:
    node: NodeName
    token: str
    copy: CopyId


@define
class Blocks:
    """Verified `blocks` of `copy`, and their source tier.

    `sizes` and `checksums` have one entry per block and `checksum` names the algorithm, so a reader
    that knows only the ID can verify the data too.
    """

    node: NodeName
    token: str
    copy: CopyId
    blocks: tuple[int, ...]
    sizes: tuple[int, ...]
    checksum: str
    checksums: tuple[int, ...]
    tier: Tier
    data: Payload = ()


@define
class NodeStatus:
    """A node's own report of its tiers, guards and jobs."""

    node: NodeName
    token: str
    boot: str
    incarnation: int
    term: int
    number: int
    tiers: tuple[TierFill, ...]
    copies: int
    guards: tuple[str, ...]
    jobs: tuple[str, ...]
    counters: tuple[tuple[str, int], ...] = ()
    """As in `StatusReport`."""


@define
class CopiesListed:
    """One page of copies. If `more` is true, continue after the last ID."""

    node: NodeName
    token: str
    entries: tuple[InventoryEntry, ...]
    more: bool


@define
class Guarded:
    """A granted guard.

    `tier` and `slots` locate the data until `Let`, withdrawal or the exit of the owner's process.
    """

    node: NodeName
    token: str
    copy: CopyId
    guard: int
    tier: Tier
    slots: Runs


@define
class LetGo:
    node: NodeName
    token: str
    guard: int


@define
class NodeRefused:
    node: NodeName
    token: str
    copy: CopyId
    refusal: Refusal


NodeAnswer = (
    Written
    | WriteEnded
    | WriteAborted
    | Blocks
    | NodeStatus
    | CopiesListed
    | Guarded
    | LetGo
    | NodeRefused
)
