"""Mutants of capacity accounting, housekeeping and waiting calls."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import commands, events, node, orders
from pinfold.core.answers import Created
from pinfold.core.client import call_lifecycle as call_lifecycle
from pinfold.core.directory import machine as directory
from pinfold.core.directory import timers
from pinfold.core.directory.handlers import queries
from pinfold.core.directory.records import ledger
from pinfold.core.directory.records.table import READABLE
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, State
from pinfold.core.node import freeing
from pinfold.core.node import registration as registration
from tests.cases.switches import declare_mutant_for_known_bug, replace_everywhere, wrap_function


def wrap_create_handler(patch: pytest.MonkeyPatch, wrapper: Any) -> None:
    original = directory._COMMAND_HANDLERS[commands.Create]
    patch.setitem(
        directory._COMMAND_HANDLERS, commands.Create, lambda *args: wrapper(original, *args)
    )


@declare_mutant_for_known_bug(
    "C62", "capacity", "Capacity; Aborted move; CAP-1", "only eviction releases capacity"
)
def inject_bug_only_eviction_releases_capacity(patch: pytest.MonkeyPatch) -> None:
    def remove_copy_without_releasing_capacity(original: Any, ctx: Any, copy: Any) -> None:
        original(ctx, copy)
        if copy.role is not ledger.FREEING:
            ctx.state.used[copy.node] = ctx.state.used.get(copy.node, 0) + copy.slots

    wrap_function(patch, ledger._on_copy_removed, remove_copy_without_releasing_capacity)


@declare_mutant_for_known_bug(
    "C63",
    "capacity",
    "Capacity; CAP-1",
    "a Create reserves capacity even if the group already exists",
)
def inject_bug_existing_group_reserves_capacity(patch: pytest.MonkeyPatch) -> None:
    def reserve_then_create(original: Any, ctx: Any, session: Any, hold: Any, body: Any) -> Any:
        group = ctx.state.groups.get(body.spec.group)
        if group is not None and group.state in READABLE:
            copy = ctx.state.copies[group.id][0]
            ctx.state.used[copy.node] += copy.slots
        return original(ctx, session, hold, body)

    wrap_create_handler(patch, reserve_then_create)


@declare_mutant_for_known_bug(
    "C65",
    "capacity",
    "Migration; CAP-1",
    "an abort does not cancel a copy job that is storing blocks",
)
def inject_bug_abort_does_not_cancel_job_with_pending_writes(patch: pytest.MonkeyPatch) -> None:

    def cancel_job_unless_writes_pending(original: Any, ctx: Any, copy: Any) -> None:
        job = ctx.state.jobs.get(copy)
        if job is None or not job.storing_mask:
            original(ctx, copy)

    wrap_function(patch, freeing.cancel_copy_job, cancel_job_unless_writes_pending)


@declare_mutant_for_known_bug(
    "C66",
    "capacity",
    "Capacity; CAP-1",
    "an inventory entry reports its number of blocks instead of its slots",
)
def inject_bug_inventory_counts_blocks_as_slots(patch: pytest.MonkeyPatch) -> None:

    def make_inventory_entry_with_block_count(original: Any, config: Any, copy: Any) -> Any:
        return evolve(original(config, copy), slots=len(copy.spec.sizes))

    wrap_function(patch, registration._make_inventory_entry, make_inventory_entry_with_block_count)


@declare_mutant_for_known_bug(
    "C67",
    "capacity",
    "Tiering within a node; Bounded work; LIVE-1",
    "a node processes completed copies between tiers only when a Reserve order arrives",
)
def inject_bug_tier_copy_completes_only_on_next_reservation(patch: pytest.MonkeyPatch) -> None:
    pending_completions: list[Any] = []
    kind, original = node.COMPLETION_HANDLERS[events.InstanceCloned]
    reserve = node.ORDER_HANDLERS[orders.Reserve]

    def process_completions_then_reserve(ctx: Any, order: Any, body: Any) -> None:
        while pending_completions:
            original(ctx, *pending_completions.pop())
        reserve(ctx, order, body)

    patch.setitem(
        node.COMPLETION_HANDLERS,
        events.InstanceCloned,
        (kind, lambda ctx, operation, event: pending_completions.append((operation, event))),
    )
    patch.setitem(node.ORDER_HANDLERS, orders.Reserve, process_completions_then_reserve)


@declare_mutant_for_known_bug(
    "C68",
    "writing",
    "Writes; Crashed writer; LIVE-1",
    "timed-out copies are cleaned up only when a Create arrives",
)
def inject_bug_copies_expire_only_on_create_command(patch: pytest.MonkeyPatch) -> None:
    sweep = timers._expire_due_copies
    patch.setattr(timers, "_expire_due_copies", lambda ctx: None)

    def expire_copies_then_create_group(
        original: Any, ctx: Any, session: Any, hold: Any, body: Any
    ) -> Any:
        sweep(ctx)
        return original(ctx, session, hold, body)

    wrap_create_handler(patch, expire_copies_then_create_group)


@declare_mutant_for_known_bug(
    "C69", "client", "Limits; Livelock", "a client retries a refused call without a pause"
)
def inject_bug_client_retries_without_backoff(patch: pytest.MonkeyPatch) -> None:

    def wake_immediately(ctx: Any, record: Any, *_: Any) -> None:
        ctx.update_call(record, step="pause", waits=record.waits + 1, sleep_until=ctx.now)
        ctx.schedule_wakeup(ctx.now)

    replace_everywhere(patch, call_lifecycle.pause_call, wake_immediately)


@declare_mutant_for_known_bug(
    "C73",
    "capacity",
    "Capacity; Aborted move; CAP-1",
    "a node drops a copy's record when freeing starts, before it completes",
)
def inject_bug_copy_forgotten_before_free(patch: pytest.MonkeyPatch) -> None:

    def start_freeing_and_drop_copy_state(
        original: Any, ctx: Any, copy: Any, *, free_ordered: bool
    ) -> None:
        original(ctx, copy, free_ordered=free_ordered)
        ctx.state.copies.pop(copy.id, None)

    wrap_function(patch, freeing.start_freeing, start_freeing_and_drop_copy_state)


@declare_mutant_for_known_bug(
    "C83",
    "writing",
    "Writes; Crashed writer; OWN-1",
    "a Create of a group that is being written is accepted as a second writer",
)
def inject_bug_second_writer_is_accepted(patch: pytest.MonkeyPatch) -> None:

    def accept_second_writer(original: Any, ctx: Any, session: Any, hold: Any, body: Any) -> Any:
        group = ctx.state.groups.get(body.spec.group)
        if group is not None and group.state is State.WRITING:
            copy = ctx.state.copies[group.id][0]
            address = ctx.state.nodes[copy.node].address
            return Created(
                group.id, group.target, copy.node, address, hold, group.epoch, ctx.revision
            )
        return original(ctx, session, hold, body)

    wrap_create_handler(patch, accept_second_writer)


@declare_mutant_for_known_bug(
    "C83", "writing", "Bounded work; ANSWER-1", "any write in progress blocks all waiters"
)
def inject_bug_unrelated_write_delays_waiters(patch: pytest.MonkeyPatch) -> None:

    def wait_while_any_group_is_writing(original: Any, ctx: Any, waiter: Any) -> str:
        if any(group.state is State.WRITING for group in ctx.state.groups.values()):
            return ""
        outcome: str = original(ctx, waiter)
        return outcome

    wrap_function(patch, queries._evaluate_wait, wait_while_any_group_is_writing)


@declare_mutant_for_known_bug(
    "C86", "holds", "Limits; Livelock", "the directory busy-polls while a hold blocks eviction"
)
def inject_bug_blocked_eviction_busy_polls(patch: pytest.MonkeyPatch) -> None:

    def tick_immediately_if_eviction_blocked(original: Any, ctx: Any) -> int:
        due: int = original(ctx)
        return ctx.now if ctx.state.eviction_blocked else due

    wrap_function(patch, timers.next_tick_time, tick_immediately_if_eviction_blocked)


@declare_mutant_for_known_bug(
    "C105",
    "move",
    "Migration; Lost source; MOVE-1",
    "a second move is checked against the state from before the first",
)
def inject_bug_move_checks_stale_state(patch: pytest.MonkeyPatch) -> None:

    def transition_from_stale_state(
        original: Any, ctx: Any, group: Any, event: Any, copy: Any, facts: Any
    ) -> Any:
        if event is ledger.On.MOVE and group.state in (State.MIGRATING_OUT, State.MIGRATING_IN):
            group = evolve(group, state=State.LOCAL, target=NO_COPY, source=NO_COPY)
        return original(ctx, group, event, copy, facts)

    wrap_function(patch, ledger.try_transition, transition_from_stale_state)
