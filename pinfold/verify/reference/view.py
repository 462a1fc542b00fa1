"""The two things that the reference model is compared with: a cluster's reports, and its bytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Any, NamedTuple

from attrs import frozen

from pinfold.core.answers import CopyLine, Described, NodeLine, StatusReport
from pinfold.core.commands import Spec
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import EVICTED, EVICTING, REPLICA, CopyId, GroupId, NodeName, Peer, SessionId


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
        return {line.node: line for line in self.status.nodes}

    @cached_property
    def copies(self) -> dict[CopyId, tuple[CopyLine, Described]]:
        return {each.copy: (each, group) for group in self.groups.values() for each in group.copies}

    @cached_property
    def runs(self) -> dict[GroupId, Described]:
        return {key: group for key, group in self.groups.items() if group.spec.members}

    def list_containing(self, chunk: GroupId) -> list[Described]:
        runs = [run for run in self.runs.values() if chunk in run.spec.members]
        return [self.groups[chunk], *runs] if chunk in self.groups else runs

    def iter_copies_at(self, location: str) -> Iterator[tuple[CopyLine, Described]]:
        return (each for each in self.copies.values() if each[0].node == location)

    def is_live(self, group: GroupId) -> bool:
        return group in self.groups and self.groups[group].state not in (EVICTING, EVICTED)


def list_readable(group: Described | None) -> list[CopyLine]:
    copies = group.copies if group else ()
    return [copy for copy in copies if copy.role <= REPLICA and copy.role and not copy.absent]


def map_contents(group: Any) -> dict[GroupId, bytes]:
    """Return the manifest hash of each chunk of a group, which has a `spec` and a `manifest`."""
    spec = group.spec
    contents = {key: spec.manifests[16 * at :][:16] for at, key in enumerate(spec.members)}
    return contents or ({spec.group: group.manifest} if group.manifest else {})


def is_conflict(one: Any, other: Any) -> bool:
    """Return whether two groups have different bytes for a chunk."""
    contents = map_contents(other)
    return any(contents.get(key, own) != own for key, own in map_contents(one).items())


def is_selected(spec: Spec, selection: Any) -> bool:
    """Return whether a purge or a listing selects a group by tenant, model and revision."""
    key = spec.key
    return (
        selection.tenant in ("", key.tenant)
        and (selection.model in ("", key.model) or spec.request == f"model:{selection.model}")
        and selection.revision in ("", key.model_revision, key.model_revision.rpartition("#")[0])
    )
