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
from pinfold.verify.mutants.patching import Planting


@declare_mutant(
    "fencing",
    "Fencing; FENCE-1",
    "the directory accepts reports of an older incarnation",
    case="C61",
)
def reports_of_any_incarnation(p: Planting) -> None:
    def is_current(turn: StepContext, name: Any, incarnation: int) -> Node | None:
        return turn.state.nodes.get(name)

    p.function(membership.find_live_node, is_current)


@declare_mutant("holds", "Holds; HOLD-2", "holds remain after their session ends")
def holds_outlive_sessions(p: Planting) -> None:
    p.function(holds.release_session_holds, lambda turn, owner, taker=0: 0)
    p.function(holds.release_owner_holds, lambda turn, owner: 0)


@declare_mutant(
    "holds",
    "Holds; Double release; HOLD-1",
    "a lost hold's record is deleted before its holder is notified",
)
def lost_holds_vanish(p: Planting) -> None:
    lose = holds.mark_hold_lost

    def gone(turn: StepContext, hold_id: Any) -> None:
        lose(turn, hold_id)
        holds.delete_hold(turn, turn.state.holds[hold_id])

    p.function(lose, gone)


@declare_mutant("holds", "Holds; Pinned old copy; USE-1", "a retiring copy is freed while pinned")
def pinned_copies_are_freed(p: Planting) -> None:
    p.function(
        indexes.must_keep_retiring_copy,
        lambda state, g, c: c.role is Role.RETIRING and indexes.is_last_intact_copy(state, g, c),
    )
    p.says_yes(transitions.no_pins_on_it)


@declare_mutant("holds", "Holds; HOLD-1", "a pinned group can be evicted")
def evicts_ignore_pins(p: Planting) -> None:
    p.says_yes(transitions.unpinned)


@declare_mutant(
    "holds", "Holds; HOLD-1", "sealing a write cancels the eviction that was waiting for it"
)
def seals_forget_evicts(p: Planting) -> None:
    def sealed(g: Group, c: Copy, k: Facts) -> tuple[Group, Copy | None]:
        after, copy = body(g, c, k)
        return evolve(after, leaving=False), copy

    body = transitions.seal_write
    p.body(body, sealed)


@declare_mutant("holds", "Holds; HOLD-1", "a referenced group can be evicted")
def evicts_ignore_refs(p: Planting) -> None:
    p.says_yes(transitions.unreferenced)


@declare_mutant(
    "holds", "Holds; Pinned drain; HOLD-1", "a pinned group is moved without allow_pinned"
)
def moves_ignore_pins(p: Planting) -> None:
    p.says_yes(transitions.unpinned_or_allowed)


@declare_mutant("writing", "Writes; Crashed writer", "a write outlives its writer's session")
def writes_outlive_sessions(p: Planting) -> None:
    end_session = sessions.end_session

    def end(turn: StepContext, number: SessionId) -> int:
        state = turn.state
        before = state.writes.pop(number, None)
        released = end_session(turn, number)
        if before is not None:
            state.writes[number] = before
        return released

    p.function(end_session, end)


@declare_mutant(
    "move",
    "Migration; MOVE-2; USE-1",
    "a move's source is freed at the commit point, even if it is pinned",
)
def source_goes_at_the_commit(p: Planting) -> None:
    def freed(g: Group, c: Copy, o: Copy, held: bool, k: Facts) -> Copy | None:
        return transitions.with_role(o, Role.FREEING) if o.role is Role.AUTHORITATIVE else o

    p.body(transitions.retire_authority, freed)


@declare_mutant("move", "Migration; COPY-2", "the source stays authoritative after the commit")
def two_owners(p: Planting) -> None:
    p.body(transitions.retire_authority, lambda g, c, o, held, k: o)


@declare_mutant("move", "Free in flight; COPY-3", "a copy is reused after its Free order was sent")
def freeing_comes_back(p: Planting) -> None:
    def can_take_over(g: Group, c: Copy, k: Facts) -> bool:
        return (
            c.role in (Role.REPLICA, Role.RETIRING, Role.FREEING)
            and not c.absent
            and c.id.revision >= g.created
        )

    def already_there(turn: StepContext, group: Group, target: Any) -> list[Copy]:
        return [
            copy
            for copy in turn.state.copies.get(group.id, ())
            if copy.node == target and copy.id.revision >= group.created
        ]

    p.says_yes(transitions.can_take_over)
    p.function(transitions.can_take_over, can_take_over)
    p.function(migration.current_copies_at, already_there)


@declare_mutant(
    "move", "Migration; MOVE-2", "the last readable copy is freed when its grace period ends"
)
def last_bytes_go(p: Planting) -> None:
    p.says_yes(transitions.not_the_last)
    p.function(indexes.is_last_intact_copy, lambda state, g, c: False)


@declare_mutant(
    "move",
    "Migration; MOVE-1",
    "a group is declared lost although an intact retiring copy could be promoted",
)
def retired_are_no_heirs(p: Planting) -> None:
    read_off = ledger.gather_facts

    def without(turn: StepContext, g: Group, c: Copy, **known: Any) -> Facts:
        k = read_off(turn, g, c, **known)
        named = ledger.find_copy(turn.state.copies.get(g.id, ()), k.promote)
        if named is not None and named.role is Role.RETIRING:
            k.promote, k.promote_store = NO_COPY, False
        return k

    p.function(read_off, without)


@declare_mutant("move", "Migration; OWN-1", "aborting a move does not raise the epoch")
def aborts_keep_the_epoch(p: Planting) -> None:
    def ended(g: Group, c: Copy, k: Facts) -> tuple[Group, Copy | None]:
        after, left = transitions.abort_move(g, c, k)
        after.epoch = g.epoch
        return after, left

    p.body(transitions.abort_move, ended)


@declare_mutant(
    "move",
    "Migration; Lost source; MOVE-1",
    "losing a move's source loses the group, although the target may still complete",
)
def lost_source_ends_the_move(p: Planting) -> None:
    def gone(g: Group, c: Copy, k: Facts) -> tuple[Group, Copy | None]:
        after, left = transitions.remove_authority(g, c, k)
        if after.target != NO_COPY:
            after.state, after.target, after.reason = State.EVICTING, NO_COPY, Reason.LOST
        return after, left

    def rest(g: Group, c: Copy, o: Copy, held: bool, k: Facts) -> Copy | None:
        return transitions.supersede_others(g, c, o, held, k)

    p.body(transitions.remove_authority, gone)
    p.body(transitions.promote_after_loss, rest)


@declare_mutant(
    "capacity",
    "Capacity; Aborted move; CAP-1",
    "an aborted move releases its capacity before the data is freed",
)
def space_back_at_the_abort(p: Planting) -> None:
    def ended(g: Group, c: Copy, k: Facts) -> tuple[Group, Copy | None]:
        return transitions.abort_move(g, c, k)[0], None

    p.body(transitions.abort_move, ended)


@declare_mutant(
    "capacity", "Capacity; CAP-1", "capacity of copies that are still being freed is reallocated"
)
def freeing_takes_no_room(p: Planting) -> None:
    has_room = capacity.has_capacity

    def room(turn: StepContext, place: Any, slots: int) -> bool:
        state = turn.state
        freeing = sum(
            copy.slots
            for copies in state.copies.values()
            for copy in copies
            if copy.node == place and copy.role is Role.FREEING
        )
        return has_room(turn, place, slots - freeing)

    p.function(has_room, room)


@declare_mutant(
    "capacity", "Capacity; HOLD-1", "a tenant's held groups are evicted to enforce its quota"
)
def quotas_ignore_holds(p: Planting) -> None:
    p.says_yes(transitions.unpinned)
    p.function(ranking.is_evictable, lambda state, group, copies: True)


@declare_mutant(
    "exactly-once",
    "Exactly-once, ordered commands; Repeated command; ONCE-1",
    "a repeated command is applied again",
)
def commands_apply_twice(p: Planting) -> None:
    admit = sessions.check_sequence

    def admitted(turn: StepContext, command: Command) -> Refusal | Answered | None:
        said = admit(turn, command)
        return None if isinstance(said, Answered) else said

    p.function(admit, admitted)


@declare_mutant(
    "exactly-once",
    "Exactly-once, ordered commands; Overtaking release; ONCE-1",
    "commands are applied out of order",
)
def numbers_in_any_order(p: Planting) -> None:
    admit = sessions.check_sequence

    def admitted(turn: StepContext, command: Command) -> Refusal | Answered | None:
        said = admit(turn, command)
        return None if isinstance(said, Refusal) and said.reason == "Early" else said

    p.function(admit, admitted)


@declare_mutant(
    "durability order",
    "Exactly-once, ordered commands; DUR-1",
    "a response is not committed atomically with its effect",
)
def answers_are_not_durable(p: Planting) -> None:
    record = sessions.store_response

    def recorded(turn: StepContext, command: Command, answered: Answered) -> None:
        before = len(turn.persist)
        record(turn, command, answered)
        turn.persist[before:] = [
            write for write in turn.persist[before:] if write[0] != effects.ANSWERS
        ]

    p.function(record, recorded)


@declare_mutant(
    "durability order",
    "Directory restart and restore; DUR-1",
    "a hold is granted but not persisted",
)
def holds_are_not_durable(p: Planting) -> None:
    take = holds.take_hold

    def taken(
        turn: StepContext, hold_id: Any, kind: HoldKind, group: Any, copy: CopyId, request: str
    ) -> None:
        take(turn, hold_id, kind, group, copy, request)
        turn.persist.pop()

    p.function(take, taken)


@declare_mutant(
    "durability order",
    "Directory restart and restore; Superseded directory; EPOCH-1",
    "a directory restart does not raise the term",
)
def terms_do_not_rise(p: Planting) -> None:
    start = Directory.start

    def started(self: Directory, now: int, *_rest: object) -> Ready:
        self.state.meta = evolve(self.state.meta, term=self.state.meta.term - 1)
        return start(self, now)

    p.method(Directory, "start", started)


@declare_mutant(
    "durability order",
    "Directory restart and restore; Lost acknowledgment; DUR-1",
    "outputs are sent before their commit completes",
)
def speaks_before_the_commit(p: Planting) -> None:
    takes = directory_model.step_directory

    def hasty(cast: Any, site: Any, event: Any, prepared: Any = None) -> Any:
        step = takes(cast, site, event, prepared)
        if not step.model.held or step.model.held == site.held:
            return step
        *before, last = step.model.held
        held = (*before, Ready(last.persist))
        silent = directory_model.DirectoryModel(step.model.machine, step.model.tables, held)
        return directory_model.DirectoryResult(silent, (last,), step.persisted)

    p.function(takes, hasty)


@declare_mutant(
    "inventory",
    "Reconciliation; Delayed inventory; INV-1",
    "an inventory that predates an order drops the ordered copy",
)
def absence_always_counts(p: Planting) -> None:
    compare = reconcile._reconcile_copy
    p.function(
        compare,
        lambda turn, node, group, copy, entry, counts: compare(
            turn, node, group, copy, entry, True
        ),
    )


@declare_mutant(
    "inventory",
    "Reconciliation; INV-1",
    "an inventory that predates a copy's verification makes the copy count as lost",
)
def reserved_means_lost(p: Planting) -> None:
    compare = reconcile._reconcile_copy

    def compared(
        turn: StepContext, node: Any, group: Group, copy: Copy, entry: Any, counts: bool
    ) -> None:
        kept = copy.role in (Role.AUTHORITATIVE, Role.REPLICA, Role.RETIRING)
        if kept and counts and entry is not None and entry.condition is Condition.RESERVED:
            migration.on_copy_gone(turn, group, copy, Reason.LOST)
        else:
            compare(turn, node, group, copy, entry, counts)

    p.function(compare, compared)


@declare_mutant("inventory", "Reconciliation; LIVE-1", "an orphaned copy is never freed")
def unknown_copies_stay(p: Planting) -> None:
    p.function(reconcile._free_unknown_copy, lambda turn, node, copy_id, entry: None)


@declare_mutant("inventory", "Fencing; LIVE-1", "a lost order is not resent")
def orders_are_not_repeated(p: Planting) -> None:
    p.function(reconcile._resend_order, lambda turn, group, copy: None)


@declare_mutant(
    "lease expiry",
    "Node leases and rejoining; Brief outage; COPY-2",
    "a copy on an unreachable node is readable",
)
def absent_copies_are_pinned(p: Planting) -> None:
    def readable(c: Copy) -> bool:
        return c.role is Role.AUTHORITATIVE or c.role is Role.REPLICA

    def best(turn: StepContext, group: Any, near: Any) -> Copy | None:
        there = [copy for copy in turn.state.copies.get(group, ()) if readable(copy)]
        return pinning.pick_best_copy(there, near) if there else None

    p.function(pinning.choose_readable_copy, best)
    p.says_yes(transitions.copy_is_readable)


@declare_mutant(
    "lease expiry",
    "Node leases and rejoining; HOLD-1",
    "lease expiry ends the holds on the node's copies",
)
def lapse_breaks_holds(p: Planting) -> None:
    lapse_copy = membership._mark_expired_copy

    def lapsed(turn: StepContext, copy_id: CopyId, group_id: Any, limit_ms: int) -> None:
        for hold in turn.holds_on(copy_id):
            holds.mark_hold_lost(turn, hold)
        lapse_copy(turn, copy_id, group_id, limit_ms)

    p.function(lapse_copy, lapsed)


@declare_mutant(
    "lease expiry",
    "Node leases and rejoining",
    "incoming copies stay on record after their node's lease expires",
)
def lapse_keeps_what_was_coming(p: Planting) -> None:
    lapse_copy = membership._mark_expired_copy

    def lapsed(turn: StepContext, copy_id: CopyId, group_id: Any, limit_ms: int) -> None:
        copy = next(one for one in turn.state.copies[group_id] if one.id == copy_id)
        if copy.role is not Role.INCOMING:
            lapse_copy(turn, copy_id, group_id, limit_ms)

    p.function(lapse_copy, lapsed)


@declare_mutant(
    "lease expiry",
    "Brief outage; COPY-2",
    "an absent copy stays authoritative after its group is recreated",
)
def recreated_owner_stays(p: Planting) -> None:
    p.body(transitions.supersede_others, lambda g, c, o, held, k: o)


@declare_mutant(
    "store", "Reconciliation; Leaked objects; LIVE-1", "an orphaned object is never deleted"
)
def stores_are_not_scanned(p: Planting) -> None:
    def only_frees(turn: StepContext) -> None:
        for store in turn.config.stores:
            for copy_id in list(turn.state.unfreed.get(store.name, ())):
                timers._resend_free_order(turn, copy_id)

    p.function(timers._maintain_stores, only_frees)


@declare_mutant(
    "store",
    "Reconciliation; Leaked objects; LIVE-1",
    "a lost order to free a shared-store object is not resent",
)
def frees_of_objects_are_not_repeated(p: Planting) -> None:
    p.function(timers._resend_free_order, lambda turn, copy_id: None)


@declare_mutant(
    "restore",
    "Directory restart and restore; COPY-2",
    "after a restore, nodes free copies that are not in the backup",
)
def newer_copies_are_freed(p: Planting) -> None:
    def take(
        turn: StepContext, place: Any, unknown: Any, **_: Any
    ) -> tuple[list[CopyId], list[CopyId]]:
        return [entry.copy for entry in unknown], []

    p.function(adoption.adopt_unknown_copies, take)


@declare_mutant(
    "restore", "Directory restart and restore; EPOCH-1", "revisions are reused after a restore"
)
def numbers_come_again(p: Planting) -> None:
    p.function(restoration.beyond, lambda seconds: 1)
