"""Seeded faults of the directory; `pinfold/verify/mutants/registry.py` says what each is about."""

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
from pinfold.verify.mutants.patching import Planting


def reports_of_any_incarnation(p: Planting) -> None:
    def is_current(turn: StepContext, name: Any, incarnation: int) -> Node | None:
        return turn.state.nodes.get(name)

    p.function(membership.find_live_node, is_current)


# ---- holds


def holds_outlive_sessions(p: Planting) -> None:
    p.function(holds.release_session_holds, lambda turn, owner, taker=0: 0)
    p.function(holds.release_owner_holds, lambda turn, owner: 0)


def lost_holds_vanish(p: Planting) -> None:
    lose = holds.mark_hold_lost

    def gone(turn: StepContext, hold_id: Any) -> None:
        lose(turn, hold_id)
        holds.delete_hold(turn, turn.state.holds[hold_id])

    p.function(lose, gone)


def pinned_copies_are_freed(p: Planting) -> None:
    p.function(
        indexes.must_keep_retiring_copy,
        lambda state, g, c: c.role is Role.RETIRING and indexes.is_last_intact_copy(state, g, c),
    )
    p.says_yes(transitions.no_pins_on_it)


def evicts_ignore_pins(p: Planting) -> None:
    p.says_yes(transitions.unpinned)


def seals_forget_evicts(p: Planting) -> None:
    def sealed(g: Group, c: Copy, k: Facts) -> tuple[Group, Copy | None]:
        after, copy = body(g, c, k)
        return evolve(after, leaving=False), copy

    body = transitions.seal_write
    p.body(body, sealed)


def evicts_ignore_refs(p: Planting) -> None:
    p.says_yes(transitions.unreferenced)


def moves_ignore_pins(p: Planting) -> None:
    p.says_yes(transitions.unpinned_or_allowed)


# ---- writing and moving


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


def source_goes_at_the_commit(p: Planting) -> None:
    def freed(g: Group, c: Copy, o: Copy, held: bool, k: Facts) -> Copy | None:
        return transitions.with_role(o, Role.FREEING) if o.role is Role.AUTHORITATIVE else o

    p.body(transitions.retire_authority, freed)


def two_owners(p: Planting) -> None:
    p.body(transitions.retire_authority, lambda g, c, o, held, k: o)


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


def last_bytes_go(p: Planting) -> None:
    p.says_yes(transitions.not_the_last)
    p.function(indexes.is_last_intact_copy, lambda state, g, c: False)


def retired_are_no_heirs(p: Planting) -> None:
    read_off = ledger.gather_facts

    def without(turn: StepContext, g: Group, c: Copy, **known: Any) -> Facts:
        k = read_off(turn, g, c, **known)
        named = ledger.find_copy(turn.state.copies.get(g.id, ()), k.promote)
        if named is not None and named.role is Role.RETIRING:
            k.promote, k.promote_store = NO_COPY, False
        return k

    p.function(read_off, without)


def aborts_keep_the_epoch(p: Planting) -> None:
    def ended(g: Group, c: Copy, k: Facts) -> tuple[Group, Copy | None]:
        after, left = transitions.abort_move(g, c, k)
        after.epoch = g.epoch
        return after, left

    p.body(transitions.abort_move, ended)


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


# ---- capacity


def space_back_at_the_abort(p: Planting) -> None:
    def ended(g: Group, c: Copy, k: Facts) -> tuple[Group, Copy | None]:
        return transitions.abort_move(g, c, k)[0], None

    p.body(transitions.abort_move, ended)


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


def quotas_ignore_holds(p: Planting) -> None:
    p.says_yes(transitions.unpinned)
    p.function(ranking.is_evictable, lambda state, group, copies: True)


# ---- exactly once, durable, in order


def commands_apply_twice(p: Planting) -> None:
    admit = sessions.check_sequence

    def admitted(turn: StepContext, command: Command) -> Refusal | Answered | None:
        said = admit(turn, command)
        return None if isinstance(said, Answered) else said

    p.function(admit, admitted)


def numbers_in_any_order(p: Planting) -> None:
    admit = sessions.check_sequence

    def admitted(turn: StepContext, command: Command) -> Refusal | Answered | None:
        said = admit(turn, command)
        return None if isinstance(said, Refusal) and said.reason == "Early" else said

    p.function(admit, admitted)


def answers_are_not_durable(p: Planting) -> None:
    record = sessions.store_response

    def recorded(turn: StepContext, command: Command, answered: Answered) -> None:
        before = len(turn.persist)
        record(turn, command, answered)
        turn.persist[before:] = [
            write for write in turn.persist[before:] if write[0] != effects.ANSWERS
        ]

    p.function(record, recorded)


def holds_are_not_durable(p: Planting) -> None:
    take = holds.take_hold

    def taken(
        turn: StepContext, hold_id: Any, kind: HoldKind, group: Any, copy: CopyId, request: str
    ) -> None:
        take(turn, hold_id, kind, group, copy, request)
        turn.persist.pop()

    p.function(take, taken)


def terms_do_not_rise(p: Planting) -> None:
    start = Directory.start

    def started(self: Directory, now: int, *_rest: object) -> Ready:
        self.state.meta = evolve(self.state.meta, term=self.state.meta.term - 1)
        return start(self, now)

    p.method(Directory, "start", started)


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


# ---- inventories


def absence_always_counts(p: Planting) -> None:
    compare = reconcile._reconcile_copy
    p.function(
        compare,
        lambda turn, node, group, copy, entry, counts: compare(
            turn, node, group, copy, entry, True
        ),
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


def unknown_copies_stay(p: Planting) -> None:
    p.function(reconcile._free_unknown_copy, lambda turn, node, copy_id, entry: None)


def orders_are_not_repeated(p: Planting) -> None:
    p.function(reconcile._resend_order, lambda turn, group, copy: None)


# ---- lapse and return


def absent_copies_are_pinned(p: Planting) -> None:
    def readable(c: Copy) -> bool:
        return c.role is Role.AUTHORITATIVE or c.role is Role.REPLICA

    def best(turn: StepContext, group: Any, near: Any) -> Copy | None:
        there = [copy for copy in turn.state.copies.get(group, ()) if readable(copy)]
        return pinning.pick_best_copy(there, near) if there else None

    p.function(pinning.choose_readable_copy, best)
    p.says_yes(transitions.copy_is_readable)


def lapse_breaks_holds(p: Planting) -> None:
    lapse_copy = membership._mark_expired_copy

    def lapsed(turn: StepContext, copy_id: CopyId, group_id: Any, limit_ms: int) -> None:
        for hold in turn.holds_on(copy_id):
            holds.mark_hold_lost(turn, hold)
        lapse_copy(turn, copy_id, group_id, limit_ms)

    p.function(lapse_copy, lapsed)


def lapse_keeps_what_was_coming(p: Planting) -> None:
    lapse_copy = membership._mark_expired_copy

    def lapsed(turn: StepContext, copy_id: CopyId, group_id: Any, limit_ms: int) -> None:
        copy = next(one for one in turn.state.copies[group_id] if one.id == copy_id)
        if copy.role is not Role.INCOMING:
            lapse_copy(turn, copy_id, group_id, limit_ms)

    p.function(lapse_copy, lapsed)


def recreated_owner_stays(p: Planting) -> None:
    p.body(transitions.supersede_others, lambda g, c, o, held, k: o)


# ---- stores


def stores_are_not_scanned(p: Planting) -> None:
    def only_frees(turn: StepContext) -> None:
        for store in turn.config.stores:
            for copy_id in list(turn.state.unfreed.get(store.name, ())):
                timers._resend_free_order(turn, copy_id)

    p.function(timers._maintain_stores, only_frees)


def frees_of_objects_are_not_repeated(p: Planting) -> None:
    p.function(timers._resend_free_order, lambda turn, copy_id: None)


# ---- restores


def newer_copies_are_freed(p: Planting) -> None:
    def take(
        turn: StepContext, place: Any, unknown: Any, **_: Any
    ) -> tuple[list[CopyId], list[CopyId]]:
        return [entry.copy for entry in unknown], []

    p.function(adoption.adopt_unknown_copies, take)


def numbers_come_again(p: Planting) -> None:
    p.function(restoration.beyond, lambda seconds: 1)
