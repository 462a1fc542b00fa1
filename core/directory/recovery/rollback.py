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
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.state import SELF_KEY, DirectoryState, Mark
from pinfold.core.evolve import evolve
from pinfold.core.reports import Heartbeat

RANGES_MAX: Final = 1_000
RESTORE_ADVICE: Final = "Run `pinfold restore` to recover the newer groups"
_UNMARKED: Final = Mark("")


def skip_to_revision(state: DirectoryState, floor: int) -> list[effects.Write]:
    """Skip ahead to revision `floor` at the start of a term, and return the writes that record it.

    Nothing changes if `floor` is not ahead, or if the directory has halted.
    """
    mark = state.marks.get(SELF_KEY, _UNMARKED)
    last = state.meta.revision
    state.halted = state.halted or mark.regressed
    if floor <= last or state.halted:
        return []
    state.meta = evolve(state.meta, revision=floor)
    # A blank metadata store that was just restored has no stale records to protect, so the skipped
    # revisions need not be remembered.
    restored_at = {name: restore.revision for name, restore in state.restored.items()}
    if restored_at == {SELF_KEY: last} and not state.groups:
        state.restored[SELF_KEY] = evolve(state.restored[SELF_KEY], revision=floor)
        return [(effects.RESTORED, SELF_KEY, state.restored[SELF_KEY])]
    bounds = mark.skipped[:-1] if mark.skipped[-1:] == (last,) else (*mark.skipped, last)
    return [_save_cluster_record(state, evolve(mark, skipped=(*bounds, floor)[-2 * RANGES_MAX :]))]


def forget_skipped_revision_ranges(state: DirectoryState) -> list[effects.Write]:
    """Forget which revisions were skipped at earlier starts.

    After a restore, copies with IDs from any earlier history are accepted, so those IDs must no
    longer count as evidence of a rollback.
    """
    mark = state.marks.get(SELF_KEY, _UNMARKED)
    cleared = evolve(mark, skipped=(), regressed="")
    return [_save_cluster_record(state, cleared)] if mark.skipped else []


def is_unissued_revision(state: DirectoryState, revision: int) -> bool:
    return (
        revision > state.meta.revision
        or bisect_left(state.marks.get(SELF_KEY, _UNMARKED).skipped, revision) % 2 == 1
    )


def halt_if_node_is_ahead(ctx: StepContext, event: Heartbeat) -> bool:
    """Halt the directory if a heartbeat proves a rollback, and return whether it is halted.

    A node that kept running through a rollback may have seen a later term or order than this
    directory has issued. It would ignore this directory's requests for an inventory, so only its
    heartbeats can reveal the rollback.
    """
    state = ctx.state
    node = state.nodes.get(event.node)
    if (
        node is None
        or node.address != event.address
        or not state.marks.get(SELF_KEY, _UNMARKED).skipped
    ):
        return False
    is_ahead = (event.term, event.number) > (
        state.meta.term,
        state.membership.numbers.get(node.name, 0),
    )
    if (
        is_ahead
        if event.incarnation == node.incarnation
        else is_unissued_revision(state, event.incarnation)
    ):
        halt_directory(
            ctx,
            f"{node.name} has seen order {event.number} of term {event.term} as incarnation "
            f"{event.incarnation}",
        )
    return bool(state.halted)


def halt_directory(ctx: StepContext, evidence: str) -> None:
    """Stop the directory until an operator restores it.

    The reason is persisted. Otherwise an automatic restart would serve stale records, and repeated
    restarts could push the evidence of the rollback out of `Mark.skipped`.
    """
    state = ctx.state
    remedy = f"the metadata is out of date. {RESTORE_ADVICE}"
    state.halted = f"StoreRegressed: {evidence}, which this store never issued: {remedy}"
    if state.marks.get(SELF_KEY, _UNMARKED).skipped:
        ctx.persist.append(
            _save_cluster_record(state, evolve(state.marks[SELF_KEY], regressed=state.halted))
        )


def _save_cluster_record(state: DirectoryState, mark: Mark) -> effects.Write:
    state.marks[SELF_KEY] = mark
    return effects.MARKS, SELF_KEY, mark
