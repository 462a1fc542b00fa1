"""A store that was put back from a backup, or begun anew (rule 10): nobody can know what was
decided since.

So nobody goes on from there. Sessions end, nodes register again, and no term, revision, id or
incarnation is given a second time. What nodes have they know best: their copies leave the records,
and are adopted when the nodes tell of them (`adopting.py`). Objects in stores stay in the records,
and those that are newer are adopted, too. Unless the operator wants what is newer freed.
"""

from __future__ import annotations

from typing import Final

from pinfold.core import effects
from pinfold.core.directory.context import Turn
from pinfold.core.directory.handlers import membership, sessions
from pinfold.core.directory.records import ledger, migration
from pinfold.core.directory.records.ledger import copy_in
from pinfold.core.directory.state import OWN, GroupRecord, Restored
from pinfold.core.errors import WorldError
from pinfold.core.evolve import evolve
from pinfold.core.ids import EVICTED, INCOMING, REVISION_BITS, Reason

PER_SECOND: Final = 2**19
"""More changes, and more starts, than there can be in a second. So revisions fit into session ids
until 2106.
"""


def beyond(seconds: int) -> int:
    """A number above each term and revision that was given until `seconds` after 1970, by whatever
    store.

    A store counts from 0, or from the `beyond` of its last restore, by less than PER_SECOND a
    second. So it never gets ahead. Raises WorldError for a clock that is wrong by a lifetime.
    """
    if seconds * PER_SECOND >> REVISION_BITS:
        raise WorldError(
            f"this host's clock reads {seconds} s since 1970: correct it and restore again"
        )
    return seconds * PER_SECOND


def floor_at(nanoseconds: int) -> int:
    """As `beyond`, but exact within a second, and 0 for a clock that is out of range."""
    floor = nanoseconds * PER_SECOND // 10**9
    return 0 if floor >> REVISION_BITS else floor


def forget(turn: Turn) -> None:
    """End what others may have gone on with."""
    state = turn.state
    for session in tuple(state.sessions):
        sessions.end_session(turn, session)
    for name, node in tuple(state.nodes.items()):
        if node.alive:
            membership.lapse(turn, node)
        unknown = evolve(
            state.nodes[name],
            boot=membership.NOBODY,
            incarnation=turn.next_revision(),
            retired=False,
        )
        state.nodes[name] = unknown
        turn.persist.append((effects.NODES, name, unknown))


def renew_epochs(turn: Turn) -> None:
    """Callers may have been told of later epochs than those in the records (EPOCH-1)."""
    state = turn.state
    for group_id, group in tuple(state.groups.items()):
        renewed = state.groups[group_id] = evolve(
            group, epoch=turn.next_revision(), version=group.version + 1
        )
        turn.persist.append(
            (effects.GROUPS, group_id, GroupRecord(renewed, state.copies[group_id]))
        )
    state.routes.clear()


def await_all(turn: Turn) -> None:
    """From now on nodes tell what they have, and stores what has come to them.

    What was being made then may be all there is.
    """
    state = turn.state
    for group_id in tuple(state.groups):
        for listed in state.copies[group_id]:
            copy = copy_in(state.copies[group_id], listed.id)
            if copy is not None and (copy.role is INCOMING or not copy.store):
                migration.gone(turn, state.groups[group_id], copy, Reason.LOST)
        if state.groups[group_id].state is EVICTED:
            ledger.forget(turn, state.groups[group_id])
    state.restored[OWN] = Restored(turn.revision)
    turn.persist.append((effects.RESTORED, OWN, state.restored[OWN]))


def await_nobody(turn: Turn) -> None:
    """What is in no record is garbage."""
    if turn.state.restored.pop(OWN, None) is not None:
        turn.persist.append((effects.RESTORED, OWN, None))
