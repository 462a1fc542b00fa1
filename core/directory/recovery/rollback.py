"""Detection of a metadata store that was rolled back, for example to a disk snapshot.

A starting directory skips ahead to a revision that its caller derives from the wall clock, so it
reissues no ID of a lost history. `Mark.skipped` lists the bounds of the skipped ranges in order. An
ID within such a range proves a rollback, however late a node reports it. The directory then stops
until it is restored, instead of freeing the copy as garbage.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from pinfold.core import effects
from pinfold.core.directory.context import Turn
from pinfold.core.directory.state import OWN, DirectoryState, Mark, Restored
from pinfold.core.evolve import evolve
from pinfold.core.reports import Heartbeat

RANGES_MAX: Final = 1_000
_UNMARKED: Final = Mark("")


def skip_to(state: DirectoryState, floor: int) -> list[effects.Write]:
    """Skip ahead to revision `floor` at the start of a term, and return the writes that record it.

    Nothing changes if `floor` is not ahead, or if the directory has halted.
    """
    own, last = state.marks.get(OWN, _UNMARKED), state.meta.revision
    state.halted = state.halted or own.regressed
    if floor <= last or state.halted:
        return []
    state.meta = evolve(state.meta, revision=floor)
    # A store that was just restored from nothing has no stale records, so record no skipped range.
    if state.restored == {OWN: Restored(last)} and not state.groups:
        state.restored[OWN] = Restored(floor)
        return [(effects.RESTORED, OWN, state.restored[OWN])]
    bounds = own.skipped[:-1] if own.skipped[-1:] == (last,) else (*own.skipped, last)
    return [_mark(state, evolve(own, skipped=(*bounds, floor)[-2 * RANGES_MAX :]))]


def clear(state: DirectoryState) -> list[effects.Write]:
    """Clear the skipped ranges, because a restore accepts the IDs of every earlier history."""
    own = state.marks.get(OWN, _UNMARKED)
    return [_mark(state, Mark(own.cluster))] if own.skipped else []


def was_never_issued(state: DirectoryState, revision: int) -> bool:
    return (
        revision > state.meta.revision
        or bisect_left(state.marks.get(OWN, _UNMARKED).skipped, revision) % 2 == 1
    )


def halts_on(turn: Turn, event: Heartbeat) -> bool:
    """Halt the directory if a heartbeat proves a rollback, and return whether it is halted.

    A node that kept running through a rollback may be ahead of this term, and would ignore the
    term's requests for an inventory.
    """
    state = turn.state
    node = state.nodes.get(event.node)
    if node is None or node.address != event.address or not state.marks.get(OWN, _UNMARKED).skipped:
        return False
    is_ahead = (event.term, event.number) > (state.meta.term, state.numbers.get(node.name, 0))
    if (
        is_ahead
        if event.incarnation == node.incarnation
        else was_never_issued(state, event.incarnation)
    ):
        halt(
            turn,
            f"{node.name} has seen order {event.number} of term {event.term} as incarnation "
            f"{event.incarnation}",
        )
    return bool(state.halted)


def halt(turn: Turn, evidence: str) -> None:
    """Stop the directory until it is restored.

    The reason is persisted, so that automatic restarts neither serve stale records nor age out a
    skipped range.
    """
    state = turn.state
    remedy = "the metadata is out of date. Run `pinfold restore` to recover the newer groups"
    state.halted = f"StoreRegressed: {evidence}, which this store never issued: {remedy}"
    if state.marks.get(OWN, _UNMARKED).skipped:
        turn.persist.append(_mark(state, evolve(state.marks[OWN], regressed=state.halted)))


def _mark(state: DirectoryState, own: Mark) -> effects.Write:
    state.marks[OWN] = own
    return effects.MARKS, OWN, own
