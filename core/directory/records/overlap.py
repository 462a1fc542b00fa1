"""Keeps all live groups that contain a chunk equal in its bytes (RUN-1).

A put may overlap a group that it cannot read. When the put is sealed, or a copy is adopted after a
restore, the newer content replaces the older one, unless the older one is held.
"""

from __future__ import annotations

from pinfold.core.commands import Spec
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.records import members, migration
from pinfold.core.directory.records.ledger import check_transition, gather_transition_inputs
from pinfold.core.directory.records.quotas import is_live_group
from pinfold.core.directory.records.table import On
from pinfold.core.directory.records.transitions import NULL_COPY
from pinfold.core.directory.state import DirectoryState, Group
from pinfold.core.errors import Refusal
from pinfold.core.ids import FREEING, WRITING, CopyId, GroupId, Reason
from pinfold.core.runs import get_chunk_manifest


def _map_contents(spec: Spec, manifest: bytes) -> dict[GroupId, bytes]:
    """Return each chunk's manifest hash. That of a single chunk is unknown until it is sealed."""
    if spec.members:
        return {chunk: get_chunk_manifest(spec, at) for at, chunk in enumerate(spec.members)}
    return {spec.group: manifest} if manifest else {}


def list_conflicts(state: DirectoryState, spec: Spec, manifest: bytes) -> list[Group]:
    """Return the other live groups that have different bytes for one of this group's chunks."""
    others = [state.groups[each] for each in members.list_overlapping_groups(state, spec)]
    own = _map_contents(spec, manifest) if others else {}
    return [
        other
        for other in filter(is_live_group, others)
        if any(
            own.get(chunk, content) != content
            for chunk, content in _map_contents(other.spec, other.manifest).items()
        )
    ]


def check_eviction(ctx: StepContext, group: Group, expected_epoch: int = 0) -> Refusal | None:
    facts = gather_transition_inputs(ctx, group, NULL_COPY, wanted_epoch=expected_epoch)
    return check_transition(ctx, group, On.EVICT, NULL_COPY, facts)


def can_replace(ctx: StepContext, conflicts: list[Group], copy_id: CopyId) -> bool:
    """Return whether the groups are all unheld, and older than the content of `copy_id`."""
    return all(
        (group.state is WRITING or check_eviction(ctx, group) is None)
        and all(
            copy.role is FREEING or copy.id.content_revision < copy_id.content_revision
            for copy in ctx.state.copies[group.id]
        )
        for group in conflicts
    )


def remove_groups(ctx: StepContext, groups: list[Group]) -> None:
    """Evict unheld groups, or abort their writes."""
    for group in groups:
        if group.state is WRITING:
            migration.abort_incoming_copy(ctx, group, group.target, Reason.CANCELLED)
        elif migration.try_evict_group(ctx, group, Reason.EVICTED) is None:
            ctx.increment_counter("evictions")
