"""The two things that the reference model is compared with: a cluster's reports, and its bytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Any, Final, NamedTuple

from attrs import frozen

from pinfold.core.answers import CopyLine, Described, HoldLine, NodeLine, StatusReport
from pinfold.core.commands import Spec
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import (
    AUTHORITATIVE,
    EVICTED,
    EVICTING,
    FREEING,
    MIGRATING_IN,
    MIGRATING_OUT,
    REPLICA,
    WRITING,
    CopyId,
    GroupId,
    HoldId,
    NodeName,
    Peer,
    Reason,
    SessionId,
)

READABLE_ROLES: Final = (AUTHORITATIVE, REPLICA)
AUTOMATIC: Final = 1
"""The purpose in the ID of a replica that load balancing made."""
MANIFEST_BYTES: Final = 16
"""The length of a manifest hash, which identifies a content."""


def require(condition: object, invariant: str, message: str) -> None:
    if not condition:
        raise InvariantViolation(invariant, message)


class Stored(NamedTuple):
    """The bytes of one copy in one tier of a node, or in a shared store."""

    copy: CopyId
    spec: Spec
    manifest: bytes
    """The hash of the bytes that are there, or b"" if blocks are missing."""
    is_freed: bool = False
    """Whether the space was freed, and has not been erased or reused since."""


@frozen(slots=False)
class View:
    """The responses that an operator would get now: the status, and each group's description."""

    term: int
    status: StatusReport
    groups: Mapping[GroupId, Described]
    is_open: Callable[[Peer, SessionId], bool]
    """Whether the directory would renew this session of this client."""

    @property
    def now(self) -> int:
        return self.status.clock_ms

    @cached_property
    def locations(self) -> dict[NodeName, NodeLine]:
        """The nodes and the shared stores."""
        return {line.node: line for line in self.status.nodes}

    @cached_property
    def copies(self) -> dict[CopyId, CopyLine]:
        return {each.copy: each for group in self.groups.values() for each in group.copies}

    @cached_property
    def runs(self) -> dict[GroupId, Described]:
        return {key: group for key, group in self.groups.items() if group.spec.members}

    def map_holds(self) -> dict[HoldId, HoldLine]:
        return {line.hold: line for group in self.groups.values() for line in group.holds}

    def list_nodes(self) -> list[NodeLine]:
        return [line for line in self.status.nodes if not line.store]

    def list_containing(self, chunk: GroupId) -> list[Described]:
        runs = [run for run in self.runs.values() if chunk in run.spec.members]
        return [self.groups[chunk], *runs] if chunk in self.groups else runs

    def list_overlapping(self, spec: Spec) -> list[Described]:
        """Return the groups that share a chunk with `spec`, once for each shared chunk."""
        return [group for chunk in spec.chunks for group in self.list_containing(chunk)]

    def iter_copies_at(self, location: str) -> Iterator[tuple[CopyLine, Described]]:
        for group in self.groups.values():
            for copy in group.copies:
                if copy.node == location:
                    yield copy, group

    def is_live(self, group: GroupId) -> bool:
        return group in self.groups and self.groups[group].state not in (EVICTING, EVICTED)

    def is_staying(self, group: GroupId) -> bool:
        """Return whether a group is live, and its eviction is not pending."""
        return self.is_live(group) and not self.groups[group].leaving

    def is_in_use(self, copy: CopyId) -> bool:
        return copy in self.copies and self.copies[copy].role is not FREEING

    def is_alive(self, location: NodeName) -> bool:
        return location in self.locations and self.locations[location].alive

    def is_store(self, location: NodeName) -> bool:
        return location in self.locations and self.locations[location].store


def stands_in_for(group: Described, other: Described) -> bool:
    """Return whether two sealed groups share a chunk, for which lookups may prefer the first."""
    are_sealed = WRITING not in (group.state, other.state)
    is_shared = not set(group.spec.chunks).isdisjoint(other.spec.chunks)
    return are_sealed and is_shared and len(group.spec.members) <= len(other.spec.members)


def list_readable(group: Described | None) -> list[CopyLine]:
    if group is None:
        return []
    return [copy for copy in group.copies if copy.role in READABLE_ROLES and not copy.absent]


def is_moving(group: Described) -> bool:
    return group.state in (MIGRATING_OUT, MIGRATING_IN)


def is_evicted(group: Described | None) -> bool:
    """Return whether a group was removed on purpose, and not lost."""
    return group is not None and group.reason in (Reason.EVICTED, Reason.DRAINED)


def is_automatic_replica(copy: CopyLine) -> bool:
    return copy.role is REPLICA and copy.copy.purpose == AUTOMATIC


def map_contents(group: Any) -> dict[GroupId, bytes]:
    """Return the manifest hash of each chunk of a group, which has a `spec` and a `manifest`."""
    spec = group.spec
    if not spec.members:
        return {spec.group: group.manifest} if group.manifest else {}
    contents = {}
    for index, chunk in enumerate(spec.members):
        start = index * MANIFEST_BYTES
        contents[chunk] = spec.manifests[start : start + MANIFEST_BYTES]
    return contents


def is_conflict(one: Any, other: Any) -> bool:
    """Return whether two groups have different bytes for a chunk."""
    contents = map_contents(other)
    return any(contents.get(key, own) != own for key, own in map_contents(one).items())


def is_selected(spec: Spec, selection: Any) -> bool:
    """Return whether a purge or a listing selects a group by tenant, model and revision."""
    key = spec.key
    without_variant, _, _ = key.model_revision.rpartition("#")
    return (
        selection.tenant in ("", key.tenant)
        and (selection.model in ("", key.model) or spec.request == f"model:{selection.model}")
        and selection.revision in ("", key.model_revision, without_variant)
    )
