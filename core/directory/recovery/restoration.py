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
from pinfold.core.directory.handlers import membership, sessions
from pinfold.core.directory.records import ledger, migration
from pinfold.core.directory.records.ledger import find_copy
from pinfold.core.directory.state import SELF_KEY, GroupRecord, Restored
from pinfold.core.errors import WorldError
from pinfold.core.evolve import evolve
from pinfold.core.ids import EVICTED, INCOMING, REVISION_BITS, Reason

REVISIONS_PER_SECOND: Final = 2**19
"""An upper bound on the changes, and on the starts, of a directory per second.

At this rate, revisions fit into session IDs until 2106.
"""


def beyond(seconds: int) -> int:
    """Return a number above every term and revision issued before Unix time `seconds`.

    A metadata store counts from 0, or from this number at its last restore, by less than
    `REVISIONS_PER_SECOND` per second, so no store overtakes the clock. Raise WorldError if the
    clock is too far in the future.
    """
    if seconds * REVISIONS_PER_SECOND >> REVISION_BITS:
        raise WorldError(
            f"this host's clock reads {seconds} s since 1970: correct it and restore again"
        )
    return seconds * REVISIONS_PER_SECOND


def floor_at(nanoseconds: int) -> int:
    """Return the revision floor for a Unix time in nanoseconds, or 0 if the clock is out of range.

    This is `beyond` with sub-second precision.
    """
    floor = nanoseconds * REVISIONS_PER_SECOND // 10**9
    return 0 if floor >> REVISION_BITS else floor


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


def renew_epochs(ctx: StepContext) -> None:
    """Give every group a new epoch, because clients may have seen later ones (EPOCH-1)."""
    state = ctx.state
    for group_id, group in tuple(state.groups.items()):
        renewed = state.groups[group_id] = evolve(
            group, epoch=ctx.next_revision(), version=group.version + 1
        )
        ctx.persist.append((effects.GROUPS, group_id, GroupRecord(renewed, state.copies[group_id])))
    state.routes.clear()


def enable_adoption(ctx: StepContext) -> None:
    """Record a restore, so that every node and shared store is awaited and its copies are adopted.

    Copies on nodes leave the records. So do INCOMING objects, which may by now be a group's only
    copy and can then be adopted.
    """
    state = ctx.state
    for group_id in tuple(state.groups):
        for listed in state.copies[group_id]:
            copy = find_copy(state.copies[group_id], listed.id)
            if copy is not None and (copy.role is INCOMING or not copy.store):
                migration.on_copy_gone(ctx, state.groups[group_id], copy, Reason.LOST)
        if state.groups[group_id].state is EVICTED:
            ledger.delete_group_record(ctx, state.groups[group_id])
    state.restored[SELF_KEY] = Restored(ctx.revision)
    ctx.persist.append((effects.RESTORED, SELF_KEY, state.restored[SELF_KEY]))


def disable_adoption(ctx: StepContext) -> None:
    """Await no node or store, so that unrecorded copies are freed as garbage."""
    if ctx.state.restored.pop(SELF_KEY, None) is not None:
        ctx.persist.append((effects.RESTORED, SELF_KEY, None))
