"""Copy jobs: execution of `Reserve`, `Fetch` and `Spill` orders.

A job ends once, with `CopyDone` or `CopyFailed`, and is never retried under its copy ID (see
"Delayed failure" in why.md). Within a job, missing blocks are requested again. The deadline runs on
the node's own clock, from the arrival of the order. The directory may resend an order under a new
order number; if its copy is already known, the node only reports the result again.
"""

from __future__ import annotations

from pinfold.core.effects import CloneInstance, Instance, StoreBlocks
from pinfold.core.events import InstanceCloned, InstanceVerified, PeerUnreachable, WorkFailed
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Peer, Reason, Tier
from pinfold.core.node.context import StepContext
from pinfold.core.node.freeing import (
    discard_bad_instance,
    release_retired_instances_not_in_use,
    start_freeing,
)
from pinfold.core.node.io import (
    has_invalid_blocks,
    mark_blocks_stored,
    mark_verified,
    start_verification,
)
from pinfold.core.node.state import (
    Copy,
    CopyJob,
    OpKind,
    Place,
    Stage,
    StorageOp,
    find_readable_instance,
    make_block_mask,
)
from pinfold.core.orders import Fetch, Order, Reserve, Spill
from pinfold.core.reports import Condition, CopyDone, CopyFailed, Sealed, TierChanged
from pinfold.core.requests import Blocks, NodeRefused, Read

TRANSIENT_REFUSALS = ("Overloaded", "NotVerified", "TierFailed")
"""Refusals by the source node after which a fetch is retried. Any other fails the fetch."""
QUEUED_PER_JOB = 1_024


def start_copy(ctx: StepContext, body: Reserve | Fetch, tier: Tier | None) -> None:
    """Allocate the whole group in `tier` for a writer or a fetch.

    If `tier` is None, no tier has space, and `CopyFailed(NO_SPACE)` is reported.
    """
    if isinstance(body, Fetch) and not _can_accept_job(ctx, body):
        _reject_order(ctx, body, Reason.FAILED)
        return
    place = None if tier is None else ctx.allocate_instance(body.copy, body.spec, tier)
    if tier is not None and tier is not body.tier:
        # Report the actual tier: prefetching and the handling of a failed disk depend on it.
        ctx.queue_report_to_directory(TierChanged(body.copy, tier))
    if place is None:
        _reject_order(ctx, body, Reason.NO_SPACE)
    elif isinstance(body, Reserve):
        ctx.set_copy_record(
            Copy(body.copy, body.spec, Condition.RESERVED, (place,), writer=body.writer)
        )
    else:
        ctx.set_copy_record(Copy(body.copy, body.spec, Condition.RESERVED, (place,)))
        _queue_job(ctx, body)


def _can_accept_job(ctx: StepContext, body: Fetch | Spill) -> bool:
    config = ctx.config
    is_reachable = (
        body.store in config.stores
        if isinstance(body, Spill)
        else bool(body.source_address) or body.source in config.stores
    )
    return is_reachable and sum(map(len, ctx.state.queued_jobs)) < QUEUED_PER_JOB * config.jobs_max


def _queue_job(ctx: StepContext, body: Fetch | Spill) -> None:
    queue = ctx.state.queued_jobs[isinstance(body, Fetch) and bool(body.source_address)]
    queue[body.copy] = body, ctx.now + (body.deadline_ms or ctx.config.job_ms)
    start_queued_jobs(ctx)


def start_queued_jobs(ctx: StepContext) -> None:
    """Start queued jobs in order. Peers have their own limit, so a hung store cannot block them."""
    state = ctx.state
    for is_peer, queue in enumerate(state.queued_jobs):
        while queue and ctx.config.jobs_max > sum(
            [bool(job.token) == is_peer for job in state.jobs.values()]
        ):
            body, deadline = queue.pop(next(iter(queue)))
            job = CopyJob(body.copy, body.manifest, deadline, body.source_copy)
            if isinstance(body, Spill):
                _start_spill(ctx, body, job)
            else:
                _start_fetch(ctx, body, job)


def _start_fetch(ctx: StepContext, body: Fetch, job: CopyJob) -> None:
    """Start fetching a copy from another node (by `Read`) or a store (by `CloneInstance`)."""
    place = ctx.state.copies[body.copy].places[0]
    if body.source_address:
        job = evolve(
            job,
            source_address=body.source_address,
            token=f"{ctx.boot}/fetch/{ctx.allocate_process_unique_id()}",
        )
        ctx.state.fetch_tokens[job.token] = body.copy
        ctx.state.jobs[body.copy] = job
        request_missing_blocks(ctx, job)
        return
    ctx.state.jobs[body.copy] = job
    source = Instance(body.source_copy, Tier.REMOTE_SSD, (), body.source)
    tier = place.instance.tier
    op_id = ctx.begin_storage_op(OpKind.CLONE, body.copy, tier, ((body.copy, tier),))
    ctx.submit_io(CloneInstance(op_id, source, place.instance, body.spec, body.manifest))


def on_spill(ctx: StepContext, _order: Order, body: Spill) -> None:
    if resend_result_if_order_is_duplicate(ctx, body.copy):
        return
    if _can_accept_job(ctx, body):
        _queue_job(ctx, body)
    else:
        _record_failed_spill(ctx, body.copy, Reason.FAILED)
        ctx.queue_report_to_directory(CopyFailed(body.copy, Reason.FAILED))


def _start_spill(ctx: StepContext, body: Spill, job: CopyJob) -> None:
    """Start writing a local copy to a shared store.

    The clone operation guards the local data. The new object occupies no local slots.
    """
    source = ctx.state.copies.get(body.source_copy)
    place = None if source is None else find_readable_instance(source, ctx.config)
    reason = Reason.NONE
    if job.deadline <= ctx.now:
        reason = Reason.DEADLINE
    elif place is None or source is None:
        reason = Reason.LOST
    elif source.manifest != body.manifest:
        reason = Reason.CORRUPT
    if place is None or reason:
        _record_failed_spill(ctx, body.copy, reason)
        ctx.queue_report_to_directory(CopyFailed(body.copy, reason))
        return
    target = Place(Instance(body.copy, Tier.REMOTE_SSD, (), body.store), (), Stage.FILLING)
    ctx.set_copy_record(Copy(body.copy, body.spec, Condition.RESERVED, (target,), store=body.store))
    ctx.state.jobs[body.copy] = job
    guarded = ((body.source_copy, place.instance.tier), (body.copy, Tier.REMOTE_SSD))
    op_id = ctx.begin_storage_op(OpKind.CLONE, body.copy, Tier.REMOTE_SSD, guarded)
    ctx.submit_io(CloneInstance(op_id, place.instance, target.instance, body.spec, body.manifest))


def resend_result_if_order_is_duplicate(ctx: StepContext, copy_id: CopyId) -> bool:
    """Return whether `copy_id` was ordered before, and if so report its result again.

    A duplicate order must have no second effect, but the first report may have been lost.
    """
    failed = ctx.state.failed_spills.get(copy_id)
    copy = ctx.state.copies.get(copy_id)
    if failed is not None:
        ctx.queue_report_to_directory(CopyFailed(copy_id, failed))
    elif copy is not None:
        resend_write_or_transfer_result(ctx, copy)
    return failed is not None or copy is not None


def resend_write_or_transfer_result(ctx: StepContext, copy: Copy) -> None:
    """Report a copy's result again, if it has one, in case the first report was lost.

    A completed write is reported as `Sealed`, and a completed copy job as `CopyDone`.
    """
    if copy.failed:
        ctx.queue_report_to_directory(CopyFailed(copy.id, copy.failed))
    elif copy.condition is Condition.VERIFIED:
        done = Sealed(copy.id, copy.manifest) if copy.writer else CopyDone(copy.id, copy.manifest)
        ctx.queue_report_to_directory(done)


def is_at_copy_limit(ctx: StepContext) -> bool:
    """Compare `copies_max` with the local copies, as the directory does. Spills do not count."""
    state = ctx.state
    limit = ctx.config.copies_max
    return len(state.copies) >= limit and limit <= sum(map(len, state.sorted_ids))


def _reject_order(ctx: StepContext, body: Reserve | Fetch, reason: Reason) -> None:
    """Report an order as failed without starting it.

    The failure is remembered as a copy without instances until `Free` arrives. A resent order must
    not succeed after the directory may have received the failure.
    """
    ctx.queue_report_to_directory(CopyFailed(body.copy, reason))
    if body.copy in ctx.state.copies or not is_at_copy_limit(ctx):
        ctx.set_copy_record(Copy(body.copy, body.spec, Condition.RESERVED, (), failed=reason))


def fail_copy_job(ctx: StepContext, copy_id: CopyId, reason: Reason) -> None:
    """End a copy job, if it is still running, and report its failure.

    After a failed fetch, the copy keeps its slots until the directory orders `Free`. After a failed
    write to a shared store, this node deletes the object itself. If the store's steward did so from
    another node, it could delete the object while this node is still writing it.
    """
    job = ctx.state.jobs.pop(copy_id, None)
    if job is None:
        return
    ctx.state.fetch_tokens.pop(job.token, None)
    copy = ctx.set_copy_record(evolve(ctx.state.copies[copy_id], failed=reason))
    ctx.queue_report_to_directory(CopyFailed(copy_id, reason))
    if copy.store:
        _record_failed_spill(ctx, copy_id, reason)
        start_freeing(ctx, copy, free_ordered=False)
    elif job.source_address:
        _resume_fetches(ctx, job.source_address)


def _record_failed_spill(ctx: StepContext, copy_id: CopyId, reason: Reason) -> None:
    remembered = ctx.state.failed_spills
    remembered[copy_id] = reason
    while len(remembered) > ctx.config.failed_spills_max:
        del remembered[next(iter(remembered))]


def _complete_copy_job(ctx: StepContext, job: CopyJob) -> None:
    del ctx.state.jobs[job.copy]
    ctx.state.fetch_tokens.pop(job.token, None)
    ctx.queue_report_to_directory(CopyDone(job.copy, job.manifest))


def on_shared_store_copy_done(ctx: StepContext, op: StorageOp, event: InstanceCloned) -> None:
    """Finish a copy job after its data was copied from or to a shared store.

    A copy fetched from the store becomes readable on this node. An object written to the store
    belongs to the store, so this node forgets it.
    """
    job = ctx.state.jobs.get(op.copy)
    copy = ctx.state.copies[op.copy]
    if job is not None and event.manifest != job.manifest:
        fail_copy_job(ctx, op.copy, Reason.CORRUPT)
    elif job is not None and copy.store:
        _complete_copy_job(ctx, job)
        del ctx.state.copies[op.copy]
    elif job is not None:
        mark_verified(ctx, evolve(copy, checksums=event.checksums), event.manifest)
        _complete_copy_job(ctx, job)
    _reclaim_copies_after_op(ctx, op)


def on_shared_store_copy_failed(ctx: StepContext, op: StorageOp, event: WorkFailed) -> None:
    """Fail a copy job after copying from or to a shared store has failed.

    If the local source instance turned out to be LOST or CORRUPT, discard it too.
    """
    fail_copy_job(ctx, op.copy, event.reason)
    if event.reason in (Reason.LOST, Reason.CORRUPT):
        for guarded_copy, tier in op.guarded:
            if guarded_copy != op.copy:
                discard_bad_instance(ctx, guarded_copy, tier, event.reason)
    _reclaim_copies_after_op(ctx, op)


def _reclaim_copies_after_op(ctx: StepContext, op: StorageOp) -> None:
    for guarded_copy, _ in op.guarded:
        release_retired_instances_not_in_use(ctx, guarded_copy)


def request_missing_blocks(ctx: StepContext, job: CopyJob) -> None:
    """Request a fetch's missing blocks from the source, up to the limit of bytes in flight.

    Requests are pipelined, so that the next blocks arrive while earlier ones are being stored. Once
    all blocks have been received and stored, start verification.
    """
    copy = ctx.state.copies[job.copy]
    config = ctx.config
    sizes = copy.spec.sizes
    covered = copy.stored_mask | job.storing_mask | job.requested_mask
    missing = [block for block in range(len(sizes)) if not covered >> block & 1]
    if not missing and not job.requested_mask:
        ctx.state.jobs[job.copy] = evolve(job, retry_at=0)
        if not job.storing_mask:
            start_verification(ctx, copy, job.manifest)
        return
    if job.tries >= config.fetch_tries_max:
        fail_copy_job(ctx, job.copy, Reason.FAILED)
        return
    other_bytes = (
        _bytes_in_flight(ctx, job.source_address) - ctx.state.jobs[job.copy].requested_bytes
    )
    requested = job.requested_mask
    requested_bytes = job.requested_bytes
    tries = job.tries
    while missing:
        blocks = missing[:1]
        size = sizes[blocks[0]]
        while (
            len(blocks) < min(len(missing), config.fetch_chunk)
            and size + sizes[missing[len(blocks)]] <= config.fetch_bytes
        ):
            size += sizes[missing[len(blocks)]]
            blocks.append(missing[len(blocks)])
        if (
            other_bytes + requested_bytes
            and other_bytes + requested_bytes + size > config.fetches_bytes_max
        ):
            break
        ctx.send(
            job.source_address,
            Read(config.address, job.token, job.source_copy, tuple(blocks), patient=True),
        )
        requested = requested | make_block_mask(tuple(blocks))
        requested_bytes += size
        tries = job.tries + 1
        missing = missing[len(blocks) :]
    retry_at = ctx.now + config.fetch_timeout_ms
    ctx.state.jobs[job.copy] = evolve(
        job,
        requested_mask=requested,
        requested_bytes=requested_bytes,
        retry_at=retry_at,
        tries=tries,
    )


def _bytes_in_flight(ctx: StepContext, source: Peer) -> int:
    """Return the bytes that all fetches have requested from `source` and not yet received."""
    return sum(
        [job.requested_bytes for job in ctx.state.jobs.values() if job.source_address == source]
    )


def _resume_fetches(ctx: StepContext, source: Peer) -> None:
    """Resume the fetches that wait for `source`, in order, up to the limit of bytes in flight."""
    for copy in list(ctx.state.jobs):
        # Look the job up again, because a failure earlier in this loop may have resumed or ended
        # it.
        job = ctx.state.jobs.get(copy)
        if (
            job is not None
            and job.source_address == source
            and job.retry_at
            and not job.requested_mask
        ):
            if _bytes_in_flight(ctx, source) >= ctx.config.fetches_bytes_max:
                return
            request_missing_blocks(ctx, job)


def on_fetched_blocks(ctx: StepContext, event: Blocks) -> None:
    """Store the blocks that a fetch has received, and request more.

    Late blocks, duplicates and malformed messages are ignored.
    """
    job = _find_fetch_job(ctx, event.token, event.copy)
    if job is None:
        ctx.ignore_event()
        return
    copy = ctx.state.copies[job.copy]
    count = len(event.blocks)
    if (
        has_invalid_blocks(event.blocks, len(copy.spec.sizes))
        or len(event.checksums) != count
        or len(event.data) not in (0, count)
    ):
        ctx.ignore_event()
        return
    received = copy.stored_mask | job.storing_mask
    fresh = [index for index, block in enumerate(event.blocks) if not received >> block & 1]
    if not fresh:
        ctx.ignore_event()
        return
    blocks = tuple([event.blocks[index] for index in fresh])
    checksums = tuple([event.checksums[index] for index in fresh])
    # The payload's type tells the tier whether the blocks are already in their slots.
    data = type(event.data)([event.data[index] for index in fresh]) if event.data else ()
    instance = copy.places[0].instance
    op_id = ctx.begin_storage_op(
        OpKind.STORE,
        copy.id,
        instance.tier,
        ((copy.id, instance.tier),),
        blocks=blocks,
        checksums=checksums,
    )
    ctx.submit_io(StoreBlocks(op_id, instance, copy.spec, blocks, checksums, data))
    mask = make_block_mask(blocks)
    received_bytes = sum(
        [copy.spec.sizes[block] for block in blocks if job.requested_mask >> block & 1]
    )
    job = evolve(
        job,
        storing_mask=job.storing_mask | mask,
        requested_mask=job.requested_mask & ~mask,
        requested_bytes=job.requested_bytes - received_bytes,
        tries=0,
    )
    ctx.state.jobs[job.copy] = job
    request_missing_blocks(ctx, job)
    _resume_fetches(ctx, job.source_address)


def on_fetch_stored(ctx: StepContext, op: StorageOp) -> None:
    """Record the blocks that a fetch has stored, and start verification after the last one."""
    job = ctx.state.jobs.get(op.copy)
    if job is not None:
        mask = make_block_mask(op.blocks)
        copy = ctx.set_copy_record(
            mark_blocks_stored(ctx.state.copies[op.copy], op.blocks, op.checksums)
        )
        job = evolve(job, storing_mask=job.storing_mask & ~mask)
        ctx.state.jobs[job.copy] = job
        if not job.storing_mask and copy.stored_mask.bit_count() == len(copy.spec.sizes):
            request_missing_blocks(ctx, job)
    release_retired_instances_not_in_use(ctx, op.copy)


def on_fetch_verified(ctx: StepContext, op: StorageOp, event: InstanceVerified) -> None:
    """Complete a fetch if its stored data matches the order's manifest, and otherwise fail it.

    After completion, the source copy is no longer needed.
    """
    job = ctx.state.jobs.get(op.copy)
    if job is not None and event.manifest != job.manifest:
        fail_copy_job(ctx, op.copy, Reason.CORRUPT)
    elif job is not None:
        mark_verified(ctx, ctx.state.copies[op.copy], event.manifest)
        _complete_copy_job(ctx, job)
    release_retired_instances_not_in_use(ctx, op.copy)


def on_fetch_failed(ctx: StepContext, op: StorageOp, event: WorkFailed) -> None:
    """Fail a fetch whose blocks could not be stored or verified."""
    fail_copy_job(ctx, op.copy, event.reason)
    release_retired_instances_not_in_use(ctx, op.copy)


def on_node_refused(ctx: StepContext, event: NodeRefused) -> None:
    """Retry a fetch after a transient refusal by the source, or fail it after any other."""
    job = _find_fetch_job(ctx, event.token, event.copy)
    if job is None or not job.retry_at:
        ctx.ignore_event()
    elif event.refusal.reason in TRANSIENT_REFUSALS:
        ctx.state.jobs[job.copy] = evolve(job, retry_at=ctx.now + ctx.config.fetch_retry_ms)
    else:
        fail_copy_job(
            ctx, job.copy, Reason.CORRUPT if event.refusal.reason == "Corrupt" else Reason.FAILED
        )


def on_peer_unreachable(ctx: StepContext, event: PeerUnreachable) -> None:
    """Retry fetches from an unreachable peer early, instead of waiting for their timeout.

    The event is only a hint, so it never fails a fetch.
    """
    waiting = [
        job for job in ctx.state.jobs.values() if job.retry_at and job.source_address == event.peer
    ]
    for job in waiting:
        retry_at = min(job.retry_at, ctx.now + ctx.config.fetch_retry_ms)
        ctx.state.jobs[job.copy] = evolve(job, retry_at=retry_at)
    ctx.no_op = not waiting


def _find_fetch_job(ctx: StepContext, token: str, source_copy: CopyId) -> CopyJob | None:
    copy_id = ctx.state.fetch_tokens.get(token)
    job = None if copy_id is None else ctx.state.jobs[copy_id]
    return job if job is not None and job.source_copy == source_copy else None


def run_copy_job_timers(ctx: StepContext) -> None:
    """On each `Tick`, fail the copy jobs past their deadline, and resend timed-out requests."""
    for copy in list(ctx.state.jobs):
        job = ctx.state.jobs[copy]
        if job.deadline <= ctx.now:
            fail_copy_job(ctx, job.copy, Reason.DEADLINE)
        elif job.retry_at and job.retry_at <= ctx.now:
            job = evolve(job, requested_mask=0, requested_bytes=0)
            ctx.state.jobs[copy] = job
            request_missing_blocks(ctx, job)
