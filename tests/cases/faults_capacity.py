"""Seeded faults of counts, of housekeeping, and of what waits."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import commands, events, node, orders
from pinfold.core.answers import Created
from pinfold.core.client import call_lifecycle as client_steps
from pinfold.core.directory import machine as directory
from pinfold.core.directory import timers
from pinfold.core.directory.handlers import queries
from pinfold.core.directory.records import ledger
from pinfold.core.directory.records.table import READABLE
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, State
from pinfold.core.node import freeing
from pinfold.core.node import registration as node_links
from tests.cases.switches import declare_case_mutant, everywhere, wrapped


def wrapped_create(patch: pytest.MonkeyPatch, around: Any) -> None:
    whole = directory._COMMAND_HANDLERS[commands.Create]
    patch.setitem(
        directory._COMMAND_HANDLERS, commands.Create, lambda *given: around(whole, *given)
    )


@declare_case_mutant(
    "C62", "capacity", "Capacity; Aborted move; CAP-1", "only eviction releases capacity"
)
def counted_down_by_eviction_only(patch: pytest.MonkeyPatch) -> None:
    def left(whole: Any, turn: Any, copy: Any) -> None:
        whole(turn, copy)
        if copy.role is not ledger.FREEING:
            turn.state.used[copy.node] = turn.state.used.get(copy.node, 0) + copy.slots

    wrapped(patch, ledger._on_copy_removed, left)


@declare_case_mutant("C63", "capacity", "Capacity; CAP-1", "a create reserves before it looks")
def reserve_before_looking(patch: pytest.MonkeyPatch) -> None:
    def create(whole: Any, turn: Any, session: Any, hold: Any, body: Any) -> Any:
        group = turn.state.groups.get(body.spec.group)
        if group is not None and group.state in READABLE:
            copy = turn.state.copies[group.id][0]
            turn.state.used[copy.node] += copy.slots
        return whole(turn, session, hold, body)

    wrapped_create(patch, create)


@declare_case_mutant(
    "C65", "capacity", "Migration; CAP-1", "an abort forgets one stage of a transfer"
)
def one_stage_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    """An abort of a job of which bytes are being stored leaves the job."""

    def end_job(whole: Any, turn: Any, copy: Any) -> None:
        job = turn.state.jobs.get(copy)
        if job is None or not job.storing_mask:
            whole(turn, copy)

    wrapped(patch, freeing.cancel_copy_job, end_job)


@declare_case_mutant(
    "C66", "capacity", "Capacity; CAP-1", "sizes of entries are summed, whatever room they have"
)
def sizes_are_summed(patch: pytest.MonkeyPatch) -> None:
    """An entry counts the blocks of its group, not the slots that it has."""

    def entry(whole: Any, config: Any, copy: Any) -> Any:
        return evolve(whole(config, copy), slots=len(copy.spec.sizes))

    wrapped(patch, node_links._make_inventory_entry, entry)


@declare_case_mutant(
    "C67",
    "capacity",
    "Tiering within a node; Bounded work; LIVE-1",
    "ends of copies are heard only when something is admitted",
)
def acknowledged_when_admitting(patch: pytest.MonkeyPatch) -> None:
    """Ends of copies between tiers are heard when something is reserved, and not before."""
    waiting_ends: list[Any] = []
    kind, whole = node.COMPLETION_HANDLERS[events.InstanceCloned]
    reserve = node.ORDER_HANDLERS[orders.Reserve]

    def take_reserve(turn: Any, order: Any, body: Any) -> None:
        while waiting_ends:
            whole(turn, *waiting_ends.pop())
        reserve(turn, order, body)

    patch.setitem(
        node.COMPLETION_HANDLERS,
        events.InstanceCloned,
        (kind, lambda turn, work, event: waiting_ends.append((work, event))),
    )
    patch.setitem(node.ORDER_HANDLERS, orders.Reserve, take_reserve)


@declare_case_mutant(
    "C68", "writing", "Writes; Crashed writer; LIVE-1", "what has timed out is swept by create only"
)
def swept_when_creating(patch: pytest.MonkeyPatch) -> None:
    sweep = timers._expire_due_copies
    patch.setattr(timers, "_expire_due_copies", lambda turn: None)

    def create(whole: Any, turn: Any, session: Any, hold: Any, body: Any) -> Any:
        sweep(turn)
        return whole(turn, session, hold, body)

    wrapped_create(patch, create)


@declare_case_mutant(
    "C69", "client", "Limits; Livelock", "who finds no room asks again without a pause"
)
def asks_again_at_once(patch: pytest.MonkeyPatch) -> None:
    """A call that has to wait does not wait."""

    def sleep(turn: Any, record: Any, *_: Any) -> None:
        turn.update_call(record, step="pause", waits=record.waits + 1, sleep_until=turn.now)
        turn.wake_at(turn.now)

    everywhere(patch, client_steps.pause_call, sleep)


@declare_case_mutant(
    "C73",
    "capacity",
    "Capacity; Aborted move; CAP-1",
    "the record of a copy is dropped when it is told to go",
)
def dropped_at_the_end(patch: pytest.MonkeyPatch) -> None:
    """The record of a copy goes when it is told to go."""

    def let_go(whole: Any, turn: Any, copy: Any, *, free_ordered: bool) -> None:
        whole(turn, copy, free_ordered=free_ordered)
        turn.state.copies.pop(copy.id, None)

    wrapped(patch, freeing.start_freeing, let_go)


# ---- crowds


@declare_case_mutant(
    "C83",
    "writing",
    "Writes; Crashed writer; OWN-1",
    "a second create of a group that is being written is accepted, too",
)
def no_joining(patch: pytest.MonkeyPatch) -> None:
    """Whoever creates a group that is being written is taken for its writer, too."""

    def found(whole: Any, turn: Any, session: Any, hold: Any, body: Any) -> Any:
        group = turn.state.groups.get(body.spec.group)
        if group is not None and group.state is State.WRITING:
            copy = turn.state.copies[group.id][0]
            address = turn.state.nodes[copy.node].address
            return Created(
                group.id, group.target, copy.node, address, hold, group.epoch, turn.revision
            )
        return whole(turn, session, hold, body)

    wrapped_create(patch, found)


@declare_case_mutant(
    "C83", "writing", "Bounded work; ANSWER-1", "any write in progress blocks all waiters"
)
def all_wait_for_all(patch: pytest.MonkeyPatch) -> None:
    """Nobody who waits is told anything while anything at all is being written."""

    def outcome(whole: Any, turn: Any, waiter: Any) -> str:
        if any(group.state is State.WRITING for group in turn.state.groups.values()):
            return ""
        told: str = whole(turn, waiter)
        return told

    wrapped(patch, queries._wait_outcome, outcome)


@declare_case_mutant(
    "C86", "holds", "Limits; Livelock", "while a hold is in the way the next look is now"
)
def tries_in_a_tight_loop(patch: pytest.MonkeyPatch) -> None:
    """While somebody is in the way the next look is now."""

    def next_due(whole: Any, turn: Any) -> int:
        due: int = whole(turn)
        return turn.now if turn.state.eviction_blocked else due

    wrapped(patch, timers.next_tick_time, next_due)


@declare_case_mutant(
    "C105",
    "move",
    "Migration; Lost source; MOVE-1",
    "a decision is guarded by the state before the last one",
)
def accepted_between_guard_and_write(patch: pytest.MonkeyPatch) -> None:
    """A second decision is guarded by the state that the first one saw."""

    def happen(whole: Any, turn: Any, g: Any, on: Any, c: Any, k: Any) -> Any:
        if on is ledger.On.MOVE and g.state in (State.MIGRATING_OUT, State.MIGRATING_IN):
            g = evolve(g, state=State.LOCAL, target=NO_COPY, source=NO_COPY)
        return whole(turn, g, on, c, k)

    wrapped(patch, ledger.try_transition, happen)
