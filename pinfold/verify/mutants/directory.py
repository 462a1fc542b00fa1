"""Mutants of the directory's state machine."""

from __future__ import annotations

from typing import Any

from pinfold.core import effects
from pinfold.core.answers import Answered
from pinfold.core.commands import Command
from pinfold.core.directory import Directory, timers
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers import membership, pinning, sessions
from pinfold.core.directory.policy import ranking
from pinfold.core.directory.records import capacity, holds, indexes, ledger, migration, transitions
from pinfold.core.directory.records.transitions import Facts
from pinfold.core.directory.recovery import adoption, reconcile, restoration
from pinfold.core.directory.state import Copy, Group, Node
from pinfold.core.effects import Ready
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, HoldKind, Reason, Role, SessionId, State
from pinfold.core.reports import Condition
from pinfold.verify.checker import directory_model
from pinfold.verify.mutants.declaration import declare_mutant
from pinfold.verify.mutants.patching import Patcher


@declare_mutant(
    "fencing",
    "Fencing; FENCE-1",
    "the directory accepts reports of an older incarnation",
    name="reports_of_any_incarnation",
    case="C61",
)
def inject_bug_old_incarnation_reports_are_accepted(patcher: Patcher) -> None:
    def find_node_by_name_only(ctx: StepContext, name: Any, incarnation: int) -> Node | None:
        return ctx.state.nodes.get(name)

    patcher.replace_function(membership.find_live_node, find_node_by_name_only)


@declare_mutant("holds", "Holds; HOLD-2", "holds remain after their session ends")
def inject_bug_holds_outlive_sessions(patcher: Patcher) -> None:
    patcher.replace_function(holds.release_session_holds, lambda ctx, owner, taker=0: 0)
    patcher.replace_function(holds.start_releasing_holds, lambda ctx, owner: 0)


@declare_mutant(
    "holds",
    "Holds; Double release; HOLD-1",
    "a lost hold's record is deleted before its holder is notified",
    name="lost_holds_vanish",
)
def inject_bug_lost_hold_is_deleted_before_notice(patcher: Patcher) -> None:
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


@declare_mutant(
    "holds", "Holds; HOLD-1", "a pinned group can be evicted", name="evicts_ignore_pins"
)
def inject_bug_eviction_ignores_pins(patcher: Patcher) -> None:
    patcher.disable_precondition(transitions.unpinned)


@declare_mutant(
    "holds",
    "Holds; HOLD-1",
    "sealing a write cancels the eviction that was waiting for it",
    name="seals_forget_evicts",
)
def inject_bug_seal_cancels_deferred_eviction(patcher: Patcher) -> None:
    def seal_and_cancel_eviction(
        group: Group, copy: Copy, facts: Facts
    ) -> tuple[Group, Copy | None]:
        after, new_copy = original(group, copy, facts)
        return evolve(after, leaving=False), new_copy

    original = transitions.commit_verified_write
    patcher.replace_transition_body(original, seal_and_cancel_eviction)


@declare_mutant(
    "holds", "Holds; HOLD-1", "a referenced group can be evicted", name="evicts_ignore_refs"
)
def inject_bug_eviction_ignores_refs(patcher: Patcher) -> None:
    patcher.disable_precondition(transitions.unreferenced)


@declare_mutant(
    "holds", "Holds; Pinned drain; HOLD-1", "a pinned group is moved without allow_pinned"
)
def inject_bug_moves_ignore_pins(patcher: Patcher) -> None:
    patcher.disable_precondition(transitions.is_unpinned_or_pins_are_allowed)


@declare_mutant("writing", "Writes; Crashed writer", "a write outlives its writer's session")
def inject_bug_writes_outlive_sessions(patcher: Patcher) -> None:
    end_session = sessions.end_session

    def end_session_keeping_writes(ctx: StepContext, number: SessionId) -> int:
        state = ctx.state
        before = state.writes.pop(number, None)
        released = end_session(ctx, number)
        if before is not None:
            state.writes[number] = before
        return released

    patcher.replace_function(end_session, end_session_keeping_writes)


@declare_mutant(
    "move",
    "Migration; MOVE-2; USE-1",
    "a move's source is freed at the commit point, even if it is pinned",
    name="source_goes_at_the_commit",
)
def inject_bug_move_source_is_freed_at_commit(patcher: Patcher) -> None:
    def free_source_immediately(
        group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
    ) -> Copy | None:
        return (
            transitions.with_role(other, Role.FREEING)
            if other.role is Role.AUTHORITATIVE
            else other
        )

    patcher.replace_transition_body(transitions.retire_authoritative_copy, free_source_immediately)


@declare_mutant(
    "move",
    "Migration; COPY-2",
    "the source stays authoritative after the commit",
    name="two_owners",
)
def inject_bug_move_leaves_two_authoritative_copies(patcher: Patcher) -> None:
    patcher.replace_transition_body(
        transitions.retire_authoritative_copy, lambda group, copy, other, held, facts: other
    )


@declare_mutant(
    "move",
    "Free in flight; COPY-3",
    "a copy is reused after its Free order was sent",
    name="freeing_comes_back",
)
def inject_bug_copy_is_reused_after_free_order(patcher: Patcher) -> None:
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
    "move",
    "Migration; MOVE-2",
    "the last readable copy is freed when its grace period ends",
    name="last_bytes_go",
)
def inject_bug_last_readable_copy_is_freed(patcher: Patcher) -> None:
    patcher.disable_precondition(transitions.is_not_last_intact_copy)
    patcher.replace_function(indexes.is_last_intact_copy, lambda state, group, copy: False)


@declare_mutant(
    "move",
    "Migration; MOVE-1",
    "a group is declared lost although an intact retiring copy could be promoted",
    name="retired_are_no_heirs",
)
def inject_bug_retiring_copy_is_never_promoted(patcher: Patcher) -> None:
    original = ledger.gather_transition_inputs

    def gather_facts_ignoring_retiring(
        ctx: StepContext, group: Group, copy: Copy, **overrides: Any
    ) -> Facts:
        facts = original(ctx, group, copy, **overrides)
        candidate = ledger.find_copy(ctx.state.copies.get(group.id, ()), facts.promote)
        if candidate is not None and candidate.role is Role.RETIRING:
            facts.promote, facts.promote_store = NO_COPY, False
        return facts

    patcher.replace_function(original, gather_facts_ignoring_retiring)


@declare_mutant(
    "move",
    "Migration; OWN-1",
    "aborting a move does not raise the epoch",
    name="aborts_keep_the_epoch",
)
def inject_bug_aborted_move_keeps_epoch(patcher: Patcher) -> None:
    def abort_keeping_epoch(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
        after, new_copy = transitions.abort_move(group, copy, facts)
        after.epoch = group.epoch
        return after, new_copy

    patcher.replace_transition_body(transitions.abort_move, abort_keeping_epoch)


@declare_mutant(
    "move",
    "Migration; Lost source; MOVE-1",
    "losing a move's source loses the group, although the target may still complete",
    name="lost_source_ends_the_move",
)
def inject_bug_losing_source_aborts_move(patcher: Patcher) -> None:
    def remove_source_and_abort(
        group: Group, copy: Copy, facts: Facts
    ) -> tuple[Group, Copy | None]:
        after, new_copy = transitions.remove_authoritative_copy(group, copy, facts)
        if after.target != NO_COPY:
            after.state, after.target, after.reason = State.EVICTING, NO_COPY, Reason.LOST
        return after, new_copy

    def supersede_other_copies(
        group: Group, copy: Copy, other: Copy, held: bool, facts: Facts
    ) -> Copy | None:
        return transitions.retire_or_free_outdated_copy(group, copy, other, held, facts)

    patcher.replace_transition_body(transitions.remove_authoritative_copy, remove_source_and_abort)
    patcher.replace_transition_body(transitions.promote_after_loss, supersede_other_copies)


@declare_mutant(
    "capacity",
    "Capacity; Aborted move; CAP-1",
    "an aborted move releases its capacity before the data is freed",
    name="space_back_at_the_abort",
)
def inject_bug_aborted_move_releases_capacity_early(patcher: Patcher) -> None:
    def abort_and_drop_target(group: Group, copy: Copy, facts: Facts) -> tuple[Group, Copy | None]:
        return transitions.abort_move(group, copy, facts)[0], None

    patcher.replace_transition_body(transitions.abort_move, abort_and_drop_target)


@declare_mutant(
    "capacity",
    "Capacity; CAP-1",
    "capacity of copies that are still being freed is reallocated",
    name="freeing_takes_no_room",
)
def inject_bug_capacity_ignores_copies_being_freed(patcher: Patcher) -> None:
    original = capacity.has_capacity

    def has_capacity_ignoring_freeing_copies(ctx: StepContext, place: Any, slots: int) -> bool:
        state = ctx.state
        freeing = sum(
            copy.slots
            for copies in state.copies.values()
            for copy in copies
            if copy.node == place and copy.role is Role.FREEING
        )
        return original(ctx, place, slots - freeing)

    patcher.replace_function(original, has_capacity_ignoring_freeing_copies)


@declare_mutant(
    "capacity",
    "Capacity; HOLD-1",
    "a tenant's held groups are evicted to enforce its quota",
    name="quotas_ignore_holds",
)
def inject_bug_quota_eviction_ignores_holds(patcher: Patcher) -> None:
    patcher.disable_precondition(transitions.unpinned)
    patcher.replace_function(ranking.is_evictable, lambda state, group, copies: True)


@declare_mutant(
    "exactly-once",
    "Exactly-once, ordered commands; Repeated command; ONCE-1",
    "a repeated command is applied again",
)
def inject_bug_commands_apply_twice(patcher: Patcher) -> None:
    admit = sessions.check_sequence

    def admit_duplicates(ctx: StepContext, command: Command) -> Refusal | Answered | None:
        result = admit(ctx, command)
        return None if isinstance(result, Answered) else result

    patcher.replace_function(admit, admit_duplicates)


@declare_mutant(
    "exactly-once",
    "Exactly-once, ordered commands; Overtaking release; ONCE-1",
    "commands are applied out of order",
    name="numbers_in_any_order",
)
def inject_bug_commands_apply_out_of_order(patcher: Patcher) -> None:
    admit = sessions.check_sequence

    def admit_out_of_order_commands(
        ctx: StepContext, command: Command
    ) -> Refusal | Answered | None:
        result = admit(ctx, command)
        return None if isinstance(result, Refusal) and result.reason == "Early" else result

    patcher.replace_function(admit, admit_out_of_order_commands)


@declare_mutant(
    "durability order",
    "Exactly-once, ordered commands; DUR-1",
    "a response is not committed atomically with its effect",
    name="answers_are_not_durable",
)
def inject_bug_responses_are_not_durable(patcher: Patcher) -> None:
    record = sessions.store_response

    def store_response_without_persisting(
        ctx: StepContext, command: Command, answered: Answered
    ) -> None:
        before = len(ctx.persist)
        record(ctx, command, answered)
        ctx.persist[before:] = [
            write for write in ctx.persist[before:] if write[0] != effects.ANSWERS
        ]

    patcher.replace_function(record, store_response_without_persisting)


@declare_mutant(
    "durability order",
    "Directory restart and restore; DUR-1",
    "a hold is granted but not persisted",
)
def inject_bug_holds_are_not_durable(patcher: Patcher) -> None:
    take = holds.take_hold

    def take_hold_without_persisting(
        ctx: StepContext, hold_id: Any, kind: HoldKind, group: Any, copy: CopyId, request: str
    ) -> None:
        take(ctx, hold_id, kind, group, copy, request)
        ctx.persist.pop()

    patcher.replace_function(take, take_hold_without_persisting)


@declare_mutant(
    "durability order",
    "Directory restart and restore; Superseded directory; EPOCH-1",
    "a directory restart does not raise the term",
    name="terms_do_not_rise",
)
def inject_bug_restart_keeps_term(patcher: Patcher) -> None:
    start = Directory.start

    def start_in_same_term(self: Directory, now: int, *_args: object, **_options: object) -> Ready:
        self.state.meta = evolve(self.state.meta, term=self.state.meta.term - 1)
        return start(self, now)

    patcher.replace_attribute(Directory, "start", start_in_same_term)


@declare_mutant(
    "durability order",
    "Directory restart and restore; Lost acknowledgment; DUR-1",
    "outputs are sent before their commit completes",
    name="speaks_before_the_commit",
)
def inject_bug_outputs_are_sent_before_commit(patcher: Patcher) -> None:
    original = directory_model.step_directory

    def step_and_send_before_commit(
        participants: Any, model: directory_model.DirectoryModel, event: Any, prepared: Any = None
    ) -> Any:
        step = original(participants, model, event, prepared)
        if not step.model.uncommitted or step.model.uncommitted == model.uncommitted:
            return step
        *before, last = step.model.uncommitted
        held = (*before, Ready(last.persist))
        next_model = directory_model.DirectoryModel(step.model.machine, step.model.tables, held)
        return directory_model.DirectoryResult(next_model, (last,), step.persisted)

    patcher.replace_function(original, step_and_send_before_commit)


@declare_mutant(
    "inventory",
    "Reconciliation; Delayed inventory; INV-1",
    "an inventory that predates an order drops the ordered copy",
    name="absence_always_counts",
)
def inject_bug_stale_inventory_drops_ordered_copy(patcher: Patcher) -> None:
    compare = reconcile._reconcile_copy
    patcher.replace_function(
        compare,
        lambda ctx, node, group, copy, entry, absence_counts: compare(
            ctx, node, group, copy, entry, True
        ),
    )


@declare_mutant(
    "inventory",
    "Reconciliation; INV-1",
    "an inventory that predates a copy's verification makes the copy count as lost",
    name="reserved_means_lost",
)
def inject_bug_stale_inventory_marks_copy_lost(patcher: Patcher) -> None:
    compare = reconcile._reconcile_copy

    def treat_reserved_as_lost(
        ctx: StepContext, node: Any, group: Group, copy: Copy, entry: Any, absence_counts: bool
    ) -> None:
        kept = copy.role in (Role.AUTHORITATIVE, Role.REPLICA, Role.RETIRING)
        if kept and absence_counts and entry is not None and entry.condition is Condition.RESERVED:
            migration.on_copy_gone(ctx, group, copy, Reason.LOST)
        else:
            compare(ctx, node, group, copy, entry, absence_counts)

    patcher.replace_function(compare, treat_reserved_as_lost)


@declare_mutant(
    "inventory",
    "Reconciliation; LIVE-1",
    "an orphaned copy is never freed",
    name="unknown_copies_stay",
)
def inject_bug_orphaned_copies_are_never_freed(patcher: Patcher) -> None:
    patcher.replace_function(reconcile._free_unknown_copy, lambda ctx, node, copy_id, entry: None)


@declare_mutant(
    "inventory", "Fencing; LIVE-1", "a lost order is not resent", name="orders_are_not_repeated"
)
def inject_bug_lost_orders_are_not_resent(patcher: Patcher) -> None:
    patcher.replace_function(reconcile._resend_order, lambda ctx, group, copy: None)


@declare_mutant(
    "lease expiry",
    "Node leases and rejoining; Brief outage; COPY-2",
    "a copy on an unreachable node is readable",
    name="absent_copies_are_pinned",
)
def inject_bug_unreachable_copies_are_readable(patcher: Patcher) -> None:
    def has_readable_role(copy: Copy) -> bool:
        return copy.role is Role.AUTHORITATIVE or copy.role is Role.REPLICA

    def choose_copy_even_if_absent(ctx: StepContext, group_id: Any, near: Any) -> Copy | None:
        candidates = [
            each for each in ctx.state.copies.get(group_id, ()) if has_readable_role(each)
        ]
        return pinning.pick_best_copy(candidates, near) if candidates else None

    patcher.replace_function(pinning.choose_readable_copy, choose_copy_even_if_absent)
    patcher.disable_precondition(transitions.copy_is_readable)


@declare_mutant(
    "lease expiry",
    "Node leases and rejoining; HOLD-1",
    "lease expiry ends the holds on the node's copies",
    name="lapse_breaks_holds",
)
def inject_bug_node_lease_expiry_ends_holds(patcher: Patcher) -> None:
    original = membership._mark_or_remove_copy_of_expired_node

    def expire_and_lose_holds(
        ctx: StepContext, copy_id: CopyId, group_id: Any, limit_ms: int
    ) -> None:
        for hold in ctx.list_hold_ids(copy_id):
            holds.mark_hold_lost(ctx, hold)
        original(ctx, copy_id, group_id, limit_ms)

    patcher.replace_function(original, expire_and_lose_holds)


@declare_mutant(
    "lease expiry",
    "Node leases and rejoining",
    "incoming copies stay on record after their node's lease expires",
    name="lapse_keeps_what_was_coming",
)
def inject_bug_lease_expiry_keeps_incoming_copies(patcher: Patcher) -> None:
    original = membership._mark_or_remove_copy_of_expired_node

    def expire_unless_incoming(
        ctx: StepContext, copy_id: CopyId, group_id: Any, limit_ms: int
    ) -> None:
        copy = next(each for each in ctx.state.copies[group_id] if each.id == copy_id)
        if copy.role is not Role.INCOMING:
            original(ctx, copy_id, group_id, limit_ms)

    patcher.replace_function(original, expire_unless_incoming)


@declare_mutant(
    "lease expiry",
    "Brief outage; COPY-2",
    "an absent copy stays authoritative after its group is recreated",
    name="recreated_owner_stays",
)
def inject_bug_old_copy_stays_authoritative_after_recreate(patcher: Patcher) -> None:
    patcher.replace_transition_body(
        transitions.retire_or_free_outdated_copy, lambda group, copy, other, held, facts: other
    )


@declare_mutant(
    "store",
    "Reconciliation; Leaked objects; LIVE-1",
    "an orphaned object is never deleted",
    name="stores_are_not_scanned",
)
def inject_bug_shared_stores_are_not_scanned(patcher: Patcher) -> None:
    def resend_frees_without_scanning(ctx: StepContext) -> None:
        for store in ctx.config.stores:
            for copy_id in list(ctx.state.unfreed.get(store.name, ())):
                timers._resend_free_order(ctx, copy_id)

    patcher.replace_function(
        timers._send_due_store_deletions_and_scans, resend_frees_without_scanning
    )


@declare_mutant(
    "store",
    "Reconciliation; Leaked objects; LIVE-1",
    "a lost order to free a shared-store object is not resent",
    name="frees_of_objects_are_not_repeated",
)
def inject_bug_object_free_orders_are_not_resent(patcher: Patcher) -> None:
    patcher.replace_function(timers._resend_free_order, lambda ctx, copy_id: None)


@declare_mutant(
    "restore",
    "Directory restart and restore; COPY-2",
    "after a restore, nodes free copies that are not in the backup",
    name="newer_copies_are_freed",
)
def inject_bug_restore_frees_copies_newer_than_backup(patcher: Patcher) -> None:
    def free_instead_of_adopting(
        ctx: StepContext, place: Any, unknown: Any, **_: Any
    ) -> tuple[list[CopyId], list[CopyId]]:
        return [entry.copy for entry in unknown], []

    patcher.replace_function(adoption.adopt_unknown_copies, free_instead_of_adopting)


@declare_mutant(
    "restore",
    "Directory restart and restore; EPOCH-1",
    "revisions are reused after a restore",
    name="numbers_come_again",
)
def inject_bug_revisions_are_reused_after_restore(patcher: Patcher) -> None:
    patcher.replace_function(restoration.revision_upper_bound_for_time, lambda seconds: 1)
