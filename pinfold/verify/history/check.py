"""Linearizability checking of a client history by sorting, in O(n log n).

Revisions totally order a directory's changes, so it suffices to check that this order agrees with
what the clients observed:

- Real time: an operation invoked after another has returned is not ordered before it (LIN-1).
- Epochs: a group's epoch at a revision is its latest decision up to that revision (LIN-1, EPOCH-1).
- Sessions: the real-time rule on each client's own clock, which gives read-your-writes and
  monotonic reads (LIN-1).
- Sequence numbers: one response and one hold per command, and one change per revision (ONCE-1).
- Holds: each is acquired once, released once and reported if lost, and a group with a ref is not
  evicted (HOLD-1).
- Copies: a copy ID has one group, one manifest hash and one content (COPY-3, BYTES-1), and a group
  has one owner per epoch (OWN-1).

The first violation of each kind is reported with a minimal witness: one response, and the responses
that it contradicts.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from attrs import define, field

from pinfold.system.clock import perf_counter
from pinfold.verify.history.format import ACQUIRES, RELEASES, History, HistoryVerdict, Op, Violation
from pinfold.verify.history.search import (
    SEARCH_STEPS_MAX,
    do_pins_prevent_eviction,
    is_checkable_by_revision_order,
    may_have_acquired_hold,
    search_orderings,
)

Violations = Iterator[Violation]


def check_history(history: History, budget: int = SEARCH_STEPS_MAX) -> HistoryVerdict:
    """Check a history against all rules, and return the verdict.

    If a response lacks the revision that would order it, all orderings of its group's operations
    are searched, for up to `budget` steps per group.
    """
    started = perf_counter()
    violations = tuple(violation for rule in RULES for violation in islice(rule(history), 1))
    status = "violated" if violations else "ok"
    unordered = [op for op in history.ops if not is_checkable_by_revision_order(op)]
    bounds = "all answers ordered by revision, complete in O(n log n)"
    if unordered:
        status, bounds, search_violations = _search_orderings_per_group(
            history, unordered, status, budget
        )
        violations += search_violations
    groups = {op.group for op in history.ops if op.group}
    sessions = {op.session for op in history.ops if op.session}
    clock = (
        "one clock"
        if history.clock == "common"
        else "per-client clocks: real-time order between clients is not checked"
    )
    completeness = (
        "complete"
        if history.complete
        else "partial history: unrecorded operations may have occurred"
    )
    return HistoryVerdict(
        status,
        len(history.ops),
        len(groups),
        len(sessions),
        f"{bounds}; {clock}; {completeness}",
        violations,
        perf_counter() - started,
    )


def _search_orderings_per_group(
    history: History, unordered: list[Op], status: str, budget: int
) -> tuple[str, str, tuple[Violation, ...]]:
    affected = sorted({op.group for op in unordered})
    undecided = []
    violations: list[Violation] = []
    for group in affected:
        result = search_orderings([op for op in history.ops if op.group == group], history, budget)
        if result.status == "unknown":
            undecided.append(group)
        elif result.status == "violated" and not violations:
            violations.append(
                Violation(
                    "LIN-1",
                    f"no order of the operations on {group[:8]} explains their answers",
                    result.smallest,
                )
            )
    bounds = (
        f"{len(unordered)} answers without a revision: all orders of {len(affected)} groups "
        f"searched, {budget} steps each"
    )
    if undecided:
        bounds += f"; {len(undecided)} reached the limit, starting with {undecided[0][:8]}"
    if status == "violated" or violations:
        return "violated", bounds, tuple(violations)
    return ("unknown" if undecided else "ok"), bounds, ()


def has_revision(op: Op) -> bool:
    """Return whether the operation has a response that carries a directory revision."""
    return op.returned is not None and op.revision > 0


def check_revisions_follow_real_time_order(history: History) -> Violations:
    """Check LIN-1 across all clients, if the history has a common clock.

    Queries are compared only within their term: a directory that does not yet know that it was
    deposed may still answer them, and each client discards responses older than those it has seen.
    """
    if history.clock == "common":
        yield from _check_revision_order(
            (op for op in history.ops if has_revision(op)), lambda op: 0 if op.number else op.term
        )


def check_session_order(history: History) -> Violations:
    """Check LIN-1 within each client, by that client's own clock."""
    by_client: dict[str, list[Op]] = defaultdict(list)
    for op in history.ops:
        if has_revision(op):
            by_client[op.client].append(op)
    for ops in by_client.values():
        yield from _check_revision_order(ops, lambda op: 0)


def _check_revision_order(ops: Iterable[Op], scope_of: Callable[[Op], int]) -> Violations:
    """Check that the revision order of `ops` agrees with their real-time order.

    Operations are sorted by revision, with a change before the reads of the same revision. It is a
    violation if an operation returned before one that sorts earlier was invoked. `scope_of(op)`
    returns 0 to compare `op` with all other operations, or its term to compare it only with those
    of that term (see `check_terms_monotonic`).
    """
    latest: dict[int, Op] = {}
    ordered = [(op.revision, not op.effect, op.invoke, index, op) for index, op in enumerate(ops)]
    ordered.sort()  # indexes are unique, so the operations themselves are never compared
    for _, _, _, _, op in ordered:
        scope = scope_of(op)
        for other_scope in (0, op.term):
            later = latest.get(other_scope)
            if later is not None and op.returned is not None and later.invoke > op.returned:
                yield Violation("LIN-1", _describe_anomaly(op, later), (op, later))
        if scope not in latest or op.invoke > latest[scope].invoke:
            latest[scope] = op


def _describe_anomaly(op: Op, later: Op) -> str:
    """Name the anomaly in which `later` began after `op` returned, but is ordered before it."""
    if later.client == op.client:
        kind = {
            (
                True,
                False,
            ): "read your writes: an answer does not see the client's own earlier change",
            (
                False,
                False,
            ): "monotonic reads: an answer is older than one that the same client had before",
            (
                True,
                True,
            ): "monotonic writes: a change is ordered before an earlier one of the same client",
            (
                False,
                True,
            ): "writes follow reads: a change is ordered before what its client had read",
        }[op.effect, later.effect]
    elif later.effect:
        kind = "a change is ordered before an operation that completed before it began"
    else:
        kind = "stale read: a response is older than one returned before the call began"
    return f"{kind} (revision {later.revision} after {op.revision})"


def check_terms_monotonic(history: History) -> Violations:
    """EPOCH-1: a later revision never belongs to an earlier term."""
    newest: Op | None = None
    for op in sorted(
        (op for op in history.ops if has_revision(op)), key=lambda op: (op.revision, op.term)
    ):
        if newest is not None and op.term < newest.term:
            message = (
                f"revision {op.revision} has term {op.term}, but the earlier revision "
                f"{newest.revision} has term {newest.term}"
            )
            yield Violation("EPOCH-1", message, (newest, op))
        if newest is None or op.term > newest.term:
            newest = op


def check_responses_have_newest_epoch(history: History) -> Violations:
    """LIN-1, EPOCH-1: check that each response has the group's newest epoch as of its revision."""
    by_group: dict[str, list[Op]] = defaultdict(list)
    for op in history.ops:
        if has_revision(op) and op.epoch > 0:
            by_group[op.group].append(op)
    for ops in by_group.values():
        first: dict[int, Op] = {}
        for op in ops:
            first.setdefault(op.epoch, op)
        decisions = sorted(first)
        for op in ops:
            if op.epoch > op.revision:
                yield Violation(
                    "EPOCH-1",
                    f"epoch {op.epoch} was returned at revision {op.revision}, before it was "
                    "decided",
                    (op,),
                )
            newest = decisions[bisect_right(decisions, op.revision) - 1]
            if newest > op.epoch:
                message = (
                    f"stale read: at revision {op.revision} the epoch was already {newest}, but "
                    f"{op.epoch} was returned"
                )
                yield Violation("LIN-1", message, (first[newest], op))


def check_single_owner(history: History) -> Violations:
    """OWN-1: a group has one owner per epoch."""
    seen: dict[tuple[str, int], Op] = {}
    for op in history.ops:
        if op.owner and op.epoch:
            before = seen.setdefault((op.group, op.epoch), op)
            if before.owner != op.owner:
                yield Violation(
                    "OWN-1",
                    f"two owners at epoch {op.epoch}: {before.owner} and {op.owner}",
                    (before, op),
                )


def check_single_response(history: History) -> Violations:
    """ONCE-1: all responses to one sequence number are identical."""
    seen: dict[tuple[int, int, int], Op] = {}
    for op in history.ops:
        if op.number and op.returned is not None and op.outcome != "unknown":
            before = seen.setdefault(_command_id(op), op)
            if before is not op and _response_fields(before) != _response_fields(op):
                yield Violation(
                    "ONCE-1",
                    f"number {op.number} of session {op.session} has two answers",
                    (before, op),
                )


def _response_fields(op: Op) -> tuple[object, ...]:
    return op.op, op.outcome, op.reason, op.revision, op.epoch, op.copy, op.hold, op.group


def check_unique_revisions(history: History) -> Violations:
    """ONCE-1: each change has its own revision, or else the directory's history has forked."""
    seen: dict[int, Op] = {}
    for op in history.ops:
        if op.effect and has_revision(op):
            before = seen.setdefault(op.revision, op)
            if _command_id(before) != _command_id(op):
                yield Violation(
                    "ONCE-1", f"double effect: two changes at revision {op.revision}", (before, op)
                )


def check_hold_lifecycle(history: History) -> Violations:
    """HOLD-1: exactly one command acquires a hold, and at most one releases it.

    If a release finds that the hold has already ended, another operation must have ended it.
    """
    holds = _index_holds(history)
    for op in history.ops:
        if not op.hold or not has_revision(op):
            continue
        acquire = holds.acquired_by.get(op.hold)
        if (
            op.op in ACQUIRES
            and op.outcome == "ok"
            and acquire is not None
            and _command_id(acquire) != _command_id(op)
        ):
            yield Violation(
                "HOLD-1", f"double effect: {op.hold} is taken by two commands", (acquire, op)
            )
        if op.op in RELEASES and op.outcome == "ok":
            yield from _check_hold_release_is_valid(op, acquire, holds, history)
        elif _is_refused_release(op) and acquire is not None and op.session == acquire.session:
            # Only a release by the holder's session can reveal a lost hold. Any other session
            # correctly gets `UnknownHold`.
            candidates = (
                *holds.release_attempts.get(op.hold, ()),
                *holds.bulk_releases.get(acquire.session, ()),
            )
            if acquire.revision <= op.revision and not any(
                _may_have_ended_hold(other, op, history) for other in candidates
            ):
                message = (
                    f"lost hold: {op.hold} was taken and never ended, but its release returned "
                    f"{op.reason}"
                )
                yield Violation("HOLD-1", message, (acquire, op))


def _is_refused_release(op: Op) -> bool:
    return op.op in RELEASES and op.reason in ("AlreadyDone", "UnknownHold")


@define
class HoldIndex:
    """The operations of a history that acquire and release each hold, by hold ID.

    `released_by` is the successful release, and `release_attempts` lists all attempts.
    `bulk_releases` lists, by session, the operations that end many holds at once.
    """

    acquired_by: dict[str, Op] = field(factory=dict)
    released_by: dict[str, Op] = field(factory=dict)
    release_attempts: dict[str, list[Op]] = field(factory=dict)
    bulk_releases: dict[int, list[Op]] = field(factory=dict)


def _index_holds(history: History) -> HoldIndex:
    holds = HoldIndex()
    for op in history.ops:
        if op.op in ACQUIRES and op.outcome == "ok" and op.hold:
            holds.acquired_by.setdefault(op.hold, op)
        elif op.op in RELEASES and op.hold:
            holds.release_attempts.setdefault(op.hold, []).append(op)
            if op.outcome == "ok":
                holds.released_by.setdefault(op.hold, op)
        elif op.op in (*RELEASES, "release_request", "close"):
            holds.bulk_releases.setdefault(op.session, []).append(op)
    return holds


def _command_id(op: Op) -> tuple[int, int, int]:
    return op.session, op.number, op.item


def _may_have_ended_hold(other: Op, op: Op, history: History) -> bool:
    """Return whether `other` may have ended the hold before the release `op` was refused."""
    assert op.returned is not None
    if other is op or _command_id(other) == _command_id(op):
        return False
    if other.outcome == "ok" or other.reason == "HoldLost":
        return not has_revision(other) or other.revision <= op.revision
    same_clock = history.clock == "common" or other.client == op.client
    return other.outcome == "unknown" and (other.invoke <= op.returned or not same_clock)


def _check_hold_release_is_valid(
    op: Op, acquire: Op | None, holds: HoldIndex, history: History
) -> Violations:
    first = holds.released_by[op.hold]
    if _command_id(first) != _command_id(op):
        yield Violation(
            "HOLD-1", f"double effect: {op.hold} is released by two commands", (first, op)
        )
    for other in holds.release_attempts[op.hold]:
        if other.reason == "HoldLost" and has_revision(other) and other.revision < op.revision:
            yield Violation(
                "HOLD-1", f"{op.hold} is released after it was reported lost", (other, op)
            )
    if acquire is not None and acquire.revision >= op.revision:
        yield Violation(
            "HOLD-1",
            f"{op.hold} is released at revision {op.revision}, and taken at {acquire.revision}",
            (op, acquire),
        )
    if (
        acquire is None
        and history.complete
        and not any(may_have_acquired_hold(other, op.hold) for other in history.ops)
    ):
        yield Violation("HOLD-1", f"{op.hold} is released but was never taken", (op,))


def check_held_not_evicted(history: History) -> Violations:
    """HOLD-1: a group is not evicted between the acquisition of a ref and its successful release.

    The same applies to pins if the history is complete and has no operation that gives up a pinned
    copy (a move or drain of pinned copies, or a dropped replica).
    """
    kinds = ("ref", "pin") if do_pins_prevent_eviction(history) else ("ref",)
    holds = _index_holds(history)
    spans: dict[str, list[tuple[int, int, Op, Op]]] = defaultdict(list)
    for hold, acquire in holds.acquired_by.items():
        release = holds.released_by.get(hold)
        if (
            release is not None
            and has_revision(acquire)
            and has_revision(release)
            and acquire.op in kinds
        ):
            spans[acquire.group].append((acquire.revision, release.revision, acquire, release))
    evicts: dict[str, list[Op]] = defaultdict(list)
    for op in history.ops:
        if op.op == "evict" and op.outcome == "ok" and not op.waiting and has_revision(op):
            evicts[op.group].append(op)
    for group, evictions in evicts.items():
        ordered = sorted(evictions, key=lambda op: op.revision)
        revisions = [op.revision for op in ordered]
        for start, stop, acquire, release in spans.get(group, ()):
            index = bisect_right(revisions, start)
            if index < len(revisions) and revisions[index] < stop:
                message = (
                    f"{acquire.hold} held the group from revision {start} to {stop}, and it was "
                    f"evicted at {revisions[index]}"
                )
                yield Violation("HOLD-1", message, (acquire, ordered[index], release))


def check_copies_immutable(history: History) -> Violations:
    """COPY-3, BYTES-1: a copy ID has one group, one manifest hash and immutable blocks."""
    groups: dict[str, Op] = {}
    manifests: dict[str, Op] = {}
    blocks: dict[tuple[str, str], Op] = {}
    for op in history.ops:
        if not op.copy or op.outcome != "ok":
            continue
        if op.group and op.op != "await":  # a caller can wait for any copy ID
            before = groups.setdefault(op.copy, op)
            if before.group != op.group:
                yield Violation("COPY-3", f"{op.copy} is a copy of two groups", (before, op))
        if op.manifest:
            before = manifests.setdefault(op.copy, op)
            if before.manifest != op.manifest:
                yield Violation("COPY-3", f"{op.copy} has two manifest hashes", (before, op))
        for block, checksum in op.content.items():
            before = blocks.setdefault((op.copy, block), op)
            if before.content[block] != checksum:
                yield Violation(
                    "BYTES-1", f"block {block} of {op.copy} changed between reads", (before, op)
                )


RULES: Final[tuple[Callable[[History], Violations], ...]] = (
    check_revisions_follow_real_time_order,
    check_session_order,
    check_terms_monotonic,
    check_responses_have_newest_epoch,
    check_single_owner,
    check_single_response,
    check_unique_revisions,
    check_hold_lifecycle,
    check_held_not_evicted,
    check_copies_immutable,
)
