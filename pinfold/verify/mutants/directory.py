"""Mutants of the directory's state machine."""

from __future__ import annotations

from typing import Any

from pinfold.core.answers import Answered
from pinfold.core.directory import Directory, timers
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers import membership, pinning, sessions
from pinfold.core.directory.policy import drain_waits, ranking
from pinfold.core.directory.records import (
    absent_groups,
    capacity,
    holds,
    indexes,
    ledger,
    migration,
    readability,
    transitions,
)
from pinfold.core.directory.records.transitions import Facts
from pinfold.core.directory.recovery import adoption, reconcile, restoration
from pinfold.core.directory.state import Copy, Group
from pinfold.core.effects import Ready
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, Reason, Role, SessionId, State
from pinfold.core.reports import Condition
from pinfold.verify.checker import directory_model
from pinfold.verify.mutants.declaration import declare_mutant
from pinfold.verify.mutants.patching import Patcher


@declare_mutant(
    "fencing",
    "Fencing; FENCE-1",
    "the directory accepts reports of an older incarnation",
    case="C61",
)
def inject_bug_reports_of_any_incarnation(patcher: Patcher) -> None:
    patcher.replace_function(
        membership.find_live_node, lambda ctx, name, incarnation: ctx.state.nodes.get(name)
    )


@declare_mutant(
    "fencing",
    "Node leases and rejoining; INV-1",
    "an inventory is compared with the order numbers of an earlier incarnation",
)
def inject_bug_old_order_numbers_count(patcher: Patcher) -> None:
    patcher.replace_function(reconcile.predates_incarnation, lambda copy, node: False)


@declare_mutant("holds", "Holds; HOLD-2", "holds remain after their session ends")
def inject_bug_holds_outlive_sessions(patcher: Patcher) -> None:
    patcher.replace_function(holds.release_session_holds, lambda ctx, owner, taker=0: 0)
    patcher.replace_function(holds.start_releasing_holds, lambda ctx, owner: 0)


@declare_mutant(
    "holds",
    "Holds; Double release; HOLD-1",
    "a lost hold's record is deleted before its holder is notified",
)
def inject_bug_lost_holds_vanish(patcher: Patcher) -> None:
    lose = holds.mark_hold_lost

    def lose_and_delete_hold(ctx: StepContext, hold_id: Any) -> None:
        lose(ctx, hold_id)
        holds.delete_hold(ctx, ctx.state.holds[hold_id])

    patcher.replace_function(lose, lose_and_delete_hold)


@declare_mutant("holds", "Holds; Pinned old copy; USE-1", "a retiring copy is freed while pinned")
def inject_bug_pinned_copies_are_freed(patcher: Patcher) -> None:
    patcher.replace_function(
        indexes.must_keep_retiring_copy,
        lambda state, group, copy: (
            copy.role is Role.RETIRING and indexes.is_last_intact_copy(state, group, copy)
        ),
    )
    patcher.disable_precondition(transitions.copy_has_no_pins)


@declare_mutant("holds", "Holds; HOLD-1", "a pinned group can be evicted")
def inject_bug_evicts_ignore_pins(patcher: Patcher) -> None:
    patcher.disable_precondition(transitions.unpinned)


@declare_mutant(
    "holds", "Holds; HOLD-1", "sealing a write cancels the eviction that was waiting for it"
)
def inject_bug_seals_forget_evicts(patcher: Patcher) -> None:
    patcher.edit_transition_result(
        transitions.commit_verified_write, lambda old, new, copy: (evolve(new, leaving=False), copy)
    )


@declare_mutant("holds", "Holds; HOLD-1", "a referenced group can be evicted")
def inject_bug_evicts_ignore_refs(patcher: Patcher) -> None:
    patcher.disable_precondition(transitions.unreferenced)


@declare_mutant(
    "holds", "Holds; Pinned drain; HOLD-1", "a pinned group is moved without allow_pinned"
)
def inject_bug_moves_ignore_pins(patcher: Patcher) -> None:
    patcher.disable_precondition(transitions.is_unpinned_or_pins_are_allowed)


@declare_mutant("writing", "Writes; Crashed writer", "a write outlives its writer's session")
def inject_bug_writes_outlive_sessions(patcher: Patcher) -> None:
    def keep_writes(end: Any, ctx: StepContext, session: SessionId) -> Any:
        writes = ctx.state.writes.pop(session, None)
        released = end(ctx, session)
        if writes:
            ctx.state.writes[session] = writes
        return released

    patcher.wrap_function(sessions.end_session, keep_writes)


@declare_mutant(
    "move",
    "Migration; MOVE-2; USE-1",
    "a move's source is freed at the commit point, even if it is pinned",
)
def inject_bug_source_goes_at_the_commit(patcher: Patcher) -> None:
    patcher.replace_transition_body(
        transitions.retire_authoritative_copy,
        lambda group, copy, other, held, facts: (
            transitions.with_role(other, Role.FREEING)
            if other.role is Role.AUTHORITATIVE
            else other
        ),
    )


@declare_mutant("capacity", "EVICT-2", "priorities are ignored beside a disk that refuses writes")
def inject_bug_stranded_copies_hide_priorities(patcher: Patcher) -> None:
    def peek_unless_stranded(peek: Any, ctx: StepContext, scope: Any) -> Any:
        is_hidden = scope[2:] == (ranking.BY_PRIORITY,) and ctx.state.stuck_space.stranded
        return None if is_hidden else peek(ctx, scope)

    patcher.wrap_function(ranking.peek_next_victim, peek_unless_stranded)


@declare_mutant("capacity", "EVICT-2", "a child on a node that is down protects its parent")
def inject_bug_absent_children_protect(patcher: Patcher) -> None:
    patcher.replace_function(absent_groups.count_absent_children, lambda state, chunk, location: 0)


@declare_mutant("move", "DRAIN-1", "a drain evicts its groups while their only target is down")
def inject_bug_drains_ignore_missing_nodes(patcher: Patcher) -> None:
    patcher.replace_function(drain_waits.list_nodes_that_may_return, lambda ctx: ())


@declare_mutant("move", "Migration; COPY-2", "the source stays authoritative after the commit")
def inject_bug_two_owners(patcher: Patcher) -> None:
    patcher.replace_transition_body(
        transitions.retire_authoritative_copy, lambda group, copy, other, held, facts: other
    )


@declare_mutant("move", "Free in flight; COPY-3", "a copy is reused after its Free order was sent")
def inject_bug_freeing_comes_back(patcher: Patcher) -> None:
    def can_take_over(group: Group, copy: Copy, facts: Facts) -> bool:
        return (
            copy.role in (Role.REPLICA, Role.RETIRING, Role.FREEING)
            and not copy.absent
            and copy.id.content_revision >= group.created
        )

    def list_copies_including_freeing(ctx: StepContext, group: Group, target: Any) -> list[Copy]:
        return [
            copy
            for copy in ctx.state.copies.get(group.id, ())
            if copy.node == target and copy.id.content_revision >= group.created
        ]

    patcher.disable_precondition(transitions.can_take_over)
    patcher.replace_function(transitions.can_take_over, can_take_over)
    patcher.replace_function(migration.list_current_copies_at_target, list_copies_including_freeing)


@declare_mutant(
    "move", "Migration; MOVE-2", "the last readable copy is freed when its grace period ends"
)
def inject_bug_last_bytes_go(patcher: Patcher) -> None:
    patcher.disable_precondition(transitions.is_not_last_intact_copy)
    patcher.replace_function(indexes.is_last_intact_copy, lambda state, group, copy: False)


@declare_mutant(
    "move",
    "Migration; MOVE-1",
    "a group is declared lost although an intact retiring copy could be promoted",
)
def inject_bug_retired_are_no_heirs(patcher: Patcher) -> None:
    def ignore_retiring(
        gather: Any, ctx: StepContext, group: Group, *args: Any, **more: Any
    ) -> Any:
        facts = gather(ctx, group, *args, **more)
        heir = ledger.find_copy(ctx.state.copies.get(group.id, ()), facts.promote)
        if heir and heir.role is Role.RETIRING:
            facts.promote = NO_COPY
            facts.promote_store = False
        return facts

    patcher.wrap_function(ledger.gather_transition_inputs, ignore_retiring)


@declare_mutant("move", "Migration; OWN-1", "aborting a move does not raise the epoch")
def inject_bug_aborts_keep_the_epoch(patcher: Patcher) -> None:
    patcher.edit_transition_result(
        transitions.abort_move, lambda old, new, copy: (evolve(new, epoch=old.epoch), copy)
    )


@declare_mutant(
    "move",
    "Migration; Lost source; MOVE-1",
    "losing a move's source loses the group, although the target may still complete",
)
def inject_bug_lost_source_ends_the_move(patcher: Patcher) -> None:
    def abort_move(old: Group, new: Group, copy: Copy | None) -> tuple[Group, Copy | None]:
        if new.target != NO_COPY:
            new.state = State.EVICTING
            new.target = NO_COPY
            new.reason = Reason.LOST
        return new, copy

    patcher.edit_transition_result(transitions.remove_authoritative_copy, abort_move)
    patcher.replace_transition_body(
        transitions.promote_after_loss, transitions.retire_or_free_outdated_copy
    )


@declare_mutant(
    "capacity",
    "Capacity; Aborted move; CAP-1",
    "an aborted move releases its capacity before the data is freed",
)
def inject_bug_space_back_at_the_abort(patcher: Patcher) -> None:
    patcher.edit_transition_result(transitions.abort_move, lambda old, new, copy: (new, None))


@declare_mutant(
    "capacity", "Capacity; CAP-1", "capacity of copies that are still being freed is reallocated"
)
def inject_bug_freeing_takes_no_room(patcher: Patcher) -> None:
    patcher.wrap_function(
        capacity.has_capacity,
        lambda fits, ctx, place, slots: fits(ctx, place, slots - ctx.state.freeing.get(place, 0)),
    )


@declare_mutant(
    "capacity", "Capacity; HOLD-1", "a tenant's held groups are evicted to enforce its quota"
)
def inject_bug_quotas_ignore_holds(patcher: Patcher) -> None:
    patcher.disable_precondition(transitions.unpinned)
    patcher.replace_function(ranking.is_evictable, lambda state, group, copies: True)


@declare_mutant(
    "exactly-once",
    "Exactly-once, ordered commands; Repeated command; ONCE-1",
    "a repeated command is applied again",
)
def inject_bug_commands_apply_twice(patcher: Patcher) -> None:
    patcher.wrap_function(
        sessions.check_sequence,
        lambda check, *args: None if isinstance(result := check(*args), Answered) else result,
    )


@declare_mutant(
    "exactly-once",
    "Exactly-once, ordered commands; Overtaking release; ONCE-1",
    "commands are applied out of order",
)
def inject_bug_numbers_in_any_order(patcher: Patcher) -> None:
    patcher.wrap_function(
        sessions.check_sequence,
        lambda check, *args: (
            None if getattr(result := check(*args), "reason", "") == "Early" else result
        ),
    )


@declare_mutant(
    "durability order",
    "Exactly-once, ordered commands; DUR-1",
    "a response is not committed atomically with its effect",
)
def inject_bug_answers_are_not_durable(patcher: Patcher) -> None:
    def skip_persisting(store: Any, ctx: StepContext, *args: Any) -> None:
        before = len(ctx.persist)
        store(ctx, *args)
        del ctx.persist[before:]

    patcher.wrap_function(sessions.store_response, skip_persisting)


@declare_mutant(
    "durability order",
    "Directory restart and restore; DUR-1",
    "a hold is granted but not persisted",
)
def inject_bug_holds_are_not_durable(patcher: Patcher) -> None:
    def skip_persisting(take: Any, ctx: StepContext, *args: Any) -> None:
        take(ctx, *args)
        ctx.persist.pop()

    patcher.wrap_function(holds.take_hold, skip_persisting)


@declare_mutant(
    "durability order",
    "Directory restart and restore; Superseded directory; EPOCH-1",
    "a directory restart does not raise the term",
)
def inject_bug_terms_do_not_rise(patcher: Patcher) -> None:
    start = Directory.start

    def start_in_same_term(self: Directory, now: int, *_args: object, **_options: object) -> Ready:
        self.state.meta = evolve(self.state.meta, term=self.state.meta.term - 1)
        return start(self, now)

    patcher.replace_attribute(Directory, "start", start_in_same_term)


@declare_mutant(
    "durability order",
    "Directory restart and restore; Lost acknowledgment; DUR-1",
    "outputs are sent before their commit completes",
)
def inject_bug_speaks_before_the_commit(patcher: Patcher) -> None:
    original = directory_model.step_directory

    def step_and_send_before_commit(
        participants: Any, model: directory_model.DirectoryModel, event: Any, prepared: Any = None
    ) -> Any:
        step = original(participants, model, event, prepared)
        if not step.model.uncommitted or step.model.uncommitted == model.uncommitted:
            return step
        *before, last = step.model.uncommitted
        held = (*before, Ready(last.persist))
        next_model = evolve(step.model, uncommitted=held)
        return directory_model.DirectoryResult(next_model, (last,), step.persisted)

    patcher.replace_function(original, step_and_send_before_commit)


@declare_mutant(
    "inventory",
    "Reconciliation; Delayed inventory; INV-1",
    "an inventory that predates an order drops the ordered copy",
)
def inject_bug_absence_always_counts(patcher: Patcher) -> None:
    patcher.wrap_function(
        reconcile._reconcile_copy, lambda compare, *args: compare(*args[:-1], True)
    )


@declare_mutant(
    "inventory",
    "Reconciliation; INV-1",
    "an inventory that predates a copy's verification makes the copy count as lost",
)
def inject_bug_reserved_means_lost(patcher: Patcher) -> None:
    def treat_reserved_as_missing(compare: Any, ctx: StepContext, *args: Any) -> None:
        node, group, copy, entry, counts = args
        is_sealed = copy.role not in (Role.INCOMING, Role.FREEING)
        is_lost = is_sealed and entry and entry.condition is Condition.RESERVED
        compare(ctx, node, group, copy, None if is_lost else entry, counts)

    patcher.wrap_function(reconcile._reconcile_copy, treat_reserved_as_missing)


@declare_mutant("inventory", "Reconciliation; LIVE-1", "an orphaned copy is never freed")
def inject_bug_unknown_copies_stay(patcher: Patcher) -> None:
    patcher.replace_function(reconcile._free_unknown_copy, lambda ctx, node, copy_id, entry: None)


@declare_mutant("inventory", "Fencing; LIVE-1", "a lost order is not resent")
def inject_bug_orders_are_not_repeated(patcher: Patcher) -> None:
    patcher.replace_function(reconcile._resend_order, lambda ctx, group, copy: None)


@declare_mutant(
    "lease expiry",
    "Node leases and rejoining; Brief outage; COPY-2",
    "a copy on an unreachable node is readable",
)
def inject_bug_absent_copies_are_pinned(patcher: Patcher) -> None:
    def choose_copy_even_if_absent(ctx: StepContext, group: Any, near: Any) -> Copy | None:
        roles = Role.AUTHORITATIVE, Role.REPLICA
        copies = [copy for copy in ctx.state.copies.get(group, ()) if copy.role in roles]
        return pinning.pick_best_copy(copies, near) if copies else None

    patcher.replace_function(pinning.choose_readable_copy, choose_copy_even_if_absent)
    patcher.disable_precondition(transitions.copy_is_readable)


@declare_mutant(
    "lease expiry",
    "Node leases and rejoining; COPY-2",
    "a restarted node's copy is readable before an inventory has confirmed it",
)
def inject_bug_unconfirmed_copies_are_trusted(patcher: Patcher) -> None:
    def is_down(state: Any, location: Any) -> bool:
        return location in state.nodes and not state.nodes[location].alive

    patcher.replace_function(readability.may_lack_copies, is_down)


@declare_mutant(
    "lease expiry",
    "Node leases and rejoining; HOLD-1",
    "lease expiry ends the holds on the node's copies",
)
def inject_bug_lapse_breaks_holds(patcher: Patcher) -> None:
    def lose_holds(expire: Any, ctx: StepContext, copy: CopyId, *args: Any) -> None:
        for hold in ctx.list_hold_ids(copy):
            holds.mark_hold_lost(ctx, hold)
        expire(ctx, copy, *args)

    patcher.wrap_function(membership._mark_or_remove_copy_of_expired_node, lose_holds)


@declare_mutant(
    "lease expiry",
    "Node leases and rejoining",
    "incoming copies stay on record after their node's lease expires",
)
def inject_bug_lapse_keeps_what_was_coming(patcher: Patcher) -> None:
    def skip_incoming(expire: Any, ctx: StepContext, copy: CopyId, group: Any, ms: int) -> None:
        if (copy, Role.INCOMING) not in [(each.id, each.role) for each in ctx.state.copies[group]]:
            expire(ctx, copy, group, ms)

    patcher.wrap_function(membership._mark_or_remove_copy_of_expired_node, skip_incoming)


@declare_mutant(
    "lease expiry",
    "Brief outage; COPY-2",
    "an absent copy stays authoritative after its group is recreated",
)
def inject_bug_recreated_owner_stays(patcher: Patcher) -> None:
    patcher.replace_transition_body(
        transitions.retire_or_free_outdated_copy, lambda group, copy, other, held, facts: other
    )


@declare_mutant(
    "store", "Reconciliation; Leaked objects; LIVE-1", "an orphaned object is never deleted"
)
def inject_bug_stores_are_not_scanned(patcher: Patcher) -> None:
    patcher.replace_function(ledger.send_store_scan_order, lambda *args: None)


@declare_mutant(
    "store",
    "Reconciliation; Leaked objects; LIVE-1",
    "a lost order to free a shared-store object is not resent",
)
def inject_bug_frees_of_objects_are_not_repeated(patcher: Patcher) -> None:
    patcher.replace_function(timers._resend_free_order, lambda ctx, copy_id: None)


@declare_mutant(
    "restore",
    "Directory restart and restore; COPY-2",
    "after a restore, nodes free copies that are not in the backup",
)
def inject_bug_newer_copies_are_freed(patcher: Patcher) -> None:
    patcher.replace_function(
        adoption.adopt_unknown_copies,
        lambda ctx, place, unknown, **_: ([entry.copy for entry in unknown], []),
    )


@declare_mutant(
    "restore", "Directory restart and restore; EPOCH-1", "revisions are reused after a restore"
)
def inject_bug_numbers_come_again(patcher: Patcher) -> None:
    patcher.replace_function(restoration.revision_upper_bound_for_time, lambda seconds: 1)
