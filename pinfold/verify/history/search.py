"""General linearizability search (Wing and Gong, with Lowe's cache), which tries every ordering.

It handles responses that carry no revision, and is the test oracle of the sorting checker, of which
it is independent. It repeatedly places an operation whose real-time predecessors are already
placed, and checks the response against a small model of one group: revisions rise, epochs were
decided in between, and holds are acquired, released or lost. An operation without a response may be
placed anywhere after its invocation, or omitted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from attrs import define

from pinfold.verify.history.format import ACQUIRES, RELEASES, History, Op

SEARCH_STEPS_MAX: Final = 200_000
"""The default step limit. A search that exceeds it stops with the result "unknown"."""


@define(frozen=True)
class GroupModel:
    """The sequential model of one group, as its clients observe it.

    `epoch` was last observed at revision `epoch_seen_at`. `live` holds can be released, `lost`
    holds were live during an eviction, and `ended` holds were released or reported as lost.
    """

    revision: int = 0
    epoch: int = 0
    epoch_seen_at: int = 0
    live: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()
    ended: frozenset[str] = frozenset()


@define(frozen=True)
class SearchContext:
    """The assumptions that apply to every ordering of a group's operations.

    - `common_clock`: the timestamps of different clients are comparable.
    - `blocking_holds`: holds that forbid an eviction.
    - `excused`: holds that are released although the history does not show their acquisition.
    """

    common_clock: bool = True
    blocking_holds: frozenset[str] = frozenset()
    excused: frozenset[str] = frozenset()


@define(frozen=True)
class OrderingResult:
    """The result of a search. `status` is "ok", "violated" or "unknown".

    For a violation, `smallest` is a witness from which no operation can be removed.
    """

    status: str
    steps: int
    smallest: tuple[Op, ...] = ()


def is_checkable_by_revision_order(op: Op) -> bool:
    """Return whether sorting can check an operation: it has a revision, or constrains no order."""
    answered = op.returned is not None and op.outcome == "ok"
    needs_search = (
        answered and op.revision == 0 and (op.epoch > 0 or op.op in (*ACQUIRES, *RELEASES, "evict"))
    )
    return not needs_search


def build_search_context(ops: Iterable[Op], history: History) -> SearchContext:
    group_ops = list(ops)
    kinds = ("ref", "pin") if do_pins_prevent_eviction(history) else ("ref",)
    acquired = {op.hold for op in group_ops if op.op in ACQUIRES and op.outcome == "ok"}
    excused = {op.hold for op in group_ops if op.op in RELEASES and op.hold not in acquired}
    if history.complete:
        excused = {
            hold for hold in excused if any(may_have_acquired_hold(op, hold) for op in group_ops)
        }
    blocking = frozenset(op.hold for op in group_ops if op.op in kinds and op.outcome == "ok")
    return SearchContext(history.clock == "common", blocking, frozenset(excused))


def do_pins_prevent_eviction(history: History) -> bool:
    """Return whether pins forbid eviction: the history is complete and gives up no pinned copy."""
    return history.complete and not any(
        op.pinned_too or op.op == "drop_replica" for op in history.ops
    )


def may_have_acquired_hold(op: Op, hold: str) -> bool:
    """Return whether `op` acquired this hold, or may have because its outcome is unknown."""
    if op.op not in ACQUIRES:
        return False
    return (
        op.hold == hold
        if op.outcome == "ok"
        else op.outcome == "unknown" and hold.startswith(f"h{op.session}.{op.number}.")
    )


def apply_operation(op: Op, model: GroupModel, context: SearchContext) -> GroupModel | None:
    """Return the model after `op`, or None if the response is impossible in this state."""
    revision = model.revision
    epoch = model.epoch
    seen_at = model.epoch_seen_at
    if op.revision:
        if op.revision < revision or (op.effect and op.revision == revision):
            return None
        revision = op.revision
    if op.epoch:
        decided = op.epoch > epoch
        if (
            op.epoch < epoch
            or (decided and op.epoch <= seen_at)
            or (op.revision and op.epoch > op.revision)
        ):
            return None
        epoch = op.epoch
        seen_at = max(seen_at, op.revision)
    holds = _apply_operation_to_holds(op, model, context)
    return None if holds is None else GroupModel(revision, epoch, seen_at, *holds)


HoldSets = tuple[frozenset[str], frozenset[str], frozenset[str]]


def _apply_operation_to_holds(op: Op, model: GroupModel, context: SearchContext) -> HoldSets | None:
    live = model.live
    lost = model.lost
    ended = model.ended
    this_hold = frozenset((op.hold,))
    if op.op == "evict" and op.outcome == "ok" and not op.waiting:
        broken = live & context.blocking_holds
        return live - broken, lost | broken, ended
    if not op.hold or op.hold in context.excused:
        return live, lost, ended
    if op.op in ACQUIRES and op.outcome == "ok":
        return None if op.hold in live | lost | ended else (live | this_hold, lost, ended)
    if op.op not in RELEASES:
        return live, lost, ended
    if op.outcome == "ok":
        return (live - this_hold, lost, ended | this_hold) if op.hold in live else None
    if op.reason == "HoldLost":
        return live - this_hold, lost - this_hold, ended | this_hold
    if op.outcome == "unknown":
        return (
            (live - this_hold, lost, ended | this_hold) if op.hold in live else (live, lost, ended)
        )
    if op.reason in ("AlreadyDone", "UnknownHold") and op.hold in live | lost:
        return None
    return live, lost, ended


def search_orderings(
    ops: Iterable[Op], history: History, budget: int = SEARCH_STEPS_MAX
) -> OrderingResult:
    """Search for an ordering of one group's operations that explains every response."""
    kept = [op for op in ops if op.returned is not None or op.op in RELEASES]
    status, steps = _search_depth_first(kept, build_search_context(kept, history), budget)
    if status != "violated":
        return OrderingResult(status, steps)
    for op in list(kept):
        fewer = [other for other in kept if other is not op]
        if (
            _search_depth_first(fewer, build_search_context(fewer, history), budget)[0]
            == "violated"
        ):
            kept = fewer
    return OrderingResult("violated", steps, tuple(kept))


def _search_depth_first(ops: list[Op], context: SearchContext, budget: int) -> tuple[str, int]:
    predecessors = [_predecessor_mask(op, ops, context.common_clock) for op in ops]
    required = sum(1 << index for index, op in enumerate(ops) if op.returned is not None)
    stack: list[tuple[int, GroupModel]] = [(0, GroupModel())]
    visited = {stack[0]}
    steps = 0
    while stack:
        placed, model = stack.pop()
        if placed & required == required:
            return "ok", steps
        for index, op in enumerate(ops):
            if placed >> index & 1 or predecessors[index] & ~placed:
                continue
            steps += 1
            if steps > budget:
                return "unknown", steps
            next_model = apply_operation(op, model, context)
            if next_model is not None:
                position = (placed | 1 << index, next_model)
                if position not in visited:
                    visited.add(position)
                    stack.append(position)
    return "violated", steps


def _predecessor_mask(op: Op, ops: list[Op], common_clock: bool) -> int:
    """Return the bit mask of the operations that returned before `op` was invoked."""
    return sum(
        1 << index
        for index, other in enumerate(ops)
        if other.returned is not None
        and other.returned < op.invoke
        and (common_clock or other.client == op.client)
    )
