"""Mutants of capacity accounting, housekeeping and waiting calls."""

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


@declare_case_mutant(
    "C63",
    "capacity",
    "Capacity; CAP-1",
    "a Create reserves capacity even if the group already exists",
)
def reserve_before_looking(patch: pytest.MonkeyPatch) -> None:
    def create(whole: Any, turn: Any, session: Any, hold: Any, body: Any) -> Any:
        group = turn.state.groups.get(body.spec.group)
        if group is not None and group.state in READABLE:
            copy = turn.state.copies[group.id][0]
            turn.state.used[copy.node] += copy.slots
        return whole(turn, session, hold, body)

    wrapped_create(patch, create)


@declare_case_mutant(
    "C65",
    "capacity",
    "Migration; CAP-1",
    "an abort does not cancel a copy job that is storing blocks",
)
def one_stage_is_forgotten(patch: pytest.MonkeyPatch) -> None:

    def end_job(whole: Any, turn: Any, copy: Any) -> None:
        job = turn.state.jobs.get(copy)
        if job is None or not job.storing_mask:
            whole(turn, copy)

    wrapped(patch, freeing.cancel_copy_job, end_job)


@declare_case_mutant(
    "C66",
    "capacity",
    "Capacity; CAP-1",
    "an inventory entry reports its number of blocks instead of its slots",
)
def sizes_are_summed(patch: pytest.MonkeyPatch) -> None:

    def entry(whole: Any, config: Any, copy: Any) -> Any:
        return evolve(whole(config, copy), slots=len(copy.spec.sizes))

    wrapped(patch, node_links._make_inventory_entry, entry)


@declare_case_mutant(
    "C67",
    "capacity",
    "Tiering within a node; Bounded work; LIVE-1",
    "a node processes completed copies between tiers only when a Reserve order arrives",
)
def acknowledged_when_admitting(patch: pytest.MonkeyPatch) -> None:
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
    "C68",
    "writing",
    "Writes; Crashed writer; LIVE-1",
    "timed-out copies are cleaned up only when a Create arrives",
)
def swept_when_creating(patch: pytest.MonkeyPatch) -> None:
    sweep = timers._expire_due_copies
    patch.setattr(timers, "_expire_due_copies", lambda turn: None)

    def create(whole: Any, turn: Any, session: Any, hold: Any, body: Any) -> Any:
        sweep(turn)
        return whole(turn, session, hold, body)

    wrapped_create(patch, create)


@declare_case_mutant(
    "C69", "client", "Limits; Livelock", "a client retries a refused call without a pause"
)
def asks_again_at_once(patch: pytest.MonkeyPatch) -> None:

    def sleep(turn: Any, record: Any, *_: Any) -> None:
        turn.update_call(record, step="pause", waits=record.waits + 1, sleep_until=turn.now)
        turn.wake_at(turn.now)

    everywhere(patch, client_steps.pause_call, sleep)


@declare_case_mutant(
    "C73",
    "capacity",
    "Capacity; Aborted move; CAP-1",
    "a node drops a copy's record when freeing starts, before it completes",
)
def dropped_at_the_end(patch: pytest.MonkeyPatch) -> None:

    def let_go(whole: Any, turn: Any, copy: Any, *, free_ordered: bool) -> None:
        whole(turn, copy, free_ordered=free_ordered)
        turn.state.copies.pop(copy.id, None)

    wrapped(patch, freeing.start_freeing, let_go)


@declare_case_mutant(
    "C83",
    "writing",
    "Writes; Crashed writer; OWN-1",
    "a Create of a group that is being written is accepted as a second writer",
)
def second_writer_is_accepted(patch: pytest.MonkeyPatch) -> None:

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

    def outcome(whole: Any, turn: Any, waiter: Any) -> str:
        if any(group.state is State.WRITING for group in turn.state.groups.values()):
            return ""
        told: str = whole(turn, waiter)
        return told

    wrapped(patch, queries._wait_outcome, outcome)


@declare_case_mutant(
    "C86", "holds", "Limits; Livelock", "the directory busy-polls while a hold blocks eviction"
)
def tries_in_a_tight_loop(patch: pytest.MonkeyPatch) -> None:

    def next_due(whole: Any, turn: Any) -> int:
        due: int = whole(turn)
        return turn.now if turn.state.eviction_blocked else due

    wrapped(patch, timers.next_tick_time, next_due)


@declare_case_mutant(
    "C105",
    "move",
    "Migration; Lost source; MOVE-1",
    "a second move is checked against the state from before the first",
)
def accepted_between_guard_and_write(patch: pytest.MonkeyPatch) -> None:

    def happen(whole: Any, turn: Any, g: Any, on: Any, c: Any, k: Any) -> Any:
        if on is ledger.On.MOVE and g.state in (State.MIGRATING_OUT, State.MIGRATING_IN):
            g = evolve(g, state=State.LOCAL, target=NO_COPY, source=NO_COPY)
        return whole(turn, g, on, c, k)

    wrapped(patch, ledger.try_transition, happen)
