"""Canonical keys that decide when two directories, nodes or messages are the same state.

A key omits the following. Two states that differ only in these have the same future behavior, apart
from the omitted values.

- **Time.** Clocks do not advance in a world. The model checker fires timers at any moment and in
  any order, regardless of what is in flight, and the world's file limits how often a timer fires
  early. So a key records only whether each deadline has passed. A deadline that a step sets to "now
  + a duration" has not.
- **Statistics.** Counters, access times, the alarm, versions (`check_state_never_regresses`
  compares them on whole states), an inventory's snapshot number (unless inventories
  are split), and the count of registration
  attempts (it only spaces the retries). The *order* of last use is kept, because eviction depends
  on it.
- **Indexes.** An invariant already requires them to match the records. The order in which they list
  copies is kept.

Revisions, epochs, terms, incarnations, order numbers, job numbers and tokens are kept exactly,
because scripts and fault budgets bound them.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any

from pinfold.core import plain
from pinfold.core.directory.state import Copy, DirectoryState, Group, Hold
from pinfold.core.evolve import evolve
from pinfold.core.node.state import Copy as NodeCopy
from pinfold.core.node.state import NodeState
from pinfold.core.reports import Inventory

Key = tuple[Any, ...]

_get_background_work = attrgetter(
    "purge_passes",
    "erasures",
    "repairing",
    "repair_after",
    "started_at",
    "read_rates",
    "hot",
    "balancing",
    "expiring_nodes",
    "orphaned_owners",
    "partial_inventories",
    "comparing",
    "freed_during_inventory",
    "recounting",
    "over_quota",
    "paced",
    "tickets",
    "unreachable",
    "announced",
)


def _make_deadline_key(due: int, clock: int) -> int:
    """Return 0 if there is no deadline, 1 if it has passed, or 2 if it is in the future."""
    return 0 if due == 0 else 1 if due <= clock else 2


def _make_group_key(group: Group, clock: int) -> Key:
    return (
        group.id,
        int(group.state),
        group.epoch,
        int(group.reason),
        group.manifest,
        *group.target,
        *group.source,
        int(group.cause),
        group.leaving,
        group.writer,
        group.wanted_copies,
        group.created,
        group.failures,
        group.move_after > clock,
        group.spec.request,
        group.spec.parent,
    )


def _make_copy_key(copy: Copy, clock: int) -> Key:
    return (
        *copy.id,
        copy.node,
        int(copy.tier),
        int(copy.role),
        copy.slots,
        copy.incarnation,
        _make_deadline_key(copy.due, clock),
        copy.absent,
    )


def _make_hold_key(hold: Hold) -> Key:
    return (
        *hold.id,
        int(hold.kind),
        hold.group,
        *hold.copy,
        hold.request,
        hold.lost,
        *hold.run,
        *hold.deaf,
    )


def make_durable_state_key(state: DirectoryState) -> Key:
    meta = state.meta
    clock = meta.clock_ms
    return (
        meta.term,
        meta.revision,
        [_make_group_key(state.groups[group_id], clock) for group_id in sorted(state.groups)],
        [
            [_make_copy_key(copy, clock) for copy in state.copies[group_id]]
            for group_id in sorted(state.groups)
        ],
        [_make_hold_key(state.holds[hold_id]) for hold_id in sorted(state.holds)],
        [plain.pack(state.sessions[session]) for session in sorted(state.sessions)],
        [plain.pack(state.answers[answer_id]) for answer_id in sorted(state.answers)],
        [plain.pack(node) for node in state.nodes.values()],
        sorted(state.session_leases),
        sorted(state.node_leases),
        sorted([(name, restored.revision) for name, restored in state.restored.items()]),
        repr([sorted(table.items()) for table in (state.marks, state.purges, state.tenants)]),
    )


def make_directory_key(state: DirectoryState) -> Key:
    """Return the canonical key of a running directory, including its volatile state."""
    clock = state.meta.clock_ms
    access_order = sorted(state.access, key=state.access.__getitem__)
    return (
        make_durable_state_key(state),
        [
            (place, [tuple(copy_id) for copy_id in copies])
            for place, copies in state.copies_at.items()
        ],
        tuple(state.ending),
        state.halted,
        [
            (
                name,
                link.seen,
                link.ready,
                tuple(map(plain.pack, link.tiers)),
                link.stuck,
                link.identify_numbers,
                repr((link.symptoms, link.pages, link.demands, link.erased)),
                link.has_unknown_copies and bool(state.purges),
            )
            for name, link in state.links.items()
        ],
        sorted(state.numbers.items()),
        sorted([(*copy_id, number) for copy_id, number in state.ordered.items()]),
        sorted([(*copy_id, int(tier)) for copy_id, tier in state.hints.items()]),
        [
            (
                name,
                scan.node,
                scan.number,
                scan.revision,
                scan.due > clock,
                scan.sought,
                repr(scan.listing),
            )
            for name, scan in state.scans.items()
        ],
        sorted(state.clean_scans.items()) if state.purges else (),
        tuple(state.waiters),
        sorted(state.pressure.items()),
        tuple(state.shrunk),
        tuple(state.evicting_to_low.items()),
        [
            (tuple(map(plain.pack, deferred.commands)), deferred.claims)
            for deferred in state.deferred.values()
        ],
        (tuple(state.slow_to_free), tuple(state.shared_prefixes)),
        [(key, tuple(queue)) for key, queue in sorted(state.prefetches.items())],
        (tuple(state.fresh), tuple(state.chain_checks.items())),
        sorted(state.quota_pressure.items()),
        (sorted(state.futile_visits.items()), sorted(state.drain_after.items())),
        state.eviction_blocked,
        (state.repair_at > clock, state.balance_at > clock),
        tuple(access_order),
        tuple(state.session_due),
        tuple(state.node_due),
        repr(_get_background_work(state)),
    )


def _make_node_copy_key(copy: NodeCopy) -> Key:
    ending = copy.pending_seal
    return (
        *copy.id,
        copy.spec.group,
        int(copy.condition),
        [(int(place.instance.tier), place.slots, int(place.stage)) for place in copy.places],
        copy.manifest,
        copy.writer,
        copy.store,
        copy.stored_mask,
        copy.checksums,
        copy.mapped,
        ending and (ending.client, ending.token, ending.manifest),
        int(copy.failed),
        copy.needs_quarantine,
        copy.free_ordered,
    )


def make_node_key(state: NodeState) -> Key:
    return (
        [
            (link.term, link.incarnation, link.number, link.registered, link.over, link.cluster)
            for link in state.links.values()
        ],
        [slots.free_bitmap for slots in state.slots.values()],
        [[tuple(copy) for copy in order] for order in state.lru.values()],
        [[tuple(copy) for copy in order] for order in state.spares.values()],
        [_make_node_copy_key(copy) for copy in state.copies.values()],
        [
            (
                guard.guard,
                *guard.copy,
                int(guard.tier),
                guard.owner,
                guard.client,
                guard.token,
                guard.write,
                guard.stay,
            )
            for guard in state.guards.values()
        ],
        [
            (
                pending.job,
                int(pending.kind),
                *pending.copy,
                int(pending.tier),
                pending.client,
                pending.token,
                pending.blocks,
                pending.order,
            )
            for pending in state.ops.values()
        ],
        [
            (
                *job.copy,
                job.manifest,
                *job.source_copy,
                job.source_address,
                job.token,
                job.storing_mask,
                job.requested_mask,
                job.retry_at > 0,
                job.tries,
            )
            for job in state.jobs.values()
        ],
        [
            (*move.copy, int(move.source), int(move.target), move.exempt)
            for move in state.moves.values()
        ],
        tuple(state.under_pressure.values()),
        [
            (
                plain.pack(pending.order),
                [(write.token, write.blocks) for write in pending.writes],
            )
            for pending in state.admission_queue.values()
        ],
        [tuple(copy) for copy in state.promotions],
        [(*copy, is_hot) for copy, is_hot in state.recent_reads.items()],
        [tuple(copy) for copy in state.split_reads],
        [
            (*copy, int(tier), unreleased.tries)
            for (copy, tier), unreleased in state.release_retries.items()
        ],
        [
            (*copy, [(int(part_tier), n) for part_tier, n in parts])
            for copy, parts in state.quarantine.items()
        ],
        [(*copy, int(reason)) for copy, reason in state.failed_spills.items()],
        [(int(tier), slots) for tier, slots in state.shortfall.items()],
        [tuple(copy) for copy in state.scrub_queue],
        sorted([(type(fact).__name__, plain.pack(fact)) for fact in state.unacked_facts.values()]),
        [tuple(copy) for copy in state.reads],
        [tuple(copy) for queue in state.queued_jobs for copy in queue],
        state.next_id,
        state.move_retry_at > 0,
        tuple(map(int, state.lost_tiers)),
        None if state.flush_queue is None else [tuple(copy) for copy in state.flush_queue],
        [tuple(copy) for copy in (*state.surplus, *state.shared_reads)],
        state.started,
        state.fenced,
    )


def make_message_key(target: str, message: Any) -> Key:
    if type(message) is Inventory and message.parts == 1:
        message = evolve(message, snapshot=0)
    return (target, type(message).__name__, plain.pack(message))
