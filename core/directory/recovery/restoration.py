"""Recovery from a restored or blank metadata store, whose later history is unknown.

Nothing continues from the restored state. Sessions end, nodes register again, and no term,
revision, ID or incarnation is issued twice. Nodes know their own contents best, so their copies
leave the records and are adopted when the nodes report them (`adoption.py`). Objects in shared
stores stay recorded, and newer ones are adopted too. The operator can choose to free the newer data
instead. See "Directory restart and restore" in protocol.md.
"""

from __future__ import annotations

from typing import Final

from pinfold.core import effects
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers import membership, purging, sessions
from pinfold.core.directory.records import ledger, migration
from pinfold.core.directory.records.ledger import find_copy
from pinfold.core.directory.state import (
    SELF_KEY,
    Copy,
    DirectoryState,
    Restored,
    build_group_record,
)
from pinfold.core.effects import Write
from pinfold.core.errors import WorldError
from pinfold.core.evolve import evolve
from pinfold.core.ids import EVICTED, INCOMING, REVISION_BITS, GroupId, Reason

REVISIONS_PER_SECOND: Final = 2**19
"""An upper bound on how many revisions, and how many terms, a directory issues per second.

At this rate, revisions fit into session IDs until the year 2106.
"""


def revision_upper_bound_for_time(seconds: int) -> int:
    """Return a number above every term and revision issued before Unix time `seconds`.

    Terms and revisions start at 0, or at this function's result after a restore, and grow by less
    than `REVISIONS_PER_SECOND`. They therefore never reach the number for the current time. Raise
    WorldError if the clock is too far in the future.
    """
    if seconds * REVISIONS_PER_SECOND >> REVISION_BITS:
        raise WorldError(
            f"this host's clock reads {seconds} s since 1970: correct it and restore again"
        )
    return seconds * REVISIONS_PER_SECOND


def starting_revision_for_time(nanoseconds: int) -> int:
    """Return the revision from which a directory that starts at this Unix time (ns) should
    continue.

    This is `revision_upper_bound_for_time` with sub-second precision, except that it returns 0 if
    the clock is out of range.
    """
    floor = nanoseconds * REVISIONS_PER_SECOND // 10**9
    return 0 if floor >> REVISION_BITS else floor


def is_restored_term(term: int) -> bool:
    """Return whether a term follows a restore, which derives the term from the clock."""
    return term > 2**40


def fence_sessions_and_nodes(ctx: StepContext) -> None:
    """End all sessions and registrations, which may have advanced since the backup."""
    state = ctx.state
    for session in tuple(state.sessions):
        sessions.end_session(ctx, session)
    for name, node in tuple(state.nodes.items()):
        if node.alive:
            membership.expire_node_lease(ctx, node)
        fenced = evolve(
            state.nodes[name],
            boot=membership.NO_BOOT,
            incarnation=ctx.next_revision(),
            retired=False,
        )
        state.nodes[name] = fenced
        ctx.persist.append((effects.NODES, name, fenced))


def assign_new_epoch_to_every_group(ctx: StepContext) -> None:
    """Give every group a new epoch, because clients may have seen later ones (EPOCH-1)."""
    state = ctx.state
    for group_id, group in tuple(state.groups.items()):
        state.groups[group_id] = evolve(group, epoch=ctx.next_revision(), version=group.version + 1)
        ctx.persist.append((effects.GROUPS, group_id, build_group_record(state, group_id)))
    state.routes.clear()


def start_adopting_unrecorded_copies(ctx: StepContext) -> None:
    """Record a restore, so that the copies that nodes and shared stores report next are adopted.

    All copies on nodes are removed from the records until then. So are unfinished (INCOMING)
    objects in shared stores: such an object may have been completed since the backup, and can be
    adopted only if it is unrecorded.
    """
    state = ctx.state
    for group_id in tuple(state.groups):
        copies = [
            each for each in state.copies[group_id] if each.role is INCOMING or not each.store
        ]
        _forget_copies(ctx, group_id, copies)
    previous = state.restored.get(SELF_KEY, Restored(0))
    state.restored[SELF_KEY] = evolve(previous, revision=ctx.revision)
    ctx.persist.append((effects.RESTORED, SELF_KEY, state.restored[SELF_KEY]))


def _forget_copies(ctx: StepContext, group_id: GroupId, copies: list[Copy]) -> None:
    """Remove copies from a group's record without an order, and the record with the last one."""
    state = ctx.state
    for listed in copies:
        # The loss of one copy can change or remove the others.
        if (copy := find_copy(state.copies[group_id], listed.id)) is not None:
            migration.on_copy_gone(ctx, state.groups[group_id], copy, Reason.LOST)
    if state.groups[group_id].state is EVICTED:
        ledger.delete_group_record(ctx, state.groups[group_id])


def stop_adopting_unrecorded_copies(ctx: StepContext) -> None:
    """Turn off adoption after a restore, so that unrecorded copies are freed as garbage."""
    if ctx.state.restored.pop(SELF_KEY, None) is not None:
        ctx.persist.append((effects.RESTORED, SELF_KEY, None))


def inherit_purges(state: DirectoryState, replaced: DirectoryState, purges_max: int) -> list[Write]:
    """Add the purges of the metadata that a restore replaces. Of two, the later one counts."""
    writes: list[Write] = []
    for name, purged in replaced.purges.items():
        own = state.purges.get(name)
        # A purge in its first pass covers all that its metadata has.
        own_reach = (own.last or state.meta.revision) if own else 0
        if (purged.last or replaced.meta.revision) >= own_reach:
            state.purges[name] = purged
            writes.append((effects.PURGES, name, purged))
    surplus = max(0, len(state.purges) - purges_max)
    ended = [name for name, purged in state.purges.items() if purged.gone]
    for name in sorted(ended, key=lambda each: state.purges[each].last)[:surplus]:
        del state.purges[name]
        writes.append((effects.PURGES, name, None))
    return writes


def forget_purged_copies(ctx: StepContext) -> None:
    """Remove the copies that a backup lists from before a purge, which makes them garbage."""
    state = ctx.state
    for group in tuple(state.groups.values()):
        purged = [
            copy
            for copy in state.copies[group.id]
            if purging.is_copy_purged(state, group.spec, copy.id.revision)
        ]
        _forget_copies(ctx, group.id, purged)


def inherit_limits(state: DirectoryState, replaced: DirectoryState) -> list[Write]:
    """Take the tenant limits of the metadata that a restore replaces, unless that is older."""
    if replaced.meta.revision < state.meta.revision:
        return []
    limits = dict(replaced.tenants)
    if replaced.restored.get(SELF_KEY, Restored(0)).revision > state.meta.revision:
        # A limit that only the backup has may not have been removed, but lost in a rebuild.
        limits = state.tenants | limits
    names = sorted({*state.tenants, *limits})
    state.tenants = limits
    return [(effects.TENANTS, name, limits.get(name)) for name in names]
