"""Consistency audit that compares the directory's metadata with the copies on its nodes.

It finds missing and unrecorded copies. It needs the state of all participants at one instant, which
no protocol message can provide.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Protocol

from attrs import define

from pinfold.core.directory import invariants
from pinfold.core.directory.records.holds import iter_holds
from pinfold.core.directory.records.ledger import NO_COPIES, find_copy
from pinfold.core.directory.records.readability import is_absent_now
from pinfold.core.directory.state import DirectoryConfig, DirectoryState
from pinfold.core.ids import (
    AUTHORITATIVE,
    FREEING,
    INCOMING,
    LOCAL,
    REMOTE,
    REPLICA,
    RETIRING,
    CopyId,
    NodeName,
)
from pinfold.core.reports import Condition, InventoryEntry


@define(frozen=True)
class Finding:
    """An inconsistency found by an audit.

    `kind` is `violation`, `orphan_copy`, `missing_copy`, `leaked_hold`, `unsettled` (a group that
    is being written, moved or evicted) or `passing` (a copy that is absent, or is being created or
    removed).
    """

    kind: str
    invariant: str
    what: str


class StoredCopy(Protocol):
    """A copy as its node or store reports it: a node's own record, or an inventory entry."""

    @property
    def condition(self) -> Condition: ...

    @property
    def manifest(self) -> bytes: ...


def audit_recorded_copies(
    state: DirectoryState,
    location: NodeName,
    stored: Mapping[CopyId, StoredCopy],
    damaged: Collection[CopyId] = (),
) -> Iterator[Finding]:
    """Yield a finding for each recorded copy that is missing, unverified or wrong at `location`.

    A registered node must store every copy that the directory relies on or may rely on again,
    verified against the recorded manifest. Copies in `damaged` were corrupted deliberately and are
    skipped.
    """
    for copy_id, group_id in state.copies_at.get(location, {}).items():
        copy = find_copy(state.copies.get(group_id, NO_COPIES), copy_id)
        if (
            copy is None
            or is_absent_now(state, copy)
            or copy.role is INCOMING
            or copy.role is FREEING
            or copy_id in damaged
        ):
            continue
        entry = stored.get(copy_id)
        if entry is None:
            invariant = "MOVE-2" if copy.role is RETIRING else "COPY-2"
            yield Finding(
                "missing_copy", invariant, f"{location} lacks {copy_id}, which is {copy.role.name}"
            )
        elif entry.condition is not Condition.VERIFIED:
            yield Finding(
                "violation",
                "COPY-2",
                f"{copy_id} is {copy.role.name} at {location}, which has it {entry.condition.name}",
            )
        elif copy.role is not RETIRING and entry.manifest != state.groups[group_id].manifest:
            yield Finding(
                "violation",
                "COPY-1",
                f"{copy_id} at {location} does not match the recorded manifest",
            )


def find_unfinished_work(state: DirectoryState) -> Iterator[Finding]:
    """Yield a finding for everything that should not remain once a cluster is quiescent.

    This covers unreleased holds, groups that are being written, moved or evicted, and copies that
    are absent or are being created or removed.
    """
    for hold in iter_holds(state):
        yield Finding("leaked_hold", "HOLD-2", f"{hold.id} was not released")
    for group in state.groups.values():
        if (group.state is not LOCAL and group.state is not REMOTE) or group.leaving:
            yield Finding("unsettled", "LIVE-1", f"group {group.id.hex()} is {group.state.name}")
        for copy in state.copies[group.id]:
            is_absent = is_absent_now(state, copy)
            if is_absent or (copy.role is not AUTHORITATIVE and copy.role is not REPLICA):
                yield Finding(
                    "passing",
                    "LIVE-1",
                    f"{copy.id} at {copy.node} is {'absent' if is_absent else copy.role.name}",
                )


def audit_cluster(
    state: DirectoryState,
    nodes: Mapping[NodeName, Iterable[InventoryEntry]],
    config: DirectoryConfig,
    *,
    holds_expected: bool = False,
) -> list[Finding]:
    """Return all inconsistencies of a quiescent cluster.

    `nodes` maps each running node to its full inventory. Transient and absent copies are not
    reported, because timers resolve them. Raises `InvariantViolation` if the directory's own state
    is invalid.
    """
    invariants.check_all(state, config)
    findings: list[Finding] = []
    for name, entries in nodes.items():
        stored = {entry.copy: entry for entry in entries}
        findings += [
            *audit_recorded_copies(state, name, stored),
            *_audit_stored_copies(state, name, stored),
        ]
    ignored_kinds = {"passing", "leaked_hold"} if holds_expected else {"passing"}
    return findings + [
        finding for finding in find_unfinished_work(state) if finding.kind not in ignored_kinds
    ]


def _audit_stored_copies(
    state: DirectoryState, location: NodeName, stored: Mapping[CopyId, InventoryEntry]
) -> Iterator[Finding]:
    """Yield the copies at `location` that are unrecorded, or differ in size from their record."""
    recorded = state.copies_at.get(location, {})
    for copy_id, entry in stored.items():
        if copy_id not in recorded:
            detail = (
                f"{location} has {copy_id} ({entry.condition.name}), which is not recorded there"
            )
            yield Finding("orphan_copy", "CAP-1", detail)
            continue
        copy = find_copy(state.copies[recorded[copy_id]], copy_id)
        if copy is not None and copy.slots != entry.slots and entry.condition is Condition.VERIFIED:
            yield Finding(
                "violation",
                "CAP-1",
                f"{copy_id} has {entry.slots} slots at {location}, {copy.slots} in the record",
            )
