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
from pinfold.core.node.state import Stage, find_place_in_tier
from tests.cases.switches import declare_case_mutant, everywhere, wrapped, wrapped_method


def wrapped_entry(
    patch: pytest.MonkeyPatch, kinds: dict[type, Any], kind: type, around: Any
) -> None:
    """Replace the handler of the completion `kind` with a call of `wrapper(handler, ...)`."""
    work_kind, whole = kinds[kind]
    patch.setitem(
        kinds, kind, (work_kind, lambda turn, work, event: around(whole, turn, work, event))
    )


@declare_case_mutant(
    "C07",
    "guards",
    "Tiering within a node; USE-1",
    "a move between tiers takes an extra guard and never releases it",
)
def reference_in_the_codec(patch: pytest.MonkeyPatch) -> None:
    def start(whole: Any, turn: Any, copy: Any, source: Any, tier: Any) -> bool:
        begun: bool = whole(turn, copy, source, tier)
        if begun:
            turn.adjust_guard_count(copy.id, source.instance.tier, 1)
        return begun

    wrapped(patch, tiering._start_local_move, start)


@declare_case_mutant(
    "C08", "capacity", "Tiering within a node; CAP-1", "a failed demotion is not cleaned up"
)
def no_cleanup_on_failure(patch: pytest.MonkeyPatch) -> None:
    everywhere(patch, tiering._abort_local_move, lambda turn, copy, target: None)


@declare_case_mutant(
    "C12",
    "capacity",
    "Capacity; CAP-1",
    "a repeated Free returns a freed copy's slots a second time",
)
def double_free_returns_slots(patch: pytest.MonkeyPatch) -> None:
    gone: dict[Any, Any] = {}

    def released(whole: Any, turn: Any, work: Any, event: Any) -> None:
        place = find_place_in_tier(turn.state.copies[work.copy], work.tier)
        gone[work.copy] = (work.tier, place.slots if place is not None else ())
        whole(turn, work, event)

    def take_free(turn: Any, order: Any, body: Any) -> None:
        if body.copy in gone and body.copy not in turn.state.copies:
            tier, slots = gone[body.copy]
            turn.state.slots[tier] = evolve(
                turn.state.slots[tier], used=turn.state.slots[tier].used - count_slots(slots)
            )
        freeing.on_free(turn, order, body)

    wrapped_entry(patch, node.COMPLETION_HANDLERS, events.InstanceReleased, released)
    patch.setitem(node.ORDER_HANDLERS, orders.Free, take_free)


@declare_case_mutant(
    "C17",
    "guards",
    "Guards; Tiering within a node; USE-1",
    "a move between tiers releases the guard on its source as soon as it is queued",
)
def source_let_go_at_once(patch: pytest.MonkeyPatch) -> None:

    def start(whole: Any, turn: Any, copy: Any, source: Any, tier: Any) -> bool:
        begun: bool = whole(turn, copy, source, tier)
        if begun:
            job = max(turn.state.ops)
            work = turn.state.ops[job]
            turn.state.ops[job] = evolve(work, guarded=(*work.guarded[1:], *work.guarded[1:]))
            turn.adjust_guard_count(copy.id, source.instance.tier, -1)
            turn.adjust_guard_count(copy.id, tier, 1)
        return begun

    wrapped(patch, tiering._start_local_move, start)


@declare_case_mutant(
    "C24", "guards", "Guards; Paused reader; USE-1", "a copy is freed while one guard remains"
)
def freed_under_the_last_guard(patch: pytest.MonkeyPatch) -> None:

    def settle(whole: Any, turn: Any, copy_id: Any) -> None:
        copy = turn.state.copies.get(copy_id)
        for place in copy.places if copy is not None else ():
            if (
                place.stage is Stage.RETIRING
                and turn.state.guard_counts.get((copy_id, place.instance.tier)) == 1
            ):
                turn.update_place(copy, evolve(place, stage=Stage.RELEASING))
                freeing.submit_release(turn, copy_id, place.instance)
        whole(turn, copy_id)

    wrapped(patch, freeing.reclaim_unguarded, settle)


@declare_case_mutant(
    "C21",
    "guards",
    "Guards; Paused reader; LIVE-1",
    "freeing a copy waits for an I/O completion even if none is pending",
)
def one_more_completion(patch: pytest.MonkeyPatch) -> None:

    def let_go(whole: Any, turn: Any, copy: Any, *, free_ordered: bool) -> None:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(freeing, "reclaim_unguarded", lambda turn, copy_id: None)
            whole(turn, copy, free_ordered=free_ordered)

    wrapped(patch, freeing.start_freeing, let_go)


@declare_case_mutant(
    "C22",
    "move",
    "Migration; Livelock; ANSWER-1",
    "a copy job that reaches its deadline is dropped without a failure report",
)
def deadline_forgets_only(patch: pytest.MonkeyPatch) -> None:
    def drive_jobs(whole: Any, turn: Any) -> None:
        for job in list(turn.state.jobs.values()):
            if job.deadline <= turn.now:
                freeing.cancel_copy_job(turn, job.copy)
        whole(turn)

    wrapped(patch, copy_jobs.run_copy_job_timers, drive_jobs)


@declare_case_mutant(
    "C41",
    "move",
    "Migration; Delayed failure; COPY-1",
    "a fetch that its source refused is reported as successful",
)
def every_end_is_done(patch: pytest.MonkeyPatch) -> None:

    def peer_refused(turn: Any, event: Any) -> None:
        job = copy_jobs._find_fetch_job(turn, event.token, event.copy)
        if job is not None:
            copy_jobs._complete_copy_job(turn, job)

    patch.setitem(node.HANDLERS, requests.NodeRefused, peer_refused)


@declare_case_mutant(
    "C25",
    "capacity",
    "Capacity; Aborted move; CAP-1",
    "aborting a write returns its slots to the pool immediately",
)
def slots_back_at_abort(patch: pytest.MonkeyPatch) -> None:
    def abort(whole: Any, turn: Any, request: Any) -> None:
        whole(turn, request)
        copy = turn.state.copies.get(request.copy)
        if copy is not None and copy.failed:
            place = copy.places[0]
            turn.state.slots[place.instance.tier] = release_slots(
                turn.state.slots[place.instance.tier], place.slots
            )

    whole = node.HANDLERS[requests.AbortWrite]
    patch.setitem(
        node.HANDLERS, requests.AbortWrite, lambda turn, request: abort(whole, turn, request)
    )


@declare_case_mutant(
    "C26",
    "guards",
    "Guards; Freed source; USE-1",
    "PeerGone releases the guards of every incarnation of a node name",
)
def peers_by_name(patch: pytest.MonkeyPatch) -> None:

    def peer_gone(turn: Any, event: Any) -> None:
        owner = f"peer:{event.node}/"
        for guard in [
            guard for guard in turn.state.guards.values() if guard.owner.startswith(owner)
        ]:
            guards.release_guard(turn, guard)

    patch.setitem(node.HANDLERS, orders.PeerGone, peer_gone)


@declare_case_mutant(
    "C42",
    "tier",
    "Guards; USE-1; BYTES-1",
    "a staging buffer is reused as soon as its write is queued",
    tests=("test_bytes_that_were_given_to_be_stored_are_only_read",),
)
def buffers_back_when_queued(patch: pytest.MonkeyPatch) -> None:
    def submit(whole: Any, work: Any, effect: Any) -> None:
        whole(work, effect)
        for buffer in getattr(effect, "data", ()):
            buffer[:] = bytes(len(buffer))

    wrapped_method(patch, ThreadedExecutor, "submit", submit)


@declare_case_mutant(
    "C31",
    "guards",
    "Guards; Tiering within a node; USE-1",
    "all guards of a copy are counted on its first instance, whichever tier they access",
)
def guards_by_name(patch: pytest.MonkeyPatch) -> None:

    def count_guard(whole: Any, turn: Any, copy_id: Any, tier: Any, change: int) -> None:
        whole(turn, copy_id, turn.state.copies[copy_id].places[0].instance.tier, change)

    wrapped_method(patch, StepContext, "adjust_guard_count", count_guard)


@declare_case_mutant(
    "C36",
    "tier",
    "Capacity; CAP-1",
    "disk space is counted when a file is published, not when it is created",
)
def counted_when_published(patch: pytest.MonkeyPatch) -> None:

    def published(whole: Any, tier: Any, header: Any) -> None:
        whole(tier, header)
        tier._sizes[header.copy] = header.layout.file_bytes
        tier.used_bytes += header.layout.file_bytes

    patch.setattr(SsdTier, "_reserve_space", lambda tier, copy, file_bytes: None)
    wrapped_method(patch, SsdTier, "_on_published", published)


@declare_case_mutant(
    "C32",
    "move",
    "Migration; COPY-1",
    "a partial fetch that ran out of space is served as complete",
)
def room_without_bytes(patch: pytest.MonkeyPatch) -> None:

    def fetch_failed(turn: Any, work: Any, event: Any) -> None:
        job = turn.state.jobs.get(work.copy)
        if job is not None:
            node_io.mark_verified(turn, turn.state.copies[work.copy], job.manifest)
            copy_jobs._complete_copy_job(turn, job)

    everywhere(patch, copy_jobs.on_fetch_failed, fetch_failed)
