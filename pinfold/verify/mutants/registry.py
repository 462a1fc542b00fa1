"""Mutants: deliberate bugs that show that the checks are not vacuous.

Each replaces one function, transition or check of the production state machines, and is classified
by the rule that it breaks. A world file lists the mutants that it must detect. The context manager
`planted(name)` injects one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from attrs import define

from pinfold.verify.mutants import directory as d
from pinfold.verify.mutants import loops
from pinfold.verify.mutants import node as n
from pinfold.verify.mutants.patching import Planting


@define(frozen=True)
class Mutant:
    """`breaks`: the rule of `specs/protocol.md` or the line of `specs/why.md`, by number, and the
    invariant that it violates.
    """

    name: str
    family: str
    breaks: str
    what: str
    plant: Callable[[Planting], None]


def _of(family: str, breaks: str, what: str, plant: Callable[[Planting], None]) -> Mutant:
    return Mutant(plant.__name__, family, breaks, what, plant)


def _listed() -> list[Mutant]:
    return [
        _of(
            "fencing",
            "rule 7, why 3, FENCE-1",
            "a node accepts duplicate and late orders",
            n.orders_under_any_number,
        ),
        _of(
            "fencing",
            "rule 7, FENCE-1",
            "a node accepts orders for another incarnation",
            n.orders_of_any_incarnation,
        ),
        _of(
            "fencing",
            "rule 7, FENCE-1",
            "the directory accepts reports of an older incarnation",
            d.reports_of_any_incarnation,
        ),
        _of(
            "fencing",
            "rule 7, LIVE-1",
            "after a restart a node drops the new term's orders",
            n.orders_compared_without_term,
        ),
        _of(
            "holds", "rule 2, HOLD-2", "a session ends and its holds stay", d.holds_outlive_sessions
        ),
        _of(
            "holds",
            "rule 2, why 15, HOLD-1",
            "a hold that was lost leaves no record for its holder",
            d.lost_holds_vanish,
        ),
        _of(
            "holds",
            "rule 2, why 5, USE-1",
            "a retiring copy is freed while pinned",
            d.pinned_copies_are_freed,
        ),
        _of("holds", "rule 2, HOLD-1", "an evict is accepted under pins", d.evicts_ignore_pins),
        _of("holds", "rule 2, HOLD-1", "an evict is accepted under refs", d.evicts_ignore_refs),
        _of(
            "holds",
            "rule 2, why 17, HOLD-1",
            "a pinned group is moved without allow_pinned",
            d.moves_ignore_pins,
        ),
        _of(
            "holds",
            "rule 2, HOLD-1",
            "an evict that waits for a write is forgotten at its seal",
            d.seals_forget_evicts,
        ),
        _of(
            "guards",
            "rule 6, why 1, USE-1",
            "bytes are released under a guard",
            n.free_ignores_guards,
        ),
        _of(
            "guards",
            "rule 6, why 1, USE-1",
            "a node drops its guards when its lease expires",
            n.guards_end_with_the_lease,
        ),
        _of("guards", "rule 6, LIVE-1", "a dead process keeps its guards", n.exits_are_not_noticed),
        _of(
            "guards",
            "rule 6, ANSWER-1",
            "a repeated Acquire gets a second guard",
            n.acquires_are_not_remembered,
        ),
        _of(
            "guards",
            "rule 6, why 12, USE-1",
            "bytes are released under a running read",
            n.loads_are_no_guards,
        ),
        _of(
            "writing",
            "rule 3, why 8, COPY-1",
            "a write is sealed without verification",
            n.seals_without_looking,
        ),
        _of(
            "writing",
            "rule 3, why 16",
            "a write outlives its writer's session",
            d.writes_outlive_sessions,
        ),
        _of(
            "move",
            "rule 4, COPY-1",
            "a fetch is done when its blocks are stored",
            n.done_without_looking,
        ),
        _of(
            "move",
            "rule 4, MOVE-2, USE-1",
            "the source of a move is freed at once, pinned or not",
            d.source_goes_at_the_commit,
        ),
        _of(
            "move",
            "rule 4, COPY-2",
            "the source stays authoritative after the commit",
            d.two_owners,
        ),
        _of(
            "move",
            "why 6, COPY-3",
            "a copy is reused after its Free order was sent",
            d.freeing_comes_back,
        ),
        _of(
            "move",
            "rule 4, OWN-1",
            "an aborted move leaves the epoch as it was",
            d.aborts_keep_the_epoch,
        ),
        _of(
            "move",
            "rule 4, why 18, MOVE-1",
            "a loss is reported while the target is still being copied",
            d.lost_source_ends_the_move,
        ),
        _of(
            "move",
            "rule 4, MOVE-2",
            "the last readable copy is freed when its grace period ends",
            d.last_bytes_go,
        ),
        _of(
            "move",
            "rule 4, MOVE-1",
            "a loss is reported while the old copy still exists",
            d.retired_are_no_heirs,
        ),
        _of(
            "capacity",
            "rule 11, why 11, CAP-1",
            "an aborted move releases its capacity before the data is freed",
            d.space_back_at_the_abort,
        ),
        _of(
            "capacity",
            "rule 11, CAP-1",
            "capacity of copies that are still being freed is reallocated",
            d.freeing_takes_no_room,
        ),
        _of(
            "capacity",
            "rule 11, HOLD-1",
            "a tenant at its quota loses held groups",
            d.quotas_ignore_holds,
        ),
        _of(
            "capacity",
            "rule 6, why 1, USE-1",
            "slots are free before their release is done",
            n.slots_back_before_release,
        ),
        _of(
            "exactly-once",
            "rule 1, why 14, ONCE-1",
            "a repeated command is applied again",
            d.commands_apply_twice,
        ),
        _of(
            "exactly-once",
            "rule 1, why 13, ONCE-1",
            "commands are applied out of order",
            d.numbers_in_any_order,
        ),
        _of(
            "durability order",
            "rule 1, DUR-1",
            "a response is not committed atomically with its effect",
            d.answers_are_not_durable,
        ),
        _of(
            "durability order",
            "rule 10, DUR-1",
            "a pin is answered and not persisted",
            d.holds_are_not_durable,
        ),
        _of(
            "durability order",
            "rule 10, why 10, EPOCH-1",
            "a restart begins no new term",
            d.terms_do_not_rise,
        ),
        _of(
            "durability order",
            "rule 10, why 9, DUR-1",
            "outputs are sent before their commit completes",
            d.speaks_before_the_commit,
        ),
        _of(
            "inventory",
            "rule 8, why 3, INV-1",
            "an inventory that predates an order drops the ordered copy",
            d.absence_always_counts,
        ),
        _of(
            "inventory",
            "rule 8, INV-1",
            "an inventory from before the verification ends a copy",
            d.reserved_means_lost,
        ),
        _of(
            "inventory", "rule 8, LIVE-1", "an orphaned copy is never freed", d.unknown_copies_stay
        ),
        _of(
            "inventory",
            "rule 7, LIVE-1",
            "an order that was lost is not sent again",
            d.orders_are_not_repeated,
        ),
        _of(
            "lapse and return",
            "rule 9, why 7, COPY-2",
            "a copy on an unreachable node is readable",
            d.absent_copies_are_pinned,
        ),
        _of(
            "lapse and return",
            "rule 9, HOLD-1",
            "lease expiry ends the holds on the node's copies",
            d.lapse_breaks_holds,
        ),
        _of(
            "lapse and return",
            "rule 9",
            "incoming copies stay on record after their node's lease expires",
            d.lapse_keeps_what_was_coming,
        ),
        _of(
            "lapse and return",
            "why 7, COPY-2",
            "an absent owner still counts after its group was created again",
            d.recreated_owner_stays,
        ),
        _of(
            "restore",
            "rule 10, COPY-2",
            "after a restore, nodes free copies that are not in the backup",
            d.newer_copies_are_freed,
        ),
        _of(
            "restore",
            "rule 10, EPOCH-1",
            "revisions are reused after a restore",
            d.numbers_come_again,
        ),
        _of(
            "store",
            "rule 4, why 20, COPY-2",
            "a spill is reported done before the object is there",
            n.spill_done_at_once,
        ),
        _of(
            "store",
            "rule 8, why 20, LIVE-1",
            "an orphaned object is never deleted",
            d.stores_are_not_scanned,
        ),
        _of(
            "store",
            "rule 8, why 20, LIVE-1",
            "a lost Free of an object is not sent again",
            d.frees_of_objects_are_not_repeated,
        ),
        _of(
            "loop",
            "rule 7, LEASE-1",
            "heartbeats and renewals wait behind everything else",
            loops.renewals_wait_their_turn,
        ),
        _of(
            "loop",
            "rule 10, DUR-1",
            "a failed commit is treated as done",
            loops.a_refused_commit_counts_as_done,
        ),
        _of(
            "loop",
            "rule 9, LIVE-1",
            "a node joins with whatever disk it has",
            loops.any_disk_will_do,
        ),
        _of(
            "loop",
            "rule 6, LENT-1",
            "a cancelled call returns while still using its buffer",
            loops.cancelled_calls_are_over_at_once,
        ),
        _of(
            "loop",
            "rule 2, HOLD-1",
            "holds taken by a cancelled call are never released",
            loops.late_answers_keep_their_holds,
        ),
        _of(
            "loop",
            "rule 10, EPOCH-1",
            "revisions are issued before their range is durable",
            loops.ceilings_count_before_they_are_there,
        ),
        _of(
            "loop",
            "rule 10, COPY-2",
            "an in-memory directory restarts without recovering its metadata",
            loops.nothing_is_taken_in,
        ),
        _of(
            "loop",
            "rule 10, HOLD-1",
            "unknown sessions are renewed",
            loops.sessions_outlive_their_records,
        ),
    ]


MUTANTS: Final[dict[str, Mutant]] = {mutant.name: mutant for mutant in _listed()}


@contextmanager
def planted(name: str) -> Iterator[Mutant]:
    """Seed one fault while the block runs. Raises `KeyError` for a name that is none."""
    mutant = MUTANTS[name]
    planting = Planting()
    try:
        mutant.plant(planting)
        yield mutant
    finally:
        planting.undo()
