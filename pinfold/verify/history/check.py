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

import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from attrs import define, field

from pinfold.verify.history.format import RELEASES, TAKES, History, Op, Verdict, Violation
from pinfold.verify.history.search import (
    BUDGET,
    decided_by_order,
    may_have_taken,
    pins_are_firm,
    search,
)

Found = Iterator[Violation]


def check(history: History, budget: int = BUDGET) -> Verdict:
    """Check a history against all rules, and return the verdict.

    If a response lacks the revision that would order it, all orderings of its group's operations
    are searched, for up to `budget` steps per group.
    """
    begun = time.perf_counter()
    violations = tuple(violation for rule in RULES for violation in _first(rule(history)))
    word = "violated" if violations else "ok"
    loose = [op for op in history.ops if not decided_by_order(op)]
    bounds = "all answers ordered by revision, complete in O(n log n)"
    if loose:
        word, bounds, found = _searched(history, loose, word, budget)
        violations += found
    groups = {op.group for op in history.ops if op.group}
    sessions = {op.session for op in history.ops if op.session}
    clock = (
        "one clock"
        if history.clock == "common"
        else "per-client clocks: real-time order between clients is not checked"
    )
    whole = (
        "complete"
        if history.complete
        else "partial history: unrecorded operations may have occurred"
    )
    return Verdict(
        word,
        len(history.ops),
        len(groups),
        len(sessions),
        f"{bounds}; {clock}; {whole}",
        violations,
        time.perf_counter() - begun,
    )


def _searched(
    history: History, loose: list[Op], word: str, budget: int
) -> tuple[str, str, tuple[Violation, ...]]:
    affected = sorted({op.group for op in loose})
    open_groups = []
    found: list[Violation] = []
    for group in affected:
        result = search([op for op in history.ops if op.group == group], history, budget)
        if result.word == "unknown":
            open_groups.append(group)
        elif result.word == "violated" and not found:
            found.append(
                Violation(
                    "LIN-1",
                    f"no order of the operations on {group[:8]} explains their answers",
                    result.smallest,
                )
            )
    bounds = (
        f"{len(loose)} answers without a revision: all orders of {len(affected)} groups searched, "
        f"{budget} steps each"
    )
    if open_groups:
        bounds += f"; {len(open_groups)} reached the limit, starting with {open_groups[0][:8]}"
    if word == "violated" or found:
        return "violated", bounds, tuple(found)
    return ("unknown" if open_groups else "ok"), bounds, ()


def _first(found: Found) -> Iterator[Violation]:
    for violation in found:
        yield violation
        return


def told(op: Op) -> bool:
    """Return whether the operation has a response that carries a directory revision."""
    return op.returned is not None and op.revision > 0


def real_time(history: History) -> Found:
    """Check LIN-1 across all clients, if the history has a common clock.

    Queries are compared only within their term: a directory that does not yet know that it was
    deposed may still answer them, and each client discards responses older than those it has seen.
    """
    if history.clock == "common":
        yield from _agrees(
            (op for op in history.ops if told(op)), lambda op: 0 if op.number else op.term
        )


def sessions_agree(history: History) -> Found:
    """Check LIN-1 within each client, by that client's own clock."""
    by_client: dict[str, list[Op]] = defaultdict(list)
    for op in history.ops:
        if told(op):
            by_client[op.client].append(op)
    for ops in by_client.values():
        yield from _agrees(ops, lambda op: 0)


def _agrees(ops: Iterable[Op], kind: Callable[[Op], int]) -> Found:
    """Check that the revision order of `ops` agrees with their real-time order.

    Each operation is placed as early as possible: a change at its revision, followed by the reads
    of that revision. It is a violation if an operation returned before an earlier-placed one was
    invoked. `scope_of` returns 0 if an operation is compared with all others, or its term if only
    with those of that term (see `check_terms_monotonic`).
    """
    latest: dict[int, Op] = {}
    at = [(op.revision, not op.effect, op.invoke, index, op) for index, op in enumerate(ops)]
    at.sort()  # indexes are unique, so the operations themselves are never compared
    for _, _, _, _, op in at:
        mine = kind(op)
        for other in (0, op.term):
            later = latest.get(other)
            if later is not None and op.returned is not None and later.invoke > op.returned:
                yield Violation("LIN-1", _sentence(op, later), (op, later))
        if mine not in latest or op.invoke > latest[mine].invoke:
            latest[mine] = op


def _sentence(op: Op, later: Op) -> str:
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


def terms_rise(history: History) -> Found:
    """EPOCH-1: a later revision never belongs to an earlier term."""
    newest: Op | None = None
    for op in sorted((op for op in history.ops if told(op)), key=lambda op: (op.revision, op.term)):
        if newest is not None and op.term < newest.term:
            sentence = (
                f"revision {op.revision} has term {op.term}, but the earlier revision "
                f"{newest.revision} has term {newest.term}"
            )
            yield Violation("EPOCH-1", sentence, (newest, op))
        if newest is None or op.term > newest.term:
            newest = op


def epochs_agree(history: History) -> Found:
    """LIN-1, EPOCH-1: a group's epoch at revision R is its latest decision at or before R."""
    by_group: dict[str, list[Op]] = defaultdict(list)
    for op in history.ops:
        if told(op) and op.epoch > 0:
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
                sentence = (
                    f"stale read: at revision {op.revision} the epoch was already {newest}, but "
                    f"{op.epoch} was returned"
                )
                yield Violation("LIN-1", sentence, (first[newest], op))


def owners_agree(history: History) -> Found:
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


def numbers_answer_once(history: History) -> Found:
    """ONCE-1: all responses to one sequence number are identical."""
    seen: dict[tuple[int, int, int], Op] = {}
    for op in history.ops:
        if op.number and op.returned is not None and op.outcome != "unknown":
            before = seen.setdefault(_number(op), op)
            if before is not op and _answer(before) != _answer(op):
                yield Violation(
                    "ONCE-1",
                    f"number {op.number} of session {op.session} has two answers",
                    (before, op),
                )


def _answer(op: Op) -> tuple[object, ...]:
    return op.op, op.outcome, op.reason, op.revision, op.epoch, op.copy, op.hold, op.group


def changes_happen_once(history: History) -> Found:
    """ONCE-1: each change has its own revision, or else the directory's history has forked."""
    seen: dict[int, Op] = {}
    for op in history.ops:
        if op.effect and told(op):
            before = seen.setdefault(op.revision, op)
            if _number(before) != _number(op):
                yield Violation(
                    "ONCE-1", f"double effect: two changes at revision {op.revision}", (before, op)
                )


def holds_begin_and_end_once(history: History) -> Found:
    """HOLD-1: exactly one command acquires a hold, and at most one releases it.

    If a release finds that the hold has already ended, another operation must have ended it.
    """
    holds = _by_hold(history)
    for op in history.ops:
        if not op.hold or not told(op):
            continue
        began = holds.taken.get(op.hold)
        if (
            op.op in TAKES
            and op.outcome == "ok"
            and began is not None
            and _number(began) != _number(op)
        ):
            yield Violation(
                "HOLD-1", f"double effect: {op.hold} is taken by two commands", (began, op)
            )
        if op.op in RELEASES and op.outcome == "ok":
            yield from _released(op, began, holds, history)
        elif _is_denied(op) and began is not None and op.session == began.session:
            # Only the holder's session counts: another session correctly gets `UnknownHold`.
            able = (*holds.ending.get(op.hold, ()), *holds.wide.get(began.session, ()))
            if began.revision <= op.revision and not any(
                _may_have_ended(one, op, history) for one in able
            ):
                sentence = (
                    f"lost hold: {op.hold} was taken and never ended, but its release returned "
                    f"{op.reason}"
                )
                yield Violation("HOLD-1", sentence, (began, op))


def _is_denied(op: Op) -> bool:
    return op.op in RELEASES and op.reason in ("AlreadyDone", "UnknownHold")


@define
class Holds:
    """The operations of a history that acquire and release each hold, by hold ID.

    `released_by` is the successful release, and `release_attempts` lists all attempts.
    `bulk_releases` lists, by session, the operations that end many holds at once.
    """

    taken: dict[str, Op] = field(factory=dict)
    ended: dict[str, Op] = field(factory=dict)
    ending: dict[str, list[Op]] = field(factory=dict)
    wide: dict[int, list[Op]] = field(factory=dict)


def _by_hold(history: History) -> Holds:
    holds = Holds()
    for op in history.ops:
        if op.op in TAKES and op.outcome == "ok" and op.hold:
            holds.taken.setdefault(op.hold, op)
        elif op.op in RELEASES and op.hold:
            holds.ending.setdefault(op.hold, []).append(op)
            if op.outcome == "ok":
                holds.ended.setdefault(op.hold, op)
        elif op.op in ("release_request", "close"):
            holds.wide.setdefault(op.session, []).append(op)
    return holds


def _number(op: Op) -> tuple[int, int, int]:
    return op.session, op.number, op.item


def _may_have_ended(one: Op, op: Op, history: History) -> bool:
    """Return whether `other` may have ended the hold before `op` was told that it had ended."""
    assert op.returned is not None
    if one is op or _number(one) == _number(op):
        return False
    if one.outcome == "ok" or one.reason == "HoldLost":
        return not told(one) or one.revision <= op.revision
    compares = history.clock == "common" or one.client == op.client
    return one.outcome == "unknown" and (one.invoke <= op.returned or not compares)


def _released(op: Op, began: Op | None, holds: Holds, history: History) -> Found:
    first = holds.ended[op.hold]
    if _number(first) != _number(op):
        yield Violation(
            "HOLD-1", f"double effect: {op.hold} is released by two commands", (first, op)
        )
    for one in holds.ending[op.hold]:
        if one.reason == "HoldLost" and told(one) and one.revision < op.revision:
            yield Violation(
                "HOLD-1", f"{op.hold} is released after it was reported lost", (one, op)
            )
    if began is not None and began.revision >= op.revision:
        yield Violation(
            "HOLD-1",
            f"{op.hold} is released at revision {op.revision}, and taken at {began.revision}",
            (op, began),
        )
    if (
        began is None
        and history.complete
        and not any(may_have_taken(one, op.hold) for one in history.ops)
    ):
        yield Violation("HOLD-1", f"{op.hold} is released but was never taken", (op,))


def no_evict_under_a_hold(history: History) -> Found:
    """HOLD-1: a group is not evicted between the acquisition of a ref and its successful release.

    The same applies to pins if the history is complete and has no operation that gives up a pinned
    copy (a move or drain of pinned copies, or a dropped replica).
    """
    kinds = ("ref", "pin") if pins_are_firm(history) else ("ref",)
    holds = _by_hold(history)
    spans: dict[str, list[tuple[int, int, Op, Op]]] = defaultdict(list)
    for hold, began in holds.taken.items():
        end = holds.ended.get(hold)
        if end is not None and told(began) and told(end) and began.op in kinds:
            spans[began.group].append((began.revision, end.revision, began, end))
    evicts: dict[str, list[Op]] = defaultdict(list)
    for op in history.ops:
        if op.op == "evict" and op.outcome == "ok" and not op.waiting and told(op):
            evicts[op.group].append(op)
    for group, found in evicts.items():
        ordered = sorted(found, key=lambda op: op.revision)
        at = [op.revision for op in ordered]
        for start, stop, began, end in spans.get(group, ()):
            index = bisect_right(at, start)
            if index < len(at) and at[index] < stop:
                sentence = (
                    f"{began.hold} held the group from revision {start} to {stop}, and it was "
                    f"evicted at {at[index]}"
                )
                yield Violation("HOLD-1", sentence, (began, ordered[index], end))


def copies_are_one_thing(history: History) -> Found:
    """COPY-3, BYTES-1: a copy ID has one group, one manifest hash and immutable blocks."""
    groups: dict[str, Op] = {}
    manifests: dict[str, Op] = {}
    blocks: dict[tuple[str, str], Op] = {}
    for op in history.ops:
        if not op.copy or op.outcome != "ok":
            continue
        if op.group:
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


RULES: Final[tuple[Callable[[History], Found], ...]] = (
    real_time,
    sessions_agree,
    terms_rise,
    epochs_agree,
    owners_agree,
    numbers_answer_once,
    changes_happen_once,
    holds_begin_and_end_once,
    no_evict_under_a_hold,
    copies_are_one_thing,
)
