"""Mutants of a node's guards, storage I/O, copy jobs and slots."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core import events, node, orders, requests
from pinfold.core.evolve import evolve
from pinfold.core.node import copy_jobs, freeing, guards, tiering
from pinfold.core.node import io as node_io
from pinfold.core.node.allocator import count_slots, release_slots
from pinfold.core.node.context import StepContext
from pinfold.core.node.state import Stage, find_instance_in_tier
from tests.cases.switches import (
    declare_mutant_for_known_bug,
    replace_everywhere,
    wrap_function,
    wrap_method,
)


def wrap_completion_handler(
    patch: pytest.MonkeyPatch, handlers: dict[type, Any], kind: type, wrapper: Any
) -> None:
    """Replace the handler of the completion `kind` with a call of `wrapper(handler, ...)`."""
    op_kind, original = handlers[kind]
    patch.setitem(
        handlers,
        kind,
        (op_kind, lambda ctx, operation, event: wrapper(original, ctx, operation, event)),
    )


@declare_mutant_for_known_bug(
    "C07",
    "guards",
    "Tiering within a node; USE-1",
    "a move between tiers takes an extra guard and never releases it",
)
def inject_bug_tier_move_leaks_guard(patch: pytest.MonkeyPatch) -> None:
    def start_tier_move_with_extra_guard(
        original: Any, ctx: Any, copy: Any, source: Any, tier: Any
    ) -> bool:
        started: bool = original(ctx, copy, source, tier)
        if started:
            ctx.adjust_access_guard_count(copy.id, source.instance.tier, 1)
        return started

    wrap_function(patch, tiering._start_local_move, start_tier_move_with_extra_guard)


@declare_mutant_for_known_bug(
    "C08", "capacity", "Tiering within a node; CAP-1", "a failed demotion is not cleaned up"
)
def inject_bug_failed_demotion_skips_cleanup(patch: pytest.MonkeyPatch) -> None:
    replace_everywhere(patch, tiering._abort_local_move, lambda ctx, copy, target: None)


@declare_mutant_for_known_bug(
    "C12",
    "capacity",
    "Capacity; CAP-1",
    "a repeated Free returns a freed copy's slots a second time",
)
def inject_bug_double_free_releases_slots_twice(patch: pytest.MonkeyPatch) -> None:
    freed: dict[Any, Any] = {}

    def remember_released_slots(original: Any, ctx: Any, operation: Any, event: Any) -> None:
        place = find_instance_in_tier(ctx.state.copies[operation.copy], operation.tier)
        freed[operation.copy] = (operation.tier, place.slots if place is not None else ())
        original(ctx, operation, event)

    def free_slots_again(ctx: Any, order: Any, body: Any) -> None:
        if body.copy in freed and body.copy not in ctx.state.copies:
            tier, slots = freed[body.copy]
            ctx.state.slots[tier] = evolve(
                ctx.state.slots[tier], used=ctx.state.slots[tier].used - count_slots(slots)
            )
        freeing.on_free_order(ctx, order, body)

    wrap_completion_handler(
        patch, node.COMPLETION_HANDLERS, events.InstanceReleased, remember_released_slots
    )
    patch.setitem(node.ORDER_HANDLERS, orders.Free, free_slots_again)


@declare_mutant_for_known_bug(
    "C17",
    "guards",
    "Guards; Tiering within a node; USE-1",
    "a move between tiers releases the guard on its source as soon as it is queued",
)
def inject_bug_tier_move_source_is_unguarded(patch: pytest.MonkeyPatch) -> None:

    def start_tier_move_without_source_guard(
        original: Any, ctx: Any, copy: Any, source: Any, tier: Any
    ) -> bool:
        started: bool = original(ctx, copy, source, tier)
        if started:
            job = max(ctx.state.ops)
            operation = ctx.state.ops[job]
            ctx.state.ops[job] = evolve(
                operation, guarded=(*operation.guarded[1:], *operation.guarded[1:])
            )
            ctx.adjust_access_guard_count(copy.id, source.instance.tier, -1)
            ctx.adjust_access_guard_count(copy.id, tier, 1)
        return started

    wrap_function(patch, tiering._start_local_move, start_tier_move_without_source_guard)


@declare_mutant_for_known_bug(
    "C24", "guards", "Guards; Paused reader; USE-1", "a copy is freed while one guard remains"
)
def inject_bug_last_guard_is_ignored(patch: pytest.MonkeyPatch) -> None:

    def reclaim_with_one_guard_left(original: Any, ctx: Any, copy_id: Any) -> None:
        copy = ctx.state.copies.get(copy_id)
        for place in copy.places if copy is not None else ():
            if (
                place.stage is Stage.RETIRING
                and ctx.state.guard_counts.get((copy_id, place.instance.tier)) == 1
            ):
                ctx.replace_copy_instance_in_tier(copy, evolve(place, stage=Stage.RELEASING))
                freeing.submit_release(ctx, copy_id, place.instance)
        original(ctx, copy_id)

    wrap_function(patch, freeing.release_retired_instances_not_in_use, reclaim_with_one_guard_left)


@declare_mutant_for_known_bug(
    "C21",
    "guards",
    "Guards; Paused reader; LIVE-1",
    "freeing a copy waits for an I/O completion even if none is pending",
)
def inject_bug_free_waits_for_missing_completion(patch: pytest.MonkeyPatch) -> None:

    def free_without_releasing_storage(
        original: Any, ctx: Any, copy: Any, *, free_ordered: bool
    ) -> None:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(
                freeing, "release_retired_instances_not_in_use", lambda ctx, copy_id: None
            )
            original(ctx, copy, free_ordered=free_ordered)

    wrap_function(patch, freeing.start_freeing, free_without_releasing_storage)


@declare_mutant_for_known_bug(
    "C22",
    "move",
    "Migration; Livelock; ANSWER-1",
    "a copy job that reaches its deadline is dropped without a failure report",
)
def inject_bug_expired_job_is_not_reported(patch: pytest.MonkeyPatch) -> None:
    def drop_expired_jobs(original: Any, ctx: Any) -> None:
        for job in list(ctx.state.jobs.values()):
            if job.deadline <= ctx.now:
                freeing.cancel_copy_job(ctx, job.copy)
        original(ctx)

    wrap_function(patch, copy_jobs.run_copy_job_timers, drop_expired_jobs)


@declare_mutant_for_known_bug(
    "C41",
    "move",
    "Migration; Delayed failure; COPY-1",
    "a fetch that its source refused is reported as successful",
)
def inject_bug_refused_fetch_reports_success(patch: pytest.MonkeyPatch) -> None:

    def complete_job_on_refusal(ctx: Any, event: Any) -> None:
        job = copy_jobs._find_fetch_job(ctx, event.token, event.copy)
        if job is not None:
            copy_jobs._complete_copy_job(ctx, job)

    patch.setitem(node.HANDLERS, requests.NodeRefused, complete_job_on_refusal)


@declare_mutant_for_known_bug(
    "C25",
    "capacity",
    "Capacity; Aborted move; CAP-1",
    "aborting a write returns its slots to the pool immediately",
)
def inject_bug_aborted_write_frees_slots_early(patch: pytest.MonkeyPatch) -> None:
    def abort_and_release_slots(original: Any, ctx: Any, request: Any) -> None:
        original(ctx, request)
        copy = ctx.state.copies.get(request.copy)
        if copy is not None and copy.failed:
            place = copy.places[0]
            ctx.state.slots[place.instance.tier] = release_slots(
                ctx.state.slots[place.instance.tier], place.slots
            )

    original = node.HANDLERS[requests.AbortWrite]
    patch.setitem(
        node.HANDLERS,
        requests.AbortWrite,
        lambda ctx, request: abort_and_release_slots(original, ctx, request),
    )


@declare_mutant_for_known_bug(
    "C26",
    "guards",
    "Guards; Freed source; USE-1",
    "PeerGone releases the guards of every incarnation of a node name",
)
def inject_bug_peer_loss_releases_guards_of_all_incarnations(patch: pytest.MonkeyPatch) -> None:

    def release_guards_by_node_name(ctx: Any, event: Any) -> None:
        owner = f"peer:{event.node}/"
        for guard in [
            guard for guard in ctx.state.guards.values() if guard.owner.startswith(owner)
        ]:
            guards.release_guard(ctx, guard)

    patch.setitem(node.HANDLERS, orders.PeerGone, release_guards_by_node_name)


@declare_mutant_for_known_bug(
    "C42",
    "tier",
    "Guards; USE-1; BYTES-1",
    "a staging buffer is reused as soon as its write is queued",
    tests=("test_storing_blocks_does_not_modify_input_buffers",),
)
def inject_bug_staging_buffer_reused_early(patch: pytest.MonkeyPatch) -> None:
    def submit_and_clear_buffers(original: Any, operation: Any, effect: Any) -> None:
        original(operation, effect)
        for buffer in getattr(effect, "data", ()):
            buffer[:] = bytes(len(buffer))

    wrap_method(patch, ThreadedExecutor, "submit", submit_and_clear_buffers)


@declare_mutant_for_known_bug(
    "C31",
    "guards",
    "Guards; Tiering within a node; USE-1",
    "all guards of a copy are counted on its first instance, whichever tier they access",
)
def inject_bug_guards_are_counted_on_wrong_tier(patch: pytest.MonkeyPatch) -> None:

    def count_guard_on_first_tier(
        original: Any, ctx: Any, copy_id: Any, tier: Any, change: int
    ) -> None:
        original(ctx, copy_id, ctx.state.copies[copy_id].places[0].instance.tier, change)

    wrap_method(patch, StepContext, "adjust_access_guard_count", count_guard_on_first_tier)


@declare_mutant_for_known_bug(
    "C36",
    "tier",
    "Capacity; CAP-1",
    "disk space is counted when a file is published, not when it is created",
)
def inject_bug_disk_space_counted_late(patch: pytest.MonkeyPatch) -> None:

    def count_space_on_publish(original: Any, tier: Any, header: Any) -> None:
        original(tier, header)
        tier._sizes[header.copy] = header.layout.file_bytes
        tier.used_bytes += header.layout.file_bytes

    patch.setattr(SsdTier, "_reserve_space", lambda tier, copy, file_bytes: None)
    wrap_method(patch, SsdTier, "_on_published", count_space_on_publish)


@declare_mutant_for_known_bug(
    "C32",
    "move",
    "Migration; COPY-1",
    "a partial fetch that ran out of space is served as complete",
)
def inject_bug_failed_fetch_is_served(patch: pytest.MonkeyPatch) -> None:

    def complete_failed_fetch(ctx: Any, operation: Any, event: Any) -> None:
        job = ctx.state.jobs.get(operation.copy)
        if job is not None:
            node_io.mark_verified(ctx, ctx.state.copies[operation.copy], job.manifest)
            copy_jobs._complete_copy_job(ctx, job)

    replace_everywhere(patch, copy_jobs.on_fetch_failed, complete_failed_fetch)
